//! The statements of PostgreSQL whose rows the protocol transfers: `COPY`, and those of cursors.
//!
//! ```text
//! DECLARE c [BINARY] [NO SCROLL] CURSOR [WITH HOLD | WITHOUT HOLD] FOR query
//! {FETCH | MOVE} [direction] [FROM | IN] c
//! CLOSE {c | ALL}
//! ```

use std::ops::Range;

use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};

use super::copy::{CopyStatement, CopySubject, parse_copy};
use super::cursor::TokenCursor;
use crate::Result;
use crate::error::Error;

/// A statement whose rows are not simply its result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transfer {
    /// `COPY`.
    Copy(CopyStatement),
    /// `DECLARE`.
    Declare(Declare),
    /// `FETCH` or `MOVE`.
    Fetch(Fetch),
    /// `CLOSE` of the named cursor, or of all.
    Close(Option<String>),
}

/// The declaration of a cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Declare {
    /// The name of the cursor.
    pub name: String,
    /// Whether its values are binary, unless the client requests a format.
    pub is_binary: bool,
    /// Whether it outlasts its transaction block.
    pub is_held: bool,
    /// The positions of the query's tokens.
    query: Range<usize>,
}

/// A request for rows of a cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// The name of the cursor.
    pub name: String,
    /// The requested rows.
    pub direction: Direction,
    /// Whether the rows are only counted.
    pub is_move: bool,
}

/// The rows that a [`Fetch`] requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The next rows, up to this number.
    Forward(usize),
    /// The row that is this far after the current one.
    Relative(usize),
    /// The row with this number, from 1.
    Absolute(usize),
}

impl Transfer {
    /// Returns the approximate size of its names and options in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        match self {
            Transfer::Copy(copy) => copy
                .options
                .iter()
                .flat_map(|option| option.arguments.iter().chain([&option.name]))
                .map(|text| size_of::<String>() + text.len())
                .sum(),
            Transfer::Declare(Declare { name, .. })
            | Transfer::Fetch(Fetch { name, .. })
            | Transfer::Close(Some(name)) => name.len(),
            Transfer::Close(None) => 0,
        }
    }

    /// Returns the positions of the tokens of the query that the statement contains.
    pub(crate) fn query_tokens(&self) -> Option<Range<usize>> {
        match self {
            Transfer::Declare(Declare { query, .. })
            | Transfer::Copy(CopyStatement {
                subject: CopySubject::Query(query),
                ..
            }) => Some(query.clone()),
            _ => None,
        }
    }
}

/// Parses `tokens` as a transfer. Returns `None` for any other statement.
pub(crate) fn parse(
    tokens: &[TokenWithSpan],
    database_alias: Option<&str>,
) -> Result<Option<Transfer>> {
    let mut cursor = TokenCursor {
        tokens,
        position: 0,
        database_alias,
        catalog_alias: None,
    };
    let transfer = match cursor.next_word().as_deref() {
        Some("COPY") => Transfer::Copy(parse_copy(&mut cursor)?),
        Some("DECLARE") => Transfer::Declare(parse_declare(&mut cursor)?),
        Some(verb @ ("FETCH" | "MOVE")) => Transfer::Fetch(parse_fetch(&mut cursor, verb)?),
        Some("CLOSE") if cursor.consume_keyword("ALL") => Transfer::Close(None),
        Some("CLOSE") => Transfer::Close(Some(parse_name(&mut cursor)?)),
        _ => return Ok(None),
    };
    cursor.expect_end()?;
    Ok(Some(transfer))
}

/// Parses the name of a cursor. Drivers expect that an unquoted one is folded to lower case.
fn parse_name(cursor: &mut TokenCursor<'_>) -> Result<String> {
    match cursor.next_word() {
        Some(word) => Ok(word.to_ascii_lowercase()),
        None => cursor.parse_identifier("a cursor name"),
    }
}

fn forward_only_error(statement: String) -> Error {
    Error::NotAllowed {
        statement,
        hint: "cursors only move forward; to read rows again, declare a new one".to_owned(),
    }
}

fn parse_declare(cursor: &mut TokenCursor<'_>) -> Result<Declare> {
    let name = parse_name(cursor)?;
    let mut is_binary = false;
    while !cursor.consume_keyword("CURSOR") {
        if cursor.consume_keyword("BINARY") {
            is_binary = true;
        } else if cursor.peek_keyword("SCROLL") {
            return Err(forward_only_error("DECLARE SCROLL CURSOR".to_owned()));
        } else if !(cursor.consume_keywords(&["NO", "SCROLL"])
            || cursor.consume_keyword("INSENSITIVE")
            || cursor.consume_keyword("ASENSITIVE"))
        {
            return Err(cursor.expected_error("CURSOR"));
        }
    }

    let is_held = cursor.consume_keywords(&["WITH", "HOLD"]);
    cursor.consume_keywords(&["WITHOUT", "HOLD"]);
    cursor.expect_keyword("FOR")?;

    let query = cursor.position..cursor.tokens.len();
    cursor.position = query.end;
    Ok(Declare {
        name,
        is_binary,
        is_held,
        query,
    })
}

fn parse_fetch(cursor: &mut TokenCursor<'_>, verb: &str) -> Result<Fetch> {
    // The last token is the name, even if it is also the word for a direction.
    let mut before_name = TokenCursor {
        tokens: &cursor.tokens[..(cursor.tokens.len() - 1).max(cursor.position)],
        ..cursor.clone()
    };
    let direction = parse_direction(&mut before_name, verb)?;
    cursor.position = before_name.position;

    if !cursor.consume_keyword("FROM") {
        cursor.consume_keyword("IN");
    }
    Ok(Fetch {
        name: parse_name(cursor)?,
        direction,
        is_move: verb == "MOVE",
    })
}

fn parse_direction(cursor: &mut TokenCursor<'_>, verb: &str) -> Result<Direction> {
    let backward = ["BACKWARD", "PRIOR", "LAST"];
    if let Some(word) = backward.iter().find(|word| cursor.peek_keyword(word)) {
        return Err(forward_only_error(format!("{verb} {word}")));
    }

    Ok(if cursor.consume_keyword("NEXT") {
        Direction::Forward(1)
    } else if cursor.consume_keyword("FIRST") {
        Direction::Absolute(1)
    } else if cursor.consume_keyword("ABSOLUTE") {
        Direction::Absolute(parse_count(cursor, verb)?)
    } else if cursor.consume_keyword("RELATIVE") {
        Direction::Relative(parse_count(cursor, verb)?)
    } else {
        cursor.consume_keyword("FORWARD");
        Direction::Forward(match cursor.peek() {
            Some(Token::Number(..) | Token::Plus | Token::Minus) => parse_count(cursor, verb)?,
            _ if cursor.peek_keyword("ALL") => {
                cursor.position += 1;
                usize::MAX
            }
            _ => 1,
        })
    })
}

fn parse_count(cursor: &mut TokenCursor<'_>, verb: &str) -> Result<usize> {
    if cursor.peek() == Some(&Token::Minus) {
        return Err(forward_only_error(format!("{verb} with a negative count")));
    }
    cursor.consume_token(&Token::Plus);

    let error = cursor.expected_error("a number of rows");
    let count = cursor.parse_literal().and_then(|text| text.parse().ok());
    count.ok_or(error)
}
