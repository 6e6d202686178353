//! Keeps `ORDER BY … LIMIT` from being pushed below a window function that needs all rows.
//!
//! When an order-preserving merge can replace a sort, DataFusion 55.2 gives the merge the limit of
//! that sort, even below such a window (datafusion-physical-optimizer,
//! `plan_with_order_preserving_variants`):
//!
//! ```sql
//! SELECT value, count(*) OVER () FROM range(20000) WHERE value % 2 = 0 ORDER BY 1 LIMIT 1
//! -- correct: 0, 10000
//! -- stock: 0, 1
//! ```
//!
//! Above such a window the limit is split into its own operator, which DataFusion later merges back
//! into the sort.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::physical_expr::window::WindowExpr;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::limit::GlobalLimitExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};

use crate::walk::WalkTree;

/// Physical optimizer rule that separates the limit from a sort above an unpartitioned window. Runs
/// before orderings and distributions are enforced.
#[derive(Debug)]
pub struct KeepLimitAboveWindow;

impl PhysicalOptimizerRule for KeepLimitAboveWindow {
    fn optimize(
        &self,
        plan: Arc<dyn ExecutionPlan>,
        _config: &ConfigOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let has_unpartitioned_window = |operator: &Arc<dyn ExecutionPlan>| {
            Ok(window_exprs(operator)
                .iter()
                .any(|window| window.partition_by().is_empty()))
        };
        let plan = plan.transform_up_dyn(|operator| match operator.downcast_ref::<SortExec>() {
            Some(sort)
                if sort.fetch().is_some() && operator.exists_dyn(has_unpartitioned_window)? =>
            {
                let limit = GlobalLimitExec::new(Arc::new(sort.with_fetch(None)), 0, sort.fetch());
                Ok(Transformed::yes(Arc::new(limit) as Arc<dyn ExecutionPlan>))
            }
            _ => Ok(Transformed::no(operator)),
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "KeepLimitAboveWindow"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// Returns the window expressions that an operator computes.
fn window_exprs(operator: &Arc<dyn ExecutionPlan>) -> &[Arc<dyn WindowExpr>] {
    let bounded = operator
        .downcast_ref::<BoundedWindowAggExec>()
        .map(BoundedWindowAggExec::window_expr);
    bounded
        .or_else(|| {
            operator
                .downcast_ref::<WindowAggExec>()
                .map(WindowAggExec::window_expr)
        })
        .unwrap_or_default()
}
