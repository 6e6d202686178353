//! Sorts by keys that compare, add, subtract or negate computed values.
//!
//! DataFusion 55.2 infers the ordering of these operators from the ranges of their operands, and
//! fails if an operand's type is unknown, as it is for most functions
//! (`BinaryExpr::get_properties`):
//!
//! ```sql
//! SELECT value FROM generate_series(1, 20000) WHERE value % 5000 = 0 ORDER BY -abs(value)
//! -- correct: 20000; 15000; 10000; 5000
//! -- stock: error: does not satisfy order requirements
//! ```
//!
//! DataFusion rejects the plan whenever it has to merge sorted partitions. The rule computes such a
//! key in a projection below the sort or the window. `ORDER BY` in an aggregate is unchanged.

use std::sync::Arc;

use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, Result};
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, Operator, Projection};
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};

use crate::expr_util::{rewrite_node_exprs, unaliased};
use crate::walk::WalkTree;

/// Prefix of the generated column names. Names in a query cannot contain a control character.
const KEY_PREFIX: &str = "\u{1}key";

/// Optimizer rule that projects such keys below the sort or the window.
#[derive(Debug)]
pub struct ProjectComputedSortKeys;

impl OptimizerRule for ProjectComputedSortKeys {
    fn name(&self) -> &str {
        "project_computed_sort_keys"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        let mut computed: Vec<(Expr, String)> = Vec::new();
        for key in keys_of(&plan) {
            if has_unknown_ordering(key) && computed.iter().all(|(other, _)| other != key) {
                computed.push((key.clone(), config.alias_generator().next(KEY_PREFIX)));
            }
        }
        if computed.is_empty() {
            return Ok(Transformed::no(plan));
        }

        let schema = plan.schema().clone();
        let plan = rewrite_node_exprs(plan, |expr| {
            expr.transform_down_dyn(|part| {
                Ok(match computed.iter().find(|(key, _)| *key == part) {
                    Some((_, name)) => Transformed::yes(Expr::Column(Column::from_name(name))),
                    None => Transformed::no(part),
                })
            })
        })?;
        let plan = plan.data.map_children_dyn(|input| {
            let mut columns = Vec::from_iter(input.schema().iter().map(Expr::from));
            columns.extend(computed.iter().map(|(key, name)| key.clone().alias(name)));
            let projection = Projection::try_new(columns, Arc::new(input))?;
            Ok(Transformed::yes(LogicalPlan::Projection(projection)))
        })?;
        let plan = Arc::new(plan.data.recompute_schema()?);
        let projection = Projection::new_from_schema(plan, schema);
        Ok(Transformed::yes(LogicalPlan::Projection(projection)))
    }
}

/// Returns the keys by which a sort or a window orders its input.
fn keys_of(plan: &LogicalPlan) -> Vec<&Expr> {
    let mut keys = Vec::new();
    match plan {
        LogicalPlan::Sort(sort) => keys.extend(sort.expr.iter().map(|key| &key.expr)),
        LogicalPlan::Window(window) => {
            for call in &window.window_expr {
                if let Expr::WindowFunction(call) = unaliased(call) {
                    keys.extend(&call.params.partition_by);
                    keys.extend(call.params.order_by.iter().map(|key| &key.expr));
                }
            }
        }
        _ => {}
    }
    keys.into_iter().map(unaliased).collect()
}

/// Returns whether DataFusion may fail to infer the ordering of `key`.
fn has_unknown_ordering(key: &Expr) -> bool {
    use Operator::{Gt, GtEq, Lt, LtEq, Minus, Plus};
    let is_computed = |operand: &Expr| !matches!(operand, Expr::Column(_) | Expr::Literal(..));
    let is_affected = |expr: &Expr| match expr {
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Plus | Minus | Lt | LtEq | Gt | GtEq,
            right,
        }) => is_computed(left) || is_computed(right),
        Expr::Negative(operand) => is_computed(operand),
        _ => false,
    };
    key.exists_dyn(|expr| Ok(is_affected(expr)))
        .unwrap_or(false)
}
