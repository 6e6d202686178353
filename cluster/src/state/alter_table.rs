//! The effect of `ALTER TABLE` on the cluster state.

use model::schema::SchemaError;
use model::{TableChange, TableId};

use super::ClusterState;
use super::command::CommandResult;

impl ClusterState {
    /// Alters a table. For the id of a view, the only possible change is a new name.
    pub(super) fn alter_table(&mut self, id: TableId, change: &TableChange) -> CommandResult {
        let Some((database, old)) = self
            .catalog
            .table(id)
            .filter(|_| self.catalog.is_visible(id))
        else {
            return CommandResult::TableNotFound;
        };
        let changed = match old.changed(change, &database.routing_tag) {
            Ok(Some(table)) => table,
            Ok(None) => return CommandResult::Done,
            Err(error) => return CommandResult::Schema(error),
        };
        let checked = self
            .check_scopes_allow(database, old, change)
            .and_then(|()| self.check_issuers_allow(database, old, change))
            .and_then(|()| self.check_replications_allow(old, change))
            .and_then(|()| self.check_assignments_allow(database.id, old, Some(&changed)));
        if let Err(error) = checked {
            return CommandResult::Schema(error);
        }
        if changed.name != old.name && database.has_name(&changed.name) {
            return CommandResult::Schema(SchemaError::CannotAlter {
                table: old.name.clone(),
                reason: format!(
                    "table '{}' already exists; choose another name",
                    changed.name
                ),
            });
        }

        self.update_table(id, |table| match table.view_mut(id) {
            Some(view) => {
                view.definition.name = changed.name;
                table.fence_earlier_versions();
            }
            None => *table = changed,
        });
        CommandResult::Done
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use model::ColumnType;
    use model::Timestamp;
    use model::schema::NewColumn;

    use super::*;
    use crate::state::command::Command;
    use crate::{Permission, Scope, Token, TokenHash};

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
    fn no_tag_loses_or_gets_the_name_in_a_scope_until_its_token_is_revoked() {
        let mut state = state_with_two_tables();
        let tag = |name: &str| {
            vec![NewColumn {
                name: name.into(),
                field: None,
            }]
        };
        let tags = [("a".into(), tag("customer")), ("b".into(), tag("site"))];
        state.add_columns(&"d".into(), &tags, 10);

        let scope = Scope::new("customer", ["acme".to_owned()]).unwrap();
        let token = Token {
            permissions: vec![Permission::Read],
            database: Some("d".into()),
            scope: Some(scope.into()),
            ..Token::admin("acme", TokenHash::from_secret("a"), Timestamp(0))
        };
        let command = Command::CreateToken { token };
        state.apply(&command);

        let rename = |state: &mut ClusterState, table: u32, from: &str, to: &str| {
            let (_, schema) = state.catalog.table(TableId(table)).unwrap();
            let change = TableChange::RenameColumn(schema.column(from).unwrap().id, to.into());
            let result = state.alter_table(TableId(table), &change);
            result.into_result("d", None)
        };
        let renames = [(1, "customer", "owner"), (2, "site", "customer")];
        for (table, from, to) in renames {
            let error = rename(&mut state, table, from, to).unwrap_err().to_string();
            assert!(error.ends_with("alluvium token revoke acme"), "{error}");
        }
        // A field of that name decides nothing.
        rename(&mut state, 2, "v", "customer").unwrap();
        rename(&mut state, 2, "customer", "v").unwrap();

        let name = "acme".into();
        state.apply(&Command::RevokeToken { name });
        for (table, from, to) in renames {
            rename(&mut state, table, from, to).unwrap();
        }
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
}
