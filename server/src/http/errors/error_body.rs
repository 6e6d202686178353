//! JSON error bodies. The exact wording matters, because clients use it to decide whether to drop
//! or retry points.
//!
//! All dialects share one body format, except QuestDB: one of its clients displays raw JSON if
//! there are more than its four keys. Only the `error` text differs between the others.
//! `/write?db=` uses the wording of InfluxDB 1, and the v2 and v3 endpoints use two fixed phrases.
//! OTLP has its own bodies instead (see `otlp`).

use std::borrow::Cow;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use ingest::WriteSummary;
use ingest::rows::{RejectedLine, RejectionKind};
use serde::Serialize;
use serde_json::Value;

use super::dialect::Dialect;
use super::otlp;
use crate::http::request_id::RequestId;

/// Value of `error` when some lines were stored and others rejected. InfluxDB 2 and 3 clients match
/// this phrase.
const PARTIAL_WRITE: &str = "partial write of line protocol occurred";
/// Value of `error` when lines were rejected and nothing was stored.
const NOTHING_STORED: &str = "parsing failed for write_lp endpoint";

/// Header in which InfluxDB 1 repeats `error`. It is the only detail that aioinflux reports for a
/// rejected write.
const ERROR_HEADER: HeaderName = HeaderName::from_static("x-influxdb-error");
/// Maximum length of the header value, as in InfluxDB 1.
const ERROR_HEADER_BYTES: usize = 1024;

#[derive(Serialize)]
struct ErrorBody<'a> {
    code: &'a str,
    message: &'a str,
    error: &'a str,
    line: usize,
    #[serde(rename = "errorId")]
    error_id: &'a str,
    data: Vec<LineErrorEntry<'a>>,
    /// Total number of rejected lines, of which `data` lists only the first. Absent if the error
    /// concerns the whole request.
    #[serde(skip_serializing_if = "Option::is_none")]
    rejected_lines: Option<u64>,
}

#[derive(Serialize)]
struct LineErrorEntry<'a> {
    line_number: usize,
    original_line: &'a str,
    error_message: &'a str,
}

#[derive(Serialize)]
struct QuestDbErrorBody<'a> {
    code: &'a str,
    message: &'a str,
    line: usize,
    #[serde(rename = "errorId")]
    error_id: &'a str,
}

/// Returns a response with a body that is already JSON.
pub(crate) fn json_response(status: StatusCode, body: impl Into<Body>) -> Response {
    (
        status,
        [(header::CONTENT_TYPE, "application/json")],
        body.into(),
    )
        .into_response()
}

/// Returns a response with `value` as its body.
pub(crate) fn json_value_response(status: StatusCode, value: &Value) -> Response {
    json_response(status, value.to_string())
}

/// Returns the response for an error that concerns the whole request.
pub(super) fn request_error_response(
    status: StatusCode,
    dialect: Dialect,
    code: &str,
    message: &str,
    id: RequestId,
) -> Response {
    if let Dialect::Otlp(encoding) = dialect {
        return otlp::error_response(encoding, status, message);
    }
    let mut response = json_response(status, request_error_body(dialect, code, message, id));
    set_error_header(response.headers_mut(), dialect, message);
    response
}

/// Returns the body for an error that concerns the whole request. `line` is 0 because no particular
/// line caused it.
pub(crate) fn request_error_body(
    dialect: Dialect,
    code: &str,
    message: &str,
    id: RequestId,
) -> Vec<u8> {
    body(
        dialect,
        ErrorBody {
            code,
            message,
            error: message,
            line: 0,
            error_id: id.as_str(),
            data: Vec::new(),
            rejected_lines: None,
        },
    )
}

/// Copies `error` into the `X-Influxdb-Error` header if the dialect is InfluxDB 1. Characters other
/// than printable ASCII are replaced with `?`.
pub(crate) fn set_error_header(headers: &mut HeaderMap, dialect: Dialect, error: &str) {
    if dialect == Dialect::InfluxV1 {
        headers.insert(ERROR_HEADER, header_text(error));
    }
}

/// Converts the start of `text` to printable ASCII.
pub(crate) fn header_text(text: &str) -> HeaderValue {
    let sanitize = |c: char| if matches!(c, ' '..='~') { c } else { '?' };
    let text: String = text
        .chars()
        .take(ERROR_HEADER_BYTES)
        .map(sanitize)
        .collect();
    HeaderValue::from_str(&text).expect("printable ASCII is a valid header value")
}

/// Returns the body for a write with rejected lines, and the value of its `error` key.
pub(crate) fn rejected_lines_body(
    dialect: Dialect,
    accept_partial: bool,
    summary: &WriteSummary,
    id: RequestId,
) -> (Vec<u8>, Cow<'static, str>) {
    let first = summary
        .rejected
        .first()
        .expect("at least one line was rejected");
    let message = summary_message(accept_partial, summary, first);
    let error: Cow<'static, str> = match dialect {
        Dialect::InfluxV1 => influx_v1_error(summary, first).into(),
        Dialect::RemoteWrite => message.clone().into(),
        _ if summary.stored => PARTIAL_WRITE.into(),
        _ => NOTHING_STORED.into(),
    };

    let data = summary
        .rejected
        .iter()
        .map(|line| LineErrorEntry {
            line_number: line.line_number,
            original_line: &line.original_line,
            error_message: &line.reason,
        })
        .collect();

    let error_body = ErrorBody {
        code: "invalid",
        message: &message,
        error: &error,
        line: first.line_number,
        error_id: id.as_str(),
        data,
        rejected_lines: Some(summary.rejected_count),
    };
    (body(dialect, error_body), error)
}

fn body(dialect: Dialect, body: ErrorBody<'_>) -> Vec<u8> {
    let text = match dialect {
        Dialect::QuestDb => {
            let ErrorBody {
                code,
                message,
                line,
                error_id,
                ..
            } = body;
            serde_json::to_vec(&QuestDbErrorBody {
                code,
                message,
                line,
                error_id,
            })
        }
        _ => serde_json::to_vec(&body),
    };
    text.expect("strings and numbers serialize to JSON")
}

fn summary_message(accept_partial: bool, summary: &WriteSummary, first: &RejectedLine) -> String {
    let stored = match (summary.stored, accept_partial) {
        (true, _) => "the others are stored",
        (false, true) => "nothing is stored",
        (false, false) => "nothing is stored by this request because of accept_partial=false",
    };
    let lines = |count| match count {
        1 => "1 line".to_owned(),
        count => format!("{count} lines"),
    };

    let incomplete = if summary.stored {
        summary.incomplete_rows
    } else {
        0
    };
    let outcome = summary.describe_incomplete_rows();
    let counts = match (summary.rejected_count - incomplete, incomplete) {
        (rejected, 0) => format!("{} rejected, {stored}", lines(rejected)),
        (0, _) => format!("{} {outcome}", lines(incomplete)),
        (rejected, _) => format!(
            "{} rejected, {} {outcome}, {stored}",
            lines(rejected),
            lines(incomplete)
        ),
    };
    format!("{counts}; line {}: {}", first.line_number, first.reason)
}

/// Formats `error` like InfluxDB 1, which reports `partial write` unless no line could be parsed.
/// `dropped` counts all rejected lines.
fn influx_v1_error(summary: &WriteSummary, first: &RejectedLine) -> String {
    let nothing_parsed = !summary.stored
        && summary
            .rejected
            .iter()
            .all(|line| line.kind == RejectionKind::Parse);
    let prefix = if nothing_parsed {
        ""
    } else {
        "partial write: "
    };

    let reason = &first.reason;
    let dropped = summary.rejected_count;
    match first.kind {
        // The reason for a conflict starts with "field type conflict".
        RejectionKind::TypeConflict
        | RejectionKind::WrongOwner
        | RejectionKind::OmittedFields
        | RejectionKind::Warning => {
            format!("{prefix}{reason} dropped={dropped}")
        }
        RejectionKind::Parse | RejectionKind::Limit | RejectionKind::MissingTable => {
            // If this phrase appears anywhere in the error, Telegraf creates the database and
            // resends the whole batch.
            let line = first
                .original_line
                .replace("database not found", "database-not-found");
            format!("{prefix}unable to parse '{line}': {reason} dropped={dropped}")
        }
        // influxdb-java treats this phrase as a permanent failure and does not retry.
        RejectionKind::Retention | RejectionKind::Erased => {
            format!("{prefix}points beyond retention policy: {reason} dropped={dropped}")
        }
    }
}
