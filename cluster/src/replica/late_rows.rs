//! Saves the rows that have arrived since a `DELETE` has read and saved its own
//! (docs/design/reasons.md#deletes).
//!
//! The leader copies them into the statement's hidden table, whose rows are in the same shard. It
//! then stalls writes, copies the few that have arrived meanwhile, and proposes the tombstone. The log
//! thus has the copy of every value before the entry that removes it.

use std::sync::Arc;

use model::{PointBatch, TableId, TableSchema};
use serde::{Deserialize, Serialize};
use storage::log_entry::RetryWindow;
use storage::{ApplyOutcome, Condition, Delete, DeletePredicate, ShardWrite, WritePosition};
use tokio::sync::RwLockWriteGuard;

use super::Replica;
use crate::data_dir::blocking::run_blocking;
use crate::{Error, Result};

/// The rows of one shard that a `DELETE` has saved.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct SavedPrefix {
    /// The hidden table.
    pub(crate) table: TableId,
    /// The position up to which it has all matching rows.
    pub(crate) position: WritePosition,
    /// A random producer id for further rows.
    pub(crate) producer_id: u128,
}

impl Replica {
    /// Saves the rows after `saved` that `delete` reaches. No write is stored while the result is held.
    pub(super) async fn save_late_rows(
        self: &Arc<Replica>,
        delete: &Delete,
        mut saved: SavedPrefix,
    ) -> Result<RwLockWriteGuard<'_, ()>> {
        let mut sequence = 0;
        self.copy_late_rows(delete, &mut saved, &mut sequence)
            .await?;

        let stall = self.stall_writes().await;
        let term = self.current_term();
        self.copy_late_rows(delete, &mut saved, &mut sequence)
            .await?;
        if self.current_term() != term {
            // Another leader may have stored rows meanwhile.
            return Err(self.not_leader_error());
        }
        Ok(stall)
    }

    /// Waits for the writes and updates in flight, and admits no others while the result is held.
    pub(super) async fn stall_writes(&self) -> RwLockWriteGuard<'_, ()> {
        let stall = self.write_gate.write().await;
        // A change of assignments outlives a cancelled caller.
        drop(self.assignment_lock.lock().await);
        self.wait_for_queued_writes().await;
        stall
    }

    /// Copies the matching rows after `saved`, and advances it. Each write takes the next `sequence`.
    async fn copy_late_rows(
        self: &Arc<Replica>,
        delete: &Delete,
        saved: &mut SavedPrefix,
        sequence: &mut u64,
    ) -> Result<()> {
        let [predicate] = &delete.predicates[..] else {
            let message = "a delete that saves its rows must have one predicate";
            return Err(Error::InvalidRequest(message.to_owned()));
        };
        let view = self.read().await?;
        let Some(table) = predicate.table else {
            return Ok(());
        };
        let position = std::mem::replace(&mut saved.position, view.write_position(table));
        if position == saved.position || view.range_version() != delete.range_version {
            // After a split, the delete has no effect and is routed again.
            return Ok(());
        }

        let metadata = &self.parts.metadata;
        let find_tables = || {
            let catalog = metadata.catalog();
            let find = |id| catalog.table(id).map(|(_, schema)| schema.clone());
            find(table).zip(find(saved.table))
        };
        if find_tables().is_none_or(|(source, _)| view.has_newer_schema(&source)) {
            metadata.refresh().await?;
        }
        let Some((source, hidden)) = find_tables() else {
            // The entry was purged, so nothing can be undone.
            return Ok(());
        };

        let (condition, erasure_generation) = self.without_erased_rows(predicate, table);
        let schema = source.clone();
        let mut batches =
            run_blocking(move || Ok(view.rows_since(position, &schema, &condition)?)).await?;
        loop {
            let next;
            (next, batches) = run_blocking(move || Ok((batches.next(), batches))).await?;
            let Some(batch) = next.transpose()? else {
                return Ok(());
            };

            *sequence += 1;
            let write = ShardWrite {
                producer_id: saved.producer_id,
                sequence: *sequence,
                arrived_at: (self.parts.clock)(),
                range_version: delete.range_version,
                erasure_generation,
                retry_window: RetryWindow::Recent,
                batches: vec![to_saved_rows(batch, &source, &hidden)?],
            };
            if self.write_chunked(write).await?.outcome == ApplyOutcome::TableDropped {
                return Err(Error::Unavailable(format!(
                    "an erasure or a purge has interrupted the DELETE from '{}': run it again",
                    source.name
                )));
            }
        }
    }

    /// Returns the condition of `predicate` without the rows of `table` that pending erasures have
    /// yet to delete, and the generation of those erasures. They may not know the hidden table.
    fn without_erased_rows(&self, predicate: &DeletePredicate, table: TableId) -> (Condition, u64) {
        let state = self.parts.metadata.state();
        let jobs = state.erasures.pending().filter(|job| !job.is_deleted);
        let erased = jobs
            .flat_map(|job| job.request.predicates(self.shard()))
            .filter(|erased| erased.targets(predicate.database, table));

        let mut parts = vec![predicate.condition.clone()];
        parts.extend(erased.map(|erased| Condition::Not(Box::new(erased.condition))));
        (Condition::And(parts), state.erasure_memory.generation)
    }
}

/// Returns `rows` of `source` as rows of `hidden`. Fails if that lacks a column for their values.
fn to_saved_rows(
    mut rows: PointBatch,
    source: &TableSchema,
    hidden: &TableSchema,
) -> Result<PointBatch> {
    let count = rows.rows();
    rows.columns
        .retain(|column| (0..count).any(|row| column.is_valid(row)));
    let has_column = |id| {
        let pair = hidden.saved_column(id).zip(source.column_by_id(id));
        pair.is_some_and(|(then, now)| then.kind == now.kind)
    };
    let has_fields = rows.columns.iter().all(|column| has_column(column.id));
    if !has_fields || !source.tags().iter().all(|tag| has_column(tag.id)) {
        return Err(Error::Unavailable(format!(
            "table '{}' was altered during the DELETE, which cannot save the new values: run it \
             again",
            source.name
        )));
    }

    rows.table = hidden.id;
    rows.schema_version = hidden.version;
    Ok(rows)
}
