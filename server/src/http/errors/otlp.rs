//! The response bodies of OTLP/HTTP, which are protobuf messages even for errors.

use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use ingest::WriteSummary;
use prost::Message;
use tonic::Code;

#[derive(Message)]
struct ExportMetricsServiceResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

#[derive(Message)]
struct PartialSuccess {
    #[prost(int64, tag = "1")]
    rejected_data_points: i64,
    #[prost(string, tag = "2")]
    error_message: String,
}

/// `google.rpc.Status`, without details.
#[derive(Message)]
struct Status {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
}

/// Returns the response to an export whose points were each stored or rejected.
pub(crate) fn export_response(summary: &WriteSummary) -> Response {
    let partial_success = summary.rejected.first().map(|first| PartialSuccess {
        rejected_data_points: summary.rejected_count.cast_signed(),
        error_message: format!(
            "data point {}, {}: {} (see system.rejected_lines)",
            first.line_number, first.original_line, first.reason
        ),
    });
    protobuf_response(
        StatusCode::OK,
        &ExportMetricsServiceResponse { partial_success },
    )
}

/// Returns the response to an export that failed as a whole.
pub(crate) fn error_response(status: StatusCode, message: &str) -> Response {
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
    protobuf_response(status, &body)
}

fn protobuf_response(status: StatusCode, body: &impl Message) -> Response {
    let headers = [(header::CONTENT_TYPE, "application/x-protobuf")];
    (status, headers, body.encode_to_vec()).into_response()
}
