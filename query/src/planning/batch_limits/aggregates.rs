//! Limits the input batches of aggregates, which may retain a copy of each row and report it to the
//! memory pool late or never.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::AggregateExec;

use super::inspect_exec::{BatchInspector, PartitionExecution, inspect_inputs, slice_batch};
use super::split_batch;

/// Maximum number of grouping sets for a full-size batch. `CUBE` can produce thousands.
const MAX_SETS_PER_FULL_BATCH: usize = 8;

/// Applies the limits if the operator is an aggregate.
pub(crate) fn limit_operator(operator: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    match operator
        .downcast_ref::<AggregateExec>()
        .map(|aggregate| aggregate.group_expr().groups().len())
    {
        None => Ok(operator),
        Some(..=MAX_SETS_PER_FULL_BATCH) => inspect_inputs(operator, SplitLargeBatches),
        Some(sets) => inspect_inputs(
            inspect_inputs(operator, SplitForGroupingSets(sets))?,
            SplitLargeBatches,
        ),
    }
}

/// Splits input that may be copied without accounting into small batches, and checks for
/// cancellation before each.
#[derive(Debug)]
pub(crate) struct SplitLargeBatches;

impl BatchInspector for SplitLargeBatches {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        execution.execute_with(|batch| Ok(split_batch(batch)))
    }
}

/// Shrinks input batches in proportion to the number of grouping sets, since each row is added to
/// every set.
#[derive(Debug)]
struct SplitForGroupingSets(usize);

impl BatchInspector for SplitForGroupingSets {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        let rows = (MAX_SETS_PER_FULL_BATCH * execution.batch_rows() / self.0)
            .clamp(1, execution.batch_rows());
        execution.execute_with(move |batch| Ok(slice_batch(&batch, rows)))
    }
}
