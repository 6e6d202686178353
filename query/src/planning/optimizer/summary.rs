//! Optimizer rule that lets the storage compute `count`, `min` and `max` of a whole scan.
//!
//! ```text
//! Aggregate(Final): count(*), max(v)              Aggregate(Final): count(*), max(v)
//!   Aggregate(Partial): count(*), max(v)    =>      ShardScanExec: summary
//!     ShardScanExec: rows
//! ```
//!
//! The state of each of these functions is its result so far. The storage takes it from metadata
//! where that is exact and otherwise from the rows, so the plan does not depend on the data.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_expr::expressions::{Column, Literal};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use sql::walk::WalkTree;
use storage::{ScanColumn, ScanRequest, Statistic};

use crate::scan::exec::ShardScanExec;

/// The optimizer rule. It must run before operators are inserted between aggregates and scans.
#[derive(Debug)]
pub(crate) struct SummaryPushdown;

impl PhysicalOptimizerRule for SummaryPushdown {
    fn optimize(
        &self,
        plan: Arc<dyn ExecutionPlan>,
        _config: &ConfigOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = plan.transform_up_dyn(|operator| {
            let aggregate = operator.downcast_ref::<AggregateExec>();
            Ok(match aggregate.and_then(summary_scan) {
                Some(scan) => Transformed::yes(Arc::new(scan) as Arc<dyn ExecutionPlan>),
                None => Transformed::no(operator),
            })
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "SummaryPushdown"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// Returns the scan that has the same output as `aggregate`, if there is one.
fn summary_scan(aggregate: &AggregateExec) -> Option<ShardScanExec> {
    let scan = aggregate.input().downcast_ref::<ShardScanExec>()?;
    let request = &scan.config().request;
    // Metadata does not cover a subset of the series.
    if *aggregate.mode() != AggregateMode::Partial
        || !aggregate.group_expr().is_true_no_grouping()
        || aggregate.filter_expr().iter().any(Option::is_some)
        || !request.tags.is_empty()
    {
        return None;
    }

    let statistics: Vec<Statistic> = aggregate
        .aggr_expr()
        .iter()
        .map(|call| as_statistic(call, request))
        .collect::<Option<_>>()?;
    // A time-ordered scan finds one end of the time range quickly even if sources overlap.
    if matches!(
        statistics[..],
        [] | [Statistic::Min(ScanColumn::Time) | Statistic::Max(ScanColumn::Time)]
    ) {
        return None;
    }

    let summary = scan.with_summary(statistics)?;
    let states = aggregate.schema();
    let columns = summary.schema();
    let state_types = states.fields().iter().map(|field| field.data_type());
    let has_same_types = state_types.eq(columns.fields().iter().map(|field| field.data_type()));
    has_same_types.then_some(summary)
}

fn as_statistic(call: &AggregateFunctionExpr, request: &ScanRequest) -> Option<Statistic> {
    let [argument] = &call.expressions()[..] else {
        return None;
    };
    let column = argument
        .downcast_ref::<Column>()
        .and_then(|column| request.projection.get(column.index()).copied());
    let is_constant = argument
        .downcast_ref::<Literal>()
        .is_some_and(|literal| !literal.value().is_null());
    let statistic = match call.fun().name() {
        "count" if is_constant => Statistic::Count(ScanColumn::Time),
        "count" => Statistic::Count(column?),
        "min" => Statistic::Min(column?),
        "max" => Statistic::Max(column?),
        _ => return None,
    };
    (!call.is_distinct() && statistic.is_valid_for(&request.table)).then_some(statistic)
}
