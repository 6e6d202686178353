//! Node lifecycle: components, startup and shutdown.
//!
//! Startup locks the data directory, binds the ports, starts serving peers, discovers the cluster,
//! opens the shards (replaying their WALs), starts serving clients, and finally writes `node.json`
//! and reports readiness. Clients that connect earlier wait, and receive a 503 after a few seconds.
//!
//! Shutdown transfers leadership, stops accepting clients, drains in-flight requests and peer
//! queries, stops the shards and closes the peer port. It takes little more than the drain timeout,
//! because a supervisor may kill the process after that.
//!
//! A node that is killed at any point recovers from disk. `node.json` may then be stale, which can
//! be detected from its `pid`.

mod batch_writer;
mod bind_check;
mod data_dir;
mod error;
mod ports;
mod services;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use cluster::{Clock, Cluster, ClusterOptions};
use ingest::Ingest;
use model::Timestamp;
use storage::fs::{DirLock, FileSystem, LocalFileSystem};
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub use self::bind_check::validate_config;
pub use self::data_dir::{PEERS_FILE, create_files_for_owner_only};
pub use self::error::Error;
use self::ports::OptionalPort;
use self::services::ClientEndpoint;
use crate::auth::tokens::{self, LocalToken};
use crate::config::{LoadedConfig, MemoryBudgets, Settings};
use crate::http::RequestIdGenerator;
use crate::http::connection::startup_responder;
use crate::os::fd_limit::{self, ConnectionBudget};
use crate::peer::PeerListener;

/// Maximum number of unauthenticated connections to the peer port. It is high because all peers
/// connect at once after a start.
const MAX_UNAUTHENTICATED_PEERS: u32 = 1_000;
/// Maximum wait for leadership transfer at shutdown, and for committing a reset token at startup.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time allowed for finishing accepted writes and closing the WALs at shutdown, even if
/// requests used up the drain timeout.
const MIN_CLOSE_TIME: Duration = Duration::from_secs(1);
/// Part of the drain timeout (at most a third) that is reserved for closing and is not available to
/// peer queries. Queries can be retried, whereas interrupted writes have an unknown outcome.
const CLOSE_RESERVE: Duration = Duration::from_secs(5);
/// Upper limit on the drain timeout.
const MAX_DRAIN_TIMEOUT: Duration = Duration::from_secs(365 * 86_400);
/// Maximum wait for the directory lock and ports. A killed process holds them until the kernel has
/// reclaimed its memory.
const RESOURCE_RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Information about a node that has become ready.
#[derive(Clone, Debug)]
pub struct StartupInfo {
    /// Bound HTTP address.
    pub http: SocketAddr,
    /// The HTTP address as a URL.
    pub url: String,
    /// Bound PostgreSQL address, if that port is enabled.
    pub postgres: Option<SocketAddr>,
    /// Bound MQTT address, if that port is enabled.
    pub mqtt: Option<SocketAddr>,
    /// Whether requests require an access token.
    pub needs_token: bool,
    /// Number of shards.
    pub shards: usize,
    /// Whether the data directory was empty at startup.
    pub is_new: bool,
    /// Free disk space in bytes, if known.
    pub free_bytes: Option<u64>,
    /// Duration of the startup.
    pub startup_time: Duration,
}

/// A running node.
pub struct Node {
    startup_info: StartupInfo,
    cluster: Arc<Cluster>,
    ingest: Arc<Ingest>,
    /// Starts the listener's shutdown by publishing the drain deadline.
    shutdown_tx: watch::Sender<Option<tokio::time::Instant>>,
    accept_loop: JoinHandle<()>,
    peers: Option<PeerListener>,
    drain_timeout: Duration,
    node_file: PathBuf,
    _lock: DirLock,
}

impl Node {
    /// Starts a node and returns once it is ready. Waits indefinitely if its cluster is
    /// unavailable.
    ///
    /// # Errors
    ///
    /// Fails if the configuration is invalid or insecure, if a port or the data directory is in
    /// use, or if the stored data cannot be opened.
    pub async fn start(config: &LoadedConfig) -> Result<Node, Error> {
        loop {
            match Node::start_once(config).await {
                Err(Error::Cluster(cluster::Error::RestartRequired { reason })) => {
                    tracing::info!(reason, "starting again")
                }
                started => return started,
            }
        }
    }

    async fn start_once(config: &LoadedConfig) -> Result<Node, Error> {
        let started = Instant::now();
        let settings = &config.settings;
        let has_peers = data_dir::has_peers(settings);
        let connections = allocate_connections(settings, has_peers);
        let pg_listen = settings.pg_listen.0.as_deref();
        let mqtt_listen = settings.mqtt_listen.0.as_deref();

        let address = ports::resolve_listen_address("listen", &settings.listen).await?;
        let admin_token = tokens::load_admin_token(config, now())?;
        let pg_port = OptionalPort::resolve("pg-listen", pg_listen).await?;
        let mqtt_port = OptionalPort::resolve("mqtt-listen", mqtt_listen).await?;

        let check_addresses = |has_token: bool| {
            bind_check::check_client_address(settings, address, has_token)?;
            pg_port.check(has_token)?;
            mqtt_port.check(has_token)
        };
        check_addresses(admin_token.is_some() || bind_check::may_have_tokens(settings))?;
        let tls = ports::load_client_tls(settings)?;

        let is_new = data_dir::create_data_dir(&settings.data_dir)?;
        let is_in_use = |error: &storage::Error| matches!(error, storage::Error::InUse { .. });
        let lock = retry_while_in_use(is_in_use, || DirLock::acquire(&settings.data_dir)).await?;
        data_dir::close_to_other_users(&settings.data_dir);
        let node_file = settings.data_dir.join("node.json");
        data_dir::remove_if_exists(&node_file)?;

        let (listener, http) = ports::bind_client_port("listen", &settings.listen, address).await?;
        let (pg_listener, postgres) = pg_port.bind().await?.unzip();
        let (mqtt_listener, mqtt) = mqtt_port.bind().await?.unzip();
        let (peers, peer_options) = if has_peers {
            let (port, peer_server) =
                ports::start_peer_listener(settings, connections.unauthenticated_peers).await?;
            let peer_options = ports::peer_options(settings, http, port.address(), peer_server);
            (Some(port), Some(peer_options))
        } else {
            (None, None)
        };

        let rpc = peer_options
            .as_ref()
            .map(|peer_options| peer_options.rpc.clone());
        let standalone_address = || {
            settings
                .advertise
                .0
                .clone()
                .unwrap_or_else(|| http.to_string())
        };
        let advertised_http = peer_options
            .as_ref()
            .map_or_else(standalone_address, |peer_options| peer_options.http.clone());

        apply_process_memory_limits(settings);
        let clock: Clock = Arc::new(now);
        let disk: Arc<dyn FileSystem> = Arc::new(LocalFileSystem);
        let cluster = tokio::select! {
            started = Cluster::start(ClusterOptions { peers: peer_options, ..cluster_options(settings, disk.clone(), clock.clone()) }) => started?,
            never = startup_responder::respond_unavailable(&listener, tls.as_ref(), RequestIdGenerator::new(seed())) => match never {},
        };
        if has_peers {
            data_dir::write_peers_marker(&settings.data_dir)?;
        }

        let reset = tokens::read_reset_token(&settings.data_dir)?;
        if let Err(error) = check_addresses(
            admin_token.is_some() || reset.is_some() || cluster.token_service().has_tokens(),
        ) {
            cluster.shutdown().await;
            return Err(error);
        }

        let mut local_tokens: Vec<LocalToken> =
            admin_token.into_iter().map(LocalToken::new).collect();
        if let Some(token) = reset {
            let token = LocalToken::new(token);
            let commit_task = tokio::spawn(tokens::commit_reset_token(
                cluster.clone(),
                token.clone(),
                settings.data_dir.clone(),
            ));
            // If the cluster cannot commit the token yet, accept it locally in the meantime.
            if !matches!(
                tokio::time::timeout(TRANSFER_TIMEOUT, commit_task).await,
                Ok(Ok(true))
            ) {
                local_tokens.push(token);
            }
        }

        let needs_token = !local_tokens.is_empty() || cluster.token_service().has_tokens();
        let shards = cluster.metadata().shards().len();
        let url = format!("{}://{http}", if tls.is_some() { "https" } else { "http" });

        let (shutdown_tx, shutdown_rx) = watch::channel(None);
        let endpoint = ClientEndpoint {
            listener,
            connections,
            pg_listener,
            mqtt_listener,
            http,
            advertised_http,
            rpc,
            tls,
            local_tokens,
        };

        let (ingest, accept_loop) = services::start_services(
            config,
            cluster.clone(),
            clock,
            endpoint,
            peers.as_ref(),
            shutdown_rx,
        )?;

        data_dir::write_node_file(
            &node_file,
            &settings.node_id,
            http,
            peers.as_ref().map(PeerListener::address),
            postgres,
            mqtt,
        )?;

        let free_bytes = disk.free_bytes(&settings.data_dir).ok();
        let startup_info = StartupInfo {
            http,
            url,
            postgres,
            mqtt,
            needs_token,
            shards,
            is_new,
            free_bytes,
            startup_time: started.elapsed(),
        };

        Ok(Node {
            startup_info,
            cluster,
            ingest,
            shutdown_tx,
            accept_loop,
            peers,
            drain_timeout: settings.drain_timeout.0,
            node_file,
            _lock: lock,
        })
    }

    /// Returns the information collected at startup.
    pub fn startup_info(&self) -> &StartupInfo {
        &self.startup_info
    }

    /// Completes with the reason if the node can no longer store writes durably. Never completes
    /// otherwise.
    pub async fn wait_for_failure(&self) -> String {
        self.cluster.wait_for_fatal_error().await
    }

    /// Shuts down gracefully, taking little more than the drain timeout. Acknowledged writes are
    /// already durable, so a timeout loses no data.
    pub async fn stop(self) {
        let drain_timeout = self.drain_timeout.min(MAX_DRAIN_TIMEOUT);
        let deadline = tokio::time::Instant::now() + drain_timeout;

        // Transfer leadership while still serving, so that requests can be forwarded to the new
        // leaders.
        if tokio::time::timeout(
            TRANSFER_TIMEOUT.min(drain_timeout / 2),
            self.cluster.transfer_leadership(),
        )
        .await
        .is_err()
        {
            tracing::warn!("leadership transfer timed out; remaining shards will hold an election");
        }

        self.ingest.drain();
        let _ = self.shutdown_tx.send(Some(deadline));
        self.cluster.live_service().shut_down();
        if let Err(error) = self.accept_loop.await {
            tracing::error!(%error, "accept loop failed");
        }

        let query_deadline = deadline - CLOSE_RESERVE.min(drain_timeout / 3);
        if let Some(peers) = &self.peers
            && tokio::time::timeout_at(query_deadline, peers.wait_for_queries())
                .await
                .is_err()
        {
            tracing::warn!("timed out waiting for peer queries; they will be retried or fail");
        }

        // Close the WALs cleanly even if some requests are still running.
        let deadline = deadline.max(tokio::time::Instant::now() + MIN_CLOSE_TIME);
        if tokio::time::timeout_at(deadline, self.cluster.shutdown_and_leave())
            .await
            .is_err()
        {
            tracing::warn!("shutdown timed out; the WAL will be replayed on the next start");
            // Dropping the cluster would wait for threads that may keep writing files for a long
            // time. Leak it and the lock, so that both end with the process.
            std::mem::forget((self.cluster, self._lock));
            // Leave `node.json` behind, as after a kill, because the disk may be hung.
            return;
        }

        drop(self.peers);
        if let Err(error) = std::fs::remove_file(&self.node_file) {
            tracing::warn!(%error, "failed to remove node.json");
        }
    }

    /// Stops serving without any cleanup, because nothing may be written after a failed fsync. The
    /// process must exit immediately afterwards.
    pub fn abandon(self) {
        self.accept_loop.abort();
        // Dropping the node would wait for flushes, which may be blocked on a hung disk.
        std::mem::forget(self);
    }
}

/// Retries `acquire` briefly while another process holds the resource, so that a node can be
/// restarted while its predecessor is still exiting.
async fn retry_while_in_use<T, E>(
    is_in_use: impl Fn(&E) -> bool,
    acquire: impl Fn() -> Result<T, E>,
) -> Result<T, E> {
    let started = Instant::now();
    loop {
        match acquire() {
            Err(error) if is_in_use(&error) && started.elapsed() < RESOURCE_RELEASE_TIMEOUT => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            result => return result,
        }
    }
}

/// Returns the connection limits, and warns if the open file limit lowers one that matters.
fn allocate_connections(settings: &Settings, has_peers: bool) -> ConnectionBudget {
    let memory = MemoryBudgets::new(settings);
    let requested = ConnectionBudget {
        clients: u32::MAX,
        http: memory.max_http_connections,
        postgres: settings
            .pg_listen
            .0
            .as_ref()
            .map_or(0, |_| settings.pg_max_connections),
        mqtt: settings
            .mqtt_listen
            .0
            .as_ref()
            .map_or(0, |_| memory.max_mqtt_connections),
        unauthenticated_peers: if has_peers {
            MAX_UNAUTHENTICATED_PEERS
        } else {
            0
        },
    };
    let budget = fd_limit::allocate_connection_budget(requested);

    // HTTP serves further clients anyway, so its default need not be reached.
    let http = settings.max_connections.0.map_or(0, |count| count.get());
    for (protocol, limit, requested) in [
        ("HTTP", budget.http, http),
        ("PostgreSQL", budget.postgres, requested.postgres),
        ("MQTT", budget.mqtt, requested.mqtt),
    ] {
        if limit < requested {
            tracing::warn!(
                "{protocol} connections limited to {limit}; raise the open file limit (ulimit -n, \
                 LimitNOFILE) to allow more"
            );
        }
    }
    budget
}

/// Applies the memory budgets that are global to the process.
fn apply_process_memory_limits(settings: &Settings) {
    let budgets = MemoryBudgets::new(settings);
    storage::sst::set_footer_cache_bytes(budgets.footers as usize);
    query::accounting::set_headroom_bytes(budgets.query_headroom as usize);
    if budgets.total() > settings.memory_bytes.0 {
        tracing::warn!(
            budgets = budgets.total(),
            memory_bytes = settings.memory_bytes.0,
            "individual memory settings exceed memory_bytes; see 'alluvium config show'"
        );
    }
}

fn cluster_options(settings: &Settings, disk: Arc<dyn FileSystem>, clock: Clock) -> ClusterOptions {
    let budgets = MemoryBudgets::new(settings);
    ClusterOptions {
        node: settings.node_id.clone(),
        data_dir: settings.data_dir.clone(),
        fs: disk,
        shards: settings.initial_shards(),
        cores: settings.cores as usize,
        clock,
        evaluator: query::VIEW_EVALUATOR,
        seed: seed(),
        flush_bytes: settings.flush_bytes.0 as usize,
        memtable_bytes: budgets.memtables,
        last_cache_bytes: budgets.last_caches as usize,
        max_queued_bytes: budgets.shard_write_queue as usize,
        memory: cluster::MemoryOptions {
            write_queue_bytes: budgets.write_queues as usize,
            log_cache_bytes: budgets.log_caches as usize,
            maintenance_bytes: budgets.maintenance as usize,
            live_queue_bytes: budgets.live_queues as usize,
            scope_cache_bytes: budgets.scope_cache as usize,
            max_live_subscriptions: budgets.max_live_subscriptions,
            max_live_subscriptions_per_token: budgets.max_live_subscriptions_per_token as usize,
        },
        undo_window: settings.undo_window.0,
        erasure_deadline: settings.erasure_deadline.0,
        erasure_memory: settings.erasure_memory.0,
        max_columns_per_table: usize::from(settings.max_columns_per_table),
        audit_reads: settings.audit_reads,
        max_cluster_version: settings.max_cluster_version,
        tier: settings
            .object_store
            .0
            .clone()
            .map(|url| cluster::TierOptions {
                url,
                cache_bytes: settings.object_cache_bytes.0,
            }),
        splits: cluster::SplitOptions {
            bytes: settings.split_bytes.0,
            rows_per_second: settings.split_rows_per_second,
            interval: settings.split_interval.0,
            max_shards_per_node: settings.split_max_shards_per_node as usize,
            // A number of shards that the operator chose for the founding nodes stays until more join.
            follow_nodes_above: settings
                .shards
                .0
                .and(settings.bootstrap_expect.0)
                .map_or(0, |nodes| nodes.get() as usize),
        },
        moves: cluster::MoveOptions {
            max_per_node: settings.max_moves_per_node as usize,
            bytes_per_second: settings.move_bytes_per_second.0,
        },
        peers: None,
    }
}

/// Returns the wall-clock time. This is the only place where a node reads it.
#[expect(
    clippy::disallowed_methods,
    reason = "the node's only source of wall-clock time"
)]
fn now() -> Timestamp {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    Timestamp(i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
}

/// Returns a random seed for the node's random number generators.
#[expect(
    clippy::disallowed_methods,
    reason = "the node's only source of random seeds"
)]
fn seed() -> u64 {
    rand::random()
}
