//! The restore of one database into a running cluster (docs/design/reasons.md#backups).
//!
//! This process reads the backup's shards with the storage engine, so the server needs no access to
//! the repository, and receives the rows as they were visible: merged, and without deleted ones.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `files` | reads the ranges of data files that a scan requests |
//! | `pieces` | divides the rows into the pieces after which progress is recorded, and reads them |
//! | `server` | the requests to the cluster |

mod files;
mod pieces;
mod server;

use std::collections::BTreeSet;
use std::sync::Arc;

use client::Client;
use cluster::ObjectStoreUrl;
use cluster::backup::{LaterErasures, LeftBehind, RestoreSource};
use futures::{TryStreamExt, stream};
use model::DatabaseId;
use storage::materialized::Evaluator;

use self::files::BackupFiles;
use self::pieces::{Bodies, plan_pieces};
use self::server::Server;
use crate::error::{Error, Result};
use crate::progress::Event;
use crate::repository::Repository;
use crate::restore::LaterBackups;

/// Number of bodies that are sent concurrently.
const CONCURRENT_BODIES: usize = 4;

/// The source and the target of [`restore_database`].
pub struct DatabaseRestoreOptions {
    /// URL of the repository.
    pub from: ObjectStoreUrl,
    /// Id of the backup. The default is the newest.
    pub backup: Option<String>,
    /// The name of the database in the backup.
    pub database: String,
    /// The names of the tables to restore, or none for the whole database.
    pub tables: BTreeSet<String>,
    /// The name of the new database.
    pub name: String,
    /// Whether to apply the erasures that only the cluster's newest backup knows.
    pub applies_later_erasures: bool,
    /// Computes the buckets of views that had expired and were not frozen yet.
    pub evaluator: Evaluator,
}

/// The result of [`restore_database`].
#[derive(Debug)]
pub struct DatabaseRestoreOutcome {
    /// Id of the backup.
    pub id: String,
    /// Whether an interrupted run had stored some of the rows.
    pub is_continued: bool,
    /// Number of rows and frozen states that this run has stored.
    pub rows: u64,
    /// Whether the erasures in the cluster's database of the original name reach the copy.
    pub follows_original: bool,
    /// The erasures after the backup, unless they were skipped.
    pub later_erasures: Option<LaterErasures>,
    /// Number of other clusters with a backup that is newer than any of the original cluster.
    pub later_clusters: usize,
    /// The objects of the database that were not restored.
    pub left_behind: Vec<LeftBehind>,
    /// Names of the new retention policies whose retention is paused.
    pub paused_policies: Vec<String>,
}

/// Copies one database of a backup into the cluster of `client`, under a new name.
///
/// # Errors
///
/// After an error, or if the future is dropped, another call continues the restore.
pub async fn restore_database(
    options: DatabaseRestoreOptions,
    client: &Client,
    on_event: &dyn Fn(Event),
) -> Result<DatabaseRestoreOutcome> {
    let repository = Repository::open(options.from)?;
    let mut ids = repository.select(options.backup).await?;
    let id = ids.pop().expect("the selection is not empty");
    let index = repository.read_index(&id).await?;
    let mut later = LaterBackups::default();
    if options.applies_later_erasures {
        later = LaterBackups::find(&repository, &id, index.cluster_id()).await?;
    }

    let source = RestoreSource {
        backup: id.clone(),
        database: options.database.into(),
        tables: options.tables,
    };
    let backup = index.into_database(source, &options.name, later.newest.take())?;
    let server = Server::new(client, on_event);
    let run = server.begin(&backup.plan).await?;

    let pieces = plan_pieces(&backup.plan, &backup.manifests, run.copied_through);
    let files = BackupFiles::new(repository);
    let shards = Vec::from_iter(backup.manifests.into_iter().map(|m| files.open_shard(m)));
    let copy = async {
        let mut rows = 0;
        on_event(Event::TransferStarted(pieces.iter().map(|p| p.bytes).sum()));
        for piece in &pieces {
            let bodies = piece.read(shards.clone(), options.evaluator);
            rows += send_bodies(&server, run.id, bodies, &files).await?;
            server.advance(run.id, piece.end()).await?;
            on_event(Event::Transferred(piece.bytes));
        }
        on_event(Event::StageFinished);
        Ok((rows, server.finish(run.id).await?))
    };
    let result: Result<(u64, Vec<String>)> = copy.await;
    let (rows, paused_policies) = result.map_err(|error| Error::DatabaseRestore {
        id: id.clone(),
        name: options.name,
        source: Box::new(error),
    })?;

    Ok(DatabaseRestoreOutcome {
        id,
        is_continued: run.copied_through.is_some(),
        rows,
        follows_original: run.follows_original,
        later_erasures: options
            .applies_later_erasures
            .then_some(backup.later_erasures),
        later_clusters: later.other_clusters.len(),
        left_behind: backup.left_behind,
        paused_policies,
    })
}

/// Sends `bodies` while the next ones are read. Returns the number of stored rows.
async fn send_bodies(
    server: &Server<'_>,
    run: DatabaseId,
    bodies: Bodies,
    files: &Arc<BackupFiles>,
) -> Result<u64> {
    let read_next = |mut bodies: Bodies| async move {
        let read = tokio::task::spawn_blocking(move || (bodies.next_body(), bodies));
        let (body, bodies) = read.await?;
        let body = body.map_err(|error| files.explain(error))?;
        Ok::<_, Error>(body.map(|body| (body, bodies)))
    };
    stream::try_unfold(bodies, read_next)
        .map_ok(|body| server.write(run, body))
        .try_buffer_unordered(CONCURRENT_BODIES)
        .try_fold(0, |total, rows| std::future::ready(Ok(total + rows)))
        .await
}
