//! Replication and cluster membership: Raft groups, the shard map and the metadata group.
//!
//! This crate knows nothing about line protocol, SQL or Parquet. Every shard is a Raft group, with
//! a single voter on a standalone node. The metadata group replicates databases, tables, columns,
//! nodes and the shard map.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `cluster`, `config` | public API of a node; its options |
//! | `startup`, `discovery`, `context` | node startup, peer discovery, shared node state |
//! | `data_dir`, `verify` | data directory identity, disk monitoring, offline checks |
//! | `routing` | leader lookup and request forwarding |
//! | `replica` | group commit, reads, shard state machine, file transfer |
//! | `replica_manager` | opening and closing local replicas |
//! | `raft` | openraft types, log store, network, read index |
//! | `maintenance` | seal, flush, log purge, compaction, file repair |
//! | `metadata`, `state` | the metadata group and its replicated state |
//! | `shard_map`, `node_info`, `auth` | hash ranges, node records, access tokens |
//! | `controller` | membership, balancing, splits, retention, failure detection |
//! | `recovery` | operator-initiated recovery after quorum loss |
//! | `service` | catalog operations and status reporting |
//! | `rpc`, `rpc_server`, `trace` | outbound and inbound peer RPC; trace propagation |
//! | `health`, `clock` | fatal-error state; the clock for retention |
//! | `error`, `metrics` | the error type; Prometheus metrics |

pub mod auth;
mod clock;
pub mod cluster;
mod config;
mod context;
mod controller;
mod data_dir;
pub(crate) mod discovery;
pub mod error;
mod health;
mod maintenance;
mod metadata;
pub mod metrics;
pub mod node_info;
mod raft;
mod recovery;
mod replica;
mod replica_manager;
mod routing;
pub mod rpc;
pub mod rpc_server;
mod service;
pub mod shard_map;
mod startup;
mod state;
pub mod trace;
pub(crate) mod verify;

pub use auth::{Access, Forbidden, Permission, Token, TokenHash};
pub use cluster::{ApplyResult, Clock, Cluster};
pub use config::{
    ClusterOptions, DEFAULT_DEAD_NODE_TIMEOUT, DEFAULT_RETAINED_LOG_BYTES, PeerOptions,
};
pub use error::{Component, Error, TransportFailure};
pub use metadata::{RecoveredMetadata, recover_metadata_offline};
pub use metrics::Metrics;
pub use node_info::{NodeInfo, NodeState, Roles};
pub use recovery::shard::{RecoveredLog, ShardRecoveryReport};
pub use replica::read::LinearizableRead;
pub use service::catalog::AddColumnsResult;
pub use service::status::ShardStatus;
pub use shard_map::ShardMap;
pub use state::operations::{OperationKind, OperationState, ShardOperation};
pub use storage::log_entry::{ApplyOutcome, RetryWindow, ShardWrite};
pub use verify::{check_data_dir, find_shards_without_manifest, read_catalog};

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;
