//! The answers to what is not carried out, in the words of whoever asks, and the names that every answer has.

use axum::body::Body;
use axum::response::IntoResponse;
use http::{HeaderName, HeaderValue, Request, Response, StatusCode, Uri, header};
use ingest::RequestId;
use ingest::request::Dialect;
use model::ErrorKind;

use super::{Doors, Refusal};

/// The answer to a request that does not come in.
pub(super) fn turned_away(uri: &Uri, refusal: &Refusal, id: RequestId) -> Response<Body> {
    let status = match refusal {
        Refusal::NoToken | Refusal::UnknownToken => StatusCode::UNAUTHORIZED,
        Refusal::Hosts { .. } => StatusCode::BAD_REQUEST,
        Refusal::Foreign(_) | Refusal::Forbidden(_) => StatusCode::FORBIDDEN,
        Refusal::Nowhere { .. } => StatusCode::NOT_FOUND,
        Refusal::Full { .. } => StatusCode::SERVICE_UNAVAILABLE,
    };
    let mut response = said(status, dialect_of(uri), &refusal.to_string(), id);
    if status == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"alluvium\""));
    }
    response
}

/// The answer to a request that is not carried out, as all endpoints but the write ones give it.
pub(crate) fn refusal(status: StatusCode, message: &str, id: RequestId) -> Response<Body> {
    said(status, Dialect::InfluxV3, message, id)
}

/// The answer to whatever comes while the node starts.
pub(crate) fn not_yet(uri: &Uri, message: &str, id: RequestId) -> Response<Body> {
    let mut response = said(StatusCode::SERVICE_UNAVAILABLE, dialect_of(uri), message, id);
    name_answer(&mut response, id);
    response
}

/// The answer to a method that a path does not know.
pub(crate) fn other_method<B>(request: &Request<B>, id: RequestId) -> Response<Body> {
    let message = format!("{} does not answer {}", request.uri().path(), request.method());
    said(StatusCode::METHOD_NOT_ALLOWED, dialect_of(request.uri()), &message, id)
}

/// Whose words a refusal has: on the write endpoints and `/query` those of their clients.
pub(super) fn dialect_of(uri: &Uri) -> Dialect {
    match uri.path() {
        "/query" => Dialect::InfluxV1,
        path => Dialect::of(path, uri.query().unwrap_or_default()).unwrap_or(Dialect::InfluxV3),
    }
}

pub(super) fn said(status: StatusCode, dialect: Dialect, message: &str, id: RequestId) -> Response<Body> {
    let code = match status {
        StatusCode::UNAUTHORIZED => "unauthorized",
        StatusCode::FORBIDDEN => "forbidden",
        StatusCode::NOT_FOUND => "not found",
        StatusCode::METHOD_NOT_ALLOWED => "method not allowed",
        StatusCode::REQUEST_TIMEOUT => "timeout",
        StatusCode::CONFLICT => "conflict",
        StatusCode::NOT_IMPLEMENTED => "not implemented",
        StatusCode::SERVICE_UNAVAILABLE => "unavailable",
        StatusCode::INTERNAL_SERVER_ERROR => "internal error",
        _ => "invalid",
    };
    let text = ingest::answer::whole_request(dialect, code, message, id);
    let mut response = (status, [(header::CONTENT_TYPE, "application/json")], text).into_response();
    ingest::answer::repeat_in_header(response.headers_mut(), dialect, message);
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

/// The status of an error of this kind.
pub(crate) fn status_of(kind: ErrorKind) -> StatusCode {
    match kind {
        ErrorKind::YourRequest => StatusCode::BAD_REQUEST,
        ErrorKind::TryAgain => StatusCode::SERVICE_UNAVAILABLE,
        ErrorKind::Broken => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

const INFLUXDB_VERSION: HeaderName = HeaderName::from_static("x-influxdb-version");
const INFLUXDB_BUILD: HeaderName = HeaderName::from_static("x-influxdb-build");
pub(super) const X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const REQUEST_ID: HeaderName = HeaderName::from_static("request-id");

pub(super) fn header_of(id: RequestId) -> HeaderValue {
    HeaderValue::from_str(id.as_str()).expect("digits are fine in a header")
}

/// What every answer tells: clients of InfluxDB find out by it whom they talk to, people which request went wrong.
pub(super) fn name_answer<B>(response: &mut Response<B>, id: RequestId) {
    let headers = response.headers_mut();
    let id = header_of(id);
    headers.insert(INFLUXDB_VERSION, HeaderValue::from_static(env!("CARGO_PKG_VERSION")));
    headers.insert(INFLUXDB_BUILD, HeaderValue::from_static("alluvium"));
    headers.insert(X_REQUEST_ID, id.clone());
    headers.insert(REQUEST_ID, id);
}

/// [`name_answer`] as lines of a head of HTTP/1.1.
pub(super) fn write_names(id: RequestId, head: &mut Vec<u8>) {
    const OURS: &str = concat!("x-influxdb-version: ", env!("CARGO_PKG_VERSION"), "\r\nx-influxdb-build: alluvium\r\n");
    let id = id.as_str();
    for piece in [OURS, "x-request-id: ", id, "\r\nrequest-id: ", id, "\r\n"] {
        head.extend_from_slice(piece.as_bytes());
    }
}

impl Doors {
    /// An answer that hyper gives by itself to what is no request, with what every refusal of ours has: names and a body.
    pub(super) fn explained(&self, head: &str) -> Vec<u8> {
        let id = self.ingest.next_request_id();
        let (line, rest) = head.split_once("\r\n").unwrap_or((head, ""));
        let (code, message) = match line.get(9..12) {
            Some("414") => ("uri too long", "path and parameters are too long: send a long statement as the body of a POST"),
            Some("431") => ("headers too large", "the request's headers are too many or too long"),
            _ => ("invalid", "this is no request of HTTP/1.1 or HTTP/2: its first line or one of its headers cannot be read"),
        };
        let body = ingest::answer::whole_request(Dialect::InfluxV3, code, message, id);
        let body = String::from_utf8_lossy(&body);
        let kept = rest.split("\r\n").filter(|line| !line.is_empty() && !line.to_ascii_lowercase().starts_with("content-length:"));
        let kept: String = kept.flat_map(|line| [line, "\r\n"]).collect();
        let mut answer = format!("{line}\r\n").into_bytes();
        write_names(id, &mut answer);
        answer.extend(format!("{kept}content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}", body.len()).into_bytes());
        answer
    }
}
