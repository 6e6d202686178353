//! The protection of the attribute tables that assign devices to scopes (docs/design/reasons.md#access).
//!
//! While a token names such a table, it has one row for each device and keeps the scope's column.
//! That column also gets a [since column](model::since_column), which outlasts the token.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::schema::{NewColumn, SchemaError, sql_name};
use model::since_column::since_name;
use model::text::shell_word;
use model::{DatabaseId, DatabaseSchema, TableId, TableSchema};

use super::ClusterState;
use crate::ClusterVersion;
use crate::auth::{Scope, Token, can_assign_devices};

impl ClusterState {
    /// Returns the tokens of `database` whose scopes name an attribute table, with those scopes.
    fn table_scopes(&self, database: DatabaseId) -> impl Iterator<Item = (&Arc<Token>, &Scope)> {
        self.tokens.values().filter_map(move |token| {
            let scope = token.scope.as_deref().filter(|s| s.table().is_some())?;
            let own = self.catalog.database(token.database.as_ref()?)?;
            (own.id == database).then_some((token, scope))
        })
    }

    /// Returns a token whose scope names the table `name` of `database`. The table may be missing.
    pub(crate) fn token_naming(&self, database: DatabaseId, name: &str) -> Option<&Arc<Token>> {
        let names_table = |scope: &Scope| scope.table().is_some_and(|table| **table == *name);
        let mut scopes = self.table_scopes(database);
        scopes.find_map(|(token, scope)| names_table(scope).then_some(token))
    }

    /// Adds the since column of each field that a scope names. The token, the table and the field can
    /// appear in any order, and by many commands, so this follows every command.
    pub(crate) fn add_since_columns(&mut self) {
        if self.version < ClusterVersion::DEFAULTS {
            return;
        }
        let missing = self.tokens.values().filter_map(|token| {
            let scope = token.scope.as_deref().filter(|s| s.table().is_some())?;
            let database = self.catalog.database(token.database.as_ref()?)?;
            let (table, column) = scope.assignments(database)?;
            let is_missing = table.lacks_since_column(column);
            is_missing.then(|| ((table.id, column.id), database.routing_tag.clone()))
        });
        let missing = BTreeMap::from_iter(missing);
        for ((table, column), routing_tag) in missing {
            self.update_table(table, |table| table.add_since_column(column, &routing_tag));
        }
    }

    /// Refuses a new token whose scope names a field, if another column has the name of its since
    /// column.
    pub(super) fn check_since_name(&self, token: &Token) -> Result<(), SchemaError> {
        let database = token.database.as_ref();
        let database = database.and_then(|name| self.catalog.database(name));
        let Some((table, column)) = database
            .zip(token.scope.as_deref())
            .and_then(|(database, scope)| scope.assignments(database))
            .filter(|_| self.version >= ClusterVersion::DEFAULTS)
        else {
            return Ok(());
        };

        let name = since_name(&column.name);
        if !table.lacks_since_column(column) || table.can_be_since_column(&name) {
            return Ok(());
        }

        let target = sql_name(&table.name);
        let since = sql_name(&name);
        let old = sql_name(&format!("{name}_old"));
        let rename = format!("ALTER TABLE {target} RENAME COLUMN {since} TO {old}");
        let columns = table.tags().into_iter().chain(table.fields());
        let others = columns.filter(|column| *column.name != *name);
        let others = Vec::from_iter(others.map(|column| sql_name(&column.name))).join(", ");
        Err(SchemaError::UsedForAccess {
            action: format!("assign the devices of token '{}'", token.name),
            reason: format!(
                "the time of a resale needs the TIMESTAMP column '{name}', and that name is taken; \
                 if that column has such times, as in an imported copy, a buyer would see the \
                 device's past without them, so keep them with {rename}; ALTER TABLE {target} ADD \
                 COLUMN {since} TIMESTAMP; INSERT INTO {target} ({others}, {old}, {since}) SELECT \
                 {others}, {old}, {old}::TIMESTAMP AS {since} FROM {target}; otherwise, first run \
                 {rename}"
            ),
        })
    }

    /// Refuses a new token whose scope names an object that cannot assign devices.
    pub(super) fn check_scope_table(&self, token: &Token) -> Result<(), SchemaError> {
        let Some((name, database)) = token
            .scope
            .as_ref()
            .and_then(|scope| scope.table().zip(token.database.as_ref()))
            .and_then(|(name, database)| Some((name, self.catalog.database(database)?)))
        else {
            return Ok(());
        };

        let table = database.tables.get(name);
        if !database.has_name(name) || table.is_some_and(|table| can_assign_devices(table)) {
            return Ok(());
        }
        Err(SchemaError::UsedForAccess {
            action: format!("assign the devices of token '{}' by '{name}'", token.name),
            reason: format!(
                "it must be an attribute table whose only tag is its device tag; create one as in \
                 CREATE ATTRIBUTE TABLE assignments ({} TAG, assigned_to TEXT)",
                sql_name(database.device_tag())
            ),
        })
    }

    /// Refuses to add `columns` to the table `name`, or to create it, if a scope names it and it
    /// could then not assign devices.
    pub(super) fn check_scopes_allow_columns(
        &self,
        database: &DatabaseSchema,
        name: &Arc<str>,
        columns: &[NewColumn],
        is_attribute_table: bool,
    ) -> Result<(), SchemaError> {
        if self.token_naming(database.id, name).is_none() {
            return Ok(());
        }
        let mut table = match database.tables.get(name) {
            Some(table) if !can_assign_devices(table) => return Ok(()),
            Some(table) => TableSchema::clone(table),
            None => database.new_table(TableId(0), name, columns),
        };

        table.is_attribute_table |= is_attribute_table;
        for column in columns.iter().filter(|column| column.field.is_none()) {
            table.add(column, &database.routing_tag, usize::MAX)?;
        }
        self.check_can_assign(database.id, &table)
    }

    /// Refuses to give the name that a scope has to `table`, unless it can assign devices.
    fn check_can_assign(
        &self,
        database: DatabaseId,
        table: &TableSchema,
    ) -> Result<(), SchemaError> {
        let token = self.token_naming(database, &table.name);
        let Some(token) = token.filter(|_| !can_assign_devices(table)) else {
            return Ok(());
        };
        Err(SchemaError::UsedForAccess {
            action: format!("define table '{}' like this", table.name),
            reason: format!(
                "it assigns the devices of token '{}', so it must be an attribute table whose only \
                 tag is its device tag; use CREATE ATTRIBUTE TABLE, and make other columns fields",
                token.name
            ),
        })
    }

    /// Refuses to turn `old` into `new`, or to drop it, if a scope would lose its table or column.
    pub(super) fn check_assignments_allow(
        &self,
        database: DatabaseId,
        old: &TableSchema,
        new: Option<&TableSchema>,
    ) -> Result<(), SchemaError> {
        let keeps = |scope: &Scope, new: &TableSchema| {
            let column_in = |table: &TableSchema| table.column(scope.tag()).map(|column| column.id);
            new.name == old.name
                && new.device_tag == old.device_tag
                && column_in(old).is_none_or(|id| column_in(new) == Some(id))
        };
        let broken = self.table_scopes(database).find(|(_, scope)| {
            scope.table() == Some(&old.name)
                && can_assign_devices(old)
                && !new.is_some_and(|new| keeps(scope, new))
        });

        if let Some((token, scope)) = broken {
            let since = old
                .column(scope.tag())
                .and_then(|column| old.since_of(column.id));
            let lost = since.filter(|&id| new.is_none_or(|new| new.column_by_id(id).is_none()));
            let loss = lost.map_or("", |_| {
                ", and the times of resales would be lost, which hide a device's past from its buyer"
            });
            return Err(SchemaError::UsedForAccess {
                action: format!("{} table '{}'", new.map_or("drop", |_| "alter"), old.name),
                reason: format!(
                    "its column '{}' assigns the devices of token '{}'{loss}; first run alluvium \
                     token revoke {}",
                    scope.tag(),
                    token.name,
                    shell_word(&token.name)
                ),
            });
        }
        match new {
            Some(new) if new.name != old.name => self.check_can_assign(database, new),
            _ => Ok(()),
        }
    }
}
