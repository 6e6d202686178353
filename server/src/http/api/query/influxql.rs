//! Handlers for InfluxQL: InfluxDB 1's `/query` and InfluxDB 3's `/api/v3/query_influxql`.
//!
//! The response starts only after its first bytes are available, so most errors get a status code.
//! A later error aborts the transfer.

use std::num::{NonZeroU64, NonZeroUsize};
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::response::Response;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, Uri, header};
use influxql::{Encoding, InfluxQuery, ResponseFormat};
use ingest::Ingest;
use query::{Error, RunOptions};

use super::sql::{HandlerError, RequestError, SqlParams, influx_v3_params};
use crate::http::errors::api_error::{ApiError, api_error_response};
use crate::http::errors::dialect::Dialect;
use crate::http::errors::error_body::{self, json_response};
use crate::http::request::body::read_small;
use crate::http::request::{check_encoding, header_str};
use crate::http::request_id::RequestId;
use crate::http::services::ApiState;

/// Number of rows per chunk if `chunk_size` is absent or invalid, as in InfluxDB.
const DEFAULT_CHUNK_ROWS: usize = 10_000;

/// InfluxDB's values of `consistency`. They concern writes, which always reach a quorum.
const WRITE_CONSISTENCY_LEVELS: [&str; 5] = ["", "any", "one", "quorum", "all"];

/// Handles `GET`, `HEAD` and `POST /query`.
pub(crate) async fn handle_query(
    State(api): State<Arc<ApiState>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let (parts, body) = request.into_parts();
    let encoding = match header_str(&parts.headers, &header::ACCEPT) {
        accept if accept.starts_with(Encoding::MessagePack.media_type()) => Encoding::MessagePack,
        _ => Encoding::Json,
    };

    let reject = |error: ApiError| api_error_response("query", Dialect::InfluxV1, &error, id);
    let form = match read_form(&api.ingest, &parts, body).await {
        Ok(form) => form,
        Err(error) => return reject(error),
    };

    let uri = parts.uri.clone();
    let input_bytes = uri.query().map_or(0, str::len) + form.len();
    let decode = move || decode_request(&uri, &form, encoding);
    let outcome = match api.engine.process_input(input_bytes, decode).await {
        Ok(Ok(request)) => run_query(&api, &parts, request).await,
        Ok(Err(DecodeError::Encoding(error))) => return reject(error),
        Ok(Err(DecodeError::Request(error))) => Err(error.into()),
        Err(error) => Err(error.into()),
    };

    let error = match outcome {
        Ok(response) => return response,
        Err(HandlerError::Query(Error::Forbidden(error))) => return reject(error.into()),
        Err(HandlerError::Query(Error::Cluster(error))) => return reject(error.into()),
        Err(error) => error,
    };

    let (message, mut response) = match error {
        HandlerError::Request(RequestError(_, message))
        | HandlerError::Query(Error::Sql { message, .. }) => {
            let body = error_body::request_error_body(Dialect::InfluxV1, "invalid", &message, id);
            (message, json_response(StatusCode::BAD_REQUEST, body))
        }
        HandlerError::Query(error) => (
            error.to_string(),
            HandlerError::Query(error).into_response(id.as_str()),
        ),
    };

    error_body::set_error_header(response.headers_mut(), Dialect::InfluxV1, &message);
    if encoding == Encoding::MessagePack {
        *response.body_mut() = Body::from(encoding.error_body(&message));
        set_content_type(&mut response, encoding.media_type());
    }
    response
}

/// Returns the body if it is a form.
async fn read_form(ingest: &Ingest, parts: &Parts, mut body: Body) -> Result<Bytes, ApiError> {
    let is_form = header_str(&parts.headers, &header::CONTENT_TYPE)
        .to_ascii_lowercase()
        .starts_with("application/x-www-form-urlencoded");
    if is_form {
        read_small(&mut body, ingest.admission()).await
    } else {
        Ok(Bytes::new())
    }
}

/// The parameters of a request to `/query`.
struct QueryRequest {
    params: SqlParams,
    policy: String,
    format: ResponseFormat,
}

/// The reason why the parameters of a request are invalid.
enum DecodeError {
    Encoding(ApiError),
    Request(RequestError),
}

fn decode_request(uri: &Uri, form: &[u8], encoding: Encoding) -> Result<QueryRequest, DecodeError> {
    // Values in the form override those in the URL.
    let sources = [uri.query().unwrap_or_default().as_bytes(), form];
    let mut params = SqlParams::default();
    for source in sources {
        check_encoding(source).map_err(DecodeError::Encoding)?;
        params.parse_form(source).map_err(DecodeError::Request)?;
    }

    let is_for_writes = |level: &mut String| {
        WRITE_CONSISTENCY_LEVELS
            .iter()
            .any(|known| level.eq_ignore_ascii_case(known))
    };
    params.consistency.take_if(is_for_writes);

    let (policy, format) = influx_v1_params(sources, encoding);
    Ok(QueryRequest {
        params,
        policy,
        format,
    })
}

async fn run_query(
    api: &ApiState,
    parts: &Parts,
    request: QueryRequest,
) -> Result<Response, HandlerError> {
    let QueryRequest {
        mut params,
        policy,
        format,
    } = request;
    let (database, text, options) = statement(&mut params, parts)?;
    let query = InfluxQuery::parse(&api.engine, database, &policy, text, options).await?;
    // The router dispatches HEAD requests to the GET handler.
    if parts.method == Method::HEAD
        && let Some(statement) = query.change_allowed_with_get()
    {
        let message = format!("{statement} is not allowed in a HEAD request: use POST");
        return Err(RequestError(StatusCode::BAD_REQUEST, message).into());
    }
    Ok(body_response(query.execute(format), format.encoding.media_type()).await?)
}

/// Parses the parameters that only `/query` has. Returns the retention policy and the format.
fn influx_v1_params(sources: [&[u8]; 2], encoding: Encoding) -> (String, ResponseFormat) {
    let mut policy = String::new();
    let mut epoch_ns = None;
    let mut is_chunked = false;
    let mut chunk_rows = None;
    let pairs = sources.into_iter().flat_map(form_urlencoded::parse);
    for (name, value) in pairs.filter(|(_, value)| !value.is_empty()) {
        match &*name {
            "rp" => policy = value.into_owned(),
            "epoch" => epoch_ns = epoch_unit_ns(&value),
            "chunked" => is_chunked = value == "true",
            "chunk_size" => chunk_rows = value.parse::<NonZeroUsize>().ok(),
            _ => {}
        }
    }
    let chunk_rows = chunk_rows.or(NonZeroUsize::new(DEFAULT_CHUNK_ROWS));
    let format = ResponseFormat {
        encoding,
        epoch_ns,
        chunk_rows: chunk_rows.filter(|_| is_chunked),
    };
    (policy, format)
}

/// Returns the unit of `epoch`. As in InfluxDB, an unknown one means nanoseconds.
fn epoch_unit_ns(name: &str) -> Option<NonZeroU64> {
    NonZeroU64::new(match name {
        "rfc3339" => return None,
        "u" | "µ" | "us" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60_000_000_000,
        "h" => 3_600_000_000_000,
        _ => 1,
    })
}

/// Handles `/api/v3/query_influxql`, which takes the parameters of `/api/v3/query_sql`.
pub(crate) async fn handle_query_influxql(
    State(api): State<Arc<ApiState>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    let (parts, body) = request.into_parts();
    match run_tabular(&api, &parts, body).await {
        Ok(response) => response,
        Err(error) => error.into_response(id.as_str()),
    }
}

async fn run_tabular(api: &ApiState, parts: &Parts, body: Body) -> Result<Response, HandlerError> {
    let mut params = influx_v3_params(&api.engine, parts, body).await?;
    let format = params.format(&parts.headers)?;
    let (database, text, options) = statement(&mut params, parts)?;
    let bytes = influxql::encode_tabular(&api.engine, database, text, options, format).await?;
    Ok(body_response(bytes, format.media_type()).await?)
}

/// Returns the database, the text and the options of a request.
fn statement<'a>(
    params: &'a mut SqlParams,
    parts: &Parts,
) -> Result<(&'a str, &'a str, RunOptions), RequestError> {
    let options = RunOptions {
        access: parts.extensions.get().cloned().unwrap_or_default(),
        ..params.take_run_options(&parts.method)?
    };
    let text = params.sql.as_deref().ok_or_else(|| {
        let message = "missing required parameter \"q\"";
        RequestError(StatusCode::BAD_REQUEST, message.to_owned())
    })?;
    let database = params
        .database
        .get_or_insert_with(|| options.access.default_database().to_owned());
    Ok((database, text, options))
}

/// Returns a response whose body is `bytes`. If that has only one item, its length is declared.
async fn body_response(
    mut bytes: BoxStream<'static, Result<Vec<u8>, Error>>,
    media_type: &'static str,
) -> Result<Response, Error> {
    let first = bytes.try_next().await?.unwrap_or_default();
    let body = match bytes.try_next().await? {
        None => Body::from(first),
        Some(second) => {
            let rest = bytes.or_else(flush_and_fail);
            Body::from_stream(stream::iter([Ok(first), Ok(second)]).chain(rest))
        }
    };
    let mut response = Response::new(body);
    set_content_type(&mut response, media_type);
    Ok(response)
}

/// Lets the connection send the headers before an error closes it.
async fn flush_and_fail(error: Error) -> std::io::Result<Vec<u8>> {
    tokio::task::yield_now().await;
    Err(std::io::Error::other(error.to_string()))
}

fn set_content_type(response: &mut Response, media_type: &'static str) {
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
}
