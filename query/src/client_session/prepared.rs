//! Splits SQL text into statements and finds the placeholders of their parameters.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use datafusion::arrow::datatypes::{DataType, IntervalUnit, TimeUnit};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Location, Token, TokenWithSpan, TokenizerError};
use model::schema::TIME_COLUMN;
use sql::syntax::tokenizer;

use super::arguments::Calls;
use super::bulk::select_text;
use super::kind::{self, StatementKind};
use crate::Result;
use crate::catalog::compat;
use crate::commands::syntax::copy::{CopyStatement, CopySubject};
use crate::commands::syntax::transfer::{self, Transfer};
use crate::commands::syntax::values::inserts_constants;
use crate::error::{Error, SqlPosition};
use crate::options::Dialect;

/// Maximum number of placeholders in a text: the limit of PostgreSQL's protocol.
const MAX_PLACEHOLDERS: usize = u16::MAX as usize;
/// Maximum number of statements in a text.
const MAX_STATEMENTS: usize = 10_000;
/// Maximum size of a parameter's name. The name is repeated for each element of a list value.
const MAX_NAME_BYTES: usize = 128;

/// One statement, ready to be described or bound.
#[derive(Clone, Debug, Default)]
pub struct PreparedStatement {
    pub(super) sql: String,
    pub(super) placeholders: Vec<Placeholder>,
    /// The dialect to run it in: the session's, or `Native` if that makes no difference.
    pub(super) dialect: Dialect,
    /// The byte at which the rows of `INSERT … VALUES` start, if more rows can be appended.
    pub(super) values_start: Option<usize>,
    is_batchable: bool,
    kind: StatementKind,
    transfer: Option<Box<Transfer>>,
    parameter_names: Vec<String>,
    /// Number of characters before the statement in the client's text; `None` if it was rewritten.
    start: Option<usize>,
}

/// An occurrence of a parameter.
#[derive(Clone, Debug)]
pub(super) struct Placeholder {
    /// Its bytes in the statement.
    pub range: Range<usize>,
    /// The position of its parameter, from 0.
    pub index: usize,
    /// Whether it is in a condition or a limit, where a literal cannot change the name of a column
    /// or be taken for a column ordinal.
    pub is_in_condition: bool,
    /// Whether it is the operand of a cast.
    pub is_cast: bool,
    /// Whether it is the whole right side of a comparison with `time`.
    pub is_time_bound: bool,
    /// Whether it is the value of `LIMIT`, `OFFSET` or `FETCH FIRST`.
    pub is_limit: bool,
    /// Whether it is the duration of a function that also accepts text such as `5m` or `1M`.
    pub is_duration: bool,
    /// The byte at which `ANY`, `SOME` or `ALL` starts, if it is the list of such a comparison.
    pub quantifier_start: Option<usize>,
    /// The type that the adjacent tokens require.
    hint: Option<DataType>,
}

impl PreparedStatement {
    /// Returns what the statement does.
    pub fn kind(&self) -> &StatementKind {
        &self.kind
    }

    /// Returns whether it is an `INSERT … VALUES` with parameters and without expressions, whose
    /// executions can run [together](super::Session::execute_together).
    pub fn is_batchable(&self) -> bool {
        self.is_batchable
    }

    /// Returns whether `other` is the same statement.
    pub fn has_same_text(&self, other: &PreparedStatement) -> bool {
        self.sql == other.sql
    }

    /// Returns the `COPY` or the statement of a cursor that the protocol must execute. If that
    /// contains a query, everything else about this statement describes the query.
    pub fn transfer(&self) -> Option<&Transfer> {
        self.transfer.as_deref()
    }

    /// Returns the query of a [transfer](Self::transfer) as a statement of its own.
    pub fn inner_query(&self) -> PreparedStatement {
        PreparedStatement {
            transfer: None,
            ..self.clone()
        }
    }

    /// Returns the names of the parameters by position, without `$`. Positional parameters are
    /// named `1`, `2` and so on.
    pub fn parameter_names(&self) -> &[String] {
        &self.parameter_names
    }

    /// Returns the approximate memory use in bytes.
    pub fn size_bytes(&self) -> usize {
        self.sql.len()
            + self
                .transfer
                .as_ref()
                .map_or(0, |transfer| transfer.size_bytes())
            + (self.placeholders.len() + self.parameter_names.len()) * size_of::<Placeholder>()
    }

    /// Converts the position of an error into a character number in the client's text, from 1.
    /// Returns `None` if the engine ran a different text.
    pub fn character_number(&self, position: SqlPosition) -> Option<usize> {
        let start = self.start.filter(|_| self.placeholders.is_empty())?;
        let earlier_lines = self
            .sql
            .split('\n')
            .take(position.line.saturating_sub(1) as usize);
        let before: usize = earlier_lines.map(|line| line.chars().count() + 1).sum();
        Some(start + before + position.column as usize)
    }

    /// Returns the positions of the parameters that are the list of `ANY`, `SOME` or `ALL`.
    pub(super) fn list_parameters(&self) -> HashSet<usize> {
        let lists = self.placeholders.iter();
        let lists = lists.filter(|placeholder| placeholder.quantifier_start.is_some());
        lists.map(|placeholder| placeholder.index).collect()
    }

    /// Returns the type of each parameter that is `declared` or evident from the text.
    ///
    /// A duration is an interval only if `is_postgres`, because that protocol can send any type as
    /// text.
    pub(super) fn known_types(
        &self,
        declared: &[Option<DataType>],
        is_postgres: bool,
    ) -> Vec<Option<DataType>> {
        let mut types = declared.to_vec();
        types.resize(self.parameter_names.len(), None);
        for placeholder in &self.placeholders {
            let known = &mut types[placeholder.index];
            if known.is_none() && (is_postgres || !placeholder.is_duration) {
                known.clone_from(&placeholder.hint);
            }
        }
        types
    }
}

/// Returns the type of a timestamp with a time zone.
pub(super) fn instant_type() -> DataType {
    DataType::Timestamp(TimeUnit::Nanosecond, Some("+00:00".into()))
}

/// Converts the tokenizer's locations, in ascending order, into offsets.
struct OffsetCursor<'a> {
    rest: std::str::Chars<'a>,
    location: (u64, u64),
    bytes: usize,
    characters: usize,
}

impl OffsetCursor<'_> {
    /// Advances to `target` and returns its byte offset.
    fn advance(&mut self, target: Location) -> usize {
        while self.location < (target.line, target.column)
            && let Some(character) = self.rest.next()
        {
            self.location = match character {
                '\n' => (self.location.0 + 1, 1),
                _ => (self.location.0, self.location.1 + 1),
            };
            self.bytes += character.len_utf8();
            self.characters += 1;
        }
        self.bytes
    }
}

pub(super) fn split(
    sql: &str,
    dialect: Dialect,
    max_bytes: usize,
) -> Result<Vec<PreparedStatement>> {
    if sql.len() > max_bytes {
        return Err(too_many_bytes(max_bytes));
    }

    let tokens = read_tokens(sql).map_err(|e| Error::sql_at(e.message, e.location))?;

    let mut cursor = OffsetCursor {
        rest: sql.chars(),
        location: (1, 1),
        bytes: 0,
        characters: 0,
    };
    let mut statements = Vec::new();
    let mut parameters = 0;
    for tokens in tokens.split(|token| token.token == Token::SemiColon) {
        if !tokens.is_empty() {
            let statement = if dialect == Dialect::Postgres
                && let Some(transfer) = transfer::parse(tokens, compat::database_alias(dialect))?
            {
                prepare_transfer(sql, tokens, transfer, &mut cursor)?
            } else {
                prepare(sql, tokens, dialect, &mut cursor)?
            };
            parameters += statement.parameter_names.len();
            statements.push(statement);
            check_limit(parameters, MAX_PLACEHOLDERS, "parameters")?;
            check_limit(statements.len(), MAX_STATEMENTS, "statements")?;
        }
    }

    Ok(statements)
}

/// Returns the tokens that preparing depends on. Rows of literals matter only next to parameters,
/// where they decide whether executions can run together.
fn read_tokens(sql: &str) -> Result<Vec<TokenWithSpan>, TokenizerError> {
    let outline = tokenizer::tokenize_outline(sql)?;
    if outline.iter().any(is_placeholder) {
        tokenizer::tokenize(sql)
    } else {
        Ok(outline)
    }
}

fn is_placeholder(token: &TokenWithSpan) -> bool {
    matches!(token.token, Token::Placeholder(_))
}

fn check_limit(count: usize, limit: usize, unit: &str) -> Result<()> {
    if count <= limit {
        return Ok(());
    }
    Err(Error::TooLarge {
        description: format!("the SQL text has too many {unit}"),
        limit,
        setting: "",
    })
}

pub(super) fn too_many_bytes(limit: usize) -> Error {
    Error::TooLarge {
        description: "the statement has too many bytes".to_owned(),
        limit,
        setting: " (setting query_max_sql_bytes)",
    }
}

/// Prepares the part of `transfer` that the engine runs, if it has one.
fn prepare_transfer(
    sql: &str,
    tokens: &[TokenWithSpan],
    transfer: Transfer,
    cursor: &mut OffsetCursor<'_>,
) -> Result<PreparedStatement> {
    let mut statement = PreparedStatement::default();
    if let Some(range) = transfer.query_tokens() {
        let query = &tokens[range];
        if !query.is_empty() {
            statement = prepare(sql, query, Dialect::Postgres, cursor)?;
        }
        if statement.kind != StatementKind::Query {
            return Err(Error::sql_at(
                format!("{} needs a query: use SELECT", tokens[0].token),
                tokens[0].span.start,
            ));
        }
    } else if let Transfer::Copy(CopyStatement { is_input: true, .. }) = transfer {
        statement = prepare(sql, tokens, Dialect::Postgres, cursor)?;
    } else if let Transfer::Copy(copy) = &transfer
        && let CopySubject::Table(table) = &copy.subject
    {
        statement = split(&select_text(table), Dialect::Postgres, usize::MAX)?.remove(0);
        statement.start = None;
    }

    statement.transfer = Some(Box::new(transfer));
    Ok(statement)
}

/// Prepares the statement in `sql` that consists of `tokens`, of which there is at least one.
fn prepare(
    sql: &str,
    tokens: &[TokenWithSpan],
    dialect: Dialect,
    cursor: &mut OffsetCursor<'_>,
) -> Result<PreparedStatement> {
    if dialect == Dialect::Postgres
        && let Some(sql) = kind::show_setting_query(tokens)
    {
        return Ok(PreparedStatement {
            sql,
            dialect,
            kind: StatementKind::Query,
            ..PreparedStatement::default()
        });
    }

    let first_byte = cursor.advance(tokens[0].span.start);
    let start = Some(cursor.characters);
    let (parameter_names, indexes) = number_parameters(tokens)?;
    let mut indexes = indexes.into_iter();

    let mut placeholders = Vec::new();
    let mut values_start = None;
    let first_row = find_first_row(tokens);
    let mut is_in_condition = false;
    let mut enclosing = Vec::new();
    let mut calls = Calls::default();
    for (position, token) in tokens.iter().enumerate() {
        calls.advance(&tokens[..position], token);
        if Some(position) == first_row {
            values_start = Some(cursor.advance(token.span.start) - first_byte);
        }

        match &token.token {
            Token::LParen => enclosing.push(is_in_condition),
            Token::RParen => is_in_condition = enclosing.pop().unwrap_or_default(),
            Token::Word(word) => match word.keyword {
                Keyword::SELECT | Keyword::BY => is_in_condition = false,
                Keyword::WHERE
                | Keyword::HAVING
                | Keyword::LIMIT
                | Keyword::OFFSET
                | Keyword::FETCH => is_in_condition = true,
                _ => {}
            },
            Token::Placeholder(_) => {
                let before = &tokens[..position];
                let after = &tokens[position + 1..];
                let quantifier_start =
                    quantifier(before, after).map(|word| cursor.advance(word.span.start));
                let bytes = cursor.advance(token.span.start)..cursor.advance(token.span.end);

                let cast_type = cast_type(before, after);
                let argument_type = calls.argument_type(before, after);
                placeholders.push(Placeholder {
                    range: bytes.start - first_byte..bytes.end - first_byte,
                    index: indexes.next().unwrap_or_default(),
                    is_in_condition,
                    is_cast: cast_type.is_some(),
                    is_time_bound: is_time_bound(before, after),
                    is_limit: is_limit(before),
                    is_duration: matches!(argument_type, Some(DataType::Interval(_))),
                    quantifier_start: quantifier_start.map(|start| start - first_byte),
                    hint: match cast_type {
                        Some(name) => type_hint(name),
                        None if is_limit(before) => Some(DataType::Int64),
                        None => argument_type,
                    },
                });
            }
            _ => {}
        }
    }

    let end_byte = cursor.advance(tokens[tokens.len() - 1].span.end);
    Ok(PreparedStatement {
        sql: sql[first_byte..end_byte].to_owned(),
        is_batchable: !placeholders.is_empty() && inserts_constants(tokens),
        placeholders,
        dialect: if compat::needs_rewrite(dialect, tokens) {
            dialect
        } else {
            Dialect::Native
        },
        values_start,
        kind: kind::classify(&sql[first_byte..], tokens),
        transfer: None,
        parameter_names,
        start,
    })
}

/// Returns the position of the first row of `INSERT … VALUES`, if all parameters are in its rows,
/// nothing follows them, and they read no table.
fn find_first_row(tokens: &[TokenWithSpan]) -> Option<usize> {
    let start = 1 + tokens.iter().position(|token| is_word(token, "values"))?;
    let mut depth = 0;
    let has_only_rows = tokens[start..].iter().all(|token| {
        match token.token {
            Token::LParen => depth += 1,
            Token::RParen => depth -= 1,
            Token::Comma => {}
            _ => return depth > 0,
        }
        depth >= 0
    });
    let is_appendable = is_word(&tokens[0], "insert")
        && has_only_rows
        && !tokens[..start].iter().any(is_placeholder)
        && !tokens.iter().any(|token| is_word(token, "select"));
    is_appendable.then_some(start)
}

/// Returns the names of the parameters, and the position of the parameter of each placeholder.
fn number_parameters(tokens: &[TokenWithSpan]) -> Result<(Vec<String>, Vec<usize>)> {
    let mut written: Vec<String> = Vec::new();
    for token in tokens {
        if let Token::Placeholder(text) = &token.token {
            check_limit(text.len(), MAX_NAME_BYTES, "bytes in a parameter's name")?;
            written.push(match text.get(1..).unwrap_or_default() {
                "" => (written.len() + 1).to_string(),
                name => name.to_owned(),
            });
        }
    }

    let as_index = |name: &String| name.parse::<usize>().ok()?.checked_sub(1);
    let numbered: Option<Vec<usize>> = written.iter().map(as_index).collect();
    let count = numbered.iter().flatten().max().map_or(0, |last| last + 1);
    check_limit(count.max(written.len()), MAX_PLACEHOLDERS, "parameters")?;
    if let Some(indexes) = numbered {
        return Ok((
            (1..=count).map(|number| number.to_string()).collect(),
            indexes,
        ));
    }

    let mut names = Vec::new();
    let mut indexes = Vec::new();
    let mut positions = HashMap::new();
    for name in &written {
        indexes.push(*positions.entry(name).or_insert_with(|| {
            names.push(name.clone());
            names.len() - 1
        }));
    }
    Ok((names, indexes))
}

fn is_word(token: &TokenWithSpan, name: &str) -> bool {
    matches!(&token.token, Token::Word(word) if word.value.eq_ignore_ascii_case(name))
}

/// Returns the tokens from the target type on, if the placeholder between `before` and `after` is
/// cast.
fn cast_type<'a>(
    before: &[TokenWithSpan],
    after: &'a [TokenWithSpan],
) -> Option<&'a [TokenWithSpan]> {
    let (next, rest) = after.split_first()?;
    let is_in_cast = matches!(before, [.., cast, _] if is_word(cast, "cast"));
    (next.token == Token::DoubleColon || (is_in_cast && is_word(next, "as"))).then_some(rest)
}

/// Returns the type whose name `tokens` start with.
fn type_hint(tokens: &[TokenWithSpan]) -> Option<DataType> {
    let (name, rest) = tokens.split_first()?;
    let element = match name.token.to_string().to_ascii_lowercase().as_str() {
        "smallint" | "int2" | "int" | "integer" | "int4" | "bigint" | "int8" => DataType::Int64,
        "oid" => DataType::UInt32,
        "real" | "float" | "float4" | "float8" | "double" | "numeric" | "decimal" => {
            DataType::Float64
        }
        "bool" | "boolean" => DataType::Boolean,
        "date" => DataType::Date32,
        "timestamptz" => instant_type(),
        "timestamp" if rest.first().is_some_and(|next| is_word(next, "with")) => instant_type(),
        "timestamp" => DataType::Timestamp(TimeUnit::Nanosecond, None),
        "interval" => DataType::Interval(IntervalUnit::MonthDayNano),
        _ => DataType::Utf8,
    };
    Some(match rest.first().map(|next| &next.token) {
        Some(Token::LBracket) => DataType::new_list(element, true),
        _ => element,
    })
}

/// Returns the word `ANY`, `SOME` or `ALL`, if the placeholder between `before` and `after` is its
/// whole operand.
fn quantifier<'a>(
    before: &'a [TokenWithSpan],
    after: &[TokenWithSpan],
) -> Option<&'a TokenWithSpan> {
    let [.., word, open] = before else {
        return None;
    };
    let is_enclosed = open.token == Token::LParen && after.first()?.token == Token::RParen;
    let is_quantifier = ["any", "some", "all"].iter().any(|q| is_word(word, q));
    (is_enclosed && is_quantifier).then_some(word)
}

fn is_limit(before: &[TokenWithSpan]) -> bool {
    match before {
        [.., fetch, _] if is_word(fetch, "fetch") => true,
        [.., fetch, _, open] if is_word(fetch, "fetch") => open.token == Token::LParen,
        [.., last] => is_word(last, "limit") || is_word(last, "offset"),
        [] => false,
    }
}

fn is_time_bound(before: &[TokenWithSpan], after: &[TokenWithSpan]) -> bool {
    let next = after.first().map(|next| &next.token);
    matches!(next, None | Some(Token::RParen | Token::Word(_)))
        && matches!(before, [.., column, operator]
            if is_word(column, TIME_COLUMN)
                && matches!(operator.token, Token::Lt | Token::LtEq | Token::Gt | Token::GtEq))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_split_at_semicolons_outside_strings_and_comments() {
        let sql = "-- a;\nSELECT 'ä;' ;; /* ; */ SELECT\n  \"b;\" -- end";
        let statements = split(sql, Dialect::Postgres, 1_000).unwrap();
        let texts: Vec<&str> = statements.iter().map(|statement| &*statement.sql).collect();
        assert_eq!(texts, ["SELECT 'ä;'", "SELECT\n  \"b;\""]);
        let number = statements[1]
            .character_number(SqlPosition { line: 2, column: 3 })
            .unwrap();
        assert_eq!(sql.chars().nth(number - 1), Some('"'));
        assert!(
            split("-- ping", Dialect::Postgres, 1_000)
                .unwrap()
                .is_empty()
        );
    }

    #[test]
    fn inner_rows_of_an_insert_are_kept_and_searched() {
        let insert = "INSERT INTO t VALUES (1), ('ä;'),\n(-2), (3)";
        let statements = split(&format!("{insert}; SELECT 4"), Dialect::Postgres, 1_000).unwrap();
        let texts: Vec<&str> = statements.iter().map(|statement| &*statement.sql).collect();
        assert_eq!(texts, [insert, "SELECT 4"]);

        let prepare = |rows: &str| {
            let sql = format!("INSERT INTO t VALUES (1), {rows}, (3)");
            split(&sql, Dialect::Postgres, 1_000).unwrap().remove(0)
        };
        assert!(prepare("(2), ($1)").is_batchable());
        assert!(!prepare("(2, 2), ($1)").is_batchable());
        assert_eq!(prepare("(2), (version())").dialect, Dialect::Postgres);
    }

    #[test]
    fn parameters_are_numbered_in_every_notation() {
        for (sql, names) in [
            ("SELECT $2, '$3', $2", vec!["1", "2"]),
            ("SELECT ?, ?", vec!["1", "2"]),
            ("SELECT $b, $a, $b", vec!["b", "a"]),
        ] {
            assert_eq!(
                split(sql, Dialect::Native, 1_000).unwrap()[0].parameter_names(),
                names
            );
        }
    }

    #[test]
    fn short_text_cannot_cause_large_allocations() {
        for sql in [
            "SELECT $4000000000".to_owned(),
            "$65535;".repeat(400),
            "1;".repeat(MAX_STATEMENTS + 1),
            format!("SELECT ${}", "a".repeat(1_000)),
        ] {
            let result = split(&sql, Dialect::Native, 1 << 20);
            assert!(matches!(result, Err(Error::TooLarge { .. })), "{sql:.20}");
        }
    }
}
