//! Optimizer rule that passes the predicates on tags to the scan below them (`scan::series_filter`).

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{BinaryExpr, InListExpr, IsNotNullExpr};
use datafusion::physical_expr::{PhysicalExpr, split_conjunction};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::filter::FilterExec;
use sql::walk::WalkTree;

use super::substitute::Plan;
use crate::scan::exec::ShardScanExec;
use crate::scan::series_filter::SeriesFilter;

/// The optimizer rule. It must run before operators are inserted between filters and scans.
#[derive(Debug)]
pub(crate) struct SeriesFilterPushdown;

impl PhysicalOptimizerRule for SeriesFilterPushdown {
    fn optimize(&self, plan: Plan, _config: &ConfigOptions) -> Result<Plan> {
        let plan = plan.transform_down_dyn(|operator| {
            let Some(scan) = filtered_scan(&operator) else {
                return Ok(Transformed::no(operator));
            };
            let scan: Plan = Arc::new(scan);
            let filters = operator.transform_up_dyn(|input| {
                Ok(if input.is::<ShardScanExec>() {
                    Transformed::yes(scan.clone())
                } else {
                    Transformed::no(input)
                })
            })?;
            Ok(Transformed::new(
                filters.data,
                true,
                TreeNodeRecursion::Jump,
            ))
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "SeriesFilterPushdown"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// If `operator` is a stack of filters on a scan, returns that scan with a series filter.
fn filtered_scan(mut operator: &Plan) -> Option<ShardScanExec> {
    let mut terms = Vec::new();
    while let Some(filter) = operator.downcast_ref::<FilterExec>() {
        terms.extend(split_conjunction(filter.predicate()));
        operator = filter.input();
    }
    if terms.is_empty() {
        return None;
    }

    let scan = operator.downcast_ref::<ShardScanExec>()?;
    let terms = terms.into_iter().filter(|term| !passes_most_series(term));
    scan.with_series_filter(SeriesFilter::from_terms(
        terms,
        &scan.config().request.table,
    )?)
}

/// Returns whether `term` only excludes single values.
fn passes_most_series(term: &Arc<dyn PhysicalExpr>) -> bool {
    let binary = term.downcast_ref::<BinaryExpr>();
    term.is::<IsNotNullExpr>()
        || binary.is_some_and(|binary| *binary.op() == Operator::NotEq)
        || term
            .downcast_ref::<InListExpr>()
            .is_some_and(InListExpr::negated)
}
