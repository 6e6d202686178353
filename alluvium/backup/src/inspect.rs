//! Listing and verification of backups. They read only the repository and need no server.

use std::collections::BTreeMap;

use cluster::backup::{BackupFile, BackupIndex};
use futures::{StreamExt, stream};
use model::Timestamp;

use crate::CONCURRENT_FILES;
use crate::error::Result;
use crate::progress::{Event, FileTotals};
use crate::repository::Repository;

/// The result of [`list`].
#[derive(Debug)]
pub struct Listing {
    /// The readable backups, oldest first.
    pub backups: Vec<BackupSummary>,
    /// Number of backups whose index is unreadable.
    pub unreadable: usize,
}

/// The description of a complete backup.
#[derive(Debug)]
pub struct BackupSummary {
    /// The backup's id.
    pub id: String,
    /// The backup contains every write that was acknowledged before this time.
    pub started_at: Timestamp,
    /// Its data files, including those that it shares with other backups.
    pub files: FileTotals,
    /// Id of the cluster that was backed up.
    pub cluster_id: u128,
}

/// The result of [`verify`].
#[derive(Debug)]
pub struct Verification {
    /// Number of backups that were checked.
    pub backups: usize,
    /// The distinct data files that were checked.
    pub files: FileTotals,
    /// Number of indexes and data files that are missing or corrupt.
    pub damaged: usize,
}

/// A data file and the ids of the backups that contain it.
struct SharedFile {
    file: BackupFile,
    backups: Vec<String>,
}

/// Lists the complete backups.
///
/// # Errors
///
/// Fails if the repository cannot be listed. An unreadable index is an [`Event::UnreadableIndex`].
pub async fn list(repository: &Repository, on_event: &dyn Fn(Event)) -> Result<Listing> {
    let ids = repository.ids().await?;
    let mut backups = Vec::new();
    let unreadable = visit_indexes(repository, &ids, on_event, |id, index| {
        backups.push(BackupSummary {
            id: id.to_owned(),
            started_at: index.started_at,
            files: FileTotals::of(index.files().values()),
            cluster_id: index.cluster_id(),
        });
    })
    .await;
    Ok(Listing {
        backups,
        unreadable,
    })
}

/// Reads every object of the `requested` backup, or of all, and verifies its checksum.
///
/// # Errors
///
/// Fails if there is no such backup. A damaged object is an [`Event::UnreadableIndex`] or an
/// [`Event::DamagedFile`].
pub async fn verify(
    repository: &Repository,
    requested: Option<String>,
    on_event: &dyn Fn(Event),
) -> Result<Verification> {
    let ids = repository.select(requested).await?;
    let mut files: BTreeMap<String, SharedFile> = BTreeMap::new();
    let mut damaged = visit_indexes(repository, &ids, on_event, |id, index| {
        for (name, file) in index.files() {
            let shared = files.entry(name).or_insert_with(|| SharedFile {
                file,
                backups: Vec::new(),
            });
            shared.backups.push(id.to_owned());
        }
    })
    .await;

    let totals = FileTotals::of(files.values().map(|shared| &shared.file));
    on_event(Event::TransferStarted(totals.bytes));
    let mut results = stream::iter(files.into_values())
        .map(|SharedFile { file, backups }| async move {
            let mut sink = tokio::io::sink();
            let result = repository.read_file(&file, &mut sink, on_event).await;
            result
                .err()
                .map(|error| Event::DamagedFile { error, backups })
        })
        .buffer_unordered(CONCURRENT_FILES);
    while let Some(damage) = results.next().await {
        if let Some(event) = damage {
            on_event(event);
            damaged += 1;
        }
    }
    on_event(Event::StageFinished);

    Ok(Verification {
        backups: ids.len(),
        files: totals,
        damaged,
    })
}

/// Calls `visit` with the index of each backup in `ids`. Reports each unreadable index, and returns
/// their number.
async fn visit_indexes(
    repository: &Repository,
    ids: &[String],
    on_event: &dyn Fn(Event),
    mut visit: impl FnMut(&str, BackupIndex),
) -> usize {
    let mut unreadable = 0;
    for id in ids {
        match repository.read_index(id).await {
            Ok(index) => visit(id, index),
            Err(error) => {
                on_event(Event::UnreadableIndex(error));
                unreadable += 1;
            }
        }
    }
    unreadable
}
