//! Catalog operations for other crates: creating and altering databases and tables. The metadata
//! group commits each change.

use std::sync::Arc;

use model::schema::{NewColumn, SchemaError};
use model::{Catalog, DatabaseOption, DatabaseSchema, TableId, TableSchema};

use crate::context::NodeContext;
use crate::controller::retention::RetentionController;
use crate::metadata::MetadataClient;
use crate::replica_manager::ReplicaManager;
use crate::routing::ShardRouter;
use crate::state::command::{Command, CommandResult};
use crate::state::missing_columns;
use crate::{Error, Result};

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

        let Some(time_position) = time_position else {
            return self.create_attribute_table(database, table, columns).await;
        };
        let added = self
            .add_columns(database, vec![(table.into(), columns)])
            .await?;
        if let Some(error) = added.rejected.into_iter().next() {
            return Err(Error::Schema(error));
        }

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

    /// Creates an attribute table in one command, so that it never holds a point. Returns `false` if
    /// a write has just created a table of that name.
    async fn create_attribute_table(
        &self,
        database: &str,
        table: &str,
        columns: Vec<NewColumn>,
    ) -> Result<bool> {
        let command = Command::CreateAttributeTable {
            database: database.into(),
            table: table.into(),
            columns,
        };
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

    /// Resumes the retention that a restore has paused, and returns the affected databases. Their
    /// expired rows are hidden on return.
    pub async fn resume_retention(&self) -> Result<Vec<Arc<str>>> {
        self.metadata.refresh().await?;
        let paused = self.metadata.paused_databases();
        self.metadata.propose(Command::ResumeRetention).await?;
        self.retention.advance(None).await?;
        Ok(paused)
    }
}
