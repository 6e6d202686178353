//! Writes whose rows depend on the stored ones. The leader stalls the shard's other writes from the
//! read until the result is applied.

use std::sync::Arc;

use model::{PointBatch, TableSchema};
use storage::{ApplyOutcome, ReadView, ShardWrite};

use super::Replica;
use super::assignments::tables_of_write;
use crate::Result;
use crate::data_dir::blocking::run_blocking;

impl Replica {
    /// Performs `write`, whose batches belong to one table, with the batches that `complete` returns
    /// for each of them. A retry is completed again, and then deduplicated like any other.
    pub(crate) async fn rewrite_rows<F>(
        self: &Arc<Replica>,
        mut write: ShardWrite,
        complete: F,
    ) -> Result<ApplyOutcome>
    where
        F: Fn(&ReadView, &Arc<TableSchema>, &PointBatch) -> Result<Vec<PointBatch>>,
        F: Send + 'static,
    {
        let Some(first) = write.batches.first() else {
            return Ok(ApplyOutcome::Stored { rows: 0 });
        };
        let id = first.table;
        let version = first.schema_version;
        self.ensure_running()?;
        self.ensure_leadership().await?;
        self.wait_for_memory().await?;

        let _stall = self.stall_writes().await;
        let term = self.current_term();
        let view = self.read().await?;
        let current = view.range_version();
        if current != write.range_version {
            return Ok(ApplyOutcome::WrongRange { current });
        }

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
            return Ok(ApplyOutcome::TableDropped);
        };

        let given = std::mem::take(&mut write.batches);
        write.batches = run_blocking(move || {
            let mut completed = Vec::new();
            for batch in &given {
                completed.extend(complete(&view, &table, batch)?);
            }
            Ok(completed)
        })
        .await?;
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
}
