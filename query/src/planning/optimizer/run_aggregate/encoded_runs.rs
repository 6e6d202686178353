//! Batches in which some columns are runs, which is how files and the page cache hold tags.
//!
//! No operator or expression of DataFusion sees these columns: the aggregate reads the scan directly,
//! and decodes the rows that it evaluates.

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, NullArray, RecordBatch, UInt32Array,
};
use datafusion::arrow::buffer::BooleanBuffer;
use datafusion::arrow::compute::{FilterBuilder, take};
use datafusion::common::Result;

use super::classes::find_changes;
use super::row_numbers::{RowNumbers, encoded_bounds};

/// The columns of at least one row. Each has the type that the plan declares, or runs of that.
pub(crate) struct RunBatch {
    pub(crate) columns: Vec<ArrayRef>,
    pub(crate) rows: usize,
}

impl RunBatch {
    /// Returns `None` if `batch` is empty.
    pub(crate) fn new(batch: RecordBatch) -> Option<RunBatch> {
        let (_, columns, rows) = batch.into_parts();
        (rows > 0).then_some(RunBatch { columns, rows })
    }

    /// Returns the rows that pass `mask`, if any. Only the `kept` columns remain readable.
    pub(super) fn filter(
        mut self,
        mask: &BooleanArray,
        kept: &BTreeSet<usize>,
    ) -> Result<Option<RunBatch>> {
        let rows = mask.true_count();
        if rows == 0 || rows == self.rows {
            return Ok((rows > 0).then_some(self));
        }

        let mut predicate = FilterBuilder::new(mask);
        if kept.len() > 1 {
            predicate = predicate.optimize();
        }
        let predicate = predicate.build();
        for (index, column) in self.columns.iter_mut().enumerate() {
            *column = if kept.contains(&index) {
                predicate.filter(column)?
            } else {
                Arc::new(NullArray::new(rows))
            };
        }
        Ok(Some(RunBatch { rows, ..self }))
    }
}

/// Returns the first row of each run of `column`, followed by the number of rows, and the values of the
/// runs.
pub(crate) fn split_into_runs(column: &ArrayRef) -> Result<(Vec<u32>, ArrayRef)> {
    match column.as_run_opt() {
        Some(runs) => Ok((encoded_bounds(runs), runs.values_slice())),
        None => split_at_changes(column, &find_changes(column)?),
    }
}

/// Like [`split_into_runs`], given the [changes](find_changes) of a column without runs.
pub(super) fn split_at_changes(
    column: &ArrayRef,
    changes: &BooleanBuffer,
) -> Result<(Vec<u32>, ArrayRef)> {
    let mut bounds = vec![0];
    bounds.extend(changes.set_indices_u32().map(|row| row + 1));
    let values = take(column, &UInt32Array::from(bounds.clone()), None)?;
    bounds.push(column.len() as u32);
    Ok((bounds, values))
}

/// Returns the ascending `rows` of `column`, or all its rows, without runs.
pub(crate) fn decode(column: &ArrayRef, rows: Option<&UInt32Array>) -> Result<ArrayRef> {
    let Some(runs) = column.as_run_opt() else {
        return Ok(match rows {
            Some(rows) if rows.len() < column.len() => take(column, rows, None)?,
            _ => column.clone(),
        });
    };

    let numbers = RowNumbers::of_encoded(runs);
    let indexes = match rows {
        Some(rows) => numbers.at(rows.values()),
        None => numbers.by_row().into_owned(),
    };
    let indexes = UInt32Array::from(indexes);
    Ok(take(&runs.values_slice(), &indexes, None)?)
}
