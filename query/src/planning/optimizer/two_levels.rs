//! Optimizer rule that computes an aggregate in two levels, if finer groups come cheaply from runs.
//!
//! ```text
//! Aggregate: day, count(DISTINCT device_id), avg(v)      Projection: day, devices, sum / count
//!   TableScan: readings                             =>     Aggregate: day, count(device_id), sum(s), sum(n)
//!                                                            Aggregate: day, device_id, sum(v) AS s, count(v) AS n
//!                                                              TableScan: readings
//! ```
//!
//! - A count of distinct devices groups by device first. Groups can be spread over partitions and
//!   spilled, but the set of one `count(DISTINCT …)` cannot. DataFusion does the same only beside `sum`,
//!   `min` and `max`, and only without a `FILTER`.
//! - `array_agg(DISTINCT x ORDER BY x)` groups by `x` first, and then sorts groups in place of rows.
//! - `ROLLUP`, `CUBE` and `GROUPING SETS` group by all keys first, and not each row once for each set.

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

/// The name of the distinct value among the keys of the lower aggregate, and the prefix of the others.
const VALUE: &str = "alluvium.value\t";
const KEY_PREFIX: &str = "alluvium.key_";

/// The rule.
#[derive(Debug)]
pub(crate) struct AggregateInTwoLevels;

impl OptimizerRule for AggregateInTwoLevels {
    fn name(&self) -> &str {
        "aggregate_in_two_levels"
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
            && let Some(rewritten) = in_two_levels(aggregate)?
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

/// Returns the plan that has the columns of `aggregate`, or `None` if it is not divided.
fn in_two_levels(aggregate: &Aggregate) -> Result<Option<LogicalPlan>> {
    let (keys, value) = match &aggregate.group_expr[..] {
        [Expr::GroupingSet(sets)] => (sets.distinct_expr(), None),
        keys => match distinct_value(aggregate)? {
            Some(value) if has_column_per_expression(aggregate) => {
                (keys.iter().collect(), Some(value))
            }
            _ => return Ok(None),
        },
    };
    let is_unsuitable = |key: &&Expr| match key {
        Expr::GroupingSet(_) => true,
        Expr::Column(column) if column.name.starts_with(KEY_PREFIX) => true,
        _ => Some(*key) == value,
    };
    // Without a key that varies, the lower aggregate would return a row for an empty input.
    let has_variable = keys.iter().copied().chain(value).any(Expr::any_column_refs);
    if keys.iter().any(is_unsuitable) || !has_variable {
        return Ok(None);
    }

    let mut calls = SplitCalls::default();
    let results = aggregate.aggr_expr.iter();
    let results = results.map(|call| split_call(call, value, aggregate, &mut calls));
    let Some(results) = results.collect::<Result<Option<Vec<Expr>>>>()? else {
        return Ok(None);
    };

    let name_of = |key: &Expr| {
        let index = keys.iter().position(|other| *other == key);
        format!("{KEY_PREFIX}{}\t", index.expect("all keys are listed"))
    };
    let lower_keys = keys
        .iter()
        .map(|key| unaliased(key).clone().alias(name_of(key)));
    let lower_keys = lower_keys.chain(value.map(|value| unaliased(value).clone().alias(VALUE)));
    let upper_keys = aggregate.group_expr.iter().map(|key| match key {
        Expr::GroupingSet(_) => {
            let to_column = |member: Expr| Ok(Transformed::yes(ident(name_of(&member))));
            Ok(key.clone().map_children_dyn(to_column)?.data)
        }
        _ => Ok(ident(name_of(key))),
    });
    let groups = LogicalPlanBuilder::from(aggregate.input.clone())
        .aggregate(lower_keys, calls.lower)?
        .aggregate(upper_keys.collect::<Result<Vec<Expr>>>()?, calls.upper)?;
    with_columns_of(aggregate, groups.build()?, results).map(Some)
}

/// Returns `call` and its value, if it is a `DISTINCT` call whose other arguments are constants.
fn as_distinct_call(call: &Expr) -> Option<(&AggregateFunction, &Expr)> {
    let Expr::AggregateFunction(call) = unaliased(call) else {
        return None;
    };
    let (value, options) = call.params.args.split_first()?;
    let is_suitable = match call.func.name() {
        "count" => options.is_empty(),
        "array_agg" | "string_agg" => {
            call.params.filter.is_none()
                && options.iter().all(|option| option.as_literal().is_some())
                && call.params.order_by.iter().all(|key| key.expr == *value)
        }
        _ => false,
    };
    (call.params.distinct && is_suitable).then_some((call, value))
}

/// Returns the value of the first `DISTINCT` call that sorts it, or that counts the devices.
fn distinct_value(aggregate: &Aggregate) -> Result<Option<&Expr>> {
    for (call, value) in aggregate.aggr_expr.iter().filter_map(as_distinct_call) {
        let is_worthwhile = if call.func.name() == "count" {
            // The elimination of common subexpressions keeps the name as an alias.
            let name = Some(value.qualified_name().1);
            let has_tag = |node: &LogicalPlan| {
                Ok(matches!(node, LogicalPlan::TableScan(scan) if device_tag(scan) == name))
            };
            aggregate.input.exists_dyn(has_tag)?
        } else {
            // A key would keep the two zeros of floats apart.
            let data_type = value.get_type(aggregate.input.schema())?;
            !call.params.order_by.is_empty() && !data_type.is_floating() && !data_type.is_nested()
        };
        if is_worthwhile {
            return Ok(Some(value));
        }
    }
    Ok(None)
}

/// Divides `call`, and returns the expression of its result. The lower aggregate groups by `value`.
fn split_call(
    call: &Expr,
    value: Option<&Expr>,
    aggregate: &Aggregate,
    calls: &mut SplitCalls,
) -> Result<Option<Expr>> {
    let Some((call, _)) = as_distinct_call(call).filter(|(_, own)| Some(*own) == value) else {
        return split_other(call, aggregate, calls);
    };
    if call.func.name() == "count" {
        return count_groups(call, calls).map(Some);
    }

    let mut list = call.clone();
    list.params.distinct = false;
    list.params.args[0] = ident(VALUE);
    for key in &mut list.params.order_by {
        key.expr = ident(VALUE);
    }
    Ok(Some(calls.add_upper(Expr::AggregateFunction(list))))
}

/// Adds the upper call that replaces the distinct `count`, and returns its column.
fn count_groups(count: &AggregateFunction, calls: &mut SplitCalls) -> Result<Expr> {
    let mut upper = aggregate_call("count", vec![ident(VALUE)])?;
    if count.params.filter.is_some() {
        let rows = calls.add_lower("count", count)?;
        upper = upper.filter(rows.gt(lit(0_i64))).build()?;
    }
    Ok(calls.add_upper(upper))
}

/// Divides a call without `DISTINCT`, and returns the expression of its result.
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
