//! Makes each group's members what the metadata says they should be: new ones first learn, then vote, then the others go.
//!
//! Whoever leads a group does this for it, one step at a time, and looks again: a step that fails is not undone, the next
//! look finds what is left to do. A leader that should not lead hands over to the one that should, once that one has the
//! whole log and all files, and unless it has itself handed over what it led, to be stopped. Nobody goes before a majority of
//! those that stay have all files. A leader that cannot do its work gives way to any member that can. Where members should be is decided
//! elsewhere (`places.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use model::{NodeId, ShardId};
use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftStateMachine;
use openraft::{ChangeMembers, Raft, RaftMetrics};
use tokio::time::Instant;

use super::handed::Handed;
use crate::forward::Leading;
use crate::group::{GroupId, Member, Membership, Types};
use crate::metadata::command::Command;
use crate::metadata::{self, State};
use crate::node::Cluster;
use crate::nodes::{NodeInfo, NodeState};
use crate::peer::Lane;
use crate::recover::is_superseded;
use crate::replica::{CUT_OFF_AFTER, Replica};
use crate::split::must_stay;
use crate::{Error, Result, placement};

/// How often a leader looks.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Between two words about the same shard's trouble.
const TELL_AGAIN: Duration = Duration::from_secs(60);
/// A member this near to the end of the log may vote, or lead: the rest is a moment's work.
const NEAR_ENTRIES: u64 = 64;
/// What a node says that is there and wants to lead nothing and to get no replicas; others say nothing.
pub(crate) const RESTS: &str = "rests";
/// How long a node may take to answer.
pub(crate) const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a step of one group may hold up the others; what was begun goes on.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Members that vote are asked for their replica's number at every Nth look.
const LOOKS_PER_NUMBER: u64 = 20;

/// Looks after the groups that this node leads, until it is gone.
pub(crate) async fn keep(cluster: Weak<Cluster>) {
    let mut looks = tokio::time::interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut seen = Seen::default();
    loop {
        looks.tick().await;
        let Some(cluster) = cluster.upgrade() else { return };
        if cluster.metadata.state().has_given_up(cluster.node_id()) {
            // It was away, and has heard of it only now. Whatever it still led, it led others that were given up.
            cluster.shared.health.stop(metadata::given_up(&cluster.shared.me.name));
        }
        cluster.look_after_shards(&mut seen).await;
        cluster.register_if_forgotten().await;
        // Who leads does so when it decides; a member that only follows has a log as well.
        cluster.metadata.save_if_long().await;
    }
}

/// What earlier looks saw.
#[derive(Default)]
struct Seen {
    /// Since when this node leads a shard.
    leads: BTreeMap<ShardId, Instant>,
    handed: Handed,
    /// When it was last told that a shard's members are not where they should be.
    told: BTreeMap<ShardId, Instant>,
    /// Looks so far.
    looks: u64,
}

impl Cluster {
    async fn look_after_shards(&self, seen: &mut Seen) {
        let state = self.metadata.state().clone();
        seen.looks += 1;
        let storage = state.nodes.keys().filter(|node| !placement::leaves(&state.nodes, node)).count();
        self.shared.watchdog.note_dispensable(storage.min(state.replication as usize) >= 3);
        // All are asked at once: one that is silent would hold up each shard.
        let gives_way = self.gives_way();
        let others = if gives_way { self.who_may_lead().await } else { BTreeSet::new() };
        for slot in self.residents.all() {
            let Ok(served) = &slot.served else { continue };
            let (shard, replica) = (slot.shard, &served.replica);
            if !replica.raft().is_leader() {
                seen.leads.remove(&shard);
                seen.handed.note_leader(shard, replica.leader());
                continue;
            }
            // Whoever has stopped answers nothing, and who is led by it answers nothing either.
            if replica.stopped().is_some() || !replica.is_named() {
                replica.raft().runtime_config().elect(false);
                crate::group::hand_over(replica.raft(), &BTreeSet::new()).await;
                continue;
            }
            let asks_all = seen.looks.is_multiple_of(LOOKS_PER_NUMBER) || !seen.leads.contains_key(&shard);
            let since = *seen.leads.entry(shard).or_insert_with(Instant::now);
            let Some(placement) = state.placements.get(&shard) else { continue };
            let (raft, group) = (replica.raft(), GroupId::Shard(shard));
            let step = async {
                // One that lacks files can flush nothing until it has fetched them.
                if gives_way || replica.store().stats().behind > 0 {
                    let able: Vec<NodeId> = placement.replicas.iter().copied().filter(|node| !gives_way || others.contains(node)).collect();
                    if self.hand_to(raft, group, &able).await?.is_some() {
                        return Ok(());
                    }
                }
                let Ok(_alone) = replica.changing().try_lock() else { return Ok(()) };
                if must_stay(replica, &state) || self.correct_numbers(replica, &placement.replicas, asks_all).await? {
                    return Ok(());
                }
                let first = placement.replicas.first().filter(|first| since.elapsed() >= seen.handed.settled(shard, **first));
                if let Some(to) = self.step(raft, group, &placement.replicas, first.copied(), &state).await? {
                    seen.handed.note_handed(shard, to);
                    seen.leads.remove(&shard);
                }
                Ok(())
            };
            let late = || Err(Error::NoLeader { shard });
            let step = tokio::time::timeout(STEP_TIMEOUT, step).await.unwrap_or_else(|_| late());
            if let Err(error) = step {
                if seen.told.get(&shard).is_none_or(|told| told.elapsed() >= TELL_AGAIN) {
                    seen.told.insert(shard, Instant::now());
                    tracing::warn!(%shard, %error, "its members are not yet where they should be; it is tried again");
                } else {
                    tracing::debug!(%shard, %error, "its members are not yet where they should be");
                }
            }
        }
    }

    /// Lets a member go whose replica is not the one that the membership names; the next look takes it in anew, with its own
    /// number. Until then such a replica of three gets nothing from its group; of two it follows and votes (see `network::meant`).
    /// What it is thought to have acknowledged may be what an earlier replica of its node did, so it is never renamed in place.
    /// `true`: something is being done about it.
    async fn correct_numbers(&self, replica: &Replica, should: &[NodeId], asks_all: bool) -> Result<bool> {
        let (raft, group, me) = (replica.raft(), GroupId::Shard(replica.shard()), self.node_id());
        let metrics = raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership().clone();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        if membership.get_joint_config().len() > 1 {
            return Ok(false);
        }
        for &node in should.iter().filter(|node| **node != me && (asks_all || !voters.contains(&node.0))) {
            let Some(member) = membership.get_node(&node.0) else { continue };
            // One that does not answer may be what it was.
            let Some(number) = self.replica_at(group, node).await else { continue };
            if number == member.replica {
                continue;
            }
            let rest: BTreeSet<u64> = voters.iter().copied().filter(|id| *id != node.0).collect();
            if !rest.iter().all(|id| *id == me.0 || near(&metrics, *id)) {
                continue;
            }
            // Those that are left decide this, and everything after it.
            let reached = futures::future::join_all(rest.iter().map(|id| self.in_reach(NodeId(*id)))).await;
            if reached.contains(&false) {
                continue;
            }
            tracing::warn!(%group, node = member.name, "a member has another replica than its group thinks: it is taken in anew");
            let change = match voters.contains(&node.0) {
                true => ChangeMembers::ReplaceAllVoters(rest),
                false => ChangeMembers::RemoveNodes(BTreeSet::from([node.0])),
            };
            let failed = |why: String| Error::Stopped { what: format!("a change of members of group {group}"), why };
            raft.change_membership(change, false).await.map_err(|e| failed(e.to_string()))?;
            return Ok(true);
        }
        Ok(false)
    }

    /// One step of a group towards the members that it should have, and to being led by the `first`. Whom it was handed to, if that was the
    /// step.
    pub(crate) async fn step<SM>(
        &self,
        raft: &Raft<Types, SM>,
        group: GroupId,
        should: &[NodeId],
        first: Option<NodeId>,
        state: &State,
    ) -> Result<Option<NodeId>>
    where
        SM: RaftStateMachine<Types>,
    {
        let me = self.node_id();
        let failed = |what: &str, why: String| Error::Stopped { what: format!("{what} of group {group}"), why };
        let metrics = raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership().clone();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let known: BTreeSet<u64> = membership.nodes().map(|(id, _)| *id).collect();
        let should_ids: BTreeSet<u64> = should.iter().map(|node| node.0).collect();
        let is_joint = membership.get_joint_config().len() > 1;
        // Half of an earlier change is done. While it is, nobody is told who votes, and a move that gets no further is not taken back.
        if is_joint && !should_ids.is_subset(&voters) {
            let rest = ChangeMembers::AddVoterIds(BTreeSet::from([me.0]));
            return raft.change_membership(rest, false).await.map(|_| None).map_err(|e| failed("a change of members", e.to_string()));
        }
        if let Some(&new) = should.iter().find(|node| !known.contains(&node.0)) {
            let Some(info) = state.nodes.get(&new) else { return Ok(None) };
            // It must have opened its replica: the membership carries the replica's own number.
            let Some(replica) = self.replica_to_take_in(group, info, metrics.current_term).await? else { return Ok(None) };
            let member = Member { name: info.name.clone(), replica, rpc: info.rpc.clone() };
            tracing::info!(%group, node = info.name, "a new member learns the log");
            raft.add_learner(new.0, member, false).await.map_err(|e| failed("a learner", e.to_string()))?;
            return Ok(None);
        }
        // The one who leads votes to the end: it first hands over.
        let wanted: BTreeSet<u64> = should_ids.iter().copied().chain((!should_ids.contains(&me.0)).then_some(me.0)).collect();
        if voters != wanted || is_joint {
            let whole = self.whole(group, &should_ids).await;
            let ready = should_ids.iter().all(|id| voters.contains(id) || (near(&metrics, *id) && whole.contains(id)));
            // Files that only those have who leave would be gone with them.
            let may_leave = voters.is_subset(&wanted) || whole.len() > should_ids.len() / 2;
            // Of two, one that was emptied counts only while no larger set does: it is taken in anew first, or nothing could be decided.
            let joins_two = group != GroupId::Metadata && !is_joint && voters.len() == 2 && wanted.len() > 2;
            if ready && may_leave && (!joins_two || self.have_their_replicas(group, &membership).await) {
                let change = ChangeMembers::ReplaceAllVoters(wanted.clone());
                raft.change_membership(change, false).await.map_err(|e| failed("a change of members", e.to_string()))?;
                tracing::info!(%group, ?wanted, "the members that vote have changed");
                return Ok(None);
            }
        }
        // Any change ends a joint one, perhaps without the one who leads.
        if let Some(stranger) = known.iter().find(|id| !is_joint && !wanted.contains(id) && !voters.contains(id)) {
            raft.change_membership(ChangeMembers::RemoveNodes(BTreeSet::from([*stranger])), false)
                .await
                .map_err(|e| failed("the end of a member", e.to_string()))?;
            return Ok(None);
        }
        // Whoever leaves goes, though the first of the others cannot lead.
        self.hand_to(raft, group, if should_ids.contains(&me.0) { first.as_slice() } else { should }).await
    }

    /// Hands a group to the first of some other nodes that can lead it at once, and says which.
    pub(crate) async fn hand_to<SM>(&self, raft: &Raft<Types, SM>, group: GroupId, nodes: &[NodeId]) -> Result<Option<NodeId>>
    where
        SM: RaftStateMachine<Types>,
    {
        let metrics = raft.metrics().borrow_watched().clone();
        // It may have handed over already, and not have heard of its successor.
        if metrics.last_quorum_acked.is_none_or(|at| openraft::Instant::elapsed(&at.into_inner()) > CUT_OFF_AFTER) {
            return Ok(None);
        }
        let votes = |node: NodeId| metrics.membership_config.voter_ids().any(|voter| voter == node.0);
        for &to in nodes.iter().filter(|node| **node != self.node_id() && votes(**node) && near(&metrics, node.0)) {
            if self.may_lead(to).await && self.whole(group, &BTreeSet::from([to.0])).await.contains(&to.0) {
                // A leader that has handed over leads no more, whether another is elected or not.
                if self.cannot_vote() && !self.others_can_elect(metrics.membership_config.membership()).await {
                    break;
                }
                tracing::info!(%group, node = %to, "leadership is handed over");
                let failed = |why: String| Error::Stopped { what: format!("a change of leader of group {group}"), why };
                return raft.trigger().transfer_leader(to.0).await.map(|()| Some(to)).map_err(|e| failed(e.to_string()));
            }
        }
        Ok(None)
    }

    /// Whether the other voters of a group that answer are a majority.
    async fn others_can_elect(&self, membership: &Membership) -> bool {
        let others = membership.voter_ids().filter(|id| *id != self.node_id().0);
        let asked = others.map(|id| async move { self.in_reach(NodeId(id)).await.then_some(id) });
        let there: BTreeSet<u64> = futures::future::join_all(asked).await.into_iter().flatten().collect();
        membership.get_joint_config().iter().all(|voters| voters.intersection(&there).count() > voters.len() / 2)
    }

    /// Whether the voters of a group answer, each with the replica that the membership names.
    async fn have_their_replicas(&self, group: GroupId, membership: &Membership) -> bool {
        let voters = membership.voter_ids().filter_map(|id| Some((NodeId(id), membership.get_node(&id)?.replica)));
        let asked = voters.map(|(node, replica)| async move { self.replica_at(group, node).await == Some(replica) });
        futures::future::join_all(asked).await.into_iter().all(|has| has)
    }

    /// Those of a group's members that have all files of their shard. A log that is whole does not say so: a member that could not
    /// get a file goes on without it.
    async fn whole(&self, group: GroupId, members: &BTreeSet<u64>) -> BTreeSet<u64> {
        let GroupId::Shard(shard) = group else { return members.clone() };
        let newest = self.residents.get(shard).and_then(|slot| slot.replica().ok()?.newest_files());
        let Some(newest) = newest else { return BTreeSet::new() };
        let asked = members.iter().map(|&id| async move {
            let leading = self.leading_at(shard, NodeId(id)).await?;
            (leading.replica.is_some() && leading.has.is_none_or(|has| has.whole >= Some(newest))).then_some(id)
        });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }

    /// The same as [`replica_at`](Cluster::replica_at) for a group that is led in this term; an error where that replica first has to begin anew.
    async fn replica_to_take_in(&self, group: GroupId, node: &NodeInfo, term: u64) -> Result<Option<model::ReplicaId>> {
        let GroupId::Shard(shard) = group else { return Ok(self.replica_at(group, node.id).await) };
        let Some(there) = self.leading_at(shard, node.id).await else { return Ok(None) };
        if there.last.is_some_and(|(last, _)| is_superseded(last, term)) {
            let why =
                "its replica is from before the shard was recovered; if it does not begin anew by itself, move the shard to another node";
            return Err(Error::PeerFailed { node: node.name.clone(), why: why.to_owned() });
        }
        Ok(there.replica)
    }

    /// The number of a node's replica, once it is open there.
    async fn replica_at(&self, group: GroupId, node: NodeId) -> Option<model::ReplicaId> {
        match group {
            GroupId::Metadata => Some(self.shared.founding_replica(group, node)),
            GroupId::Shard(shard) => self.leading_at(shard, node).await?.replica,
        }
    }

    pub(crate) async fn leading_at(&self, shard: ShardId, node: NodeId) -> Option<Leading> {
        self.leading_within(shard, node, ASK_TIMEOUT).await
    }

    pub(crate) async fn leading_within(&self, shard: ShardId, node: NodeId, patience: Duration) -> Option<Leading> {
        if node == self.node_id() {
            return self.leading(shard).await.ok();
        }
        let peers = self.peers.as_ref()?;
        let path = format!("/peer/v1/shards/{shard}/leader");
        let answer = tokio::time::timeout(patience, peers.call(node, Lane::Asks, &path, "")).await.ok()?.ok()?;
        serde_json::from_slice(&answer).ok()
    }

    /// Whether a node answers.
    pub(crate) async fn in_reach(&self, node: NodeId) -> bool {
        node == self.node_id() || self.sign_of_life(node, ASK_TIMEOUT).await.is_some()
    }

    /// Whether another node answers and may be given something to lead.
    pub(crate) async fn may_lead(&self, node: NodeId) -> bool {
        self.sign_of_life(node, ASK_TIMEOUT).await.is_some_and(|sign| sign != RESTS)
    }

    /// The other storage nodes of which that is so.
    pub(crate) async fn who_may_lead(&self) -> BTreeSet<NodeId> {
        let is_other = |node: &NodeInfo| node.roles.storage && node.state != NodeState::Gone && node.id != self.node_id();
        let asked = self.nodes().into_iter().filter(is_other).map(|node| async move { (node.id, self.may_lead(node.id).await) });
        futures::future::join_all(asked).await.into_iter().filter_map(|(node, may_lead)| may_lead.then_some(node)).collect()
    }

    pub(crate) async fn sign_of_life(&self, node: NodeId, patience: Duration) -> Option<Bytes> {
        let call = self.peers.as_ref()?.call(node, Lane::Votes, "/peer/v1/alive", "");
        tokio::time::timeout(patience, call).await.ok()?.ok()
    }

    /// A node that was out of reach for too long and has nothing was forgotten: it says that it is there. Another that has
    /// its name meanwhile keeps it.
    async fn register_if_forgotten(&self) {
        let state = self.metadata.state().clone();
        let me = &self.shared.me;
        if state.cluster.is_none() || state.nodes.values().any(|node| node.id == me.id || (node.name == me.name && !node.given_up)) {
            return;
        }
        if let Err(error) = self.metadata.decide(Command::Register(me.clone())).await {
            tracing::debug!(%error, "the cluster has forgotten this node; it is told again");
        }
    }
}

/// Whether a member has nearly the whole log.
pub(crate) fn near(metrics: &RaftMetrics<Types>, id: u64) -> bool {
    let Some(replication) = &metrics.replication else { return false };
    let last = metrics.last_log_index.unwrap_or(0);
    match replication.get(&id) {
        Some(Some(matched)) => matched.index + NEAR_ENTRIES >= last,
        _ => false,
    }
}
