//! Analyzer rule that replaces the gap-filling functions with a [`GapFill`] node.
//!
//! ```text
//! Projection: bucket, locf(avg(v))          Projection: bucket, "locf(avg(v))"
//!   Aggregate: time_bucket_gapfill(…)         GapFill
//!     Filter: time >= a AND time < b    =>      Projection: *, avg(v) AS "locf(avg(v))"
//!                                                 Aggregate: time_bucket(…)
//!                                                   Filter: time >= a AND time < b
//! ```
//!
//! `HAVING` and window functions stay above the node, so they see the added rows. For
//! `locf(…, true)`, the lower bound moves from the filter to a group key, which keeps earlier
//! rows apart even within the first bucket.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Column, Result, ScalarValue, plan_err};
use datafusion::logical_expr::expr::Between;
use datafusion::logical_expr::utils::{conjunction, split_conjunction};
use datafusion::logical_expr::{
    Aggregate, BinaryExpr, Expr, Extension, LogicalPlan, LogicalPlanBuilder, Operator, ScalarUDF,
    binary_expr, cast, lit,
};
use datafusion::optimizer::AnalyzerRule;

use super::Fill;
use super::markers::Marker;
use super::node::{GapFill, GapFillSpec};
use crate::expr_util::rewrite_node_exprs;
use crate::functions::time_bucket::TimeBucket;
use crate::walk::{WalkPlan, WalkTree};

/// Name of the group key that is false for rows before the range.
pub(crate) const IN_RANGE: &str = "alluvium.in_range\t";
const TIMESTAMP: DataType = DataType::Timestamp(TimeUnit::Nanosecond, None);

/// The analyzer rule. It must run before type coercion, which hides the time column in casts, and
/// which updates the schemas above the node.
#[derive(Debug)]
pub struct PlanGapFill;

impl AnalyzerRule for PlanGapFill {
    fn name(&self) -> &str {
        "plan_gap_fill"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        let plan = plan.transform_down_with_subqueries_dyn(|node| {
            let is_filled = matches!(node.inputs()[..], [input] if is_gap_filled(input));
            let node = if is_filled {
                rewrite_select(node, Vec::new())?
            } else {
                node
            };
            if let Some((marker, _)) = marker_calls(&node)?.first().and_then(Marker::of_call) {
                return marker.misplaced();
            }
            Ok(Transformed::new_transformed(node, is_filled))
        })?;
        Ok(plan.data)
    }
}

/// Returns whether `plan` is an aggregate with gap filling, or its `HAVING` or window functions.
fn is_gap_filled(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Aggregate(aggregate) => find_bucket_key(aggregate).is_some(),
        LogicalPlan::Filter(filter) => is_gap_filled(&filter.input),
        LogicalPlan::Window(window) => is_gap_filled(&window.input),
        _ => false,
    }
}

/// Returns the position and the arguments of the `time_bucket_gapfill` key.
fn find_bucket_key(aggregate: &Aggregate) -> Option<(usize, Vec<Expr>)> {
    let keys = &aggregate.group_expr;
    if keys.iter().any(|key| matches!(key, Expr::GroupingSet(_))) {
        return None;
    }
    keys.iter().enumerate().find_map(|(position, key)| {
        let key = match key {
            Expr::Alias(alias) => alias.expr.as_ref(),
            key => key,
        };
        let (marker, arguments) = Marker::of_call(key)?;
        (marker == Marker::Bucket).then(|| (position, arguments.to_vec()))
    })
}

/// Returns the outermost calls of markers in the expressions of one node.
fn marker_calls(node: &LogicalPlan) -> Result<Vec<Expr>> {
    let mut calls = Vec::new();
    node.apply_expressions_dyn(|expression| {
        expression.apply_dyn(|expr| {
            if Marker::of_call(expr).is_none() {
                return Ok(TreeNodeRecursion::Continue);
            }
            calls.push(expr.clone());
            Ok(TreeNodeRecursion::Jump)
        })?;
        Ok(TreeNodeRecursion::Continue)
    })?;
    Ok(calls)
}

/// Returns the column that holds the result of a call of `locf` or `interpolate`.
fn result_column(call: &Expr) -> Column {
    Column::new_unqualified(call.schema_name().to_string())
}

/// Rewrites `node` and the nodes below it, down to the aggregate. `calls` are the calls of `locf`
/// and `interpolate` above `node`.
fn rewrite_select(node: LogicalPlan, mut calls: Vec<Expr>) -> Result<LogicalPlan> {
    if let LogicalPlan::Aggregate(aggregate) = node {
        return plan_aggregate(aggregate, &calls);
    }

    for call in marker_calls(&node)? {
        if !calls
            .iter()
            .any(|c| result_column(c) == result_column(&call))
        {
            calls.push(call);
        }
    }

    let node = rewrite_node_exprs(node, |expression| {
        expression.transform_down_dyn(|expr| {
            Ok(if Marker::of_call(&expr).is_some() {
                Transformed::yes(Expr::Column(result_column(&expr)))
            } else {
                Transformed::no(expr)
            })
        })
    })?;

    let node = node
        .data
        .map_children_dyn(|input| rewrite_select(input, calls.clone()).map(Transformed::yes))?;
    node.data.recompute_schema()
}

/// Returns the value that a call of `locf` or `interpolate` fills, and the method.
fn parse_fill(call: &Expr) -> Result<(Expr, Fill)> {
    match Marker::of_call(call) {
        Some((Marker::Interpolate, [value])) => {
            Ok((cast(value.clone(), DataType::Float64), Fill::Linear))
        }
        Some((Marker::Locf, [value])) => Ok((value.clone(), Fill::Previous { look_back: false })),
        Some((Marker::Locf, [value, Expr::Literal(ScalarValue::Boolean(Some(flag)), _)])) => {
            Ok((value.clone(), Fill::Previous { look_back: *flag }))
        }
        Some((Marker::Locf, _)) => plan_err!("the second argument of locf must be true or false"),
        _ => Marker::Bucket.misplaced(),
    }
}

/// Replaces an aggregate that has a `time_bucket_gapfill` key.
fn plan_aggregate(aggregate: Aggregate, calls: &[Expr]) -> Result<LogicalPlan> {
    let Some((bucket, mut arguments)) = find_bucket_key(&aggregate) else {
        return Marker::Bucket.misplaced();
    };

    let role = |position: usize| {
        if position >= aggregate.group_expr.len() {
            Fill::Null
        } else if position == bucket {
            Fill::Bucket
        } else {
            Fill::Key
        }
    };
    let roles = (0..).map(role);
    let mut columns: Vec<(Column, Fill)> =
        aggregate.schema.columns().into_iter().zip(roles).collect();

    let mut projection: Vec<Expr> = columns
        .iter()
        .map(|(column, _)| Expr::Column(column.clone()))
        .collect();
    for call in calls {
        let (value, fill) = parse_fill(call)?;
        let column = result_column(call);
        projection.push(value.alias(column.name.clone()));
        columns.push((column, fill));
    }

    let mut keys = aggregate.group_expr;
    keys[bucket] = ScalarUDF::new_from_impl(TimeBucket::new())
        .call(arguments.clone())
        .alias(columns[bucket].0.name.clone());
    let time = without_casts(arguments.remove(1));
    if arguments.iter().any(Expr::any_column_refs) {
        return plan_err!(
            "the interval and the zone of time_bucket_gapfill must be constants; use \
             time_bucket for a zone from a column, or fill each zone in its own query"
        );
    }

    let mut input = Arc::unwrap_or_clone(aggregate.input);
    let bounds = time_bounds(&input, &time)?;

    let looks_back = |(_, fill): &(Column, Fill)| *fill == Fill::Previous { look_back: true };
    let in_range = columns
        .iter()
        .any(looks_back)
        .then(|| Column::new_unqualified(IN_RANGE));
    if let (Some(in_range), LogicalPlan::Filter(filter)) = (&in_range, &mut input) {
        let is_start = |term: &Expr| as_bound(term, &time).is_some_and(|(op, _)| is_lower(op));
        let (lower, others): (Vec<Expr>, Vec<Expr>) =
            conjuncts(&filter.predicate).into_iter().partition(is_start);
        filter.predicate = conjunction(others).unwrap_or(lit(true));
        keys.push(conjunction(lower).unwrap_or(lit(true)).alias(IN_RANGE));
        projection.push(Expr::Column(in_range.clone()));
    }

    let aggregate = Aggregate::try_new(Arc::new(input), keys, aggregate.aggr_expr)?;
    let input = LogicalPlanBuilder::from(LogicalPlan::Aggregate(aggregate))
        .project(projection)?
        .build()?;

    let (bound_operators, mut constants): (Vec<Operator>, Vec<Expr>) = bounds.into_iter().unzip();
    constants.extend(arguments);
    let spec = GapFillSpec {
        columns,
        in_range,
        bound_operators,
    };
    Ok(LogicalPlan::Extension(Extension {
        node: Arc::new(GapFill::try_new(input, spec, constants)?),
    }))
}

/// Removes `AT TIME ZONE` and other casts that do not change the instant.
fn without_casts(time: Expr) -> Expr {
    match time {
        Expr::Cast(cast)
            if matches!(
                cast.field.data_type(),
                DataType::Timestamp(TimeUnit::Nanosecond, _)
            ) =>
        {
            without_casts(*cast.expr)
        }
        time => time,
    }
}

/// Returns the constants that the `WHERE` clause compares `time` with, as timestamps. Fails unless
/// there are a lower and an upper bound.
fn time_bounds(input: &LogicalPlan, time: &Expr) -> Result<Vec<(Operator, Expr)>> {
    let terms = match input {
        LogicalPlan::Filter(filter) => conjuncts(&filter.predicate),
        _ => Vec::new(),
    };
    let bounds: Vec<(Operator, Expr)> = terms
        .iter()
        .filter_map(|term| as_bound(term, time))
        .map(|(op, bound)| (op, cast(bound.clone(), TIMESTAMP)))
        .collect();
    let lower_bounds = bounds.iter().filter(|(op, _)| is_lower(*op)).count();
    if lower_bounds == 0 || lower_bounds == bounds.len() {
        return plan_err!(
            "time_bucket_gapfill requires a bounded time range: give a start and an end in the \
             WHERE clause of the same SELECT, as in time >= now() - INTERVAL '1 day' AND time < \
             now()"
        );
    }
    Ok(bounds)
}

/// Splits a predicate at `AND`, including that of `BETWEEN`.
fn conjuncts(predicate: &Expr) -> Vec<Expr> {
    let mut terms = Vec::new();
    for term in split_conjunction(predicate) {
        match term {
            Expr::Between(Between {
                expr,
                negated: false,
                low,
                high,
            }) if !expr.is_volatile() => {
                for (op, bound) in [(Operator::GtEq, low), (Operator::LtEq, high)] {
                    terms.push(binary_expr(Expr::clone(expr), op, Expr::clone(bound)));
                }
            }
            term => terms.push(term.clone()),
        }
    }
    terms
}

/// Returns the operator and the constant if `term` can be written as `time <operator> constant`.
fn as_bound<'a>(term: &'a Expr, time: &Expr) -> Option<(Operator, &'a Expr)> {
    let Expr::BinaryExpr(BinaryExpr { left, op, right }) = term else {
        return None;
    };
    let (op, bound) = match (left.as_ref(), right.as_ref()) {
        (left, right) if left == time => (*op, right),
        (left, right) if right == time => (op.swap()?, left),
        _ => return None,
    };
    let is_constant = !bound.any_column_refs() && !bound.contains_outer() && !bound.is_volatile();
    let is_inequality = is_lower(op) || matches!(op, Operator::Lt | Operator::LtEq);
    (is_constant && is_inequality).then_some((op, bound))
}

fn is_lower(op: Operator) -> bool {
    matches!(op, Operator::Gt | Operator::GtEq)
}
