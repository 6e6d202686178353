//! Handlers for InfluxDB 3's `/api/v3/configure/database`, which creates, lists and drops
//! databases.
//!
//! ```text
//! POST   {"db": "home", "retention_period": "7d"}   200; without a period rows never expire
//! GET                                               200, [{"iox::database": "home"}]
//! DELETE ?db=home                                   200
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::{Extension, Request, State};
use axum::response::{IntoResponse, Response};
use cluster::{AuditEvent, Permission, Removal};
use http::StatusCode;
use influxql::latest_or_cached_catalog;
use model::policy::FIRST_POLICY;
use model::schema::validate_database_name;
use model::time::{Units, parse_limit};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::http::errors::api_error::{ApiError, api_error_response};
use crate::http::errors::dialect::Dialect;
use crate::http::errors::error_body::json_value_response;
use crate::http::request::body::read_small;
use crate::http::request::{access_of, check_encoding, query_parameter};
use crate::http::request_id::RequestId;
use crate::http::services::ApiState;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CreateDatabaseRequest {
    db: String,
    retention_period: Option<String>,
}

impl CreateDatabaseRequest {
    fn from_json(body: &[u8]) -> Result<CreateDatabaseRequest, ApiError> {
        serde_json::from_slice(body).map_err(|error| {
            let detail = if error.is_data() {
                format!("{error}; ")
            } else {
                String::new()
            };
            ApiError::Ingest(ingest::Error::InvalidBody {
                reason: format!(
                    "{detail}expected {{\"db\": \"name\"}}, with \"retention_period\": \"7d\" \
                     where rows expire"
                ),
            })
        })
    }

    /// Returns the retention period in nanoseconds, or `None` if rows never expire.
    fn retention_ns(&self) -> Result<Option<i64>, ApiError> {
        let Some(text) = &self.retention_period else {
            return Ok(None);
        };
        let allowed = "use a duration such as 7d, 12h or 1month, or none; write minutes as min";
        parse_limit(text, Units::Retention)
            .map_err(|_| ApiError::invalid_parameter("retention_period", text, allowed))
    }
}

/// Creates a database. Fails if it exists.
pub(crate) async fn create_database(
    State(api): State<Arc<ApiState>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let access = access_of(&request);
    let created = async {
        let body = read_small(&mut request.into_body(), api.ingest.admission()).await?;
        let definition = CreateDatabaseRequest::from_json(&body)?;
        access.check(Permission::Write, Some(&definition.db))?;
        validate_database_name(&definition.db).map_err(ApiError::InvalidDatabaseName)?;
        let retention_ns = definition.retention_ns()?;

        match api.cluster.catalog().database(&definition.db) {
            Some(existing) => Err(cluster::Error::DatabaseExists {
                name: definition.db,
                routing_tag: existing.routing_tag.to_string(),
            })?,
            None => {
                let event = AuditEvent::start(&access, "CREATE DATABASE", &definition.db);
                let service = api.cluster.catalog_service();
                let created = service
                    .create_database(&definition.db, None, retention_ns)
                    .await;
                Ok::<_, ApiError>(event.finish(created)?)
            }
        }
    };

    match created.await {
        Ok(_) => StatusCode::OK.into_response(),
        Err(error) => api_error_response("create database request", Dialect::InfluxV3, &error, id),
    }
}

/// Lists the databases that the caller has access to, and their other retention policies as `D/P`.
///
/// With `policies=all`, a default policy is also listed as `D/P`, unless it is a sole `autogen`.
pub(crate) async fn list_databases(State(api): State<Arc<ApiState>>, request: Request) -> Response {
    let access = access_of(&request);
    let lists_defaults = query_parameter(request.uri().query(), "policies") == "all";
    let catalog = latest_or_cached_catalog(&api.cluster).await;

    let mut visible = BTreeSet::new();
    for policy in catalog.databases.values() {
        let Some(name) = access.visible_name(policy) else {
            continue;
        };
        visible.insert(name.to_string());

        if lists_defaults && policy.is_default_policy() && !policy.options.policy.is_placeholder {
            let has_others = catalog.policies(&policy.name).len() > 1;
            if has_others || &**policy.policy_name() != FIRST_POLICY {
                visible.insert(policy.qualified_name());
            }
        }
    }

    let names: Vec<Value> = visible
        .iter()
        .map(|name| json!({"iox::database": name}))
        .collect();
    json_value_response(StatusCode::OK, &Value::Array(names))
}

/// Drops the database `D` with all its retention policies, or the policy `D/P`.
pub(crate) async fn drop_database(
    State(api): State<Arc<ApiState>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let access = access_of(&request);
    let uri = request.uri().clone();
    let dropped = async {
        check_encoding(uri.query().unwrap_or_default().as_bytes())?;
        let name = query_parameter(uri.query(), "db");
        if name.is_empty() {
            return Err(ApiError::invalid_parameter(
                "db",
                &name,
                "specify the database to drop",
            ));
        }
        let event = AuditEvent::start(&access, "DROP DATABASE", &name)
            .authorize(Permission::Admin, Some(&name))?;
        let service = api.cluster.catalog_service();
        Ok(event.finish(service.drop_database(&name, Removal::AfterUndoWindow).await)?)
    };
    match dropped.await {
        Ok(_) => StatusCode::OK.into_response(),
        Err(error) => api_error_response("drop database request", Dialect::InfluxV3, &error, id),
    }
}
