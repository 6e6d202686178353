//! The metadata group, which replicates databases, tables, columns, nodes, access tokens, the shard
//! map and replica placement.
//!
//! Concurrent commands are batched into one log entry, because a fleet that starts writing requests
//! the same columns thousands of times at once. Commands are idempotent, so one with an unknown
//! outcome is simply retried. This group does not handle rows: those of a dropped table are removed
//! by an entry in every shard's log.
//!
//! Any node may propose. A node that is not the leader forwards its commands, and returns once its
//! local state reflects them. Non-members watch the group's state (`metadata::watch`,
//! `metadata::delta`).

pub(crate) mod delta;
mod read_barrier;
mod state_machine;
mod view;
pub(crate) mod watch;

use std::collections::{BTreeSet, VecDeque};
use std::future::Future;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::join_all;
use model::schema::NewColumn;
use model::{NodeId, ShardId, Timestamp};
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, LinearizableReadError, RaftError};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::read_barrier::ReadBarrier;
pub(crate) use self::state_machine::{MetadataSnapshot, MetadataStateMachine, PublishedState};
use self::watch::WatchMetadata;
use crate::error::Component;
use crate::raft::group;
use crate::raft::lag::{LagTracker, VoterLag};
use crate::raft::log_store::RaftLog;
use crate::raft::read_index::LeadershipChecker;
use crate::raft::types::{ApplyResponse, METADATA_GROUP_NAME, Proposal, TypeConfig};
use crate::rpc::alive::Alive;
use crate::rpc::call::{Json, peer_calls};
use crate::rpc::transport_error::is_peer_down;
use crate::rpc::{PeerClient, Timeouts};
use crate::state::ClusterState;
use crate::state::command::{
    Command, CommandResult, MAX_ENTRY_NAME_BYTES, estimated_size, split_columns,
};
use crate::state::node_info::{NodeInfo, NodeState};
use crate::{Error, Result};

peer_calls! {
    /// Commits the commands of `Command::encode`.
    ProposeCommands: "metadata/propose" on Requests, Bytes => Json<ProposeResponse>;
    GetReadIndex: "metadata/read" on Requests, () => Json<u64>;
    GetVoters: "metadata/voters" on Requests, () => Json<BTreeSet<NodeId>>;
}

/// Sizes of the first and of the largest WAL segment of the metadata group.
pub(crate) const METADATA_SEGMENT_BYTES: (u64, u64) = (1 << 20, 4 << 20);
/// Maximum number of commands waiting to be proposed.
const MAX_PENDING_COMMANDS: usize = 10_000;
/// Log space reserved for openraft's small internal entries.
pub(crate) const LOG_SLACK_BYTES: usize = 16 << 10;
/// Number of entries after which a snapshot is saved and the log is purged.
const SNAPSHOT_INTERVAL_ENTRIES: u64 = 1_000;

/// Maximum time for a request to find the leader; long enough for a few elections.
const LEADER_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for a read-index request to one member.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout for the liveness check of a node whose name another node claims.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time by which leaving the cluster delays a shutdown.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time to wait for the local state to reflect a committed entry.
const LOCAL_APPLY_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum time to wait for all other nodes to reflect a committed entry.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The local replica of the metadata group.
pub(crate) struct MetadataReplica {
    pub(crate) raft: Raft<TypeConfig, MetadataStateMachine>,
    pub(crate) log: Arc<RaftLog>,
    pub(crate) leadership: LeadershipChecker,
    pub(crate) lag: LagTracker,
}

/// The response to forwarded commands: their results and the index after their entry.
#[derive(Serialize, Deserialize)]
pub(crate) struct ProposeResponse {
    next_index: u64,
    results: Vec<CommandResult>,
}

/// This node's handle for reading and changing the cluster metadata.
pub struct MetadataClient {
    pub(crate) member: Option<MetadataReplica>,
    pub(crate) peers: Option<Arc<PeerClient>>,
    timeouts: Arc<Timeouts>,
    /// The member that last responded as leader.
    leader: Mutex<Option<CachedLeader>>,
    /// Round-robin position for guessing the leader. Each search resumes where the previous one
    /// ended, since the first few candidates may use up its entire deadline.
    next_candidate: AtomicUsize,
    runtime: Handle,
    published: Arc<PublishedState>,
    pending: Mutex<CommandQueue>,
    read_barrier: ReadBarrier,
    /// Shares the rounds that check whether all other nodes have caught up with this one.
    propagation_barrier: ReadBarrier,
    snapshot_requested_at: AtomicU64,
    /// The encoded snapshot and its next index, cached while it is being sent to a peer.
    encoded_snapshot: tokio::sync::Mutex<Option<(u64, Weak<[u8]>)>>,
}

/// The term and leader according to the local replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LeaderView {
    term: u64,
    leader: Option<u64>,
}

/// A member that has responded as leader.
#[derive(Clone, Copy, Debug)]
struct CachedLeader {
    node: NodeId,
    /// The local replica's view at that time; `None` if there is no local replica.
    local_view: Option<LeaderView>,
}

#[derive(Default)]
struct CommandQueue {
    commands: VecDeque<(Command, oneshot::Sender<Result<CommandResult>>)>,
    is_proposing: bool,
}

impl MetadataClient {
    pub(crate) fn new(
        member: Option<MetadataReplica>,
        peers: Option<Arc<PeerClient>>,
        runtime: Handle,
        published: Arc<PublishedState>,
    ) -> Arc<MetadataClient> {
        Arc::new(MetadataClient {
            member,
            timeouts: peers
                .as_ref()
                .map_or_else(Arc::default, |peers| peers.timeouts().clone()),
            peers,
            leader: Mutex::default(),
            next_candidate: AtomicUsize::new(0),
            runtime,
            published,
            pending: Mutex::default(),
            read_barrier: ReadBarrier::default(),
            propagation_barrier: ReadBarrier::default(),
            snapshot_requested_at: AtomicU64::new(0),
            encoded_snapshot: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the cluster state as currently known to this node.
    pub(crate) fn state(&self) -> arc_swap::Guard<Arc<ClusterState>> {
        self.published.state.load()
    }

    /// Proposes a command and returns its result once the local state reflects it.
    pub(crate) async fn propose(
        self: &Arc<MetadataClient>,
        command: Command,
    ) -> Result<CommandResult> {
        self.version().ensure_at_least(command.required_version())?;
        let (result_tx, result_rx) = oneshot::channel();
        {
            let mut pending = self.pending.lock();
            if pending.commands.len() >= MAX_PENDING_COMMANDS {
                return Err(Error::Busy {
                    resource: "the metadata command queue".to_owned(),
                    limit: MAX_PENDING_COMMANDS,
                });
            }
            pending.commands.push_back((command, result_tx));
            if !pending.is_proposing {
                pending.is_proposing = true;
                // Use a separate task, so that cancelling this caller does not cancel the commands
                // of others.
                self.runtime.spawn(self.clone().propose_pending());
            }
        }
        result_rx.await.unwrap_or(Err(Error::ShuttingDown))
    }

    /// Fails if another node with the name of `node` is running.
    pub(crate) async fn ensure_name_is_free(&self, node: &NodeInfo) -> Result<()> {
        if self.peers.is_some() {
            self.refresh().await?;
        }

        let same_name = self
            .state()
            .namesakes(node)
            .find(|other| other.state != NodeState::Gone)
            .cloned();
        if let (Some(other), Some(peers)) = (same_name, &self.peers) {
            // The request is addressed by node id, so a new node at the same address does not
            // respond in its place.
            let call = peers.request(other.id, Alive, &());
            if other.id == peers.me()
                || matches!(tokio::time::timeout(ALIVE_TIMEOUT, call).await, Ok(Ok(_)))
            {
                let reason = format!(
                    "node {} is already running at {}: start this node with a different --node-id",
                    other.name, other.rpc
                );
                return Err(Error::ClusterMismatch { reason });
            }
        }

        Ok(())
    }

    /// Registers a node or updates its addresses. Names are unique, so a previous node with the same
    /// name must be unreachable.
    pub(crate) async fn register(self: &Arc<MetadataClient>, node: NodeInfo) -> Result<()> {
        self.ensure_name_is_free(&node).await?;
        match self.propose(Command::Register(node.clone())).await? {
            CommandResult::PreconditionFailed if node.max_cluster_version < self.version() => {
                Err(Error::ClusterMismatch {
                    reason: format!(
                        "the cluster uses version {}, but node {} supports only up to version {}: upgrade \
                 alluvium on that node, or raise its --max-cluster-version",
                        self.version(),
                        node.name,
                        node.max_cluster_version
                    ),
                })
            }
            CommandResult::PreconditionFailed => Err(Error::ClusterMismatch {
                reason: removed_node_message(&node.name),
            }),
            _ => Ok(()),
        }
    }

    /// Proposes the missing columns of a database in entries of limited size, and returns one
    /// result per entry.
    pub(crate) async fn add_columns(
        self: &Arc<MetadataClient>,
        database: &Arc<str>,
        missing: Vec<(Arc<str>, Vec<NewColumn>)>,
        column_limit: usize,
    ) -> Result<Vec<CommandResult>> {
        let mut results = Vec::new();
        for tables in split_columns(missing) {
            results.push(
                self.propose(Command::AddColumns {
                    database: database.clone(),
                    tables,
                    column_limit,
                })
                .await?,
            );
        }
        Ok(results)
    }

    /// Sets a shard's placement to `replicas`. Returns once the change is committed; the replicas
    /// then move in the background.
    ///
    /// # Errors
    ///
    /// Returns [`Error::PreconditionFailed`] if the current placement differs from `expected`.
    pub(crate) async fn set_placement(
        self: &Arc<MetadataClient>,
        shard: ShardId,
        expected: Vec<NodeId>,
        replicas: Vec<NodeId>,
        requested_at: Timestamp,
    ) -> Result<()> {
        match self
            .propose(Command::SetPlacement {
                shard,
                expected,
                replicas,
                requested_at,
            })
            .await?
        {
            CommandResult::PreconditionFailed => Err(Error::PreconditionFailed {
                detail: format!("the placement of shard {shard} is not the expected one"),
            }),
            other => other.into_result("", None),
        }
    }

    async fn propose_pending(self: Arc<MetadataClient>) {
        loop {
            let (commands, senders): (Vec<Command>, Vec<_>) = {
                let mut pending = self.pending.lock();
                let mut bytes = 0;
                let fits = pending.commands.iter().take_while(|(command, _)| {
                    bytes += estimated_size(command);
                    bytes <= MAX_ENTRY_NAME_BYTES
                });
                let count = fits.count().max(1).min(pending.commands.len());
                if count == 0 {
                    pending.is_proposing = false;
                    return;
                }
                pending.commands.drain(..count).unzip()
            };

            match self.propose_batch(commands).await {
                Ok(results) => {
                    for (result_tx, result) in senders.into_iter().zip(results) {
                        let _ = result_tx.send(Ok(result));
                    }
                }
                Err(error) => {
                    for result_tx in senders {
                        let _ = result_tx.send(Err(error.duplicate()));
                    }
                }
            }
            self.maybe_snapshot().await;
        }
    }

    /// Commits `commands` through the leader and waits until the local state reflects them.
    async fn propose_batch(&self, commands: Vec<Command>) -> Result<Vec<CommandResult>> {
        let bytes = Command::encode(&commands);
        let response = self
            .with_leader(|location| {
                let commands = commands.clone();
                let bytes = bytes.clone();
                async move {
                    match location {
                        MetadataLeaderLocation::Local(member) => {
                            self.propose_locally(member, commands).await
                        }
                        MetadataLeaderLocation::Remote(peers, node) => {
                            peers.request(node, ProposeCommands, &bytes).await
                        }
                    }
                }
            })
            .await?;

        self.wait_for_index(response.next_index).await?;
        Ok(response.results)
    }

    /// Proposes commands that another node has forwarded. Fails if this node is not the leader.
    pub(crate) async fn handle_propose(&self, bytes: &[u8]) -> Result<ProposeResponse> {
        let commands = Command::decode(bytes).map_err(|e| Error::peer_failed("a peer", e))?;
        let response = self.propose_locally(self.member()?, commands).await;
        self.maybe_snapshot().await;
        response
    }

    async fn propose_locally(
        &self,
        member: &MetadataReplica,
        commands: Vec<Command>,
    ) -> Result<ProposeResponse> {
        // Registration may use the reserved space, so that a node can start and serve reads even
        // when the disk is full.
        let slack = if commands
            .iter()
            .all(|command| matches!(command, Command::Register(_)))
        {
            0
        } else {
            LOG_SLACK_BYTES
        };

        if !member.log.lease().admit_request() {
            return Err(self.not_leader_error(None));
        }

        let proposal = Proposal::metadata(commands);
        if let Err(error) = member.log.reserve(proposal.bytes().len() + slack) {
            // On a follower, redirect the caller instead of reporting that the local disk is full.
            return Err(if member.raft.is_leader() {
                error
            } else {
                self.not_leader_error(None)
            });
        }

        match member.raft.client_write(proposal).await {
            Ok(response) => match response.data {
                ApplyResponse::Metadata(results) => Ok(ProposeResponse {
                    next_index: response.log_id.index + 1,
                    results,
                }),
                other => unreachable!("unexpected response to metadata commands: {other:?}"),
            },
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) => {
                Err(self.not_leader_error(to.leader_id))
            }
            Err(RaftError::APIError(other)) => Err(Error::NoMetadataLeader {
                reason: other.to_string(),
            }),
            Err(RaftError::Fatal(fatal)) => Err(fatal_error(fatal)),
        }
    }

    /// Waits until the local state reflects everything committed before the call.
    ///
    /// A sole voter is always up to date. Other nodes request a read index from the leader.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NoMetadataLeader`] if the metadata leader cannot be reached in time.
    pub async fn refresh(&self) -> Result<()> {
        if let Some(member) = &self.member
            && member.log.is_sole_voter()
        {
            return Ok(());
        }
        self.read_barrier.wait(self.wait_for_read_index()).await
    }

    async fn wait_for_read_index(&self) -> Result<()> {
        let next_index = self
            .with_leader(|location| async move {
                let reading = async {
                    match location {
                        MetadataLeaderLocation::Local(member) => {
                            self.local_read_index(member).await
                        }
                        MetadataLeaderLocation::Remote(peers, node) => {
                            peers.request(node, GetReadIndex, &()).await
                        }
                    }
                };

                // A hung or partitioned leader must not use up the entire deadline.
                let timed_out = |_| {
                    Err(Error::peer_failed(
                        "the metadata leader",
                        "request timed out",
                    ))
                };
                tokio::time::timeout(self.timeouts.scale(READ_TIMEOUT), reading)
                    .await
                    .unwrap_or_else(timed_out)
            })
            .await?;

        self.wait_for_index(next_index).await
    }

    /// Returns the read index (as the index after the last applied entry). Fails if this node is
    /// not the leader.
    pub(crate) async fn handle_read_index(&self) -> Result<u64> {
        self.local_read_index(self.member()?).await
    }

    async fn local_read_index(&self, member: &MetadataReplica) -> Result<u64> {
        if member.leadership.confirm(&member.raft, &member.log).await {
            return Ok(self.published.next_index());
        }
        member.log.lease().admit_request();
        let option = group::read_index_option(&self.timeouts);
        match member.raft.ensure_linearizable(option).await {
            Ok(_) => Ok(self.published.next_index()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => {
                Err(self.not_leader_error(to.leader_id))
            }
            Err(RaftError::APIError(other)) => Err(Error::NoMetadataLeader {
                reason: other.to_string(),
            }),
            Err(RaftError::Fatal(fatal)) => Err(fatal_error(fatal)),
        }
    }

    /// Returns the nodes that may be needed for a quorum, according to the leader: the voters,
    /// including those whose removal is not yet committed.
    pub async fn voters(&self) -> Result<BTreeSet<NodeId>> {
        self.with_leader(|location| async move {
            match location {
                MetadataLeaderLocation::Local(_) => self.handle_voters().await,
                MetadataLeaderLocation::Remote(peers, node) => {
                    peers.request(node, GetVoters, &()).await
                }
            }
        })
        .await
    }

    /// Serves [`voters`](Self::voters). Fails if this node is not the leader.
    pub(crate) async fn handle_voters(&self) -> Result<BTreeSet<NodeId>> {
        let member = self.member()?;
        self.local_read_index(member).await?;
        let metrics = member.raft.metrics();
        let current = metrics.borrow_watched();
        Ok(current
            .membership_config
            .voter_ids()
            .chain(current.committed_membership_config.voter_ids())
            .map(NodeId)
            .collect())
    }

    pub(crate) fn member(&self) -> Result<&MetadataReplica> {
        self.member.as_ref().ok_or_else(|| Error::NoMetadataLeader {
            reason: "this node is not a member of the metadata group".to_owned(),
        })
    }

    /// Returns the most likely leader.
    fn leader(&self) -> Option<NodeId> {
        likely_leader(self.local_view(), *self.leader.lock())
    }

    fn local_view(&self) -> Option<LeaderView> {
        let metrics = self.member.as_ref()?.raft.metrics();
        let current = metrics.borrow_watched();
        Some(LeaderView {
            term: current.current_term,
            leader: current.current_leader,
        })
    }

    /// Returns the error for a request to a non-leader. A non-voter knows no `leader` from Raft,
    /// and suggests the node that it would try itself.
    fn not_leader_error(&self, leader: Option<u64>) -> Error {
        let presumed = || self.leader().filter(|_| !self.is_leader());
        match leader.map(NodeId).or_else(presumed) {
            Some(leader) => Error::NotMetadataLeader { leader },
            None => Error::NoMetadataLeader {
                reason: "no leader is elected".to_owned(),
            },
        }
    }

    /// Records that `node` has responded as leader.
    pub(crate) fn set_cached_leader(&self, node: NodeId) {
        *self.leader.lock() = Some(CachedLeader {
            node,
            local_view: self.local_view(),
        });
    }

    /// Returns the replication state of the voters, if this node leads the metadata group.
    pub(crate) fn voter_lags(&self) -> Option<Vec<VoterLag>> {
        let member = self.member.as_ref()?;
        member
            .lag
            .observe(&member.raft.metrics().borrow_watched(), member.log.lease())
    }

    /// Returns whether this node leads the metadata group.
    pub(crate) fn is_leader(&self) -> bool {
        self.member
            .as_ref()
            .is_some_and(|member| member.raft.is_leader())
    }

    /// Runs `request` against the leader, following leader changes, until it gets a response or the
    /// deadline passes.
    async fn with_leader<'a, T, F, Fut>(&'a self, request: F) -> Result<T>
    where
        F: Fn(MetadataLeaderLocation<'a>) -> Fut,
        Fut: Future<Output = Result<T>>,
    {
        let deadline = Instant::now() + self.timeouts.for_request(LEADER_TIMEOUT);
        let mut attempt = 0;
        let mut hinted = None;

        loop {
            // Try a different node on every other attempt, since the presumed leader may be out of
            // date.
            let leader = if attempt % 2 == 0 {
                hinted.take().or_else(|| self.leader())
            } else {
                None
            };
            let leader = leader.filter(|leader| !self.state().is_removed(*leader));
            let location = match (&self.member, &self.peers, leader) {
                (Some(member), None, _) => MetadataLeaderLocation::Local(member),
                (Some(member), _, _) if member.raft.is_leader() => {
                    MetadataLeaderLocation::Local(member)
                }
                (_, Some(peers), Some(node)) if node != peers.me() => {
                    MetadataLeaderLocation::Remote(peers, node)
                }
                (_, Some(peers), _) => {
                    let Some(node) = self.guess_leader(peers) else {
                        return Err(Error::NoMetadataLeader {
                            reason: "no storage node is known".to_owned(),
                        });
                    };
                    MetadataLeaderLocation::Remote(peers, node)
                }
                (None, None, _) => {
                    unreachable!("a standalone node is always a member of the metadata group")
                }
            };

            attempt += 1;
            let target = match location {
                MetadataLeaderLocation::Remote(_, node) => Some(node),
                MetadataLeaderLocation::Local(_) => None,
            };

            // Box the future. Inlining it into every caller would exceed the compiler's type
            // nesting limit.
            let error = match tokio::time::timeout_at(deadline, Box::pin(request(location))).await {
                Ok(Err(
                    error @ (Error::NoMetadataLeader { .. }
                    | Error::NotMetadataLeader { .. }
                    | Error::Unreachable { .. }
                    | Error::PeerFailed { .. }),
                )) => error,
                Ok(Err(Error::ShuttingDown)) if target.is_some() => Error::NoMetadataLeader {
                    reason: "the leader is shutting down".to_owned(),
                },
                // If a remote member has stopped, another one takes over.
                Ok(Err(error @ Error::Stopped { .. })) if target.is_some() => {
                    Error::NoMetadataLeader {
                        reason: error.to_string(),
                    }
                }
                Ok(response) => {
                    if let (Ok(_), Some(node)) = (&response, target) {
                        self.set_cached_leader(node);
                    }
                    return response;
                }
                Err(_) => Error::NoMetadataLeader {
                    reason: "request timed out".to_owned(),
                },
            };

            {
                let mut cached = self.leader.lock();
                if cached.map(|cached| cached.node) == target
                    || !matches!(
                        error,
                        Error::NoMetadataLeader { .. } | Error::NotMetadataLeader { .. }
                    )
                {
                    // The cached leader is unreachable or has stepped down.
                    *cached = None;
                }
            }
            if let Error::NotMetadataLeader { leader } = error {
                hinted = Some(leader);
            }

            if Instant::now() + RETRY_DELAY >= deadline {
                return Err(match error {
                    Error::NoMetadataLeader { reason } => Error::NoMetadataLeader { reason },
                    other => Error::NoMetadataLeader {
                        reason: self.describe(&self.name_peer(target, other)),
                    },
                });
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Adds the name of `peer` to the `error` of a request that was sent to it.
    pub(crate) fn name_peer(&self, peer: Option<NodeId>, error: Error) -> Error {
        let state = self.state();
        error.with_peer_name(peer.and_then(|peer| state.nodes.get(&peer)))
    }

    /// Returns the message of `error`, with the name of the leader if it is a redirect.
    pub(crate) fn describe(&self, error: &Error) -> String {
        let leader = match error {
            Error::NotLeader { leader, .. } => *leader,
            Error::NotMetadataLeader { leader } => Some(*leader),
            _ => None,
        };
        let state = self.state();
        match leader.and_then(|leader| state.nodes.get(&leader)) {
            Some(leader) => format!("{error}; the leader is node {}", leader.name),
            None => error.to_string(),
        }
    }

    /// Deletes the record of `node`, which must be this one, unless it holds data or a vote. Other
    /// nodes then stop sending it requests. It registers again at its next start.
    pub(crate) async fn leave(self: &Arc<MetadataClient>, node: &NodeInfo) {
        let has_shards = self.state().shards_held_by(node.id).next().is_some();
        if node.roles.storage || self.member.is_some() || has_shards {
            return;
        }

        let proposal = self.propose(Command::SetNodeState {
            node: node.id,
            state: NodeState::Gone,
            expected_draining: None,
        });
        if !matches!(
            tokio::time::timeout(LEAVE_TIMEOUT, proposal).await,
            Ok(Ok(_))
        ) {
            tracing::info!("cluster unavailable; this node stays a member until dead_node_timeout");
        }
    }

    /// Returns the next candidate for the leader, in round-robin order.
    fn guess_leader(&self, peers: &PeerClient) -> Option<NodeId> {
        let candidates = self.candidate_members(peers);
        if candidates.is_empty() {
            return None;
        }
        Some(candidates[self.next_candidate.fetch_add(1, Ordering::Relaxed) % candidates.len()])
    }

    /// Waits until the local state covers all entries before `next_index`.
    async fn wait_for_index(&self, next_index: u64) -> Result<()> {
        let mut applied = self.published.next_index.subscribe();
        match tokio::time::timeout(
            self.timeouts.for_request(LOCAL_APPLY_TIMEOUT),
            applied.wait_for(|&applied| applied >= next_index),
        )
        .await
        {
            Ok(_) => Ok(()),
            Err(_) => Err(Error::NoMetadataLeader {
                reason: "timed out waiting for the committed change to reach this node".to_owned(),
            }),
        }
    }

    /// Waits until all other nodes have caught up with this node's state. Nodes that are
    /// unreachable or too slow are logged.
    ///
    /// Concurrent callers share one round, because each response covers the last entry and
    /// therefore the commands of all of them.
    pub(crate) async fn wait_for_propagation(&self) {
        // A round never fails.
        let _ = self
            .propagation_barrier
            .wait(self.poll_all_nodes().map(Ok))
            .await;
    }

    async fn poll_all_nodes(&self) {
        let Some(peers) = &self.peers else { return };

        let state = self.state().clone();
        // A node responds once it has newer state than this, or after `watch::LONG_POLL_TIMEOUT`,
        // which exceeds the timeout here.
        let index = self.published.next_index().saturating_sub(1);

        let others = state.nodes.values().filter(|node| {
            node.id != peers.me() && node.state != NodeState::Gone && !node.is_removed
        });
        let checks = others.map(|node| async move {
            let caught_up = async {
                loop {
                    match peers.request(node.id, WatchMetadata(index), &()).await {
                        Ok(_) => return true,
                        // The node is down. It serves no requests, and catches up first when it
                        // restarts.
                        Err(error) if is_peer_down(&error) => return false,
                        Err(_) => tokio::time::sleep(RETRY_DELAY).await,
                    }
                }
            };
            let is_caught_up =
                peers.timeouts().run(PROPAGATION_TIMEOUT, caught_up).await == Some(true);
            (!is_caught_up).then_some(node.name.as_str())
        });

        let behind: Vec<&str> = join_all(checks).await.into_iter().flatten().collect();
        if !behind.is_empty() {
            tracing::warn!(
                nodes = behind.join(", "),
                "nodes have not received the latest metadata; they will catch up once reachable"
            );
        }
    }

    /// Returns the local replica of the metadata group, if there is one.
    pub(crate) fn local_replica(&self) -> Option<&MetadataReplica> {
        self.member.as_ref()
    }

    /// Triggers a snapshot if enough entries have been committed since the last one, and purges the
    /// log up to the previous snapshot.
    pub(crate) async fn maybe_snapshot(&self) {
        let Some(member) = &self.member else { return };
        let next_index = self.published.next_index();
        let saved = self.published.saved_next_index.load(Ordering::Acquire);
        let requested_at = self.snapshot_requested_at.load(Ordering::Relaxed);
        if next_index < saved.max(requested_at) + SNAPSHOT_INTERVAL_ENTRIES {
            return;
        }
        self.snapshot_requested_at
            .store(next_index, Ordering::Relaxed);
        // Purge what the previous snapshot covers; this one's entries are purged next time. A
        // stopped group reports its failure elsewhere.
        if saved > 0 {
            let _ = group::purge(&member.raft, &member.log, saved - 1).await;
        }
        let _ = member.raft.trigger().snapshot().await;
    }

    pub(crate) async fn shutdown(&self) {
        let Some(member) = &self.member else { return };
        if let Err(error) = member.raft.shutdown().await {
            tracing::warn!(%error, "metadata group did not shut down cleanly");
        }
        member.log.write_end_marker();
    }
}

/// Returns the node to try first.
///
/// A removed member receives no more messages and reports its last leader forever. The cached
/// leader is therefore preferred until the local replica sees a different term or leader.
fn likely_leader(local_view: Option<LeaderView>, cached: Option<CachedLeader>) -> Option<NodeId> {
    let local_leader = local_view.and_then(|view| view.leader).map(NodeId);
    match cached {
        Some(cached) if cached.local_view == local_view || local_leader.is_none() => {
            Some(cached.node)
        }
        _ => local_leader,
    }
}

/// Converts a fatal Raft error into the error returned to callers.
fn fatal_error(fatal: Fatal<TypeConfig>) -> Error {
    match fatal {
        Fatal::Stopped => Error::ShuttingDown,
        error => Error::Stopped {
            component: Component::Other(METADATA_GROUP_NAME.to_owned()),
            reason: error.to_string(),
        },
    }
}

/// Returns the error message for a removed node that tries to rejoin.
pub(crate) fn removed_node_message(name: &str) -> String {
    format!(
        "this data directory belongs to a node that was removed from the cluster: start {name} \
         with an empty --data-dir to rejoin as a new node"
    )
}

/// The location of the metadata leader.
enum MetadataLeaderLocation<'a> {
    Local(&'a MetadataReplica),
    Remote(&'a Arc<PeerClient>, NodeId),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_hint_survives_rpc_encoding() {
        let sent = Error::NotMetadataLeader { leader: NodeId(7) };
        let received = crate::rpc::error_codec::decode(&crate::rpc::error_codec::encode(&sent));
        assert!(matches!(
            received,
            Some(Error::NotMetadataLeader { leader: NodeId(7) })
        ));
    }

    #[test]
    fn cached_leader_is_preferred_until_the_local_view_changes() {
        let view = |term, leader| Some(LeaderView { term, leader });
        let cached = |node, local_view| {
            Some(CachedLeader {
                node: NodeId(node),
                local_view,
            })
        };
        for (local_view, cached, expected) in [
            (None, None, None),
            (None, cached(7, None), Some(7)),
            (view(3, Some(1)), None, Some(1)),
            // The local replica was removed while node 1 was the leader.
            (view(3, Some(1)), cached(7, view(3, Some(1))), Some(7)),
            // It was not removed: it has since seen a new leader, or the same one in a new term.
            (view(4, Some(2)), cached(7, view(3, Some(1))), Some(2)),
            (view(5, Some(1)), cached(7, view(3, Some(1))), Some(1)),
            (view(4, None), cached(7, view(3, Some(1))), Some(7)),
        ] {
            assert_eq!(
                likely_leader(local_view, cached),
                expected.map(NodeId),
                "{local_view:?} {cached:?}"
            );
        }
    }
}
