//! The syntax of `CREATE ALERT`. The query in it is left to DataFusion's parser.

use datafusion::sql::sqlparser::tokenizer::{Location, Token};
use model::time::{self, DAY, DurationError, SECOND, Units};

use super::cursor::TokenCursor;
use super::table::is_at_query;
use crate::Result;
use crate::error::Error;

/// The longest `EVERY` and `FOR`.
const MAX_DURATION_NS: i64 = 366 * DAY;

/// A `CREATE ALERT` statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CreateAlert {
    pub name: String,
    pub if_not_exists: bool,
    pub or_replace: bool,
    pub every_ns: i64,
    pub for_ns: i64,
    /// The columns of `BY`, if it is given.
    pub labels: Option<Vec<String>>,
    pub target: Option<String>,
    /// The position of `EVERY`.
    pub clauses_start: Location,
    /// The start of the query, which extends to the end of the statement.
    pub query_start: Location,
}

/// Parses what follows the keywords `CREATE [OR REPLACE] ALERT`.
pub(super) fn parse_create_alert(
    cursor: &mut TokenCursor<'_>,
    or_replace: bool,
) -> Result<CreateAlert> {
    let if_not_exists = !or_replace && cursor.parse_if_not_exists()?;
    let name = cursor.parse_identifier("an alert name")?;

    cursor.expect_keyword("EVERY")?;
    let clauses_start = cursor.tokens[cursor.position - 1].span.start;
    let every_ns = parse_duration(cursor, SECOND)?;
    let for_ns = if cursor.consume_keyword("FOR") {
        parse_duration(cursor, 0)?
    } else {
        0
    };
    let labels = cursor
        .consume_keyword("BY")
        .then(|| parse_labels(cursor))
        .transpose()?;
    let target = cursor
        .consume_keyword("NOTIFY")
        .then(|| parse_target(cursor))
        .transpose()?;

    if !cursor.consume_keyword("AS") {
        return Err(
            cursor.expected_error("[FOR '5m'] [BY (columns)] [NOTIFY target] AS, in this order")
        );
    }
    if !is_at_query(cursor) {
        return Err(cursor.expected_error("SELECT"));
    }
    let query = &cursor.tokens[cursor.position..];
    if let Some(parameter) = query
        .iter()
        .find(|token| matches!(token.token, Token::Placeholder(_)))
    {
        return Err(Error::sql_at(
            "an alert cannot have parameters: write the value into its query",
            parameter.span.start,
        ));
    }
    cursor.position = cursor.tokens.len();

    Ok(CreateAlert {
        name,
        if_not_exists,
        or_replace,
        every_ns,
        for_ns,
        labels,
        target,
        clauses_start,
        query_start: query[0].span.start,
    })
}

/// Parses a duration of at least `min_ns` into nanoseconds. The unit `m` means minutes.
fn parse_duration(cursor: &mut TokenCursor<'_>, min_ns: i64) -> Result<i64> {
    cursor.consume_keyword("INTERVAL");
    let error = cursor.expected_error("a quoted duration from '1s' to '1y', such as '30s' or '5m'");
    let text = cursor.parse_literal().unwrap_or_default();
    match time::parse_duration(&text, Units::Standard) {
        Ok(nanos) if (min_ns..=MAX_DURATION_NS).contains(&nanos) => Ok(nanos),
        Err(reason @ DurationError::Ambiguous(_)) => {
            Err(Error::sql(format!("invalid duration '{text}': {reason}")))
        }
        _ => Err(error),
    }
}

fn parse_labels(cursor: &mut TokenCursor<'_>) -> Result<Vec<String>> {
    cursor.expect_token(&Token::LParen)?;
    if cursor.consume_token(&Token::RParen) {
        return Ok(Vec::new());
    }
    let labels = cursor.parse_list(|cursor| cursor.parse_identifier("a column name"))?;
    cursor.expect_token(&Token::RParen)?;
    Ok(labels)
}

fn parse_target(cursor: &mut TokenCursor<'_>) -> Result<String> {
    cursor
        .parse_literal()
        .map_or_else(|| cursor.parse_identifier("the name of a target"), Ok)
}
