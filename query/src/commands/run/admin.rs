//! The commands that contain no query. Each returns a short status message.

use std::sync::Arc;

use cluster::{Cluster, Removal, TaskKind};
use model::schema::{Alteration, ColumnChange, DEFAULT_DATABASE, TIME_COLUMN, sql_name};
use model::text::quote_literal;
use model::{Column, DatabaseOption, DatabaseSchema, DeclaredType, TableId};

use super::CommandContext;
use super::undo::with_undo_hint;
use crate::Result;
use crate::catalog::materialized_view::materialize;
use crate::commands::columns::{self, Role, TableDefinition};
use crate::commands::syntax::alter_table::{Action, AlterTable, new_columns};
use crate::commands::syntax::cursor::TableName;
use crate::error::Error;
use crate::options::QueryOptions;
use crate::rpc::client;

impl CommandContext<'_> {
    pub(super) async fn flush(&self, table: Option<TableName>) -> Result<String> {
        for table in self.resolve_tables(table.as_ref()).await? {
            self.cluster.maintenance_service().flush(table).await?;
        }
        Ok("flushed".to_owned())
    }

    pub(super) async fn compact(&self, table: Option<TableName>) -> Result<String> {
        for table in self.resolve_tables(table.as_ref()).await? {
            self.cluster.maintenance_service().compact(table).await?;
        }
        Ok("compacted".to_owned())
    }

    pub(super) async fn create_database(
        &self,
        name: String,
        if_not_exists: bool,
        routing_tag: Option<String>,
        retention_ns: Option<i64>,
        options: Vec<DatabaseOption>,
    ) -> Result<String> {
        let cluster = self.cluster;
        // The options of an existing database must not change without admin permission.
        if !options.is_empty() {
            cluster.metadata().refresh().await?;
        }
        if cluster.catalog().database(&name).is_some() {
            return if if_not_exists {
                Ok(format!("database {name} already exists"))
            } else {
                Err(Error::sql(format!(
                    "database {name} already exists: use CREATE DATABASE IF NOT EXISTS to \
                         ignore this"
                )))
            };
        }

        match cluster
            .catalog_service()
            .create_database(&name, routing_tag.as_deref(), retention_ns)
            .await
        {
            // Another node created it concurrently.
            Err(cluster::Error::DatabaseExists { .. }) if if_not_exists => {
                Ok(format!("database {name} already exists"))
            }
            result => {
                result?;
                let catalog = cluster.catalog_service();
                catalog.set_database_options(&name, &options).await?;
                Ok(format!("created database {name}"))
            }
        }
    }

    pub(super) async fn create_table(
        &self,
        name: TableName,
        if_not_exists: bool,
        mut definition: TableDefinition,
    ) -> Result<String> {
        let database = name.database.as_deref().unwrap_or(self.database);
        // Another node may just have created or dropped a table of this name.
        self.cluster.metadata().refresh().await?;
        let schema = find_target_database(self.cluster, database).await?;
        if let Some(earlier) = schema.latest_table(&name.table) {
            definition.inherit_attribute_key(earlier);
        }
        let kind = if definition.is_attribute_table {
            "attribute table"
        } else {
            "table"
        };
        let tags = definition.infer_tags(&schema.implied_tags(&name.table));
        check_series_key(&schema, &name.table, &mut definition)?;
        if create_table(self.cluster, database, &name.table, definition).await? {
            let created = format!("created {kind} {}", name.table);
            Ok(match &tags[..] {
                [] => created,
                [tag] => format!("{created} with {tag} as a tag"),
                _ => format!("{created} with {} as tags", tags.join(", ")),
            })
        } else if if_not_exists {
            Ok(format!("table {} already exists", name.table))
        } else {
            Err(Error::table_exists(&name.table))
        }
    }

    pub(super) async fn drop_database(
        &self,
        name: String,
        if_exists: bool,
        removal: Removal,
    ) -> Result<String> {
        match find_database(self.cluster, &name).await {
            // The drop ends a restore.
            Err(_) if self.cluster.metadata().ensure_not_restoring(&name).is_err() => {}
            Err(Error::DatabaseNotFound { .. }) if if_exists => {
                return Ok(format!("database {name} does not exist"));
            }
            lookup => drop(lookup?),
        }
        let dropped = self
            .cluster
            .catalog_service()
            .drop_database(&name, removal)
            .await?;
        Ok(with_undo_hint(format!("dropped database {name}"), dropped))
    }

    pub(super) async fn drop_table(
        &self,
        name: TableName,
        if_exists: bool,
        removal: Removal,
    ) -> Result<String> {
        let cluster = self.cluster;
        let table_database = name.database.as_deref().unwrap_or(self.database);
        let lookup = find_table(cluster, self.database, &name).await;
        Error::ensure_not_plain_view(
            &cluster.catalog(),
            table_database,
            &name.table,
            "use DROP VIEW",
        )?;
        let is_view = cluster
            .catalog()
            .database(table_database)
            .is_some_and(|database| database.view(&name.table).is_some());
        if is_view {
            return Err(Error::sql(format!(
                "{} is a materialized view: use DROP MATERIALIZED VIEW",
                name.table
            )));
        }

        match lookup {
            Err(e) if if_exists && e.is_not_found() => {
                return Ok(format!("table {} does not exist", name.table));
            }
            lookup => lookup?,
        };

        let dropped = cluster
            .catalog_service()
            .drop_table(table_database, &name.table, removal)
            .await?;
        Ok(with_undo_hint(
            format!("dropped table {}", name.table),
            dropped,
        ))
    }

    pub(super) async fn alter_database(
        &self,
        database: String,
        device_tag: Option<String>,
        retention_ns: Option<Option<i64>>,
        options: Vec<DatabaseOption>,
        removal: Removal,
    ) -> Result<String> {
        let cluster = self.cluster;
        find_database(cluster, &database).await?;
        let catalog = cluster.catalog_service();
        let naming = match device_tag {
            Some(tag) => Some(set_device_tag(cluster, &database, &tag).await?),
            None => None,
        };
        catalog.set_database_options(&database, &options).await?;
        let mut shortening = None;
        if let Some(retention_ns) = retention_ns {
            shortening = catalog
                .set_retention(&database, retention_ns, removal)
                .await?;
            materialize(cluster, &database, |_, _| true).await;
        }

        let message = match naming {
            Some(naming) => format!("altered database {database}: {naming}"),
            None if options.is_empty() => format!("set retention of database {database}"),
            None => format!("altered database {database}"),
        };
        Ok(with_undo_hint(message, shortening))
    }

    pub(super) async fn drop_alert(&self, name: String, if_exists: bool) -> Result<String> {
        let database = self.database;
        let tasks = self.cluster.task_service();
        match tasks.find(database, TaskKind::Alert, &name).await? {
            Some(_) => tasks.remove(database, TaskKind::Alert, &name).await?,
            None if if_exists => return Ok(format!("alert {name} does not exist")),
            None => {
                return Err(Error::sql(format!(
                    "alert {name} does not exist in database {database}: see system.tasks"
                )));
            }
        }
        Ok(format!("dropped alert {name}"))
    }

    pub(super) async fn kill_query(&self, id: u64) -> Result<String> {
        if self.execution.executor.registry.kill(id).is_err() {
            client::kill_query(self.cluster, id).await?;
        }
        Ok(format!("killed query {id}"))
    }

    /// Resolves the target of `FLUSH` or `COMPACT`: the named table, or else all tables that the client
    /// may access. `None` stands for all tables.
    async fn resolve_tables(&self, table_name: Option<&TableName>) -> Result<Vec<Option<TableId>>> {
        let cluster = self.cluster;
        let database = self.database;
        // Another node may just have created a table, or dropped and re-created one.
        cluster.metadata().refresh().await?;
        Ok(match (table_name, self.options.access.only_database()) {
            (Some(table), _) => vec![Some(find_table(cluster, database, table).await?)],
            (None, None) => {
                // As for queries, the default database is valid even if a new node has not created it
                // yet.
                if database != DEFAULT_DATABASE {
                    find_database(cluster, database).await?;
                }
                vec![None]
            }
            (None, Some(only_database)) => {
                find_database(cluster, only_database).await?;
                cluster
                    .catalog()
                    .policies(only_database)
                    .into_iter()
                    .flat_map(|policy| policy.tables.values())
                    .map(|table| Some(table.id))
                    .collect()
            }
        })
    }
}

/// Names the device tag of `database`, and returns a sentence that lists the tables which took it.
async fn set_device_tag(cluster: &Cluster, database: &str, tag: &str) -> Result<String> {
    cluster.metadata().refresh().await?;
    let before = cluster.catalog();
    let catalog = cluster.catalog_service();
    catalog.set_device_tag(database, tag).await?;

    let mut present = Vec::new();
    let mut absent = Vec::new();
    let mut unchanged = Vec::new();
    for policy in cluster.catalog().policies(database) {
        for table in policy.tables.values() {
            let earlier = before.table(table.id);
            let has_changed =
                earlier.is_some_and(|(_, earlier)| earlier.device_tag != table.device_tag);
            let name = table_path(database, policy, &table.name);
            match table.device_column() {
                Some(_) if has_changed => present.push(name),
                None if has_changed => absent.push(name),
                Some(own) if *own.name != *tag && table.column(tag).is_some_and(Column::is_tag) => {
                    unchanged.push((name, own.name.clone()));
                }
                _ => {}
            }
        }
    }

    let mut message = format!("{tag} is the device tag of new tables");
    if !present.is_empty() {
        message += &format!(", and of {}", present.join(", "));
    }
    if !absent.is_empty() {
        message += &format!("; also of {} once a row has it", absent.join(", "));
    }
    for (table, own) in unchanged {
        message += &format!(
            "; {table} keeps {own} unless you run ALTER TABLE {table} SET device_tag = {}",
            quote_literal(tag)
        );
    }
    Ok(message)
}

/// Returns the SQL name of a table of `policy`, for a client whose database is `current`.
pub(super) fn table_path(current: &str, policy: &DatabaseSchema, table: &str) -> String {
    if policy.is_named(current) {
        sql_name(table)
    } else {
        format!("{}.{}", sql_name(&policy.name), sql_name(table))
    }
}

pub(super) async fn alter_table(
    cluster: &Cluster,
    options: &QueryOptions,
    database: &str,
    statement: AlterTable,
) -> Result<String> {
    let AlterTable {
        name,
        is_view,
        if_exists,
        action,
    } = statement;

    // Another node may just have given one of the names to another table or column.
    cluster.metadata().refresh().await?;
    let database = find_database(cluster, name.database.as_deref().unwrap_or(database)).await?;
    let name = name.table;
    let remedy = "use CREATE OR REPLACE VIEW";
    Error::ensure_not_plain_view(&cluster.catalog(), &database.name, &name, remedy)?;
    let kind = if is_view {
        "materialized view"
    } else {
        "table"
    };
    let table = match (database.tables.get(&*name), database.view(&name)) {
        (Some(table), _) if !is_view => table.clone(),
        (_, Some((source, view))) if is_view => view.state_table(source),
        (Some(_), _) => return Err(Error::sql(format!("{name} is a table: use ALTER TABLE"))),
        (_, Some(_)) => {
            return Err(Error::sql(format!(
                "{name} is a materialized view: use ALTER MATERIALIZED VIEW to rename it or set \
                 its retention"
            )));
        }
        (None, None) if if_exists => return Ok(format!("{kind} {name} does not exist")),
        (None, None) => return Err(Error::table_not_found(&database.name, &name)),
    };

    let catalog = cluster.catalog_service();
    let message = format!("altered {kind} {name}");
    if let Action::Retention(retention, removal) = action {
        if table.is_attribute_table {
            return Err(Error::sql(format!(
                "{name} is an attribute table, whose rows never expire: remove them with DELETE"
            )));
        }
        let shortening = catalog
            .set_table_retention(&table, retention, removal)
            .await?;
        materialize(cluster, &database.name, |source, view| {
            [source.id, view.id].contains(&table.id)
        })
        .await;
        return Ok(with_undo_hint(message, shortening));
    }

    if let Action::AddColumns(added) = action {
        let columns = new_columns(&table, &database.implied_tags(&name), added)?;
        let (columns, types) = columns::to_new_columns(&columns);
        catalog
            .add_declared_columns(&database.name, &name, columns, &types)
            .await?;
        return Ok(message);
    }

    let Some(change) = action.resolve(&table)? else {
        return Ok(format!("table {name} has no such column"));
    };
    // An alert is SQL, so it fails visibly if a name is missing.
    let reader = cluster.task_service().list().into_iter().find(|listed| {
        listed.task.kind == TaskKind::ContinuousQuery
            && *listed.database == *database.base_name()
            && !is_view
            && (options.loses_input)(&listed.task.definition, &database, &table, &change)
    });
    if let Some(reader) = reader {
        return Err(Error::sql(format!(
            "cannot alter table '{name}': the continuous query '{}' would no longer find what it \
             reads; run DROP CONTINUOUS QUERY in InfluxQL first, and create it again afterwards",
            reader.task.name
        )));
    }

    catalog.alter_table(&table, change).await?;
    Ok(message)
}

/// Refuses a new table without tags if one of its fields might be meant to tell series apart. Tools
/// such as pandas may replace a table without tags, which is then one series.
fn check_series_key(
    database: &DatabaseSchema,
    table: &str,
    definition: &mut TableDefinition,
) -> Result<()> {
    if definition.is_attribute_table || definition.has_time_as_key() || database.has_name(table) {
        return Ok(());
    }

    let declared = columns::declare(definition.columns.clone(), &database.implied_tags(table))?;
    let dropped = database.latest_table(table);
    let replaced = dropped.filter(|dropped| dropped.tags().is_empty());
    match (columns::find_undeclared_key(&declared), replaced) {
        (Some(key), None) => return Err(columns::missing_tag_error(table, &declared, key)),
        (key, Some(replaced)) if key.is_some() || replaced.is_one_series => {
            definition.add_time_to_key();
        }
        _ => {}
    }
    Ok(())
}

/// Creates a table. Returns `false` if one of that name exists.
pub(super) async fn create_table(
    cluster: &Cluster,
    database: &str,
    table: &str,
    definition: TableDefinition,
) -> Result<bool> {
    let catalog = cluster.catalog_service();
    let schema = find_target_database(cluster, database).await?;

    let has_time_as_key = definition.has_time_as_key();
    let declared = if definition.is_attribute_table {
        columns::declare_attributes(definition.columns, &schema.implied_tags(table))?
    } else {
        columns::declare(definition.columns, &schema.implied_tags(table))?
    };

    let time = declared.iter().position(|column| column.role == Role::Time);
    let time_position = time.map(|position| u16::try_from(position).unwrap_or(u16::MAX));
    let (stored, mut types) = columns::to_new_columns(&declared);
    let tags = || declared.iter().filter(|column| column.role == Role::Tag);
    for tag in tags().filter(|tag| definition.integers.contains(&tag.name)) {
        types.insert(tag.name.as_str().into(), DeclaredType::Integer);
    }
    let is_one_series = has_time_as_key && tags().next().is_none();

    let is_created = catalog
        .create_declared_table(database, table, stored, &types, time_position)
        .await?;
    if is_created && is_one_series {
        let change = ColumnChange {
            table: table.into(),
            column: TIME_COLUMN.into(),
            alteration: Alteration::RecordOneSeries,
        };
        catalog.alter_columns(database, &[change]).await?;
    }
    Ok(is_created)
}

/// Looks up the database of a new table.
pub(super) async fn find_target_database(
    cluster: &Cluster,
    name: &str,
) -> Result<Arc<DatabaseSchema>> {
    match find_database(cluster, name).await {
        // The default database appears to exist before a new node has created it.
        Err(Error::DatabaseNotFound { .. }) if name == DEFAULT_DATABASE => {
            let catalog = cluster.catalog_service();
            Ok(catalog.create_database(name, None, None).await?)
        }
        lookup => lookup,
    }
}

/// Looks up a database. Refreshes the catalog on a miss, because another node may just have created
/// it.
async fn find_database(cluster: &Cluster, name: &str) -> Result<Arc<DatabaseSchema>> {
    if cluster.catalog().database(name).is_none() && cluster.peers().is_some() {
        cluster.metadata().refresh().await?;
    }
    cluster
        .catalog()
        .database(name)
        .cloned()
        .ok_or_else(|| Error::DatabaseNotFound {
            name: name.to_owned(),
        })
}

/// Looks up a table. Refreshes the catalog on a miss.
async fn find_table(cluster: &Cluster, database: &str, name: &TableName) -> Result<TableId> {
    let database_name = name.database.as_deref().unwrap_or(database);
    let mut database = find_database(cluster, database_name).await?;
    if !database.tables.contains_key(&*name.table) && cluster.peers().is_some() {
        cluster.metadata().refresh().await?;
        database = find_database(cluster, database_name).await?;
    }
    match database.tables.get(&*name.table) {
        Some(table) => Ok(table.id),
        None => Err(Error::table_not_found(&database.name, &name.table)),
    }
}
