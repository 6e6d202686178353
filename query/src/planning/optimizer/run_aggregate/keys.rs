//! Evaluates the group keys of a batch and finds the runs over which all of them are constant.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch, UInt32Array};
use datafusion::arrow::buffer::BooleanBuffer;
use datafusion::arrow::compute::kernels::cmp::distinct;
use datafusion::arrow::compute::take;
use datafusion::arrow::datatypes::{DataType, IntervalMonthDayNano, SchemaRef};
use datafusion::common::{Result, ScalarValue};
use datafusion::physical_expr::expressions::Literal;
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use sql::functions::time_bucket::compute_buckets;
use storage::merge::string_changes;

use super::encoded_runs::{encoded_changes, reads_runs, take_rows};
use crate::scan::pruning::is_utc;
use crate::scan::time_function::truncation_width;

/// The runs of a batch, and their keys.
pub(super) struct RunKeys {
    /// The first row of each run, followed by the number of rows.
    pub(super) bounds: Vec<u32>,
    /// For each key, its value in each run.
    pub(super) keys: Vec<ArrayRef>,
}

impl RunKeys {
    /// Finds the runs of `batch`, which must have a row. `schema` is that of the plan.
    ///
    /// A key over columns that arrive as runs is evaluated once per run, and any other for each row.
    pub(super) fn new(
        expressions: &[(Arc<dyn PhysicalExpr>, String)],
        batch: &RecordBatch,
        schema: &SchemaRef,
    ) -> Result<RunKeys> {
        let rows = batch.num_rows();
        let mut changes = encoded_changes(batch);
        let mut by_row: Vec<Option<ArrayRef>> = Vec::new();
        for (key, _) in expressions {
            let values = (!reads_runs(key, batch)).then(|| evaluate(key, batch));
            let values = values.transpose()?;
            if let Some(values) = &values {
                changes = &changes | &find_changes(values)?;
            }
            by_row.push(values);
        }

        let bounds = run_bounds(&changes);
        let starts = UInt32Array::from(bounds[..bounds.len() - 1].to_vec());
        let mut first_rows: Option<RecordBatch> = None;
        let mut keys = Vec::with_capacity(by_row.len());
        for ((key, _), values) in expressions.iter().zip(by_row) {
            keys.push(match (values, &first_rows) {
                (Some(values), _) if starts.len() == rows => values,
                (Some(values), _) => take(&values, &starts, None)?,
                (None, Some(first_rows)) => evaluate(key, first_rows)?,
                (None, None) => {
                    evaluate(key, first_rows.insert(take_rows(batch, &starts, schema)?))?
                }
            });
        }
        Ok(RunKeys { bounds, keys })
    }
}

fn evaluate(key: &Arc<dyn PhysicalExpr>, batch: &RecordBatch) -> Result<ArrayRef> {
    match evaluate_fixed_buckets(key, batch) {
        Some(buckets) => Ok(buckets),
        None => key.evaluate(batch)?.into_array(batch.num_rows()),
    }
}

/// Evaluates `key` if it has time buckets of a fixed width, without a division per row.
fn evaluate_fixed_buckets(key: &Arc<dyn PhysicalExpr>, batch: &RecordBatch) -> Option<ArrayRef> {
    let call = key.downcast_ref::<ScalarFunctionExpr>()?;
    let constant = |index: usize| Some(call.args().get(index)?.downcast_ref::<Literal>()?.value());
    let width = match (call.name(), constant(0)?, call.return_type()) {
        ("date_bin", ScalarValue::IntervalMonthDayNano(width), _) => (*width)?,
        ("date_trunc", unit, DataType::Timestamp(_, zone))
            if zone.as_deref().is_none_or(is_utc) =>
        {
            // Weeks do not start on the day of the epoch.
            let (months, days, nanoseconds) = truncation_width(unit.try_as_str()??)?;
            (days <= 1).then(|| IntervalMonthDayNano::new(months, days, nanoseconds))?
        }
        _ => return None,
    };
    let origin = match constant(2) {
        Some(ScalarValue::TimestampNanosecond(Some(origin), _)) => *origin,
        _ if call.args().len() == 2 => 0,
        _ => return None,
    };

    // An error is reported when the caller evaluates the whole key instead.
    let times = call.args()[1].evaluate(batch).ok()?;
    let buckets = compute_buckets(width, origin, &times.into_array(batch.num_rows()).ok()?)?;
    (buckets.data_type() == call.return_type()).then_some(buckets)
}

/// Returns whether each row but the last differs from the next.
pub(super) fn find_changes(key: &ArrayRef) -> Result<BooleanBuffer> {
    if let Some(strings) = key.as_string_view_opt() {
        return Ok(string_changes(strings));
    }
    let pairs = key.len() - 1;
    let changes = distinct(&key.slice(0, pairs), &key.slice(1, pairs))?;
    Ok(changes.into_parts().0)
}

/// Returns the first row of each run, followed by the number of rows. Bit `i` of `changes` is set
/// if row `i + 1` starts a run.
///
/// If most runs have a single row, every row is returned as a run, which is cheaper to process.
fn run_bounds(changes: &BooleanBuffer) -> Vec<u32> {
    let rows = changes.len() + 1;
    let count = changes.count_set_bits();
    if 2 * count > rows {
        return (0..=rows as u32).collect();
    }

    let mut bounds = Vec::with_capacity(count + 2);
    bounds.push(0);
    bounds.extend(changes.set_indices_u32().map(|row| row + 1));
    bounds.push(rows as u32);
    bounds
}
