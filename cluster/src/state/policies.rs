//! Commands that create and alter retention policies, and choose the default one
//! (docs/design/reasons.md#retention).
//!
//! A database always has an entry under its own name: its default policy, or a placeholder.

use std::sync::Arc;

use model::policy::policy_database;
use model::schema::{MAX_DATABASES, SchemaError, validate_database_name};
use model::{DatabaseId, DatabaseSchema, RetentionPolicy};
use serde::{Deserialize, Serialize};

use super::ClusterState;
use super::command::CommandResult;

/// The effect of a new retention policy on the default of its database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyRole {
    /// It is the default policy of a database that is new or has no policies. If the database has
    /// any, nothing is created.
    First,
    /// It becomes the default.
    Default,
    /// The default stays.
    Additional,
}

/// A change to a retention policy. Repeating a command has no further effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PolicyCommand {
    /// Creates a policy, unless one of that name exists.
    Create {
        database: Arc<str>,
        policy: RetentionPolicy,
        retention_ns: Option<i64>,
        role: PolicyRole,
    },
    /// Replaces the settings of the policy that has the name of `policy`.
    Alter {
        database: Arc<str>,
        policy: RetentionPolicy,
        makes_default: bool,
    },
}

impl ClusterState {
    pub(super) fn apply_policy(&mut self, command: &PolicyCommand) -> CommandResult {
        match command {
            PolicyCommand::Create {
                database,
                policy,
                retention_ns,
                role,
            } => self.create_policy(database, policy, *retention_ns, *role),
            PolicyCommand::Alter {
                database,
                policy,
                makes_default,
            } => {
                let Some(id) = self.catalog.policy(database, &policy.name).map(|p| p.id) else {
                    return CommandResult::DatabaseNotFound;
                };
                if *makes_default
                    && let Err(error) = self.check_default_may_become(database, &policy.name)
                {
                    return CommandResult::Schema(error);
                }
                self.stored_database_mut(id).options.policy = policy.clone();
                if *makes_default {
                    self.make_default(id);
                }
                CommandResult::Done
            }
        }
    }

    fn create_policy(
        &mut self,
        database: &str,
        policy: &RetentionPolicy,
        retention_ns: Option<i64>,
        role: PolicyRole,
    ) -> CommandResult {
        let exists = match role {
            _ if self.restore_of(database).is_some() => return CommandResult::Restoring,
            PolicyRole::First => !self.catalog.policies(database).is_empty(),
            _ if self.catalog.database(database).is_none() => {
                return CommandResult::DatabaseNotFound;
            }
            _ => self.catalog.policy(database, &policy.name).is_some(),
        };
        if exists {
            return CommandResult::Done;
        }

        let name = policy_database(database, &policy.name);
        if let Err(error) = validate_database_name(&name).and_then(|()| self.check_room_for(1)) {
            return CommandResult::Schema(error);
        }

        if role == PolicyRole::Default
            && let Err(error) = self.check_default_may_become(database, &policy.name)
        {
            return CommandResult::Schema(error);
        }

        let mut schema = self.catalog.draft_database(&name);
        schema.options.policy = policy.clone();
        schema.retention_ns = retention_ns;
        let id = self.add_policy(schema);
        if role != PolicyRole::Additional {
            self.make_default(id);
        }
        CommandResult::Done
    }

    /// Checks that `count` more policies stay within the limit on databases.
    pub(super) fn check_room_for(&self, count: usize) -> Result<(), SchemaError> {
        let limit = MAX_DATABASES;
        if self.catalog.databases.len() + count > limit {
            return Err(SchemaError::TooManyDatabases { limit });
        }
        Ok(())
    }

    /// Assigns an id to a new policy and lists it.
    pub(super) fn add_policy(&mut self, mut schema: DatabaseSchema) -> DatabaseId {
        let id = DatabaseId(self.next_database);
        self.next_database += 1;
        schema.id = id;
        self.list_policy(Arc::new(schema));
        id
    }

    /// Lists a policy. It is the default if its database has none, or a placeholder of its name.
    pub(super) fn list_policy(&mut self, policy: Arc<DatabaseSchema>) {
        let default = self.catalog.databases.get(policy.base_name());
        if default.is_none_or(|default| default.policy_name() == policy.policy_name()) {
            self.replace_default(policy);
        } else {
            self.list_as(policy.qualified_name().into(), policy);
        }
    }

    /// Hides a policy under the name `D/P`. A placeholder takes the place of a default policy.
    pub(super) fn hide_policy(&mut self, id: DatabaseId) {
        let policy = self.stored_database_mut(id);
        let placeholder = policy.is_default_policy().then(|| {
            let mut placeholder = DatabaseSchema::empty(id, &policy.name, &policy.routing_tag);
            placeholder.options = policy.options.clone();
            placeholder.options.policy.is_placeholder = true;
            placeholder
        });

        self.hide_schema(id);
        let hidden = self.stored_database_mut(id);
        hidden.name = hidden.qualified_name().into();
        if let Some(placeholder) = placeholder {
            let placeholder = self.add_policy(placeholder);
            self.transfer_tasks(id, placeholder);
        }
    }

    fn make_default(&mut self, id: DatabaseId) {
        let name = self.stored_database_mut(id).name.clone();
        if let Some(policy) = self.catalog_mut().databases.remove(&name) {
            self.replace_default(policy);
        }
    }

    /// Lists `policy` as `D`. The earlier default stays as `D/P`, unless it is a placeholder.
    fn replace_default(&mut self, policy: Arc<DatabaseSchema>) {
        let name: Arc<str> = policy.base_name().into();
        if let Some(earlier) = self.task_owner(&name) {
            self.transfer_tasks(earlier, policy.id);
        }
        match self.catalog.databases.get(&name).cloned() {
            Some(earlier) if earlier.options.policy.is_placeholder => {
                self.hide_schema(earlier.id);
                self.purge_hidden(earlier.id, None);
            }
            Some(earlier) => self.list_as(earlier.qualified_name().into(), earlier),
            None => {}
        }
        self.list_as(name, policy);
    }

    fn list_as(&mut self, name: Arc<str>, mut policy: Arc<DatabaseSchema>) {
        Arc::make_mut(&mut policy).name = name.clone();
        self.catalog_mut().databases.insert(name, policy);
    }
}
