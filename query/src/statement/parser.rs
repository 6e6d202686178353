//! Parser for the administrative statements that alluvium handles itself rather than DataFusion.
//! `statement::execute` runs them.
//!
//! ```text
//! FLUSH [TABLE t]                          COMPACT [TABLE t]
//! CREATE DATABASE [IF NOT EXISTS] d [WITH (routing_tag = 'x', retention = '90d')]
//! DROP DATABASE [IF EXISTS] d              DROP TABLE [IF EXISTS] [d.]t
//! ALTER DATABASE d SET retention = '90d' | none
//! KILL QUERY n
//! SHOW DATABASES | TABLES [FROM d] | COLUMNS FROM [d.]t | QUERIES
//! ```
//!
//! `SHOW` is rewritten into a query on the system tables. Statements planned for a later version
//! fail with a different error than statements that will never be supported.

use cluster::Permission;
use datafusion::catalog::information_schema::{INFORMATION_SCHEMA, INFORMATION_SCHEMA_TABLES};
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use model::Catalog;
use model::schema::DEFAULT_DATABASE;

use crate::Result;
use crate::catalog::is_readable;
use crate::error::{Error, SqlPosition};
use crate::names::{SYSTEM, resolve_system_table};
use crate::sql::read_only::not_allowed_error;

/// A table name, optionally qualified with a database other than the request's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableName {
    pub database: Option<String>,
    pub table: String,
}

/// A parsed administrative statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    Flush {
        table: Option<TableName>,
    },
    Compact {
        table: Option<TableName>,
    },
    CreateDatabase {
        name: String,
        if_not_exists: bool,
        routing_tag: Option<String>,
        retention_ns: Option<i64>,
    },
    DropDatabase {
        name: String,
        if_exists: bool,
    },
    DropTable {
        name: TableName,
        if_exists: bool,
    },
    SetRetention {
        database: String,
        retention_ns: Option<i64>,
    },
    KillQuery {
        id: u64,
    },
    /// A `SHOW` statement rewritten as a query, and the object that must exist for it to succeed.
    Show {
        sql: String,
        target: Option<ShowTarget>,
    },
}

/// The database or table that a `SHOW` statement refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ShowTarget {
    pub database: String,
    /// A table of the database; `None` for all tables.
    pub table: Option<String>,
}

impl ShowTarget {
    /// Checks that the target exists, and fails with the same error as a regular query would.
    pub(crate) fn ensure_exists(&self, catalog: &Catalog) -> Result<()> {
        let ShowTarget { database, table } = self;
        let has_table = |table: &str| match database.as_str() {
            SYSTEM => resolve_system_table(table).is_some(),
            INFORMATION_SCHEMA => INFORMATION_SCHEMA_TABLES.contains(&table),
            _ => catalog
                .database(database)
                .is_some_and(|database| database.tables.contains_key(table)),
        };
        if let Some(table) = table
            && !has_table(table)
        {
            return Err(Error::table_not_found(database, table));
        }
        match is_readable(catalog, database) {
            true => Ok(()),
            false => Err(Error::DatabaseNotFound {
                name: database.clone(),
            }),
        }
    }
}

impl Command {
    /// Returns the permission that the command requires and the database that it applies to: the
    /// named one, or else `database`.
    ///
    /// Writes create databases implicitly, so `CREATE DATABASE` only needs write permission.
    /// Commands that remove rows need admin permission. `only_database` is set if the token is
    /// restricted to one database; `FLUSH` and `COMPACT` without a table apply to that database
    /// unless the request names another.
    pub(crate) fn required_permission<'a>(
        &'a self,
        database: &'a str,
        only_database: Option<&'a str>,
    ) -> (Permission, Option<&'a str>) {
        let database_of = |table: &'a TableName| table.database.as_deref().unwrap_or(database);
        match self {
            Command::Flush { table: None } | Command::Compact { table: None }
                if database == DEFAULT_DATABASE =>
            {
                (Permission::Write, Some(only_database.unwrap_or(database)))
            }
            Command::Flush { table } | Command::Compact { table } => (
                Permission::Write,
                Some(table.as_ref().map_or(database, database_of)),
            ),
            Command::CreateDatabase { name, .. } => (Permission::Write, Some(name)),
            Command::DropDatabase { name, .. } => (Permission::Admin, Some(name)),
            Command::DropTable { name, .. } => (Permission::Admin, Some(database_of(name))),
            Command::SetRetention { database, .. } => (Permission::Admin, Some(database)),
            Command::KillQuery { .. } => (Permission::Admin, None),
            Command::Show { .. } => (Permission::Read, Some(database)),
        }
    }

    /// Returns the command's leading keywords, for error messages.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Command::Flush { .. } => "FLUSH",
            Command::Compact { .. } => "COMPACT",
            Command::CreateDatabase { .. } => "CREATE DATABASE",
            Command::DropDatabase { .. } => "DROP DATABASE",
            Command::DropTable { .. } => "DROP TABLE",
            Command::SetRetention { .. } => "ALTER DATABASE",
            Command::KillQuery { .. } => "KILL QUERY",
            Command::Show { .. } => "SHOW",
        }
    }
}

/// Returns whether `sql` starts with `FLUSH` or `COMPACT`, whose duration depends on the amount of
/// pending work.
pub(crate) fn is_maintenance(sql: &str) -> bool {
    let word = sql
        .trim_start()
        .split(|c: char| !c.is_ascii_alphabetic())
        .next()
        .unwrap_or_default();
    ["FLUSH", "COMPACT"]
        .iter()
        .any(|name| word.eq_ignore_ascii_case(name))
}

/// Returns whether `sql` starts with `SHOW QUERIES` or `KILL QUERY`. Administrators need both when
/// the concurrency limit is reached.
pub(crate) fn is_query_management(sql: &str) -> bool {
    let mut words = sql
        .split_ascii_whitespace()
        .map(|word| word.trim_end_matches(';'));
    let leading_words = [words.next(), words.next()].map(Option::unwrap_or_default);
    [["SHOW", "QUERIES"], ["KILL", "QUERY"]]
        .iter()
        .any(|keywords| {
            keywords
                .iter()
                .zip(leading_words)
                .all(|(word, actual)| actual.eq_ignore_ascii_case(word))
        })
}

/// Parses `tokens` as an administrative statement. Returns `None` if the statement is for
/// DataFusion.
pub(crate) fn parse(tokens: &[TokenWithSpan], database: &str) -> Result<Option<Command>> {
    let mut cursor = TokenCursor {
        tokens,
        position: 0,
    };
    let Some(first) = cursor.next_word() else {
        return Ok(None);
    };
    let command = match first.as_str() {
        "FLUSH" => Command::Flush {
            table: cursor.parse_optional_table()?,
        },
        "COMPACT" => Command::Compact {
            table: cursor.parse_optional_table()?,
        },
        "CREATE" if cursor.consume_keyword("DATABASE") => {
            let if_not_exists = cursor.consume_keyword("IF")
                && cursor.expect_keyword("NOT")?
                && cursor.expect_keyword("EXISTS")?;
            let name = cursor.parse_identifier("a database name")?;
            let (routing_tag, retention_ns) = cursor.parse_database_options()?;
            Command::CreateDatabase {
                name,
                if_not_exists,
                routing_tag,
                retention_ns,
            }
        }
        "DROP" if cursor.consume_keyword("DATABASE") => {
            let if_exists = cursor.consume_keyword("IF") && cursor.expect_keyword("EXISTS")?;
            Command::DropDatabase {
                name: cursor.parse_identifier("a database name")?,
                if_exists,
            }
        }
        "DROP" if cursor.consume_keyword("TABLE") => {
            let if_exists = cursor.consume_keyword("IF") && cursor.expect_keyword("EXISTS")?;
            Command::DropTable {
                name: cursor.parse_table_name()?,
                if_exists,
            }
        }
        "ALTER" if cursor.consume_keyword("DATABASE") => {
            let database = cursor.parse_identifier("a database name")?;
            cursor.expect_keyword("SET")?;
            cursor.expect_keyword("RETENTION")?;
            cursor.expect_token(&Token::Eq)?;
            Command::SetRetention {
                database,
                retention_ns: cursor.parse_retention()?,
            }
        }
        "KILL" => {
            cursor.expect_keyword("QUERY")?;
            let start = cursor.position;
            let Some(id) = cursor.parse_literal().and_then(|n| n.parse().ok()) else {
                cursor.position = start;
                return Err(cursor.expected_error("a query id (see system.queries)"));
            };
            Command::KillQuery { id }
        }
        "SHOW" if cursor.consume_keyword("DATABASES") => show(
            "SELECT database FROM system.databases ORDER BY database".to_owned(),
            None,
        ),
        "SHOW" if cursor.consume_keyword("QUERIES") => show(
            "SELECT * FROM system.queries ORDER BY query_id".to_owned(),
            None,
        ),
        "SHOW" if cursor.consume_keyword("TABLES") => {
            let target_database = if cursor.consume_keyword("FROM") || cursor.consume_keyword("IN")
            {
                cursor.parse_identifier("a database name")?
            } else {
                database.to_owned()
            };
            let sql = match target_database.as_str() {
                SYSTEM | INFORMATION_SCHEMA => {
                    format!(
                        "SELECT table_name AS \"table\" FROM information_schema.tables WHERE \
                         table_schema = '{target_database}' ORDER BY 1"
                    )
                }
                _ => format!(
                    "SELECT \"table\" FROM system.tables WHERE database = {} ORDER BY \"table\"",
                    quote_string(&target_database)
                ),
            };
            show(
                sql,
                Some(ShowTarget {
                    database: target_database,
                    table: None,
                }),
            )
        }
        "SHOW" if cursor.consume_keyword("COLUMNS") => {
            if !cursor.consume_keyword("FROM") {
                cursor.expect_keyword("IN")?;
            }
            let name = cursor.parse_table_name()?;
            let target_database = name.database.unwrap_or_else(|| database.to_owned());
            let table = quote_string(&name.table);
            let sql = match target_database.as_str() {
                // `information_schema` does not list its own columns.
                INFORMATION_SCHEMA => format!(
                    "DESCRIBE information_schema.\"{}\"",
                    name.table.replace('"', "\"\"")
                ),
                SYSTEM => format!(
                    "SELECT column_name AS \"column\", 'field' AS kind, data_type AS type FROM \
                     information_schema.columns WHERE table_schema = 'system' AND table_name = \
                     {table} ORDER BY ordinal_position"
                ),
                _ => format!(
                    "SELECT \"column\", kind, type FROM system.columns WHERE database = {} AND \
                     \"table\" = {table} ORDER BY position",
                    quote_string(&target_database)
                ),
            };
            show(
                sql,
                Some(ShowTarget {
                    database: target_database,
                    table: Some(name.table),
                }),
            )
        }
        "EXPLAIN" => {
            let _ = cursor.consume_keyword("ANALYZE");
            let _ = cursor.consume_keyword("VERBOSE");
            // DataFusion's error would list the objects that MySQL can flush.
            return match ["FLUSH", "COMPACT", "KILL"]
                .into_iter()
                .find(|command| cursor.peek_keyword(command))
            {
                Some(command) => {
                    Err(cursor.expected_error(&format!("a query ({command} has no plan)")))
                }
                None => Ok(None),
            };
        }
        "DELETE" => {
            return Err(Error::NotImplemented {
                feature: "DELETE".to_owned(),
            });
        }
        "ERASE" => {
            return Err(Error::NotImplemented {
                feature: "ERASE DEVICE".to_owned(),
            });
        }
        "ALTER" if cursor.consume_keyword("TABLE") => {
            return Err(Error::NotImplemented {
                feature: "ALTER TABLE".to_owned(),
            });
        }
        "CREATE" | "DROP" | "ALTER" | "INSERT" | "UPDATE" | "MERGE" | "REPLACE" | "TRUNCATE"
        | "COPY" | "SET" | "RESET" | "PREPARE" | "EXECUTE" | "DEALLOCATE" | "BEGIN" | "START"
        | "COMMIT" | "ROLLBACK" | "GRANT" | "REVOKE" | "USE" | "LOAD" | "ATTACH" | "VACUUM"
        | "ANALYZE" | "CALL" | "IMPORT" | "EXPORT" | "LOCK" | "UNLOAD" | "DECLARE" => {
            return Err(not_allowed_error(&first));
        }
        _ => return Ok(None),
    };
    cursor.expect_end()?;
    Ok(Some(command))
}

fn show(sql: String, target: Option<ShowTarget>) -> Command {
    Command::Show { sql, target }
}

fn quote_string(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// A cursor over the tokens of a statement.
struct TokenCursor<'a> {
    tokens: &'a [TokenWithSpan],
    position: usize,
}

impl TokenCursor<'_> {
    fn peek(&self) -> Option<&Token> {
        self.tokens
            .get(self.position)
            .map(|t| &t.token)
            .filter(|t| **t != Token::EOF)
    }

    /// Consumes the next token if it is an unquoted word, and returns it in upper case.
    fn next_word(&mut self) -> Option<String> {
        match self.peek() {
            Some(Token::Word(word)) if word.quote_style.is_none() => {
                let word = word.value.to_ascii_uppercase();
                self.position += 1;
                Some(word)
            }
            _ => None,
        }
    }

    fn peek_keyword(&self, word: &str) -> bool {
        matches!(self.peek(), Some(Token::Word(w)) if w.quote_style.is_none() && w.value.eq_ignore_ascii_case(word))
    }

    fn consume_keyword(&mut self, word: &str) -> bool {
        let matched = self.peek_keyword(word);
        self.position += usize::from(matched);
        matched
    }

    fn consume_token(&mut self, token: &Token) -> bool {
        let matched = self.peek() == Some(token);
        self.position += usize::from(matched);
        matched
    }

    fn expect_keyword(&mut self, word: &str) -> Result<bool> {
        match self.consume_keyword(word) {
            true => Ok(true),
            false => Err(self.expected_error(word)),
        }
    }

    fn expect_token(&mut self, token: &Token) -> Result<()> {
        match self.consume_token(token) {
            true => Ok(()),
            false => Err(self.expected_error(&token.to_string())),
        }
    }

    /// Parses a bare or double-quoted identifier.
    fn parse_identifier(&mut self, expected: &str) -> Result<String> {
        match self.peek() {
            Some(Token::Word(word)) => {
                let name = word.value.clone();
                self.position += 1;
                Ok(name)
            }
            _ => Err(self.expected_error(expected)),
        }
    }

    fn parse_table_name(&mut self) -> Result<TableName> {
        let first = self.parse_identifier("a table name")?;
        match self.consume_token(&Token::Period) {
            true => Ok(TableName {
                database: Some(first),
                table: self.parse_identifier("a table name")?,
            }),
            false => Ok(TableName {
                database: None,
                table: first,
            }),
        }
    }

    fn parse_optional_table(&mut self) -> Result<Option<TableName>> {
        match self.consume_keyword("TABLE") {
            true => self.parse_table_name().map(Some),
            false => Ok(None),
        }
    }

    /// Parses a string or number literal.
    fn parse_literal(&mut self) -> Option<String> {
        let text = match self.peek() {
            Some(Token::SingleQuotedString(text) | Token::Number(text, _)) => text.clone(),
            _ => return None,
        };
        self.position += 1;
        Some(text)
    }

    /// Parses an optional `WITH (routing_tag = 'x', retention = '90d')` clause.
    fn parse_database_options(&mut self) -> Result<(Option<String>, Option<i64>)> {
        let (mut routing_tag, mut retention) = (None, None);
        if !self.consume_keyword("WITH") {
            return Ok((None, None));
        }
        self.expect_token(&Token::LParen)?;
        loop {
            let option = self.parse_identifier("routing_tag or retention")?;
            self.expect_token(&Token::Eq)?;
            match option.to_ascii_lowercase().as_str() {
                "routing_tag" => {
                    routing_tag = Some(
                        self.parse_literal()
                            .ok_or_else(|| self.expected_error("a tag name as a string"))?,
                    )
                }
                "retention" => retention = self.parse_retention()?,
                _ => {
                    self.position -= 2;
                    return Err(self.expected_error("routing_tag or retention"));
                }
            }
            if !self.consume_token(&Token::Comma) {
                break;
            }
        }
        self.expect_token(&Token::RParen)?;
        Ok((routing_tag, retention))
    }

    /// Parses a retention period in nanoseconds. `none`, `NULL` and `'none'` mean unlimited.
    fn parse_retention(&mut self) -> Result<Option<i64>> {
        const EXPECTED: &str = "a duration such as '90d', or none";
        if self.consume_keyword("none") || self.consume_keyword("null") {
            return Ok(None);
        }
        let text = self
            .parse_literal()
            .ok_or_else(|| self.expected_error(EXPECTED))?;
        if matches!(
            text.to_ascii_lowercase().as_str(),
            "none" | "inf" | "infinite"
        ) {
            return Ok(None);
        }
        let duration_ns = crate::functions::time_bucket::parse_duration_nanos(&text);
        self.position -= 1;
        let duration_ns = duration_ns.ok_or_else(|| self.expected_error(EXPECTED))?;
        self.position += 1;
        Ok(Some(duration_ns))
    }

    fn expect_end(&mut self) -> Result<()> {
        while self.consume_token(&Token::SemiColon) {}
        match self.peek() {
            None => Ok(()),
            Some(_) => Err(self.expected_error("the end of the statement")),
        }
    }

    fn expected_error(&self, expected: &str) -> Error {
        let found = self
            .peek()
            .map_or("the end".to_owned(), ToString::to_string);
        let location = self
            .tokens
            .get(self.position)
            .map(|t| t.span.start)
            .or(self.tokens.last().map(|t| t.span.end));
        let position = location.map(|at| SqlPosition {
            line: at.line,
            column: at.column,
        });
        Error::sql_with_position(format!("expected {expected}, found {found}"), position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits;

    const DAY: i64 = 86_400_000_000_000;

    fn parse_sql(sql: &str) -> Result<Option<Command>> {
        parse(&limits::tokenize(sql, 1 << 20)?, "home")
    }

    fn table(database: Option<&str>, table: &str) -> TableName {
        TableName {
            database: database.map(str::to_owned),
            table: table.to_owned(),
        }
    }

    #[test]
    fn keywords_are_case_insensitive_and_names_preserve_case() {
        let create = |if_not_exists, tag: Option<&str>, retention_ns| Command::CreateDatabase {
            name: "Home".to_owned(),
            if_not_exists,
            routing_tag: tag.map(str::to_owned),
            retention_ns,
        };
        for (sql, command) in [
            ("flush", Command::Flush { table: None }),
            (
                "FLUSH TABLE Phone;",
                Command::Flush {
                    table: Some(table(None, "Phone")),
                },
            ),
            (
                "compact table a.\"b c\"",
                Command::Compact {
                    table: Some(table(Some("a"), "b c")),
                },
            ),
            ("CREATE DATABASE Home", create(false, None, None)),
            (
                "create database if not exists \"Home\"",
                create(true, None, None),
            ),
            (
                "CREATE DATABASE Home WITH (routing_tag = 'car', retention='90d')",
                create(false, Some("car"), Some(90 * DAY)),
            ),
            (
                "DROP DATABASE IF EXISTS x",
                Command::DropDatabase {
                    name: "x".to_owned(),
                    if_exists: true,
                },
            ),
            (
                "DROP TABLE x.y",
                Command::DropTable {
                    name: table(Some("x"), "y"),
                    if_exists: false,
                },
            ),
            (
                "ALTER DATABASE x SET retention = '2w'",
                Command::SetRetention {
                    database: "x".to_owned(),
                    retention_ns: Some(14 * DAY),
                },
            ),
            (
                "ALTER DATABASE x SET retention = none",
                Command::SetRetention {
                    database: "x".to_owned(),
                    retention_ns: None,
                },
            ),
            ("-- a remark\nKILL QUERY 7", Command::KillQuery { id: 7 }),
        ] {
            assert_eq!(parse_sql(sql).unwrap(), Some(command), "{sql}");
        }
    }

    #[test]
    fn maintenance_without_a_table_targets_the_token_database() {
        for (sql, database, only_database, expected) in [
            ("FLUSH", DEFAULT_DATABASE, Some("home"), "home"),
            ("COMPACT", DEFAULT_DATABASE, Some("home"), "home"),
            ("FLUSH", DEFAULT_DATABASE, None, DEFAULT_DATABASE),
            ("FLUSH", "other", Some("home"), "other"),
            (
                "FLUSH TABLE t",
                DEFAULT_DATABASE,
                Some("home"),
                DEFAULT_DATABASE,
            ),
            (
                "COMPACT TABLE other.t",
                DEFAULT_DATABASE,
                Some("home"),
                "other",
            ),
        ] {
            let command = parse_sql(sql).unwrap().unwrap();
            assert_eq!(
                command.required_permission(database, only_database),
                (Permission::Write, Some(expected)),
                "{sql} in {database}"
            );
        }
    }

    #[test]
    fn query_management_is_detected_before_parsing() {
        for sql in ["SHOW QUERIES", "show queries;", " kill\nquery 7"] {
            assert!(is_query_management(sql), "{sql}");
        }
        for sql in [
            "",
            "KILL",
            "SHOW TABLES",
            "SELECT * FROM system.queries",
            "QUERY KILL",
        ] {
            assert!(!is_query_management(sql), "{sql}");
        }
    }

    #[test]
    fn queries_are_left_to_datafusion() {
        for sql in [
            "SELECT 1",
            "WITH a AS (SELECT 1) SELECT * FROM a",
            "EXPLAIN SELECT 1",
            "EXPLAIN ANALYZE VERBOSE SELECT 1",
            "EXPLAIN SELECT * FROM flush",
            "VALUES (1)",
            "(SELECT 1)",
            "SHOW ALL",
            "",
            "DESCRIBE x",
        ] {
            assert_eq!(parse_sql(sql).unwrap(), None, "{sql}");
        }
    }

    #[test]
    fn syntax_error_reports_its_position() {
        for (sql, column) in [
            ("FLUSH phone", 7),
            ("CREATE DATABASE", 16),
            ("CREATE DATABASE x WITH (shards = '3')", 25),
            ("ALTER DATABASE x SET retention = 'soon'", 34),
            ("KILL QUERY x", 12),
            ("KILL QUERY 'x'", 12),
            ("DROP DATABASE IF NOT x", 18),
            ("EXPLAIN FLUSH", 9),
            ("explain analyze verbose compact table x", 25),
        ] {
            let error = parse_sql(sql).unwrap_err();
            let position = error.position().unwrap_or_else(|| panic!("{sql}: {error}"));
            assert_eq!(
                (position.line, position.column),
                (1, column),
                "{sql}: {error}"
            );
        }
    }

    #[test]
    fn unimplemented_and_disallowed_statements_fail_differently() {
        for sql in [
            "DELETE FROM t WHERE device_id = 'x'",
            "ERASE DEVICE 'x'",
            "ALTER TABLE t DROP COLUMN c",
        ] {
            assert!(
                matches!(parse_sql(sql), Err(Error::NotImplemented { .. })),
                "{sql}"
            );
        }
        for sql in [
            "COPY t TO '/tmp/x'",
            "CREATE EXTERNAL TABLE t STORED AS CSV LOCATION '/etc/passwd'",
            "CREATE TABLE t AS SELECT 1",
            "CREATE VIEW v AS SELECT 1",
            "INSERT INTO t VALUES (1)",
            "UPDATE t SET x = 1",
            "SET datafusion.execution.batch_size = 1",
            "PREPARE p AS SELECT 1",
            "TRUNCATE TABLE t",
            "DROP VIEW v",
        ] {
            assert!(
                matches!(parse_sql(sql), Err(Error::NotAllowed { .. })),
                "{sql}"
            );
        }
    }

    /// Fuzzes the parser with valid and invalid fragments. Every input must yield a command, a
    /// query or an error.
    #[test]
    fn any_input_is_a_command_a_query_or_an_error() {
        const FRAGMENTS: [&str; 40] = [
            "FLUSH",
            "COMPACT",
            "CREATE",
            "DROP",
            "ALTER",
            "KILL",
            "SHOW",
            "DATABASE",
            "DATABASES",
            "TABLE",
            "TABLES",
            "QUERY",
            "QUERIES",
            "COLUMNS",
            "FROM",
            "IN",
            "IF",
            "NOT",
            "EXISTS",
            "SET",
            "retention",
            "routing_tag",
            "WITH",
            "(",
            ")",
            "=",
            ",",
            ".",
            ";",
            "'90d'",
            "'it''s'",
            "\"a b\"",
            "\"",
            "'",
            "17",
            "99999999999999999999",
            "none",
            "\u{0}ä",
            "/* c",
            "-- c\n",
        ];
        let mut state = 1u64;
        let mut random_below = |n: usize| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % n
        };
        let (mut commands, mut rejected) = (0, 0);
        for _ in 0..50_000 {
            let fragments: Vec<&str> = (0..1 + random_below(9))
                .map(|_| FRAGMENTS[random_below(FRAGMENTS.len())])
                .collect();
            let text = fragments.join([" ", "", "\n"][random_below(3)]);
            let Ok(tokens) = crate::limits::tokenize(&text, 1 << 20) else {
                rejected += 1;
                continue;
            };
            match parse(&tokens, "it's \"mine\"") {
                Ok(Some(Command::Show { sql, .. })) => {
                    assert!(
                        crate::limits::tokenize(&sql, 1 << 20).is_ok(),
                        "{text:?}: {sql}"
                    );
                    commands += 1;
                }
                Ok(Some(_)) => commands += 1,
                Ok(None) => {}
                Err(e) => {
                    assert_eq!(e.kind(), model::ErrorKind::InvalidRequest, "{text:?}");
                    rejected += 1;
                }
            }
        }
        assert!(
            commands > 100 && rejected > 1_000,
            "{commands} commands, {rejected} rejected"
        );
    }
}
