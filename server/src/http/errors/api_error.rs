//! Errors of the InfluxDB-compatible endpoints, with their status codes and log levels.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use axum::response::Response;
use http::{HeaderValue, StatusCode, header};
use ingest::Error;
use model::log_limiter::LogLimiter;
use model::schema::SchemaError;
use model::text::{EXCERPT_BYTES, truncate};
use model::{ErrorKind, ShardId};
use tracing::Level;

use super::dialect::Dialect;
use super::error_body::request_error_response;
use crate::auth::quota::QuotaError;
use crate::http::request_id::RequestId;

/// Rate limiter for warnings. It is global, like the log itself.
static WARNING_LIMITER: LogLimiter = LogLimiter::new(Duration::from_secs(1));
/// Errors have their own limiter so that warnings about an unavailable shard cannot suppress them.
static ERROR_LIMITER: LogLimiter = LogLimiter::new(Duration::from_secs(1));

/// An error that fails a whole request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    /// A request parameter has an invalid value.
    #[error("invalid value '{value}' for parameter '{name}': {hint}")]
    InvalidParameter {
        /// The parameter name.
        name: &'static str,
        /// The value, truncated to 64 bytes.
        value: String,
        /// A hint that describes the valid values.
        hint: String,
    },
    /// The database name is invalid.
    #[error(transparent)]
    InvalidDatabaseName(SchemaError),
    /// The bucket to create exists. The message starts with InfluxDB's words.
    #[error("bucket with name {0} already exists: use PATCH to change its retention")]
    BucketExists(String),
    /// The body is empty and the endpoint requires points.
    #[error("the body is empty: writing requires points")]
    EmptyBody,
    /// The body of a request other than a write exceeds the fixed size limit.
    #[error(
        "the body is larger than {limit} bytes: only writes may be larger (limit \
         max_small_body_bytes, fixed)"
    )]
    NonWriteBodyTooLarge {
        /// The limit in bytes.
        limit: u64,
    },
    /// An HTTP/1.0 request has no `Content-Length`.
    #[error("missing Content-Length: send the header or use HTTP/1.1")]
    LengthRequired,
    /// The content encoding is not supported.
    #[error("content encoding '{encoding}' is not supported: send gzip or no encoding")]
    UnsupportedEncoding {
        /// The value of `Content-Encoding`.
        encoding: String,
    },
    /// A header announces a variant of remote write that is not supported.
    #[error("{name} '{value}' is not supported: {remedy}")]
    UnsupportedVariant {
        /// The name of the header.
        name: &'static str,
        /// Its value, truncated to 64 bytes.
        value: String,
        /// The variant to send instead.
        remedy: &'static str,
    },
    /// The charset is not supported.
    #[error("charset '{charset}' is not supported: send line protocol as utf-8")]
    UnsupportedCharset {
        /// The declared or detected charset.
        charset: String,
    },
    /// The body is in a format other than line protocol.
    #[error(
        "{description} is not line protocol: send lines like table,tag=value field=1.5 \
         1700000000000000000"
    )]
    NotLineProtocol {
        /// A description of the format.
        description: String,
    },
    /// A replica on a storage-only node has stopped. The node reports not ready, so that a rolling
    /// restart does not take down a second replica.
    #[error(
        "the replica of shard {shard} on this node has stopped, so stopping another node may \
         lose quorum: {reason}; run 'alluvium cluster status' for recovery steps"
    )]
    ReplicaStopped {
        /// The affected shard.
        shard: ShardId,
        /// The reason why the replica stopped.
        reason: String,
    },
    /// The node has not caught up with all its groups since it started.
    #[error("this node is not ready: it is {0}; do not stop another storage node yet")]
    CatchingUp(String),
    /// The client's token does not permit the operation.
    #[error(transparent)]
    Forbidden(#[from] cluster::AuthorizationError),
    /// The body exceeds the quota of its device.
    #[error(transparent)]
    QuotaExceeded(#[from] QuotaError),
    /// An error from the write path or the layers below it.
    #[error(transparent)]
    Ingest(#[from] Error),
}

impl From<cluster::Error> for ApiError {
    fn from(error: cluster::Error) -> ApiError {
        ApiError::Ingest(error.into())
    }
}

impl ApiError {
    /// Creates an [`ApiError::InvalidParameter`].
    pub(crate) fn invalid_parameter(
        name: &'static str,
        value: &str,
        hint: impl Into<String>,
    ) -> ApiError {
        ApiError::InvalidParameter {
            name,
            value: truncate(value, EXCERPT_BYTES).to_owned(),
            hint: hint.into(),
        }
    }

    /// Returns whether the error is backpressure from any layer.
    pub(crate) fn is_overload(&self) -> bool {
        matches!(self, ApiError::Ingest(error) if error.is_overload())
    }
}

/// Logs `error` and returns its HTTP response. `operation` names the request in the log, for
/// example `delete`.
pub(crate) fn api_error_response(
    operation: &str,
    dialect: Dialect,
    error: &ApiError,
    id: RequestId,
) -> Response {
    log_and_respond(operation, dialect, error, status_and_code(error), id)
}

/// Like [`api_error_response`], for a write. A failure of the server, such as a stopped shard, gets
/// 503, because the points are valid and OTLP's senders drop them after a 500.
pub(crate) fn failed_write_response(dialect: Dialect, error: &ApiError, id: RequestId) -> Response {
    let status = match status_and_code(error) {
        (StatusCode::INTERNAL_SERVER_ERROR, _) => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
        other => other,
    };
    log_and_respond("write", dialect, error, status, id)
}

fn log_and_respond(
    operation: &str,
    dialect: Dialect,
    error: &ApiError,
    (status, code): (StatusCode, &str),
    id: RequestId,
) -> Response {
    let level = log_level(error);
    let suppressed = match level {
        Level::ERROR => ERROR_LIMITER.try_acquire(Instant::now()),
        Level::WARN => WARNING_LIMITER.try_acquire(Instant::now()),
        _ => None,
    };
    match (level, suppressed.map(NonZeroU64::new)) {
        (Level::ERROR, Some(suppressed)) => {
            tracing::error!(request_id = %id, %error, suppressed, "{operation} failed")
        }
        (Level::WARN, Some(suppressed)) => {
            tracing::warn!(
                request_id = %id,
                %error,
                suppressed,
                "{operation} failed with a retryable error"
            )
        }
        // The text can quote the request, and so name a device.
        _ if status.is_client_error() => {
            tracing::debug!(request_id = %id, code, "{operation} rejected")
        }
        _ => tracing::debug!(request_id = %id, %error, "{operation} rejected"),
    }

    let mut response = request_error_response(status, dialect, code, &error.to_string(), id);
    if let ApiError::QuotaExceeded(error) = error {
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, error.retry_after_s().into());
    }
    if status == StatusCode::SERVICE_UNAVAILABLE {
        let seconds = if matches!(
            error,
            ApiError::Ingest(Error::Cluster(cluster::Error::DiskFull(_)))
        ) {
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
fn log_level(error: &ApiError) -> Level {
    let ApiError::Ingest(error) = error else {
        return Level::DEBUG;
    };
    let is_persistent = error.is_overload()
        || matches!(
            error,
            Error::ShuttingDown | Error::Cluster(cluster::Error::Stopped { .. })
        );
    match error.kind() {
        _ if is_persistent => Level::DEBUG,
        ErrorKind::Internal => Level::ERROR,
        ErrorKind::Unavailable => Level::WARN,
        ErrorKind::InvalidRequest => Level::DEBUG,
    }
}

fn status_and_code(error: &ApiError) -> (StatusCode, &'static str) {
    let for_kind = |kind| match kind {
        ErrorKind::InvalidRequest => (StatusCode::BAD_REQUEST, "invalid"),
        ErrorKind::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
        ErrorKind::Internal => (StatusCode::INTERNAL_SERVER_ERROR, "internal error"),
    };
    match error {
        ApiError::NonWriteBodyTooLarge { .. }
        | ApiError::Ingest(
            Error::BodyTooLarge { .. }
            | Error::RequestTooLarge { .. }
            | Error::TooSparse
            | Error::AppendTooLarge,
        ) => (StatusCode::PAYLOAD_TOO_LARGE, "request too large"),
        ApiError::LengthRequired => (StatusCode::LENGTH_REQUIRED, "length required"),
        ApiError::UnsupportedEncoding { .. }
        | ApiError::UnsupportedCharset { .. }
        | ApiError::UnsupportedVariant { .. }
        | ApiError::NotLineProtocol { .. } => {
            (StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported media type")
        }
        ApiError::BucketExists(_) => (StatusCode::UNPROCESSABLE_ENTITY, "conflict"),
        ApiError::QuotaExceeded(_) => (StatusCode::TOO_MANY_REQUESTS, "too many requests"),
        ApiError::Forbidden(error) if error.is_wrong_audience => {
            (StatusCode::UNAUTHORIZED, "unauthorized")
        }
        ApiError::Forbidden(_) | ApiError::Ingest(Error::Forbidden(_)) => {
            (StatusCode::FORBIDDEN, "forbidden")
        }
        ApiError::Ingest(
            Error::Cluster(cluster::Error::DatabaseNotFound { .. })
            | Error::RetentionPolicyNotFound { .. },
        ) => (StatusCode::NOT_FOUND, "not found"),
        ApiError::Ingest(Error::Cluster(cluster::Error::DatabaseExists { .. })) => {
            (StatusCode::CONFLICT, "conflict")
        }
        ApiError::InvalidParameter { .. }
        | ApiError::InvalidDatabaseName(_)
        | ApiError::EmptyBody => for_kind(ErrorKind::InvalidRequest),
        ApiError::ReplicaStopped { .. } | ApiError::CatchingUp(_) => {
            for_kind(ErrorKind::Unavailable)
        }
        ApiError::Ingest(error) => for_kind(error.kind()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persistent_conditions_are_logged_at_debug_level() {
        let subject = "shard 1".to_owned();
        let reason = "disk full".to_owned();
        let cluster = |error: cluster::Error| ApiError::from(error);

        for (error, overload, level) in [
            (Error::Overloaded { limit: 1 }.into(), true, Level::DEBUG),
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
                    component: cluster::Component::Other(subject),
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
            (Error::ShuttingDown.into(), false, Level::DEBUG),
            (ApiError::EmptyBody, false, Level::DEBUG),
        ] {
            assert_eq!(
                (error.is_overload(), log_level(&error)),
                (overload, level),
                "{error}"
            );
        }
    }
}
