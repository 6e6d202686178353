//! Handler for InfluxDB 1's `/query` endpoint. It parses the statements, authorizes all of them and
//! executes them in order.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use cluster::{Access, Permission};
use http::{Method, StatusCode, header};
use model::schema::{DEFAULT_DATABASE, validate_database_name};
use serde_json::{Value, json};

use super::answers::ShowExecutor;
use super::statement::{ShowKind, Statement};
use crate::Ingest;
use crate::answer;
use crate::body::read_small;
use crate::databases::latest_or_cached_catalog;
use crate::error::Error;
use crate::http::{
    access_of, error_response, header_str, json_response, json_value_response, request_id_of,
};
use crate::request::{Dialect, check_encoding, is_default_policy};
use crate::request_id::RequestId;

pub(crate) async fn query(State(ingest): State<Arc<Ingest>>, request: Request) -> Response {
    let (access, id) = (access_of(&request), request_id_of(&ingest, &request));
    // The router dispatches HEAD requests to the GET handler.
    let is_head = request.method() == Method::HEAD;
    let reject = |error: &Error| error_response("query", Dialect::InfluxV1, error, id);
    let (q, database) = match parameters(&ingest, request).await {
        Ok(parameters) => parameters,
        Err(error) => return reject(&error),
    };
    if q.is_empty() {
        return invalid_query_response("missing required parameter \"q\"", id);
    }
    let statements = match Statement::parse_all(&q) {
        Ok(statements) => statements,
        Err(reason) => return invalid_query_response(&reason, id),
    };
    if is_head
        && statements
            .iter()
            .any(|statement| matches!(statement, Statement::CreateDatabase { .. }))
    {
        return invalid_query_response(
            "CREATE DATABASE is not allowed in a HEAD request: use POST",
            id,
        );
    }
    for statement in &statements {
        if let Some((permission, database)) = statement.required_permission(&database)
            && let Err(forbidden) = access.check(permission, Some(database))
        {
            return reject(&forbidden.into());
        }
    }
    let mut executor = ShowExecutor::new(ingest.sql_runner.get(), access.clone());
    let mut results = Vec::with_capacity(statements.len());
    for (statement_id, statement) in statements.into_iter().enumerate() {
        let mut result = json!({"statement_id": statement_id});
        match execute_statement(&ingest, statement, &database, &access, &mut executor).await {
            Ok(series) if series.is_empty() => {}
            Ok(series) => result["series"] = Value::Array(series),
            Err(StatementError::Invalid(reason)) => result["error"] = Value::String(reason),
            Err(StatementError::Fatal(error)) => return reject(&error),
        }
        results.push(result);
    }
    json_value_response(StatusCode::OK, &json!({"results": results}))
}

/// Returns the query text and the default database. Values in a form body override those in the
/// URL.
async fn parameters(ingest: &Ingest, request: Request) -> Result<(String, String), Error> {
    let (parts, mut body) = request.into_parts();
    let mut form = Bytes::new();
    if header_str(&parts.headers, &header::CONTENT_TYPE)
        .to_ascii_lowercase()
        .starts_with("application/x-www-form-urlencoded")
    {
        form = read_small(&mut body, &ingest.admission).await?;
    }
    let (mut q, mut database) = (String::new(), DEFAULT_DATABASE.to_owned());
    for source in [parts.uri.query().unwrap_or_default().as_bytes(), &form] {
        check_encoding(source)?;
        for (name, value) in form_urlencoded::parse(source).filter(|(_, value)| !value.is_empty()) {
            match &*name {
                "q" => q = value.into_owned(),
                "db" => database = value.into_owned(),
                _ => {}
            }
        }
    }
    Ok((q, database))
}

fn invalid_query_response(reason: &str, id: RequestId) -> Response {
    let mut response = json_response(
        StatusCode::BAD_REQUEST,
        answer::request_error_body(Dialect::InfluxV1, "invalid", reason, id),
    );
    answer::set_error_header(response.headers_mut(), Dialect::InfluxV1, reason);
    response
}

/// The failure of one statement.
enum StatementError {
    /// The statement is invalid. The remaining statements are still executed.
    Invalid(String),
    /// The whole request fails, either permanently or with a retryable error.
    Fatal(Error),
}

async fn execute_statement(
    ingest: &Ingest,
    statement: Statement,
    database: &str,
    access: &Access,
    executor: &mut ShowExecutor<'_>,
) -> Result<Vec<Value>, StatementError> {
    match statement {
        Statement::CreateDatabase {
            name,
            retention_ns,
            policy,
        } => {
            ensure_database(ingest, &name, retention_ns).await?;
            // Writes that use this policy go to a separate database.
            if let Some(policy) = policy.filter(|policy| !is_default_policy(policy)) {
                let name = format!("{name}/{policy}");
                // A client that cannot write to that database does not need it.
                if access.check(Permission::Write, Some(&name)).is_ok() {
                    ensure_database(ingest, &name, retention_ns).await?;
                }
            }
            Ok(Vec::new())
        }
        Statement::ShowDatabases => executor
            .databases(&*latest_or_cached_catalog(ingest).await)
            .map_err(StatementError::Invalid),
        Statement::Show { database: on, show } => {
            let database = on.as_deref().unwrap_or(database);
            let catalog = match show.kind {
                ShowKind::RetentionPolicies => latest_or_cached_catalog(ingest).await,
                _ => {
                    // A write acknowledged by another node may have created a table that is not in
                    // the local catalog yet.
                    ingest
                        .cluster
                        .refresh()
                        .await
                        .map_err(|error| StatementError::Fatal(error.into()))?;
                    ingest.cluster.catalog()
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
    ingest: &Ingest,
    name: &str,
    retention_ns: Option<i64>,
) -> Result<(), StatementError> {
    validate_database_name(name).map_err(|error| StatementError::Invalid(error.to_string()))?;
    let existing_retention = ingest
        .cluster
        .catalog()
        .database(name)
        .map(|database| database.retention_ns);
    match existing_retention {
        None => {
            ingest
                .cluster
                .create_database(name, None, retention_ns)
                .await
                .map_err(|error| StatementError::Fatal(error.into()))?;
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
