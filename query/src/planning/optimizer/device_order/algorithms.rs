//! Gives the sorts and merges above a scan by device their algorithms. Serialization drops those, so
//! a node that receives a plan applies this pass again.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::{LexOrdering, PhysicalSortExpr};
use datafusion::physical_plan::ExecutionPlanProperties;
use datafusion::physical_plan::execution_plan::replace_children_if_necessary;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;

use super::merge::MergeByDevice;
use super::rows::probe_index;
use super::sort::SortByDevice;
use super::top_rows::NeededRows;
use crate::planning::optimizer::local_groups::output_index;
use crate::planning::optimizer::substitute::{Plan, substitute};
use crate::scan::exec::ShardScanExec;

/// Makes each eligible sort and merge in `plan` work by device, or on the top rows only.
pub(crate) fn with_device_algorithms(plan: &Plan) -> Result<Plan> {
    rewrite(plan, NeededRows::All)
}

fn rewrite(operator: &Plan, needed: NeededRows) -> Result<Plan> {
    let inputs = operator.children().into_iter();
    let inputs = inputs.map(|input| rewrite(input, needed.of_input(operator)));
    let operator = replace_children_if_necessary(operator.clone(), inputs.collect::<Result<_>>()?)?;

    if let Some(sort) = operator.downcast_ref::<SortExec>()
        && sort.fetch().is_none()
    {
        let is_by_device = starts_with_device(sort.expr(), sort.input())
            && is_ordered_by(sort.input(), sort.expr().first())?;
        return Ok(match needed.into_top_rows() {
            top_rows if is_by_device => substitute(operator, Arc::new(SortByDevice { top_rows })),
            Some(top_rows) => substitute(operator, Arc::new(top_rows)),
            None => operator,
        });
    }
    if let Some(merge) = operator.downcast_ref::<SortPreservingMergeExec>()
        && starts_with_device(merge.expr(), merge.input())
    {
        return Ok(substitute(operator, Arc::new(MergeByDevice)));
    }
    Ok(operator)
}

fn is_ordered_by(input: &Plan, key: &PhysicalSortExpr) -> Result<bool> {
    input
        .equivalence_properties()
        .ordering_satisfy([key.clone()])
}

/// Returns whether `order` starts with the ascending devices of `input`, each of which is in one of
/// its partitions.
fn starts_with_device(order: &LexOrdering, input: &Plan) -> bool {
    let key = order.first();
    let column = key.expr.downcast_ref::<Column>();
    !key.options.descending
        && column.is_some_and(|column| Some(column.index()) == device_column(input))
}

/// Returns the output column with the routing tag, if the partitions are those of a scan by device.
fn device_column(operator: &Plan) -> Option<usize> {
    match operator.children()[..] {
        [] => operator.downcast_ref::<ShardScanExec>()?.device_column(),
        [input] => output_index(operator, device_column(input)?),
        [_, probe] => probe_index(operator.downcast_ref()?, device_column(probe)?),
        _ => None,
    }
}
