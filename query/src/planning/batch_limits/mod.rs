//! Limits on batch size in bytes, so that repeating one large value cannot exhaust memory.
//!
//! DataFusion sizes batches by row count only. A 160 kB list joined with 8,192 rows makes a batch
//! of over a gigabyte that the memory pool never sees. [`apply_batch_limits`] checks constants and
//! the inputs of operators that repeat rows: joins, `UNNEST` and window functions. If a batch could
//! become too large, the query fails with [`Error::RowTooWide`] and is retried with a smaller batch
//! size, provided that it has not returned any rows yet.
//!
//! Numbers, timestamps and stored strings never trigger this. Repeated string views share their
//! data, and aggregates, which may copy them, receive few such rows at a time.
//!
//! | Module | Contents |
//! |---|---|
//! | `inspect_exec` | The wrapper that intercepts batches between two operators |
//! | `repartition`, `joins`, `aggregates`, `sorts` | The checks for each kind of operator |
//! | `coalescing` | Memory checks while an operator collects small batches into one |
//! | `spills` | Checks of the shared strings that a spill would copy |
//!
//! Size estimates and batch compaction are in `arrow_util`; checks between expressions are in
//! `functions::call_budget`.

mod aggregates;
mod coalescing;
pub(crate) mod inspect_exec;
mod joins;
mod repartition;
mod sorts;
mod spills;

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, RecordBatch};
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Literal;
use datafusion::physical_plan::ExecutionPlan;
use sql::arrays::row_size::{CopySize, is_copied_type, view_data_bytes};
use sql::runtime::accounting::MemoryAccount;
use sql::walk::WalkTree;

use self::inspect_exec::{BatchInspector, PartitionExecution, inspect_output};
use super::local_operators::rewrite_local_operators;
use crate::error::Error;
use crate::window::WindowExec;

/// Maximum size of a batch between two operators.
const MAX_BATCH_BYTES: usize = 128 << 20;
/// Target batch size when a query is retried. It is well below the maximum, because later rows may
/// be wider.
const TARGET_BATCH_BYTES: usize = 16 << 20;
/// Maximum size of the rows that are serialized or copied at once.
const MAX_CHUNK_BYTES: usize = 16 << 20;

/// Adds size checks for batches of `batch_rows` rows to a plan, and charges all its allocations to
/// [one memory account](sql::runtime::accounting).
pub(crate) fn apply_batch_limits(
    plan: Arc<dyn ExecutionPlan>,
    batch_rows: usize,
) -> Result<Arc<dyn ExecutionPlan>> {
    let plan = rewrite_local_operators(plan, |operator| {
        operator.apply_expressions(&mut |expression| check_constants(expression, batch_rows))?;
        let checked = spills::limit_operator(coalescing::limit_operator(operator)?)?;
        // At most one of these matches the operator.
        let limited =
            sorts::limit_operator(aggregates::limit_operator(joins::limit_operator(checked)?)?)?;
        Ok(limit_window(repartition::limit_operator(limited)?))
    })?;
    Ok(inspect_output(plan, ChargeToAccount))
}

/// Applies the limit if the operator is a window with results that may be large.
fn limit_window(operator: Arc<dyn ExecutionPlan>) -> Arc<dyn ExecutionPlan> {
    let has_large_results = operator.downcast_ref::<WindowExec>().is_some_and(|window| {
        let mut results = window.functions().iter().flat_map(|call| call.field());
        results.any(|result| is_copied_type(result.data_type()))
    });
    if has_large_results {
        inspect_output(operator, CheckRowSize)
    } else {
        operator
    }
}

/// Checks that the next operators can collect a full batch of such rows.
#[derive(Debug)]
struct CheckRowSize;

impl BatchInspector for CheckRowSize {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        let batch_rows = execution.batch_rows();
        execution.execute_with(move |batch| {
            check_row_size(CopySize::of_batch(&batch).max_row, batch_rows)?;
            Ok(vec![batch])
        })
    }
}

/// Charges all allocations made while executing the plan to one memory account.
#[derive(Debug)]
struct ChargeToAccount;

impl BatchInspector for ChargeToAccount {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        let account = MemoryAccount::current_or_new(
            execution.context.memory_pool().as_ref(),
            &execution.query_ctx.cancellation,
        )
        .map_err(|e| execution.query_ctx.wrap_error(e.into()))?;
        account.charge_stream(|| execution.execute())
    }
}

/// Returns an error if an expression has a constant that is too large to repeat in every row of a
/// batch.
fn check_constants(
    expression: &Arc<dyn PhysicalExpr>,
    batch_rows: usize,
) -> Result<TreeNodeRecursion> {
    expression.apply_dyn(|expr| {
        if let Some(constant) = expr.downcast_ref::<Literal>() {
            check_row_size(constant_size(constant.value())?, batch_rows)
                .map_err(Error::into_datafusion)?;
        }
        Ok(TreeNodeRecursion::Continue)
    })
}

fn constant_size(value: &ScalarValue) -> Result<usize> {
    Ok(match value {
        ScalarValue::Utf8(Some(text)) | ScalarValue::LargeUtf8(Some(text)) => text.len(),
        other if is_copied_type(&other.data_type()) && !other.is_null() => {
            CopySize::of_array(&other.to_array()?).total
        }
        _ => 0,
    })
}

/// Returns [`Error::RowTooWide`] if a full batch of rows of this size would exceed the limit.
fn check_row_size(row_bytes: usize, batch_rows: usize) -> std::result::Result<(), Error> {
    if row_bytes.saturating_mul(batch_rows) > MAX_BATCH_BYTES {
        Err(Error::RowTooWide {
            row_bytes: row_bytes as u64,
        })
    } else {
        Ok(())
    }
}

/// Returns the batch size with which to retry after seeing a row of `row_bytes` bytes, or `None` if
/// a smaller batch cannot help.
pub(crate) fn reduced_batch_rows(row_bytes: u64, batch_rows: usize) -> Option<usize> {
    let row_bytes = usize::try_from(row_bytes)
        .ok()
        .filter(|bytes| *bytes <= MAX_BATCH_BYTES)?;
    Some((TARGET_BATCH_BYTES / row_bytes.max(1)).max(1)).filter(|rows| *rows < batch_rows)
}

/// Returns the size of the strings that the rows of `batch` may share, counted once per occurrence.
fn shared_bytes(batch: &RecordBatch) -> usize {
    // Short strings are stored in their views, which are never shared.
    let is_inline = |column: &ArrayRef| {
        column
            .as_string_view_opt()
            .is_some_and(|strings| strings.data_buffers().is_empty())
    };
    batch
        .columns()
        .iter()
        .filter(|column| !is_inline(column))
        .map(|column| view_data_bytes(column))
        .sum()
}

/// Splits a batch into chunks that are small enough to serialize or copy, counting shared strings
/// once per occurrence.
pub(crate) fn split_batch(batch: RecordBatch) -> Vec<RecordBatch> {
    let bytes = shared_bytes(&batch) + CopySize::of_batch(&batch).total;
    if batch.num_rows() < 2 || bytes <= MAX_CHUNK_BYTES {
        return vec![batch];
    }
    let half = batch.num_rows() / 2;
    let mut chunks = split_batch(batch.slice(0, half));
    chunks.extend(split_batch(batch.slice(half, batch.num_rows() - half)));
    chunks
}
