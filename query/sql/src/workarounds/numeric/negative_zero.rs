//! Treats `-0.0` as equal to `0.0` everywhere. Sensors do report `-0.0`, for example by rounding
//! -0.04 to one digit.
//!
//! DataFusion 55.2 compares floats bitwise against long `IN` lists (datafusion-physical-expr,
//! `in_list`), which it also builds from `x = 0 OR x = 1 OR …`:
//!
//! ```sql
//! -- https://github.com/apache/datafusion/pull/25186
//! SELECT x IN (0, 1, 2, 3) FROM (VALUES (-0.0)) t(x)
//! -- correct: true
//! -- stock: false
//! ```
//!
//! Yet `x = 0` is true. Here a list that contains one zero also gets the other. Two related cases
//! are handled too:
//!
//! - DataFusion treats the zeros as different when it combines predicates on one column
//!   (datafusion-optimizer, `simplify_predicates`), so `x = 0 AND x = -0.0` matches nothing. A
//!   `-0.0` literal in a comparison is replaced by `0.0`.
//! - Sorts and windows distinguish the zeros, so `PARTITION BY round(celsius)` would have two
//!   partitions at freezing point. Adding `0.0` normalizes their keys, and the arguments of
//!   `DISTINCT` aggregates.
//!
//! Further cases:
//!
//! ```sql
//! -- Combined predicates.
//! SELECT x FROM (VALUES (0.0)) t(x) WHERE x = 0 AND x = -0.0
//! -- correct: 0.0
//! -- stock: no rows
//!
//! -- Window partitions.
//! SELECT count(*) OVER (PARTITION BY x) FROM (VALUES (0.0), (-0.0)) t(x)
//! -- correct: 2; 2
//! -- stock: 1; 1
//!
//! -- `DISTINCT` aggregates.
//! SELECT count(DISTINCT x), count(x) FROM (VALUES (0.0), (-0.0)) t(x)
//! -- correct: 1, 2
//! -- stock: 2, 2
//! ```

use std::collections::HashSet;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::expr::{AggregateFunction, InList, WindowFunctionParams};
use datafusion::logical_expr::utils::find_aggregate_exprs;
use datafusion::logical_expr::{
    Aggregate, BinaryExpr, Distinct, DistinctOn, Expr, ExprSchemable, LogicalPlan, Operator, lit,
};
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{AnalyzerRule, OptimizerConfig, OptimizerRule};

use crate::expr_util::{rewrite_all_exprs, rewrite_all_exprs_with_schema, rewrite_node_exprs};
use crate::walk::{WalkPlan, WalkTree};
use crate::workarounds::comparison_operands;

/// Analyzer rule that replaces `-0.0` literals in comparisons with `0.0`.
#[derive(Debug)]
pub struct NormalizeZeroLiterals;

impl AnalyzerRule for NormalizeZeroLiterals {
    fn name(&self) -> &str {
        "normalize_zero_literals"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs(plan, |mut sub_expr| {
            let mut is_changed = false;
            for value in comparison_operands(&mut sub_expr) {
                if let Expr::Literal(ScalarValue::Float64(Some(zero)), _) = value
                    && *zero == 0.0
                    && zero.is_sign_negative()
                {
                    *zero = 0.0;
                    is_changed = true;
                }
            }
            Transformed::new_transformed(sub_expr, is_changed)
        })
    }
}

/// Analyzer rule that normalizes zeros in sort and window keys. Runs after type coercion.
#[derive(Debug)]
pub struct NormalizeZeroKeys;

impl AnalyzerRule for NormalizeZeroKeys {
    fn name(&self) -> &str {
        "normalize_zero_keys"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        let plan = rewrite_all_exprs_with_schema(plan, |mut sub_expr, schema| {
            let Expr::WindowFunction(window) = &mut sub_expr else {
                return Ok(Transformed::no(sub_expr));
            };
            let WindowFunctionParams {
                args,
                distinct,
                partition_by,
                order_by,
                ..
            } = &mut window.params;
            let distinct = args.iter_mut().filter(|_| *distinct);
            let is_changed = add_zero(
                distinct
                    .chain(partition_by)
                    .chain(order_by.iter_mut().map(|key| &mut key.expr)),
                schema,
            );
            Ok(Transformed::new_transformed(sub_expr, is_changed))
        })?;

        let plan = plan.transform_up_with_subqueries_dyn(|mut plan_node| {
            match &mut plan_node {
                LogicalPlan::Sort(sort) => {
                    // Skip the last key, since rows that tie on it may come in any order.
                    let is_changed = add_zero(
                        sort.expr.iter_mut().rev().skip(1).map(|key| &mut key.expr),
                        sort.input.schema(),
                    );
                    Ok(Transformed::new_transformed(plan_node, is_changed))
                }
                LogicalPlan::Distinct(Distinct::On(DistinctOn {
                    on_expr,
                    sort_expr: Some(order),
                    input,
                    ..
                })) => {
                    let keys = order
                        .iter_mut()
                        .rev()
                        .skip(1)
                        .map(|key| &mut key.expr)
                        .filter(|key| !on_expr.contains(key));
                    let is_changed = add_zero(keys, input.schema());
                    Ok(Transformed::new_transformed(plan_node, is_changed))
                }
                LogicalPlan::Aggregate(aggregate) => {
                    let keys = leading_order_keys(aggregate);
                    let schema = aggregate.input.schema().clone();
                    if keys.is_empty() {
                        Ok(Transformed::no(plan_node))
                    } else {
                        rewrite_node_exprs(plan_node, |e| {
                            e.transform_up_dyn(|sub_expr| {
                                Ok(normalize_order_keys(sub_expr, &keys, &schema))
                            })
                        })
                    }
                }
                _ => Ok(Transformed::no(plan_node)),
            }
        })?;

        Ok(plan.data)
    }
}

/// Returns the non-final `ORDER BY` keys of a node's aggregate functions. Group keys are excluded,
/// because DataFusion must still recognize them.
fn leading_order_keys(aggregate: &Aggregate) -> HashSet<Expr> {
    let orders = find_aggregate_exprs(&aggregate.aggr_expr)
        .into_iter()
        .filter_map(|call| match call {
            Expr::AggregateFunction(call) => Some(call.params.order_by),
            _ => None,
        });
    orders
        .flat_map(|order| order.into_iter().rev().skip(1))
        .map(|key| key.expr)
        .filter(|key| !aggregate.group_expr.contains(key))
        .collect()
}

/// Normalizes `keys` wherever they occur, even in last position, so that one sort can serve all
/// aggregates.
fn normalize_order_keys(
    mut sub_expr: Expr,
    keys: &HashSet<Expr>,
    schema: &DFSchema,
) -> Transformed<Expr> {
    let is_changed = match &mut sub_expr {
        Expr::AggregateFunction(AggregateFunction { params, .. }) if !params.distinct => add_zero(
            params
                .order_by
                .iter_mut()
                .map(|key| &mut key.expr)
                .filter(|key| keys.contains(&**key)),
            schema,
        ),
        _ => false,
    };
    Transformed::new_transformed(sub_expr, is_changed)
}

/// Optimizer rule that normalizes zeros in `DISTINCT` aggregates.
///
/// It must run after the rule that rewrites them to `GROUP BY`. Groups can spill and already treat
/// both zeros as equal, but that rule would not match a modified aggregate.
#[derive(Debug)]
pub struct NormalizeDistinctZeros;

impl OptimizerRule for NormalizeDistinctZeros {
    fn name(&self) -> &str {
        "normalize_distinct_zeros"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        _config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        let LogicalPlan::Aggregate(aggregate) = &plan else {
            return Ok(Transformed::no(plan));
        };

        let schema = aggregate.input.schema().clone();
        let normalize = |mut sub_expr: Expr| {
            let is_changed = match &mut sub_expr {
                // Rewrite `ORDER BY` too: with `DISTINCT` it may refer only to the arguments.
                Expr::AggregateFunction(AggregateFunction { params, .. })
                    if params.distinct && !params.args.iter().any(is_normalized) =>
                {
                    add_zero(
                        params
                            .args
                            .iter_mut()
                            .take(1)
                            .chain(params.order_by.iter_mut().map(|key| &mut key.expr)),
                        &schema,
                    )
                }
                _ => false,
            };
            Ok(Transformed::new_transformed(sub_expr, is_changed))
        };

        rewrite_node_exprs(plan, |e| e.transform_up_dyn(normalize))
    }
}

/// Returns whether an earlier pass has already added zero.
fn is_normalized(value: &Expr) -> bool {
    matches!(value, Expr::BinaryExpr(BinaryExpr { op: Operator::Plus, right, .. }) if **right == lit(0.0_f64) || **right == lit(0.0_f32))
}

/// Adds `0.0` to each float key, which turns `-0.0` into `0.0`. Returns whether any key changed.
fn add_zero<'a>(keys: impl Iterator<Item = &'a mut Expr>, schema: &DFSchema) -> bool {
    let mut is_changed = false;
    for key in keys {
        let zero = match key.get_type(schema) {
            Ok(DataType::Float64) => lit(0.0_f64),
            Ok(DataType::Float32) => lit(0.0_f32),
            _ => continue,
        };
        *key = std::mem::take(key) + zero;
        is_changed = true;
    }
    is_changed
}

/// Optimizer rule that completes the zeros in `IN` lists. Runs after the rules that build such
/// lists.
#[derive(Debug)]
pub struct ExpandInListZeros;

impl OptimizerRule for ExpandInListZeros {
    fn name(&self) -> &str {
        "expand_in_list_zeros"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        _config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        rewrite_node_exprs(plan, |e| {
            e.transform_up_dyn(|sub_expr| Ok(add_opposite_zero(sub_expr)))
        })
    }
}

/// Adds the opposite zero to a list that contains only one of them.
fn add_opposite_zero(sub_expr: Expr) -> Transformed<Expr> {
    let Expr::InList(InList {
        expr,
        mut list,
        negated,
    }) = sub_expr
    else {
        return Transformed::no(sub_expr);
    };

    let missing = list
        .iter()
        .filter_map(opposite_zero)
        .find(|other| !list.contains(other));
    let is_changed = missing.is_some();
    list.extend(missing);
    Transformed::new_transformed(
        Expr::InList(InList {
            expr,
            list,
            negated,
        }),
        is_changed,
    )
}

fn opposite_zero(value: &Expr) -> Option<Expr> {
    match value.as_literal()? {
        ScalarValue::Float64(Some(zero)) if *zero == 0.0 => Some(lit(-*zero)),
        ScalarValue::Float32(Some(zero)) if *zero == 0.0 => Some(lit(-*zero)),
        _ => None,
    }
}
