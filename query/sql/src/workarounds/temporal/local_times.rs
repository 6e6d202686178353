//! Rejects `AT TIME ZONE` on the result of `to_local_time`, including through a column.
//!
//! In DataFusion 55.2 a wall-clock time has the same type as a UTC timestamp, so the conversion in
//! `zones` would shift it a second time:
//!
//! `SELECT to_local_time(TIMESTAMP '2024-03-01 09:00:00' AT TIME ZONE 'Asia/Tokyo') AT TIME ZONE
//! 'Asia/Tokyo'`
//!
//! Stock DataFusion returns 09:00 in Tokyo, but only because its `AT TIME ZONE` reads any timestamp
//! without a zone as wall-clock time. There is no reliable inverse of `to_local_time`, since an
//! hour repeats when daylight saving time ends.

use std::collections::HashSet;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{Column, Result, plan_err};
use datafusion::logical_expr::{Distinct, Expr, LogicalPlan};
use datafusion::optimizer::AnalyzerRule;

use crate::walk::{WalkPlan, WalkTree};

/// Analyzer rule that rejects such conversions. Runs before type coercion, so every cast that it
/// sees was written by the user.
#[derive(Debug)]
pub struct RejectRezonedLocalTime;

impl AnalyzerRule for RejectRezonedLocalTime {
    fn name(&self) -> &str {
        "reject_rezoned_local_time"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        wall_clock_columns(&plan)?;
        Ok(plan)
    }
}

/// Returns the output columns of a node that hold wall-clock times. Returns an error if the node or
/// a descendant assigns a zone to one.
fn wall_clock_columns(plan_node: &LogicalPlan) -> Result<HashSet<Column>> {
    let mut input_columns = HashSet::new();
    for input in plan_node.inputs() {
        input_columns.extend(wall_clock_columns(input)?);
    }
    plan_node.apply_subqueries_dyn(|subquery| {
        wall_clock_columns(subquery).map(|_| TreeNodeRecursion::Continue)
    })?;

    plan_node.apply_expressions_dyn(|value| {
        value.apply_dyn(|expr| match expr {
            Expr::Cast(cast)
                if matches!(cast.field.data_type(), DataType::Timestamp(_, Some(_)))
                    && is_wall_clock(&cast.expr, &input_columns) =>
            {
                plan_err!(
                    "cannot apply a time zone to the result of to_local_time; use \
                     date_trunc('day', time AT TIME ZONE '…') to truncate in local time and keep \
                     the zone"
                )
            }
            _ => Ok(TreeNodeRecursion::Continue),
        })
    })?;

    let are_local: Vec<bool> = match plan_node {
        LogicalPlan::Projection(projection) => projection
            .expr
            .iter()
            .map(|value| is_wall_clock(value, &input_columns))
            .collect(),
        LogicalPlan::Aggregate(aggregate)
            if !matches!(aggregate.group_expr[..], [Expr::GroupingSet(_)]) =>
        {
            aggregate
                .group_expr
                .iter()
                .chain(&aggregate.aggr_expr)
                .map(|value| is_wall_clock(value, &input_columns))
                .collect()
        }
        LogicalPlan::Distinct(Distinct::On(distinct)) => distinct
            .select_expr
            .iter()
            .map(|value| is_wall_clock(value, &input_columns))
            .collect(),
        LogicalPlan::Window(window) => {
            let inherited = window
                .input
                .schema()
                .columns()
                .into_iter()
                .map(|column| input_columns.contains(&column));
            inherited
                .chain(
                    window
                        .window_expr
                        .iter()
                        .map(|value| is_wall_clock(value, &input_columns)),
                )
                .collect()
        }
        LogicalPlan::SubqueryAlias(_) | LogicalPlan::Union(_) if !input_columns.is_empty() => {
            plan_node.inputs()[0]
                .schema()
                .columns()
                .iter()
                .map(|column| input_columns.contains(column))
                .collect()
        }
        _ => return Ok(input_columns),
    };

    let local = plan_node
        .schema()
        .iter()
        .zip(are_local)
        .filter(|((_, field), is_local)| {
            *is_local && matches!(field.data_type(), DataType::Timestamp(_, None))
        });
    Ok(local.map(|(column, _)| column.into()).collect())
}

/// Returns whether an expression is a wall-clock time, or is selected, shifted or truncated from
/// one.
fn is_wall_clock(time: &Expr, local: &HashSet<Column>) -> bool {
    match time {
        Expr::Column(column) => local.contains(column),
        Expr::Alias(alias) => is_wall_clock(&alias.expr, local),
        Expr::BinaryExpr(binary) => {
            is_wall_clock(&binary.left, local)
                || (binary.left.as_literal().is_some() && is_wall_clock(&binary.right, local))
        }
        Expr::Cast(cast) => {
            matches!(cast.field.data_type(), DataType::Timestamp(_, None))
                && is_wall_clock(&cast.expr, local)
        }
        Expr::WindowFunction(call) => call
            .params
            .args
            .first()
            .is_some_and(|time| is_wall_clock(time, local)),
        Expr::Case(case) => case
            .when_then_expr
            .iter()
            .map(|(_, then)| then)
            .chain(&case.else_expr)
            .any(|then| is_wall_clock(then, local)),
        Expr::AggregateFunction(call) => call
            .params
            .args
            .first()
            .is_some_and(|time| is_wall_clock(time, local)),
        Expr::ScalarFunction(call) => match (call.name(), &call.args[..]) {
            ("date_trunc" | "date_bin" | "time_bucket", [_, time, ..])
            | ("coalesce", [time, ..]) => is_wall_clock(time, local),
            (name, _) => name == "to_local_time",
        },
        _ => false,
    }
}
