//! A stage's task on one node, whichever way it came there.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::execution::memory_pool::MemoryPool;
use datafusion::physical_plan::{ExecutionPlan, ExecutionPlanProperties};
use datafusion_distributed::DistributedLeafExec;

use crate::distribute::allowed_steps;
use crate::engine::Shortcuts;
use crate::scope::Scope;
use crate::shard_scan::{ScanParts, ShardScanExec};
use crate::stop::checked;
use crate::stretches::by_stretches;
use crate::wide_rows;

/// What the task of this number runs of a stage: its scans read the shards of its node.
pub(super) fn task(stage: &Arc<dyn ExecutionPlan>, number: usize) -> Result<Arc<dyn ExecutionPlan>> {
    let task = stage.clone().transform_up(|step| {
        let variant = step.downcast_ref::<DistributedLeafExec>().map(|leaf| leaf.variants()[number].clone());
        Ok(variant.map_or_else(|| Transformed::no(step), Transformed::yes))
    })?;
    Ok(task.data)
}

/// A task as it runs here, if all its steps may: with what a plan loses on its way, and within this node's bounds.
pub(super) fn ready(task: Arc<dyn ExecutionPlan>, scope: &Scope, pool: &Arc<dyn MemoryPool>) -> Result<Arc<dyn ExecutionPlan>> {
    allowed_steps::check(&task)?;
    let task = checked(task, &scope.stop)?;
    let task = if scope.shortcuts == Shortcuts::On { by_stretches(task)? } else { task };
    wide_rows::bounded(task, scope.batch_rows, pool).map_err(|e| scope.fail(e.into()))
}

/// How many partitions the last step of a task takes its rows from.
pub(super) fn partitions(task: &Arc<dyn ExecutionPlan>) -> usize {
    task.children().into_iter().map(|input| input.output_partitioning().partition_count()).sum()
}

/// What the scans of a task read.
pub(super) fn scans(task: &Arc<dyn ExecutionPlan>) -> Vec<ScanParts> {
    let mut scans = Vec::new();
    let seen = task.apply(|step| {
        scans.extend(step.downcast_ref::<ShardScanExec>().map(|scan| scan.parts().clone()));
        Ok(TreeNodeRecursion::Continue)
    });
    seen.expect("nothing fails here");
    scans
}
