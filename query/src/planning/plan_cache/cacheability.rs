//! Checks whether a plan can be cached, and which of its literals can be rebound.

use std::collections::HashMap;
use std::sync::Arc;

use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{Result, ScalarValue};
use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::utils::split_conjunction;
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, Operator, Volatility};
use datafusion::physical_expr::expressions::Literal;
use datafusion::physical_expr::window::StandardWindowExpr;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::windows::BoundedWindowAggExec;
use model::schema::TIME_COLUMN;
use sql::walk::{WalkPlan, WalkTree};

use super::{LiteralValue, LiteralValues};
use crate::scan::exec::{ShardScanExec, is_dynamic_filter};
use crate::scan::plan_util::scanned_shards;
use crate::scan::table_provider::ShardedTable;

/// Maximum total size in bytes of the constants in a cached plan. A short statement can contain
/// `repeat('x', 100000)` many times.
const MAX_CONSTANTS_BYTES: usize = 16 << 10;
/// Operators that have no state across executions, or that clear it when reset.
const RESETTABLE_OPERATORS: [&str; 12] = [
    "ShardScanExec",
    "FilterExec",
    "ProjectionExec",
    "RepartitionExec",
    "CoalesceBatchesExec",
    "CoalescePartitionsExec",
    "CooperativeExec",
    "GlobalLimitExec",
    "LocalLimitExec",
    "SortPreservingMergeExec",
    "EmptyExec",
    "ResetPropertiesExec",
];

/// Returns whether the plan reads only user tables and calls only immutable functions, apart from
/// the `now()` calls that `values` account for.
pub(super) fn is_deterministic(plan: &LogicalPlan, values: &LiteralValues) -> bool {
    let mut deterministic = true;
    let mut now_calls = 0;
    let result = plan.apply_with_subqueries_dyn(|node| {
        deterministic &= match node {
            LogicalPlan::TableScan(scan) => source_as_provider(&scan.source)
                .is_ok_and(|p| (p.as_ref() as &dyn std::any::Any).is::<ShardedTable>()),
            LogicalPlan::Explain(_) | LogicalPlan::Analyze(_) | LogicalPlan::DescribeTable(_) => {
                false
            }
            _ => true,
        };

        node.apply_expressions_dyn(|expr| {
            expr.apply_dyn(|subexpr| {
                if let Expr::ScalarFunction(f) = subexpr
                    && f.func.signature().volatility != Volatility::Immutable
                {
                    deterministic &= f.name() == "now";
                    now_calls += 1;
                }
                Ok(TreeNodeRecursion::Continue)
            })
        })?;
        Ok(if deterministic {
            TreeNodeRecursion::Continue
        } else {
            TreeNodeRecursion::Stop
        })
    });

    deterministic
        && result.is_ok()
        && now_calls
            == values
                .iter()
                .filter(|value| matches!(value, LiteralValue::Time { from_now: true, .. }))
                .count()
}

/// Returns whether planning cannot depend on any of `values`.
///
/// Each must be compared with one tag or with the time, in the only filter directly above the only
/// scan. That tag may not occur in any other expression, and the time may not occur elsewhere in
/// the filter. Plain column references in projections and sorts do not count, nor do expressions
/// over the time above the filter.
pub(super) fn are_compared_once(plan: &LogicalPlan, values: &[&LiteralValue]) -> bool {
    let mut filters = 0;
    let mut scans = 0;
    let mut compared = Vec::new();
    let mut usage_counts: HashMap<String, usize> = HashMap::new();

    let result = plan.apply_with_subqueries_dyn(|node| {
        match node {
            LogicalPlan::TableScan(_) => scans += 1,
            LogicalPlan::Filter(filter) => {
                // Below a projection, the column may have a different name.
                filters += if is_scan(&filter.input) { 1 } else { 2 };
                compared.extend(
                    split_conjunction(&filter.predicate)
                        .into_iter()
                        .filter_map(|subexpr| compared_column(subexpr, values)),
                );
            }
            _ => {}
        }

        let is_filter = matches!(node, LogicalPlan::Filter(_));
        node.apply_expressions_dyn(|expr| {
            let expr = expr.clone().unalias_nested().data;
            if !matches!(expr, Expr::Column(_)) {
                expr.apply_dyn(|subexpr| {
                    if let Expr::Column(column) = subexpr
                        && (is_filter || column.name != TIME_COLUMN)
                    {
                        *usage_counts.entry(column.name.clone()).or_default() += 1;
                    }
                    Ok(TreeNodeRecursion::Continue)
                })?;
            }
            Ok(TreeNodeRecursion::Continue)
        })
    });

    let times = values.iter().filter(|value| value.is_time()).count();
    let is_only_use =
        |column: &String| usage_counts[column] == if column == TIME_COLUMN { times } else { 1 };
    result.is_ok()
        && filters == 1
        && scans == 1
        && compared.len() == values.len()
        && compared.iter().all(is_only_use)
}

fn is_scan(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::TableScan(_) => true,
        LogicalPlan::SubqueryAlias(alias) => is_scan(&alias.input),
        _ => false,
    }
}

/// Returns the column that `expr` compares with one of `values`: `tag = 'value'`, `time >= 'value'`
/// or `time >= now() - value`.
fn compared_column(expr: &Expr, values: &[&LiteralValue]) -> Option<String> {
    let Expr::BinaryExpr(BinaryExpr { left, op, right }) = expr else {
        return None;
    };
    let Expr::Column(column) = left.as_ref() else {
        return None;
    };

    let literal_text = right
        .as_literal()
        .and_then(|literal| literal.try_as_str().flatten());
    let is_relative = matches!(right.as_ref(), Expr::BinaryExpr(BinaryExpr { op: Operator::Minus, right, .. }) if right.as_literal().is_some());
    let is_compared = |value: &&LiteralValue| match (value, op) {
        (LiteralValue::Tag(text), Operator::Eq) => literal_text == Some(text.as_str()),
        (
            LiteralValue::Time { text, from_now, .. },
            Operator::Gt | Operator::GtEq | Operator::Lt | Operator::LtEq,
        ) => {
            column.name == TIME_COLUMN
                && if *from_now {
                    is_relative
                } else {
                    literal_text == Some(text.as_str())
                }
        }
        _ => false,
    };

    values.iter().any(is_compared).then(|| column.name.clone())
}

/// Returns whether all operators of the plan can be reset for another execution.
///
/// A plan that sorts or aggregates must read at most one shard or have no ordered scan, because
/// distributing it may otherwise require planning the statement again.
pub(super) fn is_resettable(plan: &Arc<dyn ExecutionPlan>) -> bool {
    let has_ordered_scan = plan.exists_dyn(|operator| {
        Ok(operator.is::<ShardScanExec>() && operator.properties().output_ordering().is_some())
    });
    let is_final = scanned_shards(plan).len() < 2 || matches!(has_ordered_scan, Ok(false));

    let can_reset = |operator: &Arc<dyn ExecutionPlan>| -> Result<bool> {
        let is_sort = operator.is::<SortExec>();
        // Any other operator with a dynamic filter keeps the filter's last value.
        let mut has_dynamic_filter = false;
        if !is_sort && !operator.is::<ShardScanExec>() {
            operator.apply_expressions(&mut |expression| {
                has_dynamic_filter |= is_dynamic_filter(expression);
                Ok(TreeNodeRecursion::Continue)
            })?;
        }

        // An aggregate over a window is bound to the cancellation of one query.
        let is_window = operator
            .downcast_ref::<BoundedWindowAggExec>()
            .is_some_and(|window| {
                window
                    .window_expr()
                    .iter()
                    .all(|call| call.as_any().is::<StandardWindowExpr>())
            });
        Ok(!has_dynamic_filter
            && (RESETTABLE_OPERATORS.contains(&operator.name())
                || (is_final && (is_sort || is_window || operator.is::<AggregateExec>()))))
    };

    plan.exists_dyn(|operator| Ok(!can_reset(operator)?))
        .is_ok_and(|has_stateful| !has_stateful)
}

/// Returns whether the plan's constants are small enough to cache. Their fixed overhead is not
/// counted, because the statement length limits their number.
pub(super) fn has_small_constants(plan: &Arc<dyn ExecutionPlan>) -> bool {
    let mut bytes = 0;
    let result = plan.apply_dyn(|operator| {
        operator.apply_expressions(&mut |expression| {
            expression.apply_dyn(|subexpr| {
                if let Some(constant) = subexpr.downcast_ref::<Literal>() {
                    bytes += constant.value().size() - size_of::<ScalarValue>();
                }
                Ok(TreeNodeRecursion::Continue)
            })
        })
    });
    result.is_ok() && bytes <= MAX_CONSTANTS_BYTES
}
