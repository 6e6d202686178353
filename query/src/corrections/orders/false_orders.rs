//! Orders of several columns that DataFusion takes rows to have, and leaves out the sort for (datafusion-physical-expr 55.2).
//!
//! - Behind a key nothing more needs to be sorted. But of the key of groups it keeps the place and not the column: in `SELECT count(*), v`
//!   the count is taken for it (`projected_constraints`).
//! - A hash join gives its rows in the order of one input, and to DataFusion within that in the order of the other. That is not so where
//!   rows of the first are equal in their order (`join_suffix`).
//!
//! [`FalseOrders`] has both forgotten where they begin, in plans that need such an order.

use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::common::{Constraint, JoinType, Result};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::joins::HashJoinExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::{ChildrenPropertiesMode, ExecutionPlan, ExecutionPlanProperties, ReplaceChildrenOptions};

use crate::corrections::forget::ForgetExec;

type Step = Arc<dyn ExecutionPlan>;

/// The optimizer rule. It comes when the joins have chosen their sides, and before sorts are placed.
#[derive(Debug)]
pub(crate) struct FalseOrders;

impl PhysicalOptimizerRule for FalseOrders {
    fn optimize(&self, plan: Step, _config: &ConfigOptions) -> Result<Step> {
        if !plan.exists(|step| Ok(columns_in_order(step) > 1))? {
            return Ok(plan);
        }
        let keys_mislead = plan.exists(|step| Ok(misplaces_a_key(step)))?;
        let plan = plan.transform_up(|step| {
            if keys_mislead && step.downcast_ref::<AggregateExec>().is_some_and(gives_groups) {
                return Ok(Transformed::yes(Arc::new(ForgetExec::new(step)) as Step));
            }
            let Some(join) = step.downcast_ref::<HashJoinExec>() else { return Ok(Transformed::no(step)) };
            let has_order = |step: &Step| Ok(step.output_ordering().is_some() || columns_in_order(step) > 0);
            if !matches!(join.join_type(), JoinType::Inner | JoinType::Right) || !join.left().exists(has_order)? {
                return Ok(Transformed::no(step));
            }
            let inputs = vec![Arc::new(ForgetExec::new(join.left().clone())) as Step, join.right().clone()];
            step.replace_children(inputs, ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute)).map(Transformed::yes)
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "FalseOrders"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// By how many columns a step sorts its rows, or needs them sorted.
fn columns_in_order(step: &Step) -> usize {
    let sorted = step.downcast_ref::<SortExec>().map(|sort| sort.expr().len());
    let needed = step.required_input_ordering().into_iter().flatten().map(|order| order.first().len());
    needed.chain(sorted).max().unwrap_or(0)
}

fn gives_groups(aggregate: &AggregateExec) -> bool {
    *aggregate.mode() != AggregateMode::Partial && !aggregate.group_expr().is_empty()
}

/// Whether columns of a step are taken for a key that are no copies of one.
fn misplaces_a_key(step: &Step) -> bool {
    let (values, own_key): (Vec<&Arc<dyn PhysicalExpr>>, _) = if let Some(projection) = step.downcast_ref::<ProjectionExec>() {
        (projection.expr().iter().map(|column| &column.expr).collect(), None)
    } else if let Some(aggregate) = step.downcast_ref::<AggregateExec>() {
        let groups = aggregate.group_expr().expr();
        (groups.iter().map(|(value, _)| value).collect(), Some(groups.len()))
    } else {
        return false;
    };
    let copied = |place: &usize| Some(values.get(*place)?.downcast_ref::<Column>()?.index());
    keys_of(step).filter(|key| Some(key.len()) != own_key).any(|key| {
        let copies: Vec<usize> = key.iter().filter_map(copied).collect();
        !keys_of(step.children()[0]).any(|below| below.iter().all(|column| copies.contains(column)))
    })
}

/// The places of the columns of each.
fn keys_of(step: &Step) -> impl Iterator<Item = &Vec<usize>> {
    step.equivalence_properties().constraints().iter().map(|(Constraint::PrimaryKey(key) | Constraint::Unique(key))| key)
}
