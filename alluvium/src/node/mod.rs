//! A running node: what it is made of, in which order it starts, and how it stops.
//!
//! Start: lock the data directory, take the ports, answer peers, find the cluster, open the shards (which replays their
//! logs), open the doors, then say `ready` and leave `node.json`. Clients who come earlier wait, and are told so after a
//! while. Stop: let others lead what this node leads, close the doors, let requests under way be answered and other nodes' queries
//! end, stop the shards, then the port for peers; all of it within the drain timeout and little more, as whoever told the node to stop
//! may kill it then. A node that is killed at any point starts again from what is on disk; `node.json` may then be stale, its `pid` tells.

mod directory;
mod doors;
mod error;
mod exposure;
mod ports;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use cluster::{Clock, Cluster, ClusterOptions};
use ingest::{Ingest, RequestIds};
use model::Timestamp;
use storage::disk::{DirLock, Disk, RealDisk};
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub(crate) use self::directory::PEERS_FILE;
use self::doors::Door;
pub use self::doors::router;
pub use self::error::Error;
pub(crate) use self::exposure::check;
use crate::config::{Loaded, Settings};
use crate::listen::peers::PeerPort;
use crate::open_files::Connections;
use crate::tokens::Outside;
use crate::{open_files, starting, tokens};

/// Connections to the port for peers over which nobody has shown yet that he is one: after a start all peers come at once.
const STRANGERS: u32 = 1_000;
/// How long a node waits for others: that stops, to lead what it leads; that starts, to know its new token.
const HAND_OVER: Duration = Duration::from_secs(5);
/// How long a node that stops may take at least to settle what it was given and to close its logs, also where requests have taken all of the
/// time.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// What other nodes' queries leave of the drain timeout for that, or a third of it where it is short: they can begin anew, and writes that
/// are not settled have an unknown outcome.
const LEFT_BY_QUERIES: Duration = Duration::from_secs(5);
/// No stop is waited for longer.
const LONGEST_DRAIN: Duration = Duration::from_secs(365 * 86_400);
/// A process that was killed keeps its directory and its ports until the system has taken back its memory.
const LEAVING_TIMEOUT: Duration = Duration::from_secs(3);
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// What there is to say about a node that has become ready.
#[derive(Clone, Debug)]
pub struct Ready {
    /// Where it speaks HTTP.
    pub http: SocketAddr,
    /// The same as a URL.
    pub url: String,
    /// Whether requests need an access token.
    pub needs_token: bool,
    /// Its shards.
    pub shards: usize,
    /// Whether its data directory was empty.
    pub is_new: bool,
    /// Room on its disk, where that is known.
    pub free_bytes: Option<u64>,
    /// How long it took.
    pub took: Duration,
}

/// A node that answers.
pub struct Node {
    ready: Ready,
    cluster: Arc<Cluster>,
    ingest: Arc<Ingest>,
    /// Until when requests under way may be answered, once the node stops.
    closing: watch::Sender<Option<tokio::time::Instant>>,
    doors: JoinHandle<()>,
    peers: Option<PeerPort>,
    drain_timeout: Duration,
    node_file: PathBuf,
    _lock: DirLock,
}

impl Node {
    /// Starts a node; it is ready when this returns.
    pub async fn start(loaded: &Loaded) -> Result<Node, Error> {
        let started = Instant::now();
        let settings = &loaded.settings;
        let has_peers = directory::has_peers(settings);
        let strangers = if has_peers { STRANGERS } else { 0 };
        let connections = open_files::connections(Connections { clients: settings.max_connections, strangers });
        let address = ports::address_of("listen", &settings.listen).await?;
        let outside = tokens::from_outside(loaded, now())?;
        exposure::check_clients(settings, address, outside.is_some() || exposure::may_have_tokens(settings))?;
        let tls = ports::tls_of(settings)?;
        let is_new = directory::make(&settings.data_dir)?;
        let is_in_use = |error: &storage::Error| matches!(error, storage::Error::InUse { .. });
        let lock = once_left(is_in_use, || DirLock::take(&settings.data_dir)).await?;
        let node_file = settings.data_dir.join("node.json");
        directory::remove_if_there(&node_file)?;
        let (listener, http) = ports::take(settings, address).await?;
        let (peers, met) = match has_peers {
            false => (None, None),
            true => {
                let (port, door) = ports::open_for_peers(settings, connections.strangers).await?;
                let met = ports::peer_options(settings, http, port.address(), door);
                (Some(port), Some(met))
            }
        };
        let rpc = met.as_ref().map(|met| met.rpc.clone());
        let alone = || settings.advertise.0.clone().unwrap_or_else(|| http.to_string());
        let reached = met.as_ref().map_or_else(alone, |met| met.http.clone());

        let clock: Clock = Arc::new(now);
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let cluster = tokio::select! {
            started = Cluster::start(ClusterOptions { peers: met, ..cluster_options(settings, disk.clone(), clock.clone()) }) => started?,
            never = starting::answer(&listener, tls.as_ref(), RequestIds::new(seed())) => match never {},
        };
        if has_peers {
            directory::leave_peers_file(&settings.data_dir)?;
        }
        let reset = tokens::reset_left(&settings.data_dir)?;
        if let Err(exposed) = exposure::check_clients(settings, address, outside.is_some() || reset.is_some() || cluster.has_tokens()) {
            cluster.shutdown().await;
            return Err(exposed);
        }
        let mut outside: Vec<Outside> = outside.into_iter().map(Outside::new).collect();
        if let Some(token) = reset {
            let token = Outside::new(token);
            let handing_over = tokio::spawn(tokens::hand_over(cluster.clone(), token.clone(), settings.data_dir.clone()));
            // Where the cluster cannot decide yet, whoever made the token gets in here all the same.
            if !matches!(tokio::time::timeout(HAND_OVER, handing_over).await, Ok(Ok(true))) {
                outside.push(token);
            }
        }
        let needs_token = !outside.is_empty() || cluster.has_tokens();
        let shards = cluster.shards().len();
        let url = format!("{}://{http}", if tls.is_some() { "https" } else { "http" });
        let (closing, closed) = watch::channel(None);
        let door = Door { listener, connections: connections.clients, http, reached, rpc, tls, outside };
        let (ingest, doors) = doors::open(loaded, cluster.clone(), clock, door, peers.as_ref(), closed)?;

        directory::write_node_file(&node_file, &settings.node_id, http, peers.as_ref().map(PeerPort::address))?;
        let free_bytes = disk.free_bytes(&settings.data_dir).ok();
        let ready = Ready { http, url, needs_token, shards, is_new, free_bytes, took: started.elapsed() };
        Ok(Node { ready, cluster, ingest, closing, doors, peers, drain_timeout: settings.drain_timeout.0, node_file, _lock: lock })
    }

    /// How it became ready.
    pub fn ready(&self) -> &Ready {
        &self.ready
    }

    /// Returns, with the reason, when the node can no longer keep what it is given; pends for ever otherwise.
    pub async fn failed(&self) -> String {
        self.cluster.stopped().await
    }

    /// Answers what is under way and stops, within the drain timeout and little more. Everything acknowledged is on disk already:
    /// nothing is lost by stopping early.
    pub async fn stop(self) {
        let drain_timeout = self.drain_timeout.min(LONGEST_DRAIN);
        let end = tokio::time::Instant::now() + drain_timeout;
        // While it still answers: whoever asks meanwhile is sent on by it.
        if tokio::time::timeout(HAND_OVER.min(drain_timeout / 2), self.cluster.hand_over()).await.is_err() {
            tracing::warn!("not every shard found another leader in time: they elect one");
        }
        self.ingest.drain();
        let _ = self.closing.send(Some(end));
        if let Err(error) = self.doors.await {
            tracing::error!(%error, "the accept loop ended badly");
        }
        let end_of_queries = end - LEFT_BY_QUERIES.min(drain_timeout / 3);
        if let Some(peers) = &self.peers
            && tokio::time::timeout_at(end_of_queries, peers.queries_are_over()).await.is_err()
        {
            tracing::warn!("some queries of other nodes were not over in time: they begin anew, or end with an error");
        }
        // Whatever requests are left: the log is left as it should be.
        let end = end.max(tokio::time::Instant::now() + CLOSE_TIMEOUT);
        if tokio::time::timeout_at(end, self.cluster.shutdown()).await.is_err() {
            tracing::warn!("not all of the node could be closed in time: the next start reads the log again");
            // Its threads may write files for long, and dropping it waits for them: they end with the process, and the lock with them.
            std::mem::forget((self.cluster, self._lock));
            // node.json stays, as after a kill: the disk may hang.
            return;
        }
        drop(self.peers);
        if let Err(error) = std::fs::remove_file(&self.node_file) {
            tracing::warn!(%error, "could not remove node.json");
        }
    }

    /// Leaves without a word: after a failed sync nothing may be written any more. For a process that ends right away.
    pub fn abandon(self) {
        self.doors.abort();
        // Its end would wait for flushes, and they for a disk that hangs.
        std::mem::forget(self);
    }
}

/// Takes what another process has, if that is ending: whoever restarts a node at once need not wait for the old one's end.
async fn once_left<T, E>(is_taken: impl Fn(&E) -> bool, take: impl Fn() -> Result<T, E>) -> Result<T, E> {
    let started = Instant::now();
    loop {
        match take() {
            Err(error) if is_taken(&error) && started.elapsed() < LEAVING_TIMEOUT => tokio::time::sleep(LOOK_AGAIN).await,
            done => return done,
        }
    }
}

fn cluster_options(settings: &Settings, disk: Arc<dyn Disk>, clock: Clock) -> ClusterOptions {
    ClusterOptions {
        node: settings.node_id.clone(),
        data_dir: settings.data_dir.clone(),
        disk,
        shards: settings.shards,
        clock,
        seed: seed(),
        flush_bytes: settings.flush_bytes.0 as usize,
        memtable_bytes: settings.memtable_bytes.0,
        last_rows_bytes: settings.last_rows_bytes.0 as usize,
        max_waiting_bytes: settings.max_waiting_bytes.0 as usize,
        peers: None,
    }
}

/// The time of day; the only place where a node reads it.
#[expect(clippy::disallowed_methods, reason = "the clock's one place")]
fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp(i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
}

/// Where the randomness of a node begins.
#[expect(clippy::disallowed_methods, reason = "chance's one place")]
fn seed() -> u64 {
    rand::random()
}
