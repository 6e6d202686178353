//! Gives up the replicas of a shard whose majority is gone for ever, on an operator's word.
//!
//! No protocol can do this by itself: who is gone and who is only cut off look alike. The operator says that they are
//! gone. Of the replicas that are left the one with the most of the log goes on alone; where none is left the shard
//! begins empty. Then it is replicated anew, like any shard that has too few replicas. What was given up can never come
//! back: its nodes are marked as gone, and a node that is gone is not heard by any group (`peer/raft.rs`). So nothing is given up
//! while a node that may have a replica is there and does not say what it has: it may have just started, and still be opening it.
//! Nor does a shard that is split off begin empty while a replica of the other half may still found it.
//!
//! ```text
//! POST /peer/v1/shards/N/recover   the newest term known -> JSON Held: to the one node whose replica goes on, or begins
//! ```
//!
//! A replica is made to go on by a message as if from a leader of a much later term, which appends a membership of this replica
//! alone: from then on it is the only voter, elects itself, and commits what it has. Each step may be done twice. By that term a replica from
//! before is known, wherever one is left: it is never taken in, and begins anew where the shard comes to its node again ([`is_superseded`]).
//!
//! All this is decided by the metadata group. Where its own majority is gone too, it is made to go on first, by a message of the same
//! kind (`metadata/recover.rs`).

pub(crate) mod pauses;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use model::{Epoch, LogIndex, NodeId, ShardId, Term, Timestamp};
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftStateMachine;
use serde::{Deserialize, Serialize};
use storage::HashRange;
use storage::entry::Entry;

use self::pauses::{PAUSE, unless_paused};
use crate::directory::blocking::blocking;
use crate::forward::Leading;
use crate::group::network::votes_though_emptied;
use crate::group::{self, GroupId, Member, Membership, NOBODY, Types, Vote, log_id};
use crate::log_store::Log;
use crate::metadata::command::Command;
use crate::node::Cluster;
use crate::peer::Lane;
use crate::replica::Replica;
use crate::{Error, Result, placement};

/// How long a node may take to open the replica that begins, and to lead it.
const PATIENCE: Duration = Duration::from_secs(30);
const TRY_AGAIN: Duration = Duration::from_millis(100);
/// Who does not answer is given up for ever: a node that is only slow must not be taken for lost. Where nothing listens, the answer comes
/// at once.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);
const ASK_TIMES: usize = 3;
/// A shard that is recovered goes on at a multiple of this term. Elections never get so far: one a second would take 30 years.
const GENERATION_TERMS: u64 = 1_000_000_000;

/// What giving up a shard's lost replicas has cost, as far as anybody can still know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovered {
    /// The shard.
    pub shard: u32,
    /// Its routing hashes: the first,
    pub hash_start: u64,
    /// and the last.
    pub hash_last: u64,
    /// The nodes that are given up for it.
    pub lost: Vec<String>,
    /// The node whose replica goes on, or begins empty.
    pub node: String,
    /// What the replica that goes on has; `None`: no replica was left, and all rows of the shard are lost.
    pub held: Option<Held>,
}

/// How far a replica's log reaches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// Its last entry; what came after it is lost.
    pub index: u64,
    /// When the last write of its log arrived, in nanoseconds since 1970; `None`: all of it is in files.
    pub arrived_ns: Option<i64>,
}

impl Cluster {
    /// Gives up the replicas of a shard that are out of reach, where so few are left that they can decide nothing.
    pub async fn recover(&self, shard: ShardId) -> Result<Recovered> {
        // The newest state names all who may have a replica, and no node opens its own before the metadata is led.
        self.refresh().await.map_err(metadata_first)?;
        let state = self.metadata.state().clone();
        let unknown = || Error::NoShard { shard };
        // A shard that is being split off has no place of its own yet: it is where the other half is.
        let splitting = state.splits.iter().find(|(_, going)| going.child == shard);
        let placement = state.placements.get(splitting.map_or(&shard, |(parent, _)| parent)).ok_or_else(unknown)?;
        let (hash_start, hash_last) = match splitting {
            Some((_, going)) => (going.at, going.last),
            None => self.shard_map().range_of_shard(shard).map(|range| (range.start, range.last)).ok_or_else(unknown)?,
        };
        let keepers = state.keepers();
        let may_have = state.nodes.values().filter(|node| keepers.contains(&node.id) && !node.given_up).map(|node| node.id);
        let split_from = splitting.map(|(parent, going)| (*parent, Epoch(going.version.0 + 1))).or(placement.split_from);
        let asked = may_have.map(|node| async move { Some((node, self.what_is_at(node, shard, split_from).await?)) });
        let (mut answers, mut founds) = (BTreeMap::new(), None);
        for (node, (answer, from)) in join_all(asked).await.into_iter().flatten() {
            answers.insert(node, answer);
            founds = founds.or(from.map(|parent| (node, parent)));
        }
        let moved = splitting.map_or(shard, |(parent, _)| *parent);
        let placed: Vec<NodeId> = placement.replicas.iter().copied().chain(state.moves.may_still_hold(moved)).collect();
        let choice = choose(&answers, &placed);
        if choice.can_decide {
            return Err(Error::NotLost { what: GroupId::Shard(shard).name(), left: choice.left.len(), of: choice.voters.len() });
        }
        // A replica that was away knows the members of then: those of now are where the shard is placed.
        let lost: BTreeSet<NodeId> = choice.voters.iter().chain(&placed).filter(|node| !answers.contains_key(node)).copied().collect();
        let goes_on = furthest(&answers, &choice);
        let name = |id: &NodeId| state.nodes.get(id).map_or_else(|| id.to_string(), |node| node.name.clone());
        if let (Some((node, parent)), None) = (founds, goes_on) {
            return Err(Error::NotFounded { shard, parent, node: name(&node) });
        }
        let silent = state.nodes.values().filter(|node| !node.given_up && !answers.contains_key(&node.id)).map(|node| node.id);
        let silent: BTreeSet<NodeId> = silent.filter(|node| keepers.contains(node) || lost.contains(node)).collect();
        let giving_up = async {
            // An answer may be late, and who has yet to open its replica gives none. Who is given up stops for ever.
            let reached = join_all(silent.iter().map(|&node| async move { self.is_surely_there(node).await.then_some(node) })).await;
            if let Some(node) = reached.into_iter().flatten().next() {
                let why =
                    "it is there and has yet to say what it has of the shard: nothing is given up; try again, or stop it if it never does";
                return Err(Error::PeerFailed { node: name(&node), why: why.to_owned() });
            }
            let node = match goes_on {
                Some(node) => node,
                None => {
                    let stopped = answers.iter().find_map(|(node, answer)| Some((*node, answer.stopped.clone()?)));
                    if let Some((node, why)) = stopped {
                        return Err(Error::OnlyStopped { shard, node: name(&node), why });
                    }
                    self.emptiest(&answers, &placement.replicas).ok_or(Error::NoLeader { shard })?
                }
            };
            tracing::warn!(%shard, lost = ?lost.iter().map(name).collect::<Vec<_>>(), node = name(&node), "lost replicas are given up");
            for &node in silent.intersection(&lost) {
                self.metadata.decide(Command::GiveUp { node }).await.map_err(metadata_first)?;
            }
            Ok(node)
        };
        let node = unless_paused(PAUSE, giving_up).await?;
        if splitting.is_none() && placement.replicas != [node] {
            self.place(shard, placement.replicas.clone(), vec![node]).await.map_err(metadata_first)?;
        }
        // Nobody in reach may know that it was recovered before. But a replica of then is only left behind by a move, and these are counted.
        let earlier = Term(self.metadata.state().moves.count().saturating_mul(GENERATION_TERMS));
        let newest = answers.values().map(|answer| answer.term).fold(earlier, Term::max);
        let held = self.go_on_at(shard, node, newest).await?;
        self.led_by(shard, Some(node));
        Ok(Recovered {
            shard: shard.0,
            hash_start,
            hash_last,
            lost: lost.iter().map(name).collect(),
            node: name(&node),
            held: held.filter(|_| goes_on.is_some()),
        })
    }

    /// What a node has of a shard; and the shard that this one is `split_from`, if its rows are still in the node's replica of that. With the
    /// shard goes the version that the split gives both. `None`: it does not say.
    async fn what_is_at(&self, node: NodeId, shard: ShardId, split_from: Option<(ShardId, Epoch)>) -> Option<(Leading, Option<ShardId>)> {
        let ask = |shard| several_times(move || self.leading_within(shard, node, ASK_TIMEOUT));
        // That one first: the rows go from there to here, and may do so between two questions.
        let keeps_half = match split_from {
            Some((parent, split)) => {
                let whole = ask(parent).await?;
                // A replica that has only begun has no rows of either half.
                whole.last.is_some() && whole.range.is_some_and(|(is, keeps)| is < split || (is == split && keeps))
            }
            None => false,
        };
        let answer = ask(shard).await?;
        let founds = keeps_half && answer.replica.is_none() && answer.stopped.is_none() && !answer.is_gone;
        Some((answer, split_from.filter(|_| founds).map(|(parent, _)| parent)))
    }

    /// Whether a node is there that has not said what it has.
    pub(crate) async fn is_surely_there(&self, node: NodeId) -> bool {
        node == self.node_id() || several_times(|| self.sign_of_life(node, ASK_TIMEOUT)).await.is_some()
    }

    /// Of the nodes that answer and have nothing of the shard, the one with the fewest replicas; first the one that was
    /// chosen before, when this is tried again.
    fn emptiest(&self, answers: &BTreeMap<NodeId, Leading>, placed: &[NodeId]) -> Option<NodeId> {
        let state = self.metadata.state();
        let holds = |node: NodeId| state.placements.values().filter(|p| p.replicas.contains(&node)).count();
        let may = answers.keys().copied().filter(|node| !placement::leaves(&state.nodes, node));
        may.min_by_key(|node| (placed != [*node], holds(*node), *node))
    }

    async fn go_on_at(&self, shard: ShardId, node: NodeId, newest: Term) -> Result<Option<Held>> {
        let deadline = tokio::time::Instant::now() + PATIENCE;
        loop {
            let answer = match &self.peers {
                Some(peers) if node != self.node_id() => {
                    peers.call(node, Lane::Asks, &format!("/peer/v1/shards/{shard}/recover"), newest.0.to_string()).await
                }
                _ => self.recover_for_peer(shard, newest).await,
            };
            match answer {
                Ok(held) => {
                    let unreadable = |e| Error::PeerFailed { node: node.to_string(), why: format!("its answer is none: {e}") };
                    return serde_json::from_slice(&held).map_err(unreadable);
                }
                Err(error) if tokio::time::Instant::now() > deadline => return Err(error),
                // It opens a replica that begins as soon as it hears that it should.
                Err(error) => tracing::debug!(%shard, %node, %error, "the replica does not go on yet"),
            }
            tokio::time::sleep(TRY_AGAIN).await;
        }
    }

    /// Makes this node's replica the only one of its shard, of which no replica has a later term than `newest`.
    pub(crate) async fn recover_for_peer(&self, shard: ShardId, newest: Term) -> Result<Bytes> {
        let slot = self.residents.served(shard)?;
        let replica = slot.replica()?;
        let me = &self.shared.me;
        let member = Member { name: me.name.clone(), replica: replica.store().replica(), rpc: me.rpc.clone() };
        let held = replica.go_on_alone(member, newest).await?;
        // Files that nobody has any more are written anew now and not at the next look, which may be a while away.
        if replica.read().await.is_ok() && replica.store().stats().behind > 0 {
            let upkeep = slot.running()?.upkeep.clone();
            tokio::spawn(async move { upkeep.flush(None).await }); // What fails is logged there, and tried again.
        }
        let (map, here) = (self.shard_map(), replica.store().range());
        let range = map.range_of_shard(shard);
        // The next looks at splits bring back what the metadata has lost of them, where the other half is.
        let is_forgotten = range.is_some_and(|range| range.version < here.version) && !self.metadata.state().splits.contains_key(&shard);
        if is_forgotten && !replica.store().is_splitting() && range.and_then(|range| self.other_half(replica, range)).is_none() {
            tracing::error!(
                %shard, first = here.start, last = here.last,
                "this shard was split, the metadata has lost that, and the other half is not here: it can be neither written nor read until \
                 it is led by a node that has both"
            );
        }
        // A split that it has lost, or that was before all of it was lost, has still taken place.
        if let Some(range) = range.filter(|range| range.version > here.version) {
            replica.propose(Entry::Range(HashRange { start: range.start, last: range.last, version: range.version })).await?;
        }
        Ok(serde_json::to_vec(&held).expect("writing to memory").into())
    }
}

/// The first answer of a few tries.
async fn several_times<T, F: Future<Output = Option<T>>>(ask: impl Fn() -> F) -> Option<T> {
    for _ in 1..ASK_TIMES {
        if let Some(answer) = ask().await {
            return Some(answer);
        }
        tokio::time::sleep(TRY_AGAIN).await;
    }
    ask().await
}

/// Who is left of a group's members.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Choice {
    pub(crate) voters: BTreeSet<NodeId>,
    /// Those of them that answer and have a replica.
    pub(crate) left: BTreeSet<NodeId>,
    /// Whether they can elect a leader among them: nothing is lost, the group gets on by itself.
    pub(crate) can_decide: bool,
    /// The one with the most of the log.
    pub(crate) goes_on: Option<NodeId>,
}

pub(crate) fn choose(answers: &BTreeMap<NodeId, Leading>, placed: &[NodeId]) -> Choice {
    // A replica that was never told of a group has no entry.
    let has = |node: &NodeId| answers.get(node).and_then(|a| a.last);
    let newest = answers.values().filter(|a| a.last.is_some() && !a.voter_sets.is_empty()).max_by_key(|a| a.last);
    let sets = newest.map_or_else(|| vec![placed.iter().copied().collect()], |a| a.voter_sets.clone());
    let voters: BTreeSet<NodeId> = sets.iter().flatten().copied().collect();
    let left: BTreeSet<NodeId> = voters.iter().filter(|node| has(node).is_some()).copied().collect();
    let is_named = |node: &NodeId| left.contains(node) && answers[node].is_named;
    let goes_on = left.iter().copied().max_by_key(|node| (has(node), is_named(node)));
    let is_there = |node: &NodeId| answers.get(node).is_some_and(|a| a.replica.is_some());
    let votes = |node: &&NodeId| is_named(node) || (is_there(node) && votes_though_emptied(&sets, **node));
    let has_majority = |voters: &BTreeSet<NodeId>| voters.iter().filter(votes).count() * 2 > voters.len();
    let can_decide = left.iter().any(is_named) && sets.iter().all(has_majority);
    Choice { voters, left, can_decide, goes_on }
}

/// The replica of a shard with the most of the log, also one that does not vote: it has all that was committed of what the others have.
fn furthest(answers: &BTreeMap<NodeId, Leading>, choice: &Choice) -> Option<NodeId> {
    let with_log = answers.iter().filter(|(_, answer)| answer.last.is_some());
    with_log.max_by_key(|(node, answer)| (answer.last, choice.goes_on == Some(**node))).map(|(node, _)| *node)
}

/// Whether a log that ends in the term `last` is from before its shard was recovered, which is led in the term `led`. It may have applied what
/// was lost then: no entry of the shard follows on it.
pub(crate) fn is_superseded(last: u64, led: u64) -> bool {
    last / GENERATION_TERMS < led / GENERATION_TERMS
}

/// Makes a member its group's only voter, whatever the others were. `tell` brings it the membership that it is given, as if from the
/// leader of the next term, or of that of `least` where it is later; it leads when this returns.
pub(crate) async fn go_on_alone<SM, F>(
    raft: &Raft<Types, SM>,
    log: &Log,
    me: Member,
    least: Term,
    tell: impl FnOnce(Vote, Membership) -> F,
) -> Result<()>
where
    SM: RaftStateMachine<Types>,
    F: Future<Output = Result<()>>,
{
    let id = *raft.node_id();
    let failed = |why: String| Error::Stopped { what: log.name().to_owned(), why };
    raft.runtime_config().elect(true);
    if !(raft.voter_ids().eq([id]) && log.is_named(&group::membership(raft))) {
        let term = least.0.max(raft.metrics().borrow_watched().current_term + 1);
        let alone = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, me)])).map_err(|e| failed(e.to_string()))?;
        tell(Vote::new_committed(term, NOBODY), alone.clone()).await?;
        // A snapshot brings it past the log. Nobody can have changed it again: it does not lead yet.
        log.note_membership(&alone);
    }
    let leads = raft.wait(Some(PATIENCE)).metrics(|m| m.current_leader == Some(id), "it leads alone").await;
    leads.map(drop).map_err(|e| failed(e.to_string()))
}

impl Replica {
    /// Makes this replica its group's only voter; returns how far its log reached, if it had one.
    async fn go_on_alone(&self, member: Member, newest: Term) -> Result<Option<Held>> {
        self.refuse_if_stopped()?;
        let raft = self.raft();
        let last = self.log().last();
        let held = last.map(|last| Held { index: last.index, arrived_ns: self.log().last_arrival().map(|at: Timestamp| at.0) });
        let tell = |vote: Vote, alone| async move {
            if let Some(last) = last {
                let store = self.store().clone();
                blocking(move || Ok(store.go_on_after(LogIndex(last.index))?)).await?;
            }
            // A replica that begins, or that has not received anything yet, has no entry before it.
            let id = log_id(Term(vote.leader_id.term), LogIndex(last.map_or(0, |last| last.index + 1)));
            let told = group::tell_membership(raft, vote, last, id, alone).await;
            told.map_err(|why| Error::Stopped { what: self.name().to_owned(), why })
        };
        let generation = newest.max(self.term()).0 / GENERATION_TERMS + 1;
        go_on_alone(raft, self.log(), member, Term(generation * GENERATION_TERMS), tell).await?;
        Ok(held)
    }
}

/// Shards are recovered by what is decided: where nothing can be, that is lost too, and comes first.
fn metadata_first(error: Error) -> Error {
    match error {
        Error::NoMetadataLeader { why } => Error::NoMetadataLeader {
            why: format!("{why}; if its majority is lost too, first: alluvium cluster recover --accept-loss metadata"),
        },
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use model::ReplicaId;

    use super::*;

    fn answer(last: Option<(u64, u64)>, voters: &[u64]) -> Leading {
        Leading { term: Term(3), voter_sets: vec![ids(voters)], is_named: true, last, ..Leading::default() }
    }

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    #[test]
    fn the_replica_with_the_most_of_the_log_goes_on() {
        let placed = [NodeId(1), NodeId(2), NodeId(3)];
        let of = |answers: &[(u64, Leading)]| choose(&answers.iter().map(|(id, a)| (NodeId(*id), a.clone())).collect(), &placed);
        let none = answer(None, &[]);
        assert_eq!(of(&[(4, none.clone())]), Choice { voters: ids(&[1, 2, 3]), left: ids(&[]), can_decide: false, goes_on: None });
        let one = answer(Some((2, 9)), &[1, 2, 3]);
        assert_eq!(of(&[(2, one.clone()), (4, none.clone())]).goes_on, Some(NodeId(2)));
        let ahead = answer(Some((3, 7)), &[1, 2, 3]);
        assert_eq!(of(&[(2, one.clone()), (3, ahead)]).goes_on, Some(NodeId(3)));
        // The log knows better than the metadata who votes.
        let elsewhere = of(&[(5, answer(Some((1, 1)), &[5, 6, 7]))]);
        assert_eq!(elsewhere, Choice { voters: ids(&[5, 6, 7]), left: ids(&[5]), can_decide: false, goes_on: Some(NodeId(5)) });
        // An empty disk has nothing to go on with.
        assert_eq!(of(&[(1, none)]).left, ids(&[]));
        // Two follow, and neither can lead: the membership has other replicas of their nodes.
        let unnamed = Leading { is_named: false, ..one };
        let stuck = of(&[(2, unnamed.clone()), (3, unnamed)]);
        assert_eq!((stuck.left, stuck.can_decide), (ids(&[2, 3]), false));
    }

    #[test]
    fn one_that_only_learns_goes_on_where_it_has_more_than_those_who_vote() {
        let of = |voter, learner| {
            let answers = BTreeMap::from([(NodeId(1), answer(voter, &[1, 2, 3])), (NodeId(4), answer(learner, &[1, 2, 3]))]);
            furthest(&answers, &choose(&answers, &[])).map(|node| node.0)
        };
        let (less, more) = (Some((2, 9)), Some((3, 7)));
        assert_eq!(
            [of(less, more), of(None, less), of(more, less), of(less, less), of(None, None)],
            [Some(4), Some(4), Some(1), Some(1), None]
        );
    }

    #[test]
    fn while_voters_change_both_sets_must_have_a_majority_left() {
        let changing = Leading { voter_sets: vec![ids(&[1, 2]), ids(&[1, 2, 3])], ..answer(Some((2, 9)), &[]) };
        let of = |left: &[u64]| choose(&left.iter().map(|id| (NodeId(*id), changing.clone())).collect(), &[NodeId(1), NodeId(3)]);
        assert!(of(&[1, 2]).can_decide);
        let stuck = of(&[1, 3]);
        assert_eq!((stuck.voters, stuck.left, stuck.can_decide), (ids(&[1, 2, 3]), ids(&[1, 3]), false));
    }

    #[test]
    fn of_two_the_other_gets_on_with_one_that_was_emptied() {
        let old = answer(Some((2, 9)), &[1, 2]);
        let emptied = Leading { is_named: false, replica: Some(ReplicaId(7)), ..old.clone() };
        let both = choose(&BTreeMap::from([(NodeId(1), old.clone()), (NodeId(2), emptied.clone())]), &[]);
        assert_eq!((both.can_decide, both.goes_on), (true, Some(NodeId(1))));
        let begins = Leading { last: None, ..emptied.clone() };
        assert!(choose(&BTreeMap::from([(NodeId(1), old), (NodeId(2), begins)]), &[]).can_decide);
        assert!(!choose(&BTreeMap::from([(NodeId(1), emptied.clone()), (NodeId(2), emptied)]), &[]).can_decide);
    }
}
