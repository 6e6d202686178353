//! The response bodies of OTLP/HTTP, which have the encoding of the request even for errors.

use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use ingest::WriteSummary;
use prost::Message;
use serde::{Serialize, Serializer};
use tonic::Code;

use super::dialect::OtlpEncoding;

#[derive(Message, Serialize)]
#[serde(rename_all = "camelCase")]
struct ExportMetricsServiceResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "Option::is_none")]
    partial_success: Option<PartialSuccess>,
}

#[derive(Message, Serialize)]
#[serde(rename_all = "camelCase")]
struct PartialSuccess {
    #[prost(int64, tag = "1")]
    #[serde(serialize_with = "serialize_int64")]
    rejected_data_points: i64,
    #[prost(string, tag = "2")]
    error_message: String,
}

/// `google.rpc.Status`, without details.
#[derive(Message, Serialize)]
struct Status {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
}

/// Returns the response to an export whose points were each stored or rejected.
pub(crate) fn export_response(encoding: OtlpEncoding, summary: &WriteSummary) -> Response {
    let partial_success = summary.rejected.first().map(|first| PartialSuccess {
        rejected_data_points: summary.rejected_count.cast_signed(),
        // The line of an erased device is neither shown nor recorded.
        error_message: match &*first.original_line {
            "" => format!("data point {}: {}", first.line_number, first.reason),
            line => format!(
                "data point {}, {line}: {} (see system.rejected_lines)",
                first.line_number, first.reason
            ),
        },
    });
    encode_response(
        encoding,
        StatusCode::OK,
        &ExportMetricsServiceResponse { partial_success },
    )
}

/// Returns the response to an export that failed as a whole.
pub(crate) fn error_response(
    encoding: OtlpEncoding,
    status: StatusCode,
    message: &str,
) -> Response {
    let code = match status {
        StatusCode::UNAUTHORIZED => Code::Unauthenticated,
        StatusCode::FORBIDDEN => Code::PermissionDenied,
        StatusCode::NOT_FOUND => Code::NotFound,
        StatusCode::TOO_MANY_REQUESTS => Code::ResourceExhausted,
        StatusCode::SERVICE_UNAVAILABLE => Code::Unavailable,
        StatusCode::INTERNAL_SERVER_ERROR => Code::Internal,
        _ => Code::InvalidArgument,
    };
    let body = Status {
        code: code.into(),
        message: message.to_owned(),
    };
    encode_response(encoding, status, &body)
}

fn encode_response(
    encoding: OtlpEncoding,
    status: StatusCode,
    body: &(impl Message + Serialize),
) -> Response {
    let (content_type, bytes) = match encoding {
        OtlpEncoding::Protobuf => ("application/x-protobuf", body.encode_to_vec()),
        OtlpEncoding::Json => (
            "application/json",
            serde_json::to_vec(body).expect("strings and numbers serialize to JSON"),
        ),
    };
    (status, [(header::CONTENT_TYPE, content_type)], bytes).into_response()
}

/// Writes a 64-bit integer as a string, as the JSON mapping of protobuf does.
fn serialize_int64<S: Serializer>(value: &i64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}
