//! Limits the input batches of aggregates, which may retain a copy of each row and report it to the
//! memory pool late or never.

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateInputMode};

use super::inspect_exec::{BatchInspector, PartitionExecution, inspect_inputs, slice_batch};
use super::split_batch;

/// Maximum number of grouping sets for a full-size batch. `CUBE` can produce thousands.
const MAX_SETS_PER_FULL_BATCH: usize = 8;

/// Applies the limits if the operator is an aggregate.
pub(crate) fn limit_operator(operator: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    let Some(aggregate) = operator.downcast_ref::<AggregateExec>() else {
        return Ok(operator);
    };
    let sets = aggregate.group_expr().groups().len();
    let reads_rows = aggregate.mode().input_mode() == AggregateInputMode::Raw;

    // All arguments are evaluated at once, so a column counts once for each.
    let schema = aggregate.input().schema();
    let mut arguments = Vec::new();
    aggregate.apply_expressions(&mut |expression| {
        arguments.extend(collect_columns(expression).iter().map(Column::index));
        Ok(TreeNodeRecursion::Continue)
    })?;
    arguments.retain(|column| {
        let field = schema.fields().get(*column).filter(|_| reads_rows);
        field.is_some_and(|field| !field.data_type().is_primitive())
    });

    let mut operator = operator;
    if sets > MAX_SETS_PER_FULL_BATCH {
        operator = inspect_inputs(operator, SplitForGroupingSets(sets))?;
    }
    if BTreeSet::from_iter(&arguments).len() < arguments.len() {
        operator = inspect_inputs(operator, SplitByColumns(arguments.into()))?;
    }
    inspect_inputs(operator, SplitLargeBatches)
}

/// Splits batches so that a copy of these columns is small. A column may be listed several times.
#[derive(Debug)]
struct SplitByColumns(Arc<[usize]>);

impl BatchInspector for SplitByColumns {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        let columns = self.0.clone();
        execution.execute_with(move |batch| {
            let copied = batch.project(&columns).map_err(DataFusionError::from)?;
            let mut start = 0;
            let slice = |chunk: RecordBatch| {
                start += chunk.num_rows();
                batch.slice(start - chunk.num_rows(), chunk.num_rows())
            };
            Ok(split_batch(copied).into_iter().map(slice).collect())
        })
    }
}

/// Splits input that may be copied without accounting into small batches, and checks for
/// cancellation before each.
#[derive(Debug)]
struct SplitLargeBatches;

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
