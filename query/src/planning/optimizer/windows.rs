//! Rule that replaces DataFusion's window operators with [`WindowExec`].
//!
//! It runs before sorts are placed. DataFusion therefore never reverses a window to spare a sort,
//! after which some functions would return wrong values.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::physical_expr::PhysicalSortRequirement;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::window::WindowExpr;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlanProperties;
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
use sql::walk::WalkTree;

use super::local_groups::{output_index, routing_tag_of};
use super::substitute::Plan;
use crate::scan::exec::ShardScanExec;
use crate::window::{WindowDistribution, WindowExec};

/// The rule; see the module documentation.
#[derive(Debug)]
pub(crate) struct PlanWindows;

impl PhysicalOptimizerRule for PlanWindows {
    fn optimize(&self, plan: Plan, _config: &ConfigOptions) -> Result<Plan> {
        let plan = plan.transform_up_dyn(|operator| {
            let (functions, hash_keys) =
                if let Some(window) = operator.downcast_ref::<BoundedWindowAggExec>() {
                    (window.window_expr(), window.partition_keys())
                } else if let Some(window) = operator.downcast_ref::<WindowAggExec>() {
                    (window.window_expr(), window.partition_keys())
                } else {
                    return Ok(Transformed::no(operator));
                };

            let input = operator.children()[0];
            let distribution = if hash_keys.is_empty() {
                WindowDistribution::Single
            } else {
                WindowDistribution::Hashed
            };
            let order = input_order(&functions[0], input);
            let window =
                WindowExec::try_new(input.clone(), functions.to_vec(), order, distribution)?;
            Ok(Transformed::yes(Arc::new(window) as Plan))
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "PlanWindows"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// Returns the order in which `function` needs the rows of `input`.
fn input_order(function: &Arc<dyn WindowExpr>, input: &Plan) -> Vec<PhysicalSortRequirement> {
    // The keys of `PARTITION BY` may be sorted in any sequence, and a scan can supply the device.
    let device = routing_tag_in(input);
    let mut partition_by = function.partition_by().to_vec();
    partition_by.sort_by_key(|key| {
        key.downcast_ref::<Column>()
            .is_none_or(|column| Some(column.index()) != device)
    });

    let mut order: Vec<PhysicalSortRequirement> = Vec::new();
    let keys = partition_by
        .into_iter()
        .map(|key| PhysicalSortRequirement::new(key, None))
        .chain(function.order_by().iter().cloned().map(Into::into));
    for key in keys {
        if !order.iter().any(|earlier| earlier.expr.eq(&key.expr)) {
            order.push(key);
        }
    }

    // `row_number() OVER ()` numbers the rows of a sorted subquery in its order.
    match input.output_ordering() {
        Some(sorted) if order.is_empty() => sorted.iter().cloned().map(Into::into).collect(),
        _ => order,
    }
}

/// Returns the output column of `operator` that has the routing tag of its scan.
fn routing_tag_in(operator: &Plan) -> Option<usize> {
    match operator.children()[..] {
        [] => Some(routing_tag_of(operator.downcast_ref::<ShardScanExec>()?)?.0),
        [input] => output_index(operator, routing_tag_in(input)?),
        _ => None,
    }
}
