//! The statements that undo or purge an entry of `system.dropped` (docs/design/reasons.md#retention).
//!
//! ```text
//! UNDROP TABLE [d.]t | [MATERIALIZED] VIEW [d.]v | DATABASE d | id   [AS name]
//! PURGE DROPPED id
//! ```

use cluster::Removal;
use datafusion::sql::sqlparser::tokenizer::{Location, Token};
use model::DroppedKind;

use super::cursor::{TableName, TokenCursor, slices};
use crate::Result;
use crate::error::Error;

/// The keywords that an operand follows.
const OPERATOR_WORDS: [&str; 13] = [
    "WHERE", "AND", "OR", "XOR", "NOT", "BETWEEN", "LIKE", "ILIKE", "RLIKE", "REGEXP", "TO",
    "FROM", "ZONE",
];

/// An `UNDROP` statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Undrop {
    pub target: UndropTarget,
    pub new_name: Option<String>,
}

/// The object of an `UNDROP` statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum UndropTarget {
    /// An id of `system.dropped`.
    Id(u64),
    Database(String),
    /// A table or a view.
    Table(DroppedKind, TableName),
}

/// The position of the `PURGE` that ends a `DELETE` or an `UPDATE`, if there is one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FinalPurge(Option<Location>);

impl FinalPurge {
    /// Removes the keyword from the remaining tokens of `cursor`. After an operator, it is a column.
    pub(super) fn split_off(cursor: &mut TokenCursor<'_>) -> FinalPurge {
        let tokens = cursor.tokens;
        let mut ends = tokens.iter().map(|token| &token.token);
        let last = ends.rposition(|token| !matches!(token, Token::EOF | Token::SemiColon));
        let has_keyword = |position: usize, word: &str| {
            let mut ahead = cursor.clone();
            ahead.position = position;
            position >= cursor.position && ahead.peek_keyword(word)
        };
        let Some(last) = last.filter(|&last| has_keyword(last, "PURGE")) else {
            return FinalPurge(None);
        };

        let is_operand = match &tokens[last - 1].token {
            Token::Word(_) => OPERATOR_WORDS.iter().any(|w| has_keyword(last - 1, w)),
            Token::RParen | Token::RBracket | Token::Number(..) | Token::Placeholder(_) => false,
            // Each kind of string ends in one of these.
            other => !other.to_string().ends_with(['\'', '"', '$']),
        };
        if is_operand {
            return FinalPurge(None);
        }
        cursor.tokens = &tokens[..last];
        FinalPurge(Some(tokens[last].span.start))
    }

    pub(super) fn removal(self) -> Removal {
        match self.0 {
            Some(_) => Removal::Immediate,
            None => Removal::AfterUndoWindow,
        }
    }

    /// Returns the statement `sql` without the keyword.
    pub(super) fn strip(self, sql: &str) -> &str {
        match self.0 {
            Some(end) => slices(sql, &[Location::new(1, 1)..end])[0],
            None => sql,
        }
    }
}

/// Consumes an optional `PURGE` clause.
pub(super) fn parse_removal(cursor: &mut TokenCursor<'_>) -> Removal {
    if cursor.consume_keyword("PURGE") {
        Removal::Immediate
    } else {
        Removal::AfterUndoWindow
    }
}

/// Parses what follows the name in `DROP TABLE` or `DROP MATERIALIZED VIEW`.
pub(super) fn parse_table_removal(cursor: &mut TokenCursor<'_>) -> Result<Removal> {
    let mut behaviors = ["CASCADE", "RESTRICT"].into_iter();
    match behaviors.find(|word| cursor.peek_keyword(word)) {
        Some(word) => Err(Error::sql(format!(
            "{word} is supported only in DROP VIEW: omit it; a view that reads the dropped name is \
             kept, and fails until that exists again"
        ))),
        None => Ok(parse_removal(cursor)),
    }
}

/// Parses what follows `UNDROP`.
pub(super) fn parse_undrop(cursor: &mut TokenCursor<'_>) -> Result<Undrop> {
    let target = if cursor.consume_keyword("TABLE") {
        UndropTarget::Table(DroppedKind::Table, cursor.parse_table_name()?)
    } else if cursor.consume_keyword("VIEW") || cursor.consume_keywords(&["MATERIALIZED", "VIEW"]) {
        UndropTarget::Table(DroppedKind::View, cursor.parse_table_name()?)
    } else if cursor.consume_keyword("DATABASE") {
        UndropTarget::Database(cursor.parse_identifier("a database name")?)
    } else {
        let expected = "TABLE, VIEW, DATABASE or an id of system.dropped";
        UndropTarget::Id(parse_id(cursor, expected)?)
    };

    let has_name = cursor.consume_keyword("AS");
    let new_name = has_name.then(|| cursor.parse_identifier("a new name"));
    Ok(Undrop {
        target,
        new_name: new_name.transpose()?,
    })
}

/// Parses what follows `PURGE`.
pub(super) fn parse_purge(cursor: &mut TokenCursor<'_>) -> Result<u64> {
    cursor.expect_keyword("DROPPED")?;
    parse_id(cursor, "an id of system.dropped")
}

fn parse_id(cursor: &mut TokenCursor<'_>, expected: &str) -> Result<u64> {
    let error = cursor.expected_error(expected);
    let id = cursor.parse_literal().and_then(|id| id.parse().ok());
    id.ok_or(error)
}
