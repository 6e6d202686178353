//! Times without a zone beside times that have one: those without are UTC, as all times of tables are.
//!
//! DataFusion takes a time without a zone for what clocks show in the other's zone, or for UTC, depending on the plan. This comes before
//! it makes both of one type: a comparison takes the zone away, `time AT TIME ZONE 'z'` first gives it UTC. The instant stays the same.
//! Only a time that is written out there, `TIMESTAMP '…' AT TIME ZONE 'z'`, is what clocks show in that zone, as PostgreSQL has it; and a date
//! with what is added to it.
//! A zone that does not exist is refused: nobody else looks at its name unless something is computed with it.

use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue, plan_err};
use datafusion::logical_expr::expr::Cast;
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan, cast};
use datafusion::optimizer::AnalyzerRule;

use super::dates::is_of_a_date;
use crate::corrections::compared;
use crate::expressions::all_changed_by_type;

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
fn from_utc(mut part: Expr, schema: &DFSchema) -> Result<Transformed<Expr>> {
    const UTC: &str = "+00:00";
    let Expr::Cast(Cast { expr: time, field }) = &mut part else { return Ok(Transformed::no(part)) };
    let DataType::Timestamp(_, Some(zone)) = field.data_type() else { return Ok(Transformed::no(part)) };
    if zone.parse::<Tz>().is_err() {
        return plan_err!("there is no time zone '{zone}': 'Europe/Berlin', 'UTC' and '+02:00' are some");
    }
    let is_written_out = matches!(time.as_ref(), Expr::Cast(Cast { expr, .. }) if expr.as_literal().is_some_and(is_text));
    Ok(match time.get_type(schema) {
        Ok(DataType::Timestamp(unit, None)) if **zone != *UTC && !is_written_out && !is_of_a_date(time, schema) => {
            **time = cast(std::mem::take(time.as_mut()), DataType::Timestamp(unit, Some(UTC.into())));
            Transformed::yes(part)
        }
        _ => Transformed::no(part),
    })
}

fn is_text(value: &ScalarValue) -> bool {
    value.try_as_str().is_some()
}

/// Takes the zones away where a time without one is compared.
fn without_zones(mut part: Expr, schema: &DFSchema) -> Transformed<Expr> {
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
