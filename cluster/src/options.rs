//! How a node takes part in the cluster: what whoever starts it decides.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use storage::disk::{Disk, RealDisk};

use crate::node::Clock;
use crate::nodes::Roles;
use crate::peer::PeerDoor;

/// How this node takes part.
#[derive(Clone)]
pub struct ClusterOptions {
    /// This node's name, unique in the cluster (`--node-id`).
    pub node: String,
    /// The data directory (locked by the caller).
    pub data_dir: PathBuf,
    /// The file system.
    pub disk: Arc<dyn Disk>,
    /// Shards of a new data directory; an existing one keeps its own.
    pub shards: u32,
    /// The time of day.
    pub clock: Clock,
    /// Seed of the numbers that this node draws: its cluster's, its replicas'.
    pub seed: u64,
    /// Memtable bytes of one shard at which it is sealed and flushed.
    pub flush_bytes: usize,
    /// Bytes of the memtables of all replicas here: where a share of that is too small for `flush_bytes`, they are sealed sooner.
    pub memtable_bytes: u64,
    /// Bytes of last rows kept at hand per shard.
    pub last_rows_bytes: usize,
    /// Bytes of writes that may wait for one shard.
    pub max_waiting_bytes: usize,
    /// How it finds and speaks to others; `None`: it is alone.
    pub peers: Option<PeerOptions>,
}

impl ClusterOptions {
    /// A node that is alone with one shard on the real disk, and whose memtables are bounded by `flush_bytes` only.
    pub fn alone(node: &str, data_dir: PathBuf, clock: Clock, seed: u64) -> ClusterOptions {
        ClusterOptions {
            node: node.to_owned(),
            data_dir,
            disk: Arc::new(RealDisk),
            shards: 1,
            clock,
            seed,
            flush_bytes: 64 << 20,
            memtable_bytes: u64::MAX,
            last_rows_bytes: 1 << 20,
            max_waiting_bytes: 64 << 20,
            peers: None,
        }
    }
}

/// How a node finds and speaks to others.
#[derive(Clone, Debug)]
pub struct PeerOptions {
    /// What it can be asked to do.
    pub roles: Roles,
    /// Where it speaks HTTP, as others reach it: `HOST:PORT`.
    pub http: String,
    /// Where it speaks to peers, as others reach it: `HOST:PORT`.
    pub rpc: String,
    /// Addresses to ask for the cluster.
    pub join: Vec<String>,
    /// Found a cluster once so many storage nodes have found each other.
    pub bootstrap_expect: Option<u32>,
    /// Replicas that a shard of a new cluster should have.
    pub replicas: Option<u32>,
    /// A node out of reach for so long is taken to be gone: see [`GONE_AFTER`].
    pub gone_after: Duration,
    /// Bytes of a shard's log that are kept at least for a replica that lacks them: see [`KEPT_LOG_BYTES`].
    pub kept_log_bytes: u64,
    /// What answers peers; the program hands requests in from the moment that it is made.
    pub door: Arc<PeerDoor>,
}

/// A node out of reach for so long is taken to be gone: its replicas are made anew elsewhere, and without any it is
/// forgotten.
pub const GONE_AFTER: Duration = Duration::from_secs(600);
/// A shard's log is not let go of for its length alone before it has so many bytes: a replica that lacks some of it is spared the
/// files. It is let go of by whole segments, and its newest stays.
pub const KEPT_LOG_BYTES: u64 = 256 << 20;
