//! Times without a zone beside times that have one: those without are UTC, as all times of tables are.
//!
//! DataFusion takes a time without a zone for what clocks show in the other's zone, or for UTC, depending on the plan. This comes before
//! it makes both of one type: a comparison takes the zone away, `time AT TIME ZONE 'z'` first gives it UTC. The instant stays the same.
//! Only a time that [is local](is_local) there, as in `TIMESTAMP '…' AT TIME ZONE 'z'`, is what clocks show in that zone, as PostgreSQL has it.
//! A zone that does not exist is refused: nobody else looks at its name unless something is computed with it.

use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue, plan_err};
use datafusion::logical_expr::expr::Cast;
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable, LogicalPlan, Operator, cast};
use datafusion::optimizer::AnalyzerRule;

use crate::corrections::compared;
use crate::expressions::all_changed_by_type;

const UTC: &str = "+00:00";

/// The rule; for plans whose types are not agreed on yet.
#[derive(Debug)]
pub(crate) struct Zones;

impl AnalyzerRule for Zones {
    fn name(&self) -> &str {
        "zones"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        all_changed_by_type(plan, |part, schema| from_utc(part, schema)?.transform_data(|part| Ok(without_zones(part, schema))))
    }
}

/// The rule once more, for the casts by which the types were agreed on: in `coalesce`, `CASE`, `UNION`, `USING` and `IN (SELECT …)`.
#[derive(Debug)]
pub(crate) struct AgreedZones;

impl AnalyzerRule for AgreedZones {
    fn name(&self) -> &str {
        "agreed_zones"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        all_changed_by_type(plan, from_utc)
    }
}

/// Gives a time UTC before it gets another zone.
pub(crate) fn from_utc(mut part: Expr, schema: &DFSchema) -> Result<Transformed<Expr>> {
    let Expr::Cast(Cast { expr: time, field }) = &mut part else { return Ok(Transformed::no(part)) };
    let DataType::Timestamp(_, Some(zone)) = field.data_type() else { return Ok(Transformed::no(part)) };
    if zone.parse::<Tz>().is_err() {
        return plan_err!("there is no time zone '{zone}': 'Europe/Berlin', 'UTC' and '+02:00' are some");
    }
    Ok(match time.get_type(schema) {
        Ok(DataType::Timestamp(unit, None)) if **zone != *UTC && !is_local(time, schema) => {
            **time = cast(std::mem::take(time.as_mut()), DataType::Timestamp(unit, Some(UTC.into())));
            Transformed::yes(part)
        }
        _ => Transformed::no(part),
    })
}

/// Whether a time without a zone tells what a clock shows: one that is written out without a zone, or a date; also moved by an
/// interval or cut to a bucket. A column never does.
pub(super) fn is_local(time: &Expr, schema: &DFSchema) -> bool {
    let is_date = |value: &Expr| matches!(value.get_type(schema), Ok(DataType::Date32 | DataType::Date64));
    match time {
        Expr::Cast(Cast { expr, field }) if matches!(field.data_type(), DataType::Timestamp(_, None)) => {
            expr.as_literal().is_some_and(is_text_without_zone) || is_local(expr, schema) || is_date(expr)
        }
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::Plus | Operator::Minus, right }) => {
            // The span between two times is not local, whatever they are.
            let is_time = matches!(right.get_type(schema), Ok(DataType::Timestamp(..)));
            is_local(if is_time { right } else { left }, schema)
        }
        Expr::ScalarFunction(call) => match (call.name(), &call.args[..]) {
            ("date_trunc" | "date_bin" | "time_bucket", [_, time, ..]) => is_local(time, schema) || is_date(time),
            _ => false,
        },
        _ => false,
    }
}

fn is_text_without_zone(value: &ScalarValue) -> bool {
    let is_time_of_day = |rest: &str| rest.bytes().all(|byte| byte.is_ascii_digit() || b":. ".contains(&byte));
    value.try_as_str().flatten().is_some_and(|text| text.get("2026-01-31T".len()..).is_none_or(is_time_of_day))
}

/// Takes the zones away where a time without one is compared.
fn without_zones(mut part: Expr, schema: &DFSchema) -> Transformed<Expr> {
    // A subquery keeps its zone, and would give it to a time that is written out.
    if let Expr::InSubquery(among) = &mut part
        && let Ok(DataType::Timestamp(unit, None)) = among.expr.get_type(schema)
        && among.subquery.subquery.schema().fields().iter().any(|field| matches!(field.data_type(), DataType::Timestamp(_, Some(_))))
    {
        *among.expr = cast(std::mem::take(among.expr.as_mut()), DataType::Timestamp(unit, Some(UTC.into())));
        return Transformed::yes(part);
    }
    let mut zoned: Vec<(&mut Expr, TimeUnit)> = Vec::new();
    let mut has_utc = false;
    for value in compared(&mut part) {
        match value.get_type(schema) {
            Ok(DataType::Timestamp(unit, Some(_))) => zoned.push((value, unit)),
            Ok(DataType::Timestamp(_, None)) => has_utc = true,
            _ => {}
        }
    }
    let changes = has_utc && !zoned.is_empty();
    for (value, unit) in zoned.into_iter().filter(|_| changes) {
        *value = cast(std::mem::take(value), DataType::Timestamp(unit, None));
    }
    Transformed::new_transformed(part, changes)
}
