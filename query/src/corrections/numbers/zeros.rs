//! `x IN (0, …)` finds `-0.0` too, as `x = 0` does.
//!
//! DataFusion compares the bits of floats with a long list (datafusion-physical-expr 55.2, `in_list`), and makes such a list of
//! `x = 0 OR x = 1 OR …` as well. Sensors do say `-0.0`: it is what becomes of -0.04 with one digit.
//!
//! Where several conditions are about one column it takes 0 and -0.0 for two values (datafusion-optimizer 55.2, `simplify_predicates`), so
//! that `x = 0 AND x = -0.0` would find nothing: one that is written is compared as 0.
//!
//! Sorts and windows tell the two apart, too: `PARTITION BY round(celsius)` would have two partitions at freezing. Their keys get 0 added,
//! and so do the values of aggregates with DISTINCT.

use std::collections::HashSet;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::expr::{AggregateFunction, InList, WindowFunctionParams};
use datafusion::logical_expr::utils::find_aggregate_exprs;
use datafusion::logical_expr::{Aggregate, BinaryExpr, Distinct, DistinctOn, Expr, ExprSchemable, LogicalPlan, Operator, lit};
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{AnalyzerRule, OptimizerConfig, OptimizerRule};

use crate::corrections::compared;
use crate::expressions::{all_changed, all_changed_by_type, changed};

/// The rule for what is written.
#[derive(Debug)]
pub(crate) struct WrittenZeros;

impl AnalyzerRule for WrittenZeros {
    fn name(&self) -> &str {
        "written_zeros"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        all_changed(plan, |mut part| {
            let mut is_changed = false;
            for value in compared(&mut part) {
                if let Expr::Literal(ScalarValue::Float64(Some(zero)), _) = value
                    && *zero == 0.0
                    && zero.is_sign_negative()
                {
                    *zero = 0.0;
                    is_changed = true;
                }
            }
            Transformed::new_transformed(part, is_changed)
        })
    }
}

/// The rule for keys; for plans whose types are agreed on.
#[derive(Debug)]
pub(crate) struct OneZeroInKeys;

impl AnalyzerRule for OneZeroInKeys {
    fn name(&self) -> &str {
        "one_zero_in_keys"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        let plan = all_changed_by_type(plan, |mut part, schema| {
            let Expr::WindowFunction(window) = &mut part else { return Ok(Transformed::no(part)) };
            let WindowFunctionParams { args, distinct, partition_by, order_by, .. } = &mut window.params;
            let distinct = args.iter_mut().filter(|_| *distinct);
            let is_changed = add_zero(distinct.chain(partition_by).chain(order_by.iter_mut().map(|key| &mut key.expr)), schema);
            Ok(Transformed::new_transformed(part, is_changed))
        })?;
        let plan = plan.transform_up_with_subqueries(|mut step| {
            match &mut step {
                LogicalPlan::Sort(sort) => {
                    // Rows that the last key finds equal may come in any order.
                    let is_changed = add_zero(sort.expr.iter_mut().rev().skip(1).map(|key| &mut key.expr), sort.input.schema());
                    Ok(Transformed::new_transformed(step, is_changed))
                }
                LogicalPlan::Distinct(Distinct::On(DistinctOn { on_expr, sort_expr: Some(order), input, .. })) => {
                    let keys = order.iter_mut().rev().skip(1).map(|key| &mut key.expr).filter(|key| !on_expr.contains(key));
                    let is_changed = add_zero(keys, input.schema());
                    Ok(Transformed::new_transformed(step, is_changed))
                }
                LogicalPlan::Aggregate(aggregate) => {
                    let (keys, schema) = (keys_before_others(aggregate), aggregate.input.schema().clone());
                    if keys.is_empty() {
                        Ok(Transformed::no(step))
                    } else {
                        changed(step, |e| e.transform_up(|part| Ok(with_zero_at(part, &keys, &schema))))
                    }
                }
                _ => Ok(Transformed::no(step)),
            }
        })?;
        Ok(plan.data)
    }
}

/// What any aggregate of a step is ordered by before something else; not the keys of its groups, which DataFusion must know again.
fn keys_before_others(step: &Aggregate) -> HashSet<Expr> {
    let orders = find_aggregate_exprs(&step.aggr_expr).into_iter().filter_map(|call| match call {
        Expr::AggregateFunction(call) => Some(call.params.order_by),
        _ => None,
    });
    orders.flat_map(|order| order.into_iter().rev().skip(1)).map(|key| key.expr).filter(|key| !step.group_expr.contains(key)).collect()
}

/// Such a key gets its zero where it is the last one, too: one sort must serve all aggregates.
fn with_zero_at(mut part: Expr, keys: &HashSet<Expr>, schema: &DFSchema) -> Transformed<Expr> {
    let is_changed = match &mut part {
        Expr::AggregateFunction(AggregateFunction { params, .. }) if !params.distinct => {
            add_zero(params.order_by.iter_mut().map(|key| &mut key.expr).filter(|key| keys.contains(&**key)), schema)
        }
        _ => false,
    };
    Transformed::new_transformed(part, is_changed)
}

/// The rule for aggregates with DISTINCT. It comes after the one that makes groups of such values: these can go to the disk, know one zero
/// only, and would not be made of an aggregate that was changed.
#[derive(Debug)]
pub(crate) struct OneDistinctZero;

impl OptimizerRule for OneDistinctZero {
    fn name(&self) -> &str {
        "one_distinct_zero"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(&self, plan: LogicalPlan, _config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        let LogicalPlan::Aggregate(aggregate) = &plan else { return Ok(Transformed::no(plan)) };
        let schema = aggregate.input.schema().clone();
        let with_zero = |mut part: Expr| {
            let is_changed = match &mut part {
                // Its order too: that may name nothing but its values.
                Expr::AggregateFunction(AggregateFunction { params, .. }) if params.distinct && !params.args.iter().any(has_zero) => {
                    add_zero(params.args.iter_mut().take(1).chain(params.order_by.iter_mut().map(|key| &mut key.expr)), &schema)
                }
                _ => false,
            };
            Ok(Transformed::new_transformed(part, is_changed))
        };
        changed(plan, |e| e.transform_up(with_zero))
    }
}

/// Whether an earlier pass has added it.
fn has_zero(value: &Expr) -> bool {
    matches!(value, Expr::BinaryExpr(BinaryExpr { op: Operator::Plus, right, .. }) if **right == lit(0.0_f64) || **right == lit(0.0_f32))
}

/// -0.0 + 0.0 is 0.0. Whether any of the keys is a float.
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

/// The rule for lists. It comes after those that make them.
#[derive(Debug)]
pub(crate) struct BothZeros;

impl OptimizerRule for BothZeros {
    fn name(&self) -> &str {
        "both_zeros"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(&self, plan: LogicalPlan, _config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        changed(plan, |e| e.transform_up(|part| Ok(with_both(part))))
    }
}

/// A list that has one of the zeros gets the other.
fn with_both(part: Expr) -> Transformed<Expr> {
    let Expr::InList(InList { expr, mut list, negated }) = part else { return Transformed::no(part) };
    let missing = list.iter().filter_map(other_zero).find(|other| !list.contains(other));
    let is_changed = missing.is_some();
    list.extend(missing);
    Transformed::new_transformed(Expr::InList(InList { expr, list, negated }), is_changed)
}

fn other_zero(value: &Expr) -> Option<Expr> {
    match value.as_literal()? {
        ScalarValue::Float64(Some(zero)) if *zero == 0.0 => Some(lit(-*zero)),
        ScalarValue::Float32(Some(zero)) if *zero == 0.0 => Some(lit(-*zero)),
        _ => None,
    }
}
