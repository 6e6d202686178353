//! Rejects expressions and unions that mix time zones in one column.
//!
//! The zone is part of a column's type, not of each value. DataFusion 55.2 coerces all rows to one
//! of the zones, which changes their hour and day:
//!
//! ```sql
//! SELECT extract(hour FROM CASE WHEN eu THEN t AT TIME ZONE 'Europe/Berlin' ELSE t AT TIME ZONE
//! 'Asia/Tokyo' END) FROM (VALUES (true, TIMESTAMP '2024-01-01 12:00:00')) v(eu, t)
//! -- correct: 12
//! -- stock: 20
//! ```
//!
//! The row selected Berlin, but 20 is the hour in Tokyo.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{DFSchema, Result, plan_err};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan};
use datafusion::optimizer::AnalyzerRule;

use super::zones::is_local;
use crate::walk::{WalkPlan, WalkTree};

/// Analyzer rule that rejects mixed time zones. Runs before type coercion.
#[derive(Debug)]
pub struct RejectMixedZones;

impl AnalyzerRule for RejectMixedZones {
    fn name(&self) -> &str {
        "reject_mixed_zones"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        plan.apply_with_subqueries_dyn(|plan_node| {
            if let LogicalPlan::Union(union) = plan_node {
                for column in 0..union.schema.fields().len() {
                    let fields = union
                        .inputs
                        .iter()
                        .filter_map(|input| input.schema().fields().get(column));
                    ensure_single_zone(
                        fields
                            .map(|field| field.data_type().clone())
                            .filter(has_zone),
                    )?;
                }
            }

            let schema = merge_schema(&plan_node.inputs());
            plan_node.apply_expressions_dyn(|value| {
                value.apply_dyn(|expr| {
                    check_expr(expr, &schema).map(|()| TreeNodeRecursion::Continue)
                })
            })
        })?;
        Ok(plan)
    }
}

fn check_expr(expr: &Expr, schema: &DFSchema) -> Result<()> {
    let type_of = |value: &Expr| value.get_type(schema).ok();
    match expr {
        // `ELSE time` selects UTC. In other expressions a timestamp without a zone adopts the zone
        // of the other operands.
        Expr::Case(case) => ensure_single_zone(
            case.when_then_expr
                .iter()
                .map(|(_, then)| then)
                .chain(&case.else_expr)
                .filter(|then| !is_local(then, schema))
                .filter_map(|then| type_of(then)),
        ),
        Expr::ScalarFunction(call)
            if ["coalesce", "nvl", "nvl2", "greatest", "least", "make_array"]
                .contains(&call.name()) =>
        {
            ensure_single_zone(call.args.iter().filter_map(type_of).filter(has_zone))
        }
        _ => Ok(()),
    }
}

fn has_zone(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Timestamp(_, Some(_)))
}

fn ensure_single_zone(types: impl Iterator<Item = DataType>) -> Result<()> {
    let mut zones = types.filter_map(|data_type| match data_type {
        DataType::Timestamp(_, zone) => Some(
            zone.filter(|zone| !["+00", "+00:00", "Etc/UTC"].contains(&&**zone))
                .unwrap_or_else(|| "UTC".into()),
        ),
        _ => None,
    });
    let Some(first) = zones.next() else {
        return Ok(());
    };
    match zones.find(|zone| *zone != first) {
        Some(other) => plan_err!(
            "a column cannot mix the time zones '{first}' and '{other}'; use one zone, or wrap \
             each timestamp in to_local_time(…) to get its wall-clock time"
        ),
        None => Ok(()),
    }
}
