//! The door for points: the three write endpoints, and the probes that InfluxDB's and QuestDB's clients send around them.
//!
//! Nothing but translation: a request becomes a call of [`Ingest::write`], its result a status and a body
//! ([`crate::answer`] has the words). 204 is answered only for points that are durable and visible; 503 always carries
//! `Retry-After`. [`write`] takes any body, so that the accept loop can call it without a router in between;
//! a [`WriteHead`] spares it reading the same head again and again.
//!
//! Who sends a request is known already: the listener hands an [`Access`] on, among the request's extensions where a router is in
//! between, and what it allows is checked here, where the database is known. Where a router finds none, the request comes from this
//! process itself.
//!
//! What else clients ask has doors of its own, `databases.rs` and `influxql/http.rs`, which refuse as this one does.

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
use crate::error::{Error, cut};
use crate::influxql::http::query;
use crate::line_protocol::BYTE_ORDER_MARK;
use crate::request::{Dialect, WriteRequest};
use crate::request_id::RequestId;
use crate::warnings::Warnings;
use crate::write::Written;

/// The header of a client that wants its retries to store nothing twice.
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Bytes of a body that is refused before its end which are read and thrown away, so that the client, still sending, gets
/// to see the answer instead of a broken connection.
const DISCARDED_BYTES: usize = 512 << 20;
/// For how long.
const DISCARDING: Duration = Duration::from_secs(30);

/// Of the process, as its log is.
static WARNINGS: Warnings = Warnings::new();
/// Counted apart: the warnings of a lost shard must not keep them out.
static ERRORS: Warnings = Warnings::new();

/// All routes of this crate.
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
        .route("/api/v3/configure/database", get(list_databases).post(create_database).delete(drop_database))
        .with_state(ingest)
}

/// Whether [`write`] answers this request.
pub fn is_write(method: &Method, path: &str) -> bool {
    *method == Method::POST && matches!(path, "/write" | "/api/v2/write" | "/api/v3/write_lp")
}

async fn write_route(State(ingest): State<Arc<Ingest>>, request: Request) -> Response {
    let (access, id) = (access_of(&request), id_of(&ingest, &request));
    write(&ingest, request, access, id).await
}

/// Answers a write request; [`is_write`] has said that it is one. `access` is what its sender may do.
pub async fn write<B>(ingest: &Arc<Ingest>, request: http::Request<B>, access: Access, id: RequestId) -> Response
where
    B: HttpBody<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<Box<dyn StdError + Send + Sync>>,
{
    let refuse = |dialect: Dialect, error: &Error| refusal("a write", dialect, error, id);
    let (head, mut body) = request.into_parts();
    let asked = match WriteRequest::read(head.uri.path(), head.uri.query().unwrap_or_default()) {
        Some(Ok(asked)) => asked,
        Some(Err((dialect, error))) => {
            discard(body, &head.headers, false);
            return refuse(dialect, &error);
        }
        None => return StatusCode::NOT_FOUND.into_response(),
    };
    if let Err(forbidden) = access.check(Permission::Write, Some(&asked.database)) {
        discard(body, &head.headers, false);
        return refuse(asked.dialect, &forbidden.into());
    }
    if head.version == Version::HTTP_10 && !head.headers.contains_key(header::CONTENT_LENGTH) {
        // Without it such a body would last until the connection ends, and is read as none.
        return refuse(asked.dialect, &Error::NoLength);
    }
    let mut started = false;
    let begun = head.extensions.get().copied().map_or_else(|| Begun::now(ingest), Ok);
    let answered = match begun.and_then(|_| Sending::of(&head.headers)) {
        Ok(sending) => answer_write(ingest, &asked, &sending, &mut body, &mut started, id).await,
        Err(error) => Err(error),
    };
    answered.unwrap_or_else(|error| {
        if !body.is_end_stream() {
            discard(body, &head.headers, started);
        }
        not_written(ingest, asked.dialect, &error, id)
    })
}

/// Proof that a write's head has come before the node began to drain: it is carried out. [`write`] looks for it among the extensions.
#[derive(Clone, Copy, Debug)]
pub struct Begun(());

impl Begun {
    /// For a head that comes now; an error once the node drains.
    pub fn now(ingest: &Ingest) -> Result<Begun, Error> {
        ingest.takes_writes().map(Begun)
    }
}

/// What the head of a write says, read once for all requests that have it.
#[derive(Debug)]
pub struct WriteHead {
    asked: WriteRequest<'static>,
    sending: Sending,
}

impl WriteHead {
    /// `None` where the request is no write, or is refused whatever its body: [`write`] tells why.
    pub fn of<B>(request: &http::Request<B>) -> Option<WriteHead> {
        let uri = Some(request.uri()).filter(|uri| is_write(request.method(), uri.path()))?;
        let asked = WriteRequest::read(uri.path(), uri.query().unwrap_or_default())?.ok()?;
        let asked = WriteRequest { database: asked.database.into_owned().into(), ..asked };
        Some(WriteHead { asked, sending: Sending::of(request.headers()).ok()? })
    }

    /// Answers as [`write`] does a request with this head and this body.
    pub async fn write(&self, ingest: &Arc<Ingest>, _: Begun, body: Bytes, access: &Access, id: RequestId) -> Response {
        let answer = async {
            access.check(Permission::Write, Some(&self.asked.database))?;
            answer_write(ingest, &self.asked, &self.sending, &mut Full::new(body), &mut true, id).await
        };
        answer.await.unwrap_or_else(|error| not_written(ingest, self.asked.dialect, &error, id))
    }
}

/// How a body is sent, by its headers.
#[derive(Debug)]
struct Sending {
    encoding: Encoding,
    /// Its `Idempotency-Key`.
    key: Option<String>,
}

impl Sending {
    fn of(headers: &HeaderMap) -> Result<Sending, Error> {
        refuse_other_types(headers)?;
        let encoding = Encoding::named(text_of(headers, &header::CONTENT_ENCODING))?;
        Ok(Sending { encoding, key: key_of(headers)?.map(str::to_owned) })
    }
}

fn not_written(ingest: &Ingest, dialect: Dialect, error: &Error, id: RequestId) -> Response {
    if error.is_overload() {
        ingest.metrics.overloaded.inc();
    }
    refusal("a write", dialect, error, id)
}

/// `started` tells, when it fails, whether any of the body was asked for.
async fn answer_write<B>(
    ingest: &Arc<Ingest>,
    asked: &WriteRequest<'_>,
    sending: &Sending,
    body: &mut B,
    started: &mut bool,
    id: RequestId,
) -> Result<Response, Error>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn StdError + Send + Sync>>,
{
    // Its size first: an overload passes, a body that is too large stays so.
    let announced = body::announced(body, ingest.options.max_body_bytes)?;
    let mut admitted = ingest.admission.admit(announced.unwrap_or(0))?;
    *started = true;
    let text = body::read(body, sending.encoding, ingest.options.max_body_bytes, &mut admitted).await?;
    if text.is_empty() && matches!(asked.dialect, Dialect::InfluxV2 | Dialect::InfluxV3) {
        // As InfluxDB 2 and 3 do; InfluxDB 1 and QuestDB find nothing wrong with nothing.
        return Err(Error::EmptyBody);
    }
    refuse_foreign(&text)?;
    ingest.metrics.bytes.inc_by(text.len() as u64);
    let written = ingest.write(asked, text, sending.key.as_deref(), &mut admitted).await?;
    ingest.metrics.lines.inc_by(written.lines);
    if written.refused_lines == 0 {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    ingest.metrics.refused_lines.inc_by(written.refused_lines);
    ingest.keep_refused(&asked.database, &written, id);
    Ok(refused(asked, &written, id))
}

fn refused(asked: &WriteRequest<'_>, written: &Written, id: RequestId) -> Response {
    tracing::debug!(request_id = %id, lines = written.lines, refused = written.refused_lines, database = &*asked.database, "lines were refused");
    let (body, error) = answer::refused_lines(asked.dialect, asked.accept_partial, written, id);
    let mut response = json_answer(StatusCode::BAD_REQUEST, body);
    answer::repeat_in_header(response.headers_mut(), asked.dialect, &error);
    response
}

/// The answer to a request that was not carried out; `what` names it in the log, such as `a write`.
pub(crate) fn refusal(what: &str, dialect: Dialect, error: &Error, id: RequestId) -> Response {
    let (status, code) = status_of(error);
    let level = level_of(error);
    let left_out = match level {
        Level::ERROR => ERRORS.may_tell(Instant::now()),
        Level::WARN => WARNINGS.may_tell(Instant::now()),
        _ => None,
    };
    match (level, left_out.map(NonZeroU64::new)) {
        (Level::ERROR, Some(left_out)) => tracing::error!(request_id = %id, %error, left_out, "{what} failed"),
        (Level::WARN, Some(left_out)) => tracing::warn!(request_id = %id, %error, left_out, "{what} must be sent again"),
        _ => tracing::debug!(request_id = %id, %error, "{what} was refused"),
    }
    let message = error.to_string();
    let mut response = json_answer(status, answer::whole_request(dialect, code, &message, id));
    answer::repeat_in_header(response.headers_mut(), dialect, &message);
    if status == StatusCode::SERVICE_UNAVAILABLE {
        let seconds = if matches!(error, Error::Cluster(cluster::Error::DiskFull(_))) { "10" } else { "1" };
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static(seconds));
    }
    response
}

/// How loud a refusal is told. What meets every request for a while is not told again and again: cluster says once that a disk
/// is full or a shard has stopped, and overloads are counted.
fn level_of(error: &Error) -> Level {
    match error.kind() {
        _ if error.is_overload() => Level::DEBUG,
        _ if matches!(error, Error::ShuttingDown | Error::LacksReplica { .. } | Error::Cluster(cluster::Error::Stopped { .. })) => {
            Level::DEBUG
        }
        ErrorKind::Broken => Level::ERROR,
        ErrorKind::TryAgain => Level::WARN,
        ErrorKind::YourRequest => Level::DEBUG,
    }
}

fn status_of(error: &Error) -> (StatusCode, &'static str) {
    match (error, error.kind()) {
        (Error::TooLarge { .. } | Error::TooLargeToAsk { .. } | Error::TooSparse, _) => {
            (StatusCode::PAYLOAD_TOO_LARGE, "request too large")
        }
        (Error::NoLength, _) => (StatusCode::LENGTH_REQUIRED, "length required"),
        (Error::Encoding { .. } | Error::Charset { .. } | Error::NotLineProtocol { .. }, _) => {
            (StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported media type")
        }
        (Error::Forbidden(_), _) => (StatusCode::FORBIDDEN, "forbidden"),
        (Error::Cluster(cluster::Error::NoDatabase { .. }) | Error::NoPolicy { .. }, _) => (StatusCode::NOT_FOUND, "not found"),
        (Error::Cluster(cluster::Error::DatabaseExists { .. }), _) => (StatusCode::CONFLICT, "conflict"),
        (_, ErrorKind::YourRequest) => (StatusCode::BAD_REQUEST, "invalid"),
        (_, ErrorKind::TryAgain) => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
        (_, ErrorKind::Broken) => (StatusCode::INTERNAL_SERVER_ERROR, "internal error"),
    }
}

pub(crate) fn json_answer(status: StatusCode, body: impl Into<Body>) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], body.into()).into_response()
}

pub(crate) fn json_value(status: StatusCode, value: &Value) -> Response {
    json_answer(status, value.to_string())
}

/// The number that the listener has given the request, or a new one.
pub(crate) fn id_of(ingest: &Ingest, request: &Request) -> RequestId {
    request.extensions().get().copied().unwrap_or_else(|| ingest.next_request_id())
}

/// What the request's sender may do: everything, where no listener says.
pub(crate) fn access_of(request: &Request) -> Access {
    request.extensions().get().cloned().unwrap_or_default()
}

/// The header's text; empty where it is absent or no text.
pub(crate) fn text_of<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// The request's key. One that is no text is refused: a repeat without it might undo a newer write.
fn key_of(headers: &HeaderMap) -> Result<Option<&str>, Error> {
    let Some(value) = headers.get(&IDEMPOTENCY_KEY) else { return Ok(None) };
    match value.to_str() {
        Ok(key) => Ok(Some(key).filter(|key| !key.is_empty())),
        Err(_) => Err(Error::bad_parameter("Idempotency-Key", &String::from_utf8_lossy(value.as_bytes()), "visible ASCII")),
    }
}

/// Refuses bodies that say they are something else. Most clients say nothing or something that means nothing
/// (`application/x-www-form-urlencoded` is what curl says of any body), so only those that cannot be lines are named.
fn refuse_other_types(headers: &HeaderMap) -> Result<(), Error> {
    let text = text_of(headers, &header::CONTENT_TYPE);
    // What nearly all clients say.
    if matches!(text, "" | "text/plain; charset=utf-8" | "application/x-www-form-urlencoded") {
        return Ok(());
    }
    let kind = text.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    let foreign = ["json", "protobuf", "grpc", "msgpack", "xml", "multipart/", "image/", "parquet", "avro"];
    if foreign.iter().any(|word| kind.contains(word)) {
        return Err(Error::NotLineProtocol { what: format!("a body of type '{}'", cut(&kind)) });
    }
    let charset = text
        .split(';')
        .skip(1)
        .filter_map(|parameter| parameter.split_once('='))
        .find(|(name, _)| name.trim().eq_ignore_ascii_case("charset"));
    let charset = charset.map_or("utf-8", |(_, value)| value.trim().trim_matches(['"', '\'']).trim());
    match ["utf-8", "utf8", "us-ascii", "ascii", ""].iter().any(|known| charset.eq_ignore_ascii_case(known)) {
        true => Ok(()),
        false => Err(Error::Charset { charset: cut(charset) }),
    }
}

/// Refuses a body that is surely something else, whatever it says: a list of parse errors would not tell its sender what is wrong.
fn refuse_foreign(body: &[u8]) -> Result<(), Error> {
    match body {
        [0x1f, 0x8b, ..] => return Err(Error::NotLineProtocol { what: "gzip without the header 'Content-Encoding: gzip'".to_owned() }),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => return Err(Error::Charset { charset: "utf-16".to_owned() }),
        _ => {}
    }
    let start = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body).trim_ascii_start();
    if !matches!(start.first(), Some(b'{' | b'[')) {
        return Ok(());
    }
    // A table may be called `{`: only a whole JSON value with nothing but JSON behind it is surely no line.
    let mut values = serde_json::Deserializer::from_slice(start).into_iter::<serde::de::IgnoredAny>();
    let first_is_json = matches!(values.next(), Some(Ok(_)));
    let rest = start[values.byte_offset().min(start.len())..].trim_ascii_start();
    if first_is_json && matches!(rest.first(), None | Some(b'{' | b'[')) {
        return Err(Error::NotLineProtocol { what: "JSON".to_owned() });
    }
    Ok(())
}

/// Reads the rest of a refused body and forgets it, beside the answer. Not where the client waits to be told to send:
/// `started` tells that any of the body was asked for.
pub fn discard<B>(mut body: B, headers: &HeaderMap, started: bool)
where
    B: HttpBody<Data = Bytes> + Send + Unpin + 'static,
{
    if !started && headers.contains_key(header::EXPECT) {
        return;
    }
    tokio::spawn(tokio::time::timeout(DISCARDING, async move {
        let mut left = DISCARDED_BYTES;
        while let Some(Ok(frame)) = body.frame().await {
            left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len));
            if left == 0 {
                break;
            }
        }
    }));
}

/// The last value of a parameter; empty where it is absent.
pub(crate) fn parameter(query: Option<&str>, name: &str) -> String {
    let pairs = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
    pairs.filter(|(n, _)| n == name).last().map_or_else(String::new, |(_, value)| value.into_owned())
}

async fn ping(RawQuery(query): RawQuery) -> Response {
    match parameter(query.as_deref(), "verbose").as_str() {
        "" | "0" | "false" => StatusCode::NO_CONTENT.into_response(),
        _ => json_value(StatusCode::OK, &json!({"version": env!("CARGO_PKG_VERSION")})),
    }
}

async fn health(headers: HeaderMap) -> Response {
    let accept = text_of(&headers, &header::ACCEPT);
    if accept.contains("text/plain") && !accept.contains("application/json") {
        return "OK".into_response();
    }
    json_value(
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
    if let Some(error) = not_ready(&ingest) {
        return refusal("a probe", Dialect::InfluxV3, &error, id_of(&ingest, &request));
    }
    let seconds = ingest.started.elapsed().as_secs();
    let up = format!("{}h{}m{}s", seconds / 3600, seconds / 60 % 60, seconds % 60);
    json_value(StatusCode::OK, &json!({"status": "ready", "started": ingest.started_at.to_rfc3339(), "up": up}))
}

/// Why this node is not ready, if it is not. One that clients are sent to goes on with the shards that it has; one that is there
/// for its replicas only says that it lacks one, so that no other is stopped meanwhile.
fn not_ready(ingest: &Ingest) -> Option<Error> {
    if let Err(error) = ingest.takes_writes() {
        return Some(error);
    }
    let roles = ingest.cluster.this_node().roles;
    if roles.ingest || roles.query {
        return None;
    }
    let stopped = ingest.cluster.shard_status().into_iter().find_map(|status| Some((status.shard, status.stopped?)));
    stopped.map(|(shard, why)| Error::LacksReplica { shard, why })
}

/// Tells QuestDB's clients to speak version 1 of their protocol: plain text, no binary numbers.
async fn settings() -> Response {
    let config = json!({
        "release.type": "OSS",
        "release.version": env!("CARGO_PKG_VERSION"),
        "line.proto.support.versions": [1],
        "line.proto.transports": ["http"],
        "cairo.max.file.name.length": model::schema::MAX_NAME_BYTES,
    });
    json_value(StatusCode::OK, &json!({"config": config}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_told_from_lines() {
        for json in ["{}", "[]", " \n{\"a\":1}", "[{\"values\":[1]}]", "{\"a\":1}\n{\"b\":2}\n", "\u{feff}{}"] {
            assert!(refuse_foreign(json.as_bytes()).is_err(), "{json}");
        }
        for lines in ["", "cpu v=1", "{} v=1", "{\"a\":1} v=1", "[1],host=a v=1", "{", "\"{}\" v=1"] {
            assert!(refuse_foreign(lines.as_bytes()).is_ok(), "{lines}");
        }
    }

    #[test]
    fn what_refuses_every_write_for_a_while_is_not_told_with_each() {
        let (what, why) = ("shard 1".to_owned(), "no room".to_owned());
        let cluster = |error: cluster::Error| Error::Cluster(error);
        for (error, overload, level) in [
            (Error::Overloaded { limit: 1 }, true, Level::DEBUG),
            (cluster(cluster::Error::Overloaded { what: what.clone(), limit: 1 }), true, Level::DEBUG),
            (cluster(cluster::Error::Busy { what: what.clone(), limit: 1 }), true, Level::DEBUG),
            (cluster(cluster::Error::DiskFull(why.clone())), true, Level::DEBUG),
            (cluster(cluster::Error::Stopped { what, why: why.clone() }), false, Level::DEBUG),
            (cluster(cluster::Error::OtherCluster { why: why.clone() }), false, Level::ERROR),
            (cluster(cluster::Error::Unknown { shard: model::ShardId(1), why }), false, Level::WARN),
            (Error::ShuttingDown, false, Level::DEBUG),
            (Error::EmptyBody, false, Level::DEBUG),
        ] {
            assert_eq!((error.is_overload(), level_of(&error)), (overload, level), "{error}");
        }
    }

    #[test]
    fn types_that_cannot_be_lines_are_named() {
        let with = |kind: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
            refuse_other_types(&headers)
        };
        for kind in ["text/plain; charset=utf-8", "application/octet-stream", "application/x-www-form-urlencoded", ""] {
            assert!(with(kind).is_ok(), "{kind}");
        }
        for kind in [
            "text/plain; charset=UTF-8",
            "text/plain;charset=\"utf-8\"",
            "text/plain; format=flowed; Charset=us-ascii",
            "text/plain; charset=",
        ] {
            assert!(with(kind).is_ok(), "{kind}");
        }
        for kind in ["text/plain; charset=utf-16", "text/plain;format=flowed;charset=\"UTF-16\"", "text/plain; CHARSET=iso-8859-1"] {
            assert!(matches!(with(kind), Err(Error::Charset { .. })), "{kind}");
        }
        for kind in ["application/grpc", "application/grpc-web+proto"] {
            assert!(matches!(with(kind), Err(Error::NotLineProtocol { .. })), "{kind}");
        }
        let error = with("Application/JSON; charset=utf-8").unwrap_err();
        assert_eq!(
            error.to_string(),
            "a body of type 'application/json' is not line protocol: send lines like table,tag=value field=1.5 1700000000000000000"
        );
    }
}
