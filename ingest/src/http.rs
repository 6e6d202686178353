//! HTTP handlers for the three write endpoints and for the probes that InfluxDB and QuestDB clients
//! send.
//!
//! The handlers only translate: a request becomes a call to `Ingest::write`, and its result becomes
//! a status and a body (see `http::error_body`). A 204 is returned only once the points are durable
//! and visible. A 503 always carries `Retry-After`. [`write`] is generic over the body type so that
//! the listener can call it without a router, and [`PreparedWrite`] avoids parsing identical
//! headers repeatedly.
//!
//! The listener authenticates the client and passes on an [`Access`], through the request
//! extensions if a router is involved. Authorization happens here, where the database is known. A
//! routed request without an `Access` originates in this process.
//!
//! The handlers in `http::databases` and `http::influxql` use the same error responses.

use std::error::Error as StdError;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::extract::{RawQuery, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use bytes::Bytes;
use cluster::{Access, Permission};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Body as HttpBody;
use model::ErrorKind;
use serde_json::{Value, json};
use tracing::Level;

use crate::Ingest;
use crate::answer;
use crate::body::{self, Encoding};
use crate::databases::{create_database, drop_database, list_databases};
use crate::error::{Error, truncate_for_message};
use crate::influxql::http::query;
use crate::line_protocol::BYTE_ORDER_MARK;
use crate::request::{Dialect, WriteRequest};
use crate::request_id::RequestId;
use crate::warnings::LogLimiter;
use crate::write::WriteSummary;

/// Request header that makes retries of a write idempotent.
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Maximum number of bytes to read and discard from a rejected body, so that a client that is still
/// sending sees the response instead of a connection reset.
const MAX_DISCARD_BYTES: usize = 512 << 20;
/// Maximum time spent discarding a rejected body.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(30);

/// Rate limiter for warnings. It is global, like the log itself.
static WARNING_LIMITER: LogLimiter = LogLimiter::new();
/// Errors have their own limiter so that warnings about an unavailable shard cannot suppress them.
static ERROR_LIMITER: LogLimiter = LogLimiter::new();

/// Returns a router with the write, probe, InfluxQL and database routes.
pub fn router(ingest: Arc<Ingest>) -> Router {
    Router::new()
        .route("/write", post(write_route))
        .route("/api/v2/write", post(write_route))
        .route("/api/v3/write_lp", post(write_route))
        .route("/ping", get(ping).post(ping))
        .route("/health", get(health))
        .route("/ready", get(ready))
        .route("/settings", get(settings))
        .route("/query", get(query).post(query))
        .route(
            "/api/v3/configure/database",
            get(list_databases)
                .post(create_database)
                .delete(drop_database),
        )
        .with_state(ingest)
}

/// Returns whether [`write`] handles requests with this method and path.
pub fn is_write(method: &Method, path: &str) -> bool {
    *method == Method::POST && matches!(path, "/write" | "/api/v2/write" | "/api/v3/write_lp")
}

async fn write_route(State(ingest): State<Arc<Ingest>>, request: Request) -> Response {
    let (access, id) = (access_of(&request), request_id_of(&ingest, &request));
    write(&ingest, request, access, id).await
}

/// Handles a request for which [`is_write`] returned `true`. `access` holds the client's
/// permissions.
pub async fn write<B>(
    ingest: &Arc<Ingest>,
    request: http::Request<B>,
    access: Access,
    id: RequestId,
) -> Response
where
    B: HttpBody<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<Box<dyn StdError + Send + Sync>>,
{
    let reject = |dialect: Dialect, error: &Error| error_response("write", dialect, error, id);
    let (parts, mut body) = request.into_parts();
    let params = match WriteRequest::parse(parts.uri.path(), parts.uri.query().unwrap_or_default())
    {
        Some(Ok(params)) => params,
        Some(Err((dialect, error))) => {
            discard(body, &parts.headers, false);
            return reject(dialect, &error);
        }
        None => return StatusCode::NOT_FOUND.into_response(),
    };
    if let Err(forbidden) = access.check(Permission::Write, Some(&params.database)) {
        discard(body, &parts.headers, false);
        return reject(params.dialect, &forbidden.into());
    }
    if parts.version == Version::HTTP_10 && !parts.headers.contains_key(header::CONTENT_LENGTH) {
        // Such a body is delimited by the end of the connection and would be read as empty.
        return reject(params.dialect, &Error::LengthRequired);
    }
    let mut started = false;
    let drain_permit = parts
        .extensions
        .get()
        .copied()
        .map_or_else(|| DrainPermit::acquire(ingest), Ok);
    let result = match drain_permit.and_then(|_| WriteHeaders::from_headers(&parts.headers)) {
        Ok(write_headers) => {
            execute_write(ingest, &params, &write_headers, &mut body, &mut started, id).await
        }
        Err(error) => Err(error),
    };
    result.unwrap_or_else(|error| {
        if !body.is_end_stream() {
            discard(body, &parts.headers, started);
        }
        write_error_response(ingest, params.dialect, &error, id)
    })
}

/// Proof that the headers of a write arrived before the node started draining, so the write is
/// still executed. [`write`] looks for it in the request extensions.
#[derive(Clone, Copy, Debug)]
pub struct DrainPermit(());

impl DrainPermit {
    /// Acquires a permit for a request whose headers have just arrived. Fails if the node is
    /// draining.
    pub fn acquire(ingest: &Ingest) -> Result<DrainPermit, Error> {
        ingest.ensure_not_draining().map(DrainPermit)
    }
}

/// The parsed URL and headers of a write, reusable for all requests that repeat them.
#[derive(Debug)]
pub struct PreparedWrite {
    params: WriteRequest<'static>,
    write_headers: WriteHeaders,
}

impl PreparedWrite {
    /// Parses the URL and headers of `request`. Returns `None` if it is not a write or would be
    /// rejected regardless of its body. [`write`] produces the error response in that case.
    pub fn from_request<B>(request: &http::Request<B>) -> Option<PreparedWrite> {
        let uri = Some(request.uri()).filter(|uri| is_write(request.method(), uri.path()))?;
        let params = WriteRequest::parse(uri.path(), uri.query().unwrap_or_default())?.ok()?;
        let params = WriteRequest {
            database: params.database.into_owned().into(),
            ..params
        };
        Some(PreparedWrite {
            params,
            write_headers: WriteHeaders::from_headers(request.headers()).ok()?,
        })
    }

    /// Handles a write with these headers and `body`, exactly as [`write`] would.
    pub async fn write(
        &self,
        ingest: &Arc<Ingest>,
        _: DrainPermit,
        body: Bytes,
        access: &Access,
        id: RequestId,
    ) -> Response {
        let result = async {
            access.check(Permission::Write, Some(&self.params.database))?;
            execute_write(
                ingest,
                &self.params,
                &self.write_headers,
                &mut Full::new(body),
                &mut true,
                id,
            )
            .await
        };
        result
            .await
            .unwrap_or_else(|error| write_error_response(ingest, self.params.dialect, &error, id))
    }
}

/// The request headers that affect how a write is processed.
#[derive(Debug)]
struct WriteHeaders {
    encoding: Encoding,
    /// The `Idempotency-Key` header.
    key: Option<String>,
}

impl WriteHeaders {
    fn from_headers(headers: &HeaderMap) -> Result<WriteHeaders, Error> {
        check_content_type(headers)?;
        let encoding = Encoding::from_header(header_str(headers, &header::CONTENT_ENCODING))?;
        Ok(WriteHeaders {
            encoding,
            key: idempotency_key(headers)?.map(str::to_owned),
        })
    }
}

fn write_error_response(
    ingest: &Ingest,
    dialect: Dialect,
    error: &Error,
    id: RequestId,
) -> Response {
    if error.is_overload() {
        ingest.metrics.overloaded.inc();
    }
    error_response("write", dialect, error, id)
}

/// Reads the body and writes its points. Sets `started` once it starts reading the body, which the
/// caller needs to know after a failure.
async fn execute_write<B>(
    ingest: &Arc<Ingest>,
    params: &WriteRequest<'_>,
    write_headers: &WriteHeaders,
    body: &mut B,
    started: &mut bool,
    id: RequestId,
) -> Result<Response, Error>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn StdError + Send + Sync>>,
{
    // Check the size before admission: overload is transient, but an oversized body never succeeds.
    let declared_len = body::declared_length(body, ingest.options.max_body_bytes)?;
    let mut permit = ingest.admission.admit(declared_len.unwrap_or(0))?;
    *started = true;
    let text = body::read(
        body,
        write_headers.encoding,
        ingest.options.max_body_bytes,
        &mut permit,
    )
    .await?;
    if text.is_empty() && matches!(params.dialect, Dialect::InfluxV2 | Dialect::InfluxV3) {
        // InfluxDB 2 and 3 reject an empty body. InfluxDB 1 and QuestDB accept it.
        return Err(Error::EmptyBody);
    }
    check_body_format(&text)?;
    ingest.metrics.bytes.inc_by(text.len() as u64);
    let summary = ingest
        .write(params, text, write_headers.key.as_deref(), &mut permit)
        .await?;
    ingest.metrics.lines.inc_by(summary.lines);
    if summary.rejected_count == 0 {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    ingest.metrics.rejected_lines.inc_by(summary.rejected_count);
    ingest.record_rejected_lines(&params.database, &summary, id);
    Ok(rejected_lines_response(params, &summary, id))
}

fn rejected_lines_response(
    params: &WriteRequest<'_>,
    summary: &WriteSummary,
    id: RequestId,
) -> Response {
    tracing::debug!(request_id = %id, lines = summary.lines, refused = summary.rejected_count, database = &*params.database, "lines rejected");
    let (body, error) =
        answer::rejected_lines_body(params.dialect, params.accept_partial, summary, id);
    let mut response = json_response(StatusCode::BAD_REQUEST, body);
    answer::set_error_header(response.headers_mut(), params.dialect, &error);
    response
}

/// Logs `error` and returns its HTTP response. `operation` names the request in the log, for
/// example `write`.
pub(crate) fn error_response(
    operation: &str,
    dialect: Dialect,
    error: &Error,
    id: RequestId,
) -> Response {
    let (status, code) = status_and_code(error);
    let level = log_level(error);
    let left_out = match level {
        Level::ERROR => ERROR_LIMITER.try_acquire(Instant::now()),
        Level::WARN => WARNING_LIMITER.try_acquire(Instant::now()),
        _ => None,
    };
    match (level, left_out.map(NonZeroU64::new)) {
        (Level::ERROR, Some(left_out)) => {
            tracing::error!(request_id = %id, %error, left_out, "{operation} failed")
        }
        (Level::WARN, Some(left_out)) => {
            tracing::warn!(request_id = %id, %error, left_out, "{operation} failed with a retryable error")
        }
        _ => tracing::debug!(request_id = %id, %error, "{operation} rejected"),
    }
    let message = error.to_string();
    let mut response = json_response(
        status,
        answer::request_error_body(dialect, code, &message, id),
    );
    answer::set_error_header(response.headers_mut(), dialect, &message);
    if status == StatusCode::SERVICE_UNAVAILABLE {
        let seconds = if matches!(error, Error::Cluster(cluster::Error::DiskFull(_))) {
            "10"
        } else {
            "1"
        };
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from_static(seconds));
    }
    response
}

/// Returns the log level for a failed request. Conditions that affect every request for a while are
/// logged at debug level: the cluster reports a full disk or a stopped shard once, and overload has
/// a metric.
fn log_level(error: &Error) -> Level {
    match error.kind() {
        _ if error.is_overload() => Level::DEBUG,
        _ if matches!(
            error,
            Error::ShuttingDown
                | Error::ReplicaStopped { .. }
                | Error::Cluster(cluster::Error::Stopped { .. })
        ) =>
        {
            Level::DEBUG
        }
        ErrorKind::Internal => Level::ERROR,
        ErrorKind::Unavailable => Level::WARN,
        ErrorKind::InvalidRequest => Level::DEBUG,
    }
}

fn status_and_code(error: &Error) -> (StatusCode, &'static str) {
    match (error, error.kind()) {
        (Error::BodyTooLarge { .. } | Error::NonWriteBodyTooLarge { .. } | Error::TooSparse, _) => {
            (StatusCode::PAYLOAD_TOO_LARGE, "request too large")
        }
        (Error::LengthRequired, _) => (StatusCode::LENGTH_REQUIRED, "length required"),
        (
            Error::UnsupportedEncoding { .. }
            | Error::UnsupportedCharset { .. }
            | Error::NotLineProtocol { .. },
            _,
        ) => (StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported media type"),
        (Error::Forbidden(_), _) => (StatusCode::FORBIDDEN, "forbidden"),
        (
            Error::Cluster(cluster::Error::DatabaseNotFound { .. })
            | Error::RetentionPolicyNotFound { .. },
            _,
        ) => (StatusCode::NOT_FOUND, "not found"),
        (Error::Cluster(cluster::Error::DatabaseExists { .. }), _) => {
            (StatusCode::CONFLICT, "conflict")
        }
        (_, ErrorKind::InvalidRequest) => (StatusCode::BAD_REQUEST, "invalid"),
        (_, ErrorKind::Unavailable) => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
        (_, ErrorKind::Internal) => (StatusCode::INTERNAL_SERVER_ERROR, "internal error"),
    }
}

pub(crate) fn json_response(status: StatusCode, body: impl Into<Body>) -> Response {
    (
        status,
        [(header::CONTENT_TYPE, "application/json")],
        body.into(),
    )
        .into_response()
}

pub(crate) fn json_value_response(status: StatusCode, value: &Value) -> Response {
    json_response(status, value.to_string())
}

/// Returns the request id assigned by the listener, or a new one.
pub(crate) fn request_id_of(ingest: &Ingest, request: &Request) -> RequestId {
    request
        .extensions()
        .get()
        .copied()
        .unwrap_or_else(|| ingest.next_request_id())
}

/// Returns the client's permissions. Requests that did not come through the listener have full
/// access.
pub(crate) fn access_of(request: &Request) -> Access {
    request.extensions().get().cloned().unwrap_or_default()
}

/// Returns the value of a header, or an empty string if it is absent or not ASCII.
pub(crate) fn header_str<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

/// Returns the idempotency key, if any. A non-ASCII key is rejected instead of ignored, because a
/// retry without it could overwrite a newer write.
fn idempotency_key(headers: &HeaderMap) -> Result<Option<&str>, Error> {
    let Some(value) = headers.get(&IDEMPOTENCY_KEY) else {
        return Ok(None);
    };
    match value.to_str() {
        Ok(key) => Ok(Some(key).filter(|key| !key.is_empty())),
        Err(_) => Err(Error::invalid_parameter(
            "Idempotency-Key",
            &String::from_utf8_lossy(value.as_bytes()),
            "use printable ASCII",
        )),
    }
}

/// Rejects content types and charsets that cannot be line protocol. This is a denylist because most
/// clients send no type or a meaningless one (curl defaults to
/// `application/x-www-form-urlencoded`).
fn check_content_type(headers: &HeaderMap) -> Result<(), Error> {
    let text = header_str(headers, &header::CONTENT_TYPE);
    // Fast path for the values that almost all clients send.
    if matches!(
        text,
        "" | "text/plain; charset=utf-8" | "application/x-www-form-urlencoded"
    ) {
        return Ok(());
    }
    let kind = text
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    let other_formats = [
        "json",
        "protobuf",
        "grpc",
        "msgpack",
        "xml",
        "multipart/",
        "image/",
        "parquet",
        "avro",
    ];
    if other_formats.iter().any(|word| kind.contains(word)) {
        return Err(Error::NotLineProtocol {
            description: format!("a body of type '{}'", truncate_for_message(&kind)),
        });
    }
    let charset = text
        .split(';')
        .skip(1)
        .filter_map(|query_parameter| query_parameter.split_once('='))
        .find(|(name, _)| name.trim().eq_ignore_ascii_case("charset"));
    let charset = charset.map_or("utf-8", |(_, value)| {
        value.trim().trim_matches(['"', '\'']).trim()
    });
    match ["utf-8", "utf8", "us-ascii", "ascii", ""]
        .iter()
        .any(|supported| charset.eq_ignore_ascii_case(supported))
    {
        true => Ok(()),
        false => Err(Error::UnsupportedCharset {
            charset: truncate_for_message(charset),
        }),
    }
}

/// Rejects a body that is evidently gzip, UTF-16 or JSON, regardless of its headers. A list of
/// parse errors would not reveal the actual mistake.
fn check_body_format(body: &[u8]) -> Result<(), Error> {
    match body {
        [0x1f, 0x8b, ..] => {
            return Err(Error::NotLineProtocol {
                description: "gzip without the header 'Content-Encoding: gzip'".to_owned(),
            });
        }
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
            return Err(Error::UnsupportedCharset {
                charset: "utf-16".to_owned(),
            });
        }
        _ => {}
    }
    let start = body
        .strip_prefix(BYTE_ORDER_MARK)
        .unwrap_or(body)
        .trim_ascii_start();
    if !matches!(start.first(), Some(b'{' | b'[')) {
        return Ok(());
    }
    // `{` is a valid table name. Treat the body as JSON only if it starts with a complete value
    // that is followed by nothing or by more JSON.
    let mut values =
        serde_json::Deserializer::from_slice(start).into_iter::<serde::de::IgnoredAny>();
    let first_is_json = matches!(values.next(), Some(Ok(_)));
    let rest = start[values.byte_offset().min(start.len())..].trim_ascii_start();
    if first_is_json && matches!(rest.first(), None | Some(b'{' | b'[')) {
        return Err(Error::NotLineProtocol {
            description: "JSON".to_owned(),
        });
    }
    Ok(())
}

/// Reads and discards the rest of a rejected body in the background.
///
/// Does nothing if the client is still waiting for `100 Continue`. `started` indicates that reading
/// of the body has started.
pub fn discard<B>(mut body: B, headers: &HeaderMap, started: bool)
where
    B: HttpBody<Data = Bytes> + Send + Unpin + 'static,
{
    if !started && headers.contains_key(header::EXPECT) {
        return;
    }
    tokio::spawn(tokio::time::timeout(DISCARD_TIMEOUT, async move {
        let mut remaining = MAX_DISCARD_BYTES;
        while let Some(Ok(frame)) = body.frame().await {
            remaining = remaining.saturating_sub(frame.data_ref().map_or(0, Bytes::len));
            if remaining == 0 {
                break;
            }
        }
    }));
}

/// Returns the last value of a query parameter, or an empty string if it is absent.
pub(crate) fn query_parameter(query: Option<&str>, name: &str) -> String {
    let pairs = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
    pairs
        .filter(|(n, _)| n == name)
        .last()
        .map_or_else(String::new, |(_, value)| value.into_owned())
}

async fn ping(RawQuery(query): RawQuery) -> Response {
    match query_parameter(query.as_deref(), "verbose").as_str() {
        "" | "0" | "false" => StatusCode::NO_CONTENT.into_response(),
        _ => json_value_response(
            StatusCode::OK,
            &json!({"version": env!("CARGO_PKG_VERSION")}),
        ),
    }
}

async fn health(headers: HeaderMap) -> Response {
    let accept = header_str(&headers, &header::ACCEPT);
    if accept.contains("text/plain") && !accept.contains("application/json") {
        return "OK".into_response();
    }
    json_value_response(
        StatusCode::OK,
        &json!({
            "name": "alluvium",
            "message": "ready for queries and writes",
            "status": "pass",
            "version": env!("CARGO_PKG_VERSION"),
            "checks": [],
        }),
    )
}

async fn ready(State(ingest): State<Arc<Ingest>>, request: Request) -> Response {
    if let Some(error) = readiness_error(&ingest) {
        return error_response(
            "readiness probe",
            Dialect::InfluxV3,
            &error,
            request_id_of(&ingest, &request),
        );
    }
    let seconds = ingest.started.elapsed().as_secs();
    let up = format!("{}h{}m{}s", seconds / 3600, seconds / 60 % 60, seconds % 60);
    json_value_response(
        StatusCode::OK,
        &json!({"status": "ready", "started": ingest.started_at.to_rfc3339(), "up": up}),
    )
}

/// Returns the reason why this node is not ready, if any.
///
/// A node that serves clients stays ready when one of its replicas stops. A storage-only node
/// reports not ready, so that no other replica is taken down in the meantime.
fn readiness_error(ingest: &Ingest) -> Option<Error> {
    if let Err(error) = ingest.ensure_not_draining() {
        return Some(error);
    }
    let roles = ingest.cluster.this_node().roles;
    if roles.ingest || roles.query {
        return None;
    }
    let stopped = ingest
        .cluster
        .shard_status()
        .into_iter()
        .find_map(|status| Some((status.shard, status.stopped?)));
    stopped.map(|(shard, reason)| Error::ReplicaStopped { shard, reason })
}

/// Directs QuestDB clients to use protocol version 1: plain text without binary numbers.
async fn settings() -> Response {
    let config = json!({
        "release.type": "OSS",
        "release.version": env!("CARGO_PKG_VERSION"),
        "line.proto.support.versions": [1],
        "line.proto.transports": ["http"],
        "cairo.max.file.name.length": model::schema::MAX_NAME_BYTES,
    });
    json_value_response(StatusCode::OK, &json!({"config": config}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_distinguished_from_line_protocol() {
        for json in [
            "{}",
            "[]",
            " \n{\"a\":1}",
            "[{\"values\":[1]}]",
            "{\"a\":1}\n{\"b\":2}\n",
            "\u{feff}{}",
        ] {
            assert!(check_body_format(json.as_bytes()).is_err(), "{json}");
        }
        for lines in [
            "",
            "cpu v=1",
            "{} v=1",
            "{\"a\":1} v=1",
            "[1],host=a v=1",
            "{",
            "\"{}\" v=1",
        ] {
            assert!(check_body_format(lines.as_bytes()).is_ok(), "{lines}");
        }
    }

    #[test]
    fn persistent_conditions_are_logged_at_debug_level() {
        let (subject, reason) = ("shard 1".to_owned(), "no room".to_owned());
        let cluster = |error: cluster::Error| Error::Cluster(error);
        for (error, overload, level) in [
            (Error::Overloaded { limit: 1 }, true, Level::DEBUG),
            (
                cluster(cluster::Error::Overloaded {
                    resource: subject.clone(),
                    limit: 1,
                }),
                true,
                Level::DEBUG,
            ),
            (
                cluster(cluster::Error::Busy {
                    resource: subject.clone(),
                    limit: 1,
                }),
                true,
                Level::DEBUG,
            ),
            (
                cluster(cluster::Error::DiskFull(reason.clone())),
                true,
                Level::DEBUG,
            ),
            (
                cluster(cluster::Error::Stopped {
                    group: subject,
                    reason: reason.clone(),
                }),
                false,
                Level::DEBUG,
            ),
            (
                cluster(cluster::Error::ClusterMismatch {
                    reason: reason.clone(),
                }),
                false,
                Level::ERROR,
            ),
            (
                cluster(cluster::Error::OutcomeUnknown {
                    shard: model::ShardId(1),
                    reason,
                }),
                false,
                Level::WARN,
            ),
            (Error::ShuttingDown, false, Level::DEBUG),
            (Error::EmptyBody, false, Level::DEBUG),
        ] {
            assert_eq!(
                (error.is_overload(), log_level(&error)),
                (overload, level),
                "{error}"
            );
        }
    }

    #[test]
    fn unsupported_content_types_are_rejected() {
        let check = |kind: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
            check_content_type(&headers)
        };
        for kind in [
            "text/plain; charset=utf-8",
            "application/octet-stream",
            "application/x-www-form-urlencoded",
            "",
        ] {
            assert!(check(kind).is_ok(), "{kind}");
        }
        for kind in [
            "text/plain; charset=UTF-8",
            "text/plain;charset=\"utf-8\"",
            "text/plain; format=flowed; Charset=us-ascii",
            "text/plain; charset=",
        ] {
            assert!(check(kind).is_ok(), "{kind}");
        }
        for kind in [
            "text/plain; charset=utf-16",
            "text/plain;format=flowed;charset=\"UTF-16\"",
            "text/plain; CHARSET=iso-8859-1",
        ] {
            assert!(
                matches!(check(kind), Err(Error::UnsupportedCharset { .. })),
                "{kind}"
            );
        }
        for kind in ["application/grpc", "application/grpc-web+proto"] {
            assert!(
                matches!(check(kind), Err(Error::NotLineProtocol { .. })),
                "{kind}"
            );
        }
        let error = check("Application/JSON; charset=utf-8").unwrap_err();
        assert_eq!(
            error.to_string(),
            "a body of type 'application/json' is not line protocol: send lines like \
             table,tag=value field=1.5 1700000000000000000"
        );
    }
}
