//! Runs SQL over what the shards keep: DataFusion on top, views of shards below.
//!
//! `query` does not know how points arrived, nor raft. DataFusion stays in this crate; status codes stay in [`http`].
//! [`Engine::run`] admits a statement. Its journey from there is in `run`: refuse what is too large, command or plan, execute, answer.
//!
//! | file | answers |
//! |---|---|
//! | [`engine`] | what bounds queries: memory, disk, time, number; their threads |
//! | `run` | the journey of one statement, begun anew where that can help; its answer from the first rows on |
//! | `distribute` | queries over several nodes |
//! | [`answer`] | rows on their way to the one who asked |
//! | `limits` | is this text small and flat enough to be planned? |
//! | `command` | `FLUSH`, `CREATE DATABASE`, … : what was said; having it done |
//! | [`memory`] | what queries may hold, what they do hold, and where they put the rest |
//! | `session`, `catalog`, `scope` | DataFusion's settings; tables as SQL sees them; what the scans of one query share |
//! | `sweep` | which scans can stop early when only the newest rows are wanted |
//! | `newest` | which aggregates need no more than the newest row of each series |
//! | `stretches` | groups that are looked up once for many rows that follow each other |
//! | `table`, `prune`, `shard_scan` | filters in, shards and spans out; the leaf that reads one shard |
//! | `latest` | the newest row of each series |
//! | `functions` | which a statement may call, and their bounds |
//! | `expressions` | changes those of a plan, whose columns keep their names |
//! | `corrections` | where DataFusion gives another answer than SQL |
//! | `system_tables` | `system.shards`, `system.queries`, … |
//! | `plan_cache` | plans of questions about one device, ready made |
//! | `wide_rows` | what one large value may take that stands beside many rows |
//! | `panics` | an answer during which there was one is not taken for whole |
//! | [`sources`] | what other parts of the program know and SQL shows |
//! | `stop` | until when a query may run, asked by steps that do not yield |
//! | `running` | queries under way and the last ones: bound, `KILL QUERY`, `system.queries` |
//! | `formats` | rows to JSON, CSV, Arrow, Parquet, a drawn table |
//! | [`http`] | the doors `/sql` and `/api/v3/query_sql` |
//! | [`error`], [`metrics`] | why a query failed; figures |

pub mod answer;
pub mod engine;
pub mod error;
pub mod http;
pub mod memory;
pub mod metrics;
pub mod sources;

mod catalog;
mod command;
mod corrections;
mod distribute;
mod expressions;
mod formats;
mod functions;
mod latest;
mod limits;
mod newest;
mod panics;
mod plan_cache;
mod prune;
mod run;
mod running;
mod scope;
mod session;
mod shard_scan;
mod stop;
mod stretches;
mod sweep;
mod system_tables;
mod table;
mod wide_rows;

pub use answer::Answer;
pub use distribute::PeerService;
pub use engine::{Consistency, DEFAULT_MAX_LAG, Engine, Parameter, Partial, QueryOptions, RunOptions, Shortcuts, Verbs};
pub use error::Error;
pub use formats::Format;
pub use metrics::Metrics;
pub use scope::Lag;
pub use sources::{Node, RefusedLine, Setting, Sources};

/// What query's functions give.
pub type Result<T, E = Error> = std::result::Result<T, E>;
