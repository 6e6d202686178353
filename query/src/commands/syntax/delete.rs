//! The syntax of `DELETE FROM [d.]t [[AS] alias] [WHERE condition] [PURGE]`. The condition is left
//! to DataFusion's parser.

use cluster::Removal;
use datafusion::sql::sqlparser::tokenizer::{Location, Token};

use super::cursor::{TableName, TokenCursor};
use super::table::text_from;
use super::undo::FinalPurge;
use crate::Result;
use crate::error::Error;

/// The text that replaces the keyword `DELETE` and the space after it. It has the same length.
const QUERY_START: &str = "SELECT*";

/// A `DELETE` statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Delete {
    pub table: TableName,
    /// The position of the keyword `FROM`.
    from: Location,
    purge: FinalPurge,
}

impl Delete {
    pub(crate) fn removal(&self) -> Removal {
        self.purge.removal()
    }

    /// Returns the query for the rows that the statement `sql` deletes. Errors in it have their
    /// original positions.
    pub(crate) fn query_text(&self, sql: &str) -> String {
        let text = text_from(self.purge.strip(sql), self.from);
        let rest = text.strip_prefix(" ".repeat(QUERY_START.len()).as_str());
        format!("{QUERY_START}{}", rest.unwrap_or(&text))
    }
}

/// Parses what follows the keyword `DELETE`.
pub(super) fn parse(cursor: &mut TokenCursor<'_>) -> Result<Delete> {
    cursor.expect_keyword("FROM")?;
    let from = cursor.tokens[cursor.position - 1].span.start;
    let table = cursor.parse_table_name()?;
    let purge = FinalPurge::split_off(cursor);
    // An alias is accepted only before a condition, so that a stray word does not delete all rows.
    let mut ahead = cursor.clone();
    if !ahead.peek_keyword("WHERE") {
        ahead.consume_keyword("AS");
        ahead.position += 1;
    }
    if ahead.peek_keyword("WHERE") {
        check_intervals(ahead, "deleted")?;
        cursor.position = cursor.tokens.len();
    } else if cursor.clone().expect_end().is_err() {
        return Err(cursor.expected_error("WHERE or the end of the statement"));
    }
    Ok(Delete { table, from, purge })
}

/// Rejects `INTERVAL '6m'` and `INTERVAL '30'`. A query reads them as minutes and seconds, but a
/// statement that removes old rows more likely means months and days. `outcome` is what the
/// statement does to rows, such as `deleted`.
pub(super) fn check_intervals(mut cursor: TokenCursor<'_>, outcome: &str) -> Result<()> {
    while let Some(token) = cursor.tokens.get(cursor.position) {
        let has_prefix = cursor.consume_keyword("INTERVAL");
        let Some(text) = cursor.parse_literal() else {
            cursor.position += usize::from(!has_prefix);
            continue;
        };
        let has_cast = (cursor.consume_token(&Token::DoubleColon) || cursor.consume_keyword("AS"))
            && cursor.consume_keyword("INTERVAL");

        let has_unit_keyword = matches!(cursor.peek(), Some(Token::Word(_)))
            && !cursor.peek_keyword("AND")
            && !cursor.peek_keyword("OR");
        let unit = text.trim_matches(|c: char| !c.is_alphabetic() && c != ':');
        let is_ambiguous = unit.eq_ignore_ascii_case("m") || (unit.is_empty() && !has_unit_keyword);
        if (has_prefix || has_cast) && is_ambiguous {
            let message = format!(
                "ambiguous interval '{text:.40}', so nothing was {outcome}: write out the unit, such \
                 as minutes, days or months"
            );
            return Err(Error::sql_at(message, token.span.start));
        }
    }
    Ok(())
}
