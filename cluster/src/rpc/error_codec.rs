//! Encoding of errors for peer RPC, so that they keep their meaning on the calling node.
//!
//! ```text
//! body of an error response = externally tagged JSON, e.g. {"no_leader": {"shard": 3}}
//! ```

use bytes::Bytes;
use model::schema::SchemaError;
use model::{ErrorKind, NodeId, ShardId};
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::error::Component;

/// The wire representation of an [`Error`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RpcError {
    NotLeader {
        shard: ShardId,
        leader: Option<NodeId>,
    },
    NoLeader {
        shard: ShardId,
    },
    OutcomeUnknown {
        shard: ShardId,
        reason: String,
    },
    Overloaded {
        resource: String,
        limit: u64,
    },
    Busy {
        resource: String,
        limit: usize,
    },
    DiskFull(String),
    Unavailable(String),
    InvalidRequest(String),
    Splitting {
        shard: ShardId,
    },
    ObjectLost {
        object: String,
        reason: String,
        condition: String,
    },
    ShuttingDown,
    NoMetadataLeader {
        reason: String,
    },
    NotMetadataLeader {
        leader: NodeId,
    },
    Stopped {
        component: Component,
        reason: String,
    },
    ClusterMismatch {
        reason: String,
    },
    Schema(SchemaError),
}

pub(crate) fn encode(error: &Error) -> Bytes {
    serde_json::to_vec(&RpcError::from(error))
        .expect("serializing to memory cannot fail")
        .into()
}

/// Decodes an error response. Returns `None` if the body is not an error known to this version.
pub(crate) fn decode(body: &[u8]) -> Option<Error> {
    serde_json::from_slice::<RpcError>(body)
        .ok()
        .map(Error::from)
}

impl From<&Error> for RpcError {
    fn from(error: &Error) -> RpcError {
        match error {
            Error::NotLeader { shard, leader } => RpcError::NotLeader {
                shard: *shard,
                leader: *leader,
            },
            Error::NoLeader { shard } => RpcError::NoLeader { shard: *shard },
            Error::OutcomeUnknown { shard, reason } => RpcError::OutcomeUnknown {
                shard: *shard,
                reason: reason.clone(),
            },
            Error::Overloaded { resource, limit } => RpcError::Overloaded {
                resource: resource.clone(),
                limit: *limit,
            },
            Error::Busy { resource, limit } => RpcError::Busy {
                resource: resource.clone(),
                limit: *limit,
            },
            Error::DiskFull(reason) => RpcError::DiskFull(reason.clone()),
            Error::ShuttingDown => RpcError::ShuttingDown,
            Error::NoMetadataLeader { reason } => RpcError::NoMetadataLeader {
                reason: reason.clone(),
            },
            Error::ClusterMismatch { reason } => RpcError::ClusterMismatch {
                reason: reason.clone(),
            },
            Error::Schema(error) => RpcError::Schema(error.clone()),
            Error::NotMetadataLeader { leader } => RpcError::NotMetadataLeader { leader: *leader },
            Error::Stopped { component, reason } => RpcError::Stopped {
                component: component.clone(),
                reason: reason.clone(),
            },
            Error::Storage(full @ storage::Error::DiskFull { .. }) => {
                RpcError::DiskFull(full.to_string())
            }
            Error::Storage(storage::Error::Splitting { shard }) => {
                RpcError::Splitting { shard: *shard }
            }
            Error::Storage(storage::Error::ObjectLost {
                object,
                reason,
                condition,
            }) => RpcError::ObjectLost {
                object: object.clone(),
                reason: reason.clone(),
                condition: condition.clone(),
            },
            other => match other.kind() {
                ErrorKind::InvalidRequest => RpcError::InvalidRequest(other.to_string()),
                ErrorKind::Unavailable => RpcError::Unavailable(other.to_string()),
                ErrorKind::Internal => RpcError::Stopped {
                    component: Component::Other("a component of a peer".to_owned()),
                    reason: other.to_string(),
                },
            },
        }
    }
}

impl From<RpcError> for Error {
    fn from(error: RpcError) -> Error {
        match error {
            RpcError::NotLeader { shard, leader } => Error::NotLeader { shard, leader },
            RpcError::NoLeader { shard } => Error::NoLeader { shard },
            RpcError::OutcomeUnknown { shard, reason } => Error::OutcomeUnknown { shard, reason },
            RpcError::Overloaded { resource, limit } => Error::Overloaded { resource, limit },
            RpcError::Busy { resource, limit } => Error::Busy { resource, limit },
            RpcError::DiskFull(reason) => Error::DiskFull(reason),
            RpcError::Unavailable(reason) => Error::Unavailable(reason),
            RpcError::Splitting { shard } => storage::Error::Splitting { shard }.into(),
            RpcError::ObjectLost {
                object,
                reason,
                condition,
            } => Error::Storage(storage::Error::ObjectLost {
                object,
                reason,
                condition,
            }),
            RpcError::ShuttingDown => Error::ShuttingDown,
            RpcError::NoMetadataLeader { reason } => Error::NoMetadataLeader { reason },
            RpcError::NotMetadataLeader { leader } => Error::NotMetadataLeader { leader },
            RpcError::InvalidRequest(reason) => Error::InvalidRequest(reason),
            RpcError::Stopped { component, reason } => Error::Stopped { component, reason },
            RpcError::ClusterMismatch { reason } => Error::ClusterMismatch { reason },
            RpcError::Schema(error) => Error::Schema(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_request_stays_one_when_duplicated_or_sent() {
        let error = Error::ShardNotFound { shard: ShardId(3) };
        for copy in [error.duplicate(), decode(&encode(&error)).unwrap()] {
            assert_eq!(
                (copy.kind(), copy.to_string()),
                (ErrorKind::InvalidRequest, error.to_string())
            );
        }
    }

    #[test]
    fn errors_keep_their_meaning_across_rpc() {
        let round_trip = |error: &Error| decode(&encode(error)).expect("the error decodes");
        let range = Error::RangeChanged { shard: ShardId(3) };
        let full = Error::Storage(storage::Error::DiskFull {
            path: "/data".into(),
        });
        let busy = Error::Busy {
            resource: "shard 3".to_owned(),
            limit: 9,
        };

        for error in [&range, &full, &busy] {
            assert_eq!(
                (round_trip(error).to_string(), round_trip(error).kind()),
                (error.to_string(), error.kind())
            );
        }

        assert!(
            matches!(round_trip(&range), Error::Unavailable(_)),
            "{:?}",
            round_trip(&range)
        );
        assert!(
            matches!(round_trip(&full), Error::DiskFull(_)),
            "{:?}",
            round_trip(&full)
        );
        assert!(
            matches!(round_trip(&busy), Error::Busy { .. }),
            "{:?}",
            round_trip(&busy)
        );

        let splitting = round_trip(&storage::Error::Splitting { shard: ShardId(3) }.into());
        assert!(
            matches!(splitting, Error::Storage(storage::Error::Splitting { .. })),
            "{splitting:?}"
        );
    }
}
