//! Limits for sorts and merges, which retain whole batches. A top-k sort may retain one batch for
//! each of its rows.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use datafusion::arrow::array::{ArrayRef, AsArray, BooleanArray, RecordBatch};
use datafusion::arrow::compute::filter_record_batch;
use datafusion::common::Result;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::execution::memory_pool::MemoryLimit;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use sql::arrays::compact::compact_batch;
use sql::arrays::row_size::{is_view_type, retained_bytes, view_data_bytes};

use super::inspect_exec::{BatchInspector, PartitionExecution, inspect_inputs};
use super::{MAX_BATCH_BYTES, MAX_CHUNK_BYTES, check_row_size, reduced_batch_rows};

/// Number of batches per input that a merge is assumed to hold.
const BATCHES_PER_MERGE_INPUT: usize = 4;
/// Sort input batches up to this size never trigger a retry, however wide their rows are.
const SMALL_BATCH_BYTES: usize = 2 << 20;
/// Neither does an input up to this size, such as a few large states of an aggregate: no batch that
/// is merged from it can be too large.
const SMALL_INPUT_BYTES: usize = MAX_BATCH_BYTES / BATCHES_PER_MERGE_INPUT;

/// Applies the limits if the operator is a sort or merge.
pub(crate) fn limit_operator(operator: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    if operator.is::<SortPreservingMergeExec>() {
        return inspect_inputs(operator, CompactBatches);
    }
    let Some(sort) = operator.downcast_ref::<SortExec>() else {
        return Ok(operator);
    };

    let schema = sort.input().schema();
    let may_share = |key: &Arc<dyn PhysicalExpr>| {
        let data_type = key.data_type(&schema);
        data_type.is_ok_and(|data_type| is_view_type(&data_type) || data_type.is_nested())
    };
    let keys = sort.expr().iter().map(|key| key.expr.clone());
    let keys: Arc<[_]> = keys.filter(may_share).collect();

    let operator = match sort.dynamic_expressions_produced().pop() {
        Some(top_k_filter) => inspect_inputs(operator, TopKPrefilter { top_k_filter })?,
        None => inspect_inputs(operator, SortInputCheck::default())?,
    };
    if keys.is_empty() {
        return Ok(operator);
    }
    inspect_inputs(operator, SortKeyCheck(keys))
}

/// Checks the size of the keys, which a sort copies even if their rows share a string.
#[derive(Debug)]
struct SortKeyCheck(Arc<[Arc<dyn PhysicalExpr>]>);

impl BatchInspector for SortKeyCheck {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        let keys = self.0.clone();
        let batch_rows = execution.batch_rows();
        execution.execute_with(move |batch| {
            let mut bytes = 0;
            for key in keys.iter() {
                bytes += view_data_bytes(&key.evaluate(&batch)?.into_array(batch.num_rows())?);
            }
            if bytes > MAX_CHUNK_BYTES {
                // The weight makes the limit of a batch apply to a chunk.
                let weighted = bytes / batch.num_rows() * (MAX_BATCH_BYTES / MAX_CHUNK_BYTES);
                check_row_size(weighted.min(MAX_BATCH_BYTES), batch_rows)?;
            }
            Ok(vec![batch])
        })
    }
}

/// Compacts batches that will be retained, and accounted for, with their entire string buffers.
#[derive(Debug)]
struct CompactBatches;

impl BatchInspector for CompactBatches {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        execution.execute_with(|batch| Ok(vec![compact_batch(batch)]))
    }
}

/// Compacts the input of a full sort, and checks that several batches of such rows can be merged at
/// once.
#[derive(Debug, Default)]
struct SortInputCheck {
    /// The size of the input of all partitions so far.
    input_bytes: Arc<AtomicUsize>,
}

impl BatchInspector for SortInputCheck {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        let query_ctx = execution.query_ctx.clone();
        let batch_rows = execution.batch_rows();
        let input_bytes = self.input_bytes.clone();
        // The merged batches must also fit beside the input.
        let small_input_bytes = match execution.context.memory_pool().memory_limit() {
            MemoryLimit::Finite(limit) => SMALL_INPUT_BYTES.min(limit / 16),
            _ => SMALL_INPUT_BYTES,
        };
        execution.execute_with(move |batch| {
            let batch = compact_batch(batch);
            let bytes = retained_bytes(&batch);
            let total_bytes = input_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
            let row_bytes = BATCHES_PER_MERGE_INPUT * bytes / batch.num_rows().max(1);
            let has_returned_rows = query_ctx.stats.rows_returned.load(Ordering::Relaxed) > 0;
            if bytes > SMALL_BATCH_BYTES
                && total_bytes > small_input_bytes
                && !has_returned_rows
                && reduced_batch_rows(row_bytes as u64, batch_rows).is_some()
            {
                check_row_size(row_bytes, batch_rows)?;
            }
            Ok(vec![batch])
        })
    }
}

/// Reduces the input of a top-k sort to the rows that it may keep, since it retains their batches.
#[derive(Debug)]
struct TopKPrefilter {
    /// The sort's dynamic filter, which selects rows that beat the current top k.
    top_k_filter: Arc<dyn PhysicalExpr>,
}

impl BatchInspector for TopKPrefilter {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        let top_k_filter = self.top_k_filter.clone();
        execution.execute_with(move |batch| Ok(vec![top_k_candidates(&batch, &top_k_filter)?]))
    }

    /// The sort creates a new dynamic filter when it is reset.
    fn reset(&self) -> Option<Arc<dyn BatchInspector>> {
        Some(Arc::new(CompactBatches))
    }
}

/// Returns the rows that pass the top-k filter, plus the last row, from which the sort detects that
/// no better rows will follow.
fn top_k_candidates(
    batch: &RecordBatch,
    top_k_filter: &Arc<dyn PhysicalExpr>,
) -> Result<RecordBatch> {
    let has_string_buffers = |column: &ArrayRef| {
        column
            .as_string_view_opt()
            .is_some_and(|strings| !strings.data_buffers().is_empty())
    };
    if !batch.columns().iter().any(has_string_buffers) {
        return Ok(batch.clone());
    }
    let passes = top_k_filter.evaluate(batch)?.into_array(batch.num_rows())?;
    let mask = passes
        .as_boolean()
        .iter()
        .enumerate()
        .map(|(row, is_better)| is_better == Some(true) || row + 1 == batch.num_rows());
    Ok(compact_batch(filter_record_batch(
        batch,
        &mask.collect::<BooleanArray>(),
    )?))
}
