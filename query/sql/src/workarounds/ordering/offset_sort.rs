//! Keeps the sort below an `OFFSET` in a subquery.
//!
//! DataFusion 55.2 keeps a sort below a limit with a fetch count. Below a limit that only skips
//! rows, it drops the sort if the sort column is not used further up, and pushes an outer ordering
//! below the limit (datafusion-physical-optimizer, `EnsureRequirements`):
//!
//! ```sql
//! SELECT x FROM (SELECT x FROM (VALUES (1), (2), (3)) t(x) ORDER BY x OFFSET 1) ORDER BY x DESC
//! -- correct: 3; 2
//! -- stock: 2; 1
//! ```
//!
//! [`PreserveOffsetSort`] inserts `OutputRequirementExec` operators that require the inner ordering
//! and block other orderings. DataFusion removes them at the end of optimization.
//!
//! A further case:
//!
//! ```sql
//! -- The sort column is not used further up.
//! -- https://github.com/apache/datafusion/issues/23534
//! SELECT x FROM (SELECT x, y FROM (VALUES (1, 2), (2, 1)) t(x, y) ORDER BY y OFFSET 1) q
//! GROUP BY x ORDER BY x
//! -- correct: 1
//! -- stock: 2
//! ```

use std::sync::Arc;

use datafusion::arrow::compute::SortOptions;
use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::physical_expr::expressions::lit;
use datafusion::physical_expr::{
    Distribution, LexRequirement, OrderingRequirements, PhysicalSortRequirement,
};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_optimizer::output_requirements::OutputRequirementExec;
use datafusion::physical_plan::limit::GlobalLimitExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::{ChildrenPropertiesMode, ExecutionPlan, ReplaceChildrenOptions};

use crate::walk::WalkTree;

/// Physical optimizer rule that pins the sort below an `OFFSET`. Runs directly after
/// `OutputRequirements`.
#[derive(Debug)]
pub struct PreserveOffsetSort;

impl PhysicalOptimizerRule for PreserveOffsetSort {
    fn optimize(
        &self,
        plan: Arc<dyn ExecutionPlan>,
        _config: &ConfigOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let plan =
            plan.transform_up_dyn(
                |operator| match operator.downcast_ref::<GlobalLimitExec>() {
                    Some(limit) if limit.skip() > 0 && limit.fetch().is_none() => {
                        Ok(map_input(operator, require_sort)?.update_data(block_sort_pushdown))
                    }
                    // A sort directly below this limit would keep only `fetch` rows instead of
                    // `skip + fetch` (`pushdown_sorts`).
                    Some(limit) if limit.skip() > 0 => map_input(operator, require_sort),
                    _ => add_explicit_limit(operator),
                },
            )?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "PreserveOffsetSort"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// Adds an explicit limit to a top-k sort above an `OFFSET`. If the sort turns out to be redundant,
/// it is removed together with its own limit (`pushdown_sorts`).
fn add_explicit_limit(
    operator: Arc<dyn ExecutionPlan>,
) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    let has_offset = |operator: &Arc<dyn ExecutionPlan>| {
        Ok(operator
            .downcast_ref::<GlobalLimitExec>()
            .is_some_and(|limit| limit.skip() > 0))
    };
    match operator
        .downcast_ref::<SortExec>()
        .and_then(SortExec::fetch)
    {
        Some(fetch) if operator.exists_dyn(has_offset)? => Ok(Transformed::yes(Arc::new(
            GlobalLimitExec::new(operator, 0, Some(fetch)),
        ))),
        _ => Ok(Transformed::no(operator)),
    }
}

/// Blocks sort pushdown by requiring an ordering on a constant. Every input satisfies it, and no
/// sort is pushed below a different requirement.
fn block_sort_pushdown(operator: Arc<dyn ExecutionPlan>) -> Arc<dyn ExecutionPlan> {
    let constant = PhysicalSortRequirement::new(lit(0_i64), Some(SortOptions::default()));
    let order = OrderingRequirements::new(LexRequirement::from([constant]));
    Arc::new(OutputRequirementExec::new(
        operator,
        Some(order),
        Distribution::UnspecifiedDistribution,
        None,
    ))
}

/// Marks the ordering of the sort below any projections as required.
fn require_sort(operator: Arc<dyn ExecutionPlan>) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    if let Some(sort) = operator.downcast_ref::<SortExec>() {
        let order = OrderingRequirements::from(sort.expr().clone());
        let fetch = sort.fetch();
        return Ok(Transformed::yes(Arc::new(OutputRequirementExec::new(
            operator,
            Some(order),
            Distribution::SinglePartition,
            fetch,
        ))));
    }
    if operator.is::<ProjectionExec>() {
        map_input(operator, require_sort)
    } else {
        Ok(Transformed::no(operator))
    }
}

/// Applies `change` to the first input of an operator.
fn map_input(
    operator: Arc<dyn ExecutionPlan>,
    change: impl Fn(Arc<dyn ExecutionPlan>) -> Result<Transformed<Arc<dyn ExecutionPlan>>>,
) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    let input = change(operator.children()[0].clone())?;
    if !input.transformed {
        return Ok(Transformed::no(operator));
    }
    operator
        .replace_children(
            vec![input.data],
            ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute),
        )
        .map(Transformed::yes)
}
