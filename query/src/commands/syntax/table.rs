//! The syntax of `CREATE TABLE` and `INSERT`. The query in them is left to DataFusion's parser.

use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Location, Token, TokenWithSpan};
use model::schema::TIME_COLUMN;
use model::{ColumnType, DeclaredType};

use super::cursor::{TableName, TokenCursor};
use super::upsert::{self, Upsert};
use crate::Result;
use crate::commands::columns::{ColumnDef, Role, TableDefinition};
use crate::error::Error;

/// The keywords with which a query can start.
const QUERY_KEYWORDS: [&str; 3] = ["VALUES", "SELECT", "WITH"];

/// A statement that stores the rows of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Insert {
    pub table: TableName,
    pub destination: Destination,
    /// The start of the query, which extends to `upsert` or to the end of the statement.
    pub query_start: Location,
    /// The clause `ON CONFLICT`.
    pub upsert: Option<Upsert>,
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
        let end = self.upsert.as_ref().map(|upsert| upsert.start);
        text_from(text_before(sql, end), self.query_start)
    }

    /// Returns the tokens of the query among the `tokens` of the statement.
    pub(crate) fn query_tokens<'a>(&self, tokens: &'a [TokenWithSpan]) -> &'a [TokenWithSpan] {
        let position = |at: Location| tokens.partition_point(|token| token.span.start < at);
        let upsert = self.upsert.as_ref();
        let end = upsert.map_or(tokens.len(), |upsert| position(upsert.start));
        &tokens[position(self.query_start)..end]
    }
}

/// Returns the part of `sql` before `end`, or all of it.
pub(crate) fn text_before(sql: &str, end: Option<Location>) -> &str {
    let Some(end) = end else {
        return sql;
    };
    let mut location = (1, 1);
    for (offset, character) in sql.char_indices() {
        if location >= (end.line, end.column) {
            return &sql[..offset];
        }
        location = match character {
            '\n' => (location.0 + 1, 1),
            _ => (location.0, location.1 + 1),
        };
    }
    sql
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
    let alias = if cursor.consume_keyword("AS") {
        cursor.parse_identifier("an alias")?
    } else {
        table.table.clone()
    };
    let mut columns = Vec::new();
    if !is_at_query(cursor) && cursor.consume_token(&Token::LParen) {
        columns = cursor.parse_list(|cursor| cursor.parse_identifier("a column name"))?;
        cursor.expect_token(&Token::RParen)?;
    }

    let destination = Destination::Existing { columns };
    let Some(clause) = upsert::find_clause(cursor) else {
        return parse_query(cursor, table, destination);
    };
    let mut query = TokenCursor {
        tokens: &cursor.tokens[..clause],
        ..cursor.clone()
    };
    let insert = parse_query(&mut query, table, destination)?;
    cursor.position = clause;
    Ok(Insert {
        upsert: Some(upsert::parse(cursor, &alias)?),
        ..insert
    })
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
        upsert: None,
        is_values: !has_subquery,
    })
}

/// Returns whether the next tokens start a query, possibly in parentheses.
pub(super) fn is_at_query(cursor: &TokenCursor<'_>) -> bool {
    let mut ahead = cursor.clone();
    while ahead.consume_token(&Token::LParen) {}
    // A column list may start with a name such as `values`.
    QUERY_KEYWORDS
        .iter()
        .any(|word| ahead.consume_keyword(word))
        && !matches!(ahead.peek(), Some(Token::Comma | Token::RParen))
}

/// Parses the parenthesized columns and primary key of `CREATE TABLE`.
pub(super) fn parse_definition(
    cursor: &mut TokenCursor<'_>,
    is_attribute_table: bool,
) -> Result<TableDefinition> {
    if !cursor.consume_token(&Token::LParen) {
        return Err(cursor.expected_error(if is_attribute_table {
            "column definitions in parentheses (then fill the table with INSERT … SELECT)"
        } else {
            "column definitions in parentheses, or AS"
        }));
    }
    let mut table = TableDefinition {
        is_attribute_table,
        ..TableDefinition::default()
    };
    let mut declarations = Vec::new();
    cursor.parse_list(|cursor| {
        if let Some(key) = parse_primary_key(cursor)? {
            table.primary_key.extend(key);
        } else {
            declarations.push(parse_column(cursor)?);
        }
        Ok(())
    })?;
    cursor.expect_token(&Token::RParen)?;

    let mut unknown_keys = table.primary_key.clone();
    for declaration in declarations {
        let column = &declaration.column;
        let is_key = unknown_keys.remove(&column.name) || declaration.is_key;
        // It cannot be enforced, but tools add it to every column of a key.
        if declaration.is_not_null && !is_key && column.role != Role::Time {
            let message = format!(
                "unsupported constraint NOT NULL on column '{}': remove it, or add the column to \
                 the PRIMARY KEY",
                column.name
            );
            return Err(Error::sql_at(message, declaration.type_start));
        }
        if is_key {
            table.primary_key.insert(column.name.clone());
        }
        if column.role.is_integer_field() {
            table.integers.insert(column.name.clone());
        }
        table.columns.push(declaration.column);
    }

    if let Some(name) = unknown_keys.first() {
        return Err(Error::sql(format!(
            "column '{name}' of the PRIMARY KEY not found: list only columns of the table"
        )));
    }
    let mut fields = table
        .columns
        .iter()
        .filter(|column| column.is_field())
        .peekable();
    if !is_attribute_table
        && fields.peek().is_some()
        && fields.all(|field| table.primary_key.contains(&field.name))
    {
        return Err(Error::sql(
            "missing field: PRIMARY KEY constraints turn their columns into tags, so leave the \
             measurements out of the key",
        ));
    }
    Ok(table)
}

/// Parses `[CONSTRAINT name] PRIMARY KEY (column, …)` if it follows.
fn parse_primary_key(cursor: &mut TokenCursor<'_>) -> Result<Option<Vec<String>>> {
    let mut ahead = cursor.clone();
    if ahead.consume_keyword("CONSTRAINT") {
        ahead.position += 1;
    }
    if !(ahead.consume_keywords(&["PRIMARY", "KEY"]) && ahead.consume_token(&Token::LParen)) {
        return Ok(None);
    }

    *cursor = ahead;
    let names = cursor.parse_list(|cursor| cursor.parse_identifier("a column name"))?;
    cursor.expect_token(&Token::RParen)?;
    Ok(Some(names))
}

/// A column of `CREATE TABLE` with its constraints.
struct ColumnDeclaration {
    column: ColumnDef,
    type_start: Location,
    is_key: bool,
    is_not_null: bool,
}

/// Parses a column of `ALTER TABLE … ADD`. Existing rows lack it, so it can have no constraint.
pub(super) fn parse_added_column(cursor: &mut TokenCursor<'_>) -> Result<ColumnDef> {
    let declaration = parse_column(cursor)?;
    if declaration.is_key || declaration.is_not_null {
        let message = "unsupported constraint on a new column: remove it, and use the type TAG for \
                       a column that identifies rows";
        return Err(Error::sql_at(message, declaration.type_start));
    }
    Ok(declaration.column)
}

fn parse_column(cursor: &mut TokenCursor<'_>) -> Result<ColumnDeclaration> {
    let name = cursor.parse_identifier("a column name")?;
    let Some(type_start) = cursor.tokens.get(cursor.position).map(|t| t.span.start) else {
        return Err(cursor.expected_error("a column type"));
    };

    let mut words = Vec::new();
    let mut is_key = false;
    let mut is_not_null = false;
    loop {
        if cursor.consume_keywords(&["PRIMARY", "KEY"]) {
            is_key = true;
        } else if cursor.consume_keywords(&["NOT", "NULL"]) {
            is_not_null = true;
        } else if let Some(word) = cursor.next_word() {
            words.push(word);
            skip_precision(cursor)?;
        } else {
            break;
        }
    }

    let declared = words.join(" ");
    let Some(role) = role_of_type(declared.trim_end_matches(" NULL")) else {
        let message = format!(
            "unsupported definition '{declared}' of column '{name}': use TIMESTAMP, TAG, DOUBLE, \
             BIGINT, BIGINT UNSIGNED, BOOLEAN, DATE or TEXT, without defaults or constraints other \
             than PRIMARY KEY"
        );
        return Err(Error::sql_at(message, type_start));
    };

    let is_time = name == TIME_COLUMN && role.is_instant();
    let role = if is_time { Role::Time } else { role };
    Ok(ColumnDeclaration {
        column: ColumnDef { name, role },
        type_start,
        is_key,
        is_not_null,
    })
}

/// Consumes a length or a precision, which has no effect.
fn skip_precision(cursor: &mut TokenCursor<'_>) -> Result<()> {
    if !cursor.consume_token(&Token::LParen) {
        return Ok(());
    }
    while cursor.peek().is_some_and(|token| *token != Token::RParen) {
        cursor.position += 1;
    }
    cursor.expect_token(&Token::RParen)
}

pub(super) fn role_of_type(sql_type: &str) -> Option<Role> {
    Some(match sql_type {
        "TIMESTAMP"
        | "TIMESTAMPTZ"
        | "TIMESTAMP WITH TIME ZONE"
        | "TIMESTAMP WITHOUT TIME ZONE" => Role::Declared(DeclaredType::Timestamp),
        "DATE" => Role::Declared(DeclaredType::Date),
        "INTEGER" | "INT" | "INT4" => Role::Declared(DeclaredType::Integer),
        "REAL" | "FLOAT4" => Role::Declared(DeclaredType::Real),
        "TAG" => Role::Tag,
        "DOUBLE" | "DOUBLE PRECISION" | "FLOAT" | "FLOAT8" | "NUMERIC" | "DECIMAL" => {
            Role::Field(ColumnType::F64)
        }
        "BIGINT" | "SMALLINT" | "INT2" | "INT8" => Role::Field(ColumnType::I64),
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
