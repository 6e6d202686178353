//! Error responses in the format that each client API expects, and the headers common to all
//! responses.

use axum::body::Body;
use cluster::AuthorizationError;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, Uri, header};
use model::ErrorKind;

use super::dialect::Dialect;
use super::error_body::{request_error_body, request_error_response};
use crate::http::access::auth::RequestRejection;
use crate::http::request_id::RequestId;

/// Builds the response for a request that was rejected before reaching a handler.
pub(crate) fn rejection_response(
    dialect: Dialect,
    rejection: &RequestRejection,
    id: RequestId,
) -> Response<Body> {
    let status = match rejection {
        RequestRejection::Unauthenticated(_) => StatusCode::UNAUTHORIZED,
        RequestRejection::InvalidHostCount { .. } => StatusCode::BAD_REQUEST,
        RequestRejection::ForeignOrigin(_) | RequestRejection::Forbidden(_) => {
            StatusCode::FORBIDDEN
        }
        RequestRejection::QuotaExceeded(_) => StatusCode::TOO_MANY_REQUESTS,
        RequestRejection::NotFound { .. } => StatusCode::NOT_FOUND,
        RequestRejection::TooManyConnections { .. } => StatusCode::SERVICE_UNAVAILABLE,
    };
    let mut response = error_response_in_dialect(status, dialect, &rejection.to_string(), id);
    if let RequestRejection::QuotaExceeded(error) = rejection {
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, error.retry_after_s().into());
    }
    if status == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(
            header::WWW_AUTHENTICATE,
            HeaderValue::from_static("Bearer realm=\"alluvium\""),
        );
    }
    response
}

/// Builds an error response in the InfluxDB 3 format, which all endpoints except the write
/// endpoints use.
pub(crate) fn error_response(status: StatusCode, message: &str, id: RequestId) -> Response<Body> {
    error_response_in_dialect(status, Dialect::InfluxV3, message, id)
}

/// Builds the 503 response that is returned while the node is starting.
pub(crate) fn starting_response(dialect: Dialect, message: &str, id: RequestId) -> Response<Body> {
    let mut response =
        error_response_in_dialect(StatusCode::SERVICE_UNAVAILABLE, dialect, message, id);
    add_common_headers(&mut response, id);
    response
}

/// Builds the 405 response for a method that the path does not support.
pub(crate) fn method_not_allowed_response<B>(
    request: &Request<B>,
    id: RequestId,
) -> Response<Body> {
    let message = format!(
        "{} does not support method {}",
        request.uri().path(),
        request.method()
    );
    error_response_in_dialect(
        StatusCode::METHOD_NOT_ALLOWED,
        dialect_for(request.uri(), request.headers()),
        &message,
        id,
    )
}

/// Returns the error format for a request. The write endpoints and `/query` use that of their
/// InfluxDB API version.
pub(crate) fn dialect_for(uri: &Uri, headers: &HeaderMap) -> Dialect {
    match uri.path() {
        "/query" => Dialect::InfluxV1,
        "/api/v2/delete" | "/api/v2/query" => Dialect::InfluxV2,
        path => Dialect::detect(path, uri.query().unwrap_or_default(), headers)
            .unwrap_or(Dialect::InfluxV3),
    }
}

pub(crate) fn error_response_in_dialect(
    status: StatusCode,
    dialect: Dialect,
    message: &str,
    id: RequestId,
) -> Response<Body> {
    let code = match status {
        StatusCode::UNAUTHORIZED => "unauthorized",
        StatusCode::FORBIDDEN => "forbidden",
        StatusCode::NOT_FOUND => "not found",
        StatusCode::METHOD_NOT_ALLOWED => "method not allowed",
        StatusCode::REQUEST_TIMEOUT | StatusCode::GATEWAY_TIMEOUT => "timeout",
        StatusCode::TOO_MANY_REQUESTS => "too many requests",
        StatusCode::CONFLICT => "conflict",
        StatusCode::NOT_IMPLEMENTED => "not implemented",
        StatusCode::SERVICE_UNAVAILABLE => "unavailable",
        StatusCode::INTERNAL_SERVER_ERROR => "internal error",
        _ => "invalid",
    };
    let mut response = request_error_response(status, dialect, code, message, id);
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

/// Returns the status for a missing permission. A device token is not valid for another database.
pub(crate) fn status_for_forbidden(error: &AuthorizationError) -> StatusCode {
    if error.is_wrong_audience {
        StatusCode::UNAUTHORIZED
    } else {
        StatusCode::FORBIDDEN
    }
}

/// Maps an error kind to its HTTP status code.
pub(crate) fn status_for_kind(kind: ErrorKind) -> StatusCode {
    match kind {
        ErrorKind::InvalidRequest => StatusCode::BAD_REQUEST,
        ErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        ErrorKind::Internal => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Expands to the value of `X-Influxdb-Version`. Clients choose features by its first number:
/// influxdb-java requires 1.4 for MessagePack.
macro_rules! influxdb_version {
    () => {
        concat!("1.8.0-alluvium-", env!("CARGO_PKG_VERSION"))
    };
}

const INFLUXDB_VERSION: HeaderName = HeaderName::from_static("x-influxdb-version");
const INFLUXDB_BUILD: HeaderName = HeaderName::from_static("x-influxdb-build");
const X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const REQUEST_ID: HeaderName = HeaderName::from_static("request-id");

fn request_id_header(id: RequestId) -> HeaderValue {
    HeaderValue::from_str(id.as_str()).expect("a request ID is a valid header value")
}

/// Adds the headers common to all responses: version and build, by which InfluxDB clients identify
/// the server, and the request ID.
pub(crate) fn add_common_headers<B>(response: &mut Response<B>, id: RequestId) {
    let headers = response.headers_mut();
    let id = request_id_header(id);
    headers.insert(
        INFLUXDB_VERSION,
        HeaderValue::from_static(influxdb_version!()),
    );
    headers.insert(INFLUXDB_BUILD, HeaderValue::from_static("alluvium"));
    headers.insert(X_REQUEST_ID, id.clone());
    headers.insert(REQUEST_ID, id);
}

/// Writes the headers of [`add_common_headers`] as raw HTTP/1.1 lines.
pub(crate) fn write_common_headers(id: RequestId, raw_headers: &mut Vec<u8>) {
    const SERVER_HEADERS: &str = concat!(
        "x-influxdb-version: ",
        influxdb_version!(),
        "\r\nx-influxdb-build: alluvium\r\n"
    );
    let id = id.as_str();
    for part in [
        SERVER_HEADERS,
        "x-request-id: ",
        id,
        "\r\nrequest-id: ",
        id,
        "\r\n",
    ] {
        raw_headers.extend_from_slice(part.as_bytes());
    }
}

/// Rewrites a response that hyper generated for a malformed request, adding the common headers
/// and a JSON error body.
pub(crate) fn rewrite_hyper_error(raw_headers: &str, id: RequestId) -> Vec<u8> {
    let (line, rest) = raw_headers.split_once("\r\n").unwrap_or((raw_headers, ""));
    let (code, message) = match line.get(9..12) {
        Some("431") => (
            "headers too large",
            "request headers too large: the limit is 100 headers and 64 KiB, including the URL; send \
             fewer or shorter headers, and long statements in the body of a POST request",
        ),
        _ => (
            "invalid",
            "malformed request: the request line or a header is not valid HTTP/1.1 or HTTP/2",
        ),
    };

    let body = request_error_body(Dialect::InfluxV3, code, message, id);
    let body = String::from_utf8_lossy(&body);
    let retained_headers: String = rest
        .split("\r\n")
        .filter(|line| {
            !line.is_empty() && !line.to_ascii_lowercase().starts_with("content-length:")
        })
        .flat_map(|line| [line, "\r\n"])
        .collect();

    let mut output = format!("{line}\r\n").into_bytes();
    write_common_headers(id, &mut output);
    output.extend(
        format!(
            "{retained_headers}content-type: application/json\r\n\
                 content-length: {}\r\n\
                 \r\n\
                 {body}",
            body.len()
        )
        .into_bytes(),
    );
    output
}
