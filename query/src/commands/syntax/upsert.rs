//! The syntax of `ON CONFLICT`. Only the form that says what a write does anyway is accepted.
//!
//! ```text
//! ON CONFLICT (column, …) DO UPDATE SET f = EXCLUDED.f | f = coalesce(EXCLUDED.f, t.f), …
//! ```

use std::collections::BTreeSet;

use datafusion::sql::sqlparser::tokenizer::{Location, Token};

use super::cursor::TokenCursor;
use crate::Result;
use crate::error::Error;

/// The clause `ON CONFLICT … DO UPDATE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Upsert {
    pub start: Location,
    /// The columns that are said to identify a row.
    pub key: BTreeSet<String>,
    pub assignments: Vec<Assignment>,
}

/// An item of `SET`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Assignment {
    pub column: String,
    /// Whether a NULL leaves the stored value, as `coalesce` says.
    pub keeps_stored: bool,
}

/// Returns the position of the clause among the remaining tokens.
pub(super) fn find_clause(cursor: &TokenCursor<'_>) -> Option<usize> {
    (cursor.position..cursor.tokens.len()).find(|&position| {
        let mut ahead = TokenCursor {
            position,
            ..cursor.clone()
        };
        // The condition of a join may start with a column called `conflict`.
        ahead.consume_keywords(&["ON", "CONFLICT"])
            && (ahead.peek() == Some(&Token::LParen)
                || ahead.peek_keyword("DO")
                || ahead.consume_keywords(&["ON", "CONSTRAINT"]))
    })
}

/// Parses the clause that [`find_clause`] has found. `table` is the name of the stored row.
pub(super) fn parse(cursor: &mut TokenCursor<'_>, table: &str) -> Result<Upsert> {
    let start = cursor.tokens[cursor.position].span.start;
    let unsupported =
        |problem: &str| Error::sql_at(format!("unsupported ON CONFLICT: {problem}"), start);
    cursor.consume_keywords(&["ON", "CONFLICT"]);

    let mut key = Vec::new();
    if cursor.consume_token(&Token::LParen) {
        key = cursor.parse_list(|cursor| cursor.parse_identifier("a column name"))?;
        cursor.expect_token(&Token::RParen)?;
    }
    if cursor.consume_keywords(&["DO", "NOTHING"]) {
        return Err(unsupported(
            "a write always overwrites, so DO NOTHING is impossible; use DO UPDATE SET f = \
             EXCLUDED.f, or leave out the stored rows with INSERT … SELECT … WHERE NOT EXISTS",
        ));
    }
    if key.is_empty() || !cursor.consume_keywords(&["DO", "UPDATE", "SET"]) {
        return Err(unsupported(
            "write ON CONFLICT (all tags, time) DO UPDATE SET f = EXCLUDED.f, …",
        ));
    }

    let other_value = || {
        unsupported(
            "SET can only have f = EXCLUDED.f or f = coalesce(EXCLUDED.f, TABLE.f), without WHERE \
             or RETURNING; compute other values with INSERT … SELECT",
        )
    };
    let assignments =
        cursor.parse_list(|cursor| parse_assignment(cursor, table).ok_or_else(other_value))?;
    cursor.expect_end().map_err(|_| other_value())?;

    Ok(Upsert {
        start,
        key: key.into_iter().collect(),
        assignments,
    })
}

fn parse_assignment(cursor: &mut TokenCursor<'_>, table: &str) -> Option<Assignment> {
    let column = cursor.parse_identifier("a column name").ok()?;
    cursor.expect_token(&Token::Eq).ok()?;
    let qualifier = |cursor: &mut TokenCursor<'_>| {
        let qualifier = cursor.parse_identifier("a table name").ok()?;
        cursor.expect_token(&Token::Period).ok()?;
        (cursor.parse_identifier("a column name").ok()? == column).then_some(qualifier)
    };

    let keeps_stored = cursor.consume_keyword("COALESCE");
    if keeps_stored {
        cursor.expect_token(&Token::LParen).ok()?;
    }
    qualifier(cursor).filter(|name| name.eq_ignore_ascii_case("excluded"))?;
    if keeps_stored {
        cursor.expect_token(&Token::Comma).ok()?;
        qualifier(cursor).filter(|name| name == table)?;
        cursor.expect_token(&Token::RParen).ok()?;
    }

    Some(Assignment {
        column,
        keeps_stored,
    })
}
