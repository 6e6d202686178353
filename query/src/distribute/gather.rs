//! A plan with a single stage to send costs each node one request: its part goes there, and its rows are the answer.
//!
//! Most plans are such: a filter, a TopK or partial aggregates where the shards are, the rest where the query was asked. The engine's own way
//! has two streams to each node, and a last round in which it is told that the query is over; that is most of what a short query costs
//! (docs/decisions/0014-one-request-a-node.md). It stays for all other plans, and for EXPLAIN ANALYZE, which wants the figures of each step.
//!
//! A node's read points end with its answer. So nothing else of the plan may read a shard, and no part of it runs twice (docs/rules.md#9).

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::recursive_query::RecursiveQueryExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    ChildrenPropertiesMode, DisplayAs, DisplayFormatType, ExecutionPlan, ExecutionPlanProperties, PlanProperties, ReplaceChildrenOptions,
};
use datafusion_distributed::{
    DistributedExec, DistributedLeafExec, NetworkBoundary, NetworkBoundaryExt, NetworkCoalesceExec, NetworkShuffleExec, Stage,
};
use futures::future::join_all;
use futures::{TryStreamExt, stream};
use model::NodeId;
use parking_lot::Mutex;

use crate::distribute::calls;
use crate::distribute::leaf::Codec;
use crate::distribute::stage;
use crate::error::Error;
use crate::scope::{BATCH_ROWS, Scope};
use crate::shard_scan::ShardScanExec;

type Plan = Arc<dyn ExecutionPlan>;

/// Which nodes know the request, each as it was last started. One with an older program does not, as during a rolling upgrade.
#[derive(Debug, Default)]
pub(crate) struct Able(Mutex<HashMap<NodeId, (u64, bool)>>);

impl Able {
    /// Whether all of these do. A node is asked once; one that does not answer is taken for one that does not.
    pub(super) async fn are_all(&self, scope: &Scope, nodes: &[NodeId]) -> bool {
        let others = nodes.iter().filter(|node| **node != scope.placement().me());
        join_all(others.map(|node| self.is(scope, *node))).await.into_iter().all(|is| is == Some(true))
    }

    async fn is(&self, scope: &Scope, node: NodeId) -> Option<bool> {
        let incarnation = scope.cluster.node(node)?.incarnation;
        if let Some((_, is)) = self.0.lock().get(&node).filter(|(asked, _)| *asked == incarnation) {
            return Some(*is);
        }
        let is = calls::runs_tasks(scope, node).await?;
        let mut known = self.0.lock();
        known.retain(|node, _| scope.cluster.node(*node).is_some());
        known.insert(node, (incarnation, is));
        Some(is)
    }
}

/// A plan that was cut, with one partition for each node if it has a single stage, and that has a task on each of the `nodes`; `None` of any
/// other. Rows that were to be shuffled on their way are repartitioned where they arrive.
pub(super) fn one_partition_a_node(cut: &Plan, nodes: usize) -> Result<Option<Plan>> {
    if !has_single_stage(cut, nodes)? {
        return Ok(None);
    }
    let mut fits = false;
    let changed = cut.clone().transform_up(|step| {
        let gathered = match step.children()[..] {
            [input] if step.is::<NetworkShuffleExec>() && input.is::<RepartitionExec>() => {
                let rows = coalesced(&step, input.children()[0].clone(), None)?;
                fits = sends_one_partition(&rows);
                Arc::new(RepartitionExec::try_new(rows, step.output_partitioning().clone())?)
            }
            [input] if step.is::<CoalescePartitionsExec>() && input.is::<NetworkCoalesceExec>() => {
                let rows = coalesced(input, input.children()[0].clone(), step.fetch())?;
                fits = sends_one_partition(&rows);
                step.replace_children(vec![rows], ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute))?
            }
            // Each node merges its own already.
            [input] if step.is::<SortPreservingMergeExec>() && input.is::<NetworkCoalesceExec>() => {
                fits = sends_one_partition(input);
                return Ok(Transformed::no(step));
            }
            _ => return Ok(Transformed::no(step)),
        };
        Ok(Transformed::yes(gathered))
    })?;
    Ok(fits.then_some(changed.data))
}

/// Whether all that reads shards is one stage that runs once, with a task on each node.
fn has_single_stage(cut: &Plan, nodes: usize) -> Result<bool> {
    let (mut stages, mut fits) = (0, true);
    cut.apply(|step| {
        // Whoever leaves a long answer before its end is not told how many rows were scanned for it.
        fits &= step.fetch().is_none_or(|rows| rows <= BATCH_ROWS);
        fits &= !step.is::<ShardScanExec>() && !step.is::<DistributedLeafExec>() && !step.is::<RecursiveQueryExec>();
        let Some(boundary) = step.as_network_boundary() else { return Ok(TreeNodeRecursion::Continue) };
        stages += 1;
        fits &= match boundary.input_stage() {
            Stage::Local(stage) => stage.tasks == nodes && !stage.plan.exists(|step| Ok(step.is_network_boundary()))?,
            Stage::Remote(_) => false,
        };
        Ok(TreeNodeRecursion::Jump)
    })?;
    Ok(stages == 1 && fits)
}

/// A boundary whose stage gives these rows as one partition, `fetch` of them at most.
fn coalesced(boundary: &Plan, rows: Plan, fetch: Option<usize>) -> Result<Plan> {
    let Some(Stage::Local(mut stage)) = boundary.as_network_boundary().map(|boundary| boundary.input_stage().clone()) else {
        unreachable!("the stage of a plan that has not run is here")
    };
    stage.plan = Arc::new(CoalescePartitionsExec::new(rows).with_fetch(fetch));
    Ok(NetworkCoalesceExec::try_new(stage.plan.clone(), stage.tasks, 1)?.with_input_stage(Stage::Local(stage))?)
}

/// Whether a boundary's stage ends by putting several partitions together. These are computed by tasks of their own: the one that answers
/// only waits, and so notices at once when nobody wants the rows.
fn sends_one_partition(boundary: &Plan) -> bool {
    let stage = boundary.children()[0];
    stage.output_partitioning().partition_count() == 1 && stage::partitions(stage) > 1
}

/// What [`one_partition_a_node`] gave, as it runs without the engine's channels; task `i` is on node `i`.
pub(super) fn in_one_request(cut: Plan, nodes: &[NodeId], scope: &Arc<Scope>) -> Result<Plan> {
    // Below EXPLAIN ANALYZE it is not the root.
    if !cut.is::<DistributedExec>() {
        return Ok(cut);
    }
    let head = cut.children()[0].clone().transform_down(|step| {
        if !step.is_network_boundary() {
            return Ok(Transformed::no(step));
        }
        // Written before any of them runs: the one of this node changes filters that they all have.
        let task = |(number, &node): (usize, &NodeId)| {
            let task = stage::task(step.children()[0], number)?;
            Ok(if node == scope.placement().me() {
                Task::Here(task)
            } else {
                Task::There(node, Codec { scope: scope.clone() }.encode(task)?)
            })
        };
        let tasks = nodes.iter().enumerate().map(task).collect::<Result<_>>()?;
        Ok(Transformed::yes(Arc::new(GatherExec { tasks, properties: step.properties().clone() }) as Plan))
    })?;
    Ok(head.data)
}

/// The rows of a stage: partition `i` is what its task on node `i` gives.
#[derive(Debug)]
struct GatherExec {
    tasks: Vec<Task>,
    /// Those of the boundary in whose place it stands.
    properties: Arc<PlanProperties>,
}

#[derive(Debug)]
enum Task {
    /// No child of the plan: it is made ready as on any other node.
    Here(Plan),
    There(NodeId, Bytes),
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

    fn apply_expressions(&self, _f: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>) -> Result<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn with_new_children(self: Arc<Self>, _children: Vec<Plan>) -> Result<Plan> {
        Ok(self)
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let scope = Scope::of(context.session_config())?;
        match &self.tasks[partition] {
            Task::Here(task) => stage::ready(task.clone(), &scope, context.memory_pool())?.execute(0, context),
            Task::There(node, task) => {
                let rows = stream::once(calls::task(scope, *node, task.clone())).try_flatten();
                Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), rows.map_err(Error::inside))))
            }
        }
    }
}
