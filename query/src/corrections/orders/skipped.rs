//! `ORDER BY … OFFSET n` in a subquery skips the first rows of that order, though nobody asks for an order above.
//!
//! DataFusion keeps a sort below a limit that says how many rows it wants; one that only skips some loses it where the column that it
//! sorts by goes no further, and puts an order from above below the limit (datafusion-physical-optimizer 55.2, `EnsureRequirements`).
//! [`SkippedInOrder`] says that the order is needed, and that no other may go below; DataFusion takes these steps away again at the end.

use std::sync::Arc;

use datafusion::arrow::compute::SortOptions;
use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::physical_expr::expressions::lit;
use datafusion::physical_expr::{Distribution, LexRequirement, OrderingRequirements, PhysicalSortRequirement};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_optimizer::output_requirements::OutputRequirementExec;
use datafusion::physical_plan::limit::GlobalLimitExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::{ChildrenPropertiesMode, ExecutionPlan, ReplaceChildrenOptions};

/// The optimizer rule. It comes right after the one that notes what the whole answer needs.
#[derive(Debug)]
pub(crate) struct SkippedInOrder;

impl PhysicalOptimizerRule for SkippedInOrder {
    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, _config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = plan.transform_up(|step| match step.downcast_ref::<GlobalLimitExec>() {
            Some(limit) if limit.skip() > 0 && limit.fetch().is_none() => Ok(below(step, in_order)?.update_data(apart)),
            // Right below it a sort would keep as many rows as it gives, and not those that it skips too (`pushdown_sorts`).
            Some(limit) if limit.skip() > 0 => below(step, in_order),
            _ => limited_apart(step),
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "SkippedInOrder"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// A sort above skipped rows that turns out not to be needed is left out with its limit (`pushdown_sorts`): that gets a step of its own.
fn limited_apart(step: Arc<dyn ExecutionPlan>) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    let skips = |step: &Arc<dyn ExecutionPlan>| Ok(step.downcast_ref::<GlobalLimitExec>().is_some_and(|limit| limit.skip() > 0));
    match step.downcast_ref::<SortExec>().and_then(SortExec::fetch) {
        Some(rows) if step.exists(skips)? => Ok(Transformed::yes(Arc::new(GlobalLimitExec::new(step, 0, Some(rows))))),
        _ => Ok(Transformed::no(step)),
    }
}

/// Keeps other orders above: every step has the order of a constant, and no order goes below one that needs another.
fn apart(step: Arc<dyn ExecutionPlan>) -> Arc<dyn ExecutionPlan> {
    let constant = PhysicalSortRequirement::new(lit(0_i64), Some(SortOptions::default()));
    let order = OrderingRequirements::new(LexRequirement::from([constant]));
    Arc::new(OutputRequirementExec::new(step, Some(order), Distribution::UnspecifiedDistribution, None))
}

/// Has the sort below projections needed.
fn in_order(step: Arc<dyn ExecutionPlan>) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    if let Some(sort) = step.downcast_ref::<SortExec>() {
        let (order, rows) = (OrderingRequirements::from(sort.expr().clone()), sort.fetch());
        return Ok(Transformed::yes(Arc::new(OutputRequirementExec::new(step, Some(order), Distribution::SinglePartition, rows))));
    }
    if step.is::<ProjectionExec>() { below(step, in_order) } else { Ok(Transformed::no(step)) }
}

/// A step over its changed input.
fn below(
    step: Arc<dyn ExecutionPlan>,
    change: impl Fn(Arc<dyn ExecutionPlan>) -> Result<Transformed<Arc<dyn ExecutionPlan>>>,
) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    let input = change(step.children()[0].clone())?;
    if !input.transformed {
        return Ok(Transformed::no(step));
    }
    step.replace_children(vec![input.data], ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute)).map(Transformed::yes)
}
