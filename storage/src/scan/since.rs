//! Finds the rows that were written after a position in the log (docs/design/reasons.md#deletes).
//!
//! Rows have no sequence numbers, but a memtable keeps their arrival order. Once it is flushed, the
//! result has whole files, and so also earlier rows.

use std::sync::Arc;

use model::{LogIndex, PointBatch, TableId, TableSchema};
use serde::{Deserialize, Serialize};

use super::{ReadView, ScanRequest};
use crate::Result;
use crate::file_meta::FileMeta;
use crate::point_batches::to_point_batch;
use crate::tombstone::tag_filter::filter_for_condition;
use crate::tombstone::{Condition, updates_of};

const BATCH_ROWS: usize = 8_192;

/// A position among the writes of one table in one shard. It is the same on every replica, and the
/// default precedes all rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WritePosition {
    applied: Option<LogIndex>,
    /// Number of the table's rows in the memtable that was active.
    memtable_rows: usize,
}

impl ReadView {
    /// Returns the position after all rows of `table` in this view.
    pub fn write_position(&self, table: TableId) -> WritePosition {
        let active = self.memtables.last().and_then(|m| m.tables.get(&table));
        WritePosition {
            applied: self.applied,
            memtable_rows: active.map_or(0, |rows| rows.rows()),
        }
    }

    /// Returns the current values that were written after `position` to the rows that meet
    /// `condition`. The result may have further current values of matching rows.
    ///
    /// # Errors
    ///
    /// Fails like [`scan`](ReadView::scan).
    pub fn rows_since(
        &self,
        position: WritePosition,
        table: &Arc<TableSchema>,
        condition: &Condition,
    ) -> Result<impl Iterator<Item = Result<PointBatch>> + Send + use<>> {
        let request = ScanRequest {
            times: condition.time_bounds(),
            tags: Vec::from_iter(filter_for_condition(table, condition)),
            ..ScanRequest::full_table(table, BATCH_ROWS)
        };
        let batches = self.since(position, table.id).scan_by_time(&request)?;

        let table = table.clone();
        let condition = condition.clone();
        Ok(batches.filter_map(move |rows| {
            rows.map(|rows| matching_rows(&to_point_batch(&table, &rows), &condition))
                .transpose()
        }))
    }

    /// Returns a view without the sources and rows of `table` that are known to precede `position`.
    fn since(&self, position: WritePosition, table: TableId) -> ReadView {
        let mut view = self.clone();
        if self.may_have_update_since(position, table) {
            return view;
        }

        let is_later = |index: LogIndex| Some(index) > position.applied;
        let files = self.files.get(&table).into_iter().flatten();
        let files: Vec<Arc<FileMeta>> = files.filter(|file| is_later(file.to)).cloned().collect();
        view.files = Arc::new([(table, files.into())].into());

        view.memtables
            .retain(|memtable| memtable.sealed_at.is_none_or(is_later));
        // Unless it has been flushed, the memtable that was active is now the first.
        let first = view.memtables.first().and_then(|m| m.tables.get(&table));
        if let Some(rows) = first.filter(|_| self.flushed <= position.applied) {
            let earlier = rows.positions(0..position.memtable_rows.min(rows.rows()));
            view.skipped_rows = vec![(rows.id(), earlier)];
        }
        view
    }

    /// Returns whether a tombstone after `position` may have set values in earlier rows of `table`.
    fn may_have_update_since(&self, position: WritePosition, table: TableId) -> bool {
        let tombstones = &self.tombstones[..];
        let earlier = tombstones.partition_point(|t| Some(t.index) <= position.applied);
        let mut files = self.files.get(&table).into_iter().flatten();
        updates_of(&tombstones[earlier..], table).next().is_some()
            || files.any(|file| file.deletes_applied > position.applied)
    }
}

/// Returns the rows of `batch` that meet `condition`, or `None` if there are none.
fn matching_rows(batch: &PointBatch, condition: &Condition) -> Option<PointBatch> {
    let times =
        Vec::from_iter((0..batch.series()).map(|series| condition.times(batch.key(series))));
    let is_match = |&row: &usize| times[batch.row_series[row] as usize].contains(batch.times[row]);
    let rows = Vec::from_iter((0..batch.rows()).filter(is_match).map(|row| row as u32));
    (!rows.is_empty()).then(|| batch.take(&rows))
}
