//! Window functions that depend only on the latest rows of each series, and the filters on them.
//!
//! A row with `n` later rows in its series has a rank above `n` in any partition of whole series
//! that is ordered by descending time. That also holds among the last `n` rows of each series and
//! any others, so a filter on the rank passes the same rows, with the same ranks.

use datafusion::common::{Column, ScalarValue};
use datafusion::logical_expr::expr::{InList, NullTreatment, WindowFunction};
use datafusion::logical_expr::utils::split_conjunction;
use datafusion::logical_expr::{
    BinaryExpr, Expr, Filter, LogicalPlan, Operator, Window, WindowFrameBound,
};
use sql::expr_util::unaliased;

use super::Demand;
use super::lineage::{Call, ExprKind, Lineage, trace};
use crate::scan::pruning::as_literal;

/// Returns the demands of a filter that keeps only the first ranks or the latest time.
pub(super) fn filter_demands(filter: &Filter) -> Vec<Demand> {
    let demands = |term: &Expr| match max_value(term) {
        Some((column, limit)) => rank_demands(&filter.input, column, limit),
        None => latest_time_demands(&filter.input, term),
    };
    split_conjunction(&filter.predicate)
        .into_iter()
        .filter_map(demands)
        .min_by_key(|demands| demands[0].count)
        .unwrap_or_default()
}

/// If `term` holds only up to some value of an integer column, returns the column and that value.
fn max_value(term: &Expr) -> Option<(&Column, i64)> {
    let integer = |expr: &Expr| match as_literal(expr)? {
        ScalarValue::Int64(value) => *value,
        _ => None,
    };
    match term {
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Operator::Or,
            right,
        }) => {
            let (column, limit) = max_value(left)?;
            let (other_column, other_limit) = max_value(right)?;
            (column == other_column).then_some((column, limit.max(other_limit)))
        }
        Expr::BinaryExpr(BinaryExpr { left, op, right }) => {
            let (column, op, value) = match integer(right) {
                Some(value) => (left, *op, value),
                None => (right, op.swap()?, integer(left)?),
            };
            match op {
                Operator::Eq | Operator::LtEq => Some((column.try_as_col()?, value)),
                Operator::Lt => Some((column.try_as_col()?, value.saturating_sub(1))),
                _ => None,
            }
        }
        Expr::InList(InList {
            expr,
            list,
            negated: false,
        }) => {
            let values: Option<Vec<i64>> = list.iter().map(integer).collect();
            Some((expr.try_as_col()?, values?.into_iter().max()?))
        }
        _ => None,
    }
}

/// Returns the demands of a filter that drops the rows of `plan` whose `column` is above `limit`, if
/// that column is a rank. The result is not empty.
fn rank_demands(plan: &LogicalPlan, column: &Column, limit: i64) -> Option<Vec<Demand>> {
    let index = plan.schema().maybe_index_of_column(column)?;
    let mut demands = match plan {
        LogicalPlan::Projection(projection) => {
            let column = unaliased(&projection.expr[index]).try_as_col()?;
            rank_demands(&projection.input, column, limit)?
        }
        LogicalPlan::SubqueryAlias(alias) => {
            let column = Column::from(alias.input.schema().qualified_field(index));
            rank_demands(&alias.input, &column, limit)?
        }
        LogicalPlan::Filter(filter) => rank_demands(&filter.input, column, limit)?,
        LogicalPlan::Window(window) => {
            let index = index.checked_sub(window.input.schema().fields().len())?;
            window_demands(window, index, limit)?
        }
        _ => return None,
    };
    for demand in &mut demands {
        demand.lineage.path = std::mem::take(&mut demand.lineage.path).below_input(0);
    }
    Some(demands)
}

/// Returns the demands of `window`, if only its rows matter for which function number `index` is a
/// rank up to `limit`. The result is not empty.
fn window_demands(window: &Window, index: usize, limit: i64) -> Option<Vec<Demand>> {
    let rank = window_function(window.window_expr.get(index)?).filter(|call| is_rank(call))?;
    let mut rows_after = 0;
    for expr in &window.window_expr {
        let call = window_function(expr)?;
        if call.params.partition_by != rank.params.partition_by
            || call.params.order_by != rank.params.order_by
        {
            return None;
        }
        rows_after = rows_after.max(rows_after_current(call)?);
    }

    let count = u64::try_from(limit).ok()?.saturating_add(rows_after);
    let is_eligible = |lineage: &Lineage| {
        lineage.keeps_latest
            && lineage.are_series_constant(&rank.params.partition_by)
            && lineage.is_ordered_by_time(&rank.params.order_by, true)
    };
    let lineages = trace(&window.input).into_iter().filter(is_eligible);
    let demands: Vec<Demand> = lineages.map(|l| Demand::last_rows(l, count)).collect();
    (!demands.is_empty()).then_some(demands)
}

fn window_function(expr: &Expr) -> Option<&WindowFunction> {
    match unaliased(expr) {
        Expr::WindowFunction(call) => Some(call),
        _ => None,
    }
}

fn is_rank(call: &WindowFunction) -> bool {
    matches!(call.fun.name(), "row_number" | "rank" | "dense_rank")
}

/// Returns how many rows after the current one `call` depends on, if that is known.
fn rows_after_current(call: &WindowFunction) -> Option<u64> {
    if is_rank(call) {
        return Some(0);
    }
    let offset = match call.params.args.get(1).map(as_literal) {
        _ if call.params.null_treatment == Some(NullTreatment::IgnoreNulls) => return None,
        None => 1,
        Some(Some(ScalarValue::Int64(Some(offset)))) => u64::try_from(*offset).ok()?,
        Some(_) => return None,
    };
    match call.fun.name() {
        "lead" => Some(offset),
        "lag" => Some(0),
        _ => None,
    }
}

/// Returns the demands of a filter on `plan` whose `term` is like `time = max(time) OVER (…)`. The
/// result is not empty.
fn latest_time_demands(plan: &LogicalPlan, term: &Expr) -> Option<Vec<Demand>> {
    let Expr::BinaryExpr(BinaryExpr {
        left,
        op: Operator::Eq,
        right,
    }) = term
    else {
        return None;
    };
    left.try_as_col().and(right.try_as_col())?;

    let is_eligible = |lineage: &Lineage| {
        let sides = [lineage.classify(left), lineage.classify(right)];
        lineage.keeps_latest
            && sides.contains(&ExprKind::Time)
            && sides.contains(&ExprKind::LatestTime)
    };
    let lineages = trace(plan).into_iter().filter(is_eligible);
    let demands: Vec<Demand> = lineages.map(|l| Demand::last_rows(l, 1)).collect();
    (!demands.is_empty()).then_some(demands)
}

/// Returns the lineage above `window`, if each of its functions has one value per partition, which
/// the latest rows determine.
pub(super) fn with_latest_values(mut lineage: Lineage, window: &Window) -> Option<Lineage> {
    let mut outputs = Vec::new();
    for expr in &window.window_expr {
        let function = window_function(expr)?;
        let params = &function.params;
        let call = Call {
            name: function.fun.name(),
            arguments: &params.args,
            order_by: &params.order_by,
            filter: params.filter.as_deref(),
            is_distinct: params.distinct,
            null_treatment: params.null_treatment,
        };

        let frame = &params.window_frame;
        let is_first_row = call.name == "first_value"
            && call.filter.is_none()
            && call.null_treatment != Some(NullTreatment::IgnoreNulls);
        let is_same_for_all_rows = frame.start_bound.is_unbounded()
            && (frame.end_bound.is_unbounded()
                || (is_first_row && frame.end_bound == WindowFrameBound::CurrentRow));
        if !is_same_for_all_rows
            || !lineage.keeps_latest
            || !lineage.are_series_constant(&params.partition_by)
        {
            return None;
        }

        let required = lineage.selected_rows(&call)?;
        lineage.inner_conditions.push(required);
        let is_latest_time = call.name == "max"
            && call.filter.is_none()
            && lineage.classify(&call.arguments[0]) == ExprKind::Time;
        outputs.push(if is_latest_time {
            ExprKind::LatestTime
        } else {
            ExprKind::SeriesConstant
        });
    }

    lineage.columns.extend(outputs);
    lineage.is_direct = false;
    Some(lineage)
}
