//! Treats timestamps without a zone as UTC, like all stored timestamps.
//!
//! Depending on the plan, DataFusion 55.2 interprets such a timestamp either as UTC or as
//! wall-clock time in the other operand's zone:
//!
//! ```sql
//! SELECT to_timestamp(0) AT TIME ZONE 'Asia/Tokyo'
//! -- correct: 1970-01-01T09:00:00+09:00
//! -- stock: 1970-01-01T00:00:00+09:00
//! ```
//!
//! Here a comparison strips the zone before type coercion, and `time AT TIME ZONE 'z'` first
//! assigns UTC. Neither changes the point in time. Only a local time, as in `TIMESTAMP
//! '…' AT TIME ZONE 'z'`, is read as wall-clock time in that zone, as in PostgreSQL.
//!
//! Unknown zones are rejected here, because DataFusion validates the name only when it computes
//! with it.

use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue, plan_err};
use datafusion::logical_expr::expr::Cast;
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable, LogicalPlan, Operator, cast};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_all_exprs_with_schema;
use crate::workarounds::comparison_operands;

const UTC: &str = "+00:00";

/// Analyzer rule that makes the UTC interpretation explicit. Runs before type coercion.
#[derive(Debug)]
pub struct AssumeUtc;

impl AnalyzerRule for AssumeUtc {
    fn name(&self) -> &str {
        "assume_utc"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs_with_schema(plan, |sub_expr, schema| {
            cast_via_utc(sub_expr, schema)?
                .transform_data(|sub_expr| Ok(strip_zones(sub_expr, schema)))
        })
    }
}

/// Repeats [`AssumeUtc`] for the casts that type coercion adds in `coalesce`, `CASE`, `UNION`,
/// `USING` and `IN (SELECT …)`.
#[derive(Debug)]
pub struct AssumeUtcAfterCoercion;

impl AnalyzerRule for AssumeUtcAfterCoercion {
    fn name(&self) -> &str {
        "assume_utc_after_coercion"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs_with_schema(plan, cast_via_utc)
    }
}

/// Casts a timestamp without a zone to UTC before it is cast to another zone.
pub(crate) fn cast_via_utc(mut sub_expr: Expr, schema: &DFSchema) -> Result<Transformed<Expr>> {
    let Expr::Cast(Cast { expr: time, field }) = &mut sub_expr else {
        return Ok(Transformed::no(sub_expr));
    };
    let DataType::Timestamp(_, Some(zone)) = field.data_type() else {
        return Ok(Transformed::no(sub_expr));
    };
    if zone.parse::<Tz>().is_err() {
        return plan_err!(
            "unknown time zone '{zone}'; use a name or offset such as 'Europe/Berlin', 'UTC' or \
             '+02:00'"
        );
    }

    Ok(match time.get_type(schema) {
        Ok(DataType::Timestamp(unit, None)) if **zone != *UTC && !is_local(time, schema) => {
            **time = cast(
                std::mem::take(time.as_mut()),
                DataType::Timestamp(unit, Some(UTC.into())),
            );
            Transformed::yes(sub_expr)
        }
        _ => Transformed::no(sub_expr),
    })
}

/// Returns whether a timestamp without a zone is wall-clock time: a literal without a zone or a
/// date, possibly shifted by an interval or truncated. A timestamp column never is.
pub(super) fn is_local(time: &Expr, schema: &DFSchema) -> bool {
    let is_date = |value: &Expr| {
        matches!(
            value.get_type(schema),
            Ok(DataType::Date32 | DataType::Date64)
        )
    };
    match time {
        Expr::Cast(Cast { expr, field })
            if matches!(field.data_type(), DataType::Timestamp(_, None)) =>
        {
            expr.as_literal().is_some_and(is_literal_without_zone)
                || is_local(expr, schema)
                || is_date(expr)
        }
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Operator::Plus | Operator::Minus,
            right,
        }) => {
            // The difference of two timestamps is never a local time.
            let right_is_timestamp = matches!(right.get_type(schema), Ok(DataType::Timestamp(..)));
            is_local(if right_is_timestamp { right } else { left }, schema)
        }
        Expr::ScalarFunction(call) => match (call.name(), &call.args[..]) {
            ("date_trunc" | "date_bin" | "time_bucket", [_, time, ..]) => {
                is_local(time, schema) || is_date(time)
            }
            _ => false,
        },
        _ => false,
    }
}

fn is_literal_without_zone(value: &ScalarValue) -> bool {
    let is_time_of_day = |rest: &str| {
        rest.bytes()
            .all(|byte| byte.is_ascii_digit() || b":. ".contains(&byte))
    };
    value
        .try_as_str()
        .flatten()
        .is_some_and(|text| text.get("2026-01-31T".len()..).is_none_or(is_time_of_day))
}

/// Strips the zones from a comparison that also has an operand without a zone.
fn strip_zones(mut sub_expr: Expr, schema: &DFSchema) -> Transformed<Expr> {
    // The subquery keeps its zone, which coercion would apply to a literal operand.
    if let Expr::InSubquery(in_subquery) = &mut sub_expr
        && let Ok(DataType::Timestamp(unit, None)) = in_subquery.expr.get_type(schema)
        && in_subquery
            .subquery
            .subquery
            .schema()
            .fields()
            .iter()
            .any(|field| matches!(field.data_type(), DataType::Timestamp(_, Some(_))))
    {
        *in_subquery.expr = cast(
            std::mem::take(in_subquery.expr.as_mut()),
            DataType::Timestamp(unit, Some(UTC.into())),
        );
        return Transformed::yes(sub_expr);
    }

    let mut zoned: Vec<(&mut Expr, TimeUnit)> = Vec::new();
    let mut has_utc = false;
    for value in comparison_operands(&mut sub_expr) {
        match value.get_type(schema) {
            Ok(DataType::Timestamp(unit, Some(_))) => zoned.push((value, unit)),
            Ok(DataType::Timestamp(_, None)) => has_utc = true,
            _ => {}
        }
    }

    let is_mixed = has_utc && !zoned.is_empty();
    for (value, unit) in zoned.into_iter().filter(|_| is_mixed) {
        *value = cast(std::mem::take(value), DataType::Timestamp(unit, None));
    }
    Transformed::new_transformed(sub_expr, is_mixed)
}
