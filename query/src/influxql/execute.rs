//! Authorizes and executes the statements of one InfluxQL request.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::AsArray;
use arrow::compute::cast;
use arrow::datatypes::DataType;
use cluster::{Access, AuthorizationError, Cluster, Permission};
use model::Catalog;
use model::schema::{is_default_policy, validate_database_name};
use serde_json::{Value, json};

use super::parser::{ShowKind, Statement};
use super::show::{RowSource, ShowExecutor};
use crate::engine::Engine;
use crate::options::RunOptions;

/// Maximum time to wait for a catalog refresh before listing databases.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// The parsed statements of one InfluxQL request.
#[derive(Debug)]
pub struct InfluxQuery {
    statements: Vec<Statement>,
    /// The database of statements that name none.
    database: String,
}

impl InfluxQuery {
    /// Parses semicolon-separated statements. `database` applies to those that name none.
    ///
    /// # Errors
    ///
    /// Returns a message for the client if a statement is invalid or not supported.
    pub fn parse(text: &str, database: &str) -> Result<InfluxQuery, String> {
        Ok(InfluxQuery {
            statements: Statement::parse_all(text)?,
            database: database.to_owned(),
        })
    }

    /// Returns whether any statement is `CREATE DATABASE`.
    pub fn creates_database(&self) -> bool {
        self.statements
            .iter()
            .any(|statement| matches!(statement, Statement::CreateDatabase { .. }))
    }

    /// Checks that `access` permits every statement.
    pub fn authorize(&self, access: &Access) -> Result<(), AuthorizationError> {
        for statement in &self.statements {
            if let Some((permission, database)) = statement.required_permission(&self.database) {
                access.check(permission, Some(database))?;
            }
        }
        Ok(())
    }

    /// Executes the statements in order and returns the entries of InfluxDB 1's `results` array.
    /// Call [`authorize`](InfluxQuery::authorize) first.
    ///
    /// # Errors
    ///
    /// Fails if the cluster metadata cannot be read or changed. An invalid statement is reported in
    /// its entry instead.
    pub async fn execute(
        self,
        engine: &Engine,
        cluster: &Cluster,
        access: &Access,
    ) -> Result<Vec<Value>, cluster::Error> {
        let mut executor = ShowExecutor::new(engine, access.clone());
        let mut results = Vec::with_capacity(self.statements.len());
        for (statement_id, statement) in self.statements.into_iter().enumerate() {
            let mut result = json!({"statement_id": statement_id});
            match execute_statement(cluster, statement, &self.database, access, &mut executor).await
            {
                Ok(series) if series.is_empty() => {}
                Ok(series) => result["series"] = Value::Array(series),
                Err(StatementError::Invalid(reason)) => result["error"] = Value::String(reason),
                Err(StatementError::Fatal(error)) => return Err(error),
            }
            results.push(result);
        }
        Ok(results)
    }
}

/// The failure of one statement.
enum StatementError {
    /// The statement is invalid. The remaining statements are still executed.
    Invalid(String),
    /// The whole request fails, either permanently or with a retryable error.
    Fatal(cluster::Error),
}

async fn execute_statement(
    cluster: &Cluster,
    statement: Statement,
    database: &str,
    access: &Access,
    executor: &mut ShowExecutor<'_, Engine>,
) -> Result<Vec<Value>, StatementError> {
    match statement {
        Statement::CreateDatabase {
            name,
            retention_ns,
            policy,
        } => {
            ensure_database(cluster, &name, retention_ns).await?;
            // Writes that use this policy go to a separate database.
            if let Some(policy) = policy.filter(|policy| !is_default_policy(policy)) {
                let name = format!("{name}/{policy}");
                // A client that cannot write to that database does not need it.
                if access.check(Permission::Write, Some(&name)).is_ok() {
                    ensure_database(cluster, &name, retention_ns).await?;
                }
            }
            Ok(Vec::new())
        }
        Statement::ShowDatabases => executor
            .databases(&*latest_or_cached_catalog(cluster).await)
            .map_err(StatementError::Invalid),
        Statement::Show { database: on, show } => {
            let database = on.as_deref().unwrap_or(database);
            let catalog = match show.kind {
                ShowKind::RetentionPolicies => latest_or_cached_catalog(cluster).await,
                _ => {
                    // A write acknowledged by another node may have created a table that is not in
                    // the local catalog yet.
                    cluster
                        .metadata()
                        .refresh()
                        .await
                        .map_err(StatementError::Fatal)?;
                    cluster.catalog()
                }
            };
            executor
                .show(&catalog, database, &show)
                .await
                .map_err(StatementError::Invalid)
        }
    }
}

/// Creates a database, or checks that an existing one has the requested retention.
async fn ensure_database(
    cluster: &Cluster,
    name: &str,
    retention_ns: Option<i64>,
) -> Result<(), StatementError> {
    validate_database_name(name).map_err(|error| StatementError::Invalid(error.to_string()))?;
    let existing_retention = cluster
        .catalog()
        .database(name)
        .map(|database| database.retention_ns);
    match existing_retention {
        None => {
            cluster
                .catalog_service()
                .create_database(name, None, retention_ns)
                .await
                .map_err(StatementError::Fatal)?;
            Ok(())
        }
        Some(existing_retention)
            if retention_ns.is_some() && retention_ns != existing_retention =>
        {
            Err(StatementError::Invalid(
                "retention policy conflicts with an existing policy".to_owned(),
            ))
        }
        Some(_) => Ok(()),
    }
}

/// Returns the latest catalog, or the cached one if the metadata group does not respond in time.
///
/// Clients list databases before they write. Writes to existing tables do not need the metadata
/// group, so the listing must not depend on it either.
pub async fn latest_or_cached_catalog(cluster: &Cluster) -> Arc<Catalog> {
    if !matches!(
        tokio::time::timeout(REFRESH_TIMEOUT, cluster.metadata().refresh()).await,
        Ok(Ok(()))
    ) {
        tracing::info!("metadata group unavailable; listing databases from the cached catalog");
    }
    cluster.catalog()
}

impl RowSource for Engine {
    async fn first_column(
        &self,
        access: Access,
        database: &str,
        sql: &str,
    ) -> Result<Vec<String>, String> {
        let options = RunOptions {
            access,
            ..RunOptions::default()
        };
        let result = self
            .run(database, sql, options)
            .await
            .map_err(|e| e.to_string())?;
        let batches = result.collect().await.map_err(|e| e.to_string())?;
        let mut values = Vec::new();
        for batch in batches {
            let column = cast(batch.column(0), &DataType::Utf8).map_err(|e| e.to_string())?;
            values.extend(
                column
                    .as_string::<i32>()
                    .iter()
                    .flatten()
                    .map(str::to_owned),
            );
        }
        Ok(values)
    }
}
