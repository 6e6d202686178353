//! Recognizes the filters that a scan applies to rows, beyond the pruning of `scan::pruning`.
//!
//! The storage applies time ranges and tag values exactly, so filters that amount to those need no
//! operator above the scan. It applies field filters only to sources that need no merge
//! (docs/design/guarantees.md#1), so those are evaluated again.

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::expr::InList;
use datafusion::logical_expr::{BinaryExpr, Expr, Operator};
use model::{Column, ColumnId, ColumnKind, ColumnType, TableSchema};
use storage::FieldFilter;

use crate::scan::pruning::{
    as_literal, as_string, as_tag_column, exact_time_range, is_time, is_utc,
};
use crate::scan::slots::as_slot;

/// Returns the tag that `filter` restricts to a list of values, if it does nothing else.
///
/// The optimizer may still simplify such a filter after it was pushed down. All its simplified
/// forms must yield the same pruning bounds.
pub(super) fn exactly_filtered_tag(filter: &Expr, table: &TableSchema) -> Option<ColumnId> {
    let tag = |expr: &Expr| expr.try_as_col().and_then(|_| as_tag_column(expr, table));
    let is_string = |expr: &Expr| {
        as_literal(expr).and_then(as_string).is_some()
            || as_slot(expr).is_some_and(|(_, data_type)| data_type.is_string())
    };
    match filter {
        Expr::BinaryExpr(BinaryExpr { left, op, right }) => match op {
            Operator::Eq if is_string(right) => tag(left),
            Operator::Eq if is_string(left) => tag(right),
            Operator::Or => exactly_filtered_tag(left, table)
                .filter(|column| exactly_filtered_tag(right, table) == Some(*column)),
            _ => None,
        },
        Expr::InList(InList {
            expr,
            list,
            negated: false,
        }) if !list.is_empty() && list.iter().all(is_string) => tag(expr),
        Expr::IsNull(expr) => tag(expr),
        _ => None,
    }
}

/// Returns whether `filter` only compares the time with a constant or a slot, so that its bounds are
/// exact.
pub(crate) fn is_exact_time_bound(filter: &Expr, table: &TableSchema) -> bool {
    use Operator::{Eq, Gt, GtEq, Lt, LtEq};

    if let Expr::BinaryExpr(BinaryExpr {
        left,
        op: Eq | Lt | LtEq | Gt | GtEq,
        right,
    }) = filter
        && let Some((_, DataType::Timestamp(TimeUnit::Nanosecond, zone))) = as_slot(right)
    {
        return is_time(left) && zone.as_deref().is_none_or(is_utc);
    }
    exact_time_range(filter, table).is_some()
}

/// Returns a range of one field that contains its value in every row that passes `filter`.
pub(super) fn field_filter(filter: &Expr, table: &TableSchema) -> Option<FieldFilter> {
    let (column, (min, max)) = match filter {
        Expr::BinaryExpr(BinaryExpr { left, op, right }) => match as_literal(right) {
            Some(value) => comparison_range(left, *op, value, table)?,
            None => comparison_range(right, op.swap()?, as_literal(left)?, table)?,
        },
        Expr::Column(_) => comparison_range(filter, Operator::Eq, &true.into(), table)?,
        Expr::Not(flag) => comparison_range(flag, Operator::Eq, &false.into(), table)?,
        Expr::IsNotNull(field) => (
            as_field(field, table)?.0.id,
            (f64::NEG_INFINITY, f64::INFINITY),
        ),
        _ => return None,
    };
    Some(FieldFilter { column, min, max })
}

/// Returns the field and the inclusive range of the values for which `field op value` can be true.
fn comparison_range(
    field: &Expr,
    op: Operator,
    value: &ScalarValue,
    table: &TableSchema,
) -> Option<(ColumnId, (f64, f64))> {
    let (column, kind) = as_field(field, table)?;
    let integer = |value: i128| [value - 1, value, value + 1].map(|value| value as f64);
    let [below, equal, above] = match (kind, value) {
        // Do not rely on how the two zeros compare.
        (ColumnType::F64, ScalarValue::Float64(Some(value))) if *value == 0.0 => [
            0.0,
            0.0,
            if value.is_sign_positive() {
                value.next_up()
            } else {
                0.0
            },
        ],
        (ColumnType::F64, ScalarValue::Float64(Some(value))) if value.is_finite() => {
            [value.next_down(), *value, value.next_up()]
        }
        (ColumnType::I64, ScalarValue::Int64(Some(value))) => integer(i128::from(*value)),
        (ColumnType::U64, ScalarValue::UInt64(Some(value))) => integer(i128::from(*value)),
        (ColumnType::Bool, ScalarValue::Boolean(Some(value))) => integer(i128::from(*value)),
        _ => return None,
    };

    let range = match op {
        Operator::Eq => (equal, equal),
        Operator::Lt => (f64::NEG_INFINITY, below),
        Operator::LtEq => (f64::NEG_INFINITY, equal),
        Operator::Gt => (above, f64::INFINITY),
        Operator::GtEq => (equal, f64::INFINITY),
        _ => return None,
    };
    Some((column.id, range))
}

/// Returns the numeric or boolean field that `expr` is, possibly cast to a float, and the type of
/// `expr`.
fn as_field<'a>(expr: &Expr, table: &'a TableSchema) -> Option<(&'a Column, ColumnType)> {
    match expr {
        Expr::Column(column) => {
            let column = table.column(&column.name).filter(|c| !c.is_temporal())?;
            match column.kind {
                ColumnKind::Field(kind) if kind != ColumnType::Str => Some((column, kind)),
                _ => None,
            }
        }
        Expr::Cast(cast) if *cast.field.data_type() == DataType::Float64 => {
            Some((as_field(&cast.expr, table)?.0, ColumnType::F64))
        }
        _ => None,
    }
}
