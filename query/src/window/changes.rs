//! Finds the runs of consecutive rows with equal keys. Keys are equal if a sort treats them so.

use std::iter::once;
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch, make_comparator};
use datafusion::arrow::buffer::BooleanBuffer;
use datafusion::arrow::compute::SortOptions;
use datafusion::arrow::compute::kernels::cmp::distinct;
use datafusion::common::Result;
use datafusion::physical_expr::PhysicalExpr;
use storage::merge::string_changes;

/// Returns the value of each key in each row.
pub(crate) fn evaluate_keys(
    keys: &[Arc<dyn PhysicalExpr>],
    batch: &RecordBatch,
) -> Result<Vec<ArrayRef>> {
    keys.iter()
        .map(|key| key.evaluate(batch)?.into_array(batch.num_rows()))
        .collect()
}

/// Returns the first row of each run. There must be a row.
pub(crate) fn run_starts(keys: &[ArrayRef], rows: usize) -> Result<Vec<usize>> {
    debug_assert!(rows > 0 && keys.iter().all(|key| key.len() == rows));
    let mut changes = BooleanBuffer::new_unset(rows - 1);
    for key in keys {
        changes = &changes | &find_changes(key)?;
    }
    let later = changes.set_indices().map(|row| row + 1);
    Ok(once(0).chain(later).collect())
}

/// Returns whether each row but the last differs from the next.
fn find_changes(key: &ArrayRef) -> Result<BooleanBuffer> {
    if let Some(strings) = key.as_string_view_opt() {
        return Ok(string_changes(strings));
    }
    let pairs = key.len() - 1;
    if key.data_type().is_nested() {
        let compare = make_comparator(key, key, SortOptions::default())?;
        return Ok(BooleanBuffer::collect_bool(pairs, |row| {
            compare(row, row + 1).is_ne()
        }));
    }
    let changes = distinct(&key.slice(0, pairs), &key.slice(1, pairs))?;
    Ok(changes.into_parts().0)
}
