//! Fast path for plans with a single remote stage: each node receives its task in one request and
//! returns the rows in the response.
//!
//! Most plans have this shape: a filter, a TopK or a partial aggregate runs next to the shards, and
//! the rest runs on the coordinator. datafusion-distributed opens two streams per node and needs a
//! final round trip to end the query, which dominates the cost of a short query
//! (docs/design/reasons.md#planning). It is still used for all other plans, and for
//! `EXPLAIN ANALYZE`, which needs per-operator metrics.
//!
//! A node releases its read views when its response ends. Therefore no other part of the plan may
//! read a shard, and no part may run twice (docs/design/guarantees.md#9).

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::recursive_query::RecursiveQueryExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    ChildrenPropertiesMode, DisplayAs, DisplayFormatType, ExecutionPlan, ExecutionPlanProperties,
    PlanProperties, ReplaceChildrenOptions,
};
use datafusion_distributed::{
    DistributedExec, DistributedLeafExec, NetworkBoundary, NetworkBoundaryExt, NetworkCoalesceExec,
    NetworkShuffleExec, Stage,
};
use futures::{TryStreamExt, stream};
use model::NodeId;
use sql::walk::WalkTree;

use crate::distributed::stage;
use crate::error::Error;
use crate::options::BATCH_ROWS;
use crate::rpc::client;
use crate::runtime::context::QueryContext;
use crate::scan::codec::PlanCodec;
use crate::scan::exec::ShardScanExec;

type Plan = Arc<dyn ExecutionPlan>;

/// Rewrites a staged plan so that each node sends exactly one partition. Shuffles are replaced by a
/// repartition on the coordinator.
///
/// Returns `None` unless the plan has a single stage with one task on each of the `nodes`.
pub(crate) fn with_one_partition_per_node(staged: &Plan, nodes: usize) -> Result<Option<Plan>> {
    if !has_single_stage(staged, nodes)? {
        return Ok(None);
    }

    let mut is_eligible = false;
    let rewritten = staged.clone().transform_up_dyn(|operator| {
        let gathered = match operator.children()[..] {
            [input] if operator.is::<NetworkShuffleExec>() && input.is::<RepartitionExec>() => {
                let rows = coalescing_boundary(&operator, input.children()[0].clone(), None)?;
                is_eligible = sends_one_partition(&rows);
                Arc::new(RepartitionExec::try_new(
                    rows,
                    operator.output_partitioning().clone(),
                )?)
            }
            [input]
                if operator.is::<CoalescePartitionsExec>() && input.is::<NetworkCoalesceExec>() =>
            {
                let rows =
                    coalescing_boundary(input, input.children()[0].clone(), operator.fetch())?;
                is_eligible = sends_one_partition(&rows);
                operator.replace_children(
                    vec![rows],
                    ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute),
                )?
            }
            // Each node already merges its own partitions.
            [input]
                if operator.is::<SortPreservingMergeExec>()
                    && input.is::<NetworkCoalesceExec>() =>
            {
                is_eligible = sends_one_partition(input);
                return Ok(Transformed::no(operator));
            }
            _ => return Ok(Transformed::no(operator)),
        };
        Ok(Transformed::yes(gathered))
    })?;

    Ok(is_eligible.then_some(rewritten.data))
}

/// Returns whether all shard scans are in one stage that runs once, with one task per node.
fn has_single_stage(staged: &Plan, nodes: usize) -> Result<bool> {
    let mut stages = 0;
    let mut is_eligible = true;
    staged.apply_dyn(|operator| {
        // A consumer that stops reading a long response early never receives its scanned-row count.
        is_eligible &= operator.fetch().is_none_or(|rows| rows <= BATCH_ROWS);
        is_eligible &= !operator.is::<ShardScanExec>()
            && !operator.is::<DistributedLeafExec>()
            && !operator.is::<RecursiveQueryExec>();

        let Some(boundary) = operator.as_network_boundary() else {
            return Ok(TreeNodeRecursion::Continue);
        };
        stages += 1;
        is_eligible &= match boundary.input_stage() {
            Stage::Local(stage) => {
                stage.tasks == nodes
                    && !stage
                        .plan
                        .exists_dyn(|operator| Ok(operator.is_network_boundary()))?
            }
            Stage::Remote(_) => false,
        };
        Ok(TreeNodeRecursion::Jump)
    })?;

    Ok(stages == 1 && is_eligible)
}

/// Returns a network boundary whose stage coalesces `rows` into one partition of at most `fetch`
/// rows.
fn coalescing_boundary(boundary: &Plan, rows: Plan, fetch: Option<usize>) -> Result<Plan> {
    let Some(Stage::Local(mut stage)) = boundary
        .as_network_boundary()
        .map(|boundary| boundary.input_stage().clone())
    else {
        unreachable!("stages are local until the plan runs")
    };
    stage.plan = Arc::new(CoalescePartitionsExec::new(rows).with_fetch(fetch));
    Ok(
        NetworkCoalesceExec::try_new(stage.plan.clone(), stage.tasks, 1)?
            .with_input_stage(Stage::Local(stage))?,
    )
}

/// Returns whether the boundary's stage ends by combining several partitions into one.
///
/// Those partitions are computed by separate tasks. The task that serves the response only waits,
/// so it notices a disconnect immediately.
fn sends_one_partition(boundary: &Plan) -> bool {
    let stage = boundary.children()[0];
    stage.output_partitioning().partition_count() == 1 && stage::input_partition_count(stage) > 1
}

/// Replaces the network boundary in the result of [`with_one_partition_per_node`] with a
/// [`GatherExec`]. Task `i` runs on node `i`.
pub(crate) fn with_gather_exec(
    staged: Plan,
    nodes: &[NodeId],
    query_ctx: &Arc<QueryContext>,
) -> Result<Plan> {
    // Under `EXPLAIN ANALYZE`, `DistributedExec` is not the root.
    if !staged.is::<DistributedExec>() {
        return Ok(staged);
    }

    let root = staged.children()[0]
        .clone()
        .transform_down_dyn(|operator| {
            if !operator.is_network_boundary() {
                return Ok(Transformed::no(operator));
            }

            // Serialize the tasks before any of them runs: the local task updates dynamic filters that
            // they all share.
            let task = |(task_index, &node): (usize, &NodeId)| {
                let task = stage::task_plan(operator.children()[0], task_index)?;
                Ok(if node == query_ctx.placement().local_node() {
                    GatherTask::Local(task)
                } else {
                    GatherTask::Remote(
                        node,
                        PlanCodec {
                            query_ctx: query_ctx.clone(),
                        }
                        .encode(task)?,
                    )
                })
            };
            let tasks = nodes.iter().enumerate().map(task).collect::<Result<_>>()?;
            Ok(Transformed::yes(Arc::new(GatherExec {
                tasks,
                properties: operator.properties().clone(),
            }) as Plan))
        })?;

    Ok(root.data)
}

/// Collects the output of a stage. Partition `i` is the output of the task on node `i`.
#[derive(Debug)]
pub(super) struct GatherExec {
    tasks: Vec<GatherTask>,
    /// Properties of the network boundary that this operator replaces.
    properties: Arc<PlanProperties>,
}

#[derive(Debug)]
enum GatherTask {
    /// Not a child of the plan, because it is prepared in the same way as on a remote node.
    Local(Plan),
    Remote(NodeId, Bytes),
}

impl DisplayAs for GatherExec {
    fn fmt_as(&self, _kind: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GatherExec: nodes={}", self.tasks.len())
    }
}

impl ExecutionPlan for GatherExec {
    fn name(&self) -> &str {
        "GatherExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Plan> {
        Vec::new()
    }

    fn apply_expressions(
        &self,
        _f: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn with_new_children(self: Arc<Self>, _children: Vec<Plan>) -> Result<Plan> {
        Ok(self)
    }

    fn execute(
        &self,
        partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let query_ctx = QueryContext::from_config(context.session_config())?;
        match &self.tasks[partition] {
            GatherTask::Local(task) => {
                stage::prepare(task.clone(), &query_ctx)?.execute(0, context)
            }
            GatherTask::Remote(node, task) => {
                let rows =
                    stream::once(client::run_task(query_ctx, *node, task.clone())).try_flatten();
                Ok(Box::pin(RecordBatchStreamAdapter::new(
                    self.schema(),
                    rows.map_err(Error::into_datafusion),
                )))
            }
        }
    }
}
