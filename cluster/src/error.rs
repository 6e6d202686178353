//! The error type of the cluster crate.

use std::fmt;

use model::schema::SchemaError;
use model::{ErrorKind, NodeId, ShardId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::auth::{IssuerError, MAX_TOKEN_NAME_BYTES, MAX_TOKENS};
use crate::state::node_info::NodeInfo;

/// An error from the cluster layer. [`kind`](Error::kind) classifies it for the caller.
#[derive(Debug, Error)]
pub enum Error {
    /// The requested schema is invalid.
    #[error(transparent)]
    Schema(#[from] SchemaError),
    /// The database does not exist.
    #[error("database not found: \"{name}\"")]
    DatabaseNotFound {
        /// The database name.
        name: String,
    },
    /// The table does not exist.
    #[error("table not found: \"{name}\"")]
    TableNotFound {
        /// The table name.
        name: String,
    },
    /// The database already exists with different settings.
    #[error(
        "database \"{name}\" already exists with routing tag \"{routing_tag}\", which cannot be \
         changed; to change its retention, use ALTER DATABASE … SET retention"
    )]
    DatabaseExists {
        /// The database name.
        name: String,
        /// The routing tag of the existing database.
        routing_tag: String,
    },
    /// A token with this name already exists.
    #[error("token '{name}' already exists: revoke it first, or choose another name")]
    TokenExists {
        /// The token name.
        name: String,
    },
    /// A change to the issuers was refused.
    #[error("issuer '{name}' {reason}")]
    Issuer {
        /// The issuer's name.
        name: String,
        /// The reason, with its remedy.
        reason: IssuerError,
    },
    /// The token name is empty, too long or not printable.
    #[error("invalid token name: use 1 to {MAX_TOKEN_NAME_BYTES} bytes of printable text")]
    InvalidTokenName,
    /// The maximum number of tokens has been reached.
    #[error("too many tokens (limit {MAX_TOKENS}): revoke unused tokens")]
    TooManyTokens,
    /// The token does not exist.
    #[error("token '{name}' not found")]
    TokenNotFound {
        /// The token name.
        name: String,
    },
    /// The request would leave no token that can create and revoke tokens.
    #[error(
        "at least one admin token for all databases is required: create one first, without \
         --db and ALLUVIUM_DB (if its secret is lost, run 'alluvium token reset' on a stopped node)"
    )]
    AdminTokenRequired,
    /// The shard currently has no leader. Nothing was stored.
    #[error("shard {shard} currently has no leader")]
    NoLeader {
        /// The shard.
        shard: ShardId,
    },
    /// This node has no replica of the shard, or is not its leader.
    #[error("the request reached a node that is not the leader of shard {shard}")]
    NotLeader {
        /// The shard.
        shard: ShardId,
        /// The leader, if this node knows it.
        leader: Option<NodeId>,
    },
    /// A node could not be reached. The request was not sent.
    #[error("could not reach {node}: {reason}")]
    Unreachable {
        /// The node's address or id.
        node: String,
        /// The class of the failure.
        cause: TransportFailure,
        /// A description of the failure.
        reason: String,
    },
    /// A request to a peer failed or got an invalid response. The peer may have executed it.
    #[error("request to {node} failed: {reason}")]
    PeerFailed {
        /// The peer's address or id.
        node: String,
        /// The class of the failure.
        cause: TransportFailure,
        /// A description of the failure.
        reason: String,
    },
    /// The metadata group has no leader, or the leader is unreachable.
    #[error("no reachable metadata leader: {reason}")]
    NoMetadataLeader {
        /// The cause of the last failed attempt.
        reason: String,
    },
    /// A node that does not lead the metadata group names the one that does.
    #[error("the request was redirected to another node")]
    NotMetadataLeader {
        /// The presumed leader.
        leader: NodeId,
    },
    /// Fewer than a quorum of a shard's replicas have completed a required step.
    #[error("no quorum of shard {shard} {condition}: {reason}")]
    NoQuorum {
        /// The shard.
        shard: ShardId,
        /// The unmet condition, worded to complete the message, such as "has fetched the new
        /// files".
        condition: String,
        /// The last failure.
        reason: String,
    },
    /// The nodes belong to different clusters, or this node cannot join the cluster.
    #[error("{reason}")]
    ClusterMismatch {
        /// A description of the mismatch and its remedy.
        reason: String,
    },
    /// The request was based on cluster state that has since changed.
    #[error(
        "cluster state has changed: {detail}; check the current state and retry if the request \
         still applies"
    )]
    PreconditionFailed {
        /// A description of the failed precondition.
        detail: String,
    },
    /// The request needs a later cluster version.
    #[error(
        "this operation needs cluster version {required}, but the cluster uses version \
         {current}: finish upgrading all nodes; 'alluvium cluster status' shows their versions"
    )]
    UpgradeIncomplete {
        /// The cluster's version.
        current: u32,
        /// The version that the operation needs.
        required: u32,
    },
    /// The shard does not exist.
    #[error("shard {shard} not found")]
    ShardNotFound {
        /// The shard id.
        shard: ShardId,
    },
    /// The split point is not inside the shard's hash range.
    #[error(
        "invalid split point {at} for shard {shard}: its routing hashes are {first} to {last}; \
         choose a hash in that range other than the first"
    )]
    InvalidSplitPoint {
        /// The shard.
        shard: ShardId,
        /// The requested split point.
        at: u64,
        /// The shard's first routing hash.
        first: u64,
        /// The shard's last routing hash, inclusive.
        last: u64,
    },
    /// The shard's hash range differs from the one the caller expected: the shard was split, or the
    /// local replica has not applied the split yet.
    #[error("hash range of shard {shard} has changed: the shard was just split")]
    RangeChanged {
        /// The shard.
        shard: ShardId,
    },
    /// Unsafe recovery was rejected because the group still has a quorum.
    #[error(
        "recovery is not needed: {reachable} of the {total} nodes that hold {group} are \
         reachable, so no data is lost and no node was removed; if it has no leader, start the \
         other nodes"
    )]
    QuorumNotLost {
        /// The name of the shard or the metadata group.
        group: String,
        /// The number of reachable nodes.
        reachable: usize,
        /// The total number of nodes.
        total: usize,
    },
    /// The only remaining replica of the shard has stopped, and its files may be intact.
    #[error(
        "the only remaining replica of shard {shard} is on node {node} and has stopped: \
         {reason}. Nothing was removed. Back up what you need from its directory shards/{shard}; \
         then stop that node, delete the directory, start the node and retry to re-create the \
         shard empty"
    )]
    OnlyReplicaStopped {
        /// The shard.
        shard: ShardId,
        /// The node's name.
        node: String,
        /// The reason why the replica stopped.
        reason: String,
    },
    /// The rows of a newly split shard are still in a replica of its parent shard.
    #[error(
        "split is incomplete: node {node} has rows of shard {shard} in its replica of the parent \
         shard {parent}. Nothing was removed. If shard {parent} is lost too, recover it first; \
         then retry if shard {shard} does not elect a leader shortly. If that node was offline \
         for the entire split, recovering shard {parent} discards these rows: first back up what \
         you need from its directory shards/{parent}"
    )]
    SplitIncomplete {
        /// The child shard.
        shard: ShardId,
        /// The shard that is being split.
        parent: ShardId,
        /// The node's name.
        node: String,
    },
    /// The outcome of a write is unknown: it may or may not have been stored.
    #[error("the outcome of a write to shard {shard} is unknown: {reason}")]
    OutcomeUnknown {
        /// The shard.
        shard: ShardId,
        /// The cause of the failure.
        reason: String,
    },
    /// A queue or buffer has reached its size limit.
    #[error("{resource} is full: {limit} bytes are already pending")]
    Overloaded {
        /// The name of the queue or buffer.
        resource: String,
        /// The limit in bytes.
        limit: u64,
    },
    /// A queue has reached its request limit.
    #[error("{resource} is full: {limit} requests are already pending")]
    Busy {
        /// The name of the queue.
        resource: String,
        /// The limit in requests.
        limit: usize,
    },
    /// The shard's disk is full.
    #[error("{0}")]
    DiskFull(String),
    /// Any other transient error, as duplicated for another waiter or received from another node.
    #[error("{0}")]
    Unavailable(String),
    /// Any other invalid request, as duplicated for another waiter or received from another node.
    #[error("{0}")]
    InvalidRequest(String),
    /// The node has given up its identity, or is about to. Starting it again completes the change.
    #[error("the node must be started again: {reason}")]
    RestartRequired {
        /// The problem with its data directory.
        reason: String,
    },
    /// The node is shutting down, or a peer has not finished starting.
    #[error("the node is shutting down or still starting")]
    ShuttingDown,
    /// A component has stopped and needs repair.
    #[error("{component} has stopped: {reason}")]
    Stopped {
        /// The component that has stopped.
        component: Component,
        /// The first error.
        reason: String,
    },
    /// An error from the storage layer.
    #[error(transparent)]
    Storage(#[from] storage::Error),
}

/// The class of a failed request to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransportFailure {
    /// Nothing listens on the peer's port.
    ConnectionRefused,
    /// Only one side uses TLS.
    TlsMismatch,
    /// The peer rejected this node's certificate.
    OwnCertificateRejected,
    /// This node rejected the peer's certificate.
    PeerCertificateRejected,
    /// The peer rejected this node's cluster secret.
    WrongSecret,
    /// The peer responded with any other error status and no encoded error.
    ErrorStatus,
    /// Any other failure, such as a timeout or an invalid response.
    Other,
}

/// The subject of [`Error::Stopped`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Component {
    /// A replica of this shard. Another replica may take over.
    Shard(ShardId),
    /// Any other component or operation, by its display name.
    Other(String),
}

impl fmt::Display for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Component::Shard(shard) => write!(f, "shard {shard}"),
            Component::Other(name) => f.write_str(name),
        }
    }
}

impl Error {
    /// Returns an unclassified [`Error::Unreachable`].
    pub(crate) fn unreachable(node: impl ToString, reason: impl ToString) -> Error {
        Error::Unreachable {
            node: node.to_string(),
            cause: TransportFailure::Other,
            reason: reason.to_string(),
        }
    }

    /// Returns an unclassified [`Error::PeerFailed`].
    pub(crate) fn peer_failed(node: impl ToString, reason: impl ToString) -> Error {
        Error::PeerFailed {
            node: node.to_string(),
            cause: TransportFailure::Other,
            reason: reason.to_string(),
        }
    }

    /// Adds the name of `peer` to the error of a request that was sent to it. The transport knows
    /// only its address or its id.
    pub(crate) fn with_peer_name(mut self, peer: Option<&NodeInfo>) -> Error {
        if let Error::Unreachable { node, .. } | Error::PeerFailed { node, .. } = &mut self
            && let Some(peer) = peer
        {
            if *node == peer.id.to_string() {
                node.clone_from(&peer.rpc);
            }
            *node = format!("node {} at {node}", peer.name);
        }
        self
    }

    /// Returns whether data on the local disk is corrupt or missing.
    pub(crate) fn is_corruption(&self) -> bool {
        matches!(self, Error::Storage(storage::Error::Corrupt { .. }))
    }

    /// Returns an equivalent error for another caller that waited on the same operation.
    pub fn duplicate(&self) -> Error {
        match self {
            Error::NoLeader { shard } => Error::NoLeader { shard: *shard },
            Error::NotLeader { shard, leader } => Error::NotLeader {
                shard: *shard,
                leader: *leader,
            },
            Error::RangeChanged { shard } => Error::RangeChanged { shard: *shard },
            Error::NoMetadataLeader { reason } => Error::NoMetadataLeader {
                reason: reason.clone(),
            },
            Error::Unreachable {
                node,
                cause,
                reason,
            } => Error::Unreachable {
                node: node.clone(),
                cause: *cause,
                reason: reason.clone(),
            },
            Error::PeerFailed {
                node,
                cause,
                reason,
            } => Error::PeerFailed {
                node: node.clone(),
                cause: *cause,
                reason: reason.clone(),
            },
            Error::OutcomeUnknown { shard, reason } => Error::OutcomeUnknown {
                shard: *shard,
                reason: reason.clone(),
            },
            Error::NotMetadataLeader { leader } => Error::NotMetadataLeader { leader: *leader },
            Error::Schema(error) => Error::Schema(error.clone()),
            Error::Stopped { component, reason } => Error::Stopped {
                component: component.clone(),
                reason: reason.clone(),
            },
            Error::ShuttingDown => Error::ShuttingDown,
            Error::Overloaded { resource, limit } => Error::Overloaded {
                resource: resource.clone(),
                limit: *limit,
            },
            Error::Busy { resource, limit } => Error::Busy {
                resource: resource.clone(),
                limit: *limit,
            },
            Error::DiskFull(reason) => Error::DiskFull(reason.clone()),
            Error::Storage(storage::Error::ObjectLost {
                object,
                reason,
                condition,
            }) => Error::Storage(storage::Error::ObjectLost {
                object: object.clone(),
                reason: reason.clone(),
                condition: condition.clone(),
            }),
            Error::Storage(full @ storage::Error::DiskFull { .. }) => {
                Error::DiskFull(full.to_string())
            }
            other => match other.kind() {
                ErrorKind::InvalidRequest => Error::InvalidRequest(other.to_string()),
                ErrorKind::Unavailable => Error::Unavailable(other.to_string()),
                ErrorKind::Internal => Error::Stopped {
                    component: Component::Other("a component of this node".to_owned()),
                    reason: other.to_string(),
                },
            },
        }
    }

    /// Returns the error's class, which determines how the caller should react.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::Schema(_)
            | Error::DatabaseNotFound { .. }
            | Error::TableNotFound { .. }
            | Error::DatabaseExists { .. }
            | Error::TokenExists { .. }
            | Error::Issuer { .. }
            | Error::InvalidTokenName
            | Error::TooManyTokens
            | Error::TokenNotFound { .. }
            | Error::AdminTokenRequired => ErrorKind::InvalidRequest,
            Error::NoLeader { .. }
            | Error::RangeChanged { .. }
            | Error::OutcomeUnknown { .. }
            | Error::Overloaded { .. }
            | Error::Busy { .. }
            | Error::DiskFull(_)
            | Error::Unavailable(_)
            | Error::NotLeader { .. }
            | Error::Unreachable { .. }
            | Error::PeerFailed { .. }
            | Error::NoMetadataLeader { .. }
            | Error::NotMetadataLeader { .. }
            | Error::NoQuorum { .. }
            | Error::RestartRequired { .. }
            | Error::ShuttingDown => ErrorKind::Unavailable,
            Error::PreconditionFailed { .. }
            | Error::UpgradeIncomplete { .. }
            | Error::QuorumNotLost { .. }
            | Error::OnlyReplicaStopped { .. }
            | Error::SplitIncomplete { .. }
            | Error::InvalidRequest(_)
            | Error::ShardNotFound { .. }
            | Error::InvalidSplitPoint { .. } => ErrorKind::InvalidRequest,
            Error::Stopped { .. } | Error::ClusterMismatch { .. } => ErrorKind::Internal,
            Error::Storage(e) => e.kind(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_request_names_the_peer_instead_of_its_id() {
        let peer = NodeInfo {
            name: "storage-1".to_owned(),
            rpc: "10.0.0.7:2559".to_owned(),
            ..NodeInfo::for_test(191_472_551_654_453)
        };
        for target in [peer.id.to_string(), peer.rpc.clone()] {
            let error = Error::unreachable(target, "timed out").with_peer_name(Some(&peer));
            assert_eq!(
                error.to_string(),
                "could not reach node storage-1 at 10.0.0.7:2559: timed out"
            );
        }
    }
}
