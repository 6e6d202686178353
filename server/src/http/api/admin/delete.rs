//! The handler for InfluxDB 2's delete API.
//!
//! ```text
//! POST /api/v2/delete?bucket=home   {"start": "…", "stop": "…", "predicate": "…"}   204
//! ```

use std::sync::Arc;

use axum::extract::{Extension, Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use cluster::{AuditEvent, Permission};
use http::StatusCode;
use influxql::delete_by_predicate;
use query::{Engine, RunOptions};
use serde::Deserialize;

use super::buckets::{bucket_id, visible_databases};
use crate::http::api::query::sql::HandlerError;
use crate::http::errors::api_error::{ApiError, api_error_response};
use crate::http::errors::dialect::Dialect;
use crate::http::errors::responses::error_response_in_dialect;
use crate::http::request::body::read_small;
use crate::http::request::{access_of, idempotency_key, query_parameter};
use crate::http::request_id::RequestId;
use crate::http::services::ApiState;

/// The body of a request. Unknown keys are rejected, because a misspelled `predicate` would delete
/// all rows of the time range.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DeleteBody {
    start: String,
    stop: String,
    predicate: Option<String>,
}

/// Deletes the rows of a bucket that are in a time range and match a predicate.
pub(crate) async fn handle_delete(
    State(api): State<Arc<ApiState>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let (database, body, options) = match read_request(&api, request).await {
        Ok(parts) => parts,
        Err(error) => return api_error_response("delete", Dialect::InfluxV2, &error, id),
    };
    match delete(&api.engine, &database, body, options).await {
        Ok(()) => StatusCode::NO_CONTENT.into_response(),
        Err(error) => {
            let message = error.to_string();
            let status = HandlerError::Query(error)
                .into_response(id.as_str())
                .status();
            error_response_in_dialect(status, Dialect::InfluxV2, &message, id)
        }
    }
}

async fn delete(
    engine: &Arc<Engine>,
    database: &str,
    body: Bytes,
    options: RunOptions,
) -> query::Result<()> {
    let input_bytes = body.len();
    let parse = move || serde_json::from_slice::<DeleteBody>(&body);
    let body = engine
        .process_input(input_bytes, parse)
        .await?
        .map_err(|error| {
            query::Error::sql(format!(
                "could not read the body: {error}; expected JSON with start, stop and predicate"
            ))
        })?;

    let range = (body.start.as_str(), body.stop.as_str());
    let predicate = body.predicate.as_deref().unwrap_or_default();
    delete_by_predicate(engine, database, range, predicate, options).await
}

/// Returns the database, the body and the options of a request, if the client may delete there.
async fn read_request(
    api: &ApiState,
    request: Request,
) -> Result<(String, Bytes, RunOptions), ApiError> {
    let options = RunOptions {
        access: access_of(&request),
        idempotency_key: idempotency_key(request.headers())?.map(str::to_owned),
        ..RunOptions::default()
    };
    let [name, id] =
        ["bucket", "bucketID"].map(|parameter| query_parameter(request.uri().query(), parameter));
    let misplaced = query_parameter(request.uri().query(), "predicate");
    if !misplaced.is_empty() {
        let hint = "put the predicate into the JSON body";
        return Err(ApiError::invalid_parameter("predicate", &misplaced, hint));
    }

    let database = match (name.is_empty(), id.is_empty()) {
        (false, _) => name,
        (true, false) => {
            let databases = visible_databases(api, &options.access).await;
            let found = databases.iter().find(|database| bucket_id(database) == id);
            let database = found.ok_or(cluster::Error::DatabaseNotFound { name: id })?;
            database.name.to_string()
        }
        (true, true) => {
            let hint = "name the database to delete from";
            return Err(ApiError::invalid_parameter("bucket", "", hint));
        }
    };
    options
        .access
        .check(Permission::Admin, Some(&database))
        .inspect_err(|_| AuditEvent::start(&options.access, "DELETE", &database).deny())?;

    let body = read_small(&mut request.into_body(), api.ingest.admission()).await?;
    Ok((database, body, options))
}
