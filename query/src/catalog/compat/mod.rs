//! Rewrites of statements that were written for PostgreSQL or InfluxDB 3 (decision 0025).
//!
//! Most statements need none. A session sets [`Dialect`] only for those that [`needs_rewrite`]
//! selects, because they are neither cached nor forwarded to another node.
//!
//! | Module | Contents |
//! |---|---|
//! | `postgres` | catalog queries and session functions of PostgreSQL clients |
//! | `influxdb` | the schema `iox` and the function `database()` |

mod influxdb;
pub(crate) mod postgres;

use datafusion::sql::sqlparser::ast::{
    Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Statement, Value,
};
use datafusion::sql::sqlparser::tokenizer::TokenWithSpan;

use crate::Result;
use crate::options::Dialect;
use crate::runtime::context::QueryContext;

/// Returns the schema name by which clients of `dialect` refer to the request's database.
pub(crate) fn database_alias(dialect: Dialect) -> Option<&'static str> {
    match dialect {
        Dialect::Native => None,
        Dialect::Postgres => Some(postgres::PUBLIC),
        Dialect::InfluxDb => Some(influxdb::IOX),
    }
}

/// Returns whether a statement may mean something else in `dialect` than in alluvium's own.
pub(crate) fn needs_rewrite(dialect: Dialect, tokens: &[TokenWithSpan]) -> bool {
    match dialect {
        Dialect::Native => false,
        Dialect::Postgres => postgres::needs_rewrite(tokens),
        Dialect::InfluxDb => influxdb::needs_rewrite(tokens),
    }
}

/// Rewrites the tokens of a statement before it is parsed.
pub(crate) fn rewrite_tokens(dialect: Dialect, tokens: &[TokenWithSpan]) -> Vec<TokenWithSpan> {
    match dialect {
        Dialect::Postgres => postgres::rewrite_tokens(tokens),
        Dialect::Native | Dialect::InfluxDb => tokens.to_vec(),
    }
}

/// Rewrites a statement, whose original tokens are `tokens`, into alluvium's dialect.
pub(crate) fn rewrite_statement(
    statement: &mut Statement,
    tokens: &[TokenWithSpan],
    query_ctx: &QueryContext,
) -> Result<()> {
    match query_ctx.dialect {
        Dialect::Native => {}
        Dialect::Postgres => postgres::rewrite_statement(statement, tokens, query_ctx)?,
        Dialect::InfluxDb => influxdb::rewrite_statement(statement, &query_ctx.database),
    }
    Ok(())
}

fn string(text: &str) -> Expr {
    Expr::value(Value::SingleQuotedString(text.to_owned()))
}

/// Returns the string literal that `expr` consists of, ignoring casts and parentheses.
fn as_string(expr: &Expr) -> Option<&str> {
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
fn as_call(expr: &Expr) -> Option<(String, Vec<&Expr>)> {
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
fn as_column(expr: &Expr) -> Option<&str> {
    match expr {
        Expr::Identifier(name) => Some(name.value.as_str()),
        Expr::CompoundIdentifier(parts) => parts.last().map(|name| name.value.as_str()),
        _ => None,
    }
}
