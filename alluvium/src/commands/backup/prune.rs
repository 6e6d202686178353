//! `alluvium backup --keep N`: deletes old backups, then the files that no backup refers to.
//!
//! Indexes are deleted first, so an interruption leaves unreferenced files but no damaged backup.

use std::path::Path;

use anyhow::Context;

use super::lock::{Lock, LockKind};
use super::repository::{FILE_DIR, Repository, file_key, index_key, is_file_name};
use super::{format_count, format_files, notify};
use crate::commands::interruptible;

/// Keeps the backup `new_id` and the newest others of its cluster, `keep` in total. The backups of
/// other clusters remain.
pub(super) async fn run(repository: &Repository, new_id: &str, keep: usize) -> anyhow::Result<()> {
    let lock = Lock::new(repository, LockKind::Prune, new_id);
    let prune = async {
        let backups = format_count(delete_backups(repository, new_id, keep).await?, "backup");
        if !lock.try_acquire().await? {
            notify(&format!(
                "deleted {backups}; a later --keep deletes the files, because another backup is \
                 running or was just interrupted"
            ));
            return Ok(());
        }
        let (files, bytes) = tokio::select! {
            deleted = delete_unreferenced_files(repository) => deleted?,
            never = lock.keep_alive() => match never {},
        };
        notify(&format!(
            "deleted {backups} ({})",
            format_files(files, bytes)
        ));
        Ok::<(), anyhow::Error>(())
    };
    let result = interruptible(prune).await;
    lock.release().await;
    result.context("the backup is complete, but old backups were not fully deleted")
}

/// Deletes the indexes of the old backups and returns their number.
async fn delete_backups(
    repository: &Repository,
    new_id: &str,
    keep: usize,
) -> anyhow::Result<usize> {
    let cluster = repository.read_index(new_id).await?.cluster_id();
    let mut ids = Vec::new();
    for id in repository.ids().await? {
        // The new backup does not sort last if a clock was wrong.
        if id != new_id && repository.read_index(&id).await?.cluster_id() == cluster {
            ids.push(id);
        }
    }
    ids.truncate(ids.len().saturating_sub(keep - 1));
    let keys = ids.iter().map(|id| index_key(id)).collect();
    repository.delete(keys).await?;
    Ok(ids.len())
}

/// Returns the number and total size of the deleted files. Deletes none if an index is unreadable.
async fn delete_unreferenced_files(repository: &Repository) -> anyhow::Result<(usize, u64)> {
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
        delete_partial_uploads(&dir)
            .with_context(|| format!("could not clean {}", dir.display()))?;
    }
    let bytes = unreferenced.values().map(|object| object.size).sum();
    Ok((unreferenced.len(), bytes))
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
