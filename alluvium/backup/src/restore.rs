//! Restore: downloads a backup into the data directory of a new standalone node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cluster::ObjectStoreUrl;
use cluster::backup::{
    BackupFile, BackupIndex, LaterErasures, LaterRevocations, RestoreSummary, RestoreTarget,
};
use futures::{StreamExt, TryStreamExt, stream};

use crate::error::{Error, Result};
use crate::progress::{Event, FileTotals};
use crate::repository::{Repository, is_file_name};
use crate::tier::TierWriter;
use crate::{CONCURRENT_FILES, create_private_dir};

/// The extension of a download that is not verified yet.
const PARTIAL_EXTENSION: &str = "partial";

/// The source and the target of [`restore`].
#[derive(Debug)]
pub struct RestoreOptions {
    /// URL of the repository.
    pub from: ObjectStoreUrl,
    /// Id of the backup. The default is the newest.
    pub backup: Option<String>,
    /// The data directory. It must be missing, be empty, or hold an unfinished restore.
    pub data_dir: PathBuf,
    /// The object store for the tiered files. Without one, they become local.
    pub object_store: Option<ObjectStoreUrl>,
    /// Whether to apply the erasures and revocations that only the cluster's newest backup knows.
    pub applies_later_erasures: bool,
    /// Name of the node, until it starts under another one.
    pub node_name: String,
    /// A random number, from which the new cluster id and node id are derived.
    pub seed: u64,
}

/// The result of [`restore`].
#[derive(Debug)]
pub struct RestoreOutcome {
    /// Id of the backup.
    pub id: String,
    /// Its data files.
    pub files: FileTotals,
    /// Those of them that are in the object store.
    pub tiered_files: FileTotals,
    /// The erasures after the backup, unless they were skipped.
    pub later_erasures: Option<LaterErasures>,
    /// The credentials that were revoked after the backup, unless the erasures were skipped.
    pub later_revocations: LaterRevocations,
    /// Number of other clusters with a backup that is newer than any of this cluster.
    pub later_clusters: usize,
    /// The properties of the new node.
    pub node: RestoreSummary,
}

/// Downloads and verifies a backup, and turns it into a data directory.
///
/// # Errors
///
/// After an error, or if the future is dropped, another call continues the restore.
pub async fn restore(options: RestoreOptions, on_event: &dyn Fn(Event)) -> Result<RestoreOutcome> {
    let dir = options.data_dir;
    RestoreTarget::ensure_usable(&dir)?;
    let repository = Repository::open(options.from)?;
    let mut ids = repository.select(options.backup).await?;
    let id = ids.pop().expect("the selection is not empty");
    let mut index = repository.read_index(&id).await?;
    index.derive_tiered_files();

    let mut later = LaterBackups::default();
    let mut later_erasures = None;
    let mut later_revocations = LaterRevocations::default();
    if options.applies_later_erasures {
        later = LaterBackups::find(&repository, &id, index.cluster_id()).await?;
        if let Some(newest) = &later.newest {
            later_revocations = index.apply_later_revocations(newest);
        }
        later_erasures = Some(index.add_later_erasures(later.newest.take()));
    }

    let mut movable_bytes = 0;
    if options.object_store.is_none() {
        movable_bytes = FileTotals::of(index.tiered_files().values()).bytes;
        index.make_files_local();
    }

    create_private_dir(&dir)?;
    let store = options.object_store.as_ref();
    let mut target = RestoreTarget::open(&dir, options.seed, store)?;
    let needed = clean_downloads(&target.work_dir(), index.local_files())?;
    if let Some(free) = target.free_bytes().filter(|&free| free < needed) {
        return Err(Error::DiskTooSmall {
            dir,
            needed,
            free,
            tiered: movable_bytes,
        });
    }

    copy_files(&repository, &index, &mut target, store, on_event)
        .await
        .map_err(|error| Error::Download {
            id: id.clone(),
            dir,
            source: Box::new(error),
        })?;

    let tiered_files = FileTotals::of(index.tiered_files().values());
    let files = FileTotals::of(index.files().values());
    let finish = move || target.finish(index, &options.node_name);
    let node = tokio::task::spawn_blocking(finish).await??;
    Ok(RestoreOutcome {
        id,
        files,
        tiered_files,
        later_erasures,
        later_revocations,
        later_clusters: later.other_clusters.len(),
        node,
    })
}

/// The end of a repository's history, as seen from one of its backups.
#[derive(Default)]
pub(crate) struct LaterBackups {
    /// The newest backup of the same cluster, unless that is the backup itself.
    pub(crate) newest: Option<BackupIndex>,
    /// The ids of the clusters that have a newer backup still.
    pub(crate) other_clusters: BTreeSet<u128>,
}

impl LaterBackups {
    /// Searches the backups after `restored`, newest first, for one of `cluster`.
    pub(crate) async fn find(
        repository: &Repository,
        restored: &str,
        cluster: u128,
    ) -> Result<LaterBackups> {
        let mut later = LaterBackups::default();
        let ids = repository.ids().await?;
        for id in ids.into_iter().rev().take_while(|id| **id > *restored) {
            // The cluster of an unreadable index is unknown, so it cannot be skipped.
            let read = repository.read_index(&id).await;
            let index = read.map_err(|error| Error::LaterBackup {
                id,
                reason: error.to_string(),
            })?;
            if index.cluster_id() == cluster {
                later.newest = Some(index);
                break;
            }
            later.other_clusters.insert(index.cluster_id());
        }
        Ok(later)
    }
}

/// Deletes the downloads of an earlier run in `dir`, except the complete ones of `files`. Returns
/// the size in bytes of the files that are still missing.
fn clean_downloads(dir: &Path, mut files: BTreeMap<String, BackupFile>) -> Result<u64> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_download = is_file_name(&name) || name.ends_with(PARTIAL_EXTENSION);
        if is_download && files.remove(&name).is_none() {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(FileTotals::of(files.values()).bytes)
}

/// Copies the local files of `index` to `target`, and the tiered ones into `store`.
async fn copy_files(
    repository: &Repository,
    index: &BackupIndex,
    target: &mut RestoreTarget,
    store: Option<&ObjectStoreUrl>,
    on_event: &dyn Fn(Event),
) -> Result<()> {
    let local = index.local_files();
    let tiered = index.tiered_files();
    let tier = match store.filter(|_| !tiered.is_empty()) {
        Some(store) => Some(TierWriter::open(target, store).await?),
        None => None,
    };

    let sizes = local.values().chain(tiered.values()).map(|file| file.bytes);
    on_event(Event::TransferStarted(sizes.sum()));
    stream::iter(local.values())
        .map(|file| download(repository, file, target.download_path(file), on_event))
        .buffer_unordered(CONCURRENT_FILES)
        .try_collect::<()>()
        .await?;
    if let Some(tier) = tier {
        stream::iter(&tiered)
            .map(|(key, file)| tier.copy(repository, key, file, on_event))
            .buffer_unordered(CONCURRENT_FILES)
            .try_collect::<()>()
            .await?;
    }
    on_event(Event::StageFinished);
    Ok(())
}

/// Downloads a file, unless an earlier run has. It gets its name once it is verified and synced.
async fn download(
    repository: &Repository,
    file: &BackupFile,
    path: PathBuf,
    on_event: &dyn Fn(Event),
) -> Result<()> {
    if tokio::fs::try_exists(&path).await? {
        on_event(Event::Transferred(file.bytes));
        return Ok(());
    }

    let partial_path = path.with_extension(PARTIAL_EXTENSION);
    let mut out = tokio::fs::File::create(&partial_path).await?;
    repository.read_file(file, &mut out, on_event).await?;
    out.sync_all().await?;
    Ok(tokio::fs::rename(&partial_path, &path).await?)
}
