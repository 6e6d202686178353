//! Rule that sorts an input whose order DataFusion has lost track of.
//!
//! DataFusion removes a sort if the rows already have its order. A later rule may move a projection
//! into a filter, after which an order such as `substr(device_id, 1, 3)` is no longer known, and the
//! plan would be rejected.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::physical_expr::OrderingRequirements;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlanProperties;
use datafusion::physical_plan::execution_plan::replace_children_if_necessary;
use datafusion::physical_plan::sorts::sort::SortExec;
use sql::walk::WalkTree;

use super::substitute::Plan;

/// The rule; see the module documentation. It runs directly before the plan is checked.
#[derive(Debug)]
pub(crate) struct RestoreSorts;

impl PhysicalOptimizerRule for RestoreSorts {
    fn optimize(&self, plan: Plan, _config: &ConfigOptions) -> Result<Plan> {
        let plan = plan.transform_up_dyn(|operator| {
            let inputs = operator.children().into_iter();
            let inputs = inputs.zip(operator.required_input_ordering());
            let inputs = inputs.map(|(input, required)| with_order(input, required));
            let inputs = inputs.collect::<Result<Vec<Plan>>>()?;
            let mut pairs = inputs.iter().zip(operator.children());
            if pairs.all(|(new, old)| Arc::ptr_eq(new, old)) {
                return Ok(Transformed::no(operator));
            }
            replace_children_if_necessary(operator, inputs).map(Transformed::yes)
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "RestoreSorts"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

fn with_order(input: &Plan, required: Option<OrderingRequirements>) -> Result<Plan> {
    let Some(order) = required.map(OrderingRequirements::into_single) else {
        return Ok(input.clone());
    };
    if input
        .equivalence_properties()
        .ordering_satisfy_requirement(order.clone())?
    {
        return Ok(input.clone());
    }
    let sort = SortExec::new(order.into(), input.clone());
    Ok(Arc::new(sort.with_preserve_partitioning(true)))
}
