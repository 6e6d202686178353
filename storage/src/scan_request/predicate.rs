//! Conditions on rows that the caller of a scan supplies as callbacks.

use std::fmt::Debug;
use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, RecordBatch};
use arrow::buffer::BooleanBuffer;
use arrow::compute::filter_record_batch;
use arrow_util::batch_size::compact_batch;

use super::ScanColumn;
use crate::Result;

/// A condition that a scan evaluates before it reads the other columns of a row.
///
/// It receives only the final values of rows that pass all earlier predicates and the filters on tags
/// and on the time. A row may be evaluated more than once.
pub trait RowPredicate: Debug + Send + Sync {
    /// Returns the columns that it reads, each once. They need not be projected.
    fn columns(&self) -> Vec<ScanColumn>;

    /// Returns whether each of `rows` rows passes. A column of strings may be given as
    /// [runs](super::RunColumns).
    ///
    /// # Errors
    ///
    /// [`Error::Predicate`](crate::Error::Predicate), which ends the scan.
    fn evaluate(&self, columns: Vec<ArrayRef>, rows: usize) -> Result<BooleanBuffer>;

    /// Returns `false` while all rows pass. A predicate that is inactive at first may only save work,
    /// because rows that were read earlier stay in the result.
    fn is_active(&self) -> bool {
        true
    }
}

/// Returns the `output` columns of those rows of `batch` that pass all `predicates`. The batch has
/// `columns`, which include those of the predicates.
pub fn apply_predicates(
    predicates: &[Arc<dyn RowPredicate>],
    mut batch: RecordBatch,
    columns: &[ScanColumn],
    output: &[ScanColumn],
) -> Result<RecordBatch> {
    let index_of = |wanted: &ScanColumn| {
        let index = columns.iter().position(|column| column == wanted);
        index.expect("the batch has the column")
    };
    for predicate in predicates {
        if batch.num_rows() > 0 && predicate.is_active() {
            let operands = predicate.columns();
            let operands = operands.iter().map(|c| batch.column(index_of(c)).clone());
            let passes = predicate.evaluate(operands.collect(), batch.num_rows())?;
            batch = filter_record_batch(&batch, &BooleanArray::new(passes, None))
                .expect("each row has one result");
        }
    }

    let batch = batch.project(&Vec::from_iter(output.iter().map(index_of)));
    Ok(compact_batch(batch.expect("the indexes are in range")))
}
