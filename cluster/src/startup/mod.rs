//! Node startup: load the identity, discover peers, open the metadata group, then open all shards
//! concurrently.
//!
//! A standalone node finishes startup once every log is replayed and it leads every group. A node
//! with peers finishes once it belongs to its cluster and has the committed metadata, and either is
//! ready (`controller::readiness`) or has waited a few seconds for that.
//!
//! A corrupt shard does not prevent startup (`replica_manager/mod.rs`). Corrupt metadata does, because
//! no data can be read without the catalog. A node with peers then rejoins as a new node if it can
//! (`rejoin`).
//!
//! Discovery and cluster bootstrap are in `discovery.rs`.

mod metadata;
mod rejoin;
mod services;

use std::sync::Arc;
use std::time::Duration;

use model::ErrorKind;
use parking_lot::Mutex;
use storage::compaction::CompactionBudget;
use storage::fs::MonitoredFileSystem;
use storage::wal::Syncer;
use tokio::runtime::{Handle, Runtime, RuntimeFlavor};
use tokio::task::JoinSet;

use self::metadata::MetadataStartup;
use crate::config::ClusterOptions;
use crate::context::NodeContext;
use crate::controller::heartbeats::HeartbeatSender;
use crate::controller::readiness::ReadinessController;
use crate::data_dir::disk_space::DiskSpaceMonitor;
use crate::data_dir::identity::{IdGenerator, Identity, KnownReplicas};
use crate::data_dir::watchdog::DiskWatchdog;
use crate::discovery::{Discovery, DiscoveryOutcome};
use crate::disk_history::DiskHistories;
use crate::health::Health;
use crate::metadata::MetadataClient;
use crate::metrics::Metrics;
use crate::replica_manager::ReplicaManager;
use crate::rpc::client::Runtimes;
use crate::rpc::{PeerClient, Timeouts};
use crate::rpc_server::handlers::PeerHandlers;
use crate::service::Services;
use crate::state::node_info::{NodeInfo, NodeState, Roles};
use crate::{ClusterVersion, Error, Result};

/// Writes are rejected when free disk space falls below this size.
const RESERVE_BYTES: u64 = 32 << 20;
/// A node with peers starts serving after this time even if it is not ready.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

/// Idle time after which a thread for blocking work exits. The threads take jobs in turn, so with a
/// long time, occasional jobs would keep all threads of a burst alive.
const BLOCKING_THREAD_KEEP_ALIVE: Duration = Duration::from_secs(2);

/// A node that has finished startup.
pub(crate) struct StartedNode {
    /// The Raft runtime, unless the node runs on its caller's.
    pub(crate) runtime: Option<Runtime>,
    pub(crate) services: Arc<Services>,
    /// The tasks of the controllers, which run on `runtime`.
    pub(crate) controllers: JoinSet<()>,
}

/// Creates the Raft runtime and starts the node on it.
pub(crate) async fn start(options: ClusterOptions) -> Result<StartedNode> {
    // With half the cores, messages between the tasks of a group mostly stay on one thread, which
    // avoids wakeups.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(options.cores.div_ceil(2))
        .thread_name("groups")
        .thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE)
        .enable_all()
        .build()
        .map_err(|e| storage::Error::io("start threads for", &options.data_dir, e))?;
    let handle = runtime.handle().clone();
    let mut guard = RuntimeGuard(Some(runtime));
    let runtimes = Runtimes {
        raft: handle.clone(),
        clients: Handle::current(),
    };
    let started = handle.spawn(open(options, runtimes)).await;
    let (services, controllers) =
        started.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))?;
    Ok(StartedNode {
        runtime: guard.0.take(),
        services,
        controllers,
    })
}

/// Starts the node on the current runtime.
pub(crate) async fn start_simulated(options: ClusterOptions) -> Result<StartedNode> {
    let (services, controllers) = open(options, Runtimes::current()).await?;
    Ok(StartedNode {
        runtime: None,
        services,
        controllers,
    })
}

/// Shuts a runtime down in the background when dropped. The startup future may be cancelled on a
/// thread that must not block.
struct RuntimeGuard(Option<Runtime>);

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Runs the stages of startup.
async fn open(options: ClusterOptions, runtimes: Runtimes) -> Result<(Arc<Services>, JoinSet<()>)> {
    let runtime = runtimes.raft.clone();
    let mut node = LocalNode::load(options)?;
    if let Some(cluster_id) = node.identity.cluster {
        crate::tier::ensure_restored_store(&node.options, cluster_id).await?;
    }
    let (peer_handlers, discovery_outcome) = node.discover_cluster(runtimes).await?;
    let context = Arc::new(node.into_context(peer_handlers.as_deref(), runtime)?);

    // Each group takes part in elections as soon as it is open.
    let mut controllers = JoinSet::new();
    if let Some(handlers) = &peer_handlers {
        let groups = handlers.groups.clone();
        let peers = handlers.peers().clone();
        controllers.spawn(HeartbeatSender::run(groups, peers, context.metrics.clone()));
    }

    let metadata_startup = MetadataStartup {
        context: context.clone(),
        peer_handlers: peer_handlers.clone(),
    };
    let metadata = metadata_startup.run(discovery_outcome).await?;

    let services = open_replicas(context, metadata, peer_handlers.as_deref()).await;
    services::spawn_controllers(&services, &mut controllers);
    wait_until_serving(&services, &mut controllers).await?;
    controllers.spawn(services.retention.clone().run());
    controllers.spawn(services.sweeper.clone().run());
    controllers.spawn(services.erasures.controller.clone().run());

    let node = &services.context.local_node;
    tracing::info!(
    node = node.name,
    id = %node.id,
    incarnation = node.incarnation,
    shards = services.replicas.all().len(),
    "raft groups opened"
    );
    Ok((services, controllers))
}

/// This node's identity and disk, before it belongs to a cluster.
struct LocalNode {
    options: ClusterOptions,
    /// The file system of `options`, if disk stalls are monitored.
    monitored_fs: Option<Arc<MonitoredFileSystem>>,
    id_generator: IdGenerator,
    identity: Identity,
    info: NodeInfo,
    disk_space: Arc<DiskSpaceMonitor>,
}

impl LocalNode {
    /// Opens or creates the data directory and its identity.
    fn load(mut options: ClusterOptions) -> Result<LocalNode> {
        let has_peers = options.peers.is_some();
        let monitored_fs =
            has_peers.then(|| Arc::new(MonitoredFileSystem::new(options.fs.clone())));
        if let Some(monitored_fs) = &monitored_fs {
            options.fs = monitored_fs.clone();
        }

        let fs = &options.fs;
        let dir = &options.data_dir;
        let mut id_generator = IdGenerator::new(options.seed);
        fs.create_dir_all(dir)
            .map_err(|e| storage::Error::io("create", dir, e))?;
        let mut identity =
            Identity::load_or_create(&**fs, dir, &options.node, has_peers, &mut id_generator)?;
        rejoin::complete_rejoin(&**fs, dir, &mut identity)?;

        Ok(LocalNode {
            info: local_node_info(&options, &identity),
            disk_space: Arc::new(DiskSpaceMonitor::new(
                fs.clone(),
                dir.clone(),
                RESERVE_BYTES,
            )),
            options,
            monitored_fs,
            id_generator,
            identity,
        })
    }

    /// Starts serving peer requests, and returns once this node belongs to a cluster. A standalone
    /// node has no handlers.
    async fn discover_cluster(
        &mut self,
        runtimes: Runtimes,
    ) -> Result<(Option<Arc<PeerHandlers>>, DiscoveryOutcome)> {
        let new_cluster_id = self.id_generator.next_id();
        let Some(options) = &self.options.peers else {
            return Ok((None, DiscoveryOutcome::AlreadyMember));
        };

        // Each such node would go on as a cluster of one, and acknowledge writes on its own.
        if options.bootstrap_expect > Some(1) && self.identity.is_standalone() {
            return Err(Error::ClusterMismatch {
                reason: format!(
                    "{} belongs to a standalone node, which cannot bootstrap a new cluster: use \
                     an empty --data-dir; or, to keep its data, remove --bootstrap-expect from \
                     all nodes and start the others with empty directories",
                    self.options.data_dir.display()
                ),
            });
        }

        let peers = PeerClient::new(
            self.info.id,
            options.server.security().clone(),
            options.network.clone(),
            runtimes,
            Arc::new(Timeouts::new(options.election_timeout)),
        );
        peers.set_versions(ClusterVersion::PREVIOUS, self.info.max_cluster_version);

        let discovery = Discovery::new(
            self.info.clone(),
            self.identity.clone(),
            self.options.fs.clone(),
            self.options.data_dir.clone(),
            peers.clone(),
        );
        let histories = DiskHistories::open(
            self.info.clone(),
            options.roles.storage || self.identity.has_metadata,
            self.options.fs.clone(),
            &self.options.data_dir,
            peers.clone(),
            self.id_generator.next_id() as u64,
        )?;

        let stored_addresses = peers
            .known_nodes()
            .into_iter()
            .filter_map(|node| peers.address(node));
        let addresses: Vec<String> = stored_addresses.chain(options.join.clone()).collect();
        let handlers = PeerHandlers::new(discovery, histories, peers, self.disk_space.clone());
        options.server.set_handler(handlers.clone());

        let discovery = &handlers.discovery;
        discovery.ensure_not_duplicate(&addresses).await?;
        let outcome = discovery
            .discover(&options.join, options.bootstrap_expect, new_cluster_id)
            .await?;
        Ok((Some(handlers), outcome))
    }

    /// Starts the WAL syncer and the disk watchdog, which all Raft groups share.
    fn into_context(self, handlers: Option<&PeerHandlers>, runtime: Handle) -> Result<NodeContext> {
        let dir = &self.options.data_dir;
        let is_simulated = runtime.runtime_flavor() == RuntimeFlavor::CurrentThread;
        let syncer = if is_simulated {
            Syncer::inline()
        } else {
            Syncer::start(self.options.cores)
        };
        let mut metrics = Metrics::new(syncer.metrics().clone());
        if let Some(handlers) = handlers {
            metrics.peer_bytes = handlers.peers().traffic.clone();
        }

        let cluster_id = handlers
            .map_or(self.identity.cluster, |handlers| {
                handlers.discovery.cluster()
            })
            .expect("node belongs to a cluster after discovery");

        let health = Arc::new(Health::new());
        let watchdog = DiskWatchdog::new(
            dir.clone(),
            health.clone(),
            metrics.disk_stall_seconds.clone(),
        );
        if let Some(monitored_fs) = self.monitored_fs.filter(|_| !is_simulated) {
            watchdog
                .spawn(monitored_fs)
                .map_err(|e| storage::Error::io("start threads for", dir, e))?;
        }

        Ok(NodeContext {
            tier: crate::tier::open(&self.options, cluster_id, metrics.tier.clone())?,
            known_replicas: KnownReplicas::open(self.options.fs.clone(), dir)?,
            options: self.options,
            local_node: self.info,
            cluster_id,
            health,
            peers: handlers.map(|handlers| handlers.peers().clone()),
            timeouts: handlers
                .map_or_else(Arc::default, |handlers| handlers.peers().timeouts().clone()),
            histories: handlers.map(|handlers| handlers.histories.clone()),
            disk_space: self.disk_space,
            watchdog,
            syncer,
            metrics,
            id_generator: Mutex::new(self.id_generator),
            runtime,
        })
    }
}

/// Creates the services, makes them available to peers, and opens the assigned replicas.
async fn open_replicas(
    context: Arc<NodeContext>,
    metadata: Arc<MetadataClient>,
    handlers: Option<&PeerHandlers>,
) -> Arc<Services> {
    let replicas = ReplicaManager::new(
        context.clone(),
        metadata.clone(),
        handlers.map(|handlers| handlers.groups.clone()),
        CompactionBudget::new(RESERVE_BYTES),
    );
    let services = Arc::new(services::build(context, metadata, Arc::new(replicas)));
    if let Some(handlers) = handlers {
        handlers.register_services(&services);
    }
    services.replicas.delete_tombstoned_replicas();
    services.replicas.open_assigned_replicas().await;
    services
}

/// Waits a while for the node to become ready or, on a standalone node, until expired rows are hidden.
async fn wait_until_serving(services: &Services, controllers: &mut JoinSet<()>) -> Result<()> {
    if services.context.peers.is_some() {
        let mut readiness = ReadinessController::new(
            services.context.clone(),
            services.metadata.clone(),
            services.replicas.clone(),
            services.node_health.clone(),
        );
        if tokio::time::timeout(READY_TIMEOUT, readiness.wait())
            .await
            .is_err()
        {
            controllers.spawn(async move {
                readiness.wait().await;
                tracing::info!("all replicas on this node have caught up");
            });
        }
        return Ok(());
    }

    match services.retention.advance(None).await {
        // Start even if the disk is full, so that existing data can be read.
        Err(error) if error.kind() == ErrorKind::Unavailable => {
            tracing::warn!(%error, "failed to advance retention cutoffs");
            Ok(())
        }
        result => result,
    }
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
    let peers = options.peers.as_ref();
    NodeInfo {
        zone: peers.and_then(|peers| peers.zone.clone()),
        max_cluster_version: options.max_cluster_version,
        is_removed: false,
        id: identity.node,
        name: options.node.clone(),
        roles,
        http,
        rpc,
        incarnation: identity.incarnation,
        started: Some((options.clock)()),
        version: NodeInfo::RELEASE.to_owned(),
        state: NodeState::Active,
    }
}
