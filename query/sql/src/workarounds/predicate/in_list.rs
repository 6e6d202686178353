//! Preserves NULL when two `IN` lists test the same expression.
//!
//! DataFusion 55.2 merges such lists. If the merged list is empty, it folds the predicate to true
//! or false even for NULL input (datafusion-optimizer, `inlist_intersection` and `inlist_except`):
//!
//! ```sql
//! -- https://github.com/apache/datafusion/pull/24258
//! SELECT x NOT IN (1, 2) OR x NOT IN (3, 4) FROM (VALUES (1), (NULL)) t(x)
//! -- correct: true; NULL
//! -- stock: true; true
//! ```
//!
//! The simplifier does not look through aliases, so one of the two lists is aliased while it runs.
//! Aliases on predicates are lost when it factors common terms out of an `OR`, as in `k = 1 AND x
//! NOT IN (1, 2) OR k = 1 AND x NOT IN (3, 4)`. In that case the columns of each list are aliased
//! too.
//!
//! A further case:
//!
//! ```sql
//! -- A list that contains a column.
//! SELECT x IN (1, 2) AND x NOT IN (y) FROM (VALUES (1, 1)) t(x, y)
//! -- correct: false
//! -- stock: true
//! ```

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, Operator};
use datafusion::optimizer::OptimizerConfig;

use crate::expr_util::rewrite_node_exprs;
use crate::walk::{WalkPlan, WalkTree};
use crate::workarounds::LogicalRule;

/// Wraps the `simplify_expressions` rule so that it does not merge `IN` lists.
pub(crate) fn simplify_without_merging(
    rule: &LogicalRule,
    plan_node: LogicalPlan,
    config: &dyn OptimizerConfig,
) -> Result<Transformed<LogicalPlan>> {
    let mut has_list_pair = false;
    plan_node.apply_expressions_dyn(|expression| {
        has_list_pair |= expression.exists_dyn(|expr| Ok(combines_lists(expr)))?;
        Ok(if has_list_pair {
            TreeNodeRecursion::Stop
        } else {
            TreeNodeRecursion::Continue
        })
    })?;
    if !has_list_pair {
        return rule.rewrite(plan_node, config);
    }
    let plan_node = rewrite_node_exprs(plan_node, alias_lists)?.data;
    rule.rewrite(plan_node, config)?.map_data(|plan_node| {
        Ok(rewrite_node_exprs(plan_node, |expression| Ok(expression.unalias_nested()))?.data)
    })
}

fn alias_lists(expression: Expr) -> Result<Transformed<Expr>> {
    let expression = if expression.exists_dyn(|expr| Ok(may_have_common_term(expr)))? {
        expression.transform_up_dyn(alias_list_columns)?
    } else {
        Transformed::no(expression)
    };
    expression.transform_data(|expression| {
        expression.transform_up_dyn(|expr| Ok(alias_second_list(expr)))
    })
}

/// Returns whether `expr` is an `OR` whose sides may have a common term that DataFusion factors
/// out.
fn may_have_common_term(expr: &Expr) -> bool {
    let is_conjunction = |side: &Expr| {
        matches!(
            side,
            Expr::BinaryExpr(BinaryExpr {
                op: Operator::And,
                ..
            })
        )
    };
    matches!(expr, Expr::BinaryExpr(BinaryExpr { left, op: Operator::Or, right }) if is_conjunction(left) && is_conjunction(right))
}

/// Aliases the columns of a list, or of an expression that may become one, with a name derived from
/// that list. Identical lists on both sides therefore stay identical.
fn alias_list_columns(expr: Expr) -> Result<Transformed<Expr>> {
    if !matches!(expr, Expr::InList(_) | Expr::Not(_)) {
        return Ok(Transformed::no(expr));
    }
    // Use a hash to keep the alias short, since every column carries it.
    let name = model::keyed_hash(expr.schema_name().to_string().as_bytes()).to_string();
    expr.transform_down_dyn(|expr| {
        Ok(match expr {
            Expr::Column(_) => Transformed::new(expr.alias(&name), true, TreeNodeRecursion::Jump),
            // Aliases in the operand of an `IN` subquery would not be removed afterwards.
            Expr::Alias(_) | Expr::InSubquery(_) => {
                Transformed::new(expr, false, TreeNodeRecursion::Jump)
            }
            _ => Transformed::no(expr),
        })
    })
}

/// Returns whether both sides of an `AND` or `OR` are lists or may become lists. Merging
/// `x = 1 OR x = 2` into one list is harmless, so it does not count.
fn combines_lists(expr: &Expr) -> bool {
    let Expr::BinaryExpr(BinaryExpr {
        left,
        op: op @ (Operator::And | Operator::Or),
        right,
    }) = expr
    else {
        return false;
    };
    let has_list = |side: &Expr| {
        let result = side.exists_dyn(|expr| {
            Ok(match expr {
                Expr::InList(_) | Expr::Not(_) => true,
                Expr::BinaryExpr(BinaryExpr {
                    op: Operator::Or, ..
                }) => *op == Operator::And,
                _ => false,
            })
        });
        result.expect("the closure is infallible")
    };
    has_list(right) && has_list(left)
}

/// Aliases the second of two lists with its own schema name, so that output column names do not
/// change.
fn alias_second_list(mut expr: Expr) -> Transformed<Expr> {
    let is_changed = combines_lists(&expr);
    if is_changed && let Expr::BinaryExpr(BinaryExpr { right, .. }) = &mut expr {
        let second: &mut Expr = right;
        let name = second.schema_name().to_string();
        *second = std::mem::take(second).alias(name);
    }
    Transformed::new_transformed(expr, is_changed)
}
