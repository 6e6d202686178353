//! The only way from the text of a query to its syntax tree.
//!
//! It needs the catalog to recognize names that are keywords, and to translate other dialects.

use std::collections::BTreeMap;

use datafusion::common::config::SqlParserOptions;
use datafusion::execution::session_state::SessionState;
use datafusion::sql::parser::{DFParserBuilder, ParserInput, Statement};
use datafusion::sql::sqlparser::ast;
use datafusion::sql::sqlparser::tokenizer::TokenWithSpan;
use model::Catalog;
use sql::syntax::dialect::AlluviumDialect;
use sql::syntax::names::quote_keyword_names;
use sql::syntax::{attribute_groups, column_names, fetch, parameters};
use sql::{limits, session_zone};

use super::compat;
use crate::Result;
use crate::error::Error;
use crate::options::{Dialect, Parameter};
use crate::runtime::context::QueryContext;

/// The text of one statement, which is within the limits that its tokens show.
pub(crate) struct SqlText<'a> {
    pub sql: &'a str,
    /// The tokens without whitespace and comments.
    pub tokens: Vec<TokenWithSpan>,
    /// Whether it is the server's own translation of a `SHOW` statement.
    pub is_show: bool,
    max_bytes: usize,
}

/// The ways in which the same text becomes different statements.
#[derive(Clone, Copy, Default)]
pub(crate) struct ParseOptions<'a> {
    pub dialect: Dialect,
    /// Whether computed columns get PostgreSQL's names instead of DataFusion's.
    pub names_columns: bool,
    /// Whether the column of `generate_series(0, 23) h` keeps DataFusion's name, as in release 0.2.
    pub keeps_series_names: bool,
    /// The values of the parameters. Without any, placeholders stay.
    pub parameters: Option<&'a BTreeMap<String, Parameter>>,
    pub last_rewrite: Option<&'a dyn StatementRewrite>,
}

/// A change to the syntax tree of a query, applied after all others.
pub(crate) trait StatementRewrite: Sync {
    fn rewrite(&self, statement: &mut ast::Statement);
}

impl<'a> SqlText<'a> {
    /// Tokenizes `sql`. `max_bytes` limits its length, and that of its parameters.
    pub(crate) fn new(sql: &'a str, max_bytes: usize) -> Result<SqlText<'a>> {
        Ok(SqlText {
            sql,
            tokens: limits::tokenize(sql, max_bytes)?,
            is_show: false,
            max_bytes,
        })
    }

    /// Creates a statement without text from `tokens`, which are parts of one that is within the
    /// limits.
    pub(crate) fn from_tokens(tokens: Vec<TokenWithSpan>, max_bytes: usize) -> SqlText<'a> {
        SqlText {
            sql: "",
            tokens,
            is_show: false,
            max_bytes,
        }
    }

    /// Returns the statement that DataFusion plans in `session`, with its database and time zone.
    pub(crate) fn to_statement(
        &self,
        session: &SessionState,
        options: ParseOptions<'_>,
    ) -> Result<Statement> {
        let query_ctx = QueryContext::from_config(session.config())?;
        let database = &session.config_options().catalog.default_schema;
        let mut statement = self.parse(&query_ctx.catalog, database, options.dialect)?;
        let Some(ast) = sql_statement(&mut statement) else {
            return Ok(statement);
        };

        if options.names_columns {
            column_names::name_columns(ast);
        }
        if session_zone::has_time_zone(session) {
            session_zone::rewrite_syntax(ast);
        }
        // The later rewrites need the values of parameters.
        if let Some(values) = options.parameters.filter(|values| !values.is_empty()) {
            parameters::bind_parameters(ast, values, self.max_bytes)?;
        }
        compat::rewrite_statement(options.dialect, ast, &self.tokens, &query_ctx)?;
        attribute_groups::add_dependent_fields(ast, &query_ctx.catalog, session);
        sql::pipeline::rewrite(ast, session, options.keeps_series_names)?;

        if let Some(last) = options.last_rewrite {
            last.rewrite(ast);
        }
        Ok(statement)
    }

    /// Returns the syntax tree as it is written. `database` is that of unqualified tables.
    pub(crate) fn parse(
        &self,
        catalog: &Catalog,
        database: &str,
        dialect: Dialect,
    ) -> Result<Statement> {
        let mut tokens = self.tokens.clone();
        quote_keyword_names(&mut tokens, catalog, database)?;
        let mut tokens = compat::rewrite_tokens(dialect, tokens);
        fetch::translate_fetch_clauses(&mut tokens)?;

        let mut statements = DFParserBuilder::new(ParserInput::Tokens(tokens))
            .with_dialect(&AlluviumDialect::default())
            .with_recursion_limit(SqlParserOptions::default().recursion_limit.get())
            .build()?
            .parse_statements()
            .map_err(|e| Error::from(e).with_eof_position(self.sql))?;
        let Some(mut statement) = statements.pop_front() else {
            return Err(Error::sql("the SQL text contains no statement"));
        };
        if !statements.is_empty() {
            return Err(Error::sql(
                "multiple statements are not supported: send one at a time",
            ));
        }

        if let Some(ast) = sql_statement(&mut statement) {
            limits::check_lists(ast)?;
        }
        Ok(statement)
    }
}

/// Returns the sqlparser statement, looking through `EXPLAIN`, or `None` for one of DataFusion's
/// extension statements.
pub(crate) fn sql_statement(statement: &mut Statement) -> Option<&mut ast::Statement> {
    match statement {
        Statement::Statement(ast) => Some(ast.as_mut()),
        Statement::Explain(explain) => sql_statement(&mut explain.statement),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relations_are_counted_in_from_lists() {
        let tables = |n: usize| {
            (0..n)
                .map(|i| format!("t a{i}"))
                .collect::<Vec<_>>()
                .join(", ")
        };
        let session = datafusion::prelude::SessionContext::new().state();
        let parse = |sql: &str| -> Result<()> {
            let text = SqlText::new(sql, 1 << 20)?;
            let mut statement = text.parse(&Catalog::default(), "d", Dialect::Native)?;
            let ast = sql_statement(&mut statement).unwrap();
            Ok(sql::pipeline::rewrite(ast, &session, false)?)
        };

        for many in [
            format!("SELECT 1 FROM {}", tables(200)),
            format!(
                "SELECT 1 FROM {} (SELECT 1) x, {}",
                "(SELECT 1) x, ".repeat(60),
                tables(60)
            ),
            format!(
                "SELECT 1 FROM t CROSS JOIN t{}",
                ", t JOIN t ON a = b".repeat(60)
            ),
            format!(
                "SELECT * FROM {}",
                (0..40)
                    .map(|i| format!("(SELECT 1 FROM {}) b{i}", tables(4)))
                    .collect::<Vec<_>>()
                    .join(", ")
            ),
            format!("SELECT 1 FROM t JOIN t b ON where, {}", tables(200)),
        ] {
            assert!(
                matches!(parse(&many), Err(Error::TooLarge { .. })),
                "{many}"
            );
        }

        let columns = (0..500)
            .map(|i| format!("c{i}"))
            .collect::<Vec<_>>()
            .join(", ");
        for few in [
            format!(
                "SELECT {columns} FROM {} WHERE x IN ({columns}) GROUP BY {columns} ORDER BY \
                 {columns}",
                tables(90)
            ),
            format!("SELECT a IS NOT DISTINCT FROM b, {columns} FROM t"),
            format!("SELECT extract(year FROM time), {columns} FROM t"),
            format!("SELECT * FROM (VALUES (1){})", ", (2)".repeat(500)),
            format!("SELECT 1 FROM t UNION SELECT {columns} FROM t"),
            ["SELECT 1 FROM t WHERE a = 1 AND b = 2 AND c = 3 AND d = 4 AND e = 5 AND f = 6 \
                 AND g = 7 AND h = 8"; 90]
                .join(" UNION ALL "),
        ] {
            let tokens = limits::tokenize(&few, 1 << 20);
            assert!(!matches!(tokens, Err(sql::Error::TooLarge { .. })), "{few}");
            let parsed = parse(&few);
            assert!(!matches!(parsed, Err(Error::TooLarge { .. })), "{few}");
        }
    }
}
