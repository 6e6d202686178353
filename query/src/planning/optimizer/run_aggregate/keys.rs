//! Evaluates the group keys of a batch and finds the runs over which all of them are constant.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::buffer::BooleanBuffer;
use datafusion::arrow::compute::kernels::cmp::distinct;
use datafusion::common::{Result, ScalarValue};
use datafusion::physical_expr::expressions::Literal;
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use sql::functions::time_bucket::compute_buckets;
use storage::merge::string_changes;

/// Evaluates `key` if it is a `date_bin` with buckets of a fixed width, without a division per row.
pub(super) fn evaluate_date_bin(
    key: &Arc<dyn PhysicalExpr>,
    batch: &RecordBatch,
) -> Option<ArrayRef> {
    let call = key
        .downcast_ref::<ScalarFunctionExpr>()
        .filter(|call| call.name() == "date_bin")?;
    let constant = |index: usize| Some(call.args().get(index)?.downcast_ref::<Literal>()?.value());
    let ScalarValue::IntervalMonthDayNano(Some(width)) = constant(0)? else {
        return None;
    };
    let origin = match constant(2) {
        Some(ScalarValue::TimestampNanosecond(Some(origin), _)) => *origin,
        _ if call.args().len() == 2 => 0,
        _ => return None,
    };
    // An error is reported when the caller evaluates the whole key instead.
    let times = call.args()[1].evaluate(batch).ok()?;
    let buckets = compute_buckets(*width, origin, &times.into_array(batch.num_rows()).ok()?)?;
    (buckets.data_type() == call.return_type()).then_some(buckets)
}

/// Returns the first row of each run, followed by the number of rows. There must be a key and a
/// row.
///
/// If most runs have a single row, every row is returned as a run, which is cheaper to process.
pub(super) fn run_bounds(keys: &[ArrayRef]) -> Result<Vec<u32>> {
    let rows = keys[0].len();
    if rows == 1 {
        return Ok(vec![0, 1]);
    }

    // Bit `i` is set if row `i + 1` starts a run.
    let mut changes = BooleanBuffer::new_unset(rows - 1);
    for key in keys {
        let key_changes = match key.as_string_view_opt() {
            Some(strings) => string_changes(strings),
            None => distinct(&key.slice(0, rows - 1), &key.slice(1, rows - 1))?
                .values()
                .clone(),
        };
        changes = &changes | &key_changes;
    }

    let count = changes.count_set_bits();
    if 2 * count > rows {
        return Ok((0..=rows as u32).collect());
    }

    let mut bounds = Vec::with_capacity(count + 2);
    bounds.push(0);
    bounds.extend(changes.set_indices_u32().map(|row| row + 1));
    bounds.push(rows as u32);
    Ok(bounds)
}
