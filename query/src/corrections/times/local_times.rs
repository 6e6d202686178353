//! `to_local_time(…) AT TIME ZONE 'Asia/Tokyo'` is refused, also where the first has become a column.
//!
//! What clocks show has the type of a time in UTC, and would be shifted a second time. There is no sure way back: clocks repeat an hour each year.

use std::collections::HashSet;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{TreeNode, TreeNodeRecursion};
use datafusion::common::{Column, Result, plan_err};
use datafusion::logical_expr::{Distinct, Expr, LogicalPlan};
use datafusion::optimizer::AnalyzerRule;

/// The rule; for plans whose types are not agreed on yet, so that each cast was asked for.
#[derive(Debug)]
pub(crate) struct LocalTimes;

impl AnalyzerRule for LocalTimes {
    fn name(&self) -> &str {
        "local_times"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        local_columns(&plan)?;
        Ok(plan)
    }
}

/// The columns of a step that tell what clocks show; an error where it, or one below, gives such a time a zone.
fn local_columns(step: &LogicalPlan) -> Result<HashSet<Column>> {
    let mut given = HashSet::new();
    for input in step.inputs() {
        given.extend(local_columns(input)?);
    }
    step.apply_subqueries(|subquery| local_columns(subquery).map(|_| TreeNodeRecursion::Continue))?;
    step.apply_expressions(|value| {
        value.apply(|part| match part {
            Expr::Cast(cast) if matches!(cast.field.data_type(), DataType::Timestamp(_, Some(_))) && is_shown(&cast.expr, &given) => {
                plan_err!("what to_local_time gives gets no zone again: date_trunc('day', time AT TIME ZONE '…') cuts by the clocks there and keeps it")
            }
            _ => Ok(TreeNodeRecursion::Continue),
        })
    })?;
    let are_local: Vec<bool> = match step {
        LogicalPlan::Projection(projection) => projection.expr.iter().map(|value| is_shown(value, &given)).collect(),
        LogicalPlan::Aggregate(groups) if !matches!(groups.group_expr[..], [Expr::GroupingSet(_)]) => {
            groups.group_expr.iter().chain(&groups.aggr_expr).map(|value| is_shown(value, &given)).collect()
        }
        LogicalPlan::Distinct(Distinct::On(first)) => first.select_expr.iter().map(|value| is_shown(value, &given)).collect(),
        LogicalPlan::Window(window) => {
            let passed = window.input.schema().columns().into_iter().map(|column| given.contains(&column));
            passed.chain(window.window_expr.iter().map(|value| is_shown(value, &given))).collect()
        }
        LogicalPlan::SubqueryAlias(_) | LogicalPlan::Union(_) if !given.is_empty() => {
            step.inputs()[0].schema().columns().iter().map(|column| given.contains(column)).collect()
        }
        _ => return Ok(given),
    };
    let local = step
        .schema()
        .iter()
        .zip(are_local)
        .filter(|((_, field), is_local)| *is_local && matches!(field.data_type(), DataType::Timestamp(_, None)));
    Ok(local.map(|(column, _)| column.into()).collect())
}

/// Whether a time is one that clocks show, chosen among such, moved or cut to a bucket.
fn is_shown(time: &Expr, local: &HashSet<Column>) -> bool {
    match time {
        Expr::Column(column) => local.contains(column),
        Expr::Alias(alias) => is_shown(&alias.expr, local),
        Expr::BinaryExpr(sum) => is_shown(&sum.left, local) || (sum.left.as_literal().is_some() && is_shown(&sum.right, local)),
        Expr::Cast(cast) => matches!(cast.field.data_type(), DataType::Timestamp(_, None)) && is_shown(&cast.expr, local),
        Expr::WindowFunction(call) => call.params.args.first().is_some_and(|time| is_shown(time, local)),
        Expr::Case(case) => case.when_then_expr.iter().map(|(_, then)| then).chain(&case.else_expr).any(|then| is_shown(then, local)),
        Expr::AggregateFunction(call) => call.params.args.first().is_some_and(|time| is_shown(time, local)),
        Expr::ScalarFunction(call) => match (call.name(), &call.args[..]) {
            ("date_trunc" | "date_bin" | "time_bucket", [_, time, ..]) | ("coalesce", [time, ..]) => is_shown(time, local),
            (name, _) => name == "to_local_time",
        },
        _ => false,
    }
}
