//! Who owns what, and agreement: raft groups, the shard map, the metadata group.
//!
//! `cluster` knows no line protocol, no SQL and no Parquet. Every shard is a raft group, of one voter on a single node;
//! the metadata group agrees on databases, tables, columns, nodes and the shard map.
//!
//! | file | answers |
//! |---|---|
//! | [`node`], `options` | what other crates may ask of a node; how it takes part |
//! | `start`, `bootstrap`, `open` | how a node starts; how nodes find each other; how a replica is opened |
//! | `databases` | databases and tables: made, changed, dropped |
//! | [`nodes`] | what a node may be asked to do, and where |
//! | `replica`, `pieces`, `residents` | one shard's member: queue, group commit, propose, answer; what fits no entry; which ones live here |
//! | `memtables` | each replica's share of the node's memory |
//! | `departed` | removing what a replica kept that has left |
//! | `together` | what waits in a queue and goes together |
//! | `forward`, `outbox`, `leaderless` | the way to a shard's leader, and to the next one; writes that wait for it together; requests that find none |
//! | `read_point`, `leadership`, `stale` | the point at which a query reads a shard; does its leader still lead; how old rows of a follower may be |
//! | `upkeep`, `files`, `cutoffs` | seal, flush, let go of the log, compact; files between replicas; what is too old |
//! | `repair` | damaged files, replaced by whole ones of other replicas |
//! | `metadata` | what all nodes agree on: databases, tables, columns, nodes, shards, places |
//! | [`shard_map`], `placement`, `places`, `turns`, `members` | device to shard; where replicas should be; deciding it, and whom to ask; making it so |
//! | `moving`, `handed` | does a shard on its way get further; when its leader tries again to hand it over |
//! | `split`, `moves` | one range becoming two; what is and was on its way |
//! | [`peer`], `network`, `switchboard` | what nodes say to each other; raft's part of it; who a request is put through to |
//! | `group`, `log_store`, `log_record`, `state_machine` | raft's types, its log in `storage::wal`, its entries applied |
//! | `recover`, `pauses` | giving up replicas that are gone for ever, on an operator's word; not by what was found before a pause |
//! | `status` | what the nodes tell of their shards |
//! | `dead_leaders` | which leaders have ended, sooner than their silence tells |
//! | `blocking`, `watchdog` | work that waits for the disk; a disk that hangs |
//! | `check` | what a stopped node's directory lacks |
//! | [`trace`] | the trace that a request belongs to, on its way to other nodes |
//! | [`tokens`] | who is let in, and what they may do |
//! | `identity`, `state_file`, `room`, `health`, `clock` | who a directory belongs to; is there room; must it stop; what time |
//! | [`error`], [`metrics`] | what went wrong, and what can be done about it; figures |

mod blocking;
mod bootstrap;
mod check;
mod clock;
mod cutoffs;
mod databases;
mod dead_leaders;
mod departed;
pub mod error;
mod files;
mod forward;
mod group;
mod handed;
mod health;
mod identity;
mod leaderless;
mod leadership;
mod log_record;
mod log_store;
mod members;
mod memtables;
mod metadata;
pub mod metrics;
mod moves;
mod moving;
mod network;
pub mod node;
pub mod nodes;
mod open;
mod options;
mod outbox;
mod pauses;
pub mod peer;
mod pieces;
mod placement;
mod places;
mod read_point;
mod recover;
mod repair;
mod replica;
mod residents;
mod room;
pub mod shard_map;
mod split;
mod stale;
mod start;
mod state_file;
mod state_machine;
mod status;
mod switchboard;
mod together;
pub mod tokens;
pub mod trace;
mod turns;
mod upkeep;
mod watchdog;

pub use check::{catalog_of, check_data_dir, unlisted_shards};
pub use databases::Agreed;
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
