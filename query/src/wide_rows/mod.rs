//! Keeps one large value from being repeated until memory ends.
//!
//! DataFusion's steps give batches of so many rows, whatever a row takes: a list of 160 kB beside 8,192 rows is a batch of a
//! gigabyte, for which no memory pool is asked. [`bounded`] looks at the rows that go into steps which repeat them (joins,
//! UNNEST, window functions) and at constants. Where a batch might become too large the query fails with
//! [`Error::Wide`] and begins anew with fewer rows in each; once it has answered some it cannot any more. Numbers, times and the texts of tables
//! are never too wide: those that repeat such a text share it, and aggregates, which may copy it, get few such rows at once.

mod bytes;
mod texts;
mod trim;
mod windows;

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use datafusion::arrow::array::{Array, AsArray, RecordBatch};
use datafusion::arrow::compute::kernels::length::length;
use datafusion::arrow::datatypes::{DataType, Int32Type};
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::memory_pool::{MemoryPool, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Literal;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::coop::make_cooperative;
use datafusion::physical_plan::joins::{CrossJoinExec, HashJoinExec, NestedLoopJoinExec, PiecewiseMergeJoinExec, SortMergeJoinExec};
use datafusion::physical_plan::metrics::MetricsSet;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::unnest::UnnestExec;
use datafusion::physical_plan::{
    ChildrenPropertiesMode, DisplayAs, DisplayFormatType, ExecutionPlan, PlanProperties, ReplaceChildrenOptions,
};
use datafusion_distributed::NetworkBoundaryExt;
use futures::{StreamExt, stream};

use self::bytes::{Bytes, bytes_held, copies, is_copied, shared_texts};
use crate::error::Error;
use crate::memory::heap::Payer;
use crate::scope::Scope;

pub(crate) use self::trim::trimmed;

/// Bytes that a batch between two steps may take.
const MAX_BATCH_BYTES: usize = 128 << 20;
/// So many batches of each of its inputs are counted for a merge.
const MERGED_COPIES: usize = 4;
/// Bytes of a batch in a sort that are not worth beginning anew for, however wide its rows are.
const FEW_SORTED_BYTES: usize = 2 << 20;
/// Bytes of the batches with which a query begins anew: rows that come later may be wider.
const AIM_BYTES: usize = 16 << 20;
/// Bytes that a step may give which cannot give less at once.
const MAX_WHOLE_BYTES: usize = 512 << 20;
/// Sets of groups that a whole batch may go into: CUBE has thousands.
const SETS_AT_ONCE: usize = 8;
/// Bytes of an answer's rows that are written at once.
const WRITTEN_BYTES: usize = 16 << 20;

/// The plan with steps that repeat no more than they may, in batches of so many rows, and with [an account](crate::memory::heap) of all that it holds.
pub(crate) fn bounded(plan: Arc<dyn ExecutionPlan>, batch_rows: usize, pool: &Arc<dyn MemoryPool>) -> Result<Arc<dyn ExecutionPlan>> {
    // What is beyond a network boundary runs elsewhere, and is bounded there.
    let until_boundary = |step: Arc<dyn ExecutionPlan>| {
        let on = if step.is_network_boundary() { TreeNodeRecursion::Jump } else { TreeNodeRecursion::Continue };
        Ok(Transformed::new(step, false, on))
    };
    let plan = plan.transform_down_up(until_boundary, |step| {
        step.apply_expressions(&mut |expression| constants_fit(expression, batch_rows))?;
        let joins = step.is::<HashJoinExec>()
            || step.is::<NestedLoopJoinExec>()
            || step.is::<CrossJoinExec>()
            || step.is::<SortMergeJoinExec>()
            || step.is::<PiecewiseMergeJoinExec>();
        if joins {
            let step = if step.is::<NestedLoopJoinExec>() { with_left_once(step)? } else { Transformed::no(step) };
            let repeats = step.data.children().into_iter().any(|input| copies(&input.schema()));
            return if repeats { with_inputs(step.data, &Check::Repeated) } else { Ok(step) };
        }
        if let Some(unnest) = step.downcast_ref::<UnnestExec>() {
            let lists: Arc<[usize]> = unnest.list_column_indices().iter().map(|list| list.index_in_input_schema).collect();
            return with_inputs(step, &Check::Beside(lists));
        }
        if let Some(sets) = step.downcast_ref::<AggregateExec>().map(|groups| groups.group_expr().groups().len()) {
            let step = if sets > SETS_AT_ONCE { with_inputs(step, &Check::InSets(sets))?.data } else { step };
            return with_inputs(step, &Check::Kept);
        }
        if let Some(better) = step.downcast_ref::<SortExec>().and_then(|sort| sort.dynamic_expressions_produced().pop()) {
            return with_inputs(step, &Check::Best(better));
        }
        if step.is::<SortExec>() {
            return with_inputs(step, &Check::Sorted);
        }
        if step.is::<SortPreservingMergeExec>() {
            return with_inputs(step, &Check::Trimmed);
        }
        windows::bounded(step, pool)
    })?;
    Ok(looked_at(plan.data, Check::Paid))
}

fn with_inputs(step: Arc<dyn ExecutionPlan>, check: &Check) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    let inputs = step.children().into_iter().map(|input| looked_at(input.clone(), check.clone())).collect();
    step.replace_children(inputs, ReplaceChildrenOptions::new(ChildrenPropertiesMode::Keep)).map(Transformed::yes)
}

/// Where its left side does not fit into memory, a nested loop join runs that a second time to spill it. Most steps cannot run twice, and an outer join
/// then takes rows for unmatched that another partition has matched (datafusion-physical-plan 55.2, `SpillState`). It is over the bound instead.
fn with_left_once(join: Arc<dyn ExecutionPlan>) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    let mut inputs: Vec<_> = join.children().into_iter().cloned().collect();
    inputs[0] = looked_at(inputs[0].clone(), Check::Once(Arc::default()));
    join.replace_children(inputs, ReplaceChildrenOptions::new(ChildrenPropertiesMode::Keep)).map(Transformed::yes)
}

fn looked_at(inner: Arc<dyn ExecutionPlan>, check: Check) -> Arc<dyn ExecutionPlan> {
    Arc::new(LookedAt { inner, check })
}

/// Refuses an expression with a constant that is too large to stand in each row of a batch.
fn constants_fit(expression: &Arc<dyn PhysicalExpr>, batch_rows: usize) -> Result<TreeNodeRecursion> {
    expression.apply(|part| {
        if let Some(constant) = part.downcast_ref::<Literal>() {
            fits(bytes_of_constant(constant.value())?, batch_rows).map_err(Error::inside)?;
        }
        Ok(TreeNodeRecursion::Continue)
    })
}

fn bytes_of_constant(value: &ScalarValue) -> Result<usize> {
    Ok(match value {
        ScalarValue::Utf8(Some(text)) | ScalarValue::LargeUtf8(Some(text)) => text.len(),
        other if is_copied(&other.data_type()) && !other.is_null() => Bytes::of(&other.to_array()?).all,
        _ => 0,
    })
}

/// Refuses a row that would make a batch of such rows too large.
fn fits(row_bytes: usize, batch_rows: usize) -> std::result::Result<(), Error> {
    match row_bytes.saturating_mul(batch_rows) > MAX_BATCH_BYTES {
        true => Err(Error::Wide { row_bytes: row_bytes as u64 }),
        false => Ok(()),
    }
}

/// With how many rows in a batch a query may begin anew after such a row, if that can help.
pub(crate) fn fewer_rows(row_bytes: u64, batch_rows: usize) -> Option<usize> {
    let row_bytes = usize::try_from(row_bytes).ok().filter(|bytes| *bytes <= MAX_BATCH_BYTES)?;
    Some((AIM_BYTES / row_bytes.max(1)).max(1)).filter(|fewer| *fewer < batch_rows)
}

/// A batch in pieces that may be written or copied at once, however often a text is repeated in it.
pub(crate) fn pieces(batch: RecordBatch) -> Vec<RecordBatch> {
    let texts: usize = batch.columns().iter().map(|column| shared_texts(column)).sum();
    if batch.num_rows() < 2 || texts + Bytes::of_rows(&batch).all <= WRITTEN_BYTES {
        return vec![batch];
    }
    let half = batch.num_rows() / 2;
    let mut first = pieces(batch.slice(0, half));
    first.extend(pieces(batch.slice(half, batch.num_rows() - half)));
    first
}

/// What rows are looked at for.
#[derive(Clone, Debug)]
enum Check {
    /// Each may be repeated in a whole batch.
    Repeated,
    /// Each is repeated beside every value of its lists, which are these columns.
    Beside(Arc<[usize]>),
    /// Each is put into a list with all before it, by the functions of a partition.
    Collected(Arc<[windows::Running]>, usize),
    /// They come from there, and may be repeated.
    Answered(Arc<[windows::Running]>, usize),
    /// All are held until the last has come.
    Whole(windows::Whole),
    /// With them this is held.
    Holding(Arc<MemoryReservation>),
    /// They are asked for once; whether they have been.
    Once(Arc<AtomicBool>),
    /// A copy of each may be kept, untold: before more come, the query must be allowed to go on.
    Kept,
    /// Each is kept in so many sets of groups.
    InSets(usize),
    /// The best are kept, with their batches; this says which are better than those so far.
    Best(Arc<dyn PhysicalExpr>),
    /// Each batch is kept, and counted with all texts of its buffers.
    Trimmed,
    /// The same, and several batches of as many rows are merged at once.
    Sorted,
    /// They go into window functions without the texts that these do not need.
    SetAside(Arc<[texts::Aside]>),
    /// They come from there, and get them back.
    PutBack(Arc<[texts::Aside]>),
    /// They are a whole plan's.
    Paid,
}

impl Check {
    /// The same for one partition of the step.
    fn of(&self, partition: usize) -> Check {
        let mut check = self.clone();
        if let Check::Collected(_, at) | Check::Answered(_, at) = &mut check {
            *at = partition;
        }
        check
    }

    /// The rows in batches of no more than so many.
    fn pass(&mut self, batch: &RecordBatch, batch_rows: usize, scope: &Scope) -> std::result::Result<Vec<RecordBatch>, Error> {
        let mut rows = batch_rows;
        match self {
            Check::Repeated => fits(Bytes::of_rows(batch).widest, batch_rows)?,
            Check::Beside(lists) => {
                let others = batch.columns().iter().enumerate().filter(|(i, _)| !lists.contains(i)).map(|(_, column)| column);
                let beside = Bytes::of_each(others).widest;
                fits(beside, batch_rows)?;
                // The values of one list come at once.
                let longest = lists.iter().map(|i| longest_list(batch.column(*i))).max().unwrap_or(0);
                if beside.saturating_mul(longest) > MAX_WHOLE_BYTES {
                    let message = format!("{beside} bytes stand beside a list of {longest} values that are to become rows");
                    return Err(Error::OverMemory { message });
                }
            }
            Check::Collected(running, partition) => rows = rows.min(running[*partition].rows_at_once(batch)?),
            Check::Answered(running, partition) => {
                fits(Bytes::of_rows(batch).widest, batch_rows)?;
                running[*partition].answered(batch);
            }
            Check::Whole(whole) => whole.hold(batch)?,
            Check::Holding(held) => tracing::trace!(bytes = held.size(), "window functions have ended"),
            Check::Once(_) | Check::SetAside(_) | Check::PutBack(_) | Check::Paid => return Ok(vec![batch.clone()]),
            Check::Kept => return Ok(pieces(batch.clone())),
            Check::Trimmed => return Ok(vec![trimmed(batch.clone())]),
            Check::Sorted => {
                let batch = trimmed(batch.clone());
                let bytes = bytes_held(&batch);
                let row_bytes = MERGED_COPIES * bytes / batch.num_rows().max(1);
                let has_begun = scope.figures.rows_answered.load(Ordering::Relaxed) > 0;
                if bytes > FEW_SORTED_BYTES && !has_begun && fewer_rows(row_bytes as u64, batch_rows).is_some() {
                    fits(row_bytes, batch_rows)?;
                }
                return Ok(vec![batch]);
            }
            Check::Best(better) => return Ok(vec![trim::candidates(batch, better)?]),
            Check::InSets(sets) => rows = (SETS_AT_ONCE * batch_rows / *sets).clamp(1, batch_rows),
        }
        let starts = (0..batch.num_rows()).step_by(rows);
        Ok(starts.map(|start| batch.slice(start, rows.min(batch.num_rows() - start))).collect())
    }

    /// One of these batches goes on.
    fn goes_on(&self, batch: &RecordBatch) -> Result<()> {
        match self {
            Check::Collected(running, partition) => running[*partition].come(batch),
            _ => Ok(()),
        }
    }

    /// No more rows come.
    fn ended(&self) {
        if let Check::Answered(running, partition) = self {
            running[*partition].ended();
        }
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

/// A step whose rows are looked at. To whoever asks it is the step itself, and as that it travels to other nodes.
#[derive(Debug)]
struct LookedAt {
    inner: Arc<dyn ExecutionPlan>,
    check: Check,
}

impl DisplayAs for LookedAt {
    fn fmt_as(&self, kind: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt_as(kind, f)
    }
}

impl ExecutionPlan for LookedAt {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn downcast_delegate(&self) -> Option<&dyn ExecutionPlan> {
        Some(self.inner.as_ref())
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        self.inner.properties()
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        self.inner.children()
    }

    fn apply_expressions(&self, f: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>) -> Result<TreeNodeRecursion> {
        self.inner.apply_expressions(f)
    }

    fn replace_children(
        self: Arc<Self>,
        children: Vec<Arc<dyn ExecutionPlan>>,
        options: ReplaceChildrenOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(looked_at(self.inner.clone().replace_children(children, options)?, self.check.clone()))
    }

    #[allow(deprecated)] // The trait still demands it; DataFusion calls `replace_children`.
    fn with_new_children(self: Arc<Self>, children: Vec<Arc<dyn ExecutionPlan>>) -> Result<Arc<dyn ExecutionPlan>> {
        self.replace_children(children, ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute))
    }

    fn reset_state(self: Arc<Self>) -> Result<Arc<dyn ExecutionPlan>> {
        let check = match &self.check {
            Check::Once(_) => Check::Once(Arc::default()),
            // The sort has another filter from now on.
            Check::Best(_) => Check::Trimmed,
            same => same.clone(),
        };
        Ok(looked_at(self.inner.clone().reset_state()?, check))
    }

    /// The rows of a recursive query come this way.
    fn with_new_state(&self, state: Arc<dyn Any + Send + Sync>) -> Option<Arc<dyn ExecutionPlan>> {
        Some(looked_at(self.inner.with_new_state(state)?, self.check.clone()))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        self.inner.metrics()
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let scope = Scope::of(context.session_config())?;
        if matches!(&self.check, Check::Once(asked) if asked.swap(true, Ordering::Relaxed)) {
            let message = "one side of a join without an equality must fit into it: join by =, or filter that side".to_owned();
            return Err(scope.fail(Error::OverMemory { message }));
        }
        match &self.check {
            Check::Paid => {
                let payer = Payer::current_or_new(context.memory_pool().as_ref()).map_err(|e| scope.fail(e))?;
                return payer.pays_rows(|| self.inner.execute(partition, context));
            }
            Check::SetAside(aside) => return Ok(aside[partition].set_aside(self.inner.execute(partition, context)?)),
            Check::PutBack(aside) => return aside[partition].put_back(|| self.inner.execute(partition, context)),
            _ => {}
        }
        let batch_rows = context.session_config().batch_size();
        let mut check = self.check.of(partition);
        let (going, ending) = (check.clone(), check.clone());
        let query = scope.clone();
        let rows = self.inner.execute(partition, context)?.flat_map(move |batch| {
            let passed = batch.and_then(|batch| check.pass(&batch, batch_rows, &scope).map_err(|e| scope.fail(e)));
            let (batches, failed) = passed.map_or_else(|e| (Vec::new(), Some(Err(e))), |batches| (batches, None));
            stream::iter(batches.into_iter().map(Ok).chain(failed))
        });
        let rows = rows.map(move |batch| {
            let batch = batch?;
            query.stop.check().map_err(|e| query.fail(e))?;
            going.goes_on(&batch).map(|()| batch)
        });
        let rows = rows.chain(stream::poll_fn(move |_| {
            ending.ended();
            Poll::Ready(None)
        }));
        // Whoever reads may be content with batch after batch, of which each took long.
        Ok(make_cooperative(Box::pin(RecordBatchStreamAdapter::new(self.inner.schema(), rows))))
    }
}
