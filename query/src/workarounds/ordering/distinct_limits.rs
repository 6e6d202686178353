//! `SELECT DISTINCT … LIMIT 2` over rows that turn out to be in order.
//!
//! DataFusion lets a DISTINCT of rows without an order stop at the limit above it. Later rules may give these rows an order, by adding the sort of
//! a window or by removing that of a subquery, and with both it fails (datafusion-physical-plan 55.2, `GroupedTopKAggregateStream`).

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::AggregateExec;

/// The optimizer rule. It comes after those that see to orders. The limit above stays, and groups in order are answered as they end.
#[derive(Debug)]
pub(crate) struct DistinctLimits;

impl PhysicalOptimizerRule for DistinctLimits {
    fn optimize(
        &self,
        plan: Arc<dyn ExecutionPlan>,
        _config: &ConfigOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = plan.transform_up(|step| match step.downcast_ref::<AggregateExec>() {
            Some(groups)
                if stops_early(groups) && !groups.is_unordered_unfiltered_group_by_distinct() =>
            {
                Ok(Transformed::yes(
                    Arc::new(groups.with_new_limit_options(None)) as Arc<dyn ExecutionPlan>,
                ))
            }
            _ => Ok(Transformed::no(step)),
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "DistinctLimits"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// Whether it is a DISTINCT that is content with any groups, once it has enough.
fn stops_early(groups: &AggregateExec) -> bool {
    groups.aggr_expr().is_empty()
        && groups
            .limit_options()
            .is_some_and(|limit| limit.descending.is_none())
}
