//! Limits for operators that repeat a row many times: joins, gap filling and `UNNEST`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use datafusion::arrow::array::{Array, AsArray};
use datafusion::arrow::compute::kernels::length::length;
use datafusion::arrow::datatypes::{DataType, Int32Type};
use datafusion::common::Result;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_plan::joins::{
    CrossJoinExec, HashJoinExec, NestedLoopJoinExec, PiecewiseMergeJoinExec, SortMergeJoinExec,
};
use datafusion::physical_plan::unnest::UnnestExec;
use datafusion::physical_plan::{ChildrenPropertiesMode, ExecutionPlan, ReplaceChildrenOptions};
use sql::arrays::row_size::{CopySize, has_copied_columns};
use sql::asof_join::AsOfJoinExec;
use sql::gap_fill::GapFillExec;

use super::check_row_size;
use super::inspect_exec::{
    BatchInspector, PartitionExecution, inspect_inputs, inspect_output, slice_batch,
};
use crate::error::Error;
use sql::limits::MAX_UNSPLITTABLE_BYTES;

/// Applies the limits if the operator is a join or `UNNEST`.
pub(crate) fn limit_operator(operator: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    if let Some(unnest) = operator.downcast_ref::<UnnestExec>() {
        let list_columns = unnest
            .list_column_indices()
            .iter()
            .map(|list| list.index_in_input_schema)
            .collect();
        return inspect_inputs(operator, UnnestInputCheck { list_columns });
    }

    let is_join = operator.is::<HashJoinExec>()
        || operator.is::<NestedLoopJoinExec>()
        || operator.is::<CrossJoinExec>()
        || operator.is::<SortMergeJoinExec>()
        || operator.is::<PiecewiseMergeJoinExec>()
        || operator.is::<AsOfJoinExec>()
        || operator.is::<GapFillExec>();
    let operator = if operator.is::<NestedLoopJoinExec>() {
        forbid_left_reexecution(operator)?
    } else {
        operator
    };

    if is_join
        && operator
            .children()
            .into_iter()
            .any(|input| has_copied_columns(&input.schema()))
    {
        inspect_inputs(operator, JoinInputCheck)
    } else {
        Ok(operator)
    }
}

/// Checks that any input row can be repeated for a full batch within the size limit.
#[derive(Debug)]
struct JoinInputCheck;

impl BatchInspector for JoinInputCheck {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        let batch_rows = execution.batch_rows();
        execution.execute_with(move |batch| {
            check_row_size(CopySize::of_batch(&batch).max_row, batch_rows)
                .map(|()| slice_batch(&batch, batch_rows))
        })
    }
}

/// Checks that each input row can be repeated for every element of its lists. `list_columns` are
/// the columns being unnested.
#[derive(Debug)]
struct UnnestInputCheck {
    list_columns: Arc<[usize]>,
}

impl BatchInspector for UnnestInputCheck {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        let list_columns = self.list_columns.clone();
        let batch_rows = execution.batch_rows();
        execution.execute_with(move |batch| {
            let others = batch
                .columns()
                .iter()
                .enumerate()
                .filter(|(i, _)| !list_columns.contains(i))
                .map(|(_, column)| column);
            let repeated_bytes = CopySize::of_columns(others).max_row;
            check_row_size(repeated_bytes, batch_rows)?;

            // All elements of one list are emitted in a single batch.
            let longest = list_columns
                .iter()
                .map(|i| max_list_len(batch.column(*i)))
                .max()
                .unwrap_or(0);
            if repeated_bytes.saturating_mul(longest) > MAX_UNSPLITTABLE_BYTES {
                let message = format!(
                    "UNNEST would repeat {repeated_bytes} bytes for each of {longest} list elements"
                );
                return Err(Error::MemoryLimitExceeded { message });
            }

            Ok(slice_batch(&batch, batch_rows))
        })
    }
}

/// Returns the length of the longest list. For nested lists, estimates the total number of
/// elements.
fn max_list_len(lists: &dyn Array) -> usize {
    match lists.data_type() {
        DataType::List(field) if !field.data_type().is_nested() => {
            let lengths = length(lists).expect("the array is a list");
            lengths
                .as_primitive::<Int32Type>()
                .iter()
                .flatten()
                .max()
                .unwrap_or(0) as usize
        }
        data_type if data_type.is_nested() => CopySize::of_array(lists).total / size_of::<u64>(),
        _ => 0,
    }
}

/// Prevents a nested loop join from executing its left input twice, and fails with a memory error
/// instead.
///
/// The join re-executes that input in order to spill it when it does not fit in memory. Most
/// operators cannot run twice, and an outer join then reports rows as unmatched that another
/// partition has matched (datafusion-physical-plan 55.2, `SpillState`).
fn forbid_left_reexecution(join: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    let mut inputs: Vec<_> = join.children().into_iter().cloned().collect();
    inputs[0] = inspect_output(inputs[0].clone(), ExecuteOnce::default());
    join.replace_children(
        inputs,
        ReplaceChildrenOptions::new(ChildrenPropertiesMode::Keep),
    )
}

/// Allows the input to be executed only once.
#[derive(Debug, Default)]
struct ExecuteOnce {
    was_executed: AtomicBool,
}

impl BatchInspector for ExecuteOnce {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        if self.was_executed.swap(true, Ordering::Relaxed) {
            let message =
                "one side of a join without an equality condition must fit in memory; join on = \
                 or filter that side"
                    .to_owned();
            return Err(execution
                .query_ctx
                .wrap_error(Error::MemoryLimitExceeded { message }));
        }
        execution.execute_with(|batch| Ok(vec![batch]))
    }

    fn reset(&self) -> Option<Arc<dyn BatchInspector>> {
        Some(Arc::new(ExecuteOnce::default()))
    }
}
