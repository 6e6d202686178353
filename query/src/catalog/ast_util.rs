//! Helpers for the syntax trees of catalog queries.

use datafusion::sql::sqlparser::ast::{
    Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Value,
};

pub(super) fn string(text: &str) -> Expr {
    Expr::value(Value::SingleQuotedString(text.to_owned()))
}

/// Returns the string literal that `expr` consists of, ignoring casts and parentheses.
pub(super) fn as_string(expr: &Expr) -> Option<&str> {
    match expr {
        Expr::Nested(inner) | Expr::Cast { expr: inner, .. } => as_string(inner),
        Expr::Value(literal) => match &literal.value {
            Value::SingleQuotedString(text) => Some(text.as_str()),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the lower-case name and the positional arguments of a function call.
pub(super) fn as_call(expr: &Expr) -> Option<(String, Vec<&Expr>)> {
    let Expr::Function(call) = expr else {
        return None;
    };
    let name = call.name.0.last()?.as_ident()?.value.to_ascii_lowercase();
    let mut arguments = Vec::new();
    if let FunctionArguments::List(list) = &call.args {
        for argument in &list.args {
            if let FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) = argument {
                arguments.push(value);
            }
        }
    }
    Some((name, arguments))
}

/// Returns the name of a column reference, without its qualifier.
pub(super) fn as_column(expr: &Expr) -> Option<&str> {
    match expr {
        Expr::Identifier(name) => Some(name.value.as_str()),
        Expr::CompoundIdentifier(parts) => parts.last().map(|name| name.value.as_str()),
        _ => None,
    }
}
