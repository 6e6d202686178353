//! Normalizes comparisons so that the column is on the left.
//!
//! DataFusion 55.2 reduces several predicates on one column to the strictest (datafusion-optimizer,
//! `simplify_predicates`). It treats `v = 5` and `5 = v` as contradictory, and picks the stricter
//! of `v >= 5` and `5 < v` as if the column were always on the left:
//!
//! ```sql
//! -- https://github.com/apache/datafusion/pull/24763
//! SELECT v FROM (VALUES (2.0), (3.0), (4.0)) t(v) WHERE v = 2 AND 2 = v
//! -- correct: 2.0
//! -- stock: no rows
//! ```
//!
//! A further case:
//!
//! ```sql
//! -- The stricter of two bounds.
//! SELECT v FROM (VALUES (2.0), (3.0)) t(v) WHERE v >= 2 AND 2 < v
//! -- correct: 3.0
//! -- stock: 2.0; 3.0
//! ```

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, Operator};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_all_exprs;
use crate::walk::{WalkPlan, WalkTree};

/// Analyzer rule that moves the column to the left of each comparison. Runs after type coercion,
/// which may wrap a literal in a cast.
#[derive(Debug)]
pub struct NormalizeComparisons;

impl AnalyzerRule for NormalizeComparisons {
    fn name(&self) -> &str {
        "normalize_comparisons"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs(plan, move_column_left)
    }
}

/// Normalizes stacked filters just before they are merged, since a column may have been replaced by
/// a constant after analysis.
pub(crate) fn normalize_stacked_filters(plan: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    plan.transform_down_dyn(|plan_node| match plan_node {
        LogicalPlan::Filter(_) => plan_node.map_expressions_dyn(|condition| {
            condition.transform_up_dyn(|expr| Ok(move_column_left(expr)))
        }),
        _ => Ok(Transformed::new(plan_node, false, TreeNodeRecursion::Stop)),
    })
    .map(|plan| Transformed::new_transformed(plan.data, plan.transformed))
}

fn move_column_left(expr: Expr) -> Transformed<Expr> {
    use Operator::{Eq, Gt, GtEq, Lt, LtEq};
    match expr {
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: op @ (Eq | Lt | LtEq | Gt | GtEq),
            right,
        }) if right.any_column_refs() && !left.any_column_refs() && !left.contains_outer() => {
            let op = op.swap().expect("comparison operators can be swapped");
            Transformed::yes(Expr::BinaryExpr(BinaryExpr {
                left: right,
                op,
                right: left,
            }))
        }
        expr => Transformed::no(expr),
    }
}
