//! `count(*) OVER ()` counts all rows, whatever `ORDER BY … LIMIT` keeps of them.
//!
//! Where merging its partitions in order saves a sort, DataFusion gives that merge the limit of the sort, also below a window that has to
//! see all rows (datafusion-physical-optimizer 55.2, `plan_with_order_preserving_variants`). Above such a window the limit is a step of its
//! own, until DataFusion brings the two together again.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::physical_expr::window::WindowExpr;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::limit::GlobalLimitExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};

/// The optimizer rule. It comes before those that see to orders and partitions.
#[derive(Debug)]
pub(crate) struct LimitsAboveWindows;

impl PhysicalOptimizerRule for LimitsAboveWindows {
    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, _config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        let is_over_all = |step: &Arc<dyn ExecutionPlan>| Ok(windows_of(step).iter().any(|window| window.partition_by().is_empty()));
        let plan = plan.transform_up(|step| match step.downcast_ref::<SortExec>() {
            Some(sort) if sort.fetch().is_some() && step.exists(is_over_all)? => {
                let limit = GlobalLimitExec::new(Arc::new(sort.with_fetch(None)), 0, sort.fetch());
                Ok(Transformed::yes(Arc::new(limit) as Arc<dyn ExecutionPlan>))
            }
            _ => Ok(Transformed::no(step)),
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "LimitsAboveWindows"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// The window functions that a step computes.
pub(crate) fn windows_of(step: &Arc<dyn ExecutionPlan>) -> &[Arc<dyn WindowExpr>] {
    let bounded = step.downcast_ref::<BoundedWindowAggExec>().map(BoundedWindowAggExec::window_expr);
    bounded.or_else(|| step.downcast_ref::<WindowAggExec>().map(WindowAggExec::window_expr)).unwrap_or_default()
}
