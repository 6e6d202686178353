//! Pruning: deletes old backups, then the files that no backup refers to.
//!
//! Indexes are deleted first, so an interruption leaves unreferenced files but no damaged backup.

use std::path::Path;

use crate::error::{Error, Result};
use crate::lock::{Lock, LockKind};
use crate::progress::FileTotals;
use crate::repository::{FILE_DIR, Repository, file_key, index_key, is_file_name};

/// The deletion of old backups after a new one. Call [`run`](Self::run) and then
/// [`finish`](Self::finish), even if `run` failed or was cancelled.
pub struct Prune<'a> {
    repository: &'a Repository,
    new_id: &'a str,
    lock: Lock<'a>,
}

/// The result of [`Prune::run`].
#[derive(Debug)]
pub struct PruneSummary {
    /// Number of deleted backups.
    pub backups: usize,
    /// The deleted files, or `None` if the lock of another backup prevented their deletion.
    pub files: Option<FileTotals>,
}

impl<'a> Prune<'a> {
    /// Prepares to prune after the backup `new_id`. Nothing is read or written.
    pub fn new(repository: &'a Repository, new_id: &'a str) -> Prune<'a> {
        Prune {
            repository,
            new_id,
            lock: Lock::new(repository, LockKind::Prune, new_id),
        }
    }

    /// Keeps the new backup and the newest others of its cluster, `keep` in total. The backups of
    /// other clusters remain. The future may be dropped at any time.
    ///
    /// # Errors
    ///
    /// Fails without deleting a data file if any index is unreadable.
    pub async fn run(&self, keep: usize) -> Result<PruneSummary> {
        let backups = delete_backups(self.repository, self.new_id, keep).await?;

        let files = if self.lock.try_acquire().await? {
            tokio::select! {
                deleted = delete_unreferenced_files(self.repository) => Some(deleted?),
                never = self.lock.keep_alive() => match never {},
            }
        } else {
            None
        };
        Ok(PruneSummary { backups, files })
    }

    /// Releases the repository's lock.
    pub async fn finish(self) {
        self.lock.release().await;
    }
}

/// Deletes the indexes of the old backups and returns their number.
async fn delete_backups(repository: &Repository, new_id: &str, keep: usize) -> Result<usize> {
    let cluster = repository.read_index(new_id).await?.cluster_id();
    let mut ids = Vec::new();
    for id in repository.ids().await? {
        // The new backup does not sort last if a clock was wrong.
        if id != new_id && repository.read_index(&id).await?.cluster_id() == cluster {
            ids.push(id);
        }
    }

    ids.truncate(ids.len().saturating_sub(keep.saturating_sub(1)));
    let keys = ids.iter().map(|id| index_key(id)).collect();
    repository.delete(keys).await?;
    Ok(ids.len())
}

/// Deletes the files that no backup refers to. Deletes none if an index is unreadable.
async fn delete_unreferenced_files(repository: &Repository) -> Result<FileTotals> {
    let mut unreferenced = repository.list(FILE_DIR).await?;
    unreferenced.retain(|name, _| is_file_name(name));
    for id in repository.ids().await? {
        for name in repository.read_index(&id).await?.files().into_keys() {
            unreferenced.remove(&name);
        }
    }

    let keys = unreferenced.keys().map(|name| file_key(name)).collect();
    repository.delete(keys).await?;
    if let Some(dir) = repository.url.directory().map(|dir| dir.join(FILE_DIR)) {
        delete_partial_uploads(&dir).map_err(|source| Error::Directory {
            operation: "clean",
            path: dir,
            source,
        })?;
    }

    Ok(FileTotals {
        count: unreferenced.len(),
        bytes: unreferenced.values().map(|object| object.size).sum(),
    })
}

/// Deletes the files `NAME#N` that a killed backup leaves in a directory. The store hides them.
fn delete_partial_uploads(dir: &Path) -> std::io::Result<()> {
    if !dir.exists() {
        return Ok(());
    }
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.split_once('#').is_some_and(|(s, _)| is_file_name(s)) {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
