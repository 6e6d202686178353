//! Writes whose rows depend on the stored ones. The leader stalls the shard's other writes from the
//! read until the result is applied.

use std::sync::Arc;

use model::{PointBatch, TableSchema};
use storage::{ApplyOutcome, ReadView, ShardWrite, WritePosition};

use super::Replica;
use super::assignments::tables_of_write;
use crate::Result;
use crate::data_dir::blocking::run_blocking;

/// Returns the batches to write in place of some, given the rows of their table after a position.
pub(crate) type Revise = dyn Fn(&ReadView, WritePosition, &Arc<TableSchema>, Vec<PointBatch>) -> Result<Vec<PointBatch>>
    + Send
    + Sync;

impl Replica {
    /// Performs `write`, whose batches belong to one table, as `revise` changes it for the rows after
    /// `position`. A retry is revised again, and then deduplicated like any other.
    pub(crate) async fn rewrite_rows(
        self: &Arc<Replica>,
        mut write: ShardWrite,
        mut position: WritePosition,
        revise: Arc<Revise>,
    ) -> Result<ApplyOutcome> {
        let Some(first) = write.batches.first() else {
            return Ok(ApplyOutcome::Stored { rows: 0 });
        };
        let id = first.table;
        self.ensure_running()?;
        self.ensure_leadership().await?;
        self.wait_for_memory().await?;

        // A first pass keeps the stall short. The few rows of an attribute table are read only once.
        let catalog = self.parts.metadata.catalog();
        if catalog
            .table(id)
            .is_some_and(|(_, table)| !table.is_attribute_table)
        {
            let revising = self.revise_rows(&mut write, &mut position, revise.clone());
            if let Some(outcome) = revising.await? {
                return Ok(outcome);
            }
        }

        let _stall = self.stall_writes().await;
        let term = self.current_term();
        if let Some(outcome) = self.revise_rows(&mut write, &mut position, revise).await? {
            return Ok(outcome);
        }
        if self.current_term() != term {
            // Another leader may have changed the rows meanwhile.
            return Err(self.not_leader_error());
        }
        if write.batches.is_empty() {
            return Ok(ApplyOutcome::Stored { rows: 0 });
        }

        write.arrived_at = (self.parts.clock)();
        let tables = tables_of_write(&write);
        let has_since_columns = self.has_since_columns(&tables).await?;
        if self.has_missed_erasure(&write) {
            return Ok(ApplyOutcome::TableDropped);
        }
        let applied = if has_since_columns {
            self.write_assignments(tables, write).await?
        } else {
            self.write_chunked(write).await?
        };
        Ok(applied.outcome)
    }

    /// Revises `write` for the rows after `position`, and advances that. Returns the outcome of a write
    /// that cannot be stored.
    async fn revise_rows(
        self: &Arc<Replica>,
        write: &mut ShardWrite,
        position: &mut WritePosition,
        revise: Arc<Revise>,
    ) -> Result<Option<ApplyOutcome>> {
        let view = self.read().await?;
        let current = view.range_version();
        if current != write.range_version {
            return Ok(Some(ApplyOutcome::WrongRange { current }));
        }

        let id = write.batches[0].table;
        let version = write.batches[0].schema_version;
        let metadata = &self.parts.metadata;
        let find_table = || {
            let catalog = metadata.catalog();
            catalog.table(id).map(|(_, schema)| schema.clone())
        };
        if find_table().is_none_or(|known| known.version < version || view.has_newer_schema(&known))
        {
            metadata.refresh().await?;
        }
        let Some(table) = find_table() else {
            return Ok(Some(ApplyOutcome::TableDropped));
        };

        let since = std::mem::replace(position, view.write_position(id));
        if since != *position || table.is_attribute_table {
            let given = std::mem::take(&mut write.batches);
            write.batches = run_blocking(move || revise(&view, since, &table, given)).await?;
        }
        Ok(None)
    }
}
