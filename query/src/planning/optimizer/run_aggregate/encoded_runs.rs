//! Columns that the scan returns as runs, which is how files and the page cache hold tags.
//!
//! No operator of DataFusion sees these batches: the aggregate reads the scan directly, and expands
//! them before it falls back to the regular algorithm.

use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, BooleanBufferBuilder, Int32RunArray, RecordBatch, UInt32Array,
};
use datafusion::arrow::buffer::BooleanBuffer;
use datafusion::arrow::compute::take;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::Result;
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::{Expr, binary_expr, cast, ident, lit};
use datafusion::physical_expr::expressions::{BinaryExpr, CastExpr, Column, Literal};
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use datafusion::physical_expr_common::physical_expr::is_volatile;
use datafusion::physical_plan::aggregates::AggregateExec;
use model::time::DAY;
use storage::{RunColumns, ScanColumn, ScanRequest};

use crate::scan::time_function::bucket_step;

/// Returns the columns that `aggregate` can receive as runs from the scan of `request`. Those are
/// read only by keys that are constant over a run.
pub(super) fn accepted_runs(aggregate: &AggregateExec, request: &ScanRequest) -> RunColumns {
    let tags = request.table.tags();
    let is_time = |column: &Column| request.projection[column.index()] == ScanColumn::Time;
    let is_tag = |column: &Column| match request.projection[column.index()] {
        ScanColumn::Time => false,
        ScanColumn::Column(id) => tags.iter().any(|tag| tag.id == id),
    };
    let needs_rows = |key: &Arc<dyn PhysicalExpr>| {
        let is_by_tags = !is_volatile(key) && collect_columns(key).iter().all(is_tag);
        !is_by_tags && to_logical(key).as_ref().and_then(bucket_step) != Some(DAY)
    };

    let keys = aggregate.group_expr().input_exprs();
    let mut by_row: Vec<_> = keys.into_iter().filter(needs_rows).collect();
    by_row.extend(aggregate.filter_expr().iter().flatten().cloned());
    for call in aggregate.aggr_expr() {
        by_row.extend(call.expressions());
        by_row.extend(call.order_bys().iter().map(|key| key.expr.clone()));
    }

    let columns: Vec<Column> = by_row.iter().flat_map(collect_columns).collect();
    if columns.iter().any(is_tag) {
        RunColumns::None
    } else if columns.iter().any(is_time) {
        RunColumns::Tags
    } else {
        RunColumns::TagsAndDay
    }
}

/// Returns the logical form of an expression that may be a time bucket.
fn to_logical(expr: &Arc<dyn PhysicalExpr>) -> Option<Expr> {
    let children = expr.children().into_iter().map(to_logical);
    let mut children = children.collect::<Option<Vec<Expr>>>()?;

    if let Some(column) = expr.downcast_ref::<Column>() {
        Some(ident(column.name()))
    } else if let Some(literal) = expr.downcast_ref::<Literal>() {
        Some(lit(literal.value().clone()))
    } else if let Some(conversion) = expr.downcast_ref::<CastExpr>() {
        Some(cast(children.pop()?, conversion.cast_type().clone()))
    } else if let Some(operation) = expr.downcast_ref::<BinaryExpr>() {
        let right = children.pop()?;
        Some(binary_expr(children.pop()?, *operation.op(), right))
    } else {
        let function = expr.downcast_ref::<ScalarFunctionExpr>()?.fun();
        let call = ScalarFunction::new_udf(Arc::new(function.clone()), children);
        Some(Expr::ScalarFunction(call))
    }
}

/// Returns whether `key` reads a column that `batch` has as runs.
pub(super) fn reads_runs(key: &Arc<dyn PhysicalExpr>, batch: &RecordBatch) -> bool {
    let is_encoded = |column: &Column| as_runs(batch.column(column.index())).is_some();
    collect_columns(key).iter().any(is_encoded)
}

/// Returns whether each row of `batch` but the last ends the run of a column.
pub(super) fn encoded_changes(batch: &RecordBatch) -> BooleanBuffer {
    let pairs = batch.num_rows() - 1;
    let mut changes = BooleanBufferBuilder::new(pairs);
    changes.append_n(pairs, false);
    for runs in batch.columns().iter().filter_map(as_runs) {
        let last_rows = runs.run_ends().sliced_values().map(|end| end as usize - 1);
        for row in last_rows.filter(|row| *row < pairs) {
            changes.set_bit(row, true);
        }
    }
    changes.finish()
}

/// Returns the ascending `rows` of `batch`, with `schema`, which has no runs.
pub(super) fn take_rows(
    batch: &RecordBatch,
    rows: &UInt32Array,
    schema: &SchemaRef,
) -> Result<RecordBatch> {
    let take_column = |column: &ArrayRef| {
        let Some(runs) = as_runs(column) else {
            return take(column, rows, None);
        };
        let ends = runs.run_ends().values();
        let mut run = 0;
        let run_of = |row: &u32| {
            while ends[run] as usize <= runs.offset() + *row as usize {
                run += 1;
            }
            run as u32
        };
        let indexes = UInt32Array::from_iter_values(rows.values().iter().map(run_of));
        take(runs.values(), &indexes, None)
    };

    let columns = batch.columns().iter().map(take_column);
    let columns = columns.collect::<Result<Vec<_>, _>>()?;
    Ok(RecordBatch::try_new(schema.clone(), columns)?)
}

/// Returns `batch` with `schema`, which has no runs.
pub(super) fn expand_runs(batch: RecordBatch, schema: &SchemaRef) -> Result<RecordBatch> {
    if !batch
        .columns()
        .iter()
        .any(|column| as_runs(column).is_some())
    {
        return Ok(batch);
    }
    let rows = UInt32Array::from_iter_values(0..batch.num_rows() as u32);
    take_rows(&batch, &rows, schema)
}

fn as_runs(column: &ArrayRef) -> Option<&Int32RunArray> {
    column.as_run_opt()
}
