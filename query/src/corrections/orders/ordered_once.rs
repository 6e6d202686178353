//! `ORDER BY x, time, x`: what is ordered by already is left out.
//!
//! DataFusion makes an aggregate of `DISTINCT ON`, and one with an order panics where a value stands twice in it
//! (datafusion-functions-aggregate 55.2, `first_last`).
//!
//! An aggregate that is the same in any order loses all of it. DataFusion would hand it the keys as more arguments:
//! `count(v ORDER BY x)` leaves out rows without an `x`, and `avg` panics.

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr::Cast;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Distinct, Expr, ExprSchemable, LogicalPlan, SortExpr};
use datafusion::optimizer::{AnalyzerRule, ApplyOrder, OptimizerConfig, OptimizerRule};

use crate::expressions::changed;

/// Aggregates whose answer depends on an ORDER BY in their parentheses.
const ORDERED: [&str; 5] = ["array_agg", "string_agg", "first_value", "last_value", "nth_value"];

/// The rule.
#[derive(Debug)]
pub(crate) struct OrderedOnce;

impl AnalyzerRule for OrderedOnce {
    fn name(&self) -> &str {
        "ordered_once"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        Ok(plan.transform_up_with_subqueries(ordered_once)?.data)
    }
}

/// Once more: two values may have become one, as `coalesce(x, 0)` and an `x` that is never NULL do.
impl OptimizerRule for OrderedOnce {
    fn name(&self) -> &str {
        "ordered_once"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(&self, plan: LogicalPlan, _config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        match plan {
            LogicalPlan::Aggregate(_) => ordered_once(plan),
            plan => Ok(Transformed::no(plan)),
        }
    }
}

fn ordered_once(step: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    if let LogicalPlan::Distinct(Distinct::On(mut distinct)) = step {
        let schema = distinct.input.schema().clone();
        let is_changed = distinct.sort_expr.as_mut().is_some_and(|order| without_repeats(order, &schema));
        return Ok(Transformed::new_transformed(LogicalPlan::Distinct(Distinct::On(distinct)), is_changed));
    }
    let schema = merge_schema(&step.inputs());
    changed(step, |e| {
        e.transform_up(|part| match part {
            Expr::AggregateFunction(mut call) => {
                let is_changed = match ORDERED.contains(&call.func.name()) || call.func.supports_within_group_clause() {
                    true => without_repeats(&mut call.params.order_by, &schema),
                    false => !std::mem::take(&mut call.params.order_by).is_empty(),
                };
                Ok(Transformed::new_transformed(Expr::AggregateFunction(call), is_changed))
            }
            other => Ok(Transformed::no(other)),
        })
    })
}

/// Whether anything was left out.
pub(crate) fn without_repeats(order: &mut Vec<SortExpr>, schema: &DFSchema) -> bool {
    let before = order.len();
    let mut seen: Vec<Expr> = Vec::with_capacity(before);
    order.retain(|by| {
        let by = without_casts(by.expr.clone().unalias(), schema);
        let is_new = !seen.contains(&by);
        seen.push(by);
        is_new
    });
    order.len() < before
}

/// The value without casts to the type that it has: the planner leaves them out.
fn without_casts(value: Expr, schema: &DFSchema) -> Expr {
    match value {
        Expr::Cast(Cast { expr, field }) if expr.get_type(schema).is_ok_and(|kind| kind == *field.data_type()) => {
            without_casts(*expr, schema)
        }
        value => value,
    }
}
