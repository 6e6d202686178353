//! `alluvium backup --list` and `--verify`. They read only the repository and need no server.

use std::collections::BTreeMap;

use cluster::backup::{BackupFile, BackupIndex};
use futures::{StreamExt, stream};
use serde_json::json;

use super::repository::Repository;
use super::{CONCURRENT_FILES, format_count, format_files, notify, progress_bar};
use crate::exit::ExitError;
use crate::output::format::Column::{Number, Text};
use crate::output::format::{self, OutputFormat, OutputSchema};

const LIST_COLUMNS: OutputSchema = OutputSchema {
    table_columns: &[
        Text("id"),
        Text("started_at"),
        Number("files"),
        Number("bytes"),
    ],
    extra_columns: &[Text("cluster")],
    ..OutputSchema::EMPTY
};

/// Calls `visit` with the index of each backup in `ids`. Prints the error of each unreadable index,
/// and returns their number.
async fn visit_indexes(
    repository: &Repository,
    ids: &[String],
    mut visit: impl FnMut(&str, BackupIndex),
) -> usize {
    let mut unreadable = 0;
    for id in ids {
        match repository.read_index(id).await {
            Ok(index) => visit(id, index),
            Err(error) => {
                notify(&error.to_string());
                unreadable += 1;
            }
        }
    }
    unreadable
}

/// Prints the complete backups, oldest first.
pub(super) async fn list(
    repository: &Repository,
    format: Option<OutputFormat>,
) -> anyhow::Result<()> {
    let ids = repository.ids().await?;
    let mut rows = Vec::new();
    let unreadable = visit_indexes(repository, &ids, |id, index| {
        let files = index.files();
        let bytes: u64 = files.values().map(|file| file.bytes).sum();
        rows.push(json!({
            "id": id,
            "started_at": index.started_at.to_rfc3339(),
            "files": files.len(),
            "bytes": bytes,
            "cluster": format!("{:032x}", index.cluster_id()),
        }));
    })
    .await;
    let format = OutputFormat::or_default(format);
    format::print(&mut std::io::stdout(), format, &LIST_COLUMNS, &rows)?;
    if unreadable > 0 {
        let message = format!("could not read {}", format_count(unreadable, "backup"));
        return Err(ExitError::Failed(message).into());
    }
    Ok(())
}

/// Reads every object of the `requested` backup, or of all, and prints each one that is damaged.
pub(super) async fn verify(
    repository: &Repository,
    requested: Option<String>,
) -> anyhow::Result<()> {
    let ids = repository.select(requested).await?;
    // Each file with the backups that contain it.
    let mut files: BTreeMap<String, (BackupFile, Vec<String>)> = BTreeMap::new();
    let mut damaged = visit_indexes(repository, &ids, |id, index| {
        for (name, file) in index.files() {
            let (_, backups) = files.entry(name).or_insert_with(|| (file, Vec::new()));
            backups.push(id.to_owned());
        }
    })
    .await;
    let bytes = files.values().map(|(file, _)| file.bytes).sum();
    let bar = &progress_bar("verifying", bytes);
    let mut results = stream::iter(files.values())
        .map(|(file, backups)| async move {
            let mut sink = tokio::io::sink();
            (repository.read_file(file, &mut sink, bar).await, backups)
        })
        .buffer_unordered(CONCURRENT_FILES);
    while let Some((result, backups)) = results.next().await {
        if let Err(error) = result {
            bar.suspend(|| notify(&format!("{error} (in {})", backups.join(", "))));
            damaged += 1;
        }
    }
    bar.finish_and_clear();
    if damaged > 0 {
        return Err(ExitError::Failed(format!(
            "verification failed for {}: delete any corrupt object, then make a new backup",
            format_count(damaged, "object")
        ))
        .into());
    }
    notify(&format!(
        "verified {} ({}); no corruption found",
        format_count(ids.len(), "backup"),
        format_files(files.len(), bytes)
    ));
    Ok(())
}
