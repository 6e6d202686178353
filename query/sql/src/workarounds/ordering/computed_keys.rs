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
//! key in a projection below the sort. `ORDER BY` in a window or aggregate is unchanged.

use std::sync::Arc;

use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, Result};
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, Operator, Projection};
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};

use crate::walk::WalkTree;

/// Prefix of the generated column names. Names in a query cannot contain a control character.
const KEY_PREFIX: &str = "\u{1}key";

/// Optimizer rule that projects such keys below the sort.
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
        let mut sort = match plan {
            LogicalPlan::Sort(sort)
                if sort
                    .expr
                    .iter()
                    .any(|sort_key| has_unknown_ordering(&sort_key.expr)) =>
            {
                sort
            }
            plan => return Ok(Transformed::no(plan)),
        };

        let schema = sort.input.schema().clone();
        let mut columns: Vec<Expr> = schema.columns().into_iter().map(Expr::Column).collect();
        for sort_key in sort
            .expr
            .iter_mut()
            .filter(|sort_key| has_unknown_ordering(&sort_key.expr))
        {
            let name = config.alias_generator().next(KEY_PREFIX);
            let key = std::mem::replace(&mut sort_key.expr, Expr::Column(Column::from_name(&name)));
            columns.push(key.unalias().alias(name));
        }

        sort.input = Arc::new(LogicalPlan::Projection(Projection::try_new(
            columns, sort.input,
        )?));
        let projection = Projection::new_from_schema(Arc::new(LogicalPlan::Sort(sort)), schema);
        Ok(Transformed::yes(LogicalPlan::Projection(projection)))
    }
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
