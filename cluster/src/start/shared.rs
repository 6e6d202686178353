//! What all groups of a node share, and the folders that it has for them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use model::{NodeId, ReplicaId, ShardId};
use parking_lot::Mutex;
use storage::compaction::MergeRoom;
use storage::disk::Disk;
use storage::wal::{Syncer, WalOptions};
use tokio::runtime::Handle;
use xxhash_rust::xxh3::xxh3_128;

use crate::Result;
use crate::directory::identity::{Chance, KnownReplicas};
use crate::directory::room::Room;
use crate::directory::state_file::shard_of;
use crate::directory::watchdog::Watchdog;
use crate::group::{GroupId, Member};
use crate::health::Health;
use crate::metrics::Metrics;
use crate::nodes::NodeInfo;
use crate::options::ClusterOptions;
use crate::peer::Peers;
use crate::peer::switchboard::Switchboard;
use crate::residents::departed;
use crate::residents::memtables::Memtables;
use crate::upkeep::Permits;

/// What all groups of the node share.
pub(crate) struct Shared {
    pub(crate) options: ClusterOptions,
    pub(crate) me: NodeInfo,
    pub(crate) cluster: u128,
    pub(crate) health: Arc<Health>,
    /// `None`: a node that is alone.
    pub(crate) switchboard: Option<Arc<Switchboard>>,
    pub(crate) room: Arc<Room>,
    pub(crate) watchdog: Arc<Watchdog>,
    pub(crate) merge_room: MergeRoom,
    pub(crate) memtables: Arc<Memtables>,
    pub(crate) permits: Arc<Permits>,
    pub(super) syncer: Syncer,
    pub(crate) metrics: Metrics,
    pub(crate) chance: Mutex<Chance>,
    /// The replicas that this data directory has had.
    pub(crate) known: KnownReplicas,
    pub(crate) runtime: Handle,
}

impl Shared {
    pub(crate) fn peers(&self) -> Option<&Arc<Peers>> {
        self.switchboard.as_ref().map(|switchboard| switchboard.peers())
    }

    pub(crate) fn wal(&self, dir: PathBuf, (first, max): (u64, u64)) -> WalOptions {
        WalOptions { disk: self.options.disk.clone(), syncer: self.syncer.clone(), dir, first_segment_bytes: first, max_segment_bytes: max }
    }

    pub(crate) fn founding_replica(&self, group: GroupId, node: NodeId) -> ReplicaId {
        founding_replica(self.cluster, group, node)
    }

    pub(crate) fn founders(&self, group: GroupId, nodes: impl Iterator<Item = NodeInfo>) -> BTreeMap<u64, Member> {
        let member = |node: NodeInfo| {
            let replica = self.founding_replica(group, node.id);
            (node.id.0, Member { name: node.name, replica, rpc: node.rpc })
        };
        nodes.map(member).collect()
    }

    pub(crate) fn shard_dir(&self, shard: ShardId) -> PathBuf {
        self.options.data_dir.join("shards").join(shard.to_string())
    }

    /// Notes that what a shard kept is nobody's any more: the next start removes it if this process does not.
    pub(crate) fn mark_departed(&self, shard: ShardId) -> std::io::Result<()> {
        departed::mark(&*self.options.disk, &self.shard_dir(shard))?;
        self.known.forget(shard).map_err(std::io::Error::other)
    }

    /// Removes a folder that was marked before.
    pub(crate) fn remove_departed(&self, dir: &Path) -> std::io::Result<()> {
        if let Some(shard) = shard_of(dir) {
            self.known.forget(shard).map_err(std::io::Error::other)?;
        }
        departed::remove(&*self.options.disk, dir)
    }

    /// The shards that have a replica here, or had one that has not left.
    pub(crate) fn known_shards(&self) -> Vec<ShardId> {
        self.known.shards()
    }

    /// Takes shards for known where the list of them is gone: a node that is alone has had all since its first database.
    pub(crate) fn expect(&self, shards: impl IntoIterator<Item = ShardId>) {
        if !self.known.any() {
            self.known.assume(shards);
        }
    }
}

/// The number of the replica with which a node founds a group: known to all founders alike.
pub(crate) fn founding_replica(cluster: u128, group: GroupId, node: NodeId) -> ReplicaId {
    ReplicaId(xxh3_128(format!("{cluster:032x} {group} {node}").as_bytes()))
}

/// Whether there is nothing in a folder, or no such folder.
pub(crate) fn is_empty(disk: &dyn Disk, dir: &Path) -> Result<bool> {
    Ok(disk.list(dir).map_err(|e| storage::Error::io("list", dir, e))?.is_empty())
}

/// Makes a folder below the data directory that a crash does not take back: a replica that came back without it would found
/// its group anew, with nothing of what it has acknowledged.
pub(crate) fn make_dir(disk: &dyn Disk, dir: &Path, data_dir: &Path) -> Result<()> {
    disk.create_dir_all(dir).map_err(|e| storage::Error::io("create", dir, e))?;
    for parent in dir.ancestors().skip(1).take_while(|parent| parent.starts_with(data_dir)) {
        disk.sync_dir(parent).map_err(|e| storage::Error::io("sync", parent, e))?;
    }
    Ok(())
}
