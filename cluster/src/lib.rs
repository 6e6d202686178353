//! Who owns what, and agreement: raft groups, the shard map, the metadata group.
//!
//! `cluster` knows no line protocol, no SQL and no Parquet. Every shard is a raft group, of one voter on a single node;
//! the metadata group agrees on databases, tables, columns, nodes and the shard map.
//!
//! | file | answers |
//! |---|---|
//! | [`node`], `options` | what other crates may ask of a node; how it takes part |
//! | `start`, `directory` | how a node starts and finds the others; whose its directory is, and whether its disk serves |
//! | `forward`, `replica` | a write's way to the leader of its shard; there: queue, group commit, propose, answer |
//! | `read_point` | the point at which a query reads a shard |
//! | `group`, `log_store`, `state_machine` | raft's types and leaders, its log in `storage::wal`, its entries applied |
//! | `upkeep`, `files` | seal, flush, let go of the log, compact, expire, repair; files between replicas |
//! | `metadata`, `databases`, [`nodes`], [`tokens`] | what all nodes agree on: tables and columns, who does what, who is let in |
//! | [`shard_map`], `placement`, `residents` | device to shard; where replicas should be; which ones live here |
//! | `split`, `moves` | one range becoming two; what is and was on its way |
//! | `recover` | giving up replicas that are gone for ever, on an operator's word |
//! | [`peer`], [`trace`] | what nodes say to each other; the trace that it belongs to |
//! | `status`, `health`, `clock` | what nodes tell of their shards; must this one stop; what time is it |
//! | [`error`], [`metrics`] | what went wrong, and what can be done about it; figures |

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

pub use databases::Agreed;
pub use directory::check::{catalog_of, check_data_dir, unlisted_shards};
pub use error::Error;
pub use metadata::{RecoveredMetadata, recover_stopped};
pub use metrics::Metrics;
pub use moves::{Move, MoveKind, MoveState};
pub use node::{Applied, Clock, Cluster};
pub use nodes::{NodeInfo, NodeState, Roles};
pub use options::{ClusterOptions, GONE_AFTER, KEPT_LOG_BYTES, PeerOptions};
pub use read_point::ReadPoint;
pub use recover::{Held, Recovered};
pub use shard_map::ShardMap;
pub use status::ShardStatus;
pub use storage::entry::{Outcome, RetryWindow, WritePart};
pub use tokens::{Access, Forbidden, Permission, Token, TokenHash};

/// What cluster's functions give.
pub type Result<T> = std::result::Result<T, Error>;
