//! Restore: creates the data directory of a new standalone node from a backup.
//!
//! The caller downloads the files to `DIR/restoring/`. They are then linked into the shard
//! directories, and every Raft group gets a snapshot with the new node as its only voter. The
//! identity is written last. Without it no node starts on the directory, and another restore
//! continues with the files that were downloaded.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use model::{LogIndex, ReplicaId, Term};
use storage::fs::{DirLock, FileSystem, LocalFileSystem};
use storage::wal::{Syncer, Wal, WalOptions};

use super::index::{BackupFile, BackupIndex, ShardBackup};
use crate::context::{create_dir_durably, initial_replica_id};
use crate::data_dir::identity::{
    IdGenerator, Identity, KnownReplicas, RESTORE_DIR, load_or_create_replica_id,
};
use crate::data_dir::state_file::{self, StateFileKind};
use crate::metadata::{METADATA_SEGMENT_BYTES, MetadataStateMachine};
use crate::raft::log_codec::{HardState, encode_membership};
use crate::raft::types::{
    GroupId, GroupMember, LogId, Membership, SnapshotMeta, StoredMembership, log_id,
};
use crate::state::ClusterState;
use crate::state::erasures::Erasure;
use crate::state::node_info::{NodeInfo, NodeState, Roles};
use crate::{ClusterVersion, Error, Result};

const FS: &dyn FileSystem = &LocalFileSystem;
/// The entries that an interrupted restore may have left and that are created again.
const REBUILT_DIRS: [&str; 2] = ["meta", "shards"];

/// A locked data directory into which a backup is being restored.
pub struct RestoreTarget {
    dir: PathBuf,
    _lock: DirLock,
}

/// The properties of a restored node that its operator must know.
#[derive(Debug)]
pub struct RestoreSummary {
    /// Names of the databases whose retention is paused.
    pub paused_databases: Vec<Arc<str>>,
    /// Number of restored access tokens.
    pub tokens: usize,
    /// Number of restored issuers of device tokens.
    pub issuers: usize,
}

impl RestoreTarget {
    /// Fails unless `dir` is missing, is empty, or holds an unfinished restore. Modifies nothing.
    pub fn ensure_usable(dir: &Path) -> Result<()> {
        let entries = FS.list(dir).map_err(io_error("list", dir))?;
        let contains = |name: &str| entries.iter().any(|entry| entry.ends_with(name));
        // The root of a new volume contains `lost+found`.
        let is_empty = entries.iter().all(|entry| entry.ends_with("lost+found"));
        if is_empty || (contains(RESTORE_DIR) && !contains("identity")) {
            return Ok(());
        }
        Err(Error::InvalidRequest(format!(
            "{} is not empty: restore into a new or empty directory",
            dir.display()
        )))
    }

    /// Locks `dir`, which must be [usable](Self::ensure_usable), and marks it as being restored.
    pub fn open(dir: &Path) -> Result<RestoreTarget> {
        RestoreTarget::ensure_usable(dir)?;
        create_dir_durably(FS, &dir.join(RESTORE_DIR), dir)?;
        let lock = DirLock::acquire(dir)?;
        // Another restore may have finished before the lock was free.
        RestoreTarget::ensure_usable(dir)?;
        Ok(RestoreTarget {
            dir: dir.to_owned(),
            _lock: lock,
        })
    }

    /// Returns the path to which `file` must be downloaded.
    pub fn download_path(&self, file: &BackupFile) -> PathBuf {
        self.dir.join(RESTORE_DIR).join(file.name())
    }

    /// Completes the restore, once all files of `index` are downloaded, verified and synced.
    ///
    /// The node is called `node_name` until it starts under another name. `seed` must be random,
    /// because the new cluster id and node id are derived from it.
    pub fn finish(self, index: BackupIndex, node_name: &str, seed: u64) -> Result<RestoreSummary> {
        let mut ids = IdGenerator::new(seed);
        let cluster = ids.next_id();
        let node = NodeInfo {
            id: ids.next_node_id(),
            name: node_name.to_owned(),
            roles: Roles::ALL,
            http: String::new(),
            rpc: String::new(),
            incarnation: 0,
            started: None,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            max_cluster_version: ClusterVersion::LATEST,
            zone: None,
            state: NodeState::Active,
            is_removed: false,
        };

        for name in REBUILT_DIRS {
            let dir = self.dir.join(name);
            FS.remove_dir_all(&dir).map_err(io_error("remove", &dir))?;
        }
        // An earlier attempt may have listed the shards of another backup.
        state_file::save(
            FS,
            &self.dir.join("replicas"),
            StateFileKind::Replicas,
            b"{}",
        )?;

        let known_replicas = KnownReplicas::open(Arc::new(LocalFileSystem), &self.dir)?;
        for mut shard in index.shards {
            let id = shard.shard;
            // The snapshot may be older than an erasure. Deleting now precedes every query and
            // every new write.
            for Erasure { request, .. } in index.metadata.erasures.pending() {
                shard
                    .manifest
                    .append_erasure(request.request_id, request.predicates(id))?;
            }

            let replica = initial_replica_id(cluster, GroupId::Shard(id), node.id);
            self.create_shard(shard, &node, replica)?;
            known_replicas.insert(id, replica)?;
        }

        let state = index.metadata.into_restored(cluster, node.clone());
        let summary = RestoreSummary {
            paused_databases: state.paused_databases(),
            tokens: state.tokens.len(),
            issuers: state.issuers.by_name.len(),
        };
        let replica = initial_replica_id(cluster, GroupId::Metadata, node.id);
        self.create_metadata(state, &node, replica)?;
        self.commit(cluster, node)?;
        Ok(summary)
    }

    fn create_shard(&self, shard: ShardBackup, node: &NodeInfo, replica: ReplicaId) -> Result<()> {
        let dir = self.dir.join("shards").join(shard.shard.to_string());
        let data_dir = dir.join("data");
        create_dir_durably(FS, &data_dir, &self.dir)?;

        let mut new_dirs = BTreeSet::new();
        for meta in shard.manifest.files.values() {
            let from = self.download_path(&shard.file(meta));
            let to = data_dir.join(&meta.path);
            let parent = to.parent().expect("a file path has a parent");
            FS.create_dir_all(parent)
                .map_err(io_error("create", parent))?;
            FS.hard_link(&from, &to).map_err(io_error("link", &from))?;
            let ancestors = parent.ancestors().take_while(|path| *path != data_dir);
            new_dirs.extend(ancestors.map(Path::to_owned));
        }
        for path in &new_dirs {
            FS.sync_dir(path).map_err(io_error("sync", path))?;
        }

        let mut manifest = shard.manifest;
        let (term, flushed) = manifest.flushed.unwrap_or_default();
        let last = log_id(term, flushed);
        manifest.membership = encode_membership(Some(&last), &sole_voter(node, replica));
        manifest.save(FS, &data_dir)?;
        create_log(dir.join("wal"), last)?;
        load_or_create_replica_id(FS, &dir, shard.shard, replica).map(drop)
    }

    fn create_metadata(
        &self,
        state: ClusterState,
        node: &NodeInfo,
        replica: ReplicaId,
    ) -> Result<()> {
        let dir = self.dir.join("meta");
        create_dir_durably(FS, &dir, &self.dir)?;
        let last = log_id(Term(0), LogIndex(1));
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::new(Some(last), sole_voter(node, replica)),
        };
        let payload = MetadataStateMachine::encode(state, &meta);
        state_file::save(FS, &dir.join("snapshot"), StateFileKind::Metadata, &payload)?;
        create_log(dir.join("wal"), last)
    }

    /// Removes the downloads and writes the identity.
    fn commit(&self, cluster: u128, node: NodeInfo) -> Result<()> {
        // The downloads go first. A second link that a crash left behind would keep the rows on
        // disk after they are erased.
        let downloads = self.dir.join(RESTORE_DIR);
        for path in FS.list(&downloads).map_err(io_error("list", &downloads))? {
            FS.remove(&path).map_err(io_error("remove", &path))?;
        }
        FS.sync_dir(&downloads)
            .map_err(io_error("sync", &downloads))?;

        let identity = Identity {
            cluster: Some(cluster),
            node: node.id,
            name: node.name,
            incarnation: 0,
            bootstrap_committed: true,
            initial_voters: Vec::new(),
            promised_to: None,
            has_metadata: true,
            rpc: None,
            is_rejoining: false,
        };
        identity.save(FS, &self.dir)?;
        FS.remove_dir(&downloads)
            .map_err(io_error("remove", &downloads))
    }
}

fn sole_voter(node: &NodeInfo, replica: ReplicaId) -> Membership {
    let member = GroupMember {
        name: node.name.clone(),
        replica,
        rpc: String::new(),
    };
    Membership::new(
        vec![BTreeSet::from([node.id.0])],
        BTreeMap::from([(node.id.0, member)]),
    )
    .expect("the voter is a member")
}

/// Creates an empty log that continues after `last`. A replica that is added later therefore
/// receives a snapshot.
fn create_log(dir: PathBuf, last: LogId) -> Result<()> {
    // The sizes only determine the first spare segment.
    let (first_segment_bytes, max_segment_bytes) = METADATA_SEGMENT_BYTES;
    let (mut wal, _) = Wal::open(WalOptions {
        fs: Arc::new(LocalFileSystem),
        syncer: Syncer::inline(),
        dir,
        first_segment_bytes,
        max_segment_bytes,
    })?;
    let hard_state = HardState {
        vote: None,
        purged: Some(last),
    };
    Ok(wal.save_hard_state(&hard_state.encode())?)
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    move |source| storage::Error::io(operation, path, source).into()
}
