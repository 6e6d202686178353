//! Restore: creates the data directory of a new standalone node from a backup.
//!
//! The caller downloads the files to `DIR/restoring/`. They are then linked into the shard
//! directories, and every Raft group gets a snapshot with the new node as its only voter. The
//! identity is written last. Without it no node starts on the directory, and another restore
//! continues with the files that were downloaded.
//!
//! The caller copies tiered files straight into the object store, under the new cluster's id.
//! `DIR/restoring/uploads` determines that id, so that another restore continues with the objects.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use model::{LogIndex, ReplicaId, Term};
use serde::{Deserialize, Serialize};
use storage::fs::{DirLock, FileSystem, LocalFileSystem};
use storage::wal::{Syncer, Wal, WalOptions};

use super::index::{BackupFile, BackupIndex, ShardBackup};
use crate::context::{create_dir_durably, initial_replica_id};
use crate::data_dir::identity::{
    IdGenerator, Identity, KnownReplicas, RESTORE_DIR, load_or_create_replica_id,
};
use crate::data_dir::state_file::{self, StateFileKind};
use crate::data_dir::store_owner;
use crate::metadata::{METADATA_SEGMENT_BYTES, MetadataStateMachine};
use crate::raft::log_codec::{HardState, encode_membership};
use crate::raft::types::{
    GroupId, GroupMember, LogId, Membership, SnapshotMeta, StoredMembership, log_id,
};
use crate::state::ClusterState;
use crate::state::erasures::Erasure;
use crate::state::node_info::{NodeInfo, NodeState, Roles};
use crate::{ClusterVersion, Error, ObjectStoreUrl, Result};

const FS: &dyn FileSystem = &LocalFileSystem;
/// The entries that an interrupted restore may have left and that are created again.
const REBUILT_DIRS: [&str; 2] = ["meta", "shards"];
/// The file in [`RESTORE_DIR`] that holds the [`UploadRecord`].
const UPLOADS_FILE: &str = "uploads";

/// The destination of a restore's tiered files. It is saved before the first upload.
#[derive(Serialize, Deserialize)]
struct UploadRecord {
    /// The seed of the new cluster id.
    seed: u64,
    /// The URL of the object store.
    url: String,
}

/// A locked data directory into which a backup is being restored.
pub struct RestoreTarget {
    dir: PathBuf,
    /// The seed of the new cluster id and node id.
    seed: u64,
    /// The object store, once uploads to it may have begun.
    store: Option<ObjectStoreUrl>,
    _lock: DirLock,
}

/// The properties of a restored node that its operator must know.
#[derive(Debug)]
pub struct RestoreSummary {
    /// The object store with which the node must start.
    pub object_store: Option<ObjectStoreUrl>,
    /// Names of the databases whose retention is paused.
    pub paused_databases: Vec<Arc<str>>,
    /// Number of restored access tokens.
    pub tokens: usize,
    /// Number of restored issuers of device tokens.
    pub issuers: usize,
    /// Number of saved changes that were purged, because they may have ids of a later erasure.
    pub purged_changes: usize,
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
    ///
    /// `seed` must be random. The new cluster id and node id are derived from it, unless an earlier
    /// restore has [begun to upload](Self::begin_uploads).
    ///
    /// # Errors
    ///
    /// Fails if that restore used another object store than `store`, where its objects would stay.
    pub fn open(dir: &Path, seed: u64, store: Option<&ObjectStoreUrl>) -> Result<RestoreTarget> {
        RestoreTarget::ensure_usable(dir)?;
        create_dir_durably(FS, &dir.join(RESTORE_DIR), dir)?;
        let lock = DirLock::acquire(dir)?;
        // Another restore may have finished before the lock was free.
        RestoreTarget::ensure_usable(dir)?;
        let mut target = RestoreTarget {
            dir: dir.to_owned(),
            seed,
            store: None,
            _lock: lock,
        };

        let path = target.work_dir().join(UPLOADS_FILE);
        let Some(json) = state_file::load_and_sync(FS, &path, StateFileKind::Restore)? else {
            return Ok(target);
        };
        let record: UploadRecord =
            serde_json::from_slice(&json).map_err(|error| storage::Error::Corrupt {
                path,
                offset: 0,
                reason: error.to_string(),
            })?;
        target.seed = record.seed;
        target.store = store.filter(|url| url.to_string() == record.url).cloned();
        if target.store.is_none() {
            return Err(Error::InvalidRequest(format!(
                "{} holds an unfinished restore that uses an object store: continue it with \
                 --object-store {url}, or delete the directory and {url}/{:032x}",
                dir.display(),
                target.cluster_id(),
                url = record.url,
            )));
        }
        Ok(target)
    }

    fn cluster_id(&self) -> u128 {
        IdGenerator::new(self.seed).next_id()
    }

    /// Returns the URL of the new cluster's objects in `store`.
    pub fn object_url(&self, store: &ObjectStoreUrl) -> ObjectStoreUrl {
        store.for_cluster(self.cluster_id())
    }

    /// Durably records the new cluster id and `store`. Must precede the first upload.
    pub fn begin_uploads(&mut self, store: &ObjectStoreUrl) -> Result<()> {
        let record = UploadRecord {
            seed: self.seed,
            url: store.to_string(),
        };
        let json = serde_json::to_vec(&record).expect("serializing to memory cannot fail");
        let path = self.work_dir().join(UPLOADS_FILE);
        state_file::save(FS, &path, StateFileKind::Restore, &json)?;
        self.store = Some(store.clone());
        Ok(())
    }

    /// Returns the directory for the caller's files, which is deleted when the restore finishes.
    pub fn work_dir(&self) -> PathBuf {
        self.dir.join(RESTORE_DIR)
    }

    /// Returns the path to which `file` must be downloaded.
    pub fn download_path(&self, file: &BackupFile) -> PathBuf {
        self.work_dir().join(file.name())
    }

    /// Returns the free space on the directory's disk in bytes, if the file system reports it.
    pub fn free_bytes(&self) -> Option<u64> {
        FS.free_bytes(&self.dir).ok()
    }

    /// Completes the restore, once all files of `index` are copied, verified and synced.
    ///
    /// The node is called `node_name` until it starts under another name.
    pub fn finish(self, mut index: BackupIndex, node_name: &str) -> Result<RestoreSummary> {
        let mut ids = IdGenerator::new(self.seed);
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

        let purged_changes = index.purge_unchecked_changes()?;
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

        if let Some(store) = &self.store {
            store_owner::record_required(FS, &self.dir, store)?;
        }

        let state = index
            .metadata
            .into_restored(cluster, node.clone(), self.store.is_some());
        let summary = RestoreSummary {
            object_store: self.store.clone(),
            paused_databases: state.paused_databases(),
            tokens: state.tokens.len(),
            issuers: state.issuers.by_name.len(),
            purged_changes,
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
        let files = shard.manifest.files.values();
        for meta in files.filter(|meta| !meta.is_tiered()) {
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
        let downloads = self.work_dir();
        for path in FS.list(&downloads).map_err(io_error("list", &downloads))? {
            // The cluster id must be on record until the identity has it.
            if !path.ends_with(UPLOADS_FILE) {
                FS.remove(&path).map_err(io_error("remove", &path))?;
            }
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
        FS.remove_dir_all(&downloads)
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
