//! A walk over the operators of a plan that run on this node.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::physical_plan::ExecutionPlan;
use datafusion_distributed::NetworkBoundaryExt;
use sql::walk::WalkTree;

/// Replaces each operator with the result of `rewrite`, from the leaves up. Those beyond a network
/// boundary stay, because the node that runs them rewrites them itself.
pub(super) fn rewrite_local_operators(
    plan: Arc<dyn ExecutionPlan>,
    mut rewrite: impl FnMut(Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>>,
) -> Result<Arc<dyn ExecutionPlan>> {
    let stop_at_boundary = |operator: Arc<dyn ExecutionPlan>| {
        let recursion = if operator.is_network_boundary() {
            TreeNodeRecursion::Jump
        } else {
            TreeNodeRecursion::Continue
        };
        Ok(Transformed::new(operator, false, recursion))
    };
    let plan = plan.transform_down_up_dyn(stop_at_boundary, |operator| {
        let rewritten = rewrite(operator.clone())?;
        // Avoid rebuilding the ancestors of an unchanged operator.
        let is_changed = !Arc::ptr_eq(&rewritten, &operator);
        Ok(Transformed::new_transformed(rewritten, is_changed))
    })?;
    Ok(plan.data)
}
