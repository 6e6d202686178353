//! Restore: downloads a backup into the data directory of a new standalone node.

use std::path::PathBuf;

use cluster::ObjectStoreUrl;
use cluster::backup::{BackupFile, RestoreSummary, RestoreTarget};
use futures::{StreamExt, TryStreamExt, stream};

use crate::error::{Error, Result};
use crate::progress::{Event, FileTotals};
use crate::repository::Repository;
use crate::{CONCURRENT_FILES, create_private_dir};

/// The source and the target of [`restore`].
#[derive(Debug)]
pub struct RestoreOptions {
    /// URL of the repository.
    pub from: ObjectStoreUrl,
    /// Id of the backup. The default is the newest.
    pub backup: Option<String>,
    /// The data directory. It must be missing, be empty, or hold an unfinished restore.
    pub data_dir: PathBuf,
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
    let index = repository.read_index(&id).await?;
    let files = index.files();
    let totals = FileTotals::of(files.values());

    create_private_dir(&dir)?;
    let target = RestoreTarget::open(&dir)?;
    on_event(Event::TransferStarted(totals.bytes));
    stream::iter(files.values())
        .map(|file| download(&repository, file, target.download_path(file), on_event))
        .buffer_unordered(CONCURRENT_FILES)
        .try_collect::<()>()
        .await
        .map_err(|error| Error::Download {
            id: id.clone(),
            dir,
            source: Box::new(error),
        })?;
    on_event(Event::StageFinished);

    let finish = move || target.finish(index, &options.node_name, options.seed);
    let node = tokio::task::spawn_blocking(finish).await??;
    Ok(RestoreOutcome {
        id,
        files: totals,
        node,
    })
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

    let partial_path = path.with_extension("partial");
    let mut out = tokio::fs::File::create(&partial_path).await?;
    repository.read_file(file, &mut out, on_event).await?;
    out.sync_all().await?;
    Ok(tokio::fs::rename(&partial_path, &path).await?)
}
