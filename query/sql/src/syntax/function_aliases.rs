//! Names and short forms of SQL functions in other systems.
//!
//! They are resolved in the syntax tree, because DataFusion's own aliases would be listed by
//! `SHOW FUNCTIONS` and `information_schema`.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    BinaryOperator, DataType, ExactNumberInfo, Expr, FunctionArg, FunctionArgExpr,
    FunctionArguments, Interval, ObjectNamePart, Statement, Value,
};

use super::ast_util::{binary, cast, function_call, take};
use crate::Result;
use crate::error::Error;
use crate::walk::visit_expressions_mut;

/// Pairs of (alias, function).
const ALIASES: [(&str, &str); 7] = [
    ("max_by", "arg_max"),
    ("min_by", "arg_min"),
    // The others are PostgreSQL's names.
    ("variance", "var_samp"),
    ("sign", "signum"),
    ("ceiling", "ceil"),
    ("statement_timestamp", "now"),
    ("transaction_timestamp", "now"),
];
/// The parameters of `make_interval`, which are also units of intervals.
const INTERVAL_UNITS: [&str; 7] = ["years", "months", "weeks", "days", "hours", "mins", "secs"];

/// Replaces each call of an alias with a call of its function, or with operators.
///
/// # Errors
///
/// Fails if `mod` or `make_interval` has the wrong arguments.
pub fn resolve(statement: &mut Statement) -> Result<()> {
    let outcome = visit_expressions_mut(statement, |expr| match resolve_call(expr) {
        Ok(()) => ControlFlow::Continue(()),
        Err(error) => ControlFlow::Break(error),
    });
    outcome.break_value().map_or(Ok(()), Err)
}

fn resolve_call(expr: &mut Expr) -> Result<()> {
    let Expr::Function(call) = expr else {
        return Ok(());
    };
    let has_clauses = call.over.is_some() || call.filter.is_some();
    let ([ObjectNamePart::Identifier(name)], FunctionArguments::List(list)) =
        (&mut call.name.0[..], &mut call.args)
    else {
        return Ok(());
    };

    match (&*name.value.to_ascii_lowercase(), &mut list.args[..]) {
        (other, _) if let Some(alias) = ALIASES.iter().find(|alias| alias.0 == other) => {
            name.value = alias.1.to_owned();
        }
        _ if has_clauses => {}
        // This is the age at the start of the current day.
        ("age", [_]) => {
            let today = cast(function_call("now", []), DataType::Date);
            list.args
                .insert(0, FunctionArg::Unnamed(FunctionArgExpr::Expr(today)));
        }
        (
            "mod",
            [
                FunctionArg::Unnamed(FunctionArgExpr::Expr(a)),
                FunctionArg::Unnamed(FunctionArgExpr::Expr(b)),
            ],
        ) => {
            *expr = binary(take(a), BinaryOperator::Modulo, take(b));
        }
        ("mod", _) => return Err(Error::sql("mod takes two numbers, as in mod(n, 10)")),
        ("make_interval", arguments) => {
            *expr = make_interval(arguments).ok_or_else(|| {
                let units = INTERVAL_UNITS.join(", ");
                Error::sql(format!(
                    "make_interval takes {units}, each at most once, as in make_interval(days => 3)"
                ))
            })?;
        }
        _ => {}
    }
    Ok(())
}

/// Returns the sum of each argument times its unit.
fn make_interval(arguments: &mut [FunctionArg]) -> Option<Expr> {
    let mut units = INTERVAL_UNITS.map(Some);
    let mut sum = interval("0 secs".to_owned());
    for (position, argument) in arguments.iter_mut().enumerate() {
        let (position, FunctionArgExpr::Expr(count)) = (match argument {
            FunctionArg::Unnamed(count) => (position, count),
            FunctionArg::Named { name, arg, .. } => {
                let is_named = |unit: &&str| name.value.eq_ignore_ascii_case(unit);
                (INTERVAL_UNITS.iter().position(is_named)?, arg)
            }
            FunctionArg::ExprNamed { .. } => return None,
        }) else {
            return None;
        };

        let unit = units.get_mut(position)?.take()?;
        let count = cast(take(count), DataType::Double(ExactNumberInfo::None));
        let part = binary(
            count,
            BinaryOperator::Multiply,
            interval(format!("1 {unit}")),
        );
        sum = binary(sum, BinaryOperator::Plus, part);
    }
    Some(sum)
}

fn interval(text: String) -> Expr {
    Expr::Interval(Interval {
        value: Box::new(Expr::value(Value::SingleQuotedString(text))),
        leading_field: None,
        leading_precision: None,
        last_field: None,
        fractional_seconds_precision: None,
    })
}
