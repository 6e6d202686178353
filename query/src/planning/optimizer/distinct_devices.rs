//! Optimizer rule that counts distinct devices beside other aggregates in two levels, by device first.
//!
//! ```text
//! Aggregate: day, count(DISTINCT device_id), avg(v)      Projection: day, devices, sum / count
//!   TableScan: readings                             =>     Aggregate: day, count(device_id), sum(s), sum(n)
//!                                                            Aggregate: day, device_id, sum(v) AS s, count(v) AS n
//!                                                              TableScan: readings
//! ```
//!
//! Groups can be spread over partitions and spilled, but the set of one `count(DISTINCT …)` cannot.
//! DataFusion does the same only beside `sum`, `min` and `max`, and only without a `FILTER`.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::{
    Aggregate, Expr, ExprFunctionExt, ExprSchemable, LogicalPlan, LogicalPlanBuilder, ident, lit,
    when,
};
use datafusion::optimizer::{ApplyOrder, OptimizerConfig, OptimizerRule};
use sql::expr_util::unaliased;
use sql::walk::WalkTree;

use super::split_calls::{SplitCalls, with_columns_of};
use crate::catalog::materialized_view::merge::aggregate_call;
use crate::catalog::materialized_view::patterns::has_column_per_expression;
use crate::planning::plan_paths::device_tag;

/// The name of the device among the keys of the lower aggregate.
const DEVICE: &str = "alluvium.device\t";

/// The rule.
#[derive(Debug)]
pub(crate) struct CountDevicesInTwoLevels;

impl OptimizerRule for CountDevicesInTwoLevels {
    fn name(&self) -> &str {
        "count_devices_in_two_levels"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        _config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        if let LogicalPlan::Aggregate(aggregate) = &plan
            && let Some(device) = counted_device(aggregate)?
            && let Some(rewritten) = by_device_first(aggregate, device)?
            && rewritten
                .schema()
                .has_equivalent_names_and_types(plan.schema())
                .is_ok()
        {
            return Ok(Transformed::yes(rewritten));
        }
        Ok(Transformed::no(plan))
    }
}

/// Returns `call` if it is `count(DISTINCT …)` of one value.
fn as_distinct_count(call: &Expr) -> Option<&AggregateFunction> {
    match unaliased(call) {
        Expr::AggregateFunction(call) if call.func.name() == "count" => {
            Some(call).filter(|call| call.params.distinct && call.params.args.len() == 1)
        }
        _ => None,
    }
}

/// Returns the argument of the first distinct count, if it has the name of a device tag below.
fn counted_device(aggregate: &Aggregate) -> Result<Option<&Expr>> {
    let count = aggregate.aggr_expr.iter().find_map(as_distinct_count);
    let Some(argument) = count.map(|count| &count.params.args[0]) else {
        return Ok(None);
    };
    // The elimination of common subexpressions keeps the name as an alias.
    let name = argument.qualified_name().1;
    let is_device = aggregate.input.exists_dyn(|node| {
        Ok(matches!(node, LogicalPlan::TableScan(scan) if device_tag(scan).as_ref() == Some(&name)))
    })?;
    Ok(is_device.then_some(argument))
}

/// Returns the plan that has the columns of `aggregate`, or `None` if it cannot be divided.
fn by_device_first(aggregate: &Aggregate, device: &Expr) -> Result<Option<LogicalPlan>> {
    let is_unusual = |key: &Expr| matches!(key, Expr::GroupingSet(_)) || key == device;
    if !has_column_per_expression(aggregate) || aggregate.group_expr.iter().any(is_unusual) {
        return Ok(None);
    }

    let mut calls = SplitCalls::default();
    let mut results = Vec::new();
    for call in &aggregate.aggr_expr {
        let result = match as_distinct_count(call) {
            Some(count) if count.params.args[0] == *device => {
                Some(count_groups(count, &mut calls)?)
            }
            _ => split_other(call, aggregate, &mut calls)?,
        };
        let Some(result) = result else {
            return Ok(None);
        };
        results.push(result);
    }

    let names = (0..aggregate.group_expr.len()).map(|index| format!("alluvium.key_{index}\t"));
    let lower_keys = aggregate.group_expr.iter().zip(names.clone());
    let lower_keys = lower_keys.map(|(key, name)| unaliased(key).clone().alias(name));
    let lower_keys = lower_keys.chain([unaliased(device).clone().alias(DEVICE)]);
    let groups = LogicalPlanBuilder::from(aggregate.input.clone())
        .aggregate(lower_keys, calls.lower)?
        .aggregate(names.map(ident), calls.upper)?;
    with_columns_of(aggregate, groups.build()?, results).map(Some)
}

/// Adds the upper call that replaces the distinct `count`, and returns its column.
fn count_groups(count: &AggregateFunction, calls: &mut SplitCalls) -> Result<Expr> {
    let mut upper = aggregate_call("count", vec![ident(DEVICE)])?;
    if count.params.filter.is_some() {
        let rows = calls.add_lower("count", count)?;
        upper = upper.filter(rows.gt(lit(0_i64))).build()?;
    }
    Ok(calls.add_upper(upper))
}

/// Divides a call that is not a count of devices, and returns the expression of its result.
fn split_other(call: &Expr, aggregate: &Aggregate, calls: &mut SplitCalls) -> Result<Option<Expr>> {
    let Expr::AggregateFunction(function) = unaliased(call) else {
        return Ok(None);
    };
    let name = function.func.name();
    for argument in function.params.args.iter().filter(|_| name == "avg") {
        if argument.get_type(aggregate.input.schema())? != DataType::Float64 {
            return Ok(None);
        }
    }
    match calls.split(call)? {
        Some(count) if name == "count" => {
            let count = when(count.clone().is_not_null(), count).otherwise(lit(0_i64))?;
            Ok(Some(count))
        }
        result => Ok(result),
    }
}
