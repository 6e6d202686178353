//! Helpers that rewrite the expressions of a logical plan while preserving output column names,
//! which other nodes refer to.

use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Expr, LogicalPlan};

use crate::walk::{WalkPlan, WalkTree};

/// Rewrites the expressions of one plan node.
pub fn rewrite_node_exprs(
    node: LogicalPlan,
    rewrite: impl Fn(Expr) -> Result<Transformed<Expr>>,
) -> Result<Transformed<LogicalPlan>> {
    let names = NamePreserver::new(&node);
    let rewrite_preserving_name = |expression: Expr| {
        let name = names.save(&expression);
        Ok(rewrite(expression)?.update_data(|rewritten| name.restore(rewritten)))
    };
    node.map_expressions_dyn(|expression| match expression {
        // Only the members of a grouping set have names.
        Expr::GroupingSet(_) => expression.map_children_dyn(rewrite_preserving_name),
        _ => rewrite_preserving_name(expression),
    })
}

/// Returns `expr` without its aliases.
pub fn unaliased(mut expr: &Expr) -> &Expr {
    while let Expr::Alias(alias) = expr {
        expr = &alias.expr;
    }
    expr
}

/// Rewrites every subexpression in the plan and its subqueries, bottom-up.
pub(crate) fn rewrite_all_exprs(
    plan: LogicalPlan,
    rewrite: impl Fn(Expr) -> Transformed<Expr>,
) -> Result<LogicalPlan> {
    let plan = plan.transform_up_with_subqueries_dyn(|node| {
        rewrite_node_exprs(node, |e| e.transform_up_dyn(|subexpr| Ok(rewrite(subexpr))))
    })?;
    Ok(plan.data)
}

/// Like [`rewrite_all_exprs`], but also passes each node's input schema, for rewrites that depend
/// on types.
pub(crate) fn rewrite_all_exprs_with_schema(
    plan: LogicalPlan,
    rewrite: impl Fn(Expr, &DFSchema) -> Result<Transformed<Expr>>,
) -> Result<LogicalPlan> {
    let plan = plan.transform_up_with_subqueries_dyn(|node| {
        let schema = merge_schema(&node.inputs());
        rewrite_node_exprs(node, |e| {
            e.transform_up_dyn(|subexpr| rewrite(subexpr, &schema))
        })
    })?;
    Ok(plan.data)
}
