//! Offline verification of a data directory. Reports files and directories that are missing
//! although other state shows that they existed.
//!
//! Startup (`startup/`) fails the shard, or the node, at the first such problem, and learns from
//! `DIR/replicas` which replicas the node had. This module reports all problems in advance. If
//! `DIR/replicas` does not exist, it compares the directory with the cluster metadata instead.
//! States that a crash can leave behind are not reported as corruption: directories are created,
//! and the first manifest is saved, some time after the command that requires them is committed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use model::{Catalog, ShardId};
use storage::fs::FileSystem;
use storage::manifest::{self, Manifest};
use storage::wal;

use crate::data_dir::identity::{Identity, KnownReplicas};
use crate::data_dir::state_file::{check_state_files, parse_shard_dir, path_exists};
use crate::data_dir::tombstone;
use crate::metadata::MetadataStateMachine;
use crate::raft::log_codec::HardState;
use crate::state::ClusterState;
use crate::state::operations::OperationKind;
use crate::{Error, Result};

/// A problem in a data directory: the affected path and a description.
type Problem = (PathBuf, String);

/// Verifies the data directory of a stopped node: checks for missing files and reads every state
/// file. Returns the path and a description of each problem.
pub fn check_data_dir(disk: &Arc<dyn FileSystem>, data_dir: &Path) -> Vec<(PathBuf, String)> {
    let mut problems: Vec<Problem> = check_state_files(&**disk, data_dir)
        .into_iter()
        .map(|(path, e)| (path, e.to_string()))
        .collect();
    if let Err(error) = find_missing_files(disk, data_dir, &mut problems) {
        problems.push((data_dir.to_owned(), error.to_string()));
    }
    problems
}

fn find_missing_files(
    disk: &Arc<dyn FileSystem>,
    data_dir: &Path,
    problems: &mut Vec<Problem>,
) -> Result<()> {
    let shards = ShardDirState::list(&**disk, data_dir)?;
    let identity_path = data_dir.join("identity");
    let meta = data_dir.join("meta");
    let has_metadata = has_log(&**disk, &meta.join("wal"))?;

    if (has_metadata || !shards.is_empty()) && !path_exists(&**disk, &identity_path)? {
        let message = "file is missing: on startup this directory would be treated as a new node of a \
             different cluster";
        problems.push((identity_path.clone(), message.to_owned()));
    }

    // Corruption of this file is reported by `check_state_files`.
    let known_replicas = KnownReplicas::open(disk.clone(), data_dir)
        .map(|known_replicas| known_replicas.shards())
        .unwrap_or_default();
    let had_metadata = Identity::read(&**disk, data_dir)
        .is_ok_and(|identity| identity.is_some_and(|identity| identity.has_metadata));
    if !has_metadata
        && (had_metadata
            || !known_replicas.is_empty()
            || shards
                .iter()
                .any(|shard| shard.has_log || shard.manifest.is_some()))
    {
        let message = "metadata log is missing although it existed: the catalog and this node's Raft state \
             are lost, so no data can be read";
        problems.push((meta.clone(), message.to_owned()));
    }

    let snapshot = meta.join("snapshot");
    if has_metadata && problems.iter().all(|(path, _)| *path != snapshot) {
        let purged = last_purged_index(&**disk, &meta.join("wal"));
        let opened = MetadataStateMachine::open(disk.clone(), snapshot.clone());
        match opened.and_then(|(machine, _)| machine.ensure_no_gap(purged)) {
            Err(Error::Storage(storage::Error::Corrupt { reason, .. })) => {
                problems.push((snapshot, reason));
            }
            Err(error @ Error::Storage(storage::Error::NewerFormat { .. })) => {
                problems.push((snapshot, error.to_string()))
            }
            // Opening also syncs the directory, which can fail on a read-only file system.
            Ok(()) | Err(_) => {}
        }
    }

    let splitting: BTreeSet<u32> = shards
        .iter()
        .filter_map(|shard| shard.manifest.as_ref()?.split.as_ref().map(|s| s.child.0))
        .collect();
    for shard in &shards {
        shard.check(&**disk, splitting.contains(&shard.id), problems)?;
    }

    let mut expected: BTreeSet<ShardId> = known_replicas.into_iter().collect();
    // The replica list is exact, whereas the local metadata may be stale if this node has left the
    // metadata group. Use the metadata only if the list is missing.
    if has_metadata
        && !path_exists(&**disk, &data_dir.join("replicas"))?
        && let (Ok(Some(identity)), Ok(stored)) = (
            Identity::read(&**disk, data_dir),
            MetadataStateMachine::read_offline(disk, &meta),
        )
    {
        expected.extend(
            expected_shards(&stored.state, &identity).filter(|shard| !splitting.contains(&shard.0)),
        );
    }

    let has_dir = |shard: ShardId| shards.iter().any(|shard_dir| shard_dir.id == shard.0);
    for shard in expected.into_iter().filter(|shard| !has_dir(*shard)) {
        problems.push(missing_shard_problem(data_dir, shard));
    }
    Ok(())
}

/// Returns the shards whose rows are not covered by the manifests in `data_dir`, because a manifest
/// or the entire shard directory is missing. The node may be running.
pub fn find_shards_without_manifest(
    disk: &Arc<dyn FileSystem>,
    data_dir: &Path,
) -> Result<Vec<(PathBuf, String)>> {
    // Corruption of this file is reported by `check_data_dir`.
    let known_replicas = || {
        KnownReplicas::open(disk.clone(), data_dir)
            .map(|known_replicas| known_replicas.shards())
            .unwrap_or_default()
    };
    let before = known_replicas();
    let shards = ShardDirState::list(&**disk, data_dir)?;
    let after = known_replicas();

    let is_missing = |shard: &ShardId| {
        after.contains(shard) && !shards.iter().any(|shard_dir| shard_dir.id == shard.0)
    };
    let mut problems: Vec<Problem> = before
        .into_iter()
        .filter(is_missing)
        .map(|shard| missing_shard_problem(data_dir, shard))
        .collect();

    for shard in shards.iter().filter(|shard| !shard.manifest_exists) {
        let path = shard.dir.join("data").join(manifest::FILE_NAME);
        // Read the purge index first: the WAL only purges entries that a manifest already covers.
        if let Some(purged) = last_purged_index(&**disk, &shard.dir.join("wal"))
            && !path_exists(&**disk, &path)?
        {
            problems.push(missing_manifest_problem(path, purged));
        }
    }
    Ok(problems)
}

fn missing_shard_problem(data_dir: &Path, shard: ShardId) -> Problem {
    let message = "the shard is missing: the metadata or DIR/replicas lists it on this node";
    (
        data_dir.join("shards").join(shard.to_string()),
        message.to_owned(),
    )
}

fn missing_manifest_problem(path: PathBuf, purged: u64) -> Problem {
    (
        path,
        format!(
            "manifest is missing: log entries up to {purged} were purged, and their rows exist \
             only in the files that it listed"
        ),
    )
}

/// Reads the catalog (databases and tables) from a data directory, for offline inspection. Does not
/// modify the directory.
pub fn read_catalog(disk: &Arc<dyn FileSystem>, data_dir: &Path) -> Result<Arc<Catalog>> {
    Ok(
        MetadataStateMachine::read_offline(disk, &data_dir.join("meta"))?
            .state
            .catalog,
    )
}

/// Returns the shards for which this node must have a directory. Shards that are being moved are
/// excluded, because their directory may not exist yet. If there is no database, no data was ever
/// stored and no shard is expected.
fn expected_shards<'a>(
    state: &'a ClusterState,
    identity: &'a Identity,
) -> impl Iterator<Item = ShardId> + 'a {
    let placed = state
        .placements
        .iter()
        .filter(|(_, placement)| placement.replicas.contains(&identity.node));
    let not_moving = placed.filter(|(shard, _)| {
        state
            .operations
            .running(OperationKind::Move, **shard)
            .is_none()
    });
    not_moving
        .map(|(shard, _)| *shard)
        .filter(|_| state.catalog.stored_databases().next().is_some())
}

/// On-disk state of one shard directory.
struct ShardDirState {
    id: u32,
    dir: PathBuf,
    /// `None` if the manifest is missing or unreadable. An unreadable manifest is reported
    /// elsewhere.
    manifest: Option<Manifest>,
    manifest_exists: bool,
    has_log: bool,
}

impl ShardDirState {
    fn list(disk: &dyn FileSystem, data_dir: &Path) -> Result<Vec<ShardDirState>> {
        let shards_dir = data_dir.join("shards");
        let mut shard_dirs = Vec::new();
        for dir in disk
            .list(&shards_dir)
            .map_err(|e| storage::Error::io("list", &shards_dir, e))?
        {
            let Some(ShardId(id)) = parse_shard_dir(&dir) else {
                continue;
            };
            // Left over from a replica that has moved away. The next startup removes it.
            if tombstone::is_tombstoned(disk, &dir)
                .map_err(|e| storage::Error::io("list", &dir, e))?
            {
                continue;
            }

            let manifest_exists = path_exists(disk, &dir.join("data").join(manifest::FILE_NAME))?;
            let manifest = Manifest::load(disk, &dir.join("data")).ok().flatten();
            let has_log = has_log(disk, &dir.join("wal"))?;
            shard_dirs.push(ShardDirState {
                id,
                dir,
                manifest,
                manifest_exists,
                has_log,
            });
        }
        Ok(shard_dirs)
    }

    /// Appends the problems of this shard to `problems`. `is_splitting` means that another shard's
    /// manifest still contains this shard, so startup can bootstrap it from there.
    fn check(
        &self,
        disk: &dyn FileSystem,
        is_splitting: bool,
        problems: &mut Vec<Problem>,
    ) -> Result<()> {
        let log = self.dir.join("wal");
        let data = self.dir.join("data");
        let replica = self.dir.join("replica");

        if !self.has_log {
            let has_files = self.manifest_exists || path_exists(disk, &data.join("parquet"))?;
            if has_files && !is_splitting {
                let message = "the shard's WAL is missing although its data files exist: the most recent \
                     rows and the Raft vote are lost";
                problems.push((log, message.to_owned()));
            }
            return Ok(());
        }

        if !path_exists(disk, &replica)? {
            problems.push((
                replica,
                "file is missing: without the replica id, the shard's Raft group does not \
                 recognize this replica"
                    .to_owned(),
            ));
        }

        let Some(purged) = last_purged_index(disk, &log) else {
            return Ok(());
        };
        let path = data.join(manifest::FILE_NAME);
        match &self.manifest {
            None if !self.manifest_exists => problems.push(missing_manifest_problem(path, purged)),
            Some(manifest)
                if manifest
                    .flushed
                    .is_none_or(|(_, flushed)| flushed.0 < purged) =>
            {
                let covered = manifest
                    .flushed
                    .map_or("no entries".to_owned(), |(_, flushed)| {
                        format!("entries up to {flushed}")
                    });
                problems.push((
                    path,
                    format!(
                        "manifest is stale: it covers {covered}, but the WAL starts after entry \
                         {purged}"
                    ),
                ));
            }
            _ => {}
        }
        Ok(())
    }
}

/// Returns the index of the last entry purged from the WAL in `dir`. Returns `None` for an
/// unreadable WAL, which is reported elsewhere.
fn last_purged_index(disk: &dyn FileSystem, dir: &Path) -> Option<u64> {
    let blob = wal::inspect(disk, dir)
        .ok()?
        .hard_state
        .filter(|blob| !blob.is_empty())?;
    HardState::decode(&blob).ok()?.purged.map(|id| id.index)
}

/// Returns `true` if `dir` contains an initialized WAL or any segment.
fn has_log(disk: &dyn FileSystem, dir: &Path) -> Result<bool> {
    let names = disk
        .list(dir)
        .map_err(|e| storage::Error::io("list", dir, e))?;
    Ok(names.iter().any(|path| {
        path.ends_with("hard_state") || path.extension().is_some_and(|extension| extension == "wal")
    }))
}

#[cfg(test)]
mod tests {
    use model::Timestamp;
    use storage::fs::FaultInjectionFileSystem;

    use super::*;
    use crate::{Cluster, ClusterOptions};

    /// Reproduces the state after a drain: the node was removed from the metadata group before the
    /// shard moved away.
    #[tokio::test]
    async fn removed_replica_is_not_reported_missing_by_stale_metadata() {
        let disk: Arc<dyn FileSystem> = Arc::new(FaultInjectionFileSystem::new(1));
        let data_dir = PathBuf::from("/data");
        let options = ClusterOptions {
            tier: None,
            node: "n1".to_owned(),
            data_dir: data_dir.clone(),
            fs: disk.clone(),
            shards: 1,
            cores: 2,
            clock: Arc::new(|| Timestamp(1_780_000_000_000_000_000)),
            seed: 7,
            flush_bytes: 16 << 20,
            memtable_bytes: u64::MAX,
            last_cache_bytes: 1 << 20,
            max_queued_bytes: 16 << 20,
            memory: crate::MemoryOptions::default(),
            max_columns_per_table: model::schema::MAX_COLUMNS_PER_TABLE,
            undo_window: std::time::Duration::from_hours(24),
            erasure_deadline: std::time::Duration::from_hours(7 * 24),
            erasure_memory: std::time::Duration::from_hours(90 * 24),
            evaluator: storage::materialized::Evaluator::NONE,
            audit_reads: false,
            max_cluster_version: crate::ClusterVersion::LATEST,
            splits: Default::default(),
            moves: Default::default(),
            peers: None,
        };

        let node = Cluster::start(options).await.unwrap();
        node.catalog_service()
            .create_database("fleet", None, None)
            .await
            .unwrap();
        node.shutdown().await;
        drop(node);

        KnownReplicas::open(disk.clone(), &data_dir)
            .unwrap()
            .remove(ShardId(0))
            .unwrap();
        disk.remove_dir_all(&data_dir.join("shards").join("0"))
            .unwrap();
        let problems = check_data_dir(&disk, &data_dir);
        assert!(problems.is_empty(), "{problems:?}");

        disk.remove(&data_dir.join("replicas")).unwrap();
        let problems = check_data_dir(&disk, &data_dir);
        assert!(
            problems.len() == 1 && problems[0].1.contains("the shard is missing"),
            "without a replica list, the metadata is used: {problems:?}"
        );
    }
}
