//! Lets a scan by device run on the nodes that have its shards.
//!
//! Rows without the routing tag can be in any shard, but belong to one window partition. A scan that
//! gathers them needs all shards, and so runs on the coordinator. Most tables have no such rows, which
//! the coordinator checks first. The check pins the read views, so none can appear afterwards.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::execution::TaskContext;
use datafusion::execution::session_state::SessionState;
use datafusion::physical_plan::{ExecutionPlan, ExecutionPlanProperties};
use futures::{TryStreamExt, stream};
use sql::walk::WalkTree;
use storage::scan::DeviceRows;

use crate::scan::exec::ShardScanExec;

type Plan = Arc<dyn ExecutionPlan>;

/// Returns `plan` with scans that do not gather rows without a device, if there are none.
pub(super) async fn omit_if_absent(plan: Plan, session: &SessionState) -> Result<Plan> {
    let mut probes: Vec<Plan> = Vec::new();
    plan.apply_dyn(|operator| {
        if let Some(scan) = gathering_scan(operator) {
            let probe = scan.with_device_rows(DeviceRows::WithoutDevice);
            probes.push(Arc::new(probe.with_limit(Some(1))).reset_state()?);
        }
        Ok(TreeNodeRecursion::Continue)
    })?;
    if probes.is_empty() || has_rows(probes, session.task_ctx()).await? {
        return Ok(plan);
    }

    let plan = plan.transform_up_dyn(|operator| {
        Ok(match gathering_scan(&operator) {
            Some(scan) => {
                Transformed::yes(Arc::new(scan.with_device_rows(DeviceRows::WithDevice)) as Plan)
            }
            None => Transformed::no(operator),
        })
    })?;
    Ok(plan.data)
}

fn gathering_scan(operator: &Plan) -> Option<&ShardScanExec> {
    let scan = operator.downcast_ref::<ShardScanExec>()?;
    scan.may_lack_device().then_some(scan)
}

/// Returns whether any partition of `scans` has a row. They are read concurrently.
async fn has_rows(scans: Vec<Plan>, context: Arc<TaskContext>) -> Result<bool> {
    let mut partitions = Vec::new();
    for scan in &scans {
        for partition in 0..scan.output_partitioning().partition_count() {
            partitions.push(scan.execute(partition, context.clone())?);
        }
    }
    let mut batches = stream::select_all(partitions);
    while let Some(batch) = batches.try_next().await? {
        if batch.num_rows() > 0 {
            return Ok(true);
        }
    }
    Ok(false)
}
