//! `ALTER TABLE`: its syntax, and the resolution of its names to ids.
//!
//! ```text
//! ALTER TABLE [IF EXISTS] [d.]t ADD [COLUMN] [IF NOT EXISTS] c type [, ADD …]
//!                             | DROP [COLUMN] [IF EXISTS] c
//!                             | RENAME [COLUMN] a TO b
//!                             | RENAME TO u
//!                             | ALTER [COLUMN] c [SET DATA] TYPE DOUBLE
//!                             | SET retention = '30d' | none | DEFAULT [PURGE]
//!                             | SET device_tag = 'tag' | none
//! ALTER MATERIALIZED VIEW [IF EXISTS] [d.]v RENAME TO w | SET retention = '5y' | none [PURGE]
//!                                         | LOAD FROM [d.]t [REPLACE]
//! ```

use cluster::Removal;
use datafusion::sql::sqlparser::tokenizer::Token;
use model::schema::TIME_COLUMN;
use model::{ColumnId, ColumnType, TableChange, TableRetention, TableSchema};

use super::cursor::{TableName, TokenCursor};
use super::database::{consume_name, parse_retention_period, parse_tag_name};
use super::table::{parse_added_column, role_of_type};
use super::undo::parse_removal;
use crate::Result;
use crate::commands::columns::{ColumnDef, Role};
use crate::error::{Error, SqlErrorCause};

/// An `ALTER TABLE` or `ALTER MATERIALIZED VIEW` statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AlterTable {
    pub name: TableName,
    pub is_view: bool,
    pub if_exists: bool,
    pub action: Action,
}

/// A column of `ADD COLUMN`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AddedColumn {
    column: ColumnDef,
    if_not_exists: bool,
}

/// New columns, a change of the retention, a load, or a [`TableChange`] whose columns are given by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    AddColumns(Vec<AddedColumn>),
    DropColumn { column: String, if_exists: bool },
    RenameColumn { column: String, to: String },
    Rename { to: String },
    Widen { column: String },
    Retention(Option<TableRetention>, Removal),
    DeviceTag(Option<String>),
    Load(LoadFrom),
}

/// The action `LOAD FROM` of a materialized view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LoadFrom {
    pub archive: TableName,
    pub replaces: bool,
}

/// Parses what follows `ALTER TABLE`, or `ALTER MATERIALIZED VIEW` if `is_view` is set.
pub(super) fn parse(cursor: &mut TokenCursor<'_>, is_view: bool) -> Result<AlterTable> {
    let if_exists = cursor.consume_keywords(&["IF", "EXISTS"]);
    let name = cursor.parse_table_name()?;

    let is_view_action = cursor.peek_keyword("SET")
        || cursor.peek_keyword("LOAD")
        || cursor.clone().consume_keywords(&["RENAME", "TO"]);
    if is_view && !is_view_action {
        return Err(cursor.expected_error("RENAME TO, SET or LOAD FROM"));
    }

    let action = if cursor.peek_keyword("ADD") {
        Action::AddColumns(cursor.parse_list(parse_addition)?)
    } else if cursor.consume_keyword("DROP") {
        cursor.consume_keyword("COLUMN");
        let if_exists = cursor.consume_keywords(&["IF", "EXISTS"]);
        let column = cursor.parse_identifier("a column name")?;
        Action::DropColumn { column, if_exists }
    } else if cursor.consume_keywords(&["RENAME", "TO"]) {
        let to = cursor.parse_identifier("a table name")?;
        Action::Rename { to }
    } else if cursor.consume_keyword("RENAME") {
        cursor.consume_keyword("COLUMN");
        let column = cursor.parse_identifier("a column name")?;
        cursor.expect_keyword("TO")?;
        let to = cursor.parse_identifier("a column name")?;
        Action::RenameColumn { column, to }
    } else if cursor.consume_keyword("ALTER") {
        cursor.consume_keyword("COLUMN");
        let column = cursor.parse_identifier("a column name")?;
        parse_double_type(cursor)?;
        Action::Widen { column }
    } else if cursor.consume_keyword("SET") {
        parse_option(cursor, is_view)?
    } else if is_view && cursor.consume_keyword("LOAD") {
        cursor.expect_keyword("FROM")?;
        Action::Load(LoadFrom {
            archive: cursor.parse_table_name()?,
            replaces: cursor.consume_keyword("REPLACE"),
        })
    } else {
        return Err(cursor.expected_error(
            "ADD COLUMN, DROP COLUMN, RENAME COLUMN, RENAME TO, ALTER COLUMN or SET",
        ));
    };

    Ok(AlterTable {
        name,
        is_view,
        if_exists,
        action,
    })
}

fn parse_addition(cursor: &mut TokenCursor<'_>) -> Result<AddedColumn> {
    cursor.expect_keyword("ADD")?;
    cursor.consume_keyword("COLUMN");
    Ok(AddedColumn {
        if_not_exists: cursor.consume_keywords(&["IF", "NOT", "EXISTS"]),
        column: parse_added_column(cursor)?,
    })
}

fn parse_double_type(cursor: &mut TokenCursor<'_>) -> Result<()> {
    cursor.consume_keywords(&["SET", "DATA"]);
    cursor.expect_keyword("TYPE")?;
    let error = cursor.expected_error("DOUBLE (for another type, rename or drop the column)");
    let words: Vec<String> = std::iter::from_fn(|| cursor.next_word()).collect();
    match role_of_type(&words.join(" ")).and_then(Role::field_type) {
        Some(ColumnType::F64) => Ok(()),
        _ => Err(error),
    }
}

/// Parses what follows `SET`. A view has the device tag of its table.
fn parse_option(cursor: &mut TokenCursor<'_>, is_view: bool) -> Result<Action> {
    let is_parenthesized = cursor.consume_token(&Token::LParen);
    let close = |cursor: &mut TokenCursor<'_>| {
        if is_parenthesized {
            cursor.expect_token(&Token::RParen)?;
        }
        Ok::<_, Error>(())
    };

    if !is_view && consume_name(cursor, "device_tag")? {
        let tag = if cursor.consume_keyword("NONE") {
            None
        } else {
            Some(parse_tag_name(cursor)?)
        };
        close(cursor)?;
        return Ok(Action::DeviceTag(tag));
    }

    if !consume_name(cursor, "retention")? {
        let options = if is_view {
            "retention"
        } else {
            "retention or device_tag"
        };
        return Err(cursor.expected_error(options));
    }
    let retention = if cursor.consume_keyword("DEFAULT") {
        None
    } else {
        Some(TableRetention::from_period(parse_retention_period(cursor)?))
    };
    close(cursor)?;
    Ok(Action::Retention(retention, parse_removal(cursor)))
}

impl Action {
    /// Returns the change to `table`, or `None` for `DROP COLUMN IF EXISTS` of a missing column.
    pub(crate) fn resolve(self, table: &TableSchema) -> Result<Option<TableChange>> {
        Ok(Some(match self {
            Action::DropColumn { column, if_exists } => match column_id(table, &column) {
                Err(error) if if_exists && error.is_not_found() => return Ok(None),
                id => TableChange::DropColumn(id?),
            },
            Action::RenameColumn { column, to } => {
                TableChange::RenameColumn(column_id(table, &column)?, to.into())
            }
            Action::Rename { to } => TableChange::Rename(to.into()),
            Action::Widen { column } => TableChange::Widen(column_id(table, &column)?),
            Action::DeviceTag(tag) => TableChange::SetDeviceTag(tag.map(Into::into)),
            Action::AddColumns(_) | Action::Retention(..) | Action::Load(_) => {
                unreachable!("these are not changes of a schema by name")
            }
        }))
    }
}

/// Returns those of `added` that `table` lacks. The `implied_tags` are tags whatever their type.
pub(crate) fn new_columns(
    table: &TableSchema,
    implied_tags: &[&str],
    added: Vec<AddedColumn>,
) -> Result<Vec<ColumnDef>> {
    let mut columns = Vec::new();
    for AddedColumn {
        column,
        if_not_exists,
    } in added
    {
        let name = column.name;
        let exists = name == TIME_COLUMN || table.column(&name).is_some();
        if exists && if_not_exists {
            continue;
        }
        if exists {
            return Err(Error::sql(format!(
                "column '{name}' of table '{}' already exists: use ADD COLUMN IF NOT EXISTS to \
                 ignore this",
                table.name
            )));
        }

        let role = if implied_tags.contains(&&*name) {
            Role::Tag
        } else {
            column.role
        };
        columns.push(ColumnDef { name, role });
    }
    Ok(columns)
}

fn column_id(table: &TableSchema, name: &str) -> Result<ColumnId> {
    match table.column(name) {
        Some(column) => Ok(column.id),
        None if name == TIME_COLUMN => Err(Error::sql(
            "column 'time' is the timestamp of every row and cannot be altered",
        )),
        None => Err(Error::Sql {
            message: format!(
                "column '{name}' of table '{}' does not exist: list the columns with SHOW COLUMNS",
                table.name
            ),
            position: None,
            cause: SqlErrorCause::ColumnNotFound(name.to_owned()),
        }),
    }
}
