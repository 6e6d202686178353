//! Schema commands (databases, tables and columns) and schema size accounting.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::catalog::TableIndex;
use model::policy::{FIRST_POLICY, split_policy};
use model::schema::{
    Alteration, ColumnChange, MAX_SCHEMA_BYTES, MAX_TABLES_PER_DATABASE, NewColumn, SchemaError,
    TIME_COLUMN, validate_database_name, validate_name,
};
use model::{
    Catalog, DatabaseId, DatabaseOption, DatabaseSchema, DeclaredType, TableId, TableSchema,
};

use super::ClusterState;
use crate::state::command::{Command, CommandResult, OVERHEAD_BYTES, view_size};

impl ClusterState {
    /// Returns whether the schema size limit has been reached, so that no tables or columns can be
    /// added.
    pub(crate) fn has_full_schema(&self) -> bool {
        self.schema_bytes >= MAX_SCHEMA_BYTES
    }

    pub(super) fn create_database(
        &mut self,
        name: &Arc<str>,
        routing_tag: Option<&Arc<str>>,
        retention_ns: Option<i64>,
    ) -> CommandResult {
        if let Some(existing) = self.catalog.database(name) {
            let is_identical = routing_tag
                .is_none_or(|requested| *requested == existing.routing_tag)
                && retention_ns.is_none_or(|requested| Some(requested) == existing.retention_ns);
            return if is_identical {
                CommandResult::Done
            } else {
                CommandResult::DatabaseExists {
                    routing_tag: existing.routing_tag.clone(),
                }
            };
        }

        if self.restore_of(name).is_some() {
            return CommandResult::Restoring;
        }

        let mut schema = self.catalog.draft_database(name);
        if let Some(routing_tag) = routing_tag {
            schema.routing_tag = routing_tag.clone();
        }
        // A database that is created for `D/P` starts with its first policy, like any other.
        let needs_first_policy = &**schema.policy_name() != FIRST_POLICY
            && self.catalog.database(schema.base_name()).is_none();
        let checked = validate_database_name(name)
            .and_then(|()| check_device_tag_name(&schema.routing_tag))
            .and_then(|()| self.check_room_for(1 + usize::from(needs_first_policy)));
        if let Err(error) = checked {
            return CommandResult::Schema(error);
        }

        if needs_first_policy {
            let first = DatabaseSchema::empty(schema.id, schema.base_name(), &schema.routing_tag);
            self.add_policy(first);
        }
        schema.retention_ns = retention_ns;
        self.add_policy(schema);
        CommandResult::Done
    }

    pub(super) fn add_columns(
        &mut self,
        database: &Arc<str>,
        tables: &[(Arc<str>, Vec<NewColumn>)],
        column_limit: usize,
    ) -> CommandResult {
        self.add_to_tables(database, tables, column_limit, false)
    }

    /// Adds the missing tables and columns. `is_attribute_table` is whether the caller turns a new
    /// table into one.
    fn add_to_tables(
        &mut self,
        database: &Arc<str>,
        tables: &[(Arc<str>, Vec<NewColumn>)],
        column_limit: usize,
        is_attribute_table: bool,
    ) -> CommandResult {
        let Some(current) = self.catalog.database(database) else {
            return CommandResult::DatabaseNotFound;
        };
        if missing_columns(current, tables).is_empty() {
            return CommandResult::ColumnsAdded {
                rejected: Vec::new(),
            };
        }

        let routing_tag = current.routing_tag.clone();
        let mut rejected = Vec::new();
        let allowed = tables.iter().filter(|(name, columns)| {
            let checked =
                self.check_scopes_allow_columns(current, name, columns, is_attribute_table);
            checked.map_err(|error| rejected.push(error)).is_ok()
        });
        let tables = Vec::from_iter(allowed);
        let mut next_table = self.next_table;
        let mut schema_bytes = self.schema_bytes;
        let schema = self.database_mut(database);

        for (name, columns) in tables {
            let count = schema.tables.len();
            if !schema.tables.contains_key(name) {
                let checked = schema.validate_new_table(name).and_then(|()| {
                    if count < MAX_TABLES_PER_DATABASE {
                        Ok(())
                    } else {
                        Err(SchemaError::TooManyTables {
                            database: database.clone(),
                            limit: MAX_TABLES_PER_DATABASE,
                        })
                    }
                });
                if let Err(error) = checked {
                    rejected.push(error);
                    continue;
                }
            }

            let existing = schema.tables.get(name);
            let mut table = existing.map_or_else(
                || schema.new_table(TableId(next_table), name, columns),
                |t| TableSchema::clone(t),
            );
            let mut changed = false;
            let mut conflicts = false;
            for column in columns {
                match table.add(column, &routing_tag, column_limit) {
                    Ok(added) => changed |= added,
                    Err(error) => {
                        conflicts |= matches!(error, SchemaError::Conflict { .. });
                        rejected.push(error);
                    }
                }
            }

            // Lines with a conflict are rejected, and the columns of the other lines are requested
            // again. Columns that occur only in rejected lines are therefore never created.
            if changed && !conflicts {
                if schema_bytes >= MAX_SCHEMA_BYTES {
                    rejected.push(SchemaError::SchemaTooLarge {
                        limit: MAX_SCHEMA_BYTES,
                    });
                    continue;
                }
                schema_bytes += table_size(&table) - existing.map_or(0, |table| table_size(table));
                next_table += u32::from(existing.is_none());
                schema.tables.insert(name.clone(), Arc::new(table));
                schema.options.policy.is_placeholder = false;
            }
        }

        (self.next_table, self.schema_bytes) = (next_table, schema_bytes);
        self.catalog_mut().next_table = next_table;
        CommandResult::ColumnsAdded { rejected }
    }

    pub(super) fn alter_column(&mut self, database: &str, change: &ColumnChange) -> CommandResult {
        let Some(current) = self.catalog.database(database) else {
            return CommandResult::DatabaseNotFound;
        };
        if alterable_table(current, change).is_some()
            && let Some(table) = self.database_mut(database).tables.get_mut(&change.table)
        {
            Arc::make_mut(table).alter(&change.column, change.alteration.clone());
        }
        CommandResult::Done
    }

    /// Records that each table without tags is one series, as earlier releases took it.
    pub(super) fn keep_tables_as_one_series(&mut self) {
        let catalog = self.catalog_mut();
        let hidden = catalog.hidden_databases.values_mut();
        for database in catalog.databases.values_mut().chain(hidden) {
            let database = Arc::make_mut(database);
            let hidden = database.hidden_tables.values_mut();
            for table in database.tables.values_mut().chain(hidden) {
                if !table.columns().iter().any(|column| column.is_tag()) {
                    Arc::make_mut(table).alter(TIME_COLUMN, Alteration::RecordOneSeries);
                }
            }
        }
    }

    pub(super) fn declare_column_order(
        &mut self,
        database: &str,
        table: &str,
        time_position: u16,
    ) -> CommandResult {
        if self.catalog.database(database).is_none() {
            return CommandResult::DatabaseNotFound;
        }
        if let Some(table) = self.database_mut(database).tables.get_mut(table) {
            let table = Arc::make_mut(table);
            table.declared_time_position = Some(time_position);
            table.version += 1;
        }
        CommandResult::Done
    }

    pub(super) fn create_attribute_table(
        &mut self,
        database: &Arc<str>,
        name: &Arc<str>,
        columns: &[NewColumn],
    ) -> CommandResult {
        let current = self.catalog.database(database);
        if current.is_some_and(|current| current.tables.contains_key(name)) {
            return CommandResult::Done;
        }

        let tables = [(name.clone(), columns.to_vec())];
        match self.add_to_tables(database, &tables, usize::MAX, true) {
            CommandResult::ColumnsAdded { mut rejected } => {
                if let Some(table) = self.database_mut(database).tables.get_mut(name) {
                    Arc::make_mut(table).is_attribute_table = true;
                }
                rejected
                    .pop()
                    .map_or(CommandResult::Done, CommandResult::Schema)
            }
            failure => failure,
        }
    }

    pub(super) fn declare_types(
        &mut self,
        database: &str,
        table: &str,
        types: &BTreeMap<Arc<str>, DeclaredType>,
        addition: &Command,
    ) -> CommandResult {
        let find =
            |state: &ClusterState| state.catalog.database(database)?.tables.get(table).cloned();
        let before = find(self);
        let result = self.apply_command(addition);

        if let Some(after) = find(self).filter(|after| before.as_ref() != Some(after)) {
            self.update_table(after.id, |table| {
                for (name, declared) in types {
                    if before.as_ref().is_none_or(|old| old.column(name).is_none()) {
                        table.declare_type(name, *declared);
                    }
                }
            });
            self.undeclare_scope_tags(database);
        }
        result
    }

    /// Removes the integer type from the tags of `database` that a scope names. A scope compares
    /// text, so `7` and `07` are two customers, and no comparison may take them for one.
    pub(super) fn undeclare_scope_tags(&mut self, database: &str) {
        let of_tokens = self
            .tokens
            .values()
            .filter_map(|token| Some((token.database.as_ref()?, token.scope.as_ref()?.row_tag()?)));
        let issuers = self.issuers.by_name.values();
        let of_issuers =
            issuers.filter_map(|issuer| Some((&issuer.database, issuer.scope_tag.as_ref()?)));
        let scopes: BTreeSet<_> = of_tokens.chain(of_issuers).collect();

        let mut declared = Vec::new();
        for policy in self.catalog.policies(split_policy(database).0) {
            for (_, tag) in scopes.iter().filter(|(scope, _)| policy.is_within(scope)) {
                let tables = policy.tables.values();
                let tables = tables.filter(|table| table.is_integer_tag(tag));
                declared.extend(tables.map(|table| (table.id, Arc::clone(tag))));
            }
        }
        for (table, tag) in declared {
            self.update_table(table, |table| table.undeclare_tag(&tag));
        }
    }

    pub(super) fn set_database_options(
        &mut self,
        database: &str,
        options: &[DatabaseOption],
    ) -> CommandResult {
        if self.catalog.database(database).is_none() {
            return CommandResult::DatabaseNotFound;
        }
        let current = &mut self.database_mut(database).options;
        options
            .iter()
            .for_each(|option| current.set(option.clone()));
        CommandResult::Done
    }

    /// Changes the visible or hidden table `id`. For the id of a view, changes its source table.
    pub(super) fn update_table(&mut self, id: TableId, change: impl FnOnce(&mut TableSchema)) {
        let (database, table) = self
            .catalog
            .table(id)
            .expect("the caller checked the table");
        let database = database.id;
        let old = table.view_source.as_ref().unwrap_or(table).clone();
        let mut table = TableSchema::clone(&old);
        change(&mut table);
        self.schema_bytes = self.schema_bytes + table_size(&table) - table_size(&old);

        let database = self.stored_database_mut(database);
        if let Some(hidden) = database.hidden_tables.get_mut(&old.id) {
            *hidden = Arc::new(table);
            return;
        }
        database.tables.remove(&old.name);
        database.tables.insert(table.name.clone(), Arc::new(table));
        let views = database.views();
        database.view_names = views
            .map(|(_, view)| view.definition.name.clone())
            .collect();
    }

    pub(super) fn stored_database_mut(&mut self, id: DatabaseId) -> &mut DatabaseSchema {
        let catalog = self.catalog_mut();
        let mut databases = catalog
            .databases
            .values_mut()
            .chain(catalog.hidden_databases.values_mut());
        let database = databases.find(|database| database.id == id);
        Arc::make_mut(database.expect("the caller checked that the database exists"))
    }

    pub(super) fn catalog_mut(&mut self) -> &mut Catalog {
        let catalog = Arc::make_mut(&mut self.catalog);
        catalog.version += 1;
        catalog.index = TableIndex::default();
        catalog
    }

    pub(super) fn database_mut(&mut self, name: &str) -> &mut DatabaseSchema {
        let database = self.catalog.database(name);
        let name = database.expect("the caller checked the name").name.clone();
        let database = self.catalog_mut().databases.get_mut(&name);
        Arc::make_mut(database.expect("a database is listed under its own name"))
    }
}

/// Returns the approximate size of a table in an encoded snapshot, where its name appears twice.
/// Saved rows have their own limit.
pub(crate) fn table_size(table: &TableSchema) -> usize {
    if table.saved.is_some() {
        return 0;
    }
    let columns = table.columns().iter().map(|column| {
        column.name.len() + column.unit.as_deref().map_or(0, str::len) + OVERHEAD_BYTES
    });
    let views = table.views.iter().map(|view| view_size(&view.definition));
    2 * (table.name.len() + OVERHEAD_BYTES) + columns.chain(views).sum::<usize>()
}

pub(super) fn database_size(database: &DatabaseSchema) -> usize {
    let views = database.plain_views.values().map(|view| view.size());
    let tables = database.stored_tables().map(|table| table_size(table));
    tables.chain(views).sum()
}

/// Returns the requested columns for which the database has no identical definition.
pub(crate) fn missing_columns(
    database: &DatabaseSchema,
    tables: &[(Arc<str>, Vec<NewColumn>)],
) -> Vec<(Arc<str>, Vec<NewColumn>)> {
    let has_column = |table: &TableSchema, new: &NewColumn| {
        table
            .column(&new.name)
            .is_some_and(|column| column.kind.matches(new.field))
    };
    let mut missing = Vec::new();
    for (name, columns) in tables {
        let absent: Vec<NewColumn> = match database.tables.get(name) {
            Some(table) => columns
                .iter()
                .filter(|c| !has_column(table, c))
                .cloned()
                .collect(),
            None => columns.clone(),
        };
        if !absent.is_empty() {
            missing.push((name.clone(), absent));
        }
    }
    missing
}

/// Returns the table that `change` would alter, or `None` if it would have no effect.
pub(crate) fn alterable_table<'a>(
    database: &'a DatabaseSchema,
    change: &ColumnChange,
) -> Option<&'a TableSchema> {
    let table = database.tables.get(&change.table)?;
    let is_forbidden =
        database.options.strict_schema && change.alteration == Alteration::WidenToFloat;
    (table.can_alter(&change.column, &change.alteration) && !is_forbidden).then_some(table)
}

pub(super) fn check_device_tag_name(name: &str) -> Result<(), SchemaError> {
    validate_name("column", name)?;
    if name == TIME_COLUMN {
        let reason = "is reserved for the timestamp and cannot be the device tag".to_owned();
        Err(SchemaError::InvalidName {
            object_kind: "column".to_owned(),
            name: name.to_owned(),
            reason,
        })
    } else {
        Ok(())
    }
}
