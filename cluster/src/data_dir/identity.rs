//! Identity of a data directory: its cluster, its node and its incarnation
//! (docs/design/guarantees.md#13).
//!
//! ```text
//! DIR/identity          JSON {"cluster": u128 or null, "node": u64, "name": string,
//!                             "incarnation": u64, "bootstrap_committed": bool,
//!                             "initial_voters": [node …]?, "promised_to": u64?,
//!                             "has_metadata": bool?, "rpc": string?, "is_rejoining": bool?}
//! DIR/shards/N/replica  replica id (u128 LE), shard id (u32 LE)
//! DIR/replicas          JSON {"N": u128 …}: replicas opened here and not removed since
//! ```
//!
//! The table shows the payload of each state file.
//!
//! A replica id is generated when the replica's directory is created, so the same shard on an empty
//! disk is a different replica. Likewise, an empty disk under an existing node name is a different
//! node. The replica list detects a missing directory (for example, a disk that was not mounted).
//! Its replacement is always a new replica, never the old replica with no data.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use model::{NodeId, ReplicaId, ShardId};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use storage::fs::FileSystem;

use super::state_file::{StateFileKind, load, load_and_sync, parse_shard_dir, path_exists, save};
use crate::state::node_info::NodeInfo;
use crate::{Error, Result};

/// Persistent identity of this node, stored in `DIR/identity`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// Cluster id. `None` if the node has not joined a cluster yet.
    pub(crate) cluster: Option<u128>,
    pub(crate) node: NodeId,
    pub(crate) name: String,
    /// Number of times the node has been started.
    pub(crate) incarnation: u64,
    /// Whether the bootstrap of `cluster` is committed. Until then, this node is only promised to
    /// that cluster.
    pub(crate) bootstrap_committed: bool,
    /// Initial voters of the new cluster. Set only on the bootstrap coordinator, until the cluster
    /// is initialized.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) initial_voters: Vec<NodeInfo>,
    /// The bootstrap coordinator that holds this node's promise, until the bootstrap is committed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) promised_to: Option<NodeId>,
    /// Whether the node has a metadata Raft log. The log holds acknowledged entries, so its absence
    /// is then an error.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_metadata: bool,
    /// RPC address at the most recent startup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) rpc: Option<String>,
    /// Whether the state of this node's predecessor has yet to be set aside (`startup::rejoin`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_rejoining: bool,
}

/// The subdirectory that holds the downloads of a restore until it has finished.
pub(crate) const RESTORE_DIR: &str = "restoring";

/// Number of random bits in a node id: short enough to read out, long enough to make collisions
/// negligible.
const NODE_ID_BITS: u32 = 48;

impl Identity {
    /// Returns whether a standalone node created the directory, and it has never had peers.
    pub(crate) fn is_standalone(&self) -> bool {
        // A restore sets `has_metadata`, and a standalone node does not.
        self.bootstrap_committed && self.rpc.is_none() && !self.has_metadata
    }

    /// Loads the directory's identity, or creates one, and increments the incarnation. A new
    /// standalone node gets a cluster id immediately. A node with peers gets one when it joins or
    /// bootstraps a cluster.
    pub(crate) fn load_or_create(
        disk: &dyn FileSystem,
        dir: &Path,
        name: &str,
        has_peers: bool,
        id_generator: &mut IdGenerator,
    ) -> Result<Identity> {
        let stored = Identity::read(disk, dir)?;
        let existed = stored.is_some();
        let mut identity = match stored {
            Some(identity) => identity,
            None if path_exists(disk, &dir.join(RESTORE_DIR))? => {
                return Err(Error::ClusterMismatch {
                    reason: format!(
                        "{} holds an unfinished restore: run 'alluvium restore' again",
                        dir.display()
                    ),
                });
            }
            None if has_existing_data(disk, dir)? => {
                let message =
                    "file is missing, so the node and cluster that own this directory are \
                     unknown; restore the file"
                        .to_owned();
                return Err(storage::Error::Corrupt {
                    path: dir.join("identity"),
                    offset: 0,
                    reason: message,
                }
                .into());
            }
            None => Identity {
                cluster: (!has_peers).then(|| id_generator.next_id()),
                node: id_generator.next_node_id(),
                name: name.to_owned(),
                incarnation: 0,
                bootstrap_committed: !has_peers,
                initial_voters: Vec::new(),
                promised_to: None,
                has_metadata: false,
                rpc: None,
                is_rejoining: false,
            },
        };

        if !(has_peers || identity.bootstrap_committed && identity.cluster.is_some()) {
            return Err(Error::ClusterMismatch {
                reason: format!(
                    "{} belongs to a node that has not finished joining a cluster; restart it \
                     with --join HOST:PORT, or use an empty --data-dir for a standalone node",
                    dir.display()
                ),
            });
        }

        // In a cluster, a new name takes effect only after the metadata group has accepted it.
        if identity.name != name && (!has_peers || identity.cluster.is_none()) {
            tracing::info!(old_name = identity.name, new_name = name, "node renamed");
            identity.name = name.to_owned();
        }

        identity.incarnation += 1;
        match identity.save(disk, dir) {
            // Only peers use the incarnation, so a standalone node can start on a full disk and
            // serve reads.
            Err(error @ Error::Storage(storage::Error::DiskFull { .. }))
                if existed && !has_peers =>
            {
                tracing::warn!(%error, "failed to save node identity; starting anyway");
            }
            saved => saved?,
        }
        Ok(identity)
    }

    /// Reads the identity file. Returns `None` if it does not exist.
    pub(crate) fn read(disk: &dyn FileSystem, dir: &Path) -> Result<Option<Identity>> {
        let path = dir.join("identity");
        let Some(payload) = load(disk, &path, StateFileKind::Identity)? else {
            return Ok(None);
        };
        let identity = serde_json::from_slice(&payload).map_err(|e| storage::Error::Corrupt {
            path,
            offset: 0,
            reason: e.to_string(),
        })?;
        Ok(Some(identity))
    }

    /// Writes the identity file durably.
    pub(crate) fn save(&self, disk: &dyn FileSystem, dir: &Path) -> Result<()> {
        let payload = serde_json::to_vec(self).expect("in-memory serialization cannot fail");
        save(
            disk,
            &dir.join("identity"),
            StateFileKind::Identity,
            &payload,
        )
    }
}

/// Returns `true` if the data directory contains a metadata log or a shard.
fn has_existing_data(disk: &dyn FileSystem, dir: &Path) -> Result<bool> {
    let list_dir = |path: PathBuf| {
        disk.list(&path)
            .map_err(|e| storage::Error::io("list", path, e))
    };
    // `shards` may be a mount point with unrelated entries such as `lost+found`.
    Ok(!list_dir(dir.join("meta").join("wal"))?.is_empty()
        || list_dir(dir.join("shards"))?
            .iter()
            .any(|path| parse_shard_dir(path).is_some()))
}

/// Loads the replica id from `dir`, or stores `new_id` if there is none. Fails if `dir` belongs to
/// a different shard, because it then holds the rows of other devices.
pub(crate) fn load_or_create_replica_id(
    disk: &dyn FileSystem,
    dir: &Path,
    shard: ShardId,
    new_id: ReplicaId,
) -> Result<ReplicaId> {
    let path = dir.join("replica");
    let Some(payload) = load_and_sync(disk, &path, StateFileKind::Replica)? else {
        save(
            disk,
            &path,
            StateFileKind::Replica,
            &[new_id.0.to_le_bytes().as_slice(), &shard.0.to_le_bytes()].concat(),
        )?;
        return Ok(new_id);
    };

    let corrupt = |message: String| storage::Error::Corrupt {
        path: path.clone(),
        offset: 0,
        reason: message,
    };
    let (id_bytes, rest) = payload
        .split_first_chunk()
        .ok_or_else(|| corrupt("invalid replica id".to_owned()))?;
    let shard_bytes = rest
        .first_chunk()
        .ok_or_else(|| corrupt("invalid shard id".to_owned()))?;

    let stored_shard = ShardId(u32::from_le_bytes(*shard_bytes));
    if stored_shard != shard {
        return Err(corrupt(format!(
            "directory belongs to shard {stored_shard}; move it back and restore the directory of \
             shard {shard} here"
        ))
        .into());
    }
    Ok(ReplicaId(u128::from_le_bytes(*id_bytes)))
}

/// Returns whether `dir` holds a replica of a shard other than `shard`.
pub(crate) fn belongs_to_other_shard(disk: &dyn FileSystem, dir: &Path, shard: ShardId) -> bool {
    load(disk, &dir.join("replica"), StateFileKind::Replica).is_ok_and(|payload| {
        payload.is_some_and(|payload| !payload.ends_with(&shard.0.to_le_bytes()))
    })
}

/// The replicas that were opened in a data directory and not removed since, stored in
/// `DIR/replicas`.
pub(crate) struct KnownReplicas {
    disk: Arc<dyn FileSystem>,
    path: PathBuf,
    replica_ids: Mutex<BTreeMap<ShardId, ReplicaId>>,
}

/// Placeholder for a replica whose id is no longer known. It matches every id.
const ANY_REPLICA: ReplicaId = ReplicaId(0);

/// Placeholder for a replica that was set aside. It matches no id.
const LOST_REPLICA: ReplicaId = ReplicaId(1);

impl KnownReplicas {
    /// Loads the list. It is empty if the file does not exist.
    pub(crate) fn open(disk: Arc<dyn FileSystem>, dir: &Path) -> Result<KnownReplicas> {
        let path = dir.join("replicas");
        let replica_ids = match load(&*disk, &path, StateFileKind::Replicas)? {
            Some(payload) => {
                serde_json::from_slice(&payload).map_err(|e| storage::Error::Corrupt {
                    path: path.clone(),
                    offset: 0,
                    reason: e.to_string(),
                })?
            }
            None => BTreeMap::new(),
        };
        Ok(KnownReplicas {
            disk,
            path,
            replica_ids: Mutex::new(replica_ids),
        })
    }

    /// Returns `true` if the list contains at least one replica.
    pub(crate) fn has_replicas(&self) -> bool {
        !self.replica_ids.lock().is_empty()
    }

    /// Returns the shards of all listed replicas.
    pub(crate) fn shards(&self) -> Vec<ShardId> {
        self.replica_ids.lock().keys().copied().collect()
    }

    /// Returns the id of the most recent local replica of `shard`.
    pub(crate) fn get(&self, shard: ShardId) -> Option<ReplicaId> {
        self.replica_ids.lock().get(&shard).copied()
    }

    /// Returns `true` if `replica` is the most recent local replica of `shard`.
    pub(crate) fn contains(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.get(shard)
            .is_some_and(|known| known == replica || known == ANY_REPLICA)
    }

    /// Marks `shards` as previously present, with unknown replica ids. Used when the list itself is
    /// missing.
    pub(crate) fn assume_present(&self, shards: impl IntoIterator<Item = ShardId>) {
        let mut replica_ids = self.replica_ids.lock();
        for shard in shards {
            replica_ids.entry(shard).or_insert(ANY_REPLICA);
        }
    }

    /// Durably records that a replica was opened.
    pub(crate) fn insert(&self, shard: ShardId, replica: ReplicaId) -> Result<()> {
        self.update(|replica_ids| replica_ids.insert(shard, replica) != Some(replica))
    }

    /// Durably records that the replica of `shard` is lost, so that its successor gets a new id.
    pub(crate) fn mark_lost(&self, shard: ShardId) -> Result<()> {
        self.insert(shard, LOST_REPLICA)
    }

    /// Returns whether the replica of `shard` is lost, and has no successor yet.
    pub(crate) fn is_lost(&self, shard: ShardId) -> bool {
        self.replica_ids.lock().get(&shard) == Some(&LOST_REPLICA)
    }

    /// Durably removes the replica of `shard` from the list.
    pub(crate) fn remove(&self, shard: ShardId) -> Result<()> {
        self.update(|replica_ids| replica_ids.remove(&shard).is_some())
    }

    fn update(&self, update: impl FnOnce(&mut BTreeMap<ShardId, ReplicaId>) -> bool) -> Result<()> {
        let mut replica_ids = self.replica_ids.lock();
        let mut updated = replica_ids.clone();
        if update(&mut updated) {
            let payload =
                serde_json::to_vec(&updated).expect("in-memory serialization cannot fail");
            save(&*self.disk, &self.path, StateFileKind::Replicas, &payload)?;
            *replica_ids = updated;
        }
        Ok(())
    }
}

/// Generator of cluster, node and replica ids. It is seeded so that a simulation can be replayed.
#[derive(Debug)]
pub(crate) struct IdGenerator(StdRng);

impl IdGenerator {
    pub(crate) fn new(seed: u64) -> IdGenerator {
        IdGenerator(StdRng::seed_from_u64(seed))
    }

    /// Returns a node id, which is never zero.
    pub(crate) fn next_node_id(&mut self) -> NodeId {
        NodeId(1 + (self.next_id() as u64 >> (u64::BITS - NODE_ID_BITS)))
    }

    /// Returns an id in the format of a random UUID.
    pub(crate) fn next_id(&mut self) -> u128 {
        uuid::Builder::from_random_bytes(self.0.random())
            .into_uuid()
            .as_u128()
    }
}
