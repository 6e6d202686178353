//! Handler for InfluxDB 1's `/query` endpoint. It parses the statements, authorizes all of them and
//! executes them in order through [`query::influxql`].

use std::sync::Arc;

use axum::extract::{Extension, Request, State};
use axum::response::Response;
use bytes::Bytes;
use http::{Method, StatusCode, header};
use ingest::Ingest;
use model::schema::DEFAULT_DATABASE;
use query::influxql::InfluxQuery;
use serde_json::json;

use super::api_error::{ApiError, api_error_response};
use super::dialect::Dialect;
use super::error_body::{self, json_response, json_value_response};
use super::request::{access_of, check_encoding, header_str};
use super::request_body::read_small;
use super::request_id::RequestId;
use super::services::ApiState;

/// Handles `GET`, `HEAD` and `POST /query`.
pub(super) async fn handle_query(
    State(api): State<Arc<ApiState>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let access = access_of(&request);
    // The router dispatches HEAD requests to the GET handler.
    let is_head = request.method() == Method::HEAD;
    let reject = |error: &ApiError| api_error_response("query", Dialect::InfluxV1, error, id);
    let (q, database) = match parameters(&api.ingest, request).await {
        Ok(parameters) => parameters,
        Err(error) => return reject(&error),
    };
    if q.is_empty() {
        return invalid_query_response("missing required parameter \"q\"", id);
    }
    let query = match InfluxQuery::parse(&q, &database) {
        Ok(query) => query,
        Err(reason) => return invalid_query_response(&reason, id),
    };
    if is_head && query.creates_database() {
        return invalid_query_response(
            "CREATE DATABASE is not allowed in a HEAD request: use POST",
            id,
        );
    }
    if let Err(forbidden) = query.authorize(&access) {
        return reject(&forbidden.into());
    }
    match query.execute(&api.engine, &api.cluster, &access).await {
        Ok(results) => json_value_response(StatusCode::OK, &json!({"results": results})),
        Err(error) => reject(&error.into()),
    }
}

/// Returns the query text and the default database. Values in a form body override those in the
/// URL.
async fn parameters(ingest: &Ingest, request: Request) -> Result<(String, String), ApiError> {
    let (parts, mut body) = request.into_parts();
    let mut form = Bytes::new();
    if header_str(&parts.headers, &header::CONTENT_TYPE)
        .to_ascii_lowercase()
        .starts_with("application/x-www-form-urlencoded")
    {
        form = read_small(&mut body, ingest.admission()).await?;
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
        error_body::request_error_body(Dialect::InfluxV1, "invalid", reason, id),
    );
    error_body::set_error_header(response.headers_mut(), Dialect::InfluxV1, reason);
    response
}
