//! Node startup: load the identity, discover peers, open the metadata group, then open all shards
//! concurrently.
//!
//! A standalone node finishes startup once every log is replayed and it leads every group. A node
//! with peers finishes once it belongs to its cluster, has the committed metadata, and its replicas
//! have caught up to the point at which their leaders first contacted them. A rolling restart
//! therefore never takes down a quorum. Groups whose other members are still starting elect a
//! leader later.
//!
//! A corrupt metadata group prevents startup, because no data can be read without the catalog. A
//! corrupt shard does not (`replica_manager/mod.rs`).
//!
//! Discovery and cluster bootstrap are in `discovery.rs`.

mod metadata;

use std::sync::{Arc, Weak};
use std::time::Duration;

use model::ErrorKind;
use parking_lot::Mutex;
use storage::compaction::CompactionBudget;
use storage::fs::MonitoredFileSystem;
use storage::wal::Syncer;
use tokio::runtime::Handle;

pub(crate) use self::metadata::METADATA_SEGMENT_BYTES;
use crate::Result;
use crate::clock::SteadyClock;
use crate::cluster::Cluster;
use crate::config::ClusterOptions;
pub(crate) use crate::context::{
    NodeContext, create_dir_durably, initial_replica_id, is_dir_empty,
};
use crate::controller::failure_detector;
use crate::controller::retention::RetentionController;
use crate::controller::split;
use crate::controller::{balancer, membership};
use crate::data_dir::disk_space::DiskSpaceMonitor;
use crate::data_dir::identity::{IdGenerator, Identity, KnownReplicas};
use crate::data_dir::watchdog::DiskWatchdog;
use crate::discovery::{Discovery, DiscoveryOutcome};
use crate::health::Health;
use crate::maintenance::JobLimiter;
use crate::metrics::Metrics;
use crate::node_info::{NodeInfo, NodeState, Roles};
use crate::replica::write_buffer_manager::WriteBufferManager;
use crate::replica_manager::{self, ReplicaManager};
use crate::routing::RoutingState;
use crate::rpc::PeerClient;
use crate::rpc::client::Runtimes;
use crate::rpc_server::handlers::PeerHandlers;

/// Writes are rejected when free disk space falls below this size.
const RESERVE_BYTES: u64 = 32 << 20;
/// A node with peers reports ready after this time even if its replicas have no leader or make no
/// progress.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the number of Raft runtime threads: half the cores. Messages between the tasks of a
/// group then mostly stay on one thread, which avoids wakeups.
fn raft_thread_count() -> usize {
    core_count().div_ceil(2)
}

fn core_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

pub(crate) async fn start(options: ClusterOptions) -> Result<Arc<Cluster>> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(raft_thread_count())
        .thread_name("groups")
        .enable_all()
        .build()
        .map_err(|e| storage::Error::io("start threads for", &options.data_dir, e))?;
    let mut runtime = RuntimeGuard(Some(runtime));
    let handle = runtime
        .0
        .as_ref()
        .expect("runtime was just created")
        .handle()
        .clone();
    let runtimes = Runtimes {
        raft: handle.clone(),
        clients: Handle::current(),
    };
    let started = handle.spawn(open(options, runtimes)).await;
    let cluster = started.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))?;
    *cluster.runtime.lock() = runtime.0.take();
    Ok(cluster)
}

/// Shuts a runtime down in the background when dropped. The startup future may be cancelled on a
/// thread that must not block.
struct RuntimeGuard(Option<tokio::runtime::Runtime>);

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

async fn open(mut options: ClusterOptions, runtimes: Runtimes) -> Result<Arc<Cluster>> {
    let runtime = runtimes.raft.clone();
    let monitored_fs = options
        .peers
        .as_ref()
        .map(|_| Arc::new(MonitoredFileSystem::new(options.fs.clone())));
    if let Some(monitored_fs) = &monitored_fs {
        options.fs = monitored_fs.clone();
    }
    let disk = options.fs.clone();
    let mut id_generator = IdGenerator::new(options.seed);
    disk.create_dir_all(&options.data_dir)
        .map_err(|e| storage::Error::io("create", options.data_dir.clone(), e))?;
    let identity = Identity::load_or_create(
        &*disk,
        &options.data_dir,
        &options.node,
        options.peers.is_some(),
        &mut id_generator,
    )?;
    let local_node = local_node_info(&options, &identity);
    let new_cluster_id = id_generator.next_id();
    let disk_space = Arc::new(DiskSpaceMonitor::new(
        disk.clone(),
        options.data_dir.clone(),
        RESERVE_BYTES,
    ));
    let (handlers, discovery_outcome) = match &options.peers {
        None => (None, DiscoveryOutcome::AlreadyMember),
        Some(peer_options) => {
            let peers = PeerClient::new(
                local_node.id,
                peer_options.server.security().clone(),
                runtimes,
            );
            let discovery = Discovery::new(
                local_node.clone(),
                identity.clone(),
                disk.clone(),
                options.data_dir.clone(),
                peers.clone(),
            );
            let handlers = PeerHandlers::new(discovery, peers, disk_space.clone());
            peer_options.server.set_handlers(handlers.clone());
            handlers
                .discovery
                .ensure_not_duplicate(&peer_options.join)
                .await?;
            let discovery_outcome = handlers
                .discovery
                .discover(
                    &peer_options.join,
                    peer_options.bootstrap_expect,
                    new_cluster_id,
                )
                .await?;
            (Some(handlers), discovery_outcome)
        }
    };
    let initial_voters = match (&discovery_outcome, &handlers) {
        (DiscoveryOutcome::Coordinator(initial_voters), _) => initial_voters.clone(),
        // A standalone node is the only initial voter of its cluster.
        (_, None) => vec![local_node.clone()],
        _ => Vec::new(),
    };
    let syncer = Syncer::start();
    let metrics = Metrics::new(syncer.metrics().clone());
    let cluster_id = handlers
        .as_ref()
        .map_or(identity.cluster, |s| s.discovery.cluster())
        .expect("node belongs to a cluster after discovery");
    let health = Arc::new(Health::new());
    let watchdog = DiskWatchdog::new(
        options.data_dir.clone(),
        health.clone(),
        metrics.disk_stall_seconds.clone(),
    );
    if let Some(monitored_fs) = monitored_fs {
        watchdog
            .spawn(monitored_fs)
            .map_err(|e| storage::Error::io("start threads for", &options.data_dir, e))?;
    }
    let node_ctx = Arc::new(NodeContext {
        disk_space,
        compaction_budget: CompactionBudget::new(RESERVE_BYTES),
        write_buffer_manager: WriteBufferManager::new(
            options.memtable_bytes,
            options.flush_bytes as u64,
            metrics.memtable_bytes.clone(),
        ),
        job_limiter: Arc::new(JobLimiter::new(core_count())),
        health,
        watchdog,
        syncer,
        metrics,
        local_node,
        cluster_id,
        peer_handlers: handlers,
        id_generator: Mutex::new(id_generator),
        known_replicas: KnownReplicas::open(disk.clone(), &options.data_dir)?,
        options,
        runtime,
    });
    let metadata = node_ctx
        .open_metadata(discovery_outcome, &initial_voters)
        .await?;
    node_ctx.ensure_same_cluster(&metadata)?;
    node_ctx.register(&metadata).await?;

    let cluster = Arc::new_cyclic(|weak: &Weak<Cluster>| Cluster {
        metadata: metadata.clone(),
        replica_manager: ReplicaManager::default(),
        routing: RoutingState::default(),
        peers: node_ctx.peers().cloned(),
        retention: RetentionController::new(
            weak.clone(),
            SteadyClock::new(
                node_ctx.options.clock.clone(),
                metadata.state().persisted_time,
            ),
        ),
        metrics: node_ctx.metrics.clone(),
        max_waiting_bytes: node_ctx.options.max_waiting_bytes,
        context: node_ctx.clone(),
        leadership_transferred_at: Mutex::default(),
        runtime: Mutex::new(None),
    });
    if let Some(handlers) = &node_ctx.peer_handlers {
        handlers.register_cluster(&cluster);
    }
    cluster.delete_tombstoned_replicas();
    cluster.open_assigned_replicas().await;
    tokio::spawn(replica_manager::run_replica_controller(Arc::downgrade(
        &cluster,
    )));
    tokio::spawn(split::run(Arc::downgrade(&cluster)));
    if node_ctx.peer_handlers.is_some() {
        tokio::spawn(membership::run(Arc::downgrade(&cluster)));
        tokio::spawn(balancer::run(Arc::downgrade(&cluster)));
        tokio::spawn(failure_detector::run(Arc::downgrade(&cluster)));
        cluster.wait_for_leaders(LEADER_WAIT_TIMEOUT).await;
    } else {
        match cluster.retention.advance(None).await {
            // Start even if the disk is full, so that existing data can be read.
            Err(error) if error.kind() == ErrorKind::Unavailable => {
                tracing::warn!(%error, "failed to advance retention cutoffs")
            }
            result => result?,
        }
    }
    tokio::spawn(cluster.retention.clone().run());
    tracing::info!(
        node = node_ctx.local_node.name,
        id = %node_ctx.local_node.id,
        incarnation = node_ctx.local_node.incarnation,
        shards = cluster.replica_manager.all().len(),
        "raft groups opened"
    );
    Ok(cluster)
}

fn local_node_info(options: &ClusterOptions, identity: &Identity) -> NodeInfo {
    let (roles, http, rpc) = match &options.peers {
        None => (Roles::ALL, String::new(), String::new()),
        Some(peer_options) => (
            peer_options.roles,
            peer_options.http.clone(),
            peer_options.rpc.clone(),
        ),
    };
    NodeInfo {
        is_removed: false,
        id: identity.node,
        name: options.node.clone(),
        roles,
        http,
        rpc,
        incarnation: identity.incarnation,
        started: Some((options.clock)()),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        state: NodeState::Active,
    }
}
