//! The syntax of `CREATE TABLE` and `INSERT`. The query in them is left to DataFusion's parser.

use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Location, Token};
use model::ColumnType;

use super::columns::{ColumnDef, Role};
use super::cursor::{TableName, TokenCursor};
use crate::Result;
use crate::error::Error;

/// The keywords with which a query can start.
const QUERY_KEYWORDS: [&str; 3] = ["VALUES", "SELECT", "WITH"];

/// A statement that stores the rows of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Insert {
    pub table: TableName,
    pub destination: Destination,
    /// The start of the query, which extends to the end of the statement.
    pub query_start: Location,
    /// Whether the query is a `VALUES` list without subqueries, and so reads no data.
    pub is_values: bool,
}

/// The kind of table that an [`Insert`] writes to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Destination {
    /// `INSERT INTO`, with its column list, which is empty if there is none.
    Existing { columns: Vec<String> },
    /// `CREATE TABLE … AS`.
    New { if_not_exists: bool },
}

impl Insert {
    /// Returns the query of the statement `sql`.
    pub(crate) fn query_text(&self, sql: &str) -> String {
        text_from(sql, self.query_start)
    }
}

/// Returns `sql` with spaces in place of everything before `start`, so that errors in the rest have
/// their original positions.
pub(crate) fn text_from(sql: &str, start: Location) -> String {
    let mut text = String::with_capacity(sql.len());
    let mut rest = sql.chars();
    let mut location = (1, 1);
    while location < (start.line, start.column)
        && let Some(character) = rest.next()
    {
        location = match character {
            '\n' => (location.0 + 1, 1),
            _ => (location.0, location.1 + 1),
        };
        text.push(if character == '\n' { '\n' } else { ' ' });
    }
    text.push_str(rest.as_str());
    text
}

/// Parses what follows the keyword `INSERT`.
pub(super) fn parse_insert(cursor: &mut TokenCursor<'_>) -> Result<Insert> {
    cursor.expect_keyword("INTO")?;
    let table = cursor.parse_table_name()?;
    let mut columns = Vec::new();
    if !is_at_query(cursor) && cursor.consume_token(&Token::LParen) {
        columns = cursor.parse_list(|cursor| cursor.parse_identifier("a column name"))?;
        cursor.expect_token(&Token::RParen)?;
    }
    parse_query(cursor, table, Destination::Existing { columns })
}

/// Consumes the rest of the statement as the query whose rows go to `table`.
pub(super) fn parse_query(
    cursor: &mut TokenCursor<'_>,
    table: TableName,
    destination: Destination,
) -> Result<Insert> {
    if !is_at_query(cursor) {
        return Err(cursor.expected_error("VALUES or SELECT"));
    }
    let tokens = &cursor.tokens[cursor.position..];
    let has_subquery = tokens.iter().any(|token| {
        matches!(&token.token, Token::Word(word)
            if matches!(word.keyword, Keyword::SELECT | Keyword::FROM | Keyword::TABLE))
    });
    cursor.position = cursor.tokens.len();
    Ok(Insert {
        table,
        destination,
        query_start: tokens[0].span.start,
        is_values: !has_subquery,
    })
}

/// Returns whether the next tokens start a query, possibly in parentheses.
pub(super) fn is_at_query(cursor: &TokenCursor<'_>) -> bool {
    let mut ahead = cursor.clone();
    while ahead.consume_token(&Token::LParen) {}
    QUERY_KEYWORDS.iter().any(|word| ahead.peek_keyword(word))
}

/// Parses the parenthesized column definitions of `CREATE TABLE`.
pub(super) fn parse_columns(cursor: &mut TokenCursor<'_>) -> Result<Vec<ColumnDef>> {
    if !cursor.consume_token(&Token::LParen) {
        return Err(cursor.expected_error("column definitions in parentheses, or AS"));
    }
    let columns = cursor.parse_list(parse_column)?;
    cursor.expect_token(&Token::RParen)?;
    Ok(columns)
}

fn parse_column(cursor: &mut TokenCursor<'_>) -> Result<ColumnDef> {
    let name = cursor.parse_identifier("a column name")?;
    let Some(start) = cursor.tokens.get(cursor.position).map(|t| t.span.start) else {
        return Err(cursor.expected_error("a column type"));
    };

    let mut words = Vec::new();
    while let Some(word) = cursor.next_word() {
        words.push(word);
        // A length or a precision has no effect.
        if cursor.consume_token(&Token::LParen) {
            while cursor.peek().is_some_and(|token| *token != Token::RParen) {
                cursor.position += 1;
            }
            cursor.expect_token(&Token::RParen)?;
        }
    }

    let declared = words.join(" ");
    let role = match declared.strip_suffix(" NOT NULL") {
        // No other column could enforce it.
        Some(sql_type) => role_of_type(sql_type).filter(|role| *role == Role::Time),
        None => role_of_type(declared.trim_end_matches(" NULL")),
    };
    let Some(role) = role else {
        let message = format!(
            "unsupported definition '{declared}' of column '{name}': use TIMESTAMP, TAG, DOUBLE, \
             BIGINT, BIGINT UNSIGNED, BOOLEAN or TEXT, without constraints or defaults"
        );
        return Err(Error::sql_at(message, start));
    };

    Ok(ColumnDef { name, role })
}

pub(super) fn role_of_type(sql_type: &str) -> Option<Role> {
    Some(match sql_type {
        "TIMESTAMP"
        | "TIMESTAMPTZ"
        | "TIMESTAMP WITH TIME ZONE"
        | "TIMESTAMP WITHOUT TIME ZONE" => Role::Time,
        "TAG" => Role::Tag,
        "DOUBLE" | "DOUBLE PRECISION" | "FLOAT" | "FLOAT4" | "FLOAT8" | "REAL" | "NUMERIC"
        | "DECIMAL" => Role::Field(ColumnType::F64),
        "BIGINT" | "INTEGER" | "INT" | "SMALLINT" | "INT2" | "INT4" | "INT8" => {
            Role::Field(ColumnType::I64)
        }
        "BIGINT UNSIGNED" | "INTEGER UNSIGNED" | "INT UNSIGNED" | "UNSIGNED" => {
            Role::Field(ColumnType::U64)
        }
        "BOOLEAN" | "BOOL" => Role::Field(ColumnType::Bool),
        "TEXT" | "STRING" | "VARCHAR" | "CHARACTER VARYING" | "CHAR" => {
            Role::Field(ColumnType::Str)
        }
        _ => return None,
    })
}
