//! Errors that fail a whole request.
//!
//! Individually rejected lines are not errors. They are reported in
//! [`WriteSummary`](crate::write::WriteSummary).

use model::schema::SchemaError;
use model::{ErrorKind, ShardId};
use thiserror::Error;

/// An ingest error. [`kind`](Error::kind) classifies it for the caller.
#[derive(Debug, Error)]
pub enum Error {
    /// A request parameter has an invalid value.
    #[error("invalid value '{value}' for parameter '{name}': {hint}")]
    InvalidParameter {
        /// The parameter name.
        name: &'static str,
        /// The value, truncated to 64 bytes.
        value: String,
        /// A hint that describes the valid values.
        hint: &'static str,
    },
    /// The database name is invalid.
    #[error(transparent)]
    InvalidDatabaseName(SchemaError),
    /// The body is empty and the endpoint requires points.
    #[error("the body is empty: writing requires points")]
    EmptyBody,
    /// The body of a write exceeds the size limit.
    #[error(
        "the body is larger than {limit} bytes {stage} (setting max_body_bytes): send fewer \
         lines at a time"
    )]
    BodyTooLarge {
        /// The limit in bytes.
        limit: u64,
        /// Either `as sent` or `when inflated`.
        stage: &'static str,
    },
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
    /// The database that represents a retention policy does not exist, and auto-creation is
    /// disabled. The message must not say "database not found", or Telegraf would keep re-creating
    /// the base database.
    #[error(
        "retention policy not found: \"{policy}\": create the database \"{database}/{policy}\" \
         for it"
    )]
    RetentionPolicyNotFound {
        /// The base database, which exists.
        database: String,
        /// The retention policy name.
        policy: String,
    },
    /// A retry with an idempotency key contains lines that were rejected the first time but would
    /// be accepted now. The first outcome is final.
    #[error(
        "idempotency conflict: an earlier request with this Idempotency-Key had rejected lines \
         that could now be stored; send the same body with another key"
    )]
    IdempotencyConflict,
    /// Points without a timestamp would fall before the retention cutoff, so this node's clock must
    /// be wrong.
    #[error(
        "this node's clock is behind: points without a timestamp would fall outside the \
         retention period; retry the request later"
    )]
    ClockBehind,
    /// The body has few values across many rows and columns. Nulls also take space in a columnar
    /// batch.
    #[error(
        "the body is too sparse: it has too few values for its number of rows and columns; send \
         fewer lines at a time"
    )]
    TooSparse,
    /// The content encoding is not supported.
    #[error("content encoding '{encoding}' is not supported: send gzip or no encoding")]
    UnsupportedEncoding {
        /// The value of `Content-Encoding`.
        encoding: String,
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
    /// The body is malformed or cannot be decompressed.
    #[error("could not read the body: {reason}")]
    InvalidBody {
        /// The cause.
        reason: String,
    },
    /// The body arrived too slowly.
    #[error("the body arrived too slowly: retry the request, or send fewer lines at a time")]
    BodyTimeout,
    /// The body ended prematurely.
    #[error("incomplete request body ({reason}): retry the request")]
    IncompleteBody {
        /// The underlying I/O error.
        reason: String,
    },
    /// The limit on bytes in flight was reached.
    #[error(
        "the server is overloaded: the limit of {limit} bytes in flight was reached (setting \
         max_in_flight_bytes); retry the request later"
    )]
    Overloaded {
        /// The limit in bytes.
        limit: u64,
    },
    /// A shard has no leader, and letting more writes wait for it would starve the other shards.
    #[error(
        "shard {shard} has no leader and half of max_in_flight_bytes is in use: retry the \
         request later"
    )]
    ShardStalled {
        /// The leaderless shard.
        shard: ShardId,
    },
    /// The node is draining and accepts no new writes.
    #[error("the node is shutting down: retry the request later or on another node")]
    ShuttingDown,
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
    /// Shard ranges kept changing while the request was in flight.
    #[error("shard {shard} is moving: retry the request")]
    ShardMoving {
        /// One of the affected shards.
        shard: ShardId,
    },
    /// Concurrent schema changes kept preventing the request from adding its columns.
    #[error("the schema of database '{database}' is changing: retry the request")]
    SchemaChanging {
        /// The database name.
        database: String,
    },
    /// The client's token does not permit the operation.
    #[error(transparent)]
    Forbidden(#[from] cluster::Forbidden),
    /// An error from the consensus or storage layer.
    #[error(transparent)]
    Cluster(#[from] cluster::Error),
}

impl Error {
    /// Creates an [`Error::InvalidParameter`].
    pub(crate) fn invalid_parameter(name: &'static str, value: &str, hint: &'static str) -> Error {
        Error::InvalidParameter {
            name,
            value: truncate_for_message(value),
            hint,
        }
    }

    /// Returns the error class, which determines whether the caller should retry.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::InvalidParameter { .. }
            | Error::InvalidDatabaseName(_)
            | Error::EmptyBody
            | Error::BodyTooLarge { .. }
            | Error::NonWriteBodyTooLarge { .. }
            | Error::LengthRequired
            | Error::RetentionPolicyNotFound { .. }
            | Error::IdempotencyConflict
            | Error::TooSparse
            | Error::UnsupportedEncoding { .. }
            | Error::UnsupportedCharset { .. }
            | Error::NotLineProtocol { .. }
            | Error::InvalidBody { .. }
            | Error::Forbidden(_) => ErrorKind::InvalidRequest,
            // Clients drop points after a 4xx, and these points are valid.
            Error::BodyTimeout
            | Error::IncompleteBody { .. }
            | Error::Overloaded { .. }
            | Error::ShardStalled { .. }
            | Error::ShuttingDown
            | Error::ReplicaStopped { .. }
            | Error::ClockBehind
            | Error::ShardMoving { .. }
            | Error::SchemaChanging { .. } => ErrorKind::Unavailable,
            Error::Cluster(error) => error.kind(),
        }
    }

    /// Returns whether the error is backpressure from any layer: admission control, a shard queue
    /// or a full disk.
    pub(crate) fn is_overload(&self) -> bool {
        use cluster::Error::{Busy, DiskFull, Overloaded};
        matches!(
            self,
            Error::Overloaded { .. }
                | Error::ShardStalled { .. }
                | Error::Cluster(Overloaded { .. } | Busy { .. } | DiskFull(_))
        )
    }
}

/// Truncates untrusted input to 64 bytes for use in an error message.
pub(crate) fn truncate_for_message(text: &str) -> String {
    text[..text.floor_char_boundary(64)].to_owned()
}
