//! Removes duplicate and irrelevant sort keys from aggregates.
//!
//! DataFusion 55.2 rewrites `DISTINCT ON` to an ordered aggregate, which panics if a sort key
//! occurs twice (datafusion-functions-aggregate, `first_last`):
//!
//! ```sql
//! -- https://github.com/apache/datafusion/issues/25398
//! SELECT DISTINCT ON (k) k, v FROM (VALUES (1, 2)) t(k, v) ORDER BY k, v, k
//! -- correct: 1, 2
//! -- stock: panic: assertion `left == right` failed
//! ```
//!
//! DataFusion also passes the sort keys of an order-insensitive aggregate as extra arguments, so
//! `count(v ORDER BY x)` can skip rows where `x` is NULL and `avg` panics. Such aggregates lose
//! their `ORDER BY` entirely.
//!
//! A further case:
//!
//! ```sql
//! -- Sort keys become arguments.
//! -- https://github.com/apache/datafusion/issues/25401
//! SELECT avg(v ORDER BY x) FROM (VALUES (1, 2)) t(v, x) GROUP BY v
//! -- correct: 1.0
//! -- stock: panic: single argument to update_batch
//! ```

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr::Cast;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Distinct, Expr, ExprSchemable, LogicalPlan, SortExpr};
use datafusion::optimizer::{AnalyzerRule, ApplyOrder, OptimizerConfig, OptimizerRule};

use crate::expr_util::rewrite_node_exprs;
use crate::walk::{WalkPlan, WalkTree};

/// Aggregates whose result depends on their `ORDER BY` clause.
const ORDER_SENSITIVE_AGGREGATES: [&str; 5] = [
    "array_agg",
    "string_agg",
    "first_value",
    "last_value",
    "nth_value",
];

/// Analyzer and optimizer rule that removes redundant sort keys.
#[derive(Debug)]
pub struct DeduplicateSortKeys;

impl AnalyzerRule for DeduplicateSortKeys {
    fn name(&self) -> &str {
        "deduplicate_sort_keys"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        Ok(plan
            .transform_up_with_subqueries_dyn(remove_redundant_keys)?
            .data)
    }
}

/// Runs again because simplification can make two keys equal, such as `coalesce(x, 0)` and a
/// non-nullable `x`.
impl OptimizerRule for DeduplicateSortKeys {
    fn name(&self) -> &str {
        "deduplicate_sort_keys"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        _config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        match plan {
            LogicalPlan::Aggregate(_) => remove_redundant_keys(plan),
            plan => Ok(Transformed::no(plan)),
        }
    }
}

fn remove_redundant_keys(plan_node: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    if let LogicalPlan::Distinct(Distinct::On(mut distinct)) = plan_node {
        let schema = distinct.input.schema().clone();
        let is_changed = distinct
            .sort_expr
            .as_mut()
            .is_some_and(|order| dedup_sort_keys(order, &schema));
        return Ok(Transformed::new_transformed(
            LogicalPlan::Distinct(Distinct::On(distinct)),
            is_changed,
        ));
    }

    let schema = merge_schema(&plan_node.inputs());
    rewrite_node_exprs(plan_node, |e| {
        e.transform_up_dyn(|expr| match expr {
            Expr::AggregateFunction(mut call) => {
                let is_changed = if ORDER_SENSITIVE_AGGREGATES.contains(&call.func.name())
                    || call.func.supports_within_group_clause()
                {
                    dedup_sort_keys(&mut call.params.order_by, &schema)
                } else {
                    !std::mem::take(&mut call.params.order_by).is_empty()
                };
                Ok(Transformed::new_transformed(
                    Expr::AggregateFunction(call),
                    is_changed,
                ))
            }
            other => Ok(Transformed::no(other)),
        })
    })
}

/// Removes repeated keys from `order`. Returns whether any were removed.
pub(crate) fn dedup_sort_keys(order: &mut Vec<SortExpr>, schema: &DFSchema) -> bool {
    let original_len = order.len();
    let mut seen: Vec<Expr> = Vec::with_capacity(original_len);
    order.retain(|key| {
        let key = strip_noop_casts(key.expr.clone().unalias(), schema);
        let is_new = !seen.contains(&key);
        seen.push(key);
        is_new
    });
    order.len() < original_len
}

/// Strips casts to the operand's own type, as the physical planner does.
fn strip_noop_casts(value: Expr, schema: &DFSchema) -> Expr {
    match value {
        Expr::Cast(Cast { expr, field })
            if expr
                .get_type(schema)
                .is_ok_and(|data_type| data_type == *field.data_type()) =>
        {
            strip_noop_casts(*expr, schema)
        }
        value => value,
    }
}
