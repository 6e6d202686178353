//! Parser for the statements that alluvium handles itself rather than DataFusion.
//! `commands::run` runs them.
//!
//! ```text
//! FLUSH [TABLE t]                          COMPACT [TABLE t]
//! CREATE DATABASE [IF NOT EXISTS] d [WITH (option = value, …)]
//! DROP DATABASE [IF EXISTS] d [PURGE]      DROP TABLE [IF EXISTS] [d.]t [PURGE]
//! UNDROP object [AS name]                  PURGE DROPPED id
//! ALTER DATABASE d SET option = value, … [PURGE]
//! CREATE TABLE [IF NOT EXISTS] [d.]t (column type, … [, PRIMARY KEY (column, …)]) | AS query
//! CREATE ATTRIBUTE TABLE [IF NOT EXISTS] [d.]t (column type, … [, PRIMARY KEY (column, …)])
//! INSERT INTO [d.]t [AS alias] [(column, …)] query [ON CONFLICT (column, …) DO UPDATE SET …]
//! COPY [d.]t [(column, …)] FROM STDIN
//! ALTER TABLE [IF EXISTS] [d.]t action
//! DELETE FROM [d.]t [WHERE condition]
//! UPDATE [d.]t SET field = constant, … [WHERE condition]
//! ERASE DEVICE 'id' [, …] [ALL CUSTOMERS] [WAIT] [LOCAL]
//! ALTER DATABASE d ALLOW DEVICE 'id' [, …]
//! CREATE [OR REPLACE] VIEW [IF NOT EXISTS] [d.]v [(column, …)] AS query
//! DROP VIEW [IF EXISTS] [d.]v [CASCADE | RESTRICT]
//! CREATE [OR REPLACE] MATERIALIZED VIEW [IF NOT EXISTS] [d.]v [WITH (retention = '5y')] AS query
//! DROP MATERIALIZED VIEW [IF EXISTS] [d.]v [PURGE]
//! ALTER MATERIALIZED VIEW [IF EXISTS] [d.]v action
//! CREATE [OR REPLACE] ALERT [IF NOT EXISTS] a EVERY '30s' [FOR '5m'] [BY (column, …)]
//!     [NOTIFY target] AS query
//! DROP ALERT [IF EXISTS] a
//! CREATE REPLICATION [IF NOT EXISTS] r FROM DATABASE d TO remote [WITH (option = value, …)]
//! ALTER REPLICATION r RESEND FROM 'time'   DROP REPLICATION [IF EXISTS] r
//! KILL QUERY n
//! SHOW DATABASES | TABLES [FROM d] | COLUMNS FROM [d.]t | QUERIES
//! SHOW CREATE TABLE | [MATERIALIZED] VIEW [d.]t
//! ```
//!
//! Any other `SHOW` than `SHOW CREATE` is rewritten into a query on the system tables.

use cluster::{Permission, Removal};
use datafusion::catalog::information_schema::{INFORMATION_SCHEMA, INFORMATION_SCHEMA_TABLES};
use datafusion::sql::sqlparser::tokenizer::TokenWithSpan;
use model::policy::system_table_filter;
use model::schema::DEFAULT_DATABASE;
use model::text::quote_literal;
use model::{Catalog, DatabaseOption};

use super::alert::{CreateAlert, parse_create_alert};
use super::alter_table::{self, AlterTable};
use super::copy::{self, CopySubject, CopyTable};
use super::cursor::{TableName, TokenCursor};
use super::database::{DatabaseSettings, parse_settings};
use super::delete::{self, Delete};
use super::erase::{DeviceId, Erase, parse_allow, parse_erase};
use super::replication::{self, ReplicationStatement};
use super::table::{self, Destination, Insert};
use super::undo::{
    Undrop, UndropTarget, parse_purge, parse_removal, parse_table_removal, parse_undrop,
};
use super::unsupported;
use super::update::{self, Update};
use super::view::{CreatePlainView, CreateView, parse_create_plain_view, parse_create_view};
use crate::Result;
use crate::catalog::is_readable;
use crate::catalog::postgres::PUBLIC;
use crate::commands::columns::TableDefinition;
use crate::error::Error;
use crate::names::{SYSTEM, system_rows};

/// A parsed statement other than a query.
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
        options: Vec<DatabaseOption>,
    },
    CreateTable {
        name: TableName,
        if_not_exists: bool,
        definition: TableDefinition,
    },
    /// `INSERT` or `CREATE TABLE … AS`.
    Insert(Insert),
    /// `COPY … FROM STDIN`.
    Copy(CopyTable),
    DropDatabase {
        name: String,
        if_exists: bool,
        removal: Removal,
    },
    DropTable {
        name: TableName,
        if_exists: bool,
        removal: Removal,
    },
    AlterDatabase {
        database: String,
        device_tag: Option<String>,
        /// The new retention, if it changes. `Some(None)` is unlimited.
        retention_ns: Option<Option<i64>>,
        options: Vec<DatabaseOption>,
        removal: Removal,
    },
    Undrop(Undrop),
    PurgeDropped {
        id: u64,
    },
    AlterTable(AlterTable),
    Delete(Delete),
    Update(Update),
    Erase(Erase),
    AllowDevices {
        database: String,
        devices: Vec<DeviceId>,
    },
    CreateView(CreateView),
    DropView {
        name: TableName,
        if_exists: bool,
        removal: Removal,
    },
    CreatePlainView(CreatePlainView),
    DropPlainView {
        name: TableName,
        if_exists: bool,
        /// Whether it has `CASCADE` or `RESTRICT`, which are equal if no other view reads it.
        checks_readers: bool,
    },
    ShowCreate {
        name: TableName,
    },
    CreateAlert(CreateAlert),
    DropAlert {
        name: String,
        if_exists: bool,
    },
    Replication(ReplicationStatement),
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
            SYSTEM => system_rows(table).is_some(),
            INFORMATION_SCHEMA => INFORMATION_SCHEMA_TABLES.contains(&table),
            _ => catalog.database(database).is_some_and(|database| {
                database.tables.contains_key(table) || database.plain_views.contains_key(table)
            }),
        };
        if let Some(table) = table
            && !has_table(table)
        {
            return Err(Error::table_not_found(database, table));
        }
        if is_readable(catalog, database) {
            Ok(())
        } else {
            Err(Error::DatabaseNotFound {
                name: database.clone(),
            })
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
            Command::CreateTable { name, .. } => (Permission::Write, Some(database_of(name))),
            Command::Insert(insert) => (Permission::Write, Some(database_of(&insert.table))),
            Command::Copy(copy) => (Permission::Write, Some(database_of(&copy.name))),
            Command::DropDatabase { name, .. } => (Permission::Admin, Some(name)),
            Command::DropTable { name, .. } => (Permission::Admin, Some(database_of(name))),
            Command::AlterDatabase { database, .. } | Command::AllowDevices { database, .. } => {
                (Permission::Admin, Some(database))
            }
            Command::AlterTable(alter) => (Permission::Admin, Some(database_of(&alter.name))),
            Command::Delete(Delete { table, .. }) | Command::Update(Update { table, .. }) => {
                (Permission::Admin, Some(database_of(table)))
            }
            Command::Erase(_) | Command::CreateAlert(_) | Command::DropAlert { .. } => {
                (Permission::Admin, Some(database))
            }
            Command::ShowCreate { name } => (Permission::Read, Some(database_of(name))),
            Command::CreateView(CreateView { name, .. })
            | Command::CreatePlainView(CreatePlainView { name, .. })
            | Command::DropPlainView { name, .. }
            | Command::DropView { name, .. } => (Permission::Admin, Some(database_of(name))),
            Command::Undrop(undrop) => match &undrop.target {
                UndropTarget::Database(name) => (Permission::Admin, Some(name)),
                UndropTarget::Table(_, name) => (Permission::Admin, Some(database_of(name))),
                // The lookup of the id is limited to that database.
                UndropTarget::Id(_) => (Permission::Admin, only_database),
            },
            Command::PurgeDropped { .. } => (Permission::Admin, only_database),
            Command::Replication(_) | Command::KillQuery { .. } => (Permission::Admin, None),
            Command::Show { .. } => (Permission::Read, Some(database)),
        }
    }

    /// Returns the table that the command creates or writes to with the permission `write`.
    pub(crate) fn written_table(&self) -> Option<&TableName> {
        match self {
            Command::CreateTable { name, .. } => Some(name),
            Command::Insert(insert) => Some(&insert.table),
            Command::Copy(copy) => Some(&copy.name),
            _ => None,
        }
    }

    /// Returns the object under which the audit log lists the command, if it does.
    pub(crate) fn audited_object(&self, database: &str) -> Option<String> {
        let table = match self {
            Command::Flush { .. }
            | Command::Compact { .. }
            | Command::Insert(Insert {
                destination: Destination::Existing { .. },
                ..
            })
            | Command::Copy(_)
            | Command::KillQuery { .. }
            | Command::ShowCreate { .. }
            | Command::Show { .. } => return None,
            Command::CreateDatabase { name, .. }
            | Command::DropDatabase { name, .. }
            | Command::AllowDevices { database: name, .. }
            | Command::AlterDatabase { database: name, .. } => return Some(name.clone()),
            Command::Erase(_) => return Some(database.to_owned()),
            Command::CreateAlert(CreateAlert { name, .. }) | Command::DropAlert { name, .. } => {
                return Some(format!("{database}.{name}"));
            }
            Command::Replication(statement) => return Some(statement.replication().to_owned()),
            Command::PurgeDropped { id } => return Some(id.to_string()),
            Command::Undrop(undrop) => match &undrop.target {
                UndropTarget::Id(id) => return Some(id.to_string()),
                UndropTarget::Database(name) => return Some(name.clone()),
                UndropTarget::Table(_, name) => name,
            },
            Command::CreateTable { name, .. }
            | Command::DropTable { name, .. }
            | Command::AlterTable(AlterTable { name, .. })
            | Command::CreateView(CreateView { name, .. })
            | Command::CreatePlainView(CreatePlainView { name, .. })
            | Command::DropPlainView { name, .. }
            | Command::DropView { name, .. } => name,
            Command::Insert(Insert { table, .. })
            | Command::Delete(Delete { table, .. })
            | Command::Update(Update { table, .. }) => table,
        };
        let database = table.database.as_deref().unwrap_or(database);
        Some(format!("{database}.{}", table.table))
    }

    /// Returns the command's leading keywords, for error messages.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Command::Flush { .. } => "FLUSH",
            Command::Compact { .. } => "COMPACT",
            Command::CreateDatabase { .. } => "CREATE DATABASE",
            Command::Insert(Insert {
                destination: Destination::Existing { .. },
                ..
            }) => "INSERT",
            Command::CreateTable { .. } | Command::Insert(_) => "CREATE TABLE",
            Command::Copy(_) => "COPY",
            Command::DropDatabase { .. } => "DROP DATABASE",
            Command::DropTable { .. } => "DROP TABLE",
            Command::AlterDatabase { .. } => "ALTER DATABASE",
            Command::Undrop(_) => "UNDROP",
            Command::PurgeDropped { .. } => "PURGE DROPPED",
            Command::AlterTable(AlterTable { is_view: true, .. }) => "ALTER MATERIALIZED VIEW",
            Command::AlterTable(_) => "ALTER TABLE",
            Command::Delete(_) => "DELETE",
            Command::Update(_) => "UPDATE",
            Command::Erase(_) => "ERASE DEVICE",
            Command::AllowDevices { .. } => "ALLOW DEVICE",
            Command::CreateView(_) => "CREATE MATERIALIZED VIEW",
            Command::DropView { .. } => "DROP MATERIALIZED VIEW",
            Command::CreateAlert(_) => "CREATE ALERT",
            Command::DropAlert { .. } => "DROP ALERT",
            Command::Replication(statement) => statement.keywords(),
            Command::KillQuery { .. } => "KILL QUERY",
            Command::CreatePlainView(_) => "CREATE VIEW",
            Command::DropPlainView { .. } => "DROP VIEW",
            Command::Show { .. } | Command::ShowCreate { .. } => "SHOW",
        }
    }
}

/// Parses `tokens` as a command. Returns `None` if the statement is for DataFusion. A table name may
/// be qualified with `database_alias` in place of the request's `database`.
pub(crate) fn parse(
    tokens: &[TokenWithSpan],
    database: &str,
    database_alias: Option<&str>,
) -> Result<Option<Command>> {
    let mut cursor = TokenCursor {
        tokens,
        position: 0,
        database_alias,
        catalog_alias: (database_alias == Some(PUBLIC)).then_some(database),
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
        verb @ ("CREATE" | "ALTER" | "DROP") if cursor.consume_keyword("REPLICATION") => {
            Command::Replication(replication::parse(&mut cursor, verb)?)
        }
        "CREATE" if cursor.consume_keyword("DATABASE") => {
            let if_not_exists = cursor.parse_if_not_exists()?;
            let name = cursor.parse_identifier("a database name")?;
            let settings = if cursor.consume_keyword("WITH") {
                parse_settings(&mut cursor, true)?
            } else {
                DatabaseSettings::default()
            };
            Command::CreateDatabase {
                name,
                if_not_exists,
                routing_tag: settings.device_tag,
                retention_ns: settings.retention_ns.flatten(),
                options: settings.options,
            }
        }
        "CREATE" if cursor.consume_keyword("TABLE") => {
            let if_not_exists = cursor.parse_if_not_exists()?;
            let name = cursor.parse_table_name()?;
            if cursor.consume_keyword("AS") {
                let destination = Destination::New { if_not_exists };
                Command::Insert(table::parse_query(&mut cursor, name, destination)?)
            } else {
                Command::CreateTable {
                    name,
                    if_not_exists,
                    definition: table::parse_definition(&mut cursor, false)?,
                }
            }
        }
        "CREATE" if cursor.consume_keywords(&["ATTRIBUTE", "TABLE"]) => Command::CreateTable {
            if_not_exists: cursor.parse_if_not_exists()?,
            name: cursor.parse_table_name()?,
            definition: table::parse_definition(&mut cursor, true)?,
        },
        "DROP" | "ALTER" if cursor.peek_keyword("ATTRIBUTE") => {
            return Err(cursor.expected_error("TABLE, which also covers attribute tables"));
        }
        "INSERT" => Command::Insert(table::parse_insert(&mut cursor)?),
        "DROP" if cursor.consume_keyword("DATABASE") => {
            let if_exists = cursor.consume_keyword("IF") && cursor.expect_keyword("EXISTS")?;
            Command::DropDatabase {
                name: cursor.parse_identifier("a database name")?,
                if_exists,
                removal: parse_removal(&mut cursor),
            }
        }
        "DROP" if cursor.consume_keyword("TABLE") => {
            let if_exists = cursor.consume_keyword("IF") && cursor.expect_keyword("EXISTS")?;
            Command::DropTable {
                name: cursor.parse_table_name()?,
                if_exists,
                removal: parse_table_removal(&mut cursor)?,
            }
        }
        "ALTER" if cursor.consume_keyword("DATABASE") => {
            let database = cursor.parse_identifier("a database name")?;
            if cursor.consume_keyword("ALLOW") {
                let devices = parse_allow(&mut cursor)?;
                return Ok(Some(Command::AllowDevices { database, devices }));
            }
            if !cursor.consume_keyword("WITH") {
                cursor.expect_keyword("SET")?;
            }
            let settings = parse_settings(&mut cursor, false)?;
            Command::AlterDatabase {
                database,
                device_tag: settings.device_tag,
                retention_ns: settings.retention_ns,
                removal: match settings.retention_ns {
                    Some(_) => parse_removal(&mut cursor),
                    None => Removal::AfterUndoWindow,
                },
                options: settings.options,
            }
        }
        "CREATE" if cursor.consume_keyword("MATERIALIZED") => {
            Command::CreateView(parse_create_view(&mut cursor, false)?)
        }
        "CREATE" if cursor.consume_keywords(&["OR", "REPLACE", "MATERIALIZED"]) => {
            Command::CreateView(parse_create_view(&mut cursor, true)?)
        }
        "DROP" if cursor.consume_keyword("MATERIALIZED") => {
            cursor.expect_keyword("VIEW")?;
            let if_exists = cursor.consume_keyword("IF") && cursor.expect_keyword("EXISTS")?;
            Command::DropView {
                name: cursor.parse_table_name()?,
                if_exists,
                removal: parse_table_removal(&mut cursor)?,
            }
        }
        "CREATE" if cursor.consume_keyword("ALERT") => {
            Command::CreateAlert(parse_create_alert(&mut cursor, false)?)
        }
        "CREATE" if cursor.consume_keywords(&["OR", "REPLACE", "ALERT"]) => {
            Command::CreateAlert(parse_create_alert(&mut cursor, true)?)
        }
        "ALTER" if cursor.peek_keyword("ALERT") => {
            return Err(Error::NotAllowed {
                statement: "ALTER ALERT".to_owned(),
                hint: "use CREATE OR REPLACE ALERT, which keeps its state".to_owned(),
            });
        }
        "DROP" if cursor.consume_keyword("ALERT") => Command::DropAlert {
            if_exists: cursor.consume_keywords(&["IF", "EXISTS"]),
            name: cursor.parse_identifier("an alert name")?,
        },
        "CREATE" if cursor.consume_keyword("VIEW") => {
            Command::CreatePlainView(parse_create_plain_view(&mut cursor, false)?)
        }
        "CREATE" if cursor.consume_keywords(&["OR", "REPLACE", "VIEW"]) => {
            Command::CreatePlainView(parse_create_plain_view(&mut cursor, true)?)
        }
        "DROP" if cursor.consume_keyword("VIEW") => Command::DropPlainView {
            if_exists: cursor.consume_keywords(&["IF", "EXISTS"]),
            name: cursor.parse_table_name()?,
            checks_readers: cursor.consume_keyword("CASCADE") || cursor.consume_keyword("RESTRICT"),
        },
        "SHOW" if cursor.consume_keyword("CREATE") => {
            let kinds: [&[&str]; 4] = [
                &["TABLE"],
                &["ATTRIBUTE", "TABLE"],
                &["VIEW"],
                &["MATERIALIZED", "VIEW"],
            ];
            if !kinds.iter().any(|kind| cursor.consume_keywords(kind)) {
                return Err(cursor.expected_error("TABLE, VIEW or MATERIALIZED VIEW"));
            }
            Command::ShowCreate {
                name: cursor.parse_table_name()?,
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
        // DataFusion's statement omits every function that accepts arguments of any type.
        "SHOW" if cursor.consume_keyword("FUNCTIONS") => {
            let mut pattern = Some("%".to_owned());
            if cursor.consume_keyword("LIKE") {
                pattern = cursor.parse_literal();
            }
            let pattern = pattern.ok_or_else(|| cursor.expected_error("a quoted pattern"))?;
            // The names with a period or a space are internal.
            let sql = format!(
                "SELECT DISTINCT routine_name AS function_name, function_type, description, \
                 syntax_example FROM information_schema.routines WHERE routine_name LIKE {} AND \
                 routine_name !~ '[. ]' ORDER BY 1, 2",
                quote_literal(&pattern)
            );
            show(sql, None)
        }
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
                    "SELECT \"table\" FROM system.tables WHERE {0} UNION ALL SELECT name FROM \
                     system.views WHERE {0} ORDER BY 1",
                    system_table_filter(&target_database)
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
            let table = quote_literal(&name.table);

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
                    "SELECT \"column\", kind, type FROM system.columns WHERE {} AND \
                     \"table\" = {table} ORDER BY position",
                    system_table_filter(&target_database)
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
            return match [
                "FLUSH", "COMPACT", "DELETE", "UPDATE", "ERASE", "KILL", "INSERT",
            ]
            .into_iter()
            .find(|command| cursor.peek_keyword(command))
            {
                Some(command) => {
                    Err(cursor.expected_error(&format!("a query ({command} has no plan)")))
                }
                None => Ok(None),
            };
        }
        "DELETE" => Command::Delete(delete::parse(&mut cursor)?),
        "UPDATE" => Command::Update(update::parse(&mut cursor)?),
        "ERASE" => Command::Erase(parse_erase(&mut cursor)?),
        "ALTER" if cursor.consume_keyword("TABLE") => {
            Command::AlterTable(alter_table::parse(&mut cursor, false)?)
        }
        "ALTER" if cursor.consume_keywords(&["MATERIALIZED", "VIEW"]) => {
            Command::AlterTable(alter_table::parse(&mut cursor, true)?)
        }
        "UNDROP" => Command::Undrop(parse_undrop(&mut cursor)?),
        "PURGE" => Command::PurgeDropped {
            id: parse_purge(&mut cursor)?,
        },
        "TRUNCATE" => {
            return Err(Error::NotAllowed {
                statement: "TRUNCATE".to_owned(),
                hint: "remove all rows with DELETE FROM table".to_owned(),
            });
        }
        "COPY" => {
            let copy = copy::parse_copy(&mut cursor)?;
            match copy.subject {
                CopySubject::Table(table) if copy.is_input => Command::Copy(table),
                _ => return Err(copy::wrong_protocol_error()),
            }
        }
        _ => return unsupported::rejection(&cursor).map_or(Ok(None), Err),
    };

    cursor.expect_end()?;
    Ok(Some(command))
}

fn show(sql: String, target: Option<ShowTarget>) -> Command {
    Command::Show { sql, target }
}

#[cfg(test)]
mod tests {
    use model::time::DAY;

    use super::*;
    use sql::limits;

    fn parse_sql(sql: &str) -> Result<Option<Command>> {
        parse(&limits::tokenize(sql, 1 << 20)?, "home", Some("public"))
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
            options: Vec::new(),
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
                    removal: Removal::AfterUndoWindow,
                    name: "x".to_owned(),
                    if_exists: true,
                },
            ),
            (
                "DROP TABLE x.y",
                Command::DropTable {
                    removal: Removal::AfterUndoWindow,
                    name: table(Some("x"), "y"),
                    if_exists: false,
                },
            ),
            (
                "ALTER DATABASE x SET retention = '2w'",
                Command::AlterDatabase {
                    removal: Removal::AfterUndoWindow,
                    database: "x".to_owned(),
                    device_tag: None,
                    retention_ns: Some(Some(14 * DAY)),
                    options: Vec::new(),
                },
            ),
            (
                "ALTER DATABASE x SET (retention = none, strict_schema = TRUE, future_limit = '1d')",
                Command::AlterDatabase {
                    removal: Removal::AfterUndoWindow,
                    database: "x".to_owned(),
                    device_tag: None,
                    retention_ns: Some(None),
                    options: vec![
                        DatabaseOption::StrictSchema(true),
                        DatabaseOption::FutureLimit(Some(DAY)),
                    ],
                },
            ),
            ("-- a remark\nKILL QUERY 7", Command::KillQuery { id: 7 }),
        ] {
            assert_eq!(parse_sql(sql).unwrap(), Some(command), "{sql}");
        }
    }

    #[test]
    fn query_of_an_insert_keeps_its_position() {
        for (sql, query, is_values) in [
            (
                "INSERT INTO public.ä\n(a) VALUES (1)",
                "\n    VALUES (1)",
                true,
            ),
            ("INSERT INTO ä (SELECT 1)", " (SELECT 1)", false),
            (
                "CREATE TABLE ä AS VALUES ((SELECT 1))",
                " VALUES ((SELECT 1))",
                false,
            ),
        ] {
            let Some(Command::Insert(insert)) = parse_sql(sql).unwrap() else {
                panic!("{sql}");
            };
            assert_eq!(
                (&insert.table, insert.is_values),
                (&table(None, "ä"), is_values)
            );
            let text = insert.query_text(sql);
            assert_eq!(text.chars().count(), sql.chars().count());
            assert_eq!(text.strip_suffix(query).map(str::trim), Some(""), "{sql}");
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
            ("ALTER DATABASE x SET routing_tag = 'a'", 22),
            ("CREATE TABLE t (time TIMESTAMP, v DOUBLE NOT NULL)", 35),
            ("INSERT INTO t (a) COPY t TO 'x'", 19),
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
    fn delete_becomes_a_query_with_the_same_positions() {
        for (sql, query) in [
            ("DELETE FROM t;", "SELECT*FROM t;"),
            (
                "delete\nfrom t AS a where x",
                "SELECT*      \nfrom t AS a where x",
            ),
        ] {
            let Some(Command::Delete(delete)) = parse_sql(sql).unwrap() else {
                panic!("{sql}");
            };
            assert_eq!(delete.query_text(sql), query);
        }
        for sql in ["DELETE t", "DELETE FROM t oops", "DELETE FROM t, u WHERE x"] {
            assert!(matches!(parse_sql(sql), Err(Error::Sql { .. })), "{sql}");
        }
    }

    #[test]
    fn final_purge_is_a_keyword_unless_an_operator_needs_it() {
        for (sql, query) in [
            ("DELETE FROM t PURGE;", Some("SELECT*FROM t ")),
            (
                "DELETE FROM t WHERE a = 'ä' purge",
                Some("SELECT*FROM t WHERE a = 'ä' "),
            ),
            (
                "UPDATE t SET a = purge PURGE",
                Some(r#"SELECT(purge)FROM "t" "#),
            ),
            ("DELETE FROM purge", None),
            ("DELETE FROM t WHERE a AND NOT purge", None),
            ("DELETE FROM t WHERE a < t.purge", None),
            ("UPDATE t SET a = purge", None),
        ] {
            let (removal, text) = match parse_sql(sql).unwrap() {
                Some(Command::Delete(delete)) => (delete.removal(), delete.query_text(sql)),
                Some(Command::Update(update)) => (update.removal(), update.query_text(sql)),
                _ => panic!("{sql}"),
            };
            let purges = removal == cluster::Removal::Immediate;
            assert_eq!(purges.then_some(text.as_str()), query, "{sql}");
        }
    }

    #[test]
    fn update_becomes_a_query_of_its_values() {
        for (sql, query) in [
            ("UPDATE t SET a = 'ä,';", r#"SELECT('ä,')FROM "t" "#),
            (
                "UPDATE d.t x SET x.a = f(1, 2),\nb=NULL where x.c",
                "SELECT(f(1, 2)),(NULL)FROM \"d\".\"t\" \"x\"\n       where x.c",
            ),
        ] {
            let Some(Command::Update(update)) = parse_sql(sql).unwrap() else {
                panic!("{sql}");
            };
            assert_eq!(update.query_text(sql), query);
        }
        for sql in [
            "UPDATE t",
            "UPDATE t SET a = ",
            "UPDATE t SET a = 1) OR (1",
            "UPDATE t SET a = 1 LIMIT 1",
        ] {
            assert!(matches!(parse_sql(sql), Err(Error::Sql { .. })), "{sql}");
        }
    }

    #[test]
    fn other_changes_are_not_allowed() {
        for sql in [
            "COPY t TO '/tmp/x'",
            "CREATE EXTERNAL TABLE t STORED AS CSV LOCATION '/etc/passwd'",
            "CREATE TEMPORARY VIEW v AS SELECT 1",
            "UPDATE t SET x = u.x FROM u",
            "SET datafusion.execution.batch_size = 1",
            "PREPARE p AS SELECT 1",
            "TRUNCATE TABLE t",
            "ALTER VIEW v RENAME TO w",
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
        const FRAGMENTS: [&str; 46] = [
            "INSERT INTO t",
            "CREATE TABLE t",
            "AS",
            "VALUES",
            "TAG",
            "strict_schema",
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

        let mut commands = 0;
        let mut rejected = 0;
        for _ in 0..50_000 {
            let fragments: Vec<&str> = (0..1 + random_below(9))
                .map(|_| FRAGMENTS[random_below(FRAGMENTS.len())])
                .collect();
            let text = fragments.join([" ", "", "\n"][random_below(3)]);
            let Ok(tokens) = sql::limits::tokenize(&text, 1 << 20) else {
                rejected += 1;
                continue;
            };

            match parse(&tokens, "it's \"mine\"", None) {
                Ok(Some(Command::Show { sql, .. })) => {
                    assert!(
                        sql::limits::tokenize(&sql, 1 << 20).is_ok(),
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
