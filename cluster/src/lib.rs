//! Replication and cluster membership: Raft groups, the shard map and the metadata group.
//!
//! This crate knows nothing about line protocol, SQL or Parquet. Every shard is a Raft group, with
//! a single voter on a standalone node. The metadata group replicates databases, tables, columns,
//! nodes and the shard map.
//!
//! A module imports only modules from its own row or the rows below it.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `cluster` | the facade: start, stop and access to the services |
//! | `startup` | startup stages and wiring |
//! | `rpc_server` | handlers for inbound peer RPC |
//! | `service` | catalog, token, task, placement, maintenance and status operations; live rows; writes by id |
//! | `export` | the tables and the fingerprints of their days, for exports |
//! | `backup` | snapshots and files for backups; offline restore |
//! | `recovery` | operator-initiated recovery after quorum loss; offline checks |
//! | `controller` | replicas, membership, balancing, splits, retention, failure detection |
//! | `replication` | sending the rows of a database to another cluster |
//! | `tier` | the connection to the object store; lost and unreferenced objects |
//! | `routing` | leader lookup, request forwarding, reads, peer probes |
//! | `replica_manager` | opening and closing local replicas |
//! | `discovery` | peer discovery and bootstrap |
//! | `maintenance` | seal, flush, log purge, compaction, file repair, claims of the object store |
//! | `replica` | group commit, reads, shard state machine, file transfer |
//! | `feed` | the rows that a replica stores, for live subscriptions |
//! | `metadata` | the metadata group |
//! | `context`, `config` | resources shared by all groups; node options |
//! | `disk_history` | detection of data directories that were rolled back |
//! | `raft` | openraft types, log store, network, read index, replica status |
//! | `state`, `data_dir`, `rpc`, `error` | replicated state; identity and disk monitoring; peer transport; the error type |
//! | `auth` | tokens, issuers, the audit log |
//! | `version` | the cluster version, for rolling upgrades |
//! | `health`, `clock`, `trace` | fatal-error state; the clock for retention; trace propagation |
//! | `metrics` | Prometheus metrics |

pub mod auth;
pub mod backup;
mod clock;
mod cluster;
mod config;
mod context;
mod controller;
mod data_dir;
mod discovery;
mod disk_history;
pub mod error;
pub mod export;
mod feed;
mod health;
mod maintenance;
mod metadata;
pub mod metrics;
mod raft;
mod recovery;
mod replica;
mod replica_manager;
pub mod replication;
mod routing;
pub mod rpc;
mod rpc_server;
mod service;
mod startup;
mod state;
mod tier;
pub mod trace;
mod version;

pub use auth::{
    Access, AuditEvent, AuthorizationError, Identity, Permission, Scope, Token, TokenHash,
};
pub use clock::Clock;
pub use cluster::Cluster;
pub use config::object_store_url::ObjectStoreUrl;
pub use config::{
    ClusterOptions, DEFAULT_DEAD_NODE_TIMEOUT, DEFAULT_RETAINED_LOG_BYTES, MemoryOptions,
    MoveOptions, PeerOptions, SplitOptions, TierOptions,
};
pub use controller::growth::GrowthStatus;
pub use disk_history::accept_rollback;
pub use error::{Component, Error, TransportFailure};
pub use feed::filter::{AssignedDevices, RowFilter};
pub use feed::queue::Gap;
pub use maintenance::claimed_store::StoreConflict;
pub use metadata::MetadataClient;
pub use metrics::Metrics;
pub use recovery::UnsafeRecovery;
pub use recovery::metadata::{RecoveredMetadata, recover_metadata_offline};
pub use recovery::shard::{RecoveredLog, ShardRecoveryReport};
pub use recovery::verify::{check_data_dir, find_shards_without_manifest, read_catalog};
pub use replica::read::LinearizableRead;
pub use replica::write::ApplyResult;
pub use routing::ShardRouter;
pub use routing::delete::WritePositions;
pub use routing::probe::PeerProbe;
pub use rpc::DEFAULT_ELECTION_TIMEOUT;
pub use service::catalog::{AddColumnsResult, CatalogService, DeclaredTypes};
pub use service::delete::DeleteService;
pub use service::dropped::Removal;
pub use service::erased_names::ErasedNames;
pub use service::erasure::{ErasureService, ErasureStatus, RewriteStart};
pub use service::erasure_block::{ErasureBlock, RowVerdict, StatementStart};
pub use service::field_writes::RowChange;
pub use service::live::{LiveRows, LiveService, SubscribeError, Subscription};
pub use service::load::{LoadSummary, ViewLoad};
pub use service::maintenance::MaintenanceService;
pub use service::placement::PlacementService;
pub use service::replication::{Replication, VoterProblem, VoterStatus};
pub use service::restore::{RestoreRun, RestoreService};
pub use service::rows::{RowService, decode_batches};
pub use service::saved_changes::SavedChange;
pub use service::scopes::ScopeService;
pub use service::status::{ClusterHealth, ShardStatus, StatusService};
pub use service::tasks::{ListedTask, TaskService};
pub use service::tokens::{CredentialSnapshot, TokenService};
pub use state::erased_devices::{ErasedDevices, ErasureListener, REDACTED};
pub use state::erasure_scope::ErasureScope;
pub use state::node_info::{self, NodeInfo, NodeState, Roles};
pub use state::operations::{OperationKind, OperationState, ShardOperation};
pub use state::policies::PolicyRole;
pub use state::saved_changes::KeyedUpdate;
pub use state::shard_map::{self, ShardMap};
pub use state::table_locks::LockMode;
pub use state::tasks::{
    DeliveryProgress, PartialDelivery, Task, TaskId, TaskKind, TaskProgress, TaskRun,
};
pub use storage::log_entry::{ApplyOutcome, RetryWindow, ShardWrite};
pub use storage::tier::ARCHIVE_REMEDY;
pub use tier::{LostObject, StoreReport, check_object_store, find_archived, is_archived};
pub use version::ClusterVersion;

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;
