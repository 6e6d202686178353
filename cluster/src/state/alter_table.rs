//! The effect of `ALTER TABLE` on the cluster state, and the cutoffs of single tables.

use std::sync::Arc;

use model::schema::SchemaError;
use model::{TableChange, TableId, Timestamp};

use super::ClusterState;
use super::command::CommandResult;
use super::schema::table_size;

impl ClusterState {
    pub(super) fn alter_table(&mut self, id: TableId, change: &TableChange) -> CommandResult {
        let Some((database, old)) = self.catalog.table(id) else {
            return CommandResult::TableNotFound;
        };
        let database_name = database.name.clone();
        let old = old.clone();
        let table = match old.changed(change, &database.routing_tag) {
            Ok(Some(table)) => table,
            Ok(None) => return CommandResult::Done,
            Err(error) => return CommandResult::Schema(error),
        };

        let is_taken =
            |name: &str| database.tables.contains_key(name) || database.view(name).is_some();
        if table.name != old.name && is_taken(&table.name) {
            return CommandResult::Schema(SchemaError::CannotAlter {
                table: old.name.clone(),
                reason: format!("table '{}' already exists; choose another name", table.name),
            });
        }

        if table.retention.is_some() {
            // From now on, the database's cutoff advances without this table.
            let cutoff = self.cutoffs.of(table.database, id);
            Arc::make_mut(&mut self.cutoffs).advance(table.database, Some(id), cutoff);
        }

        self.schema_bytes = self.schema_bytes + table_size(&table) - table_size(&old);
        let tables = &mut self.database_mut(&database_name).tables;
        tables.remove(&old.name);
        tables.insert(table.name.clone(), Arc::new(table));
        CommandResult::Done
    }

    pub(super) fn advance_table_cutoff(&mut self, id: TableId, cutoff: Timestamp) -> CommandResult {
        let Some((database, _)) = self.catalog.table(id) else {
            return CommandResult::TableNotFound;
        };
        let cutoff = cutoff.max(self.cutoffs.of(database.id, id));
        Arc::make_mut(&mut self.cutoffs).advance(database.id, Some(id), cutoff);
        CommandResult::Done
    }
}

#[cfg(test)]
mod tests {
    use model::schema::NewColumn;
    use model::{ColumnType, DatabaseId, TableRetention};

    use super::*;
    use crate::state::command::Command;

    /// Returns a state with the tables `a` (id 1) and `b` (id 2) in the database `d` (id 1).
    fn state_with_two_tables() -> ClusterState {
        let mut state = ClusterState::default();
        state.create_database(&"d".into(), None, None);
        let column = NewColumn {
            name: "v".into(),
            field: Some(ColumnType::F64),
        };
        let tables = ["a", "b"].map(|name| (Arc::<str>::from(name), vec![column.clone()]));
        state.add_columns(&"d".into(), &tables, 10);
        state
    }

    #[test]
    fn renamed_table_keeps_its_id_and_cannot_replace_another() {
        let mut state = state_with_two_tables();
        let rename = |name: &str| TableChange::Rename(name.into());
        assert!(matches!(
            state.alter_table(TableId(1), &rename("b")),
            CommandResult::Schema(SchemaError::CannotAlter { .. })
        ));
        for _retry in 0..2 {
            let result = state.alter_table(TableId(1), &rename("longer"));
            assert_eq!(result, CommandResult::Done);
        }
        assert_eq!(&*state.catalog.table(TableId(1)).unwrap().1.name, "longer");
        assert_eq!(state.catalog.databases["d"].tables.len(), 2);
        assert_eq!(state.clone().after_load(), state);
    }

    #[test]
    fn table_with_its_own_retention_stops_following_the_database() {
        let mut state = state_with_two_tables();
        let database = DatabaseId(1);
        let advance = |time| Command::AdvanceCutoff {
            database,
            cutoff: Timestamp(time),
        };
        state.apply(&advance(10));
        let unlimited = TableChange::Retention(Some(TableRetention::Unlimited));
        state.alter_table(TableId(1), &unlimited);
        state.apply(&advance(20));

        let json = serde_json::to_string(&state.cutoffs).unwrap();
        assert_eq!(json, r#"{"1":20,"1.1":10}"#);
        let cutoffs: model::Cutoffs = serde_json::from_str(&json).unwrap();
        assert_eq!(
            [1, 2].map(|id| cutoffs.of(database, TableId(id)).0),
            [10, 20]
        );
    }
}
