//! Wire format of query errors between nodes.
//!
//! DataFusion passes errors between nodes as text, and each layer may quote or escape it. To
//! preserve the kind and the fields, an error is encoded as a marker followed by percent-encoded
//! JSON, which quoting leaves unchanged.

use model::{ErrorKind, NodeId, ShardId};
use serde::{Deserialize, Serialize};

use super::{Error, SqlErrorCause};

/// Prefix of the encoded JSON.
const MARKER: &str = "alluvium-told-";

/// The serializable form of an [`Error`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireError {
    kind: WireErrorKind,
    message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    shard: Option<ShardId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    node: Option<NodeId>,
    /// Row size, for a memory error that smaller batches may resolve.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    row_bytes: Option<u64>,
    /// The concurrency limit that was reached. Older versions treat the error as a generic
    /// retryable one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    max_queries: Option<usize>,
    /// Id of a killed query. Older versions treat the error as a generic cancellation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    killed: Option<u64>,
    cause: Option<SqlErrorCause>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum WireErrorKind {
    InvalidRequest,
    DatabaseNotFound,
    MemoryLimitExceeded,
    Unavailable,
    Internal,
    /// The shard is not served by the expected node.
    ShardMoved,
    /// The shard's range differs from the one that the query was planned with.
    RangeChanged,
    /// The query was planned with an older schema than the data has.
    StaleSchema,
    /// The replica is staler than the query allows.
    ReplicaTooStale,
    /// A node became unreachable.
    NodeLost,
    Cancelled,
}

impl WireError {
    /// Converts an error to its wire form.
    pub(crate) fn from_error(e: &Error) -> WireError {
        let (kind, shard) = match e {
            Error::DatabaseNotFound { .. } => (WireErrorKind::DatabaseNotFound, None),
            Error::MemoryLimitExceeded { .. } | Error::RowTooWide { .. } => {
                (WireErrorKind::MemoryLimitExceeded, None)
            }
            Error::DeadlineExceeded { .. } | Error::Killed { .. } => {
                (WireErrorKind::Cancelled, None)
            }
            Error::ShardMoved { shard, .. } => (WireErrorKind::ShardMoved, Some(*shard)),
            Error::Cluster(
                cluster::Error::NotLeader { shard, .. } | cluster::Error::NoLeader { shard },
            ) => (WireErrorKind::ShardMoved, Some(*shard)),
            Error::Cluster(cluster::Error::RangeChanged { shard }) => {
                (WireErrorKind::RangeChanged, Some(*shard))
            }
            Error::ReplicaTooStale { shard, .. } => (WireErrorKind::ReplicaTooStale, Some(*shard)),
            // Older versions treat these as generic errors of the same kind.
            Error::Corruption {
                shard,
                is_repairing: true,
                ..
            } => (WireErrorKind::Unavailable, Some(*shard)),
            Error::Corruption {
                shard,
                is_repairing: false,
                ..
            } => (WireErrorKind::Internal, Some(*shard)),
            Error::StaleSchema { .. } | Error::Storage(storage::Error::StaleSchema { .. }) => {
                (WireErrorKind::StaleSchema, None)
            }
            // To the coordinator, a node that shuts down is a lost node. So is one that considers
            // the coordinator disconnected.
            Error::NodeLost { .. } | Error::Abandoned | Error::ShuttingDown => {
                (WireErrorKind::NodeLost, None)
            }
            other => match other.kind() {
                ErrorKind::InvalidRequest => (WireErrorKind::InvalidRequest, None),
                ErrorKind::Unavailable => (WireErrorKind::Unavailable, None),
                ErrorKind::Internal => (WireErrorKind::Internal, None),
            },
        };
        let message = match e {
            Error::DatabaseNotFound { name } => name.clone(),
            Error::MemoryLimitExceeded { message }
            | Error::Internal { message }
            | Error::Corruption {
                reason: message, ..
            } => message.clone(),
            other => other.to_string(),
        };
        let node = if let Error::NodeLost { node, .. } = e {
            *node
        } else {
            None
        };
        let row_bytes = if let Error::RowTooWide { row_bytes } = e {
            Some(*row_bytes)
        } else {
            None
        };
        let max_queries = if let Error::TooManyQueries { limit } = e {
            Some(*limit)
        } else {
            None
        };
        let killed = if let Error::Killed { id } = e {
            Some(*id)
        } else {
            None
        };
        WireError {
            kind,
            message,
            shard,
            node,
            row_bytes,
            max_queries,
            killed,
            cause: match e {
                Error::Sql { cause, .. } => Some(cause.clone()),
                _ => None,
            },
        }
    }

    /// Converts back to an [`Error`] on the receiving node.
    pub(crate) fn into_error(self) -> Error {
        let message = self.message;
        match self.kind {
            WireErrorKind::InvalidRequest => Error::Sql {
                message,
                position: None,
                cause: self.cause.unwrap_or(SqlErrorCause::Other),
            },
            WireErrorKind::DatabaseNotFound => Error::DatabaseNotFound { name: message },
            WireErrorKind::MemoryLimitExceeded => match self.row_bytes {
                Some(row_bytes) => Error::RowTooWide { row_bytes },
                None => Error::MemoryLimitExceeded { message },
            },
            WireErrorKind::Unavailable => match (self.shard, self.max_queries) {
                (Some(shard), _) => Error::Corruption {
                    shard,
                    reason: message,
                    is_repairing: true,
                },
                (None, Some(limit)) => Error::TooManyQueries { limit },
                (None, None) => Error::Unavailable { reason: message },
            },
            WireErrorKind::Internal => match self.shard {
                Some(shard) => Error::Corruption {
                    shard,
                    reason: message,
                    is_repairing: false,
                },
                None => Error::Internal { message },
            },
            WireErrorKind::ShardMoved => Error::ShardMoved {
                shard: self.shard.unwrap_or(ShardId(0)),
                reason: message,
            },
            WireErrorKind::ReplicaTooStale => Error::ReplicaTooStale {
                shard: self.shard.unwrap_or(ShardId(0)),
                reason: message,
            },
            WireErrorKind::RangeChanged => cluster::Error::RangeChanged {
                shard: self.shard.unwrap_or(ShardId(0)),
            }
            .into(),
            WireErrorKind::StaleSchema => Error::StaleSchema { message },
            WireErrorKind::NodeLost => Error::NodeLost {
                node: self.node,
                reason: message,
            },
            WireErrorKind::Cancelled => match self.killed {
                Some(id) => Error::Killed { id },
                None => Error::RemoteCancelled { reason: message },
            },
        }
    }

    /// Encodes the error as text that [`find`](WireError::find) can extract from any enclosing
    /// message.
    pub(crate) fn encode(&self) -> String {
        let json = serde_json::to_vec(self).expect("writing to memory");
        format!(
            "{MARKER}{}",
            form_urlencoded::byte_serialize(&json).collect::<String>()
        )
    }

    /// Extracts an encoded error from `text`.
    pub(crate) fn find(text: &str) -> Option<WireError> {
        let (_, rest) = text.split_once(MARKER)?;
        let is_delimiter = |c: char| {
            !(c.is_ascii_alphanumeric() || matches!(c, '%' | '+' | '*' | '-' | '.' | '_'))
        };
        let (json, _) =
            form_urlencoded::parse(rest.split(is_delimiter).next()?.as_bytes()).next()?;
        serde_json::from_str(&json).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn errors_round_trip_through_text() {
        for e in [
            Error::DatabaseNotFound {
                name: "x \"y\"".to_owned(),
            },
            Error::ShardMoved {
                shard: ShardId(7),
                reason: "led by another".to_owned(),
            },
            Error::replica_too_stale(ShardId(7), Duration::from_secs(75), Duration::from_secs(10)),
            Error::StaleSchema {
                message: "old".to_owned(),
            },
            cluster::Error::RangeChanged { shard: ShardId(4) }.into(),
            Error::NodeLost {
                node: Some(NodeId(3)),
                reason: "node s1 was lost".to_owned(),
            },
            Error::sql("no such column"),
            Error::RowTooWide { row_bytes: 160_000 },
            Error::Unavailable {
                reason: "full".to_owned(),
            },
            Error::TooManyQueries { limit: 256 },
            Error::Corruption {
                shard: ShardId(7),
                reason: "a file is damaged".to_owned(),
                is_repairing: true,
            },
            Error::Corruption {
                shard: ShardId(7),
                reason: "a file is damaged".to_owned(),
                is_repairing: false,
            },
            Error::Killed { id: 7 },
        ] {
            let wire_error = WireError::from_error(&e);
            let text = format!(
                "status {:?}",
                format!("Execution error: {}, backtrace {{", wire_error.encode())
            );
            assert_eq!(WireError::find(&text).as_ref(), Some(&wire_error));
            assert_eq!(
                WireError::from_error(&wire_error.clone().into_error()),
                wire_error,
                "{e:?}"
            );
        }
        assert_eq!(WireError::find("nothing here"), None);
    }
}
