//! The syntax of `DELETE FROM [d.]t [[AS] alias] [WHERE condition]`. The condition is left to
//! DataFusion's parser.

use datafusion::sql::sqlparser::tokenizer::Location;

use super::cursor::{TableName, TokenCursor};
use super::table_syntax::text_from;
use crate::Result;

/// The text that replaces the keyword `DELETE` and the space after it. It has the same length.
const QUERY_START: &str = "SELECT*";

/// A `DELETE` statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Delete {
    pub table: TableName,
    /// The position of the keyword `FROM`.
    from: Location,
}

impl Delete {
    /// Returns the query for the rows that the statement `sql` deletes. Errors in it have their
    /// original positions.
    pub(crate) fn query_text(&self, sql: &str) -> String {
        let text = text_from(sql, self.from);
        let rest = text.strip_prefix(" ".repeat(QUERY_START.len()).as_str());
        format!("{QUERY_START}{}", rest.unwrap_or(&text))
    }
}

/// Parses what follows the keyword `DELETE`.
pub(super) fn parse(cursor: &mut TokenCursor<'_>) -> Result<Delete> {
    cursor.expect_keyword("FROM")?;
    let from = cursor.tokens[cursor.position - 1].span.start;
    let table = cursor.parse_table_name()?;
    // An alias is accepted only before a condition, so that a stray word does not delete all rows.
    let mut ahead = cursor.clone();
    if !ahead.peek_keyword("WHERE") {
        ahead.consume_keyword("AS");
        ahead.position += 1;
    }
    if ahead.peek_keyword("WHERE") {
        cursor.position = cursor.tokens.len();
    } else if cursor.clone().expect_end().is_err() {
        return Err(cursor.expected_error("WHERE or the end of the statement"));
    }
    Ok(Delete { table, from })
}
