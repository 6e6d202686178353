//! Keeps both of two nested projections that are written alike.
//!
//! DataFusion 55.3 drops a projection whose expressions equal those of its input
//! (datafusion-optimizer, `merge_consecutive_projections_one_level`), although their names refer to
//! other values:
//!
//! ```sql
//! SELECT n + 1 AS n FROM (SELECT n + 1 AS n FROM (SELECT 1 AS n))
//! -- correct: 3
//! -- stock: 2
//! ```
//!
//! The inner projection gets a further column that no other has. The rule removes it as unused.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::{Expr, LogicalPlan, Projection, lit};
use datafusion::optimizer::OptimizerConfig;

use crate::walk::WalkPlan;
use crate::workarounds::{LogicalRule, functional_deps};

/// Wraps the rule `optimize_projections`.
pub(crate) fn optimize_projections(
    rule: &LogicalRule,
    plan: LogicalPlan,
    config: &dyn OptimizerConfig,
) -> Result<Transformed<LogicalPlan>> {
    let plan = plan.transform_up_with_subqueries_dyn(|mut node| {
        if let LogicalPlan::Projection(outer) = &mut node
            && let LogicalPlan::Projection(inner) = &*outer.input
            && can_read_itself(inner)
        {
            let mut columns = inner.expr.clone();
            columns.push(lit(true).alias(config.alias_generator().next("\u{1}unused")));
            let inner = Projection::try_new(columns, inner.input.clone())?;
            outer.input = Arc::new(LogicalPlan::Projection(inner));
            return Ok(Transformed::yes(node));
        }
        Ok(Transformed::no(node))
    })?;
    functional_deps::rewrite_without_dependencies(rule, plan.data, config)
}

/// Returns whether `projection` computes or renames a column, and has all names that it reads.
fn can_read_itself(projection: &Projection) -> bool {
    let mut read = projection.expr.iter().flat_map(Expr::column_refs);
    let mut changed = projection
        .expr
        .iter()
        .filter(|expr| expr.try_as_col().is_none());
    changed.any(Expr::any_column_refs) && read.all(|column| projection.schema.has_column(column))
}
