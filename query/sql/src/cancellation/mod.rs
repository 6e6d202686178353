//! Cancellation checks for operators that compute without yielding. The state that they check is in
//! `runtime::cancel`.
//!
//! DataFusion's operators yield between batches, where a query can be dropped. Two cases do not
//! yield: an operator that produces many batches from one (a join) feeding one that consumes them
//! all (an aggregate), and a join whose filter rejects every row. [`make_cancellable`] makes joins
//! take part in cooperative scheduling and wraps their filters in a `CancellableFilter`, which
//! checks before every evaluation. A filter that occupies its thread for long hands the thread's
//! other tasks to another thread, so that concurrent queries make progress.
//!
//! `planner_rules` checks before each optimizer rule. A single function call on a single batch cannot
//! be interrupted.

pub mod planner_rules;

use std::cell::Cell;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{DataType, FieldRef, Schema};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{JoinType, Result};
use datafusion::logical_expr::ColumnarValue;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::lit;
use datafusion::physical_expr_common::physical_expr::proto_encode::PhysicalExprEncodeCtx;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::joins::utils::JoinFilter;
use datafusion::physical_plan::joins::{
    CrossJoinExec, HashJoinExec, NestedLoopJoinExec, NestedLoopJoinExecBuilder,
    PiecewiseMergeJoinExec, SortMergeJoinExec,
};
use datafusion_proto::protobuf::PhysicalExprNode;

use crate::error::Error;
use crate::runtime::cancel::QueryCancellation;
use crate::walk::WalkTree;

/// Time that a filter may occupy a thread before the thread's other tasks are handed off.
const HAND_OFF_INTERVAL: Duration = Duration::from_millis(10);

/// Makes the joins of `plan` cancellable.
pub fn make_cancellable(
    plan: Arc<dyn ExecutionPlan>,
    cancellation: &Arc<QueryCancellation>,
) -> Result<Arc<dyn ExecutionPlan>> {
    let plan = with_cancellable_join_filters(plan, cancellation)?.transform_up_dyn(|operator| {
        let is_join = operator.is::<NestedLoopJoinExec>()
            || operator.is::<HashJoinExec>()
            || operator.is::<SortMergeJoinExec>()
            || operator.is::<CrossJoinExec>()
            || operator.is::<PiecewiseMergeJoinExec>();
        Ok(if is_join {
            Transformed::yes(Arc::new(CooperativeExec::new(operator)) as Arc<dyn ExecutionPlan>)
        } else {
            Transformed::no(operator)
        })
    })?;
    Ok(plan.data)
}

/// Adds cancellation checks to the join filters of `plan`. Serialization drops them, so a remote
/// node adds them again.
pub fn with_cancellable_join_filters(
    plan: Arc<dyn ExecutionPlan>,
    cancellation: &Arc<QueryCancellation>,
) -> Result<Arc<dyn ExecutionPlan>> {
    let wrap = |filter: &JoinFilter| {
        let expression = Arc::new(CancellableFilter {
            inner: filter.expression().clone(),
            cancellation: cancellation.clone(),
        });
        JoinFilter::new(
            expression,
            filter.column_indices().to_vec(),
            filter.schema().clone(),
        )
    };

    let plan = plan.transform_up_dyn(|operator| {
        let join: Arc<dyn ExecutionPlan> =
            if let Some(join) = operator.downcast_ref::<NestedLoopJoinExec>() {
                let Some(filter) = join.filter() else {
                    return Ok(Transformed::no(operator));
                };
                Arc::new(
                    NestedLoopJoinExecBuilder::from(join)
                        .with_filter(Some(wrap(filter)))
                        .build()?,
                )
            } else if let Some(join) = operator.downcast_ref::<HashJoinExec>() {
                // A join that only tests for a match can go through all pairs without producing a
                // row.
                let emits_pairs = matches!(
                    join.join_type(),
                    JoinType::Inner | JoinType::Left | JoinType::Right | JoinType::Full
                );
                let filter = match join.filter() {
                    Some(filter) => wrap(filter),
                    None if emits_pairs => return Ok(Transformed::no(operator)),
                    None => wrap(&JoinFilter::new(
                        lit(true),
                        Vec::new(),
                        Arc::new(Schema::empty()),
                    )),
                };
                join.builder().with_filter(Some(filter)).build_exec()?
            } else if let Some(join) = operator.downcast_ref::<SortMergeJoinExec>() {
                let Some(filter) = join.filter() else {
                    return Ok(Transformed::no(operator));
                };
                Arc::new(SortMergeJoinExec::try_new(
                    join.left().clone(),
                    join.right().clone(),
                    join.on().to_vec(),
                    Some(wrap(filter)),
                    join.join_type(),
                    join.sort_options().to_vec(),
                    join.null_equality(),
                )?)
            } else {
                return Ok(Transformed::no(operator));
            };
        Ok(Transformed::yes(join))
    })?;

    Ok(plan.data)
}

/// A join filter that checks for cancellation before it evaluates a batch.
#[derive(Debug)]
struct CancellableFilter {
    inner: Arc<dyn PhysicalExpr>,
    cancellation: Arc<QueryCancellation>,
}

thread_local! {
    /// Time of the last hand-off of this thread's other tasks.
    static LAST_HAND_OFF: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Hands this thread's other tasks to another thread, unless that was done recently.
fn hand_off_other_tasks() {
    let now = Instant::now();
    if LAST_HAND_OFF
        .get()
        .is_none_or(|last| now - last >= HAND_OFF_INTERVAL)
    {
        LAST_HAND_OFF.set(Some(now));
        tokio::task::block_in_place(|| ());
    }
}

impl PhysicalExpr for CancellableFilter {
    fn data_type(&self, input: &Schema) -> Result<DataType> {
        self.inner.data_type(input)
    }

    fn nullable(&self, input: &Schema) -> Result<bool> {
        self.inner.nullable(input)
    }

    fn return_field(&self, input: &Schema) -> Result<FieldRef> {
        self.inner.return_field(input)
    }

    fn evaluate(&self, batch: &RecordBatch) -> Result<ColumnarValue> {
        self.cancellation.check().map_err(Error::into_datafusion)?;
        hand_off_other_tasks();
        self.inner.evaluate(batch)
    }

    fn children(&self) -> Vec<&Arc<dyn PhysicalExpr>> {
        vec![&self.inner]
    }

    fn with_new_children(
        self: Arc<Self>,
        mut children: Vec<Arc<dyn PhysicalExpr>>,
    ) -> Result<Arc<dyn PhysicalExpr>> {
        Ok(Arc::new(CancellableFilter {
            inner: children.swap_remove(0),
            cancellation: self.cancellation.clone(),
        }))
    }

    fn try_to_proto(
        &self,
        context: &PhysicalExprEncodeCtx<'_>,
    ) -> Result<Option<PhysicalExprNode>> {
        context.encode_child(&self.inner).map(Some)
    }

    fn fmt_sql(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt_sql(f)
    }
}

impl fmt::Display for CancellableFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl PartialEq for CancellableFilter {
    fn eq(&self, other: &CancellableFilter) -> bool {
        self.inner.eq(&other.inner)
    }
}

impl Eq for CancellableFilter {}

impl Hash for CancellableFilter {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.inner.hash(state);
    }
}
