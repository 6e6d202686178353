//! Passes gRPC calls on the HTTP port to the Flight service.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::any;
use axum::{Extension, Router};
use http::{HeaderMap, StatusCode, header};
use query::Engine;
use tonic::{Code, Status};

use crate::flight_sql;
use crate::http::access::auth::RequestRejection;
use crate::http::errors::responses::error_response;
use crate::http::request_id::RequestId;
use crate::http::routes::FLIGHT_PATH_PREFIX;

/// Returns the router for the Flight methods.
pub(crate) fn router(engine: Arc<Engine>) -> Router {
    Router::new()
        .route(&format!("{FLIGHT_PATH_PREFIX}{{call}}"), any(handle_call))
        .with_state(engine)
}

async fn handle_call(
    State(engine): State<Arc<Engine>>,
    Extension(id): Extension<RequestId>,
    request: Request,
) -> Response {
    if !is_grpc(request.headers()) {
        let message = "Arrow Flight is only implemented for gRPC: use a Flight client, or /sql";
        return error_response(StatusCode::NOT_IMPLEMENTED, message, id);
    }
    flight_sql::call(engine, request).await
}

pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Builds the response for a call that was rejected before reaching the service. gRPC clients do
/// not show the body of an HTTP error.
pub(crate) fn rejection_response(rejection: &RequestRejection) -> Response {
    let code = match rejection {
        RequestRejection::Unauthenticated(_) => Code::Unauthenticated,
        RequestRejection::ForeignOrigin(_) | RequestRejection::Forbidden(_) => {
            Code::PermissionDenied
        }
        RequestRejection::InvalidHostCount { .. } => Code::InvalidArgument,
        RequestRejection::QuotaExceeded(_) => Code::ResourceExhausted,
        RequestRejection::NotFound { .. } => Code::Unimplemented,
        RequestRejection::TooManyConnections { .. } => Code::Unavailable,
    };
    Status::new(code, rejection.to_string()).into_http()
}
