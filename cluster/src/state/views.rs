//! The command that creates a materialized view.

use model::schema::{MAX_SCHEMA_BYTES, SchemaError};
use model::view::ViewDefinition;
use model::{TableId, TableSchema};

use super::ClusterState;
use super::command::CommandResult;

impl ClusterState {
    pub(super) fn create_view(&mut self, source: TableId, view: &ViewDefinition) -> CommandResult {
        let Some((database, old)) = self
            .catalog
            .table(source)
            .filter(|_| self.catalog.is_visible(source))
        else {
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

        let mut table = TableSchema::clone(old);
        if let Err(error) = table.add_view(TableId(self.next_table), view.clone()) {
            return CommandResult::Schema(error);
        }

        self.next_table += 1;
        let next_table = self.next_table;
        self.catalog_mut().next_table = next_table;
        self.update_table(source, |source| *source = table);
        CommandResult::Done
    }
}
