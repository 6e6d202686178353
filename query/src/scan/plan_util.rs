//! Inspection of the scans in a physical plan.

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::empty::EmptyExec;
use datafusion::physical_plan::placeholder_row::PlaceholderRowExec;
use model::ShardId;
use sql::walk::WalkTree;

use super::exec::ShardScanExec;

/// Returns the shards that the scans of `plan` read.
pub(crate) fn scanned_shards(plan: &Arc<dyn ExecutionPlan>) -> BTreeSet<ShardId> {
    let mut shards = BTreeSet::new();
    let result = plan.apply_dyn(|operator| {
        if let Some(scan) = operator.downcast_ref::<ShardScanExec>() {
            shards.extend(scan.shards());
        }
        Ok(TreeNodeRecursion::Continue)
    });
    result.expect("the visitor is infallible");
    shards
}

/// Returns whether `plan` reads only from shards, and therefore gives the same result on every
/// node.
pub(crate) fn reads_only_shards(plan: &Arc<dyn ExecutionPlan>) -> bool {
    plan.exists_dyn(|operator| {
        Ok(operator.children().is_empty()
            && !operator.is::<ShardScanExec>()
            && !operator.is::<EmptyExec>()
            && !operator.is::<PlaceholderRowExec>())
    })
    .is_ok_and(|has_other_source| !has_other_source)
}
