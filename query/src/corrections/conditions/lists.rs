//! `x NOT IN (1, 2) OR x NOT IN (3, 4)` is NULL where `x` is.
//!
//! Of two lists for one value DataFusion makes one, and where nothing is left for that one, true or false also for NULL
//! (datafusion-optimizer 55.2, `inlist_intersection` and `inlist_except`). It does not see a list behind a name, so one of two has a name
//! while it simplifies them. Names of conditions get lost where it takes out what both sides of an OR have, as in
//! `k = 1 AND x NOT IN (1, 2) OR k = 1 AND x NOT IN (3, 4)`: there the columns of each list have one.

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, Operator};
use datafusion::optimizer::OptimizerConfig;

use crate::corrections::plans::Rule;
use crate::expressions::changed;

/// For the rule that simplifies expressions.
pub(crate) fn apart(rule: &Rule, step: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
    let mut has_two = false;
    step.apply_expressions(|expression| {
        has_two |= expression.exists(|part| Ok(joins_lists(part)))?;
        Ok(if has_two { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
    })?;
    if !has_two {
        return rule.rewrite(step, config);
    }
    let step = changed(step, named)?.data;
    rule.rewrite(step, config)?.map_data(|step| Ok(changed(step, |expression| Ok(expression.unalias_nested()))?.data))
}

fn named(expression: Expr) -> Result<Transformed<Expr>> {
    let expression = match expression.exists(|part| Ok(may_share(part)))? {
        true => expression.transform_up(with_own_columns)?,
        false => Transformed::no(expression),
    };
    expression.transform_data(|expression| expression.transform_up(|part| Ok(with_name(part))))
}

/// Whether both sides of an OR may have a condition that DataFusion takes out.
fn may_share(part: &Expr) -> bool {
    let has_several = |side: &Expr| matches!(side, Expr::BinaryExpr(BinaryExpr { op: Operator::And, .. }));
    matches!(part, Expr::BinaryExpr(BinaryExpr { left, op: Operator::Or, right }) if has_several(left) && has_several(right))
}

/// The columns of a list, or of what may become one, are called by it: those of the same list on both sides stay the same.
fn with_own_columns(part: Expr) -> Result<Transformed<Expr>> {
    if !matches!(part, Expr::InList(_) | Expr::Not(_)) {
        return Ok(Transformed::no(part));
    }
    // Short: each of its columns has it.
    let name = model::secret_hash(part.schema_name().to_string().as_bytes()).to_string();
    part.transform_down(|part| {
        Ok(match part {
            Expr::Column(_) => Transformed::new(part.alias(&name), true, TreeNodeRecursion::Jump),
            // In a subquery's value names would stay.
            Expr::Alias(_) | Expr::InSubquery(_) => Transformed::new(part, false, TreeNodeRecursion::Jump),
            _ => Transformed::no(part),
        })
    })
}

/// Whether both sides of an AND or OR are lists, or may become some. One list of `x = 1 OR x = 2` is as good as both, so these are none.
fn joins_lists(part: &Expr) -> bool {
    let Expr::BinaryExpr(BinaryExpr { left, op: op @ (Operator::And | Operator::Or), right }) = part else { return false };
    let has_list = |side: &Expr| {
        let found = side.exists(|part| {
            Ok(match part {
                Expr::InList(_) | Expr::Not(_) => true,
                Expr::BinaryExpr(BinaryExpr { op: Operator::Or, .. }) => *op == Operator::And,
                _ => false,
            })
        });
        found.expect("nothing here fails")
    };
    has_list(right) && has_list(left)
}

/// The second of two lists gets the name that it has anyway: columns are called by it.
fn with_name(mut part: Expr) -> Transformed<Expr> {
    let is_changed = joins_lists(&part);
    if is_changed && let Expr::BinaryExpr(BinaryExpr { right, .. }) = &mut part {
        let second: &mut Expr = right;
        let name = second.schema_name().to_string();
        *second = std::mem::take(second).alias(name);
    }
    Transformed::new_transformed(part, is_changed)
}
