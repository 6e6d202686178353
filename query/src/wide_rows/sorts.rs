//! Sorts and merges, which keep whole batches: a sort with a limit one for each of its rows.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use datafusion::arrow::array::{ArrayRef, AsArray, BooleanArray, RecordBatch};
use datafusion::arrow::compute::filter_record_batch;
use datafusion::common::Result;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;

use super::bytes::bytes_held;
use super::watched::{Run, Watch, with_inputs};
use super::{fewer_rows, fits, trimmed};

/// So many batches of each of its inputs are counted for a merge.
const MERGED_COPIES: usize = 4;
/// Bytes of a batch in a sort that are not worth beginning anew for, however wide its rows are.
const FEW_SORTED_BYTES: usize = 2 << 20;

/// The step, bounded if it is one of these.
pub(super) fn bounded(step: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    match step.downcast_ref::<SortExec>().map(|sort| sort.dynamic_expressions_produced().pop()) {
        Some(Some(better)) => with_inputs(step, Best { better }),
        Some(None) => with_inputs(step, Sorted),
        None if step.is::<SortPreservingMergeExec>() => with_inputs(step, Trimmed),
        None => Ok(step),
    }
}

/// Batches of which each is kept, and counted with all texts of its buffers.
#[derive(Debug)]
struct Trimmed;

impl Watch for Trimmed {
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream> {
        run.passed(|batch| Ok(vec![trimmed(batch)]))
    }
}

/// The same, and several batches of as many rows are merged at once.
#[derive(Debug)]
struct Sorted;

impl Watch for Sorted {
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream> {
        let (scope, batch_rows) = (run.scope.clone(), run.batch_rows());
        run.passed(move |batch| {
            let batch = trimmed(batch);
            let bytes = bytes_held(&batch);
            let row_bytes = MERGED_COPIES * bytes / batch.num_rows().max(1);
            let has_begun = scope.figures.rows_answered.load(Ordering::Relaxed) > 0;
            if bytes > FEW_SORTED_BYTES && !has_begun && fewer_rows(row_bytes as u64, batch_rows).is_some() {
                fits(row_bytes, batch_rows)?;
            }
            Ok(vec![batch])
        })
    }
}

/// Rows of which the best are kept, with their batches.
#[derive(Debug)]
struct Best {
    /// Says which are better than those so far.
    better: Arc<dyn PhysicalExpr>,
}

impl Watch for Best {
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream> {
        let better = self.better.clone();
        run.passed(move |batch| Ok(vec![candidates(&batch, &better)?]))
    }

    /// The sort has another filter from now on.
    fn anew(&self) -> Option<Arc<dyn Watch>> {
        Some(Arc::new(Trimmed))
    }
}

/// The rows that a sort with a limit may still keep, by its own filter; and the last, by which it sees that no better ones will come.
fn candidates(batch: &RecordBatch, better: &Arc<dyn PhysicalExpr>) -> Result<RecordBatch> {
    let has_texts = |column: &ArrayRef| column.as_string_view_opt().is_some_and(|texts| !texts.data_buffers().is_empty());
    if !batch.columns().iter().any(has_texts) {
        return Ok(batch.clone());
    }
    let better = better.evaluate(batch)?.into_array(batch.num_rows())?;
    let wanted = better.as_boolean().iter().enumerate().map(|(row, is_better)| is_better == Some(true) || row + 1 == batch.num_rows());
    Ok(trimmed(filter_record_batch(batch, &wanted.collect::<BooleanArray>())?))
}
