//! Resources shared by all Raft groups of a node, and helpers for their directories.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use model::{NodeId, ReplicaId, ShardId, Timestamp};
use parking_lot::Mutex;
use storage::fs::FileSystem;
use storage::tier::Tier;
use storage::wal::{Syncer, WalOptions};
use tokio::runtime::Handle;
use xxhash_rust::xxh3::xxh3_128;

use crate::Result;
use crate::config::ClusterOptions;
use crate::data_dir::disk_space::DiskSpaceMonitor;
use crate::data_dir::identity::{IdGenerator, KnownReplicas};
use crate::data_dir::state_file::parse_shard_dir;
use crate::data_dir::tombstone;
use crate::data_dir::watchdog::DiskWatchdog;
use crate::disk_history::DiskHistories;
use crate::health::Health;
use crate::metrics::Metrics;
use crate::raft::types::{GroupId, GroupMember};
use crate::rpc::{PeerClient, Timeouts};
use crate::state::node_info::NodeInfo;

/// Resources shared by all Raft groups of this node.
pub(crate) struct NodeContext {
    pub(crate) options: ClusterOptions,
    pub(crate) local_node: NodeInfo,
    pub(crate) cluster_id: u128,
    pub(crate) health: Arc<Health>,
    /// `None` on a standalone node.
    pub(crate) peers: Option<Arc<PeerClient>>,
    pub(crate) timeouts: Arc<Timeouts>,
    /// `None` on a standalone node.
    pub(crate) histories: Option<Arc<DiskHistories>>,
    pub(crate) disk_space: Arc<DiskSpaceMonitor>,
    pub(crate) watchdog: Arc<DiskWatchdog>,
    /// `None` without an object store.
    pub(crate) tier: Option<Arc<Tier>>,

    pub(crate) syncer: Syncer,
    pub(crate) metrics: Metrics,
    pub(crate) id_generator: Mutex<IdGenerator>,
    /// The replicas that were opened in this data directory.
    pub(crate) known_replicas: KnownReplicas,
    /// The Raft runtime. Its tasks must not block.
    pub(crate) runtime: Handle,
}

impl NodeContext {
    /// See [`Cluster::cluster_hash`](crate::Cluster::cluster_hash).
    pub(crate) fn cluster_hash(&self) -> String {
        let hash = xxhash_rust::xxh3::xxh3_64(&self.cluster_id.to_le_bytes());
        format!("{hash:016x}")
    }

    /// Returns the client for a call to `node`. Fails on a standalone node.
    pub(crate) fn require_peers(&self, node: NodeId) -> crate::Result<&Arc<PeerClient>> {
        self.peers
            .as_ref()
            .ok_or_else(|| crate::Error::unreachable(node, "this node has no peers"))
    }

    pub(crate) fn node_id(&self) -> NodeId {
        self.local_node.id
    }

    /// Returns a new id for a request or a producer.
    pub(crate) fn new_id(&self) -> u128 {
        // The time separates the ids of processes that were started with the same seed.
        let now = u128::from(self.now().0.cast_unsigned());
        self.id_generator.lock().next_id() ^ now
    }

    /// Returns this node's wall-clock time.
    pub(crate) fn now(&self) -> Timestamp {
        (self.options.clock)()
    }

    pub(crate) fn wal_options(&self, dir: PathBuf, (first, max): (u64, u64)) -> WalOptions {
        WalOptions {
            fs: self.options.fs.clone(),
            syncer: self.syncer.clone(),
            dir,
            first_segment_bytes: first,
            max_segment_bytes: max,
        }
    }

    pub(crate) fn initial_replica_id(&self, group: GroupId, node: NodeId) -> ReplicaId {
        initial_replica_id(self.cluster_id, group, node)
    }

    pub(crate) fn initial_members(
        &self,
        group: GroupId,
        nodes: impl Iterator<Item = NodeInfo>,
    ) -> BTreeMap<u64, GroupMember> {
        let member = |node: NodeInfo| {
            let replica = self.initial_replica_id(group, node.id);
            (
                node.id.0,
                GroupMember {
                    name: node.name,
                    replica,
                    rpc: node.rpc,
                },
            )
        };
        nodes.map(member).collect()
    }

    pub(crate) fn shard_dir(&self, shard: ShardId) -> PathBuf {
        self.options.data_dir.join("shards").join(shard.to_string())
    }

    /// Returns whether this node has a replica of the shard on disk that is not tombstoned.
    pub(crate) fn has_replica_of(&self, shard: ShardId) -> bool {
        let fs = &self.options.fs;
        let dir = self.shard_dir(shard);
        fs.list(&dir)
            .is_ok_and(|names| names.contains(&dir.join("replica")))
            && tombstone::is_tombstoned(&**fs, &dir).is_ok_and(|is_tombstoned| !is_tombstoned)
    }

    /// Returns whether this node has files of the shard that are not tombstoned, such as those that
    /// it has kept when it rejoined as a new node.
    pub(crate) fn has_data_of(&self, shard: ShardId) -> bool {
        let fs = &self.options.fs;
        let dir = self.shard_dir(shard);
        fs.list(&dir)
            .is_ok_and(|names| names.contains(&dir.join("data")))
            && tombstone::is_tombstoned(&**fs, &dir).is_ok_and(|is_tombstoned| !is_tombstoned)
    }

    /// Returns whether a replica of the shard was opened here before and its directory has since
    /// disappeared without the replica being removed.
    pub(crate) fn is_dir_missing(&self, shard: ShardId) -> Result<bool> {
        let dir = self.shard_dir(shard);
        let list_error = |e| storage::Error::io("list", dir.clone(), e);
        let names = self.options.fs.list(&dir).map_err(list_error)?;
        if tombstone::is_tombstoned(&*self.options.fs, &dir).map_err(list_error)? {
            // The replica was being removed.
            self.known_replicas.remove(shard)?;
        }
        Ok(self.known_replicas.get(shard).is_some() && !names.contains(&dir.join("replica")))
    }

    /// Writes a tombstone for the directory of `shard`. The next startup removes the directory if
    /// this process does not.
    pub(crate) fn mark_tombstoned(&self, shard: ShardId) -> std::io::Result<()> {
        tombstone::write_tombstone(&*self.options.fs, &self.shard_dir(shard))?;
        // This fails on a full disk, and is repeated before the tombstone is removed.
        let _ = self.forget_replica(shard);
        Ok(())
    }

    /// Removes a tombstoned directory.
    pub(crate) fn remove_tombstoned(&self, dir: &Path) -> std::io::Result<()> {
        // Free the space first, because the next step needs some.
        tombstone::delete_replica_data(&*self.options.fs, dir)?;
        if let Some(shard) = parse_shard_dir(dir) {
            self.forget_replica(shard)?;
        }
        tombstone::delete_replica_dir(&*self.options.fs, dir)
    }

    /// Turns the tombstoned directory of `shard` into one for a new replica.
    pub(crate) fn reset_tombstoned(&self, shard: ShardId) -> std::io::Result<()> {
        self.forget_replica(shard)?;
        tombstone::reset_replica_dir(&*self.options.fs, &self.shard_dir(shard))
    }

    fn forget_replica(&self, shard: ShardId) -> std::io::Result<()> {
        let removed = self.known_replicas.remove(shard);
        removed.map_err(std::io::Error::other)
    }

    /// Returns the shards for which a replica was opened here and not removed since.
    pub(crate) fn known_shards(&self) -> Vec<ShardId> {
        self.known_replicas.shards()
    }

    /// Marks `shards` as known if the replica list is missing. A standalone node has had all shards
    /// since its first database was created.
    pub(crate) fn assume_shards_known(&self, shards: impl IntoIterator<Item = ShardId>) {
        if !self.known_replicas.has_replicas() {
            self.known_replicas.assume_present(shards);
        }
    }
}

/// Returns the replica id of `node` in the initial membership of `group`. It is deterministic, so
/// all initial voters compute the same id.
pub(crate) fn initial_replica_id(cluster_id: u128, group: GroupId, node: NodeId) -> ReplicaId {
    ReplicaId(xxh3_128(
        format!("{cluster_id:032x} {group} {node}").as_bytes(),
    ))
}

/// Returns `true` if `dir` is empty or does not exist.
pub(crate) fn is_dir_empty(disk: &dyn FileSystem, dir: &Path) -> Result<bool> {
    Ok(disk
        .list(dir)
        .map_err(|e| storage::Error::io("list", dir, e))?
        .is_empty())
}

/// Creates a directory under `data_dir` and syncs its ancestors. If a crash lost the directory, the
/// replica would bootstrap its group again without the entries that it had acknowledged.
pub(crate) fn create_dir_durably(disk: &dyn FileSystem, dir: &Path, data_dir: &Path) -> Result<()> {
    disk.create_dir_all(dir)
        .map_err(|e| storage::Error::io("create", dir, e))?;
    for parent in dir
        .ancestors()
        .skip(1)
        .take_while(|parent| parent.starts_with(data_dir))
    {
        disk.sync_dir(parent)
            .map_err(|e| storage::Error::io("sync", parent, e))?;
    }
    Ok(())
}
