//! Configuration of a node's participation in the cluster.

pub(crate) mod object_store_url;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use storage::fs::{FileSystem, LocalFileSystem};
use storage::materialized::Evaluator;

use crate::clock::Clock;
use crate::rpc::{Network, PeerServer};
use crate::state::node_info::Roles;
use crate::{ClusterVersion, ObjectStoreUrl};

/// Options for starting a [`Cluster`](crate::Cluster) node.
#[derive(Clone)]
pub struct ClusterOptions {
    /// This node's name, unique in the cluster (`--node-id`).
    pub node: String,
    /// The data directory (locked by the caller).
    pub data_dir: PathBuf,
    /// The file system.
    pub fs: Arc<dyn FileSystem>,
    /// Number of shards in a new cluster. Ignored for an existing data directory.
    pub shards: u32,
    /// Number of CPU cores for which the thread pools are sized; at least 1.
    pub cores: usize,
    /// The source of wall-clock time.
    pub clock: Clock,
    /// The evaluator of the expressions of materialized views.
    pub evaluator: Evaluator,
    /// Seed for the ids that this node generates, such as cluster and replica ids.
    pub seed: u64,
    /// Memtable size in bytes at which a shard seals and flushes it.
    pub flush_bytes: usize,
    /// Memory budget in bytes for the memtables of all local replicas. If a replica's share is too
    /// small for `flush_bytes`, it seals earlier.
    pub memtable_bytes: u64,
    /// Memory budget in bytes for the last-value caches of all local replicas.
    pub last_cache_bytes: usize,
    /// Maximum bytes of pending writes per shard.
    pub max_queued_bytes: usize,
    /// The other memory budgets of the local replicas.
    pub memory: MemoryOptions,
    /// Maximum number of columns of a table to which this node adds columns.
    pub max_columns_per_table: usize,
    /// Time for which the drops and shortened retentions that this node commits can be undone.
    pub undo_window: Duration,
    /// Time after an erasure that this node requests by which the rewrite of its files starts.
    pub erasure_deadline: Duration,
    /// Time for which an erased device is remembered, while this node leads the metadata group.
    pub erasure_memory: Duration,
    /// Whether the end of each live subscription is recorded in the audit log.
    pub audit_reads: bool,
    /// The latest cluster version that this node accepts, normally [`ClusterVersion::LATEST`].
    pub max_cluster_version: ClusterVersion,
    /// The object store to which old days move; `None` keeps all files local.
    pub tier: Option<TierOptions>,
    /// The limits above which shards are split. Those of the metadata leader apply.
    pub splits: SplitOptions,
    /// The limits on replica moves.
    pub moves: MoveOptions,
    /// Peer discovery and RPC options; `None` for a standalone node.
    pub peers: Option<PeerOptions>,
}

impl ClusterOptions {
    /// Returns options for a standalone node with one shard and two cores on the local file system,
    /// whose memtables are limited only by `flush_bytes`.
    pub fn standalone(node: &str, data_dir: PathBuf, clock: Clock, seed: u64) -> ClusterOptions {
        ClusterOptions {
            node: node.to_owned(),
            data_dir,
            fs: Arc::new(LocalFileSystem),
            shards: 1,
            cores: 2,
            clock,
            evaluator: Evaluator::NONE,
            seed,
            flush_bytes: 64 << 20,
            memtable_bytes: u64::MAX,
            last_cache_bytes: 1 << 20,
            max_queued_bytes: 64 << 20,
            memory: MemoryOptions::default(),
            max_columns_per_table: model::schema::MAX_COLUMNS_PER_TABLE,
            undo_window: Duration::from_hours(24),
            erasure_deadline: Duration::from_hours(7 * 24),
            erasure_memory: Duration::from_hours(90 * 24),
            audit_reads: false,
            max_cluster_version: ClusterVersion::LATEST,
            tier: None,
            splits: SplitOptions::default(),
            moves: MoveOptions::default(),
            peers: None,
        }
    }
}

/// Memory budgets in bytes, each for all replicas of a node together.
#[derive(Clone, Copy, Debug)]
pub struct MemoryOptions {
    /// Pending writes. A shard that has none accepts one regardless, so that stalled shards do not
    /// block the others.
    pub write_queue_bytes: usize,
    /// Decoded log entries that await apply or replication.
    pub log_cache_bytes: usize,
    /// Working memory of flushes and compactions.
    pub maintenance_bytes: usize,
    /// Rows that wait for live subscribers.
    pub live_queue_bytes: usize,
    /// The devices that attribute tables assign to scopes. The latest set is kept regardless.
    pub scope_cache_bytes: usize,
    /// The number of live subscriptions whose buffers fit into memory.
    pub max_live_subscriptions: usize,
    /// The number of those that one token may hold.
    pub max_live_subscriptions_per_token: usize,
}

impl Default for MemoryOptions {
    /// Returns no limits.
    fn default() -> MemoryOptions {
        MemoryOptions {
            write_queue_bytes: usize::MAX,
            log_cache_bytes: usize::MAX,
            maintenance_bytes: usize::MAX,
            live_queue_bytes: usize::MAX,
            scope_cache_bytes: usize::MAX,
            max_live_subscriptions: usize::MAX,
            max_live_subscriptions_per_token: usize::MAX,
        }
    }
}

/// Options for automatic splits.
#[derive(Clone, Copy, Debug)]
pub struct SplitOptions {
    /// Size of a shard's local files above which it is split; 0 for no limit.
    pub bytes: u64,
    /// Write rate of a shard above which it is split; 0 for no limit.
    pub rows_per_second: u64,
    /// Time between checks, over which the rate is averaged. Must not be zero.
    pub interval: Duration,
    /// Number of replicas on a node at which its shards are no longer split automatically.
    pub max_shards_per_node: usize,
    /// Number of storage nodes above which shards are split until there is one for each node.
    pub follow_nodes_above: usize,
}

impl SplitOptions {
    /// Returns whether any shard is split automatically.
    pub(crate) fn is_enabled(&self) -> bool {
        self.bytes > 0 || self.rows_per_second > 0
    }
}

impl Default for SplitOptions {
    fn default() -> SplitOptions {
        SplitOptions {
            bytes: 512 << 30,
            rows_per_second: 250_000,
            interval: Duration::from_secs(300),
            max_shards_per_node: 256,
            follow_nodes_above: usize::MAX,
        }
    }
}

/// Options for replica moves.
#[derive(Clone, Copy, Debug)]
pub struct MoveOptions {
    /// Number of moves for which a node may send or receive files at a time; at least 1. The value
    /// of the metadata leader applies.
    pub max_per_node: usize,
    /// Rate at which this node sends the files of all moves, and at which it receives them; 0 for
    /// no limit.
    pub bytes_per_second: u64,
}

impl Default for MoveOptions {
    fn default() -> MoveOptions {
        MoveOptions {
            max_per_node: 4,
            bytes_per_second: 128 << 20,
        }
    }
}

/// Options for the object-store tier.
#[derive(Clone, Debug)]
pub struct TierOptions {
    /// The store, which must be the same on all storage nodes.
    pub url: ObjectStoreUrl,
    /// Maximum size in bytes of the cache on the local disk.
    pub cache_bytes: u64,
}

/// Options for peer discovery and RPC.
#[derive(Clone, Debug)]
pub struct PeerOptions {
    /// The node's roles.
    pub roles: Roles,
    /// The node's failure domain. The replicas of a shard are spread over zones.
    pub zone: Option<String>,

    /// The advertised HTTP address, as `HOST:PORT`.
    pub http: String,
    /// The advertised peer RPC address, as `HOST:PORT`.
    pub rpc: String,
    /// Seed addresses for discovering the cluster.
    pub join: Vec<String>,
    /// Bootstrap a new cluster once this many storage nodes have discovered each other.
    pub bootstrap_expect: Option<u32>,
    /// The replication factor of a new cluster.
    pub replicas: Option<u32>,
    /// Time without a message from a leader after which it is replaced, while the node is not slow.
    /// All timeouts between nodes derive from it; see [`crate::DEFAULT_ELECTION_TIMEOUT`].
    pub election_timeout: Duration,
    /// Time after which an unreachable node is considered dead; see [`DEFAULT_DEAD_NODE_TIMEOUT`].
    pub dead_node_timeout: Duration,
    /// Minimum bytes of a shard's log retained for lagging replicas; see
    /// [`DEFAULT_RETAINED_LOG_BYTES`].
    pub retained_log_bytes: u64,
    /// The peer RPC server. The binary passes requests to it from the moment it is created.
    pub server: Arc<PeerServer>,
    /// The network for outbound connections, normally [`TcpNetwork`](crate::rpc::TcpNetwork).
    pub network: Arc<dyn Network>,
}

/// Default time after which an unreachable node is considered dead. Its replicas are rebuilt
/// elsewhere, and a node without replicas is deleted from the metadata.
pub const DEFAULT_DEAD_NODE_TIMEOUT: Duration = Duration::from_secs(600);
/// Default size that a shard's log must reach before it is purged because of its length alone. This
/// lets a lagging replica catch up from the log instead of fetching files. Only entire segments are
/// purged, and never the latest.
pub const DEFAULT_RETAINED_LOG_BYTES: u64 = 256 << 20;
