//! HTTP handlers for `/sql` and `/api/v3/query_sql`. They parse the request, run the query, encode
//! the result and map errors to status codes.

mod accept;
mod params;
mod response;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::header::{ALLOW, CONTENT_TYPE, RETRY_AFTER};
use http::{Extensions, HeaderName, HeaderValue, StatusCode};
use model::ErrorKind;
use query::output::encoded_result;
use query::{Engine, Error, RunOptions};
use serde_json::json;

pub(crate) use self::params::{RequestError, SqlParams};
use self::params::{decode_utf8, read_params};
use self::response::result_response;
use crate::http::request::{header_str, idempotency_key};
use crate::http::request_id::RequestId;

const QUERY_ID: HeaderName = HeaderName::from_static("alluvium-query-id");
/// The effect of a statement that has not run because of `irreversible=preview`.
const IRREVERSIBLE: HeaderName = HeaderName::from_static("alluvium-irreversible");
/// The id of the rows that a `DELETE` or an `UPDATE` has saved, and the statement's notice.
const UNDO_ID: HeaderName = HeaderName::from_static("alluvium-undo-id");
const NOTICE: HeaderName = HeaderName::from_static("alluvium-notice");
/// Status of a killed query. Prometheus uses 499 for cancelled queries, and gRPC gateways use it
/// for `CANCELLED`. A 5xx status would make clients retry, which would undo the kill.
const KILLED: u16 = 499;

/// Returns the router for the SQL endpoints.
pub fn router(engine: Arc<Engine>) -> Router {
    Router::new()
        .route(
            "/sql",
            get(handle_sql)
                .post(handle_sql)
                .fallback(method_not_allowed),
        )
        .route(
            "/api/v3/query_sql",
            get(handle_query_sql)
                .post(handle_query_sql)
                .fallback(method_not_allowed),
        )
        .with_state(engine)
}

async fn method_not_allowed(request: Request) -> Response {
    let message = "method not allowed: use POST for any statement, or GET for a read-only query";
    let mut response = error_response(
        StatusCode::METHOD_NOT_ALLOWED,
        message,
        None,
        request_id(request.extensions()),
    );
    response
        .headers_mut()
        .insert(ALLOW, HeaderValue::from_static("GET, POST"));
    response
}

/// Handles `GET /sql?q=` and `POST /sql`. The body is the statement, whatever its content type.
async fn handle_sql(State(engine): State<Arc<Engine>>, request: Request) -> Response {
    let (request_parts, body) = request.into_parts();
    let params = read_params(&engine, &request_parts, body, |params, body| {
        // curl labels any body as a form by default, so check the content: no statement starts with
        // `q=`.
        if body.starts_with(b"q=") {
            params.parse_form(body)?;
        } else if !body.is_empty() {
            params.sql = Some(decode_utf8(body)?);
        }
        Ok(())
    });
    respond(&engine, &request_parts, params.await).await
}

/// Handles InfluxDB 3's endpoint.
async fn handle_query_sql(State(engine): State<Arc<Engine>>, request: Request) -> Response {
    let (request_parts, body) = request.into_parts();
    let params = influx_v3_params(&engine, &request_parts, body).await;
    respond(&engine, &request_parts, params).await
}

/// Reads the parameters of an InfluxDB 3 query from the query string, a JSON body or a form.
pub(super) async fn influx_v3_params(
    engine: &Engine,
    request_parts: &http::request::Parts,
    body: Body,
) -> Result<SqlParams, HandlerError> {
    let is_form = header_str(&request_parts.headers, &CONTENT_TYPE)
        .starts_with("application/x-www-form-urlencoded");
    let params = read_params(engine, request_parts, body, move |params, body| {
        if is_form && !body.trim_ascii_start().starts_with(b"{") {
            params.parse_form(body)?;
        } else if !body.is_empty() {
            params.parse_json(body)?;
        }
        Ok(())
    });
    params.await
}

/// Returns the request id that the listener assigned, or an empty string.
fn request_id(extensions: &Extensions) -> &str {
    extensions.get().map_or("", RequestId::as_str)
}

/// Runs the query and returns the response, or an error response if it fails before the first
/// bytes.
async fn respond(
    engine: &Engine,
    request_parts: &http::request::Parts,
    params: Result<SqlParams, HandlerError>,
) -> Response {
    let error_id = request_id(&request_parts.extensions);
    match run_query(engine, request_parts, params).await {
        Ok(response) => response,
        Err(error) => error.into_response(error_id),
    }
}

/// A failure of a query request before its response has started.
pub(crate) enum HandlerError {
    Request(RequestError),
    Query(Error),
}

impl HandlerError {
    pub(crate) fn into_response(self, error_id: &str) -> Response {
        match self {
            HandlerError::Request(RequestError(status, message)) => {
                error_response(status, &message, None, error_id)
            }
            HandlerError::Query(e) => query_error(&e, error_id),
        }
    }
}

impl From<RequestError> for HandlerError {
    fn from(error: RequestError) -> HandlerError {
        HandlerError::Request(error)
    }
}

impl From<Error> for HandlerError {
    fn from(e: Error) -> HandlerError {
        HandlerError::Query(e)
    }
}

async fn run_query(
    engine: &Engine,
    request_parts: &http::request::Parts,
    params: Result<SqlParams, HandlerError>,
) -> Result<Response, HandlerError> {
    let mut params = params?;
    let format = params.format(&request_parts.headers)?;
    let access = request_parts.extensions.get().cloned().unwrap_or_default();
    let options = RunOptions {
        access,
        idempotency_key: idempotency_key(&request_parts.headers)
            .map_err(|error| RequestError(StatusCode::BAD_REQUEST, error.to_string()))?
            .map(str::to_owned),
        ..params.take_run_options(&request_parts.method)?
    };

    let default_database = options.access.default_database().to_owned();
    let database = params.database.as_deref().unwrap_or(&default_database);
    let Some(sql) = &params.sql else {
        let message = "missing statement: POST it as the body of /sql, or pass it as ?q=";
        return Err(RequestError(StatusCode::BAD_REQUEST, message.to_owned()).into());
    };

    let results = engine.run(database, sql, options).await?;
    if let Some(effect) = results.irreversible_effect().map(str::to_owned) {
        results.collect().await?;
        return Ok((StatusCode::NO_CONTENT, [(IRREVERSIBLE, effect)]).into_response());
    }

    let id = results.id();
    let undo_id = results.undo_id().map(HeaderValue::from);
    let notice = results.notice().and_then(|text| text.parse().ok());
    let encoded = encoded_result::encode(engine, sql, results, format).await?;

    let mut response = result_response(encoded);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(format.media_type()));
    headers.insert(QUERY_ID, id.into());
    headers.extend(undo_id.map(|id| (UNDO_ID, id)));
    headers.extend(notice.map(|text: HeaderValue| (NOTICE, text)));
    Ok(response)
}

fn query_error(e: &Error, error_id: &str) -> Response {
    let status = match e.root_cause() {
        Error::DatabaseNotFound { .. }
        | Error::Cluster(cluster::Error::DatabaseNotFound { .. }) => StatusCode::NOT_FOUND,
        Error::QueryNotFound { .. } => StatusCode::NOT_FOUND,
        Error::ReadOnly { .. } => StatusCode::METHOD_NOT_ALLOWED,
        Error::NotImplemented { .. } => StatusCode::NOT_IMPLEMENTED,
        // A browser would repeat the statement after a 408.
        Error::DeadlineExceeded { .. } | Error::TokenQueueTimeout { .. } => {
            StatusCode::GATEWAY_TIMEOUT
        }
        Error::Killed { .. } => StatusCode::from_u16(KILLED).expect("499 is a valid status code"),
        Error::Forbidden(_) => StatusCode::FORBIDDEN,
        Error::TooManyQueries { .. }
        | Error::TooManyQueriesForToken { .. }
        | Error::TokenQueueFull { .. } => StatusCode::TOO_MANY_REQUESTS,
        Error::MemoryLimitExceeded { .. } | Error::RowTooWide { .. } => {
            StatusCode::INSUFFICIENT_STORAGE
        }
        _ => match e.kind() {
            ErrorKind::InvalidRequest => StatusCode::BAD_REQUEST,
            ErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        },
    };

    let mut response = error_response(status, &e.to_string(), e.position(), error_id);
    if status == StatusCode::METHOD_NOT_ALLOWED {
        response
            .headers_mut()
            .insert(ALLOW, HeaderValue::from_static("POST"));
    }
    response
}

fn error_response(
    status: StatusCode,
    message: &str,
    position: Option<query::error::SqlPosition>,
    error_id: &str,
) -> Response {
    let code = match status {
        StatusCode::UNAUTHORIZED => "unauthorized",
        StatusCode::FORBIDDEN => "forbidden",
        StatusCode::NOT_FOUND => "not found",
        StatusCode::METHOD_NOT_ALLOWED => "method not allowed",
        StatusCode::NOT_IMPLEMENTED => "not implemented",
        StatusCode::UNSUPPORTED_MEDIA_TYPE => "unsupported media type",
        StatusCode::GATEWAY_TIMEOUT => "timeout",
        StatusCode::TOO_MANY_REQUESTS => "too many requests",
        StatusCode::SERVICE_UNAVAILABLE => "unavailable",
        StatusCode::INSUFFICIENT_STORAGE => "out of memory",
        StatusCode::INTERNAL_SERVER_ERROR => "internal error",
        status if status == KILLED => "killed",
        _ => "invalid",
    };

    // The same error body as on all other endpoints. `line` is 0 if unknown, and `column` is only
    // present for a position in a statement.
    let mut body = json!({
        "code": code,
        "message": message,
        "error": message,
        "line": position.map_or(0, |p| p.line),
        "errorId": error_id,
        "data": [],
    });
    if let Some(position) = position {
        body["column"] = position.column.into();
    }

    let mut response = (
        status,
        [(CONTENT_TYPE, "application/json")],
        body.to_string(),
    )
        .into_response();
    if matches!(
        status,
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
    ) {
        response
            .headers_mut()
            .insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}
