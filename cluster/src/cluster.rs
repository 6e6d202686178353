//! The facade of a node: starts and stops it, and gives other crates access to its services.
//!
//! ```text
//! DIR/identity            cluster id, node id, incarnation    data_dir::identity
//! DIR/history             what this node has seen of all disks  disk_history
//! DIR/meta/wal/…          the metadata group's log            storage::wal
//! DIR/meta/snapshot       periodic snapshot of its state      metadata::state_machine
//! DIR/shards/N/replica    the replica id                      data_dir::identity
//! DIR/shards/N/wal/…      the shard's log                     storage::wal
//! DIR/shards/N/data/…     its manifest and Parquet files      storage::shard
//! ```
//!
//! The Raft groups and peer RPC run on a small dedicated runtime, so that they never wait behind a
//! query. Blocking disk work runs on separate threads (`maintenance`). Shard requests are routed to
//! the shard's leader (`routing`), except for reads, which use the local replica.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use model::{Catalog, NodeId};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::config::ClusterOptions;
use crate::maintenance::ShardMaintenance;
use crate::metadata::MetadataClient;
use crate::metrics::Metrics;
use crate::recovery::UnsafeRecovery;
use crate::routing::ShardRouter;
use crate::routing::probe::PeerProbe;
use crate::rpc::PeerClient;
use crate::service::Services;
use crate::service::catalog::CatalogService;
use crate::service::delete::DeleteService;
use crate::service::erasure::ErasureService;
use crate::service::live::LiveService;
use crate::service::maintenance::MaintenanceService;
use crate::service::placement::PlacementService;
use crate::service::rows::RowService;
use crate::service::scopes::ScopeService;
use crate::service::status::StatusService;
use crate::service::tasks::TaskService;
use crate::service::tokens::TokenService;
use crate::state::node_info::NodeInfo;
use crate::state::shard_map::ShardMap;
use crate::{Result, startup};

/// Maximum time to wait for Raft tasks when a node is dropped without [`Cluster::shutdown`].
const ABANDON_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to wait for pending writes during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The local node's handle to the cluster. Dropping it stops the node.
///
/// No service or task holds this handle, so none of them can keep the node running.
pub struct Cluster {
    services: Arc<Services>,
    /// The controller tasks; empty once the node has stopped.
    controllers: Mutex<JoinSet<()>>,
    /// The Raft runtime; `None` once the node has stopped, and in a simulation.
    runtime: Mutex<Option<Runtime>>,
}

impl Cluster {
    /// Opens or bootstraps the node's groups and replays their logs. The node serves
    /// requests when the future completes; see also [`unready_reason`](Self::unready_reason).
    pub fn start(options: ClusterOptions) -> BoxFuture<'static, Result<Arc<Cluster>>> {
        // Return a boxed future: an `async fn` would be compiled again, with all of openraft, in
        // every crate that awaits it.
        Box::pin(async move { startup::start(options).await.map(Cluster::new) })
    }

    /// Like [`start`](Self::start), for a simulation: the node starts no threads, and all its tasks
    /// and disk operations run on the caller's single-threaded runtime. They end with that runtime.
    pub fn start_simulated(options: ClusterOptions) -> BoxFuture<'static, Result<Arc<Cluster>>> {
        Box::pin(async move { startup::start_simulated(options).await.map(Cluster::new) })
    }

    fn new(node: startup::StartedNode) -> Arc<Cluster> {
        Arc::new(Cluster {
            services: node.services,
            controllers: Mutex::new(node.controllers),
            runtime: Mutex::new(node.runtime),
        })
    }

    /// Returns the node's current timeouts for requests to other nodes.
    pub fn timeouts(&self) -> &crate::rpc::Timeouts {
        &self.services.context.timeouts
    }

    /// Returns the evaluator of the expressions of materialized views.
    pub fn evaluator(&self) -> storage::materialized::Evaluator {
        self.services.context.options.evaluator
    }

    /// Returns this node's id.
    pub fn node_id(&self) -> NodeId {
        self.services.context.local_node.id
    }

    /// Returns the record with which this node registered.
    pub fn this_node(&self) -> &NodeInfo {
        &self.services.context.local_node
    }

    /// Returns the cluster id.
    pub fn cluster_id(&self) -> u128 {
        self.services.context.cluster_id
    }

    /// Returns a hash of the cluster id that may be shown to any client, as 16 hexadecimal digits.
    pub fn cluster_hash(&self) -> String {
        self.services.context.cluster_hash()
    }

    /// Returns the peer RPC client, or `None` on a standalone node.
    pub fn peers(&self) -> Option<&Arc<PeerClient>> {
        self.services.context.peers.as_ref()
    }

    /// Returns the metrics of this crate.
    pub fn metrics(&self) -> &Metrics {
        &self.services.context.metrics
    }

    /// Returns the current local catalog of databases, tables and columns. Cheap to call.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.services.metadata.catalog()
    }

    /// Returns the current local shard map. Cheap to call.
    pub fn shard_map(&self) -> Arc<ShardMap> {
        self.services.metadata.shard_map()
    }

    /// Returns the names of the groups that this node leads.
    pub fn led_groups(&self) -> Vec<String> {
        self.services.replicas.led_groups()
    }

    /// Returns the local copy of the cluster metadata.
    pub fn metadata(&self) -> &MetadataClient {
        &self.services.metadata
    }

    /// Returns the router for shard writes and reads.
    pub fn router(&self) -> &Arc<ShardRouter> {
        &self.services.router
    }

    /// Returns the liveness probe for other nodes.
    pub fn probe(&self) -> &PeerProbe {
        &self.services.probe
    }

    /// Returns the service that changes databases and tables.
    pub fn catalog_service(&self) -> &CatalogService {
        &self.services.catalog
    }

    /// Returns the service that erases devices.
    pub fn erasure_service(&self) -> &ErasureService {
        &self.services.erasures
    }

    /// Returns the service that manages access tokens.
    pub fn token_service(&self) -> &TokenService {
        &self.services.tokens
    }

    /// Returns the service that reads the devices of scopes from attribute tables.
    pub fn scope_service(&self) -> &ScopeService {
        &self.services.scopes
    }

    /// Returns the service that manages scheduled tasks.
    pub fn task_service(&self) -> &TaskService {
        &self.services.tasks
    }

    /// Returns the service that deletes rows.
    pub fn delete_service(&self) -> &DeleteService {
        &self.services.deletes
    }

    /// Returns the service that writes rows by id, and loads materialized views.
    pub fn row_service(&self) -> &RowService {
        &self.services.rows
    }

    /// Returns the service that delivers rows as they are committed.
    pub fn live_service(&self) -> &Arc<LiveService> {
        &self.services.live
    }

    /// Returns the service that flushes and compacts shards.
    pub fn maintenance_service(&self) -> &MaintenanceService {
        &self.services.maintenance
    }

    /// Returns the service that drains nodes, and moves and splits shards.
    pub fn placement_service(&self) -> &PlacementService {
        &self.services.placement
    }

    /// Returns the service that reports shard and file statistics.
    pub fn status_service(&self) -> &StatusService {
        &self.services.status
    }

    /// Returns the service that provides snapshots for backups.
    pub fn backup_service(&self) -> &crate::backup::BackupService {
        &self.services.backups
    }

    /// Returns the service that restores single databases.
    pub fn restore_service(&self) -> crate::RestoreService<'_> {
        let services = &self.services;
        crate::RestoreService {
            metadata: &services.metadata,
            catalog: &services.catalog,
            erasures: &services.erasures,
            rows: &services.rows,
        }
    }

    /// Returns the service that describes tables and their days for exports.
    pub fn export_service(&self) -> &crate::export::ExportService {
        &self.services.exports
    }

    /// Returns the service that replicates databases to other clusters.
    pub fn replication_service(&self) -> &Arc<crate::replication::ReplicationService> {
        &self.services.replications
    }

    /// Returns the service that recovers groups after quorum loss.
    pub fn recovery(&self) -> &UnsafeRecovery {
        &self.services.recovery
    }

    /// Returns what this node has yet to catch up on since it started. Until that is `None`, stopping
    /// another storage node may cost a shard its quorum.
    pub fn unready_reason(&self) -> Option<String> {
        self.services.node_health.unready_reason()
    }

    /// Waits for a fatal error, such as a failed log sync or a hung disk, and returns its
    /// description. The process must then exit. Never completes on a healthy node.
    pub async fn wait_for_fatal_error(&self) -> String {
        self.services.context.health.wait_stopped().await
    }

    /// Transfers the leadership of all groups to other nodes where possible, in preparation for
    /// shutdown. The node is cordoned for a while, so that leadership does not move back.
    pub async fn transfer_leadership(&self) {
        self.services.membership.transfer_leadership().await;
    }

    /// Shuts down gracefully: rejects new writes, completes pending ones and stops all groups. Does
    /// not flush memtables.
    pub async fn shutdown(&self) {
        self.shutdown_with(async {}).await;
    }

    /// Like [`Cluster::shutdown`], but a node without the storage role also leaves the cluster.
    pub async fn shutdown_and_leave(&self) {
        let leave = self.services.metadata.leave(self.this_node());
        self.shutdown_with(leave).await;
    }

    /// Runs `last_step` after the controllers, which would register this node again, have stopped.
    async fn shutdown_with(&self, last_step: impl Future<Output = ()>) {
        self.transfer_leadership().await;

        let drained = join_all(
            self.services
                .replicas
                .running()
                .into_iter()
                .map(|replica| async move { replica.drain().await }),
        );
        if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
            // A partitioned leader cannot complete its pending writes. Their callers are notified
            // below.
            tracing::warn!("timed out draining writes; their outcome is unknown");
        }

        // The Raft runtime is taken only at the end, so that `drop` still cleans up if this future
        // is cancelled.
        if self.controllers.lock().is_empty() {
            return;
        }

        ShardMaintenance::stop(&self.services.replicas.maintenance_handles()).await;
        if let Some(object_store) = &self.services.replicas.object_store {
            object_store.claim_at_shutdown().await;
        }
        for slot in self.services.replicas.all() {
            let Ok(running) = &slot.state else { continue };
            running.replica.shut_down().await;
            running.replica.log().write_end_marker();
        }
        self.services.metadata.shutdown().await;

        // The runtime drops its tasks in the background. Wait for the controllers, so that they no
        // longer hold the replicas when the caller reopens the data directory.
        let mut controllers = std::mem::take(&mut *self.controllers.lock());
        controllers.shutdown().await;
        last_step.await;
        if let Some(runtime) = self.runtime.lock().take() {
            runtime.shutdown_background();
        }
    }

    /// Stops the node as if it had crashed: pending requests get no response.
    ///
    /// Unlike in a real crash, the threads are joined, so that this process can reopen the data
    /// directory. Dropping the node has the same effect.
    pub fn abandon(&self) {
        let Some(runtime) = self.runtime.lock().take() else {
            return;
        };
        drop(std::mem::take(&mut *self.controllers.lock()));
        let maintenance = self.services.replicas.maintenance_handles();
        // Use a separate thread, because the caller may be a task of another runtime, where
        // blocking is not allowed.
        let stopper = std::thread::spawn(move || {
            futures::executor::block_on(ShardMaintenance::stop(&maintenance));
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
