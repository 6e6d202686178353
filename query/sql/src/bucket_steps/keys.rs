//! Recognizes the `GROUP BY` keys that depend only on the time argument of an aggregate, also where
//! a subquery computes them.

use datafusion::arrow::datatypes::{DataType, Field, Schema, TimeUnit};
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Column, DFSchema, Result, plan_err};
use datafusion::logical_expr::{Aggregate, Expr, ExprSchemable, JoinType, LogicalPlan, cast};

use crate::session_zone::{LOCAL_DATE, LOCAL_TIME};
use crate::walk::WalkTree;
use crate::workarounds::ordering::ordering_barrier::without_opaque;

/// The name of the time in a function of time.
const TIME: &str = "alluvium.time\t";
/// The name of the series' zone in a function of time, and in the output of the aggregate.
pub(super) const ZONE: &str = "alluvium.zone\t";
const UTC: &str = "+00:00";
/// Maximum number of nodes in an expression that is traced into a subquery. Each subquery can
/// double it.
const MAX_TRACED_NODES: usize = 1000;

/// Returns the schema of the input of a function of time.
pub(super) fn time_schema() -> Schema {
    let timestamp = DataType::Timestamp(TimeUnit::Nanosecond, Some(UTC.into()));
    Schema::new(vec![
        Field::new(TIME, timestamp, true),
        Field::new(ZONE, DataType::Utf8, true),
    ])
}

/// Returns `key` as an expression over [`time_schema`], if its value depends only on that of
/// `time`. Both are expressions over the output of `plan`.
///
/// # Errors
///
/// Fails if `key` is a bucket of a column from which `time` is computed. Its boundaries then cannot
/// be placed between two values of `time`.
pub(super) fn as_function_of_time(
    key: &Expr,
    time: &Expr,
    plan: &LogicalPlan,
) -> Result<Option<Expr>> {
    let time = without_conversions(time, plan.schema());
    if !key.any_column_refs() || !time.any_column_refs() {
        return Ok(None);
    }
    if let Some(function) = substitute_time(key, time, plan.schema())? {
        return Ok(Some(function));
    }

    if column_zone(key, time)?.is_some() {
        return plan_err!(
            "cannot divide steps between buckets whose time zone is a column: write time_bucket('1d', \
             time, zone) in the GROUP BY of the aggregate, and not in a subquery"
        );
    }

    let is_bucket = key.exists_dyn(|expr| Ok(bucketed_time(expr).is_some()))?;
    if is_bucket && key.column_refs().is_subset(&time.column_refs()) {
        return plan_err!(
            "cannot divide steps between buckets: the time bucket in GROUP BY is not computed from \
             the aggregate's time argument; use the same time in both"
        );
    }

    if let LogicalPlan::Join(join) = plan
        && join.join_type == JoinType::Inner
    {
        let pairs = join.on.iter().flat_map(|(a, b)| [(a, b), (b, a)]);
        for (_, equal) in pairs.filter(|(side, _)| *side == time) {
            if let Some(function) = substitute_time(key, equal, plan.schema())? {
                return Ok(Some(function));
            }
        }
    }

    let mut functions = Vec::new();
    for input in plan.inputs() {
        if let (Some(key), Some(time)) = (trace(key, plan, input)?, trace(time, plan, input)?) {
            functions.push(as_function_of_time(&key, &time, input)?);
        }
    }
    // The inputs of a union must agree.
    functions.dedup();
    Ok(functions.pop().flatten().filter(|_| functions.is_empty()))
}

/// Returns the zone to which `key` converts the columns of `time`, if that depends on the row.
pub(super) fn column_zone(key: &Expr, time: &Expr) -> Result<Option<Expr>> {
    let mut found = None;
    key.apply_dyn(|expr| {
        if let Expr::ScalarFunction(call) = expr
            && let ("time_bucket", [_, converted, zone]) | (LOCAL_TIME, [zone, converted]) =
                (call.name(), &call.args[..])
            && zone.any_column_refs()
            && !converted.column_refs().is_disjoint(&time.column_refs())
        {
            found = Some(zone.clone());
        }
        Ok(TreeNodeRecursion::Continue)
    })?;
    Ok(found)
}

/// Returns whether a function of time is known never to return to an earlier value, so that its
/// groups do not interleave.
pub(super) fn is_monotonic(function: &Expr) -> bool {
    match without_opaque(function) {
        Expr::Column(_) => true,
        Expr::Alias(alias) => is_monotonic(&alias.expr),
        Expr::Cast(cast) if matches!(cast.field.data_type(), DataType::Timestamp(..)) => {
            is_monotonic(&cast.expr)
        }
        other => bucketed_time(other).is_some_and(is_monotonic),
    }
}

/// Returns whether a function of time may return to a value after it has had others for a while.
pub(super) fn may_recur(function: &Expr) -> bool {
    !is_monotonic(function) && bucketed_time(without_opaque(function)).is_none()
}

/// Returns whether a function of time is a bucket of that time itself.
pub(super) fn is_bucket_of_time(function: &Expr) -> Result<bool> {
    let schema = DFSchema::try_from(time_schema())?;
    let mut time = bucketed_time(without_conversions(function, &schema));
    while let Some(Expr::Cast(cast)) = time.map(without_opaque) {
        time = Some(&cast.expr);
    }
    Ok(matches!(time.map(without_opaque), Some(Expr::Column(_))))
}

/// Returns the time that `expr` rounds down, if it is a bucket function or a cast to a date.
fn bucketed_time(expr: &Expr) -> Option<&Expr> {
    match expr {
        Expr::Cast(cast) if *cast.field.data_type() == DataType::Date32 => Some(&cast.expr),
        Expr::ScalarFunction(call) => match (call.name(), &call.args[..]) {
            ("time_bucket" | "date_bin" | "date_trunc" | LOCAL_DATE, [_, time, ..]) => Some(time),
            _ => None,
        },
        _ => None,
    }
}

/// Removes the wrappers of a time that do not change the instant.
pub(super) fn without_conversions<'a>(time: &'a Expr, schema: &DFSchema) -> &'a Expr {
    let inner = match without_opaque(time) {
        Expr::Alias(alias) => &alias.expr,
        // An aggregate's `FILTER` guards its arguments in this way.
        Expr::Case(case) if case.else_expr.is_none() && case.when_then_expr.len() == 1 => {
            &case.when_then_expr[0].1
        }
        Expr::Cast(cast) if keeps_instant(&cast.expr, cast.field.data_type(), schema) => &cast.expr,
        other => return other,
    };
    without_conversions(inner, schema)
}

fn keeps_instant(value: &Expr, target: &DataType, schema: &DFSchema) -> bool {
    let DataType::Timestamp(TimeUnit::Nanosecond, zone) = target else {
        return false;
    };
    match value.get_type(schema) {
        Ok(DataType::Timestamp(_, Some(_))) => true,
        Ok(DataType::Timestamp(_, None) | DataType::Date32) => {
            zone.as_deref().is_none_or(|zone| zone == UTC)
        }
        _ => false,
    }
}

/// Replaces `time` in `key` with the column of [`time_schema`]. Returns `None` if the result
/// depends on anything else but the zone of that schema.
pub(super) fn substitute_time(key: &Expr, time: &Expr, schema: &DFSchema) -> Result<Option<Expr>> {
    let column = Expr::Column(Column::new_unqualified(TIME));
    let replacement = cast(column, time.get_type(schema)?);

    let mut has_other_input = false;
    let function = key.clone().transform_down_dyn(|expr| {
        if expr == *time {
            let replacement = replacement.clone();
            return Ok(Transformed::new(replacement, true, TreeNodeRecursion::Jump));
        }
        if expr.try_as_col() == Some(&Column::new_unqualified(ZONE)) {
            return Ok(Transformed::no(expr));
        }
        has_other_input |= expr.is_volatile_node()
            || matches!(
                expr,
                Expr::Column(_)
                    | Expr::OuterReferenceColumn(..)
                    | Expr::ScalarSubquery(_)
                    | Expr::InSubquery(_)
                    | Expr::Exists(_)
            );
        Ok(Transformed::no(expr))
    })?;
    Ok((!has_other_input).then(|| function.data.unalias_nested().data))
}

/// Rewrites an expression over the output of `plan` as one over `input`, which is an input of
/// `plan`. Returns `None` if that is not possible.
pub(super) fn trace(expr: &Expr, plan: &LogicalPlan, input: &LogicalPlan) -> Result<Option<Expr>> {
    let definition = |column: &Column| {
        let index = plan.schema().maybe_index_of_column(column)?;
        match plan {
            LogicalPlan::Projection(projection) => projection.expr.get(index).cloned(),
            LogicalPlan::Aggregate(aggregate) => aggregated_value(aggregate, index),
            LogicalPlan::SubqueryAlias(_) | LogicalPlan::Union(_) => {
                Some(Expr::Column(input.schema().qualified_field(index).into()))
            }
            LogicalPlan::RecursiveQuery(_) => None,
            _ => input
                .schema()
                .has_column(column)
                .then(|| Expr::Column(column.clone())),
        }
    };

    let mut is_traced = true;
    let mut nodes = 0;
    let traced = expr.clone().transform_up_dyn(|expr| {
        let Expr::Column(column) = &expr else {
            return Ok(Transformed::no(expr));
        };
        let Some(definition) = definition(column).filter(|_| nodes <= MAX_TRACED_NODES) else {
            is_traced = false;
            return Ok(Transformed::no(expr));
        };
        definition.apply_dyn(|_| {
            nodes += 1;
            Ok(TreeNodeRecursion::Continue)
        })?;
        Ok(Transformed::yes(definition.unalias_nested().data))
    })?;
    Ok(is_traced.then_some(traced.data))
}

/// Returns the expression of which an output column of `aggregate` is the value in some row of the
/// group.
fn aggregated_value(aggregate: &Aggregate, index: usize) -> Option<Expr> {
    let mut outputs = aggregate.group_expr.iter().chain(&aggregate.aggr_expr);
    if outputs.clone().count() != aggregate.schema.fields().len() {
        return None;
    }
    match outputs.nth(index)?.clone().unalias() {
        Expr::GroupingSet(_) => None,
        Expr::AggregateFunction(call) => match call.func.name() {
            "min" | "max" | "first" | "last" | "first_value" | "last_value" | "arg_min"
            | "arg_max" => call.params.args.into_iter().next(),
            _ => None,
        },
        key => Some(key),
    }
}
