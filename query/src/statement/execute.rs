//! Execution of administrative statements, which `statement::parser` parses.

use std::sync::Arc;

use cluster::Cluster;
use model::schema::DEFAULT_DATABASE;
use model::{DatabaseSchema, TableId};

use super::parser::{Command, TableName};
use crate::Result;
use crate::error::Error;
use crate::rpc::client;
use crate::runtime::registry::QueryRegistry;

/// Executes `command` and returns a short status message. `only_database` is set if the client's
/// token is restricted to one database.
pub(crate) async fn execute_command(
    command: Command,
    database: &str,
    only_database: Option<&Arc<str>>,
    cluster: &Arc<Cluster>,
    registry: &QueryRegistry,
) -> Result<String> {
    match command {
        Command::Flush { table } => {
            for table in resolve_tables(cluster, database, only_database, table.as_ref()).await? {
                cluster.maintenance_service().flush(table).await?;
            }
            Ok("flushed".to_owned())
        }
        Command::Compact { table } => {
            for table in resolve_tables(cluster, database, only_database, table.as_ref()).await? {
                cluster.maintenance_service().compact(table).await?;
            }
            Ok("compacted".to_owned())
        }
        Command::CreateDatabase {
            name,
            if_not_exists,
            routing_tag,
            retention_ns,
        } => {
            if cluster.catalog().database(&name).is_some() {
                return match if_not_exists {
                    true => Ok(format!("database {name} already exists")),
                    false => Err(Error::sql(format!(
                        "database {name} already exists: use CREATE DATABASE IF NOT EXISTS to \
                         ignore this"
                    ))),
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
                result => result
                    .map(|_| format!("created database {name}"))
                    .map_err(Error::from),
            }
        }
        Command::DropDatabase { name, if_exists } => {
            match find_database(cluster, &name).await {
                Err(Error::DatabaseNotFound { .. }) if if_exists => {
                    return Ok(format!("database {name} does not exist"));
                }
                lookup => lookup?,
            };
            cluster.catalog_service().drop_database(&name).await?;
            Ok(format!("dropped database {name}"))
        }
        Command::DropTable { name, if_exists } => {
            let table_database = name.database.as_deref().unwrap_or(database);
            match find_table(cluster, database, &name).await {
                Err(e) if if_exists && e.is_not_found() => {
                    return Ok(format!("table {} does not exist", name.table));
                }
                lookup => lookup?,
            };
            cluster
                .catalog_service()
                .drop_table(table_database, &name.table)
                .await?;
            Ok(format!("dropped table {}", name.table))
        }
        Command::SetRetention {
            database,
            retention_ns,
        } => {
            find_database(cluster, &database).await?;
            cluster
                .catalog_service()
                .set_retention(&database, retention_ns)
                .await?;
            Ok(format!("set retention of database {database}"))
        }
        Command::KillQuery { id } => {
            if registry.kill(id).is_err() {
                client::kill_query(cluster, id).await?;
            }
            Ok(format!("killed query {id}"))
        }
        Command::Show { .. } => unreachable!("SHOW is planned as a query"),
    }
}

/// Resolves the target of `FLUSH` or `COMPACT`: the named table, or else all tables that the client
/// may access. `None` stands for all tables.
async fn resolve_tables(
    cluster: &Cluster,
    database: &str,
    only_database: Option<&Arc<str>>,
    table_name: Option<&TableName>,
) -> Result<Vec<Option<TableId>>> {
    // Another node may just have created a table, or dropped and re-created one.
    cluster.metadata().refresh().await?;
    Ok(match (table_name, only_database) {
        (Some(table), _) => vec![Some(find_table(cluster, database, table).await?)],
        (None, None) => {
            // As for queries, the default database is valid even if a new node has not created it
            // yet.
            if database != DEFAULT_DATABASE {
                find_database(cluster, database).await?;
            }
            vec![None]
        }
        (None, Some(only_database)) => find_database(cluster, only_database)
            .await?
            .tables
            .values()
            .map(|table| Some(table.id))
            .collect(),
    })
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
    let mut database = find_database(cluster, name.database.as_deref().unwrap_or(database)).await?;
    if !database.tables.contains_key(&*name.table) && cluster.peers().is_some() {
        cluster.metadata().refresh().await?;
        database = find_database(cluster, &database.name).await?;
    }
    match database.tables.get(&*name.table) {
        Some(table) => Ok(table.id),
        None => Err(Error::table_not_found(&database.name, &name.table)),
    }
}
