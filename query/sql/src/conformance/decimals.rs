//! Finds the floats that are decimals in PostgreSQL, which rounds their ties away from zero.
//!
//! These are literals, averages of integers and the results of `extract`, and arithmetic on those
//! and on integers.

use std::collections::HashSet;

use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan};

use super::planner::is_date_field;
use crate::walk::{WalkPlan, WalkTree};
use crate::workarounds::temporal::years::is_extract;

/// The decimals of one plan before type coercion.
pub(super) struct Decimals {
    /// The names of the columns that are averages of integers.
    averages: HashSet<String>,
}

impl Decimals {
    pub(super) fn of(plan: &LogicalPlan) -> Result<Decimals> {
        let mut averages = HashSet::new();
        plan.apply_with_subqueries_dyn(|node| {
            let calls = match node {
                LogicalPlan::Aggregate(aggregate) => &aggregate.aggr_expr,
                LogicalPlan::Window(window) => &window.window_expr,
                _ => return Ok(TreeNodeRecursion::Continue),
            };
            for call in calls {
                let arguments = match call {
                    Expr::AggregateFunction(f) if f.func.name() == "avg" => &f.params.args,
                    Expr::WindowFunction(f) if f.fun.name() == "avg" => &f.params.args,
                    _ => continue,
                };
                let schema = merge_schema(&node.inputs());
                if arguments.iter().all(|value| is_exact(value, &schema)) {
                    averages.insert(call.schema_name().to_string());
                }
            }
            Ok(TreeNodeRecursion::Continue)
        })?;
        Ok(Decimals { averages })
    }

    /// Returns whether `number` is a float here, and a decimal in PostgreSQL.
    pub(super) fn contains(&self, number: &Expr, schema: &DFSchema) -> bool {
        let outcome = number.apply_dyn(|part| {
            Ok(match part {
                Expr::Negative(_) | Expr::Literal(..) => TreeNodeRecursion::Continue,
                Expr::BinaryExpr(binary) if binary.op.is_numerical_operators() => {
                    TreeNodeRecursion::Continue
                }
                Expr::ScalarFunction(call) if call.name() == "abs" => TreeNodeRecursion::Continue,
                Expr::ScalarFunction(call) if call.name() == "date_part" => {
                    if is_extract(&call.func) {
                        TreeNodeRecursion::Jump
                    } else {
                        TreeNodeRecursion::Stop
                    }
                }
                // The planner casts such a dividend.
                Expr::Cast(cast) if is_date_field(&cast.expr, schema) => {
                    TreeNodeRecursion::Continue
                }
                Expr::Column(column) if self.averages.contains(&column.name) => {
                    TreeNodeRecursion::Jump
                }
                _ if is_exact(part, schema) => TreeNodeRecursion::Jump,
                _ => TreeNodeRecursion::Stop,
            })
        });
        !matches!(outcome, Ok(TreeNodeRecursion::Stop))
            && number.get_type(schema).is_ok_and(|t| t.is_floating())
    }
}

fn is_exact(number: &Expr, schema: &DFSchema) -> bool {
    let data_type = number.get_type(schema);
    data_type.is_ok_and(|data_type| data_type.is_integer() || data_type.is_decimal())
}
