//! Batches in which some columns are runs, which is how files and the page cache hold tags.
//!
//! No operator or expression of DataFusion sees these columns: the aggregate reads the scan directly,
//! and decodes the rows that it evaluates.

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, NullArray, RecordBatch, UInt32Array,
};
use datafusion::arrow::compute::{FilterBuilder, take};
use datafusion::common::Result;

use super::row_numbers::RowNumbers;

/// The columns of at least one row. Each has the type that the plan declares, or runs of that.
pub(crate) struct RunBatch {
    pub(crate) columns: Vec<ArrayRef>,
    pub(crate) rows: usize,
}

impl RunBatch {
    /// Returns `None` if `batch` is empty.
    pub(super) fn new(batch: RecordBatch) -> Option<RunBatch> {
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

/// Returns the ascending `rows` of `column`, or all its rows, without runs.
pub(super) fn decode(column: &ArrayRef, rows: Option<&UInt32Array>) -> Result<ArrayRef> {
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
