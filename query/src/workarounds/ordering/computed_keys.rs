//! `ORDER BY length(device_id) > 5`: keys in which something computed is compared, added or negated.
//!
//! DataFusion tells from the ranges of its operands how such an operator orders rows, and fails where it does not know the type of one, as of
//! most functions (datafusion-physical-expr 55.2, `BinaryExpr::get_properties`). The sort then does not know its own order, and the plan is
//! refused. Here the key becomes a column below the sort, which is left out above it. An ORDER BY within OVER or an aggregate stays as it is.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::common::{Column, Result};
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, Operator, Projection};
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};

/// What such a column is called, with a number; names that are written have no control character.
const KEY: &str = "\u{1}key";

/// The rule.
#[derive(Debug)]
pub(crate) struct ComputedKeys;

impl OptimizerRule for ComputedKeys {
    fn name(&self) -> &str {
        "computed_keys"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        let mut sort = match plan {
            LogicalPlan::Sort(sort) if sort.expr.iter().any(|by| may_refuse(&by.expr)) => sort,
            plan => return Ok(Transformed::no(plan)),
        };
        let schema = sort.input.schema().clone();
        let mut columns: Vec<Expr> = schema.columns().into_iter().map(Expr::Column).collect();
        for by in sort.expr.iter_mut().filter(|by| may_refuse(&by.expr)) {
            let name = config.alias_generator().next(KEY);
            let key = std::mem::replace(&mut by.expr, Expr::Column(Column::from_name(&name)));
            columns.push(key.unalias().alias(name));
        }
        sort.input = Arc::new(LogicalPlan::Projection(Projection::try_new(
            columns, sort.input,
        )?));
        let above = Projection::new_from_schema(Arc::new(LogicalPlan::Sort(sort)), schema);
        Ok(Transformed::yes(LogicalPlan::Projection(above)))
    }
}

/// Whether DataFusion may refuse to sort by this.
fn may_refuse(key: &Expr) -> bool {
    use Operator::{Gt, GtEq, Lt, LtEq, Minus, Plus};
    let is_computed = |operand: &Expr| !matches!(operand, Expr::Column(_) | Expr::Literal(..));
    let refuses = |part: &Expr| match part {
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Plus | Minus | Lt | LtEq | Gt | GtEq,
            right,
        }) => is_computed(left) || is_computed(right),
        Expr::Negative(operand) => is_computed(operand),
        _ => false,
    };
    key.exists(|part| Ok(refuses(part))).unwrap_or(false)
}
