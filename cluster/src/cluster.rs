//! The local node's view of the cluster: its shard replicas, the metadata group, and the API for
//! other crates.
//!
//! ```text
//! DIR/identity            cluster id, node id, incarnation    data_dir::identity
//! DIR/meta/wal/…          the metadata group's log            storage::wal
//! DIR/meta/snapshot       periodic snapshot of its state      metadata::state_machine
//! DIR/shards/N/replica    the replica id                      data_dir::identity
//! DIR/shards/N/wal/…      the shard's log                     storage::wal
//! DIR/shards/N/data/…     its manifest and Parquet files      storage::shard
//! ```
//!
//! The Raft groups and peer RPC run on a small dedicated runtime, so that they never wait behind a
//! query. Blocking disk work runs on separate threads (`maintenance`). Shard requests are routed to
//! the shard's leader (`routing`), except for [`Cluster::read`], which reads the local replica.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use model::{Catalog, NodeId, ShardId, Timestamp};
use storage::{ApplyOutcome, ReadView};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::config::ClusterOptions;
use crate::controller::retention::RetentionController;
use crate::maintenance::ShardMaintenance;
use crate::metadata::MetadataClient;
use crate::metrics::Metrics;
use crate::node_info::{NodeInfo, NodeState};
use crate::raft::group::{self, GroupId};
use crate::replica::Replica;
use crate::replica::read::LinearizableRead;
use crate::replica::staleness::StalenessTracker;
use crate::replica_manager::ReplicaManager;
use crate::routing::RoutingState;
use crate::rpc::PeerClient;
use crate::shard_map::ShardMap;
use crate::startup::{self, NodeContext};
use crate::state::command::{Command, CommandResult};
use crate::state::operations::ShardOperation;
use crate::{Error, Result};

/// A source of wall-clock time. The binary provides the real one.
pub type Clock = Arc<dyn Fn() -> Timestamp + Send + Sync>;

/// Maximum time to wait for Raft tasks when a node is dropped without [`Cluster::shutdown`].
const ABANDON_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval for polling the catch-up progress of replicas at startup.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time to wait for pending writes during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a node stays cordoned after transferring its leaderships, unless it restarts
/// sooner.
const CORDON_DURATION: Duration = Duration::from_secs(60);

/// Proof that a write is durable on a quorum, committed and applied. Only this value can produce an
/// HTTP 204.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApplyResult {
    pub(crate) outcome: ApplyOutcome,
}

impl ApplyResult {
    /// Returns the outcome of the write.
    pub fn outcome(&self) -> &ApplyOutcome {
        &self.outcome
    }
}

/// The local node's handle to the cluster.
pub struct Cluster {
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) replica_manager: ReplicaManager,
    pub(crate) routing: RoutingState,
    /// `None` on a standalone node.
    pub(crate) peers: Option<Arc<PeerClient>>,
    pub(crate) retention: Arc<RetentionController>,
    pub(crate) metrics: Metrics,
    pub(crate) max_waiting_bytes: usize,
    pub(crate) context: Arc<NodeContext>,
    /// The time at which this node last transferred its leaderships.
    pub(crate) leadership_transferred_at: parking_lot::Mutex<Option<Instant>>,
    pub(crate) runtime: parking_lot::Mutex<Option<Runtime>>,
}

impl Cluster {
    /// Opens or bootstraps the node's groups and replays their logs. The node is ready when the
    /// future completes.
    pub fn start(options: ClusterOptions) -> BoxFuture<'static, Result<Arc<Cluster>>> {
        // Return a boxed future: an `async fn` would be compiled again, with all of openraft, in
        // every crate that awaits it.
        Box::pin(startup::start(options))
    }

    /// Spawns a task on the Raft runtime. The task must not block.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.context.runtime.spawn(task)
    }

    /// Returns the Raft runtime. The peer port must be served on it, because heartbeats arrive
    /// there.
    pub fn runtime_handle(&self) -> &tokio::runtime::Handle {
        &self.context.runtime
    }

    /// Returns this node's id.
    pub fn node_id(&self) -> NodeId {
        self.context.local_node.id
    }

    /// Returns the record with which this node registered.
    pub fn this_node(&self) -> &NodeInfo {
        &self.context.local_node
    }

    /// Returns the cluster id.
    pub fn cluster_id(&self) -> u128 {
        self.context.cluster_id
    }

    /// Returns the peer RPC client, or `None` on a standalone node.
    pub fn peers(&self) -> Option<&Arc<PeerClient>> {
        self.peers.as_ref()
    }

    /// Returns all nodes in the local metadata, including dead ones.
    pub fn nodes(&self) -> Vec<NodeInfo> {
        self.metadata.state().nodes.values().cloned().collect()
    }

    /// Returns a node's record from the local metadata.
    pub fn node(&self, node: NodeId) -> Option<NodeInfo> {
        self.metadata.state().nodes.get(&node).cloned()
    }

    /// Returns whether a node responds within one second.
    pub async fn is_alive(&self, node: NodeId) -> bool {
        self.is_reachable(node).await
    }

    /// Returns the nodes that should hold a shard's replicas. The first is the preferred leader.
    pub fn replicas(&self, shard: ShardId) -> Vec<NodeId> {
        self.metadata
            .state()
            .placements
            .get(&shard)
            .map(|placement| placement.replicas.clone())
            .unwrap_or_default()
    }

    /// Waits until the local metadata reflects every change committed before the call.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NoMetadataLeader`] if the metadata leader cannot be reached in time.
    pub async fn refresh(&self) -> Result<()> {
        self.metadata.refresh().await
    }

    /// Returns the nodes that the metadata group may need for a quorum, according to its leader.
    pub async fn metadata_voters(&self) -> Result<BTreeSet<NodeId>> {
        self.metadata.voters().await
    }

    /// Sets whether shards may be placed on a node. A draining node's replicas are moved to other
    /// nodes.
    pub async fn set_node_state(&self, node: NodeId, state: NodeState) -> Result<()> {
        match self
            .metadata
            .propose(Command::SetNodeState {
                node,
                state,
                expected_draining: None,
            })
            .await?
        {
            CommandResult::PreconditionFailed => Err(Error::PreconditionFailed {
                detail: format!("node {node} is unknown"),
            }),
            other => other.into_result("", None),
        }
    }

    /// Returns the nodes that are being drained.
    pub fn draining_nodes(&self) -> Vec<NodeId> {
        self.metadata.state().draining().collect()
    }

    /// Starts draining a node.
    ///
    /// # Errors
    ///
    /// Returns [`Error::PreconditionFailed`] if the node is unknown, or if another node outside
    /// `expected_draining` is draining. The caller's check that enough nodes remain would then be
    /// invalid.
    pub async fn drain_node(&self, node: NodeId, expected_draining: Vec<NodeId>) -> Result<()> {
        match self
            .metadata
            .propose(Command::SetNodeState {
                node,
                state: NodeState::Draining,
                expected_draining: Some(expected_draining),
            })
            .await?
        {
            CommandResult::PreconditionFailed => Err(Error::PreconditionFailed {
                detail: format!("another node has started draining, or node {node} is unknown"),
            }),
            other => other.into_result("", None),
        }
    }

    /// Sets a shard's placement to `replicas`. Returns once the change is committed; the replicas
    /// then move in the background.
    ///
    /// # Errors
    ///
    /// Returns [`Error::PreconditionFailed`] if the current placement differs from `expected`.
    pub async fn set_placement(
        &self,
        shard: ShardId,
        expected: Vec<NodeId>,
        replicas: Vec<NodeId>,
    ) -> Result<()> {
        let requested_at = (self.context.options.clock)();
        match self
            .metadata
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

    /// Returns the running and completed replica moves and shard splits.
    pub fn operations(&self) -> Vec<ShardOperation> {
        self.metadata.state().operations.operations().to_vec()
    }

    /// Returns the current local catalog of databases, tables and columns. Cheap to call.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.metadata.state().catalog.clone()
    }

    /// Returns the current local shard map. Cheap to call.
    pub fn shard_map(&self) -> Arc<ShardMap> {
        self.metadata
            .state()
            .shards
            .clone()
            .expect("a node only starts in a bootstrapped cluster")
    }

    /// Returns the metrics of this crate.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Returns all shards of the cluster.
    pub fn shards(&self) -> Vec<ShardId> {
        self.shard_map()
            .ranges
            .iter()
            .map(|range| range.shard)
            .collect()
    }

    /// Returns all shards, except on a standalone node those whose replica has stopped.
    pub(crate) fn running_shards(&self) -> Vec<ShardId> {
        let is_stopped = |shard: &ShardId| {
            self.peers.is_none()
                && self
                    .replica_manager
                    .get(*shard)
                    .is_some_and(|slot| match &slot.state {
                        Ok(running) => running.replica.stop_reason().is_some(),
                        Err(_) => true,
                    })
        };
        self.shards()
            .into_iter()
            .filter(|shard| !is_stopped(shard))
            .collect()
    }

    /// Returns a view of the local replica that contains every write acknowledged before the call
    /// (docs/rules.md#9).
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotLeader`], with the leader if it is known, when this node does not lead
    /// the shard.
    pub async fn read(&self, shard: ShardId) -> Result<ReadView> {
        self.linearizable_read(shard)
            .await?
            .into_confirmed_view()
            .await
    }

    /// Like [`read`](Cluster::read), but returns before leadership is confirmed. The caller must
    /// call [`LinearizableRead::confirm`] before it exposes any result.
    pub async fn linearizable_read(&self, shard: ShardId) -> Result<LinearizableRead> {
        match self.replica_manager.require(shard) {
            Ok(slot) => slot.replica()?.linearizable_read().await,
            Err(_) => Err(Error::NotLeader {
                shard,
                leader: self.leader(shard),
            }),
        }
    }

    /// Returns the current view of the local replica and an upper bound on its staleness.
    ///
    /// On the leader, staleness is the time since a quorum last acknowledged it. It is `None` if
    /// the replica has not yet caught up with any heartbeat.
    pub fn read_stale(&self, shard: ShardId) -> Result<(ReadView, Option<Duration>)> {
        let slot = self.replica_manager.require(shard)?;
        let replica = slot.replica()?;
        replica.ensure_running()?;
        let view = replica.view();
        if let Some(age) = replica.leader_staleness() {
            return Ok((view, Some(age)));
        }
        let age = self
            .staleness_tracker(shard)
            .and_then(|tracker| tracker.age(view.applied().map(|index| index.0)));
        Ok((view, age))
    }

    /// Returns the staleness tracker of the local replica of a shard.
    fn staleness_tracker(&self, shard: ShardId) -> Option<Arc<StalenessTracker>> {
        self.context
            .peer_handlers
            .as_ref()?
            .group(GroupId::Shard(shard))
            .map(|member| member.staleness)
    }

    fn has_caught_up(&self, replica: &Replica) -> bool {
        let applied = replica.store().stats().applied.map(|index| index.0);
        replica.leader_staleness().is_some()
            || self
                .staleness_tracker(replica.shard())
                .is_some_and(|tracker| tracker.has_caught_up(applied))
    }

    /// Waits for a fatal error, such as a failed log sync or a hung disk, and returns its
    /// description. The process must then exit. Never completes on a healthy node.
    pub async fn wait_for_fatal_error(&self) -> String {
        self.context.health.wait_stopped().await
    }

    /// Waits until every local replica is the leader or has applied the commit index of the first
    /// heartbeat that it received since opening. A persisted vote is not enough, since it may name
    /// a dead leader.
    ///
    /// Also returns when no replica has made progress for `timeout`.
    pub(crate) async fn wait_for_leaders(&self, timeout: Duration) {
        let (mut last_progress, mut since) = (Vec::new(), Instant::now());
        loop {
            let mut behind = self.replica_manager.running();
            behind.retain(|replica| !self.has_caught_up(replica));
            if behind.is_empty() {
                return;
            }
            let progress: Vec<_> = behind
                .iter()
                .map(|replica| {
                    (
                        replica.shard(),
                        replica.store().stats().applied,
                        replica.catch_up_progress().received_bytes,
                    )
                })
                .collect();
            if progress != last_progress {
                (last_progress, since) = (progress, Instant::now());
            } else if since.elapsed() >= timeout {
                let groups: Vec<&str> = behind.iter().map(|replica| replica.name()).collect();
                tracing::warn!(
                    groups = groups.join(", "),
                    "groups have no leader yet, or the local replicas are not catching up"
                );
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Transfers the leadership of all groups to other nodes where possible, in preparation for
    /// shutdown. The node is cordoned for a while, so that leadership does not move back.
    pub async fn transfer_leadership(&self) {
        if self.peers.is_none() {
            return;
        }
        *self.leadership_transferred_at.lock() = Some(Instant::now());
        if self.led_groups().is_empty() {
            return;
        }
        let candidates: BTreeSet<u64> = self
            .eligible_leaders()
            .await
            .into_iter()
            .map(|node| node.0)
            .collect();
        let shards = self.replica_manager.running().into_iter().map(|replica| {
            let candidates = &candidates;
            async move { group::transfer_leadership(replica.raft(), candidates).await }
        });
        let metadata = async {
            if let Some(local) = self.metadata.local_replica() {
                group::transfer_leadership(&local.raft, &candidates).await;
            }
        };
        futures::future::join(join_all(shards), metadata).await;
    }

    /// Returns whether this node should receive neither leaderships nor replicas: it is about to
    /// shut down, or its disk is nearly full, failing or hung.
    pub(crate) fn is_cordoned(&self) -> bool {
        self.leadership_transferred_at
            .lock()
            .is_some_and(|at| at.elapsed() < CORDON_DURATION)
            || !self.context.disk_space.has_ample_space()
            || self.context.disk_space.is_unreliable()
            || self.context.watchdog.is_stalled()
    }

    /// Returns whether this node should transfer its leaderships to any other node.
    pub(crate) fn should_step_down(&self) -> bool {
        self.cannot_vote()
            || self.context.disk_space.ensure_reserve().is_err()
            || self.context.disk_space.is_unreliable()
    }

    /// Returns whether this node cannot act as a voter: its disk hangs, or no peer can connect to
    /// it, even though its outbound connections may work.
    pub(crate) fn cannot_vote(&self) -> bool {
        self.context
            .options
            .peers
            .as_ref()
            .is_some_and(|options| options.server.is_unreachable())
            || self.context.watchdog.is_stalled()
    }

    /// Returns the names of the groups that this node leads.
    pub fn led_groups(&self) -> Vec<String> {
        let shards = self
            .replica_manager
            .running()
            .into_iter()
            .filter(|replica| replica.raft().is_leader());
        let metadata = self.metadata.is_leader().then(|| GroupId::Metadata.name());
        shards
            .map(|replica| replica.name().to_owned())
            .chain(metadata)
            .collect()
    }

    /// Shuts down gracefully: rejects new writes, completes pending ones and stops all groups. Does
    /// not flush memtables.
    pub async fn shutdown(&self) {
        self.transfer_leadership().await;
        let drained = join_all(
            self.replica_manager
                .running()
                .into_iter()
                .map(|replica| async move { replica.drain().await }),
        );
        if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
            // A partitioned leader cannot complete its pending writes. Their callers are notified
            // below.
            tracing::warn!("timed out draining writes; their outcome is unknown");
        }
        // The maintenance threads may be writing a file, so join them without blocking the caller's
        // runtime. The Raft runtime is taken only at the end, so that `drop` still cleans up if
        // this future is cancelled.
        let Some(runtime) = self
            .runtime
            .lock()
            .as_ref()
            .map(|runtime| runtime.handle().clone())
        else {
            return;
        };
        let maintenance = self.maintenance_handles();
        if runtime
            .spawn_blocking(move || ShardMaintenance::stop(&maintenance))
            .await
            .is_err()
        {
            tracing::error!("maintenance threads did not shut down cleanly");
        }
        for slot in self.replica_manager.all() {
            let Ok(running) = &slot.state else { continue };
            running.replica.shut_down().await;
            running.replica.log().write_end_marker();
        }
        self.metadata.shutdown().await;
        if let Some(runtime) = self.runtime.lock().take() {
            runtime.shutdown_background();
        }
    }

    /// Stops the node as if it had crashed: pending requests get no response.
    ///
    /// Unlike in a real crash, the threads are joined, so that this process can reopen the data
    /// directory. Dropping the node has the same effect, but only once none of its tasks holds a
    /// reference to it.
    pub fn abandon(&self) {
        let Some(runtime) = self.runtime.lock().take() else {
            return;
        };
        let maintenance = self.maintenance_handles();
        // Use a separate thread, because the caller may be a task of another runtime, where
        // blocking is not allowed.
        let stopper = std::thread::spawn(move || {
            ShardMaintenance::stop(&maintenance);
            runtime.shutdown_timeout(ABANDON_TIMEOUT);
        });
        if stopper.join().is_err() {
            tracing::error!("Raft groups did not shut down cleanly");
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.abandon();
    }
}
