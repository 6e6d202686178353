//! `CASE region WHEN 'eu' THEN time AT TIME ZONE 'Europe/Berlin' ELSE time AT TIME ZONE 'Asia/Tokyo' END` is refused.
//!
//! A zone belongs to the type of a column, not to a value. DataFusion would give all rows one of the two, and with it their hour and their day.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{TreeNode, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result, plan_err};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan};
use datafusion::optimizer::AnalyzerRule;

use super::zones::is_local;

/// The rule; for plans whose types are not agreed on yet.
#[derive(Debug)]
pub(crate) struct MixedZones;

impl AnalyzerRule for MixedZones {
    fn name(&self) -> &str {
        "mixed_zones"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        plan.apply_with_subqueries(|step| {
            if let LogicalPlan::Union(union) = step {
                for column in 0..union.schema.fields().len() {
                    let fields = union.inputs.iter().filter_map(|part| part.schema().fields().get(column));
                    one_zone(fields.map(|field| field.data_type().clone()).filter(has_zone))?;
                }
            }
            let schema = merge_schema(&step.inputs());
            step.apply_expressions(|value| value.apply(|part| check(part, &schema).map(|()| TreeNodeRecursion::Continue)))
        })?;
        Ok(plan)
    }
}

fn check(part: &Expr, schema: &DFSchema) -> Result<()> {
    let type_of = |value: &Expr| value.get_type(schema).ok();
    match part {
        // `ELSE time` chooses UTC. Elsewhere a time without a zone just takes that of the others.
        Expr::Case(case) => one_zone(
            case.when_then_expr
                .iter()
                .map(|(_, then)| then)
                .chain(&case.else_expr)
                .filter(|then| !is_local(then, schema))
                .filter_map(|then| type_of(then)),
        ),
        Expr::ScalarFunction(call) if ["coalesce", "nvl", "nvl2", "greatest", "least", "make_array"].contains(&call.name()) => {
            one_zone(call.args.iter().filter_map(type_of).filter(has_zone))
        }
        _ => Ok(()),
    }
}

fn has_zone(kind: &DataType) -> bool {
    matches!(kind, DataType::Timestamp(_, Some(_)))
}

fn one_zone(kinds: impl Iterator<Item = DataType>) -> Result<()> {
    let mut zones = kinds.filter_map(|kind| match kind {
        DataType::Timestamp(_, zone) => {
            Some(zone.filter(|zone| !["+00", "+00:00", "Etc/UTC"].contains(&&**zone)).unwrap_or_else(|| "UTC".into()))
        }
        _ => None,
    });
    let Some(first) = zones.next() else { return Ok(()) };
    match zones.find(|zone| *zone != first) {
        Some(other) => plan_err!(
            "a column has one time zone, not '{first}' and '{other}': put to_local_time(…) around each time for what clocks show there, or give all one zone"
        ),
        None => Ok(()),
    }
}
