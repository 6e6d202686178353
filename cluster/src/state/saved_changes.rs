//! The saved rows of `DELETE` and `UPDATE`, and the progress of updates with an idempotency key
//! (docs/design/reasons.md#deletes).
//!
//! [Saved rows](model::saved_rows) are a hidden table with an entry in the list of dropped objects, so
//! `state::dropped` purges them.

use std::cmp::Reverse;
use std::sync::Arc;

use model::saved_rows::{MAX_SAVED_CHANGES, MAX_SAVED_COLUMNS};
use model::schema::SchemaError;
use model::time::DAY;
use model::{DatabaseId, DatabaseSchema, SavedRows, TableId, Timestamp, UndoWindow};
use serde::{Deserialize, Serialize};

use super::ClusterState;
use super::command::CommandResult;
use super::erasure_scope::ErasureScope;
use super::erasures::ErasureRequest;
use super::table_locks::LockRequest;

/// Number of updates with an idempotency key that the cluster remembers.
const MAX_KEYED_UPDATES: usize = 10_000;

/// An `UPDATE` with an idempotency key that has started to change rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyedUpdate {
    /// A hash of the statement and its key.
    pub request: u64,
    /// The time of the attempt that has computed the new values.
    pub started_at: Timestamp,
    /// The number of matching rows.
    pub rows: u64,
    /// The id of its saved rows in the list of dropped objects, if it has saved any.
    pub undo_id: Option<u64>,
    /// Whether all rows have been changed.
    pub is_complete: bool,
}

impl KeyedUpdate {
    /// Returns whether a request with the same key at `now` is a retry.
    pub(crate) fn is_remembered_at(&self, now: Timestamp) -> bool {
        now.0 < self.started_at.0.saturating_add(DAY)
    }
}

/// A step of a `DELETE` or an `UPDATE`. Repeating one has no further effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ChangeCommand {
    /// Creates and lists an empty hidden table, and purges the changes that exceed the limits.
    Save {
        saved: SavedRows,
        window: UndoWindow,
    },
    /// Records `update`, provided that its request has no record other than `replaced`.
    Record {
        update: KeyedUpdate,
        replaced: Option<KeyedUpdate>,
    },
    /// Queues or renews a request for the lock of `table`.
    Lock {
        table: TableId,
        request: LockRequest,
    },
    /// Removes such a request, unless it has been renewed since.
    Unlock {
        table: TableId,
        request: LockRequest,
    },
}

impl ClusterState {
    pub(super) fn apply_change(&mut self, command: &ChangeCommand) -> CommandResult {
        match command {
            ChangeCommand::Save { saved, window } => self.save_change(saved, *window),
            ChangeCommand::Record { update, replaced } => self.record_update(*update, *replaced),
            ChangeCommand::Lock { table, request } => self.lock_table(*table, *request),
            ChangeCommand::Unlock { table, request } => self.unlock_table(*table, *request),
        }
    }

    /// Purges the saved changes in the databases that `erasure` covers, and returns their number.
    pub(crate) fn purge_saved_changes(&mut self, erasure: &ErasureRequest) -> usize {
        let catalog = self.catalog.clone();
        let scope = ErasureScope::new(&catalog, &erasure.database_name);
        // The targets also find a database that had another name at the erasure.
        let is_covered = |id: DatabaseId| {
            scope.policies.iter().any(|policy| policy.id == id)
                || erasure.targets.iter().any(|target| target.database == id)
        };

        let mut count = 0;
        for database in catalog.stored_databases().filter(|d| is_covered(d.id)) {
            for (table, _) in database.saved_tables() {
                self.purge_hidden(database.id, Some(table.id));
                count += 1;
            }
        }
        count
    }

    fn save_change(&mut self, saved: &SavedRows, window: UndoWindow) -> CommandResult {
        let source = self.catalog.table(saved.source);
        let Some((database, source)) = source.filter(|_| self.catalog.is_visible(saved.source))
        else {
            return CommandResult::TableNotFound;
        };
        let is_repeat = |table: TableId| {
            let table = database.hidden_tables.get(&table);
            table.is_some_and(|table| table.saved.as_ref() == Some(saved))
        };
        let mut entries = self.catalog.dropped.values();
        if let Some(entry) = entries.find(|e| e.window == window && e.table.is_some_and(is_repeat))
        {
            return CommandResult::Dropped {
                id: Some(entry.id),
                tables: Vec::new(),
            };
        }

        let table_id = TableId(self.next_table);
        let Some(table) = source.for_saved_rows(table_id, saved.clone()) else {
            return CommandResult::Schema(SchemaError::CannotUndo {
                reason: format!(
                    "cannot save the rows of table '{}', because a column was just dropped or its \
                     column ids are used up: run the statement again, or append PURGE",
                    source.name
                ),
            });
        };

        let database = database.id;
        let mut tables = Vec::new();
        while let Some((database, table)) = self.next_change_to_purge(database) {
            tables.extend(self.purge_hidden(database, Some(table)));
        }

        self.next_table += 1;
        self.catalog_mut().next_table = table_id.0 + 1;
        let hidden_tables = &mut self.stored_database_mut(database).hidden_tables;
        hidden_tables.insert(table_id, Arc::new(table));
        self.copy_cutoffs_to_saved_rows(database);

        let id = Some(self.record_dropped(saved.kind(), database, Some(table_id), window));
        CommandResult::Dropped { id, tables }
    }

    /// Returns the saved rows that must go before `database` saves others: the smallest of its own,
    /// or of the database whose saved changes have the most columns. Among equals, it is the oldest.
    fn next_change_to_purge(&self, database: DatabaseId) -> Option<(DatabaseId, TableId)> {
        let columns = |database: &DatabaseSchema| -> usize {
            let tables = database.saved_tables();
            tables.map(|(table, _)| table.columns().len()).sum()
        };

        let mut database = self.catalog.stored_database(database)?;
        if database.saved_tables().count() < MAX_SAVED_CHANGES {
            let all = || self.catalog.stored_databases();
            if all().map(|other| columns(other)).sum::<usize>() < MAX_SAVED_COLUMNS {
                return None;
            }
            database = all().min_by_key(|other| Reverse(columns(other)))?;
        }

        let tables = database.saved_tables();
        let (smallest, _) = tables.min_by_key(|(table, saved)| (saved.rows, table.id))?;
        Some((database.id, smallest.id))
    }

    /// Gives the saved rows in `database` the cutoffs of their sources, where those have their own.
    pub(super) fn copy_cutoffs_to_saved_rows(&mut self, database: DatabaseId) {
        let Some(schema) = self.catalog.stored_database(database) else {
            return;
        };
        for (table, saved) in schema.saved_tables() {
            if let Some(expiry) = self.expiries.get(database, Some(saved.source)) {
                Arc::make_mut(&mut self.expiries).replace(database, Some(table.id), expiry);
            }
            if let Some(cutoff) = self.write_cutoffs.get(database, Some(saved.source)) {
                Arc::make_mut(&mut self.write_cutoffs).replace(database, Some(table.id), cutoff);
            }
        }
    }

    fn record_update(
        &mut self,
        update: KeyedUpdate,
        replaced: Option<KeyedUpdate>,
    ) -> CommandResult {
        let is_other_attempt = |recorded: &KeyedUpdate| {
            recorded.request == update.request
                && recorded.is_remembered_at(update.started_at)
                && *recorded != update
                && Some(*recorded) != replaced
        };
        if self.keyed_updates.iter().any(is_other_attempt) {
            return CommandResult::PreconditionFailed;
        }

        let updates = Arc::make_mut(&mut self.keyed_updates);
        updates.retain(|recorded| recorded.request != update.request);
        updates.push_back(update);
        if updates.len() > MAX_KEYED_UPDATES {
            updates.pop_front();
        }
        CommandResult::Done
    }
}

#[cfg(test)]
mod tests {
    use model::schema::NewColumn;
    use model::{ColumnType, TableRetention};

    use super::*;
    use crate::state::retention::RetentionScope;

    const DATABASE: DatabaseId = DatabaseId(1);
    const SOURCE: TableId = TableId(1);
    const WINDOW: UndoWindow = UndoWindow {
        dropped_at: Timestamp(0),
        purge_at: Timestamp(DAY),
    };

    fn state_with_a_table() -> ClusterState {
        let mut state = ClusterState::default();
        state.create_database(&"d".into(), None, None);
        let column = NewColumn {
            name: "v".into(),
            field: Some(ColumnType::F64),
        };
        state.add_columns(&"d".into(), &[("t".into(), vec![column])], 10);
        state
    }

    fn save(state: &mut ClusterState, rows: u64, proposal: u64) -> u64 {
        let saved = SavedRows {
            source: SOURCE,
            rows,
            assigned: Vec::new(),
            request: None,
            proposal,
        };
        match state.save_change(&saved, WINDOW) {
            CommandResult::Dropped { id: Some(id), .. } => id,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn smallest_change_is_purged_first_and_none_counts_towards_the_schema() {
        let mut state = state_with_a_table();
        let schema_bytes = state.schema_bytes;
        for proposal in 1..=MAX_SAVED_CHANGES as u64 {
            let rows = if proposal % 400 == 0 { 2 } else { 9 };
            assert_eq!(save(&mut state, rows, proposal), proposal);
        }
        assert_eq!(save(&mut state, 9, 7), 7, "a repeat");

        let newest = save(&mut state, 1, 0);
        let is_listed = |id| state.catalog.dropped.contains_key(&id);
        assert_eq!(
            [1, 400, 800, newest].map(is_listed),
            [true, false, true, true]
        );
        assert_eq!(state.catalog.dropped.len(), MAX_SAVED_CHANGES);
        assert_eq!(state.schema_bytes, schema_bytes);

        state.undrop(1, Some(&"old".into()), Timestamp(0));
        assert_eq!(state.catalog.databases["d"].tables["old"].saved, None);
        assert_eq!(state.clone().after_load(), state);
    }

    #[test]
    fn saved_rows_follow_the_cutoffs_of_their_table_and_are_purged_with_it() {
        let mut state = state_with_a_table();
        let id = save(&mut state, 1, 1);
        let saved = state.catalog.dropped[&id].table.unwrap();

        for (table, period) in [(None, 10), (Some(SOURCE), 5)] {
            let scope = RetentionScope {
                database: DATABASE,
                table,
            };
            let retention = Some(TableRetention::Period(period));
            state.set_retention(scope, retention, Timestamp(100), None);
            let expiry = state.expiries.of(DATABASE, saved);
            assert_eq!(expiry.hidden_before, Timestamp(100 - period));
            assert_eq!(expiry, state.expiries.of(DATABASE, SOURCE));
            assert!(!state.has_outdated_write_cutoffs());
        }

        let tables = vec![SOURCE, saved];
        let purged = CommandResult::Dropped { id: None, tables };
        assert_eq!(state.drop_table("d", "t", None), purged);
        assert!(state.catalog.dropped.is_empty() && state.catalog.is_dropped(saved));
    }

    #[test]
    fn only_one_attempt_of_a_keyed_update_starts() {
        let mut state = ClusterState::default();
        let attempt = |time| KeyedUpdate {
            request: 7,
            started_at: Timestamp(time),
            rows: 1,
            undo_id: None,
            is_complete: false,
        };
        let complete = KeyedUpdate {
            is_complete: true,
            ..attempt(0)
        };
        let mut record =
            |update, replaced| state.record_update(update, replaced) == CommandResult::Done;

        assert!(record(attempt(0), None) && record(attempt(0), None));
        assert!(!record(attempt(1), None));
        assert!(record(complete, Some(attempt(0))));
        assert!(!record(attempt(0), None) && !record(attempt(1), Some(attempt(0))));
        assert!(record(attempt(DAY), None));
    }
}
