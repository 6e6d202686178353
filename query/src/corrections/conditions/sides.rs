//! `v = 5 AND 5 = v` is `v = 5`, and `v >= 5 AND 5 < v` is `v > 5`.
//!
//! Of several conditions about one column DataFusion keeps the strictest (datafusion-optimizer 55.2, `simplify_predicates`). Two that say
//! the same from either side it takes for two different values, which no row has, and which of two is strict it looks up as if the column
//! stood left. Here it does.

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, Operator};
use datafusion::optimizer::AnalyzerRule;

use crate::expressions::all_changed;

/// The rule; for plans whose types are agreed on, as a value may have become a cast of one.
#[derive(Debug)]
pub(crate) struct ColumnsLeft;

impl AnalyzerRule for ColumnsLeft {
    fn name(&self) -> &str {
        "columns_left"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        all_changed(plan, column_left)
    }
}

/// The same for filters above each other that are about to become one: a column may have given way to its value since.
pub(crate) fn columns_left(plan: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    plan.transform_down(|step| match step {
        LogicalPlan::Filter(_) => step.map_expressions(|condition| condition.transform_up(|part| Ok(column_left(part)))),
        _ => Ok(Transformed::new(step, false, TreeNodeRecursion::Stop)),
    })
    .map(|plan| Transformed::new_transformed(plan.data, plan.transformed))
}

fn column_left(part: Expr) -> Transformed<Expr> {
    use Operator::{Eq, Gt, GtEq, Lt, LtEq};
    match part {
        Expr::BinaryExpr(BinaryExpr { left, op: op @ (Eq | Lt | LtEq | Gt | GtEq), right })
            if right.any_column_refs() && !left.any_column_refs() && !left.contains_outer() =>
        {
            let op = op.swap().expect("comparisons have two sides");
            Transformed::yes(Expr::BinaryExpr(BinaryExpr { left: right, op, right: left }))
        }
        part => Transformed::no(part),
    }
}
