//! Catalog operations for other crates: creating and altering databases and tables. The metadata
//! group commits each change.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::schema::{NewColumn, SchemaError};
use model::{Catalog, DatabaseOption, DatabaseSchema, DeclaredType, TableId, TableSchema};

use crate::context::NodeContext;
use crate::controller::retention::RetentionController;
use crate::metadata::MetadataClient;
use crate::replica_manager::ReplicaManager;
use crate::routing::ShardRouter;
use crate::state::command::{Command, CommandResult, split_columns};
use crate::state::missing_columns;
use crate::{ClusterVersion, Error, Result};

/// The declared types of new columns, by name.
pub type DeclaredTypes = BTreeMap<Arc<str>, DeclaredType>;

/// The result of a request to add columns.
#[derive(Clone, Debug)]
pub struct AddColumnsResult {
    /// The catalog, including every column that could be added.
    pub catalog: Arc<Catalog>,
    /// One error for each rejected table or column; empty if all were added.
    pub rejected: Vec<SchemaError>,
}

/// Creates, alters and drops databases and tables.
pub struct CatalogService {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) replicas: Arc<ReplicaManager>,
    pub(crate) router: Arc<ShardRouter>,
    pub(crate) retention: Arc<RetentionController>,
    /// Held while a column is altered, because many writes request the same change at once.
    pub(crate) alter_lock: tokio::sync::Mutex<()>,
}

impl CatalogService {
    /// Creates the database `D` or the retention policy `D/P`. Succeeds if one with the same name
    /// and settings already exists.
    ///
    /// `retention_ns` is in nanoseconds; `None` retains rows forever.
    ///
    /// # Errors
    ///
    /// Returns [`Error::DatabaseExists`] if the database exists with different settings, and
    /// [`Error::Schema`] if a name is invalid or there are too many databases.
    pub async fn create_database(
        &self,
        name: &str,
        routing_tag: Option<&str>,
        retention_ns: Option<i64>,
    ) -> Result<Arc<DatabaseSchema>> {
        let command = Command::CreateDatabase {
            name: name.into(),
            routing_tag: routing_tag.map(Into::into),
            retention_ns,
        };
        self.metadata
            .propose(command)
            .await?
            .into_result(name, None)?;

        let database = self
            .metadata
            .catalog()
            .database(name)
            .cloned()
            .ok_or_else(|| Error::DatabaseNotFound {
                name: name.to_owned(),
            })?;
        if retention_ns.is_some() {
            self.retention.advance(Some(database.id)).await?;
        }
        Ok(database)
    }

    /// Commits new tables and columns. Identical existing definitions are accepted, and each
    /// rejected one is reported in the result.
    ///
    /// If a column has a type conflict, no other column is added to its table, because the lines
    /// that contain the conflict are rejected entirely. A long list is split into several commands
    /// (`state::command`), and this rule applies to each command separately.
    pub async fn add_columns(
        &self,
        database: &str,
        tables: Vec<(Arc<str>, Vec<NewColumn>)>,
    ) -> Result<AddColumnsResult> {
        let catalog = self.metadata.catalog();
        let Some(schema) = catalog.database(database) else {
            return Err(Error::DatabaseNotFound {
                name: database.to_owned(),
            });
        };

        let missing = missing_columns(schema, &tables);
        if missing.is_empty() {
            return Ok(AddColumnsResult {
                catalog,
                rejected: Vec::new(),
            });
        }

        let mut rejected = Vec::new();
        for result in self
            .metadata
            .add_columns(&database.into(), missing, self.column_limit())
            .await?
        {
            match result {
                CommandResult::ColumnsAdded { rejected: errors } => rejected.extend(errors),
                other => other.into_result(database, None)?,
            }
        }

        Ok(AddColumnsResult {
            catalog: self.metadata.catalog(),
            rejected,
        })
    }

    /// Creates a table. Returns `false`, and changes nothing, if a table of that name exists.
    ///
    /// `columns` excludes `time`, which was declared after `time_position` of them. Without a
    /// position, the table is an attribute table.
    ///
    /// # Errors
    ///
    /// Returns [`Error::DatabaseNotFound`] if the database is missing, and [`Error::Schema`] if a
    /// name is invalid, two columns conflict or a limit is exceeded.
    pub async fn create_table(
        &self,
        database: &str,
        table: &str,
        columns: Vec<NewColumn>,
        time_position: Option<u16>,
    ) -> Result<bool> {
        let types = DeclaredTypes::new();
        self.create_declared_table(database, table, columns, &types, time_position)
            .await
    }

    /// Like [`create_table`](Self::create_table), and gives some of the columns declared `types`.
    /// Those of tags are left out during an upgrade.
    ///
    /// # Errors
    ///
    /// Also fails if a type needs an upgrade that is incomplete.
    pub async fn create_declared_table(
        &self,
        database: &str,
        table: &str,
        columns: Vec<NewColumn>,
        types: &DeclaredTypes,
        time_position: Option<u16>,
    ) -> Result<bool> {
        self.metadata.refresh().await?;
        let catalog = self.metadata.catalog();
        let schema = catalog
            .database(database)
            .ok_or_else(|| Error::DatabaseNotFound {
                name: database.to_owned(),
            })?;

        if schema.tables.contains_key(table) {
            return Ok(false);
        }
        if columns.is_empty() {
            return Err(Error::InvalidRequest(format!(
                "table '{table}' has no columns: add a tag or a field"
            )));
        }

        // Validate first, because `add_columns` commits the valid columns of an invalid list.
        let mut draft = TableSchema::new(TableId(0), schema.id, table.into());
        for column in &columns {
            draft
                .add(column, &schema.routing_tag, self.column_limit())
                .map_err(Error::Schema)?;
        }

        // A node of release 0.3 would drop the type of a tag.
        let mut types = types.clone();
        if self.metadata.version() < ClusterVersion::DEFAULTS {
            types.retain(|name, _| draft.column(name).is_none_or(|column| !column.is_tag()));
        }
        let types = &types;

        let Some(time_position) = time_position else {
            return self
                .create_attribute_table(database, table, columns, types)
                .await;
        };
        self.add_declared_columns(database, table, columns, types)
            .await?;

        let command = Command::DeclareColumnOrder {
            database: database.into(),
            table: table.into(),
            time_position,
        };
        let result = self.metadata.propose(command).await?;
        result.into_result(database, None)?;

        // A node without the order would assign the values of an `INSERT` to other columns.
        self.metadata.wait_for_propagation().await;
        Ok(true)
    }

    /// Adds `columns` to one table, and gives some of the fields declared `types`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Schema`] if a column is rejected.
    pub async fn add_declared_columns(
        &self,
        database: &str,
        table: &str,
        columns: Vec<NewColumn>,
        types: &DeclaredTypes,
    ) -> Result<()> {
        let first_error = |rejected: Vec<SchemaError>| match rejected.into_iter().next() {
            Some(error) => Err(Error::Schema(error)),
            None => Ok(()),
        };
        let tables = vec![(table.into(), columns)];
        if types.is_empty() {
            return first_error(self.add_columns(database, tables).await?.rejected);
        }

        for tables in split_columns(tables) {
            let columns = tables.iter().flat_map(|(_, columns)| columns);
            let command = Command::DeclareTypes {
                database: database.into(),
                table: table.into(),
                types: columns
                    .filter_map(|column| Some((column.name.clone(), *types.get(&column.name)?)))
                    .collect(),
                addition: Box::new(Command::AddColumns {
                    database: database.into(),
                    tables,
                    column_limit: self.column_limit(),
                }),
            };
            match self.metadata.propose(command).await? {
                CommandResult::ColumnsAdded { rejected } => first_error(rejected)?,
                other => other.into_result(database, None)?,
            }
        }

        // A node without the column would take text for it as a new string field.
        self.metadata.wait_for_propagation().await;
        self.ensure_declared(database, table, types)
    }

    /// Fails if a write created one of the fields first, so that it lacks its temporal type.
    fn ensure_declared(&self, database: &str, table: &str, types: &DeclaredTypes) -> Result<()> {
        let catalog = self.metadata.catalog();
        let schema = catalog.database(database).and_then(|d| d.tables.get(table));
        for (name, declared) in types.iter().filter(|(_, declared)| declared.is_temporal()) {
            let column = schema.and_then(|schema| schema.column(name));
            if let Some(column) = column.filter(|column| column.declared != Some(*declared)) {
                return Err(Error::Schema(SchemaError::Conflict {
                    table: table.into(),
                    column: name.clone(),
                    existing: column.type_name().to_owned(),
                    requested: declared.name().to_owned(),
                }));
            }
        }
        Ok(())
    }

    /// Creates an attribute table in one command, so that it never holds a point. Returns `false` if
    /// a write has just created a table of that name.
    async fn create_attribute_table(
        &self,
        database: &str,
        table: &str,
        columns: Vec<NewColumn>,
        types: &DeclaredTypes,
    ) -> Result<bool> {
        let mut command = Command::CreateAttributeTable {
            database: database.into(),
            table: table.into(),
            columns,
        };
        if !types.is_empty() {
            command = Command::DeclareTypes {
                database: database.into(),
                table: table.into(),
                types: types.clone(),
                addition: Box::new(command),
            };
        }
        let result = self.metadata.propose(command).await?;
        result.into_result(database, None)?;

        self.metadata.wait_for_propagation().await;
        let catalog = self.metadata.catalog();
        let created = catalog.database(database).and_then(|d| d.tables.get(table));
        Ok(created.is_some_and(|table| table.is_attribute_table))
    }

    /// Returns the maximum number of columns per table.
    pub fn column_limit(&self) -> usize {
        self.context.options.max_columns_per_table
    }

    /// Sets the listed options of a database and leaves the others.
    ///
    /// # Errors
    ///
    /// Returns [`Error::DatabaseNotFound`] if the database is missing.
    pub async fn set_database_options(
        &self,
        database: &str,
        options: &[DatabaseOption],
    ) -> Result<()> {
        if options.is_empty() {
            return Ok(());
        }

        let enables_tier =
            |option: &DatabaseOption| matches!(option, DatabaseOption::TierAfter(Some(_)));
        let lacks_store = self.context.local_node.roles.storage && self.context.tier.is_none();
        if lacks_store && options.iter().any(enables_tier) {
            return Err(Error::InvalidRequest(format!(
                "tier_after of database \"{database}\" was not set, because there is no object \
                 store: start every storage node with --object-store URL"
            )));
        }

        let command = Command::SetDatabaseOptions {
            database: database.into(),
            options: options.to_vec(),
        };
        self.metadata
            .propose(command)
            .await?
            .into_result(database, None)?;

        // A node with the old options would accept points that the new ones reject.
        self.metadata.wait_for_propagation().await;
        Ok(())
    }

    /// Names the device tag of `database` and its retention policies. It applies to new tables and
    /// to those that lack their own. No row moves.
    ///
    /// # Errors
    ///
    /// Returns [`Error::DatabaseNotFound`] if the database is missing, and [`Error::Schema`] if the
    /// name is invalid or is that of a field in such a table.
    pub async fn set_device_tag(&self, database: &str, tag: &str) -> Result<()> {
        let command = Command::SetDeviceTag {
            database: database.into(),
            tag: tag.into(),
        };
        let result = self.metadata.propose(command).await?;
        result.into_result(database, None)?;

        self.metadata.wait_for_propagation().await;
        Ok(())
    }

    /// Resumes the retention that a restore has paused, in all databases or in the database or policy
    /// `only`. Returns the affected policies, whose expired rows are hidden on return.
    ///
    /// # Errors
    ///
    /// Returns [`Error::DatabaseNotFound`] if `only` is missing.
    pub async fn resume_retention(&self, only: Option<&str>) -> Result<Vec<Arc<str>>> {
        self.metadata.refresh().await?;
        let mut paused = self.metadata.paused_databases();
        let mut command = Command::ResumeRetention;
        if let Some(name) = only {
            self.metadata.ensure_not_restoring(name)?;
            let catalog = self.metadata.catalog();
            if catalog.database(name).is_none() {
                let name = name.to_owned();
                return Err(Error::DatabaseNotFound { name });
            }

            let selected = catalog.policies(name);
            paused.retain(|other| selected.iter().any(|policy| policy.name == *other));
            let policies = selected.iter().map(|policy| policy.id).collect();
            command = Command::ResumeRetentionOf { policies };
        }

        self.metadata.propose(command).await?;
        self.retention.advance(None).await?;
        Ok(paused)
    }
}
