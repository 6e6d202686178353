//! The syntax of PostgreSQL's `COPY`.
//!
//! ```text
//! COPY [d.]t [(column, …)] FROM STDIN [options]
//! COPY {[d.]t [(column, …)] | (query)} TO STDOUT [options]
//! options = [WITH] (name [argument], …) | [WITH] name [[AS] argument] …
//! ```

use std::ops::Range;

use datafusion::sql::sqlparser::tokenizer::Token;

use super::cursor::{TableName, TokenCursor};
use crate::Result;
use crate::error::Error;

/// A `COPY` statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyStatement {
    /// Whether the client sends the rows.
    pub is_input: bool,
    /// The options. Those of the old syntax have the names of the new one.
    pub options: Vec<CopyOption>,
    pub(crate) subject: CopySubject,
}

/// An option of `COPY`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyOption {
    /// The name in lower case.
    pub name: String,
    /// No value, one value, or a list of columns.
    pub arguments: Vec<String>,
}

/// The rows that are copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CopySubject {
    Table(CopyTable),
    /// The positions of the query's tokens.
    Query(Range<usize>),
}

/// The table of a `COPY`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CopyTable {
    pub name: TableName,
    /// The column list, which is empty if there is none.
    pub columns: Vec<String>,
}

impl CopyStatement {
    /// Returns whether the statement names a table without a list of columns.
    pub fn is_whole_table(&self) -> bool {
        matches!(&self.subject, CopySubject::Table(table) if table.columns.is_empty())
    }
}

/// Returns the error for a `COPY` on a protocol that cannot transfer its rows.
pub(crate) fn wrong_protocol_error() -> Error {
    Error::NotAllowed {
        statement: "COPY".to_owned(),
        hint: "it needs the PostgreSQL protocol; over HTTP, send rows to /write and read them \
               with SELECT"
            .to_owned(),
    }
}

/// Parses what follows the keyword `COPY`.
pub(super) fn parse_copy(cursor: &mut TokenCursor<'_>) -> Result<CopyStatement> {
    let mut options = Vec::new();
    if cursor.consume_keyword("BINARY") {
        options.push(option("format", vec!["binary".to_owned()]));
    }

    let subject = parse_subject(cursor)?;
    let is_input = matches!(subject, CopySubject::Table(_)) && cursor.consume_keyword("FROM");
    if !is_input {
        cursor.expect_keyword("TO")?;
    }
    // As in PostgreSQL, either word means the client.
    if !(cursor.consume_keyword("STDIN") || cursor.consume_keyword("STDOUT")) {
        return Err(Error::NotAllowed {
            statement: "COPY with a file or a program".to_owned(),
            hint: "use FROM STDIN or TO STDOUT, as psql's \\copy does".to_owned(),
        });
    }

    loop {
        if cursor.consume_keyword("WITH") || cursor.consume_keyword("USING") {
            continue;
        }
        if cursor.consume_token(&Token::LParen) {
            options.extend(cursor.parse_list(parse_option)?);
            cursor.expect_token(&Token::RParen)?;
        } else if let Some(word) = cursor.next_word() {
            options.push(parse_old_option(cursor, &word.to_ascii_lowercase())?);
        } else {
            return Ok(CopyStatement {
                is_input,
                options,
                subject,
            });
        }
    }
}

fn parse_subject(cursor: &mut TokenCursor<'_>) -> Result<CopySubject> {
    if !cursor.consume_token(&Token::LParen) {
        let name = cursor.parse_table_name()?;
        let mut columns = Vec::new();
        if cursor.consume_token(&Token::LParen) {
            columns = parse_columns(cursor)?;
            cursor.expect_token(&Token::RParen)?;
        }
        return Ok(CopySubject::Table(CopyTable { name, columns }));
    }

    let start = cursor.position;
    let mut depth = 0;
    while let Some(token) = cursor.peek() {
        match token {
            Token::RParen if depth == 0 => break,
            Token::RParen => depth -= 1,
            Token::LParen => depth += 1,
            _ => {}
        }
        cursor.position += 1;
    }
    let query = start..cursor.position;
    cursor.expect_token(&Token::RParen)?;
    Ok(CopySubject::Query(query))
}

fn parse_columns(cursor: &mut TokenCursor<'_>) -> Result<Vec<String>> {
    cursor.parse_list(|cursor| cursor.parse_identifier("a column name"))
}

fn option(name: &str, arguments: Vec<String>) -> CopyOption {
    CopyOption {
        name: name.to_ascii_lowercase(),
        arguments,
    }
}

fn parse_option(cursor: &mut TokenCursor<'_>) -> Result<CopyOption> {
    let name = cursor.parse_identifier("the name of an option")?;
    let mut arguments = Vec::new();
    if cursor.consume_token(&Token::LParen) {
        arguments = cursor.parse_list(parse_argument)?;
        cursor.expect_token(&Token::RParen)?;
    } else if !matches!(cursor.peek(), Some(Token::Comma | Token::RParen)) {
        arguments.push(parse_argument(cursor)?);
    }
    Ok(option(&name, arguments))
}

/// Parses the rest of an option that starts with `word`, in the syntax before PostgreSQL 9.0.
fn parse_old_option(cursor: &mut TokenCursor<'_>, word: &str) -> Result<CopyOption> {
    let name = match word {
        "binary" | "csv" => return Ok(option("format", vec![word.to_owned()])),
        "header" | "freeze" => return Ok(option(word, Vec::new())),
        "delimiter" | "delimiters" => "delimiter",
        "null" | "quote" | "escape" | "encoding" => word,
        "force" if cursor.consume_keyword("QUOTE") => "force_quote",
        "force" if cursor.consume_keywords(&["NOT", "NULL"]) => "force_not_null",
        "force" if cursor.consume_keyword("NULL") => "force_null",
        _ => {
            return Err(Error::NotAllowed {
                statement: format!("COPY with {}", word.to_ascii_uppercase()),
                hint: "use only options of the format, such as CSV, HEADER or DELIMITER".to_owned(),
            });
        }
    };
    cursor.consume_keyword("AS");
    Ok(option(name, cursor.parse_list(parse_argument)?))
}

fn parse_argument(cursor: &mut TokenCursor<'_>) -> Result<String> {
    let text = match cursor.peek() {
        Some(Token::Word(word)) => word.value.clone(),
        Some(
            Token::SingleQuotedString(text)
            | Token::EscapedStringLiteral(text)
            | Token::Number(text, _),
        ) => text.clone(),
        Some(Token::Mul) => "*".to_owned(),
        _ => return Err(cursor.expected_error("the value of an option")),
    };
    cursor.position += 1;
    Ok(text)
}
