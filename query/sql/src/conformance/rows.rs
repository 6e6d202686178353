//! Comparisons of rows, as comparisons of their columns.
//!
//! DataFusion compares rows as structs, in which NULL is the smallest value. In SQL, a NULL makes
//! the result unknown unless another column decides it.

use std::mem::take;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, UnaryOperator,
};

use crate::Result;
use crate::error::Error;
use crate::syntax::ast_util::binary;
use crate::walk::visit_expressions;

/// Maximum number of columns. More comparisons would nest too deeply to be planned.
const MAX_COLUMNS: usize = 32;
/// Maximum number of rows after `IN`. A longer list remains a set of structs, which is faster.
const MAX_LIST_ROWS: usize = 100;
/// Maximum number of subexpressions of a column that is repeated, so that nesting cannot multiply.
const MAX_REPEATED_PARTS: usize = 16;

/// Returns the replacement of `expr` if it tests a row, and moves the columns into it.
pub(super) fn expand(expr: &mut Expr) -> Result<Option<Expr>> {
    use BinaryOperator::{And, Eq, Gt, GtEq, Lt, LtEq, NotEq, Or};

    let is_null_test = matches!(expr, Expr::IsNull(_));
    let expanded = match expr {
        Expr::BinaryOp { left, op, right } => match (as_row(left), &*op, as_row(right)) {
            (Some(left), _, Some(right)) if left.len() != right.len() => None,
            (Some(left), Eq, Some(right)) => join(pairs(take(left), Eq, take(right)), &And),
            (Some(left), NotEq, Some(right)) => join(pairs(take(left), NotEq, take(right)), &Or),
            (Some(left), Lt | LtEq | Gt | GtEq, Some(right)) => {
                left.iter().chain(&*right).try_for_each(check_repeated)?;
                compare_in_order(take(left), op, take(right))
            }
            _ => None,
        },
        Expr::InList {
            expr,
            list,
            negated,
        } if list.len() <= MAX_LIST_ROWS => {
            let rows: Option<Vec<_>> = list.iter_mut().map(as_row).collect();
            let (Some(left), Some(rows)) = (as_row(expr), rows) else {
                return Ok(None);
            };
            if rows.iter().any(|row| row.len() != left.len()) {
                return Ok(None);
            }
            left.iter().try_for_each(check_repeated)?;

            let is_equal = |row: &mut Vec<Expr>| join(pairs(left.clone(), Eq, take(row)), &And);
            let any = join(rows.into_iter().filter_map(is_equal).collect(), &Or);
            any.map(|any| if *negated { not(any) } else { any })
        }
        Expr::IsNull(row) | Expr::IsNotNull(row) => {
            let test = if is_null_test {
                Expr::IsNull
            } else {
                Expr::IsNotNull
            };
            let columns = as_row(row).map(take).unwrap_or_default().into_iter();
            join(columns.map(|column| test(nested(column))).collect(), &And)
        }
        _ => None,
    };
    Ok(expanded.map(|expanded| Expr::Nested(Box::new(expanded))))
}

/// Returns the columns of `(a, b)` or of `ROW(a, b)`, which it converts to the former.
fn as_row(expr: &mut Expr) -> Option<&mut Vec<Expr>> {
    if let Expr::Function(call) = expr
        && call.name.to_string().eq_ignore_ascii_case("row")
        && let FunctionArguments::List(list) = &call.args
        && list.args.len() > 1
    {
        let columns = list.args.iter().map(|argument| match argument {
            FunctionArg::Unnamed(FunctionArgExpr::Expr(column)) => Some(column.clone()),
            _ => None,
        });
        *expr = Expr::Tuple(columns.collect::<Option<_>>()?);
    }

    match expr {
        Expr::Nested(inner) => as_row(inner),
        Expr::Tuple(columns) if (1..=MAX_COLUMNS).contains(&columns.len()) => Some(columns),
        _ => None,
    }
}

fn check_repeated(column: &Expr) -> Result<()> {
    let mut parts = 0;
    let _ = visit_expressions(column, |_| {
        parts += 1;
        ControlFlow::<()>::Continue(())
    });
    if parts > MAX_REPEATED_PARTS {
        return Err(Error::sql(
            "a column of a compared row is too complex; compute it in a subquery",
        ));
    }
    Ok(())
}

fn nested(expr: Expr) -> Box<Expr> {
    match expr {
        Expr::Identifier(_) | Expr::CompoundIdentifier(_) | Expr::Value(_) => Box::new(expr),
        _ => Box::new(Expr::Nested(Box::new(expr))),
    }
}

fn not(condition: Expr) -> Expr {
    Expr::UnaryOp {
        op: UnaryOperator::Not,
        expr: nested(condition),
    }
}

fn pairs(left: Vec<Expr>, op: BinaryOperator, right: Vec<Expr>) -> Vec<Expr> {
    let pairs = left.into_iter().zip(right);
    pairs.map(|(a, b)| binary(a, op.clone(), b)).collect()
}

/// Combines `conditions` in a balanced tree. Returns `None` if there are none.
fn join(mut conditions: Vec<Expr>, op: &BinaryOperator) -> Option<Expr> {
    if conditions.len() <= 1 {
        return conditions.pop();
    }
    let rest = conditions.split_off(conditions.len() / 2);
    Some(binary(join(conditions, op)?, op.clone(), join(rest, op)?))
}

/// Returns `a < x OR (a = x AND b <= y)` for `(a, b) <= (x, y)`, and likewise for other operators.
fn compare_in_order(left: Vec<Expr>, op: &BinaryOperator, right: Vec<Expr>) -> Option<Expr> {
    use BinaryOperator::{And, Eq, Gt, Lt, LtEq, Or};

    let strict = if matches!(op, Lt | LtEq) { Lt } else { Gt };
    let mut pairs = left.into_iter().zip(right).rev();
    let (a, b) = pairs.next()?;
    Some(pairs.fold(binary(a, op.clone(), b), |rest, (a, b)| {
        let is_decided = binary(a.clone(), strict.clone(), b.clone());
        binary(is_decided, Or, binary(binary(a, Eq, b), And, rest))
    }))
}
