//! Reads saved rows, and finds those that have been changed since by another write or statement.
//!
//! The saved rows are read in the order of series and time, and each batch is compared with the
//! table's rows of its tags and times. Memory is thus bounded, which a hash join would not ensure.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use datafusion::arrow::array::{Array, AsArray, BooleanArray, RecordBatch, UInt32Array};
use datafusion::arrow::compute::kernels::cmp::not_distinct;
use datafusion::arrow::compute::{and, or, take};
use datafusion::arrow::row::{RowConverter, SortField};
use datafusion::common::{DataFusionError, TableReference};
use datafusion::datasource::provider_as_source;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::utils::conjunction;
use datafusion::logical_expr::{Expr, LogicalPlanBuilder, ident, lit};
use futures::TryStreamExt;
use model::schema::TIME_COLUMN;
use model::{Column, DatabaseSchema, TableSchema};

use super::expired::Reach;
use super::layout::{Layout, time_literal, times};
use super::staged::StagedRows;
use crate::Result;
use crate::commands::run::CommandContext;
use crate::scan::table_provider::{ScanKind, ShardedTable};

/// The test whether a saved row is unchanged. Each compared field must have its old or its new value,
/// because a statement may have failed between its writes and its tombstones.
pub(super) struct Comparison<'a> {
    pub session: &'a SessionState,
    pub database: &'a Arc<DatabaseSchema>,
    /// The columns of the saved rows.
    pub layout: &'a Layout<'a>,
    pub fields: Vec<&'a Column>,
    /// Whether a missing row counts as changed.
    pub needs_row: bool,
    pub reach: Reach,
}

/// Returns the plan of the rows of a visible or hidden `table`.
pub(super) fn scan_of(
    database: &Arc<DatabaseSchema>,
    table: &TableSchema,
    kind: ScanKind,
) -> Result<LogicalPlanBuilder> {
    let provider = ShardedTable::new(database.clone(), Arc::new(table.clone()), kind);
    let name = TableReference::bare(table.name.clone());
    let source = provider_as_source(Arc::new(provider));
    Ok(LogicalPlanBuilder::scan(name, source, None)?)
}

impl CommandContext<'_> {
    /// Returns the `saved` rows in the layout of `comparison`, which has the current columns of their
    /// table.
    pub(super) async fn read_saved(
        &self,
        comparison: &Comparison<'_>,
        saved: &TableSchema,
    ) -> Result<StagedRows> {
        let Comparison {
            session, layout, ..
        } = *comparison;
        let mut order = Vec::from_iter(saved.tags().iter().map(|tag| ident(&*tag.name)));
        order.extend((!saved.is_attribute_table).then(|| ident(TIME_COLUMN)));
        let order = Vec::from_iter(order.into_iter().map(|key| key.sort(true, true)));
        let plan = self
            .scan_within(comparison.database, saved, comparison.reach)?
            .sort(order)?
            .project(layout.select_list_of_saved(saved)?)?
            .build()?;

        let rows = self.read_in_layout(session, plan, layout).await?;
        StagedRows::collect(rows, layout, session).await
    }

    /// Returns for each row of `saved` whether it has been changed.
    pub(super) async fn find_changed(
        &self,
        comparison: &Comparison<'_>,
        saved: &RecordBatch,
    ) -> Result<Vec<bool>> {
        let table = comparison.layout.table;
        let current = Layout::with_fields(table, comparison.fields.clone(), Vec::new());
        let plan = self
            .scan_within(comparison.database, table, comparison.reach)?
            .filter(enclosing_filter(comparison.layout, saved))?
            .project(current.select_list())?
            .build()?;

        let mut index = SavedIndex::new(comparison, saved)?;
        let session = comparison.session;
        let mut rows = self.read_in_layout(session, plan, &current).await?;
        while let Some(batch) = rows.try_next().await? {
            index.compare(&current, &batch)?;
        }

        // A row may have expired between the two reads.
        let first = self.first_time(table, comparison.reach);
        let rows = index.is_changed.iter().zip(times(saved));
        Ok(Vec::from_iter(
            rows.map(|(&is_changed, &time)| is_changed && time >= first),
        ))
    }
}

/// Returns a filter on tags and time that all rows of `batch` pass.
fn enclosing_filter(layout: &Layout<'_>, batch: &RecordBatch) -> Expr {
    let mut terms = Vec::new();
    for (tag, values) in layout.tags.iter().zip(&batch.columns()[1..]) {
        let distinct: BTreeSet<&str> = values.as_string_view().iter().flatten().collect();
        let listed = Vec::from_iter(distinct.into_iter().map(lit));
        let is_listed = (!listed.is_empty()).then(|| ident(&*tag.name).in_list(listed, false));
        let is_absent = (values.null_count() > 0).then(|| ident(&*tag.name).is_null());
        terms.extend(is_listed.into_iter().chain(is_absent).reduce(Expr::or));
    }

    let bounds = times(batch).iter().min().zip(times(batch).iter().max());
    if let Some((&first, &last)) = bounds.filter(|_| !layout.table.is_attribute_table) {
        terms.push(ident(TIME_COLUMN).between(time_literal(first), time_literal(last)));
    }
    conjunction(terms).unwrap_or(lit(true))
}

/// One batch of saved rows by key, and the result of their comparison so far.
struct SavedIndex<'a> {
    layout: &'a Layout<'a>,
    saved: &'a RecordBatch,
    converter: RowConverter,
    positions: HashMap<Vec<u8>, u32>,
    is_changed: Vec<bool>,
}

impl<'a> SavedIndex<'a> {
    fn new(
        comparison: &Comparison<'a>,
        saved: &'a RecordBatch,
    ) -> Result<SavedIndex<'a>, DataFusionError> {
        let layout = comparison.layout;
        let keys = &saved.columns()[..layout.key_count()];
        let types = keys.iter().map(|k| SortField::new(k.data_type().clone()));
        let converter = RowConverter::new(types.collect())?;
        let keys = converter.convert_columns(keys)?;
        Ok(SavedIndex {
            layout,
            saved,
            positions: keys.iter().map(|k| k.data().to_vec()).zip(0..).collect(),
            converter,
            is_changed: vec![comparison.needs_row; saved.num_rows()],
        })
    }

    /// Compares the saved rows that `batch` has. It has the compared fields, in the layout `current`.
    fn compare(
        &mut self,
        current: &Layout<'_>,
        batch: &RecordBatch,
    ) -> Result<(), DataFusionError> {
        let keys = &batch.columns()[..current.key_count()];
        let keys = self.converter.convert_columns(keys)?;
        let found = keys.iter().zip(0_u32..);
        let found = found.filter_map(|(key, row)| Some((*self.positions.get(key.data())?, row)));
        let (in_saved, in_batch): (Vec<u32>, Vec<u32>) = found.unzip();
        let in_saved = UInt32Array::from(in_saved);
        let in_batch = UInt32Array::from(in_batch);

        let mut is_same = BooleanArray::from(vec![true; in_saved.len()]);
        for field in &current.fields {
            let values = take(current.old_values(batch, field.id), &in_batch, None)?;
            let old = self.layout.old_values(self.saved, field.id);
            let mut is_known = not_distinct(&values, &take(old, &in_saved, None)?)?;
            if let Some(new) = self.layout.new_values(self.saved, field.id) {
                let is_new = not_distinct(&values, &take(new, &in_saved, None)?)?;
                is_known = or(&is_known, &is_new)?;
            }
            // A resale has replaced the time that the statement has set.
            if let Some(resold) = self.layout.resold_rows(self.saved, field.id)? {
                let is_resold = take(&resold, &in_saved, None)?;
                is_known = or(&is_known, is_resold.as_boolean())?;
            }
            is_same = and(&is_same, &is_known)?;
        }

        for (&row, is_same) in in_saved.values().iter().zip(is_same.values()) {
            self.is_changed[row as usize] = !is_same;
        }
        Ok(())
    }
}
