//! Dropping databases, retention policies, tables and views, bringing them back, and purging them
//! (docs/design/reasons.md#retention).
//!
//! A drop only moves an object out of reach of its name. A purge removes it from the catalog, and
//! returns the tables for which every shard then needs a drop entry.

use std::sync::Arc;

use model::dropped::MAX_DROPPED_OBJECTS;
use model::policy::{policy_database, split_policy};
use model::schema::{
    MAX_DATABASES, MAX_TABLES_PER_DATABASE, SchemaError, validate_database_name, validate_name,
};
use model::view::MAX_VIEWS_PER_TABLE;
use model::{DatabaseId, DroppedKind, DroppedObject, TableId, TableSchema, Timestamp, UndoWindow};

use super::ClusterState;
use super::command::CommandResult;
use super::retention::{RetentionScope, Update};
use super::schema::{database_size, table_size};

/// Number of results remembered for deduplication. Retries arrive within seconds.
const MAX_RECENT_RESULTS: usize = 64;

impl ClusterState {
    /// Runs `command`, unless it has already succeeded under this request id.
    pub(super) fn apply_once(
        &mut self,
        request_id: u128,
        command: impl FnOnce(&mut ClusterState) -> CommandResult,
    ) -> CommandResult {
        if let Some((_, result)) = self.recent_results.iter().find(|(id, _)| *id == request_id) {
            return result.clone();
        }

        let result = command(self);
        if let CommandResult::Done | CommandResult::Dropped { .. } = result {
            let results = Arc::make_mut(&mut self.recent_results);
            results.push_back((request_id, result.clone()));
            if results.len() > MAX_RECENT_RESULTS {
                results.pop_front();
            }
        }
        result
    }

    /// Drops the database `D` with all its policies, or the policy `D/P`.
    pub(super) fn drop_database(
        &mut self,
        name: &str,
        window: Option<UndoWindow>,
    ) -> CommandResult {
        if let Some((id, job)) = self.restore_of(name) {
            return if *job.name == *name {
                self.abort_restore(id)
            } else {
                CommandResult::Restoring
            };
        }

        let (kind, found) = match split_policy(name) {
            (database, Some(policy)) => {
                (DroppedKind::Policy, self.catalog.policy(database, policy))
            }
            (_, None) => (DroppedKind::Database, self.catalog.databases.get(name)),
        };
        let Some(database) = found else {
            return CommandResult::DatabaseNotFound;
        };
        let is_whole_database = kind == DroppedKind::Database;
        if let Err(error) = self.check_database_has_no_issuer(database, is_whole_database) {
            return CommandResult::Schema(error);
        }
        self.drop_object(kind, database.id, None, window)
    }

    pub(super) fn drop_table(
        &mut self,
        database: &str,
        name: &str,
        window: Option<UndoWindow>,
    ) -> CommandResult {
        let Some(database) = self.catalog.database(database) else {
            return CommandResult::DatabaseNotFound;
        };
        let Some(table) = database.tables.get(name) else {
            return CommandResult::TableNotFound;
        };
        let checked = self
            .check_table_has_no_issuer(database, table, "drop")
            .and_then(|()| self.check_assignments_allow(database.id, table, None));
        if let Err(error) = checked {
            return CommandResult::Schema(error);
        }
        if let Some(view) = table.visible_views().next() {
            return CommandResult::Schema(SchemaError::HasView {
                table: table.name.clone(),
                view: view.definition.name.clone(),
            });
        }
        self.drop_object(DroppedKind::Table, database.id, Some(table.id), window)
    }

    pub(super) fn drop_view(&mut self, id: TableId, window: Option<UndoWindow>) -> CommandResult {
        match self.catalog.table(id) {
            Some((database, state))
                if state.view_source.is_some() && self.catalog.is_visible(id) =>
            {
                if let Err(error) = self.check_table_has_no_issuer(database, state, "drop") {
                    return CommandResult::Schema(error);
                }
                self.drop_object(DroppedKind::View, database.id, Some(id), window)
            }
            _ => CommandResult::TableNotFound,
        }
    }

    /// Hides an object, and purges it at once if there is no `window`.
    pub(super) fn drop_object(
        &mut self,
        kind: DroppedKind,
        database: DatabaseId,
        table: Option<TableId>,
        window: Option<UndoWindow>,
    ) -> CommandResult {
        if let Some(error) = window.and_then(|_| self.dropped_limit_error()) {
            return CommandResult::Schema(error);
        }

        match table {
            None if kind == DroppedKind::Policy => self.hide_policy(database),
            None => self.hide_database(database),
            Some(id) => self.hide_table(database, id),
        }
        match window {
            Some(window) => CommandResult::Dropped {
                id: Some(self.record_dropped(kind, database, table, window)),
                tables: Vec::new(),
            },
            None => CommandResult::Dropped {
                id: None,
                tables: self.purge_hidden(database, table),
            },
        }
    }

    /// Hides the database whose default policy is `id`. Its other policies go with it, including
    /// those that are hidden already.
    fn hide_database(&mut self, id: DatabaseId) {
        let name = self.stored_database_mut(id).name.clone();
        let others: Vec<DatabaseId> = self
            .catalog
            .stored_databases()
            .filter(|policy| policy.is_within(&name) && !policy.is_default_policy())
            .map(|policy| policy.id)
            .filter(|policy| !self.catalog.hidden_with.contains_key(policy))
            .collect();

        self.hide_schema(id);
        for policy in others {
            if !self.catalog.hidden_databases.contains_key(&policy) {
                self.hide_schema(policy);
            }
            self.catalog_mut().hidden_with.insert(policy, id);
        }
    }

    /// Moves one visible policy out of reach of its name.
    pub(super) fn hide_schema(&mut self, id: DatabaseId) {
        let database = self.stored_database_mut(id);
        for table in database.tables.values_mut() {
            Arc::make_mut(table).fence_earlier_versions();
        }

        let name = database.name.clone();
        let catalog = self.catalog_mut();
        let hidden = catalog.databases.remove(&name);
        catalog
            .hidden_databases
            .extend(hidden.map(|database| (id, database)));
    }

    /// Hides a table or a view. The fence rejects the requests of nodes that still use its name.
    fn hide_table(&mut self, database: DatabaseId, id: TableId) {
        self.update_table(id, |table| {
            if let Some(view) = table.view_mut(id) {
                view.is_hidden = true;
            }
            table.fence_earlier_versions();
        });

        let database = self.stored_database_mut(database);
        let hidden = database.tables.extract_if(.., |_, table| table.id == id);
        database
            .hidden_tables
            .extend(hidden.map(|(_, table)| (id, table)));
    }

    /// Returns an error if no further change can be kept for undoing.
    pub(super) fn dropped_limit_error(&self) -> Option<SchemaError> {
        let limit = MAX_DROPPED_OBJECTS;
        (self.count_drops() >= limit).then_some(SchemaError::TooManyDroppedObjects { limit })
    }

    /// Returns the number of listed drops and shortened retentions.
    pub(crate) fn count_drops(&self) -> usize {
        let all = self.catalog.dropped.values();
        all.filter(|dropped| !dropped.kind.is_change()).count()
    }

    /// Lists a change that can be undone, and returns its id.
    pub(super) fn record_dropped(
        &mut self,
        kind: DroppedKind,
        database: DatabaseId,
        table: Option<TableId>,
        window: UndoWindow,
    ) -> u64 {
        self.last_dropped += 1;
        let id = self.last_dropped;
        let dropped = DroppedObject {
            id,
            kind,
            database,
            table,
            window,
        };
        self.catalog_mut().dropped.insert(id, dropped);
        id
    }

    /// Undoes the change `id`. An object comes back under `name`, or else under its own.
    pub(super) fn undrop(
        &mut self,
        id: u64,
        name: Option<&Arc<str>>,
        now: Timestamp,
    ) -> CommandResult {
        let Some(&dropped) = self.catalog.dropped.get(&id) else {
            return CommandResult::Schema(not_listed(id));
        };
        let (_, own_name) = dropped.resolve(&self.catalog).expect("it is not purged");
        let new_name = name.unwrap_or(own_name).clone();
        if let Err(error) = self.check_undrop(&dropped, name) {
            return CommandResult::Schema(error);
        }

        match (dropped.kind, dropped.table) {
            (DroppedKind::Retention { previous, .. }, table) => {
                let database = dropped.database;
                let scope = RetentionScope { database, table };
                // This may shorten it again, if it has been lengthened or its database has changed.
                let length = dropped.window.purge_at.0 - dropped.window.dropped_at.0;
                let window = UndoWindow {
                    dropped_at: now,
                    purge_at: Timestamp(now.0.saturating_add(length)),
                };
                return self.set_retention(scope, previous, now, Some(window));
            }
            (DroppedKind::Policy, _) => self.show_policy(dropped.database, &new_name),
            (_, None) => self.show_database(dropped.database, new_name),
            (_, Some(table)) => self.show_table(dropped.database, table, new_name),
        }
        self.catalog_mut().dropped.remove(&id);
        CommandResult::Done
    }

    fn check_undrop(
        &self,
        dropped: &DroppedObject,
        name: Option<&Arc<str>>,
    ) -> Result<(), SchemaError> {
        let catalog = &self.catalog;
        let (database, own_name) = dropped.resolve(catalog).expect("it is not purged");
        let kind = dropped.kind.name();
        let refuse = |reason: String| Err(SchemaError::CannotUndo { reason });

        // The containers come first: the database, then the policy, the table and the view.
        let table = dropped.table.and_then(|id| catalog.table(id));
        let source = table.and_then(|(_, table)| table.view_source.as_ref());
        let leaves_database = dropped.kind == DroppedKind::Policy && name.is_some();
        let default_policy = catalog
            .hidden_with
            .get(&database.id)
            .filter(|_| !leaves_database);
        let containers = [
            (*default_policy.unwrap_or(&database.id), None),
            (database.id, None),
            (database.id, source.map(|source| source.id)),
            (database.id, dropped.table),
        ];
        let hidden_container = containers.into_iter().find_map(|container| {
            catalog.dropped.values().find(|other| {
                other.id != dropped.id
                    && !other.kind.is_retention()
                    && (other.database, other.table) == container
            })
        });
        if let Some(container) = hidden_container {
            return refuse(format!(
                "cannot bring back the {kind} '{own_name}', because its {} is dropped too; first \
                 run {}",
                container.kind.name(),
                container.undo_statement(catalog)
            ));
        }

        if dropped.kind.is_retention() {
            return match name {
                Some(_) => refuse(format!(
                    "a retention has no name; run UNDROP {}",
                    dropped.id
                )),
                None => Ok(()),
            };
        }

        let name = name.unwrap_or(own_name);
        if dropped.table.is_none() && self.restore_of(name).is_some() {
            return refuse(format!(
                "cannot bring back the {kind} '{own_name}', because a restore is using the name \
                 '{name}'; choose another one with UNDROP {} AS",
                dropped.id
            ));
        }
        if dropped.is_name_taken(catalog, name) {
            return refuse(format!(
                "cannot bring back the {kind} '{own_name}', because the name '{name}' is in use; \
                 run {}",
                if dropped.kind.is_change() {
                    dropped.rename_statement(catalog)
                } else {
                    dropped.undo_statement(catalog)
                }
            ));
        }

        if let Some((_, table)) = table {
            self.check_replications_allow(table, &model::TableChange::Rename(name.clone()))?;
        }

        let (count, limit) = match (dropped.kind, source) {
            (DroppedKind::Database, _) if name.contains('/') => {
                return refuse(format!(
                    "cannot bring back the database '{own_name}' as the retention policy \
                     '{name}'; choose a name without '/'"
                ));
            }
            (DroppedKind::Database | DroppedKind::Policy, _) => {
                validate_database_name(name)?;
                let others = catalog.hidden_policies(database.id).count() - 1;
                (catalog.databases.len() + others, MAX_DATABASES)
            }
            (_, None) => (database.tables.len(), MAX_TABLES_PER_DATABASE),
            (_, Some(source)) => (source.visible_views().count(), MAX_VIEWS_PER_TABLE),
        };
        if count >= limit {
            return refuse(format!(
                "cannot bring back the {kind} '{own_name}', because there would be more than \
                 {limit}; drop another one first"
            ));
        }
        validate_name(kind, name)
    }

    pub(super) fn show_database(&mut self, id: DatabaseId, name: Arc<str>) {
        let mut policies: Vec<_> = self.catalog.hidden_policies(id).cloned().collect();
        // The first policy to be listed becomes the default.
        policies.sort_by_key(|policy| policy.id != id);

        for policy in policies {
            let qualified_name = policy_database(&name, policy.policy_name());
            let was_dropped_before = self
                .catalog
                .dropped
                .values()
                .any(|other| other.kind == DroppedKind::Policy && other.database == policy.id);
            if was_dropped_before {
                self.stored_database_mut(policy.id).name = qualified_name.into();
                self.catalog_mut().hidden_with.remove(&policy.id);
            } else {
                self.show_policy(policy.id, &qualified_name);
            }
        }
    }

    /// Brings a policy back as `D/P`, or as the only policy of a new database `D`.
    fn show_policy(&mut self, id: DatabaseId, name: &str) {
        let schema = self.stored_database_mut(id);
        schema.name = name.into();
        if let (_, Some(policy)) = split_policy(name) {
            schema.options.policy.name = policy.into();
        }

        let catalog = self.catalog_mut();
        catalog.hidden_with.remove(&id);
        if let Some(policy) = catalog.hidden_databases.remove(&id) {
            self.list_policy(policy);
        }
    }

    fn show_table(&mut self, database: DatabaseId, id: TableId, name: Arc<str>) {
        let table_of = |id| self.catalog.table(id).map(|(_, table)| table);
        if let Some(saved) = table_of(id).and_then(|table| table.saved.as_ref()) {
            let retention = table_of(saved.source).and_then(|source| source.retention);
            self.update_table(id, |table| table.detach_from_source(retention));
        }

        self.update_table(id, |table| match table.view_mut(id) {
            Some(view) => {
                view.is_hidden = false;
                view.definition.name = name.clone();
            }
            None => table.name = name.clone(),
        });

        let database = self.stored_database_mut(database);
        let table = database.hidden_tables.remove(&id);
        database.tables.extend(table.map(|table| (name, table)));
    }

    /// Purges the change `id` at an operator's request.
    pub(super) fn purge(&mut self, id: u64, now: Timestamp) -> CommandResult {
        let Some(&dropped) = self.catalog.dropped.get(&id) else {
            return CommandResult::Schema(not_listed(id));
        };
        let tables = self.purge_dropped(dropped);

        if dropped.kind.is_retention() {
            let database = self.catalog.stored_database(dropped.database).cloned();
            self.update_cutoffs(&database.expect("it is not purged"), now, Update::Advance);
            self.remove_hidden_rows(RetentionScope {
                database: dropped.database,
                table: dropped.table,
            });
        }
        CommandResult::Dropped { id: None, tables }
    }

    /// Purges the changes whose window has ended, and returns the purged tables.
    pub(super) fn purge_due(&mut self, now: Timestamp) -> Vec<TableId> {
        let due: Vec<DroppedObject> = self
            .catalog
            .dropped
            .values()
            .filter(|dropped| dropped.window.purge_at <= now)
            .filter(|dropped| {
                !self.paused_retention.contains(&dropped.database)
                    || self.is_restored_here(dropped.database)
            })
            .copied()
            .collect();

        let mut tables = Vec::new();
        for dropped in due {
            if dropped.kind.is_retention() {
                self.catalog_mut().dropped.remove(&dropped.id);
            } else if self.catalog.dropped.contains_key(&dropped.id) {
                // An object may have gone with its container.
                tables.extend(self.purge_hidden(dropped.database, dropped.table));
            }
        }
        tables
    }

    fn purge_dropped(&mut self, dropped: DroppedObject) -> Vec<TableId> {
        let DroppedObject {
            database, table, ..
        } = dropped;
        if !dropped.kind.is_retention() {
            return self.purge_hidden(database, table);
        }

        // Earlier shortenings retain even older rows, which must not outlive these.
        self.forget_shortenings(RetentionScope { database, table }, |id, _| id <= dropped.id);
        Vec::new()
    }

    /// Removes a hidden object and everything in it. Returns the ids of its tables and views.
    pub(super) fn purge_hidden(
        &mut self,
        database: DatabaseId,
        table: Option<TableId>,
    ) -> Vec<TableId> {
        if table.is_some() {
            return self.purge_in_policy(database, table);
        }

        let policies: Vec<DatabaseId> = self
            .catalog
            .hidden_policies(database)
            .map(|policy| policy.id)
            .collect();
        policies
            .into_iter()
            .flat_map(|policy| self.purge_in_policy(policy, None))
            .collect()
    }

    /// Removes a hidden table or view of one policy, or else that policy.
    fn purge_in_policy(&mut self, database: DatabaseId, table: Option<TableId>) -> Vec<TableId> {
        let with_views = |table: &TableSchema| -> Vec<TableId> {
            let views = table.views.iter().map(|view| view.id);
            [table.id].into_iter().chain(views).collect()
        };

        let purged = match table {
            None => {
                let schema = self
                    .catalog_mut()
                    .hidden_databases
                    .remove(&database)
                    .expect("the database is hidden");
                self.catalog_mut().hidden_with.remove(&database);
                self.schema_bytes -= database_size(&schema);
                Arc::make_mut(&mut self.lengthened).remove(&database);
                Arc::make_mut(&mut self.paused_retention).remove(&database);
                self.purge_tasks(database);
                schema.stored_tables().flat_map(|t| with_views(t)).collect()
            }
            Some(id) => match self.stored_database_mut(database).hidden_tables.remove(&id) {
                Some(table) => {
                    self.schema_bytes -= table_size(&table);
                    let hidden = &mut self.stored_database_mut(database).hidden_tables;
                    let saved = hidden.extract_if(.., |_, other| {
                        other.saved.as_ref().is_some_and(|saved| saved.source == id)
                    });
                    let saved = saved.map(|(saved, _)| saved);
                    with_views(&table).into_iter().chain(saved).collect()
                }
                None => {
                    self.update_table(id, |source| {
                        source.views.retain(|view| view.id != id);
                        source.version += 1;
                    });
                    // Its frozen buckets may have kept the cutoff of the source from moving back.
                    self.request_move_back(database);
                    vec![id]
                }
            },
        };

        let is_kept = |other: DatabaseId, id: Option<TableId>| {
            other != database || (table.is_some() && id.is_none_or(|id| !purged.contains(&id)))
        };
        Arc::make_mut(&mut self.expiries).retain(is_kept);
        Arc::make_mut(&mut self.write_cutoffs).retain(is_kept);
        self.catalog_mut()
            .dropped
            .retain(|_, other| is_kept(other.database, other.table));
        purged
    }
}

fn not_listed(id: u64) -> SchemaError {
    SchemaError::CannotUndo {
        reason: format!(
            "system.dropped has no id {id}: it was purged or brought back; list the others with \
             SELECT * FROM system.dropped"
        ),
    }
}
