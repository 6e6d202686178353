//! Stores the new values of an `UPDATE`, or the saved values of an undo.
//!
//! Values are written as rows, so that views, replications and subscribers follow them, and only a
//! NULL needs a tombstone. Applying the same rows again changes nothing.

use std::mem::take;

use cluster::{RowChange, StatementStart, WritePositions};
use datafusion::arrow::array::{Array, ArrayRef, AsArray, BooleanArray, RecordBatch};
use datafusion::arrow::compute::{filter_record_batch, is_not_null, or};
use datafusion::arrow::datatypes::Int64Type;
use datafusion::common::DataFusionError;
use futures::TryStreamExt;
use model::schema::{Alteration, ColumnChange};
use model::{Column, ColumnId, PointBatch, TableSchema};
use sql::arrays::row_size::retained_bytes;

use super::expired::Reach;
use super::layout::{Layout, times};
use super::patches::{PatchValues, Patches};
use super::staged::StagedRows;
use crate::Result;
use crate::commands::run::CommandContext;
use crate::error::Error;
use crate::execution::side_effects::Progress;

/// Size of the rows from which they are written. Each write waits for a disk sync.
const WRITE_BYTES: usize = 2 << 20;

/// The values that are stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// The new values of the assigned fields.
    Update,
    /// The old values of the assigned fields.
    UndoUpdate,
    /// The old values of all fields.
    UndoDelete,
}

impl Step {
    /// Returns the values of `field` before and after the step.
    fn values<'b>(
        self,
        layout: &Layout<'_>,
        batch: &'b RecordBatch,
        field: ColumnId,
    ) -> (&'b ArrayRef, &'b ArrayRef) {
        let old = layout.old_values(batch, field);
        let new = layout.new_values(batch, field).unwrap_or(old);
        match self {
            Step::Update => (old, new),
            Step::UndoUpdate | Step::UndoDelete => (new, old),
        }
    }

    /// Returns the rows to write for `batch`.
    fn rows(
        self,
        layout: &Layout<'_>,
        batch: &RecordBatch,
    ) -> Result<RecordBatch, DataFusionError> {
        let after = |field: &&Column| (field.id, self.values(layout, batch, field.id).1.clone());
        if self == Step::UndoDelete {
            return layout.with_values(batch, layout.fields.iter().map(after).collect());
        }

        let values = Vec::from_iter(layout.assigned.iter().map(after));
        if layout.table.is_attribute_table {
            return layout.with_values(batch, values);
        }

        let mut has_value = BooleanArray::from(vec![false; batch.num_rows()]);
        for (_, array) in &values {
            has_value = or(&has_value, &is_not_null(array.as_ref())?)?;
        }
        let rows = layout.with_values(batch, values)?;
        Ok(filter_record_batch(&rows, &has_value)?)
    }

    /// Returns the rows of `batch` with the values that the step replaces. A deleted row has none.
    fn earlier_rows(
        self,
        layout: &Layout<'_>,
        batch: &RecordBatch,
    ) -> Result<RecordBatch, DataFusionError> {
        let before = |field: &&Column| (field.id, self.values(layout, batch, field.id).0.clone());
        let rows = layout.with_values(batch, layout.assigned.iter().map(before).collect())?;
        Ok(match self {
            Step::Update | Step::UndoUpdate => rows,
            Step::UndoDelete => rows.slice(0, 0),
        })
    }

    /// Adds the values of `batch` that its [`rows`](Self::rows) cannot store to `patches`.
    fn add_patches(
        self,
        layout: &Layout<'_>,
        batch: &RecordBatch,
        patches: &mut Patches,
    ) -> Result<(), DataFusionError> {
        if self != Step::UndoDelete && !layout.table.is_attribute_table {
            let fields = layout.assigned.iter();
            let fields = Vec::from_iter(fields.map(|f| (f.id, self.values(layout, batch, f.id))));
            patches.add(layout, batch, |row| -> PatchValues {
                let fields = fields.iter();
                let cleared =
                    fields.filter(|(_, (from, to))| to.is_null(row) && from.is_valid(row));
                cleared.map(|(id, _)| (*id, None)).collect()
            });
        } else if self == Step::UndoUpdate {
            // Only a time that the statement has set returns. Where the undo changes the customer, the
            // leader's time stays, because it hides the rows of the customer in between.
            let mut fields = Vec::new();
            for pair in layout.table.since_columns() {
                if layout.is_assigned(pair.since) {
                    let old = layout
                        .old_values(batch, pair.since)
                        .as_primitive::<Int64Type>();
                    fields.push((pair.since, old, layout.resold_rows(batch, pair.since)?));
                }
            }
            patches.add(layout, batch, |row| -> PatchValues {
                let mut values = PatchValues::new();
                for (id, old, resold) in &fields {
                    if resold.as_ref().is_none_or(|resold| !resold.value(row)) {
                        values.push((*id, old.is_valid(row).then(|| old.value(row))));
                    }
                }
                values
            });
        }
        Ok(())
    }
}

/// Writes rows to a visible or hidden table, without the checks for new readings.
pub(super) struct RowWriter<'a> {
    context: &'a CommandContext<'a>,
    table: &'a TableSchema,
    start: &'a StatementStart,
    reach: Reach,
    /// The assigned fields and the positions from before they were read, if other writes may change
    /// the rows meanwhile.
    change: Option<(Vec<ColumnId>, &'a WritePositions)>,
    pending: Vec<PointBatch>,
    /// The values that `pending` replaces.
    replaced: Vec<PointBatch>,
    pending_bytes: usize,
    /// Number of rows whose write was acknowledged.
    written: u64,
}

impl<'a> RowWriter<'a> {
    pub(super) fn new(
        context: &'a CommandContext<'a>,
        table: &'a TableSchema,
        start: &'a StatementStart,
    ) -> RowWriter<'a> {
        RowWriter {
            context,
            table,
            start,
            reach: Reach::Visible,
            change: None,
            pending: Vec::new(),
            replaced: Vec::new(),
            pending_bytes: 0,
            written: 0,
        }
    }

    /// Adds those `rows` that have not expired since they were read. They have the time, all tags
    /// and some fields of the table.
    pub(super) async fn push(&mut self, rows: &RecordBatch) -> Result<()> {
        let first = self.context.first_time(self.table, self.reach);
        let is_live = Vec::from_iter(times(rows).iter().map(|&time| time >= first));
        let rows = filter_record_batch(rows, &BooleanArray::from(is_live));
        let rows = rows.map_err(DataFusionError::from)?;
        if rows.num_rows() > 0 {
            self.pending_bytes += retained_bytes(&rows);
            self.pending
                .push(storage::to_point_batch(self.table, &rows));
        }

        if self.pending_bytes >= WRITE_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    /// Returns once all rows are durable and visible.
    pub(super) async fn flush(&mut self) -> Result<()> {
        self.pending_bytes = 0;
        let batches = take(&mut self.pending);
        let before = take(&mut self.replaced);
        if !batches.is_empty() {
            let service = self.context.cluster.row_service();
            let change = self.change.as_ref().map(|(fields, positions)| RowChange {
                fields,
                before,
                positions,
            });
            let writing = service.write_change(batches, change, self.start);
            self.written += Box::pin(writing).await?;
        }
        Ok(())
    }
}

/// The moment before a statement reads the rows that it changes.
pub(super) struct ChangeStart {
    pub statement: StatementStart,
    positions: WritePositions,
}

impl CommandContext<'_> {
    pub(super) async fn start_change(&self, table: &TableSchema) -> ChangeStart {
        let service = self.cluster.delete_service();
        ChangeStart {
            statement: self.start_copying(table),
            positions: service.write_positions(table.id).await,
        }
    }

    /// Performs `step` for `rows`, and returns whether a field has become NULL through a tombstone.
    /// The statement is not retried afterwards.
    pub(super) async fn apply_step(
        &self,
        step: Step,
        layout: &Layout<'_>,
        rows: &StagedRows,
        start: &ChangeStart,
    ) -> Result<bool> {
        let table = layout.table;
        let mut writer = RowWriter::new(self, table, &start.statement);
        let fields = layout.assigned.iter().map(|field| field.id).collect();
        writer.change = Some((fields, &start.positions));
        if step != Step::Update {
            writer.reach = Reach::of_undo(table);
        }
        let mut patches = Patches::default();
        let mut batches = rows.read()?;
        while let Some(batch) = batches.try_next().await? {
            self.side_effects.set(Progress::Rows(writer.written));
            step.add_patches(layout, &batch, &mut patches)?;
            let earlier = step.earlier_rows(layout, &batch)?;
            if earlier.num_rows() > 0 {
                writer.pending_bytes += retained_bytes(&earlier);
                writer
                    .replaced
                    .push(storage::to_point_batch(table, &earlier));
            }
            writer.push(&step.rows(layout, &batch)?).await?;
        }
        writer.flush().await?;
        self.side_effects.set(Progress::Rows(writer.written));

        let cleared = patches.cleared_fields().into_iter();
        let cleared = Vec::from_iter(cleared.map(|field| (field, Alteration::RecordClearing)));
        self.record_in_schema(table, &cleared).await?;
        self.send_updates(table, writer.reach, patches.into_updates(table))
            .await?;
        Ok(!cleared.is_empty())
    }

    /// Commits what the schema of `table` must know before values are stored: a NULL, and an integer
    /// that widening would round.
    pub(super) async fn record_in_schema(
        &self,
        table: &TableSchema,
        alterations: &[(ColumnId, Alteration)],
    ) -> Result<()> {
        if alterations.is_empty() {
            return Ok(());
        }
        let catalog = self.cluster.catalog();
        let (database, _) = catalog.table(table.id).ok_or_else(|| altered(table))?;
        let mut changes = Vec::new();
        for (field, alteration) in alterations {
            changes.extend(table.column_by_id(*field).map(|field| ColumnChange {
                table: table.name.clone(),
                column: field.name.clone(),
                alteration: alteration.clone(),
            }));
        }
        let service = self.cluster.catalog_service();
        service.alter_columns(&database.name, &changes).await?;

        // A write may have widened a column first.
        let catalog = self.cluster.catalog();
        let is_recorded = |(field, alteration): &(ColumnId, Alteration)| {
            let current = catalog.table(table.id);
            let column = current.and_then(|(_, current)| current.column_by_id(*field));
            let pair = column.zip(table.column_by_id(*field));
            pair.is_some_and(|(now, then)| now.kind == then.kind && !now.can_alter(alteration))
        };
        if alterations.iter().all(is_recorded) {
            Ok(())
        } else {
            Err(altered(table))
        }
    }
}

/// Returns the error that restarts a statement, unless it has changed rows.
pub(super) fn altered(table: &TableSchema) -> Error {
    Error::StaleSchema {
        message: format!("table {} was altered during the statement", table.name),
    }
}
