//! The commands that create a materialized view, and that create and drop plain views.

use std::sync::Arc;

use model::plain_view::MAX_VIEWS_PER_DATABASE;
use model::schema::{MAX_SCHEMA_BYTES, SchemaError};
use model::view::ViewDefinition;
use model::{DatabaseId, PlainView, TableId, TableSchema};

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
        if database.has_name(&view.name) {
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

    pub(super) fn create_plain_view(
        &mut self,
        database: DatabaseId,
        view: &PlainView,
        or_replace: bool,
    ) -> CommandResult {
        let Some(schema) = self.catalog.databases.values().find(|d| d.id == database) else {
            return CommandResult::DatabaseNotFound;
        };
        let replaced = schema.plain_views.get(&view.name).filter(|_| or_replace);
        if replaced.is_none() && schema.has_name(&view.name) {
            let reason = "a table or view of that name exists; choose another name";
            return CommandResult::InvalidPlainView(reason.to_owned());
        }
        if replaced.is_none() && schema.plain_views.len() >= MAX_VIEWS_PER_DATABASE {
            return CommandResult::InvalidPlainView(format!(
                "the database has {MAX_VIEWS_PER_DATABASE} views (limit max_views_per_database, \
                 fixed); drop one that system.views lists"
            ));
        }
        if self.has_full_schema() {
            return CommandResult::Schema(SchemaError::SchemaTooLarge {
                limit: MAX_SCHEMA_BYTES,
            });
        }

        let id = replaced.map_or(TableId(self.next_table), |old| old.id);
        self.schema_bytes = self.schema_bytes + view.size() - replaced.map_or(0, |old| old.size());
        self.next_table += u32::from(replaced.is_none());
        let next_table = self.next_table;
        self.catalog_mut().next_table = next_table;

        let schema = self.stored_database_mut(database);
        let view = Arc::new(PlainView { id, ..view.clone() });
        schema.plain_views.insert(view.name.clone(), view);
        schema.options.policy.is_placeholder = false;
        CommandResult::Done
    }

    pub(super) fn drop_plain_view(&mut self, database: DatabaseId, id: TableId) -> CommandResult {
        if self.catalog.stored_database(database).is_none() {
            return CommandResult::DatabaseNotFound;
        }
        let views = &mut self.stored_database_mut(database).plain_views;
        let dropped = views.extract_if(.., |_, view| view.id == id);
        let bytes: usize = dropped.map(|(_, view)| view.size()).sum();
        self.schema_bytes -= bytes;
        CommandResult::Done
    }
}
