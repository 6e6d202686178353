//! The syntax of `UPDATE [d.]t [[AS] alias] SET field = value, … [WHERE condition] [PURGE]`. The
//! values and the condition are left to DataFusion's parser.

use std::ops::Range;

use cluster::Removal;
use datafusion::sql::sqlparser::tokenizer::{Location, Token};
use model::text::quote_identifier;

use super::cursor::{TableName, TokenCursor, slices};
use super::delete::check_intervals;
use super::table::text_from;
use super::undo::FinalPurge;
use crate::Result;
use crate::error::Error;

/// The keywords that end a value outside parentheses.
const CLAUSES: [&str; 5] = ["WHERE", "FROM", "RETURNING", "ORDER", "LIMIT"];

/// An `UPDATE` statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Update {
    pub table: TableName,
    alias: Option<String>,
    /// The names of the fields that are set.
    pub fields: Vec<String>,
    /// The position of the value of each field.
    values: Vec<Range<Location>>,
    /// The position of the keyword `WHERE`.
    condition: Option<Location>,
    purge: FinalPurge,
}

impl Update {
    pub(crate) fn removal(&self) -> Removal {
        self.purge.removal()
    }

    /// Returns the query for the new values in the rows that the statement `sql` changes. Errors in
    /// its condition have their original positions if the text before it is long enough.
    pub(crate) fn query_text(&self, sql: &str) -> String {
        let sql = self.purge.strip(sql);
        let values: Vec<String> = slices(sql, &self.values)
            .iter()
            .map(|value| format!("({value})"))
            .collect();
        let name: Vec<String> = self
            .table
            .database
            .iter()
            .chain([&self.table.table])
            .map(|part| quote_identifier(part))
            .collect();
        let alias = self.alias.as_deref().map(quote_identifier);
        let start = format!(
            "SELECT{}FROM {} {}",
            values.join(","),
            name.join("."),
            alias.unwrap_or_default()
        );

        let rest = self
            .condition
            .map_or_else(String::new, |at| text_from(sql, at));
        let padding = rest.bytes().take_while(|byte| *byte == b' ').count();
        format!("{start}{}", &rest[padding.min(start.chars().count())..])
    }
}

/// Parses what follows the keyword `UPDATE`.
pub(super) fn parse(cursor: &mut TokenCursor<'_>) -> Result<Update> {
    let table = cursor.parse_table_name()?;
    let mut alias = None;
    if cursor.consume_keyword("AS") || !cursor.peek_keyword("SET") {
        alias = Some(cursor.parse_identifier("SET")?);
    }
    cursor.expect_keyword("SET")?;
    let purge = FinalPurge::split_off(cursor);

    let assignments = cursor.parse_list(|cursor| {
        let mut field = cursor.parse_identifier("a field name")?;
        let is_qualifier = field == table.table || Some(&field) == alias.as_ref();
        if is_qualifier && cursor.consume_token(&Token::Period) {
            field = cursor.parse_identifier("a field name")?;
        }
        cursor.expect_token(&Token::Eq)?;
        Ok((field, skip_value(cursor)?))
    })?;
    let (fields, values) = assignments.into_iter().unzip();

    let mut condition = None;
    if cursor.peek_keyword("WHERE") {
        condition = Some(cursor.tokens[cursor.position].span.start);
        check_intervals(cursor.clone(), "updated")?;
        cursor.position = cursor.tokens.len();
    } else if cursor.peek_keyword("FROM") {
        return Err(Error::NotAllowed {
            statement: "UPDATE … FROM".to_owned(),
            hint: "select rows with WHERE … IN (SELECT …), or copy values with INSERT … SELECT"
                .to_owned(),
        });
    } else if cursor.clone().expect_end().is_err() {
        return Err(cursor.expected_error("WHERE or the end of the statement"));
    }

    Ok(Update {
        table,
        alias,
        fields,
        values,
        condition,
        purge,
    })
}

/// Consumes the tokens of one value, and returns their position.
fn skip_value(cursor: &mut TokenCursor<'_>) -> Result<Range<Location>> {
    let first = cursor.position;
    let mut depth = 0_usize;
    while let Some(token) = cursor.peek() {
        match token {
            Token::LParen | Token::LBracket => depth += 1,
            Token::RParen | Token::RBracket if depth > 0 => depth -= 1,
            Token::RParen | Token::RBracket | Token::SemiColon => break,
            Token::Comma if depth == 0 => break,
            _ if depth == 0 && CLAUSES.iter().any(|word| cursor.peek_keyword(word)) => break,
            _ => {}
        }
        cursor.position += 1;
    }

    match &cursor.tokens[first..cursor.position] {
        [] => Err(cursor.expected_error("a value")),
        _ if depth > 0 => Err(cursor.expected_error(")")),
        tokens => Ok(tokens[0].span.start..tokens[tokens.len() - 1].span.end),
    }
}
