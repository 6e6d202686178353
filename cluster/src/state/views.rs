//! The commands that create and drop materialized views.

use std::sync::Arc;

use model::schema::{MAX_SCHEMA_BYTES, SchemaError};
use model::view::ViewDefinition;
use model::{TableId, TableSchema};

use super::ClusterState;
use super::command::CommandResult;
use super::schema::table_size;

impl ClusterState {
    pub(super) fn create_view(&mut self, source: TableId, view: &ViewDefinition) -> CommandResult {
        let Some((database, old)) = self.catalog.table(source) else {
            return CommandResult::TableNotFound;
        };
        let existing = database.view(&view.name);
        if existing.is_some_and(|(table, other)| table.id == source && other.definition == *view) {
            return CommandResult::Done;
        }
        if existing.is_some() || database.tables.contains_key(&view.name) {
            return CommandResult::Schema(SchemaError::InvalidView {
                view: view.name.clone(),
                reason: "a table or view of that name exists; choose another name".to_owned(),
            });
        }
        if self.has_full_schema() {
            return CommandResult::Schema(SchemaError::SchemaTooLarge {
                limit: MAX_SCHEMA_BYTES,
            });
        }

        let database = database.name.clone();
        let mut table = TableSchema::clone(old);
        if let Err(error) = table.add_view(TableId(self.next_table), view.clone()) {
            return CommandResult::Schema(error);
        }

        self.next_table += 1;
        let next_table = self.next_table;
        self.catalog_mut().next_table = next_table;
        self.replace_table(&database, table);
        CommandResult::Done
    }

    pub(super) fn drop_view(&mut self, id: TableId) -> CommandResult {
        if let Some((database, state)) = self.catalog.table(id)
            && let Some(source) = &state.view_source
        {
            let database = database.name.clone();
            let mut table = TableSchema::clone(source);
            table.views.retain(|view| view.id != id);
            table.version += 1;
            self.replace_table(&database, table);
        }
        CommandResult::Done
    }

    fn replace_table(&mut self, database: &str, table: TableSchema) {
        self.schema_bytes += table_size(&table);
        let database = self.database_mut(database);
        let old = database.tables.insert(table.name.clone(), Arc::new(table));
        let names = database
            .views()
            .map(|(_, view)| view.definition.name.clone());
        database.view_names = names.collect();
        self.schema_bytes -= old.map_or(0, |old| table_size(&old));
    }
}
