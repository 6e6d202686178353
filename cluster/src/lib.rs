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

mod clock;
mod databases;
mod directory;
pub mod error;
mod files;
mod forward;
mod group;
mod health;
mod log_store;
mod metadata;
pub mod metrics;
mod moves;
pub mod node;
pub mod nodes;
mod options;
pub mod peer;
mod placement;
mod read_point;
mod recover;
mod replica;
mod residents;
pub mod shard_map;
mod split;
mod start;
mod state_machine;
mod status;
pub mod tokens;
pub mod trace;
mod upkeep;

pub use databases::AddColumnsResult;
pub use directory::check::{check_data_dir, find_shards_without_manifest, read_catalog};
pub use error::Error;
pub use metadata::{RecoveredMetadata, recover_metadata_offline};
pub use metrics::Metrics;
pub use moves::{OperationKind, OperationState, ShardOperation};
pub use node::{ApplyResult, Clock, Cluster};
pub use nodes::{NodeInfo, NodeState, Roles};
pub use options::{
    ClusterOptions, DEFAULT_DEAD_NODE_TIMEOUT, DEFAULT_RETAINED_LOG_BYTES, PeerOptions,
};
pub use read_point::LinearizableRead;
pub use recover::{RecoveredLog, ShardRecoveryReport};
pub use shard_map::ShardMap;
pub use status::ShardStatus;
pub use storage::entry::{ApplyOutcome, RetryWindow, ShardWrite};
pub use tokens::{Access, Forbidden, Permission, Token, TokenHash};

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;
