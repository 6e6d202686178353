//! Lets each scan evaluate the filters directly above it, and the threshold of a top-k sort.
//!
//! The storage then reads the other columns only for the rows that pass, as with ClickHouse's
//! `PREWHERE`.
//!
//! | Module | Contents |
//! |---|---|
//! | `terms` | The terms of a filter, and their order |
//! | `threshold` | The bound on the first key of `ORDER BY … LIMIT` |

mod terms;
mod threshold;

use std::sync::Arc;

use datafusion::common::{DataFusionError, Result};
use datafusion::physical_expr_common::physical_expr::is_volatile;
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::filter::{FilterExec, FilterExecBuilder};
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::{
    ChildrenPropertiesMode, ExecutionPlan, Partitioning, ReplaceChildrenOptions,
};

use super::substitute::Plan;
use crate::scan::exec::{ShardScanExec, is_dynamic_filter};

/// Returns the replacement of `operator`, if it is a filter or a sort that a scan can support.
pub(super) fn push_into_scan(operator: &Plan) -> Result<Option<Plan>> {
    if let Some(filter) = operator.downcast_ref::<FilterExec>() {
        return move_into_scan(filter, filter.input());
    }
    let Some(sort) = operator.downcast_ref::<SortExec>() else {
        return Ok(None);
    };
    let input = threshold::attach_to_input(sort)?;
    input.map(|input| with_input(operator, input)).transpose()
}

/// Returns the plan that has the output of `filter`, if a scan can evaluate it. `input` has the rows
/// of the filter's input.
fn move_into_scan(filter: &FilterExec, input: &Plan) -> Result<Option<Plan>> {
    if let Some(cooperative) = input.downcast_ref::<CooperativeExec>() {
        let scan = move_into_scan(filter, cooperative.input())?;
        return Ok(scan.map(|scan| Arc::new(CooperativeExec::new(scan)) as Plan));
    }

    if let Some(repartition) = input.downcast_ref::<RepartitionExec>()
        && matches!(repartition.partitioning(), Partitioning::RoundRobinBatch(_))
        && !repartition.preserve_order()
        && filter.fetch().is_none()
    {
        let below = FilterExecBuilder::from(filter).with_input(repartition.input().clone());
        let scan = move_into_scan(&below.build()?, repartition.input())?;
        let options = ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute);
        let repartition = scan.map(|scan| input.clone().replace_children(vec![scan], options));
        return repartition.transpose();
    }

    // The storage may evaluate a row twice.
    let is_stable = || !is_volatile(filter.predicate()) && !is_dynamic_filter(filter.predicate());
    let scan = input.downcast_ref::<ShardScanExec>();
    let Some(scan) = scan.filter(|scan| scan.accepts_predicates() && is_stable()) else {
        return Ok(None);
    };
    let predicates = terms::split(filter.predicate(), scan)?;
    Ok(Some(Arc::new(scan.with_filter(filter, predicates))))
}

/// Replaces the input of `operator` with one that has the same properties.
fn with_input(operator: &Plan, input: Plan) -> Result<Plan> {
    let options = ReplaceChildrenOptions::new(ChildrenPropertiesMode::Keep);
    operator.clone().replace_children(vec![input], options)
}

fn to_storage_error(error: DataFusionError) -> storage::Error {
    storage::Error::Predicate(Box::new(error))
}
