//! Preparation of one task of a stage, shared by the gRPC transport and the single-request fast
//! path.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::physical_plan::{ExecutionPlan, ExecutionPlanProperties};
use datafusion_distributed::DistributedLeafExec;
use sql::cancellation::with_cancellable_join_filters;
use sql::walk::WalkTree;

use crate::distributed::allowlist;
use crate::options::Optimizations;
use crate::planning::batch_limits;
use crate::planning::optimizer::device_order::with_device_algorithms;
use crate::planning::optimizer::local_plan::optimize_local_plan;
use crate::planning::optimizer::run_aggregate::with_run_aggregates;
use crate::runtime::context::QueryContext;
use crate::scan::exec::{ScanConfig, ShardScanExec};

/// Returns the plan of task `task_index` of `stage`, whose scans read the shards of that task's
/// node.
pub(crate) fn task_plan(
    stage: &Arc<dyn ExecutionPlan>,
    task_index: usize,
) -> Result<Arc<dyn ExecutionPlan>> {
    let task = stage.clone().transform_up_dyn(|operator| {
        let variant = operator
            .downcast_ref::<DistributedLeafExec>()
            .map(|leaf| leaf.variants()[task_index].clone());
        Ok(variant.map_or_else(|| Transformed::no(operator), Transformed::yes))
    })?;
    Ok(task.data)
}

/// Prepares a task for execution on this node: checks the allowlist, restores what serialization
/// drops (cancellation checks, substituted algorithms) and applies the batch size limits.
pub(crate) fn prepare(
    task: Arc<dyn ExecutionPlan>,
    query_ctx: &QueryContext,
) -> Result<Arc<dyn ExecutionPlan>> {
    allowlist::ensure_allowed(&task)?;
    let task = with_cancellable_join_filters(task, &query_ctx.cancellation)?;
    let task = if query_ctx.optimizations == Optimizations::On {
        let task = with_run_aggregates(with_device_algorithms(&task)?)?;
        optimize_local_plan(task, query_ctx.optimizations)?
    } else {
        task
    };
    batch_limits::apply_batch_limits(task, query_ctx.batch_rows)
        .map_err(|e| query_ctx.wrap_error(e.into()))
}

/// Returns the number of input partitions of the task's root operator.
pub(crate) fn input_partition_count(task: &Arc<dyn ExecutionPlan>) -> usize {
    task.children()
        .into_iter()
        .map(|input| input.output_partitioning().partition_count())
        .sum()
}

/// Returns the configuration of every scan in a task.
pub(crate) fn scan_configs(task: &Arc<dyn ExecutionPlan>) -> Vec<ScanConfig> {
    let mut scans = Vec::new();
    let result = task.apply_dyn(|operator| {
        scans.extend(
            operator
                .downcast_ref::<ShardScanExec>()
                .map(|scan| scan.config().clone()),
        );
        Ok(TreeNodeRecursion::Continue)
    });
    result.expect("the visitor is infallible");
    scans
}
