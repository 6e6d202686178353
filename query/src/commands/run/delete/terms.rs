//! Classifies the terms of a condition that have no exact translation, but need no list of rows.

use datafusion::arrow::datatypes::DataType;
use datafusion::logical_expr::{BinaryExpr, Expr, Operator, Subquery};
use model::schema::TIME_COLUMN;
use model::{ColumnKind, TableSchema};
use sql::walk::WalkTree;

/// Functions that round their second argument, a time, down.
const ROUNDING_FUNCTIONS: [&str; 3] = ["date_bin", "date_trunc", "time_bucket"];

/// Returns whether `expr` has one value for all rows of a series.
pub(super) fn depends_only_on_tags(expr: &Expr, table: &TableSchema) -> bool {
    !has_part(expr, |part| match part {
        Expr::Column(column) => !table
            .column(&column.name)
            .is_some_and(|column| matches!(column.kind, ColumnKind::Tag { .. })),
        _ => {
            part.is_volatile_node()
                || subquery_of(part).is_some_and(|query| !query.outer_ref_columns.is_empty())
        }
    })
}

/// Returns whether `expr` depends on nothing but the time of the row.
pub(super) fn depends_only_on_time(expr: &Expr) -> bool {
    let mut columns = expr.column_refs().into_iter();
    columns.all(|column| column.name == TIME_COLUMN) && is_plain(expr)
}

pub(super) fn has_subquery(expr: &Expr) -> bool {
    has_part(expr, |part| subquery_of(part).is_some())
}

/// Returns whether `expr` depends on nothing but the row.
pub(super) fn is_plain(expr: &Expr) -> bool {
    !has_part(expr, |part| {
        part.is_volatile_node() || subquery_of(part).is_some()
    })
}

/// Returns whether `expr` compares the rounded time with constants, as `time::DATE = '2026-01-31'`
/// does. If it holds for two times, it then holds for all times between them.
pub(super) fn selects_an_interval(expr: &Expr) -> bool {
    match expr {
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Operator::Eq | Operator::Lt | Operator::LtEq | Operator::Gt | Operator::GtEq,
            right,
        }) => {
            (is_rounded_time(left) && is_constant(right))
                || (is_constant(left) && is_rounded_time(right))
        }
        Expr::Between(between) if !between.negated => {
            is_rounded_time(&between.expr)
                && is_constant(&between.low)
                && is_constant(&between.high)
        }
        _ => false,
    }
}

fn is_rounded_time(expr: &Expr) -> bool {
    let is_time = |expr: &Expr| matches!(expr, Expr::Column(column) if column.name == TIME_COLUMN);
    match expr {
        Expr::Cast(cast) => *cast.field.data_type() == DataType::Date32 && is_time(&cast.expr),
        Expr::ScalarFunction(call) if ROUNDING_FUNCTIONS.contains(&call.name()) => {
            matches!(&call.args[..], [width, time, rest @ ..]
                if is_constant(width) && is_time(time) && rest.iter().all(is_constant))
        }
        _ => false,
    }
}

/// Returns whether `expr` has one value for the whole statement.
pub(super) fn is_constant(expr: &Expr) -> bool {
    is_plain(expr) && !expr.any_column_refs()
}

fn has_part(expr: &Expr, test: impl Fn(&Expr) -> bool) -> bool {
    expr.exists_dyn(|part| Ok(test(part))).unwrap_or(true)
}

fn subquery_of(expr: &Expr) -> Option<&Subquery> {
    match expr {
        Expr::ScalarSubquery(subquery) => Some(subquery),
        Expr::Exists(test) => Some(&test.subquery),
        Expr::InSubquery(test) => Some(&test.subquery),
        Expr::SetComparison(test) => Some(&test.subquery),
        _ => None,
    }
}
