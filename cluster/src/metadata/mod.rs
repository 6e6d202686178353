//! The group that agrees on databases, tables, columns, nodes, access tokens, the shard map and where replicas are.
//!
//! Commands that arrive together are one entry of its log: a fleet that starts writing asks for the same columns a
//! thousand times at once. Deciding is idempotent, so a command whose outcome is unknown is asked again. Rows are no
//! business of this group: a dropped table's rows go with an entry in every shard's log.
//!
//! Any node may ask: one that does not lead the group hands its commands on to the one that does, and answers once its
//! own state shows what was decided. A node that is no member follows the group's state (`follow.rs`, `news.rs`).

pub(crate) mod command;
pub(crate) mod follow;
mod machine;
pub(crate) mod news;
mod recover;
mod refresh;
mod state;

use std::collections::{BTreeSet, VecDeque};
use std::future::Future;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::join_all;
use model::NodeId;
use model::schema::NewColumn;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, LinearizableReadError, RaftError};
use openraft::{Raft, ReadPolicy};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::command::{Command, Decided, ENTRY_NAME_BYTES, bytes_of, cut};
pub(crate) use self::machine::{MetadataMachine, Published, Shown};
pub use self::recover::{RecoveredMetadata, recover_stopped};
use self::refresh::Refreshes;
pub(crate) use self::state::{Placement, Splitting, State, missing};
use crate::group::leadership::Leadership;
use crate::group::{self, Answer, METADATA, Proposal, Types};
use crate::log_store::Log;
use crate::nodes::{NodeInfo, NodeState};
use crate::peer::failure::has_ended;
use crate::peer::{Lane, Peers};
use crate::{Error, Result};

/// Commands that may wait to be decided.
const MAX_WAITING: usize = 10_000;
/// Room that the log keeps for openraft's own small entries.
pub(crate) const LOG_SLACK_BYTES: usize = 16 << 10;
/// Entries after which the state is saved and the log before it let go.
const SAVE_AFTER_ENTRIES: u64 = 1_000;

/// How long a question to the group may look for its leader: a few elections.
const LEADER_TIMEOUT: Duration = Duration::from_secs(8);
/// How long one member may take to say how far the group is.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Between two tries.
const TRY_AGAIN: Duration = Duration::from_millis(50);
/// How long a node whose name another wants may take to say that it is there.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node may take to show what was decided.
const SHOW_TIMEOUT: Duration = Duration::from_secs(8);
/// And how long that of others is waited for where it must hold everywhere.
const SHOW_EVERYWHERE_TIMEOUT: Duration = Duration::from_secs(2);

/// This node's member of the metadata group, if it has one.
pub(crate) struct Member {
    pub(crate) raft: Raft<Types, MetadataMachine>,
    pub(crate) log: Arc<Log>,
    pub(crate) leadership: Leadership,
}

/// What was decided, and by which entry: an answer to a node that has handed its commands on.
#[derive(Serialize, Deserialize)]
pub(crate) struct Answered {
    next: u64,
    decided: Vec<Decided>,
}

/// The metadata group as this node reaches it.
pub(crate) struct Metadata {
    member: Option<Member>,
    peers: Option<Arc<Peers>>,
    /// The member that led when it was asked last.
    leader: Mutex<Option<Answerer>>,
    /// How many others were asked so far. Each search goes on where the last has ended: the first few may take all of its time.
    guesses: AtomicUsize,
    runtime: Handle,
    published: Arc<Published>,
    waiting: Mutex<Waiting>,
    refreshes: Refreshes,
    /// Asking all others whether they show what this node does.
    rounds: Refreshes,
    save_asked: AtomicU64,
    /// The state as text, and one above the last entry that it covers, while somebody is being sent it.
    encoded: tokio::sync::Mutex<Option<(u64, Weak<[u8]>)>>,
}

/// What this node's own member hears of its group: the term, and who leads it. `None`: it has no member.
type Heard = Option<(u64, Option<u64>)>;

/// A member that led when it was asked.
#[derive(Clone, Copy, Debug)]
struct Answerer {
    node: NodeId,
    /// What this node's own member had heard by then.
    heard: Heard,
}

#[derive(Default)]
struct Waiting {
    commands: VecDeque<(Command, oneshot::Sender<Result<Decided>>)>,
    deciding: bool,
}

impl Metadata {
    pub(crate) fn new(member: Option<Member>, peers: Option<Arc<Peers>>, runtime: Handle, published: Arc<Published>) -> Arc<Metadata> {
        Arc::new(Metadata {
            member,
            peers,
            leader: Mutex::default(),
            guesses: AtomicUsize::new(0),
            runtime,
            published,
            waiting: Mutex::default(),
            refreshes: Refreshes::default(),
            rounds: Refreshes::default(),
            save_asked: AtomicU64::new(0),
            encoded: tokio::sync::Mutex::default(),
        })
    }

    /// Everything decided so far, as this node knows it.
    pub(crate) fn state(&self) -> arc_swap::Guard<Arc<State>> {
        self.published.state.load()
    }

    /// Has a command decided; returns once this node's state shows it.
    pub(crate) async fn decide(self: &Arc<Metadata>, command: Command) -> Result<Decided> {
        let (answer, decided) = oneshot::channel();
        {
            let mut waiting = self.waiting.lock();
            if waiting.commands.len() >= MAX_WAITING {
                return Err(Error::Busy { what: "the queue of the metadata group".to_owned(), limit: MAX_WAITING });
            }
            waiting.commands.push_back((command, answer));
            if !waiting.deciding {
                waiting.deciding = true;
                // A task of its own: the one that asked may be cancelled, the others' commands must not be.
                self.runtime.spawn(self.clone().decide_waiting());
            }
        }
        decided.await.unwrap_or(Err(Error::ShuttingDown))
    }

    /// Takes a node in, or its new addresses. A name belongs to one node: the one before it must be out of reach.
    pub(crate) async fn register(self: &Arc<Metadata>, node: NodeInfo, peers: Option<&Arc<Peers>>) -> Result<()> {
        let named = self.state().nodes.values().find(|n| n.name == node.name && n.id != node.id && n.state != NodeState::Gone).cloned();
        if let (Some(other), Some(peers)) = (named, peers) {
            // Asked by its number: a new disk at its address does not answer for it.
            let call = peers.call(other.id, Lane::Votes, "/peer/v1/alive", "");
            if other.id == peers.me() || matches!(tokio::time::timeout(ALIVE_TIMEOUT, call).await, Ok(Ok(_))) {
                let why = format!("there is a node {} at {}: start this one with another --node-id", other.name, other.rpc);
                return Err(Error::OtherCluster { why });
            }
        }
        let name = node.name.clone();
        match self.decide(Command::Register(node)).await? {
            Decided::Outdated => Err(Error::OtherCluster { why: given_up(&name) }),
            _ => Ok(()),
        }
    }

    /// Has columns decided that a database lacks, in entries of bounded size; one decision for each.
    pub(crate) async fn add_columns(
        self: &Arc<Metadata>,
        database: &Arc<str>,
        missing: Vec<(Arc<str>, Vec<NewColumn>)>,
    ) -> Result<Vec<Decided>> {
        let mut decided = Vec::new();
        for tables in cut(missing) {
            decided.push(self.decide(Command::AddColumns { database: database.clone(), tables, all_or_none: true }).await?);
        }
        Ok(decided)
    }

    async fn decide_waiting(self: Arc<Metadata>) {
        loop {
            let (commands, answers): (Vec<Command>, Vec<_>) = {
                let mut waiting = self.waiting.lock();
                let mut bytes = 0;
                let fits = waiting.commands.iter().take_while(|(command, _)| {
                    bytes += bytes_of(command);
                    bytes <= ENTRY_NAME_BYTES
                });
                let count = fits.count().max(1).min(waiting.commands.len());
                if count == 0 {
                    waiting.deciding = false;
                    return;
                }
                waiting.commands.drain(..count).unzip()
            };
            match self.propose(commands).await {
                Ok(decided) => {
                    for (answer, decided) in answers.into_iter().zip(decided) {
                        let _ = answer.send(Ok(decided));
                    }
                }
                Err(error) => {
                    for answer in answers {
                        let _ = answer.send(Err(error.again()));
                    }
                }
            }
            self.save_if_long().await;
        }
    }

    /// Has commands decided by whoever leads the group; this node's state shows them when it returns.
    async fn propose(&self, commands: Vec<Command>) -> Result<Vec<Decided>> {
        let bytes = Command::encode(&commands);
        let answered = self
            .at_leader(|at| {
                let (commands, bytes) = (commands.clone(), bytes.clone());
                async move {
                    match at {
                        At::Here(member) => self.propose_here(member, commands).await,
                        At::There(peers, node) => {
                            let answer = peers.call(node, Lane::Asks, "/peer/v1/metadata/decide", bytes).await?;
                            serde_json::from_slice(&answer)
                                .map_err(|e| Error::PeerFailed { node: node.to_string(), why: format!("its answer is none: {e}") })
                        }
                    }
                }
            })
            .await?;
        self.wait_for(answered.next).await?;
        Ok(answered.decided)
    }

    /// Decides commands that another node hands on, if this one leads.
    pub(crate) async fn decide_for_peer(&self, bytes: &[u8]) -> Result<Answered> {
        let commands = Command::decode(bytes).map_err(|e| Error::PeerFailed { node: "a peer".to_owned(), why: e.to_string() })?;
        let answered = self.propose_here(self.member()?, commands).await;
        self.save_if_long().await;
        answered
    }

    async fn propose_here(&self, member: &Member, commands: Vec<Command>) -> Result<Answered> {
        // A node registers when it starts, to read at least, also where the disk is full.
        let slack = if commands.iter().all(|command| matches!(command, Command::Register(_))) { 0 } else { LOG_SLACK_BYTES };
        let proposal = Proposal::metadata(commands);
        if let Err(error) = member.log.reserve(proposal.bytes().len() + slack) {
            // What this member lacks is of no interest to who is to ask another one.
            return Err(match member.raft.is_leader() {
                true => error,
                false => self.not_leading(None),
            });
        }
        match member.raft.client_write(proposal).await {
            Ok(response) => match response.data {
                Answer::Metadata(decided) => Ok(Answered { next: response.log_id.index + 1, decided }),
                other => unreachable!("the metadata group answers commands with decisions, not {other:?}"),
            },
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) => Err(self.not_leading(to.leader_id)),
            Err(RaftError::APIError(other)) => Err(Error::NoMetadataLeader { why: other.to_string() }),
            Err(RaftError::Fatal(fatal)) => Err(ended(fatal)),
        }
    }

    /// Returns when this node shows everything that was decided before the call.
    ///
    /// A group's only voter shows it already; else the leader is asked how far it is.
    pub(crate) async fn refresh(&self) -> Result<()> {
        if let Some(member) = &self.member
            && member.log.sole_voter()
        {
            return Ok(());
        }
        self.refreshes.since_now(self.ask_how_far()).await
    }

    async fn ask_how_far(&self) -> Result<()> {
        let next = self
            .at_leader(|at| async move {
                let failed = |node: String, why: &str| Error::PeerFailed { node, why: why.to_owned() };
                let reading = async {
                    match at {
                        At::Here(member) => self.read_here(member).await,
                        At::There(peers, node) => {
                            let answer = peers.call(node, Lane::Asks, "/peer/v1/metadata/read", Bytes::new()).await?;
                            let text = std::str::from_utf8(&answer).ok().and_then(|text| text.parse().ok());
                            text.ok_or_else(|| failed(node.to_string(), "its answer is no number"))
                        }
                    }
                };
                // One that hangs, or leads no majority, must not take all the time that there is.
                let late = |_| Err(failed("the metadata's leader".to_owned(), "no answer in time"));
                tokio::time::timeout(READ_TIMEOUT, reading).await.unwrap_or_else(late)
            })
            .await?;
        self.wait_for(next).await
    }

    /// How far the group is, if this node leads it.
    pub(crate) async fn read_for_peer(&self) -> Result<u64> {
        self.read_here(self.member()?).await
    }

    async fn read_here(&self, member: &Member) -> Result<u64> {
        if member.leadership.holds(&member.raft, &member.log).await {
            return Ok(self.published.next());
        }
        match member.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            Ok(_) => Ok(self.published.next()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => Err(self.not_leading(to.leader_id)),
            Err(RaftError::APIError(other)) => Err(Error::NoMetadataLeader { why: other.to_string() }),
            Err(RaftError::Fatal(fatal)) => Err(ended(fatal)),
        }
    }

    /// The nodes that the group may need for a majority, as its leader says: those that vote, and those that leave until that is committed.
    pub(crate) async fn voters(&self) -> Result<BTreeSet<NodeId>> {
        self.at_leader(|at| async move {
            match at {
                At::Here(_) => self.voters_for_peer().await,
                At::There(peers, node) => {
                    let answer = peers.call(node, Lane::Asks, "/peer/v1/metadata/voters", Bytes::new()).await?;
                    serde_json::from_slice(&answer)
                        .map_err(|e| Error::PeerFailed { node: node.to_string(), why: format!("its answer is none: {e}") })
                }
            }
        })
        .await
    }

    /// The same, if this node leads.
    pub(crate) async fn voters_for_peer(&self) -> Result<BTreeSet<NodeId>> {
        let member = self.member()?;
        self.read_here(member).await?;
        let metrics = member.raft.metrics();
        let now = metrics.borrow_watched();
        Ok(now.membership_config.voter_ids().chain(now.committed_membership_config.voter_ids()).map(NodeId).collect())
    }

    fn member(&self) -> Result<&Member> {
        self.member.as_ref().ok_or_else(|| Error::NoMetadataLeader { why: "this node is no member of it".to_owned() })
    }

    /// The member that leads, as far as this node knows.
    fn leader(&self) -> Option<NodeId> {
        likely_leader(self.heard(), *self.leader.lock())
    }

    fn heard(&self) -> Heard {
        let metrics = self.member.as_ref()?.raft.metrics();
        let now = metrics.borrow_watched();
        Some((now.current_term, now.current_leader))
    }

    /// What this member says where it does not lead. One that does not vote hears of no `leader`, and names whom it would ask itself.
    fn not_leading(&self, leader: Option<u64>) -> Error {
        not_leading(leader.or_else(|| self.leader().filter(|_| !self.leads()).map(|node| node.0)))
    }

    /// Takes note that a member leads.
    fn led_by(&self, node: NodeId) {
        *self.leader.lock() = Some(Answerer { node, heard: self.heard() });
    }

    /// Whether this node leads.
    pub(crate) fn leads(&self) -> bool {
        self.member.as_ref().is_some_and(|member| member.raft.is_leader())
    }

    /// Asks the leader, and asks again where it has changed, until there is an answer or it takes too long.
    async fn at_leader<'a, T, F, Fut>(&'a self, ask: F) -> Result<T>
    where
        F: Fn(At<'a>) -> Fut,
        Fut: Future<Output = Result<T>>,
    {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        let (mut turn, mut named) = (0, None);
        loop {
            // Every other time somebody else is asked: whom this node takes for the leader may be none any more.
            let leader = if turn % 2 == 0 { named.take().or_else(|| self.leader()) } else { None };
            let leader = leader.filter(|leader| !self.state().has_given_up(*leader));
            let at = match (&self.member, &self.peers, leader) {
                (Some(member), None, _) => At::Here(member),
                (Some(member), _, _) if member.raft.is_leader() => At::Here(member),
                (_, Some(peers), Some(node)) if node != peers.me() => At::There(peers, node),
                (_, Some(peers), _) => {
                    let Some(node) = self.someone(peers) else {
                        return Err(Error::NoMetadataLeader { why: "no storage node is known".to_owned() });
                    };
                    At::There(peers, node)
                }
                (None, None, _) => unreachable!("a node without peers is the group's member"),
            };
            turn += 1;
            let asked = match at {
                At::There(_, node) => Some(node),
                At::Here(_) => None,
            };
            // Boxed: whoever awaits this would have all of it within itself, and the compiler bounds how deep that may go.
            let error = match tokio::time::timeout_at(deadline, Box::pin(ask(at))).await {
                Ok(Err(error @ (Error::NoMetadataLeader { .. } | Error::Unreachable { .. } | Error::PeerFailed { .. }))) => error,
                Ok(Err(Error::ShuttingDown)) if asked.is_some() => {
                    Error::NoMetadataLeader { why: "its leader is shutting down".to_owned() }
                }
                // Another member goes on without one that has stopped.
                Ok(Err(error @ Error::Stopped { .. })) if asked.is_some() => Error::NoMetadataLeader { why: error.to_string() },
                Ok(answer) => {
                    if let (Ok(_), Some(node)) = (&answer, asked) {
                        self.led_by(node);
                    }
                    return answer;
                }
                Err(_) => Error::NoMetadataLeader { why: "no answer in time".to_owned() },
            };
            {
                let mut known = self.leader.lock();
                if known.map(|known| known.node) == asked || !matches!(error, Error::NoMetadataLeader { .. }) {
                    // Whom we took for the leader is gone, or leads no more.
                    *known = None;
                }
            }
            named = named_leader(&error).or(named);
            if Instant::now() + TRY_AGAIN >= deadline {
                return Err(match error {
                    Error::NoMetadataLeader { why } => Error::NoMetadataLeader { why },
                    other => Error::NoMetadataLeader { why: other.to_string() },
                });
            }
            tokio::time::sleep(TRY_AGAIN).await;
        }
    }

    /// A node that may lead the group, another one each time.
    fn someone(&self, peers: &Peers) -> Option<NodeId> {
        let may = self.may_know(peers);
        if may.is_empty() {
            return None;
        }
        Some(may[self.guesses.fetch_add(1, Ordering::Relaxed) % may.len()])
    }

    /// Returns when this node shows the entry before `next`.
    async fn wait_for(&self, next: u64) -> Result<()> {
        let mut shown = self.published.next.subscribe();
        match tokio::time::timeout(SHOW_TIMEOUT, shown.wait_for(|&shown| shown >= next)).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Error::NoMetadataLeader { why: "this node has not heard of what was decided".to_owned() }),
        }
    }

    /// Returns when all other nodes show what this one does. One that is out of reach, or takes too long, is told of in the log.
    ///
    /// All who wait together share one round: each answer has the last entry, which has the commands of all of them.
    pub(crate) async fn shown_everywhere(&self) {
        // A round does not fail.
        let _ = self.rounds.since_now(self.ask_everywhere().map(Ok)).await;
    }

    async fn ask_everywhere(&self) {
        let Some(peers) = &self.peers else { return };
        let state = self.state().clone();
        // A node answers once it shows more than that, or after `follow::PATIENCE`, which is longer.
        let path = &format!("/peer/v1/metadata/after/{}?commands", self.published.next().saturating_sub(1));
        let others = state.nodes.values().filter(|node| node.id != peers.me() && node.state != NodeState::Gone && !node.given_up);
        let asked = others.map(|node| async move {
            let shows = async {
                loop {
                    match peers.call(node.id, Lane::Asks, path, "").await {
                        Ok(_) => return true,
                        // It answers nobody, and when it starts it first hears of all this.
                        Err(error) if has_ended(&error) => return false,
                        Err(_) => tokio::time::sleep(TRY_AGAIN).await,
                    }
                }
            };
            let is_shown = tokio::time::timeout(SHOW_EVERYWHERE_TIMEOUT, shows).await.unwrap_or(false);
            (!is_shown).then_some(node.name.as_str())
        });
        let behind: Vec<&str> = join_all(asked).await.into_iter().flatten().collect();
        if !behind.is_empty() {
            tracing::warn!(nodes = behind.join(", "), "these nodes do not show yet what was decided; they will once they are in reach");
        }
    }

    /// The group's own part of this node, if it has one.
    pub(crate) fn own(&self) -> Option<&Member> {
        self.member.as_ref()
    }

    /// Has the state saved when enough has been decided since, and lets go of the log before what is saved.
    pub(crate) async fn save_if_long(&self) {
        let Some(member) = &self.member else { return };
        let next = self.published.next();
        let saved = self.published.saved.load(Ordering::Acquire);
        let asked = self.save_asked.load(Ordering::Relaxed);
        if next < saved.max(asked) + SAVE_AFTER_ENTRIES {
            return;
        }
        self.save_asked.store(next, Ordering::Relaxed);
        // What the last save covered; this one's is let go at the next. A group that has stopped says so elsewhere.
        if saved > 0 {
            let _ = group::purge(&member.raft, &member.log, saved - 1).await;
        }
        let _ = member.raft.trigger().snapshot().await;
    }

    pub(crate) async fn shutdown(&self) {
        let Some(member) = &self.member else { return };
        if let Err(error) = member.raft.shutdown().await {
            tracing::warn!(%error, "the metadata group did not stop cleanly");
        }
        member.log.mark();
    }
}

/// Who is to be asked first. A member that was let go takes whom it followed last for the leader for ever, as nobody tells it anything: so
/// whoever has answered since is asked again, until it hears of another term or leader.
fn likely_leader(heard: Heard, answered: Option<Answerer>) -> Option<NodeId> {
    let own = heard.and_then(|(_, leader)| leader).map(NodeId);
    match answered {
        Some(answered) if answered.heard == heard || own.is_none() => Some(answered.node),
        _ => own,
    }
}

/// What those are told who ask a member that has ended.
fn ended(fatal: Fatal<Types>) -> Error {
    match fatal {
        Fatal::Stopped => Error::ShuttingDown,
        error => Error::Stopped { what: METADATA.to_owned(), why: error.to_string() },
    }
}

/// What a member says that does not lead. Other nodes read it, of other versions too: see [`named_leader`].
fn not_leading(leader: Option<u64>) -> Error {
    let why = leader.map_or("nobody leads it".to_owned(), |node| format!("node {node} leads it"));
    Error::NoMetadataLeader { why }
}

/// Whom [`not_leading`] has named.
fn named_leader(error: &Error) -> Option<NodeId> {
    let Error::NoMetadataLeader { why } = error else { return None };
    why.strip_prefix("node ")?.strip_suffix(" leads it")?.parse().ok().map(NodeId)
}

/// What a node is told that was given up and is there all the same.
pub(crate) fn given_up(name: &str) -> String {
    format!(
        "the cluster has given up the node whose data directory this is, and goes on without it: start {name} with an empty --data-dir to \
         take it in anew"
    )
}

/// Where a question to the group goes.
enum At<'a> {
    Here(&'a Member),
    There(&'a Arc<Peers>, NodeId),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_leader_to_the_node_that_asked() {
        let heard = |error: Error| named_leader(&crate::peer::refusal::decode(&crate::peer::refusal::encode(&error)).unwrap());
        assert_eq!([Some(7), None].map(|leader| heard(not_leading(leader))), [Some(NodeId(7)), None]);
    }

    #[test]
    fn whoever_has_answered_is_asked_again_until_this_nodes_member_hears_of_another_leader() {
        let answered = |node, heard| Some(Answerer { node: NodeId(node), heard });
        for (heard, answered, asked) in [
            (None, None, None),
            (None, answered(7, None), Some(7)),
            (Some((3, Some(1))), None, Some(1)),
            // It was let go when 1 led.
            (Some((3, Some(1))), answered(7, Some((3, Some(1)))), Some(7)),
            // It was not: another leads now, or the same one again.
            (Some((4, Some(2))), answered(7, Some((3, Some(1)))), Some(2)),
            (Some((5, Some(1))), answered(7, Some((3, Some(1)))), Some(1)),
            (Some((4, None)), answered(7, Some((3, Some(1)))), Some(7)),
        ] {
            assert_eq!(likely_leader(heard, answered), asked.map(NodeId), "{heard:?} {answered:?}");
        }
    }
}
