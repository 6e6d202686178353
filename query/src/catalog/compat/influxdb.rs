//! Rewrites for clients of InfluxDB 3, in particular Grafana's SQL data source.
//!
//! They expect the request's database under the schema name `iox`. The catalog provides that name.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{Expr, Statement};
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use sql::walk::visit_expressions_mut;

use crate::catalog::ast_util::{as_call, as_column, as_string, string};

/// The schema in which InfluxDB 3 lists the tables of the request's database.
pub(super) const IOX: &str = "iox";

pub(crate) fn needs_rewrite(tokens: &[TokenWithSpan]) -> bool {
    tokens.iter().any(|token| match &token.token {
        Token::Word(word) => [IOX, "information_schema", "database"]
            .iter()
            .any(|name| word.value.eq_ignore_ascii_case(name)),
        _ => false,
    })
}

pub(crate) fn rewrite_statement(statement: &mut Statement, database: &str) {
    let _ = visit_expressions_mut(statement, |expr| {
        if as_call(expr).is_some_and(|(name, _)| name == "database") {
            *expr = string(database);
        }
        // `information_schema` lists the database only as `iox`, but its own name must match too.
        if let Expr::BinaryOp { left, right, .. } = expr
            && matches!(as_column(left), Some("table_schema" | "schema_name"))
            && as_string(right) == Some(database)
        {
            **right = string(IOX);
        }
        ControlFlow::<()>::Continue(())
    });
}
