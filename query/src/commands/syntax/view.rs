//! The syntax of `CREATE MATERIALIZED VIEW`. The query in it is left to DataFusion's parser.

use datafusion::sql::sqlparser::tokenizer::{Location, Token};

use super::cursor::{TableName, TokenCursor};
use super::database::{consume_name, parse_retention_period};
use super::table::is_at_query;
use crate::Result;

/// A `CREATE MATERIALIZED VIEW` statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CreateView {
    pub name: TableName,
    pub if_not_exists: bool,
    /// The retention period of frozen buckets in nanoseconds; `None` is unlimited.
    pub retention_ns: Option<i64>,
    /// The start of the query, which extends to the end of the statement.
    pub query_start: Location,
}

/// Parses what follows the keywords `CREATE MATERIALIZED`.
pub(super) fn parse_create_view(cursor: &mut TokenCursor<'_>) -> Result<CreateView> {
    cursor.expect_keyword("VIEW")?;
    let if_not_exists = cursor.parse_if_not_exists()?;
    let name = cursor.parse_table_name()?;

    let mut retention_ns = None;
    if cursor.consume_keyword("WITH") {
        cursor.expect_token(&Token::LParen)?;
        if !consume_name(cursor, "retention")? {
            return Err(cursor.expected_error("retention, the only option of a view"));
        }
        retention_ns = parse_retention_period(cursor)?;
        cursor.expect_token(&Token::RParen)?;
    }

    cursor.expect_keyword("AS")?;
    if !is_at_query(cursor) {
        return Err(cursor.expected_error("SELECT"));
    }

    let query_start = cursor.tokens[cursor.position].span.start;
    cursor.position = cursor.tokens.len();
    Ok(CreateView {
        name,
        if_not_exists,
        retention_ns,
        query_start,
    })
}
