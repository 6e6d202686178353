//! Steps that repeat a row beside many others: joins and UNNEST.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use datafusion::arrow::array::{Array, AsArray};
use datafusion::arrow::compute::kernels::length::length;
use datafusion::arrow::datatypes::{DataType, Int32Type};
use datafusion::common::Result;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_plan::joins::{CrossJoinExec, HashJoinExec, NestedLoopJoinExec, PiecewiseMergeJoinExec, SortMergeJoinExec};
use datafusion::physical_plan::unnest::UnnestExec;
use datafusion::physical_plan::{ChildrenPropertiesMode, ExecutionPlan, ReplaceChildrenOptions};

use super::bytes::{Bytes, copies};
use super::watched::{Run, Watch, sliced, watched, with_inputs};
use super::{MAX_WHOLE_BYTES, fits};
use crate::error::Error;

/// The step, bounded if it is one of these.
pub(super) fn bounded(step: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    if let Some(unnest) = step.downcast_ref::<UnnestExec>() {
        let lists = unnest.list_column_indices().iter().map(|list| list.index_in_input_schema).collect();
        return with_inputs(step, Beside { lists });
    }
    let joins = step.is::<HashJoinExec>()
        || step.is::<NestedLoopJoinExec>()
        || step.is::<CrossJoinExec>()
        || step.is::<SortMergeJoinExec>()
        || step.is::<PiecewiseMergeJoinExec>();
    let step = if step.is::<NestedLoopJoinExec>() { with_left_once(step)? } else { step };
    match joins && step.children().into_iter().any(|input| copies(&input.schema())) {
        true => with_inputs(step, Repeated),
        false => Ok(step),
    }
}

/// Rows of which each may be repeated in a whole batch.
#[derive(Debug)]
struct Repeated;

impl Watch for Repeated {
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream> {
        let batch_rows = run.batch_rows();
        run.passed(move |batch| fits(Bytes::of_rows(&batch).widest, batch_rows).map(|()| sliced(&batch, batch_rows)))
    }
}

/// Rows of which each is repeated beside every value of its lists, which are these columns.
#[derive(Debug)]
struct Beside {
    lists: Arc<[usize]>,
}

impl Watch for Beside {
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream> {
        let (lists, batch_rows) = (self.lists.clone(), run.batch_rows());
        run.passed(move |batch| {
            let others = batch.columns().iter().enumerate().filter(|(i, _)| !lists.contains(i)).map(|(_, column)| column);
            let beside = Bytes::of_each(others).widest;
            fits(beside, batch_rows)?;
            // The values of one list come at once.
            let longest = lists.iter().map(|i| longest_list(batch.column(*i))).max().unwrap_or(0);
            if beside.saturating_mul(longest) > MAX_WHOLE_BYTES {
                let message = format!("{beside} bytes stand beside a list of {longest} values that are to become rows");
                return Err(Error::OverMemory { message });
            }
            Ok(sliced(&batch, batch_rows))
        })
    }
}

/// Values of the longest list; where lists are in lists, of all.
fn longest_list(lists: &dyn Array) -> usize {
    match lists.data_type() {
        DataType::List(field) if !field.data_type().is_nested() => {
            let lengths = length(lists).expect("a list has a length");
            lengths.as_primitive::<Int32Type>().iter().flatten().max().unwrap_or(0) as usize
        }
        kind if kind.is_nested() => Bytes::of(lists).all / size_of::<u64>(),
        _ => 0,
    }
}

/// Where its left side does not fit into memory, a nested loop join runs that a second time to spill it. Most steps cannot run twice, and an outer join
/// then takes rows for unmatched that another partition has matched (datafusion-physical-plan 55.2, `SpillState`). It is over the bound instead.
fn with_left_once(join: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    let mut inputs: Vec<_> = join.children().into_iter().cloned().collect();
    inputs[0] = watched(inputs[0].clone(), Once::default());
    join.replace_children(inputs, ReplaceChildrenOptions::new(ChildrenPropertiesMode::Keep))
}

/// Rows that may be asked for once.
#[derive(Debug, Default)]
struct Once {
    was_asked: AtomicBool,
}

impl Watch for Once {
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream> {
        if self.was_asked.swap(true, Ordering::Relaxed) {
            let message = "one side of a join without an equality must fit into it: join by =, or filter that side".to_owned();
            return Err(run.scope.fail(Error::OverMemory { message }));
        }
        run.passed(|batch| Ok(vec![batch]))
    }

    fn anew(&self) -> Option<Arc<dyn Watch>> {
        Some(Arc::new(Once::default()))
    }
}
