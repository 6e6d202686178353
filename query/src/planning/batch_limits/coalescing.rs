//! Checks the memory of a query before each input batch of an operator that coalesces batches.
//!
//! Such an operator collects a full batch of rows before it emits one, and reserves no memory for
//! them. It also copies the strings of each input that uses less than half of its buffers
//! (arrow-select 59, `InProgressByteViewArray`), even if all inputs share those strings.

use std::sync::Arc;

use datafusion::arrow::datatypes::FieldRef;
use datafusion::common::Result;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::joins::{
    HashJoinExec, NestedLoopJoinExec, PiecewiseMergeJoinExec, SortMergeJoinExec,
};
use datafusion::physical_plan::repartition::RepartitionExec;
use sql::arrays::row_size::{is_copied_type, is_shared_type};

use super::inspect_exec::{BatchInspector, PartitionExecution, inspect_inputs};

/// Applies the checks if the operator coalesces rows that may be large.
pub(crate) fn limit_operator(operator: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    let coalesces = operator.is::<RepartitionExec>()
        || operator.is::<FilterExec>()
        || operator.is::<HashJoinExec>()
        || operator.is::<NestedLoopJoinExec>()
        || operator.is::<SortMergeJoinExec>()
        || operator.is::<PiecewiseMergeJoinExec>();
    let may_be_large =
        |field: &FieldRef| is_shared_type(field.data_type()) || is_copied_type(field.data_type());
    if coalesces && operator.schema().fields().iter().any(may_be_large) {
        inspect_inputs(operator, CheckEachBatch)
    } else {
        Ok(operator)
    }
}

/// Passes batches on unchanged, each after the check for cancellation and memory.
#[derive(Debug)]
struct CheckEachBatch;

impl BatchInspector for CheckEachBatch {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        execution.execute_with(|batch| Ok(vec![batch]))
    }
}
