//! Finds rows whose hidden nanoseconds decide whether a `DELETE` matches them.
//!
//! The PostgreSQL protocol cuts times to microseconds. A client that sends such a time back may mean
//! any row within that microsecond, but `time = …` matches only the row at its start.

use std::collections::BTreeSet;

use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Column, Result, ScalarValue};
use datafusion::logical_expr::utils::conjunction;
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, Operator, binary_expr, ident, lit};
use model::schema::TIME_COLUMN;
use model::time::MICROSECOND;
use sql::walk::{WalkPlan, WalkTree};

use super::{Selection, terms};
use crate::scan::pruning::{self, as_literal, timestamp_ns};

/// Returns the plan of the rows that `selection` would treat differently if their times were as a
/// client shows them. Returns `None` if its condition can have no such rows.
pub(super) fn ambiguous_rows(selection: &Selection<'_>) -> crate::Result<Option<LogicalPlan>> {
    let (on_time, mut conjuncts): (Vec<Expr>, Vec<Expr>) = selection
        .conjuncts
        .iter()
        .cloned()
        .partition(|term| terms::is_plain(term) && term.column_refs().into_iter().any(is_time));
    let optimized = selection.session.optimize(&selection.filtered(&on_time)?)?;
    let starts = divided_microseconds(&optimized)?;
    let (Some(&first), Some(&last), Some(exact)) =
        (starts.first(), starts.last(), conjunction(on_time))
    else {
        return Ok(None);
    };

    let width = lit(ScalarValue::new_interval_mdn(0, 0, MICROSECOND));
    let date_bin = &selection.session.scalar_functions()["date_bin"];
    let shown_time = date_bin.call(vec![width, ident(TIME_COLUMN)]);
    let as_shown = exact.clone().transform_up_dyn(|part| {
        Ok(match &part {
            Expr::Column(column) if is_time(column) => Transformed::yes(shown_time.clone()),
            _ => Transformed::no(part),
        })
    })?;

    let instant = |time: i64| lit(ScalarValue::TimestampNanosecond(Some(time), None));
    let end = last.saturating_add(MICROSECOND - 1);
    conjuncts.extend([
        ident(TIME_COLUMN).between(instant(first), instant(end)),
        shown_time.in_list(starts.into_iter().map(instant).collect(), false),
        binary_expr(exact.is_true(), Operator::NotEq, as_shown.data.is_true()),
    ]);
    selection.filtered(&conjuncts).map(Some)
}

fn is_time(column: &Column) -> bool {
    column.name == TIME_COLUMN
}

/// Returns the start of each microsecond that a comparison in `plan` divides, in nanoseconds since
/// the Unix epoch. `>=` and `<` divide none, and a time with more digits was not cut.
fn divided_microseconds(plan: &LogicalPlan) -> Result<BTreeSet<i64>> {
    let mut starts = BTreeSet::new();
    let mut compare = |column: &Expr, op: Option<Operator>, value: &Expr| {
        if pruning::is_time(column)
            && !matches!(op, Some(Operator::GtEq | Operator::Lt))
            && let Some(time) = as_literal(value).and_then(timestamp_ns)
            && let Ok(time) = i64::try_from(time)
            && time % MICROSECOND == 0
        {
            starts.insert(time);
        }
    };

    plan.apply_dyn(|node| {
        node.apply_expressions_dyn(|expr| {
            expr.apply_dyn(|part| {
                match part {
                    Expr::BinaryExpr(BinaryExpr { left, op, right }) => {
                        compare(left, Some(*op), right);
                        compare(right, op.swap(), left);
                    }
                    Expr::InList(test) => {
                        test.list
                            .iter()
                            .for_each(|value| compare(&test.expr, None, value));
                    }
                    _ => {}
                }
                Ok(TreeNodeRecursion::Continue)
            })
        })
    })?;
    Ok(starts)
}
