//! Handlers for InfluxDB 2's buckets and organizations.
//!
//! A bucket is a retention policy, named `D` or `D/P`. Its ID is the policy's in 16 hexadecimal
//! digits. There is one organization, which has whatever name the client asks for.
//!
//! ```text
//! GET   /api/v2/orgs[?org=]
//! GET   /api/v2/buckets[?name=&id=&after=&offset=&limit=]
//! POST  /api/v2/buckets      {"name": "home", "retentionRules": [{"everySeconds": 3600}]}
//! GET   /api/v2/buckets/ID
//! PATCH /api/v2/buckets/ID   {"retentionRules": [{"everySeconds": 0}]}
//! ```

use std::sync::Arc;

use axum::extract::{Extension, Request, State};
use axum::response::Response;
use cluster::{Access, AuditEvent, Permission, Removal};
use http::{Method, StatusCode};
use influxql::latest_or_cached_catalog;
use model::DatabaseSchema;
use model::schema::validate_database_name;
use model::text::{EXCERPT_BYTES, truncate};
use model::time::SECOND;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::http::errors::api_error::{ApiError, api_error_response};
use crate::http::errors::dialect::Dialect;
use crate::http::errors::error_body::json_value_response;
use crate::http::errors::responses::error_response;
use crate::http::request::body::read_small;
use crate::http::request::{access_of, query_parameter};
use crate::http::request_id::RequestId;
use crate::http::routes::BUCKET_PATH_PREFIX;
use crate::http::services::ApiState;

const ORG_ID: &str = "0000000000000001";

/// The body of a `POST` or `PATCH`. Other keys, such as `orgID` and `description`, are ignored.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BucketRequest {
    name: Option<String>,
    retention_rules: Option<Vec<RetentionRule>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RetentionRule {
    /// Zero means that rows never expire.
    every_seconds: i64,
}

impl BucketRequest {
    async fn read(api: &ApiState, request: Request) -> Result<BucketRequest, ApiError> {
        let body = read_small(&mut request.into_body(), api.ingest.admission()).await?;
        serde_json::from_slice(&body).map_err(|error| {
            ApiError::Ingest(ingest::Error::InvalidBody {
                reason: format!(
                    "{error}; expected {{\"name\": \"home\", \"retentionRules\": \
                     [{{\"everySeconds\": 3600}}]}}"
                ),
            })
        })
    }

    /// Returns the retention period in nanoseconds, or `None` if rows never expire.
    fn retention_ns(&self) -> Result<Option<i64>, ApiError> {
        let invalid =
            |value: String, hint| ApiError::invalid_parameter("retentionRules", &value, hint);
        match self.retention_rules.as_deref().unwrap_or_default() {
            [] | [RetentionRule { every_seconds: 0 }] => Ok(None),
            [RetentionRule { every_seconds }] => every_seconds
                .checked_mul(SECOND)
                .filter(|ns| *ns > 0)
                .map(Some)
                .ok_or_else(|| {
                    let hint = "use up to 292 years in seconds, or 0 to retain rows forever";
                    invalid(every_seconds.to_string(), hint)
                }),
            rules => Err(invalid(format!("{} rules", rules.len()), "send one rule")),
        }
    }
}

/// Returns the only organization.
pub(crate) async fn list_orgs(request: Request) -> Response {
    let name = query_parameter(request.uri().query(), "org");
    let name = if name.is_empty() {
        "alluvium"
    } else {
        name.as_str()
    };
    let org = json!({"id": ORG_ID, "name": name, "status": "active"});
    let body = json!({"links": {"self": "/api/v2/orgs"}, "orgs": [org]});
    json_value_response(StatusCode::OK, &body)
}

/// Lists the buckets that the caller has access to, by ID. Without `limit` there is only one page.
pub(crate) async fn list_buckets(State(api): State<Arc<ApiState>>, request: Request) -> Response {
    let access = access_of(&request);
    let [name, id, after, offset, limit] = ["name", "id", "after", "offset", "limit"]
        .map(|parameter| query_parameter(request.uri().query(), parameter));
    let databases = visible_databases(&api, &access).await;
    let mut matching = databases
        .iter()
        .filter(|database| name.is_empty() || database.is_named(&name))
        .filter(|database| id.is_empty() || bucket_id(database) == id)
        .filter(|database| bucket_id(database) > after)
        .skip(offset.parse().unwrap_or(0));
    let limit: usize = limit.parse().unwrap_or(usize::MAX);
    let page: Vec<&Arc<DatabaseSchema>> = matching.by_ref().take(limit).collect();
    let mut links = json!({"self": "/api/v2/buckets"});
    if let (Some(last), Some(_)) = (page.last(), matching.next()) {
        links["next"] = format!("/api/v2/buckets?limit={limit}&after={}", bucket_id(last)).into();
    }
    let buckets: Vec<Value> = page.into_iter().map(|database| to_json(database)).collect();
    json_value_response(StatusCode::OK, &json!({"links": links, "buckets": buckets}))
}

/// Creates a bucket. If it exists, the status is 422, as in InfluxDB 2.
pub(crate) async fn create_bucket(
    State(api): State<Arc<ApiState>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let access = access_of(&request);
    let created = async {
        let bucket = BucketRequest::read(&api, request).await?;
        let name = bucket.name.as_deref().unwrap_or_default();
        access.check(Permission::Write, Some(name))?;
        validate_database_name(name).map_err(ApiError::InvalidDatabaseName)?;
        let retention_ns = bucket.retention_ns()?;
        let catalog = latest_or_cached_catalog(&api.cluster).await;
        if catalog.database(name).is_some() {
            return Err(ApiError::BucketExists(name.to_owned()));
        }
        let service = api.cluster.catalog_service();
        let event = AuditEvent::start(&access, "CREATE DATABASE", name);
        Ok::<_, ApiError>(event.finish(service.create_database(name, None, retention_ns).await)?)
    };
    respond(StatusCode::CREATED, created.await, id)
}

/// Returns one bucket. A `PATCH` first changes its retention.
pub(crate) async fn get_or_update_bucket(
    State(api): State<Arc<ApiState>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let access = access_of(&request);
    let requested = request.uri().path().trim_start_matches(BUCKET_PATH_PREFIX);
    let requested = truncate(requested, EXCERPT_BYTES).to_owned();
    let databases = visible_databases(&api, &access).await;
    let Some(database) = databases.into_iter().find(|d| bucket_id(d) == requested) else {
        let message = format!("bucket not found: {requested}; list the IDs at /api/v2/buckets");
        return error_response(StatusCode::NOT_FOUND, &message, id);
    };

    if request.method() != Method::PATCH {
        return respond(StatusCode::OK, Ok(database), id);
    }

    let updated = async {
        access.check(Permission::Admin, Some(&*database.name))?;
        let bucket = BucketRequest::read(&api, request).await?;
        if let Some(name) = &bucket.name
            && !database.is_named(name)
        {
            let hint = "a bucket cannot be renamed";
            return Err(ApiError::invalid_parameter("name", name, hint));
        }

        if bucket.retention_rules.is_some() {
            let service = api.cluster.catalog_service();
            let retention_ns = bucket.retention_ns()?;
            let event = AuditEvent::start(&access, "ALTER DATABASE", &database.name);
            let change =
                service.set_retention(&database.name, retention_ns, Removal::AfterUndoWindow);
            event.finish(change.await)?;
        }

        let catalog = api.cluster.catalog();
        Ok::<_, ApiError>(
            catalog
                .database(&database.name)
                .unwrap_or(&database)
                .clone(),
        )
    };

    respond(StatusCode::OK, updated.await, id)
}

/// Returns the databases that the caller has access to, sorted by ID.
pub(super) async fn visible_databases(api: &ApiState, access: &Access) -> Vec<Arc<DatabaseSchema>> {
    let catalog = access.visible_catalog(latest_or_cached_catalog(&api.cluster).await);
    let mut databases: Vec<Arc<DatabaseSchema>> = catalog.databases.values().cloned().collect();
    databases.sort_by_key(|database| database.id);
    databases
}

fn respond(
    status: StatusCode,
    result: Result<Arc<DatabaseSchema>, ApiError>,
    id: RequestId,
) -> Response {
    match result {
        Ok(database) => json_value_response(status, &to_json(&database)),
        Err(error) => api_error_response("bucket request", Dialect::InfluxV2, &error, id),
    }
}

pub(super) fn bucket_id(database: &DatabaseSchema) -> String {
    format!("{:016x}", database.id.0)
}

fn to_json(database: &DatabaseSchema) -> Value {
    // Round up, because zero would mean that rows never expire.
    let nanos = database.retention_ns.unwrap_or(0).unsigned_abs();
    let seconds = nanos.div_ceil(SECOND.unsigned_abs());
    json!({
        "id": bucket_id(database),
        "orgID": ORG_ID,
        "type": "user",
        "name": &*database.name,
        "retentionRules": [{"type": "expire", "everySeconds": seconds}],
        "labels": [],
    })
}
