//! Runs SQL over what the shards keep: DataFusion on top, views of shards below.
//!
//! `query` does not know how points arrived, nor raft. DataFusion stays in this crate; status codes stay in [`http`].
//! [`Engine::run`] admits a statement. Its journey from there is in `run`: refuse what is too large, command or plan, execute, answer.
//!
//! | file | answers |
//! |---|---|
//! | [`engine`] | what bounds queries: memory, disk, time, number; their threads |
//! | `run`, `begun` | the journey of one statement, begun anew where that can help; its answer from the first rows on |
//! | `distribute`, `told` | queries over several nodes; errors on their way between them |
//! | [`answer`] | rows on their way to the one who asked |
//! | `dialect` | how statements are read |
//! | `limits` | is this text small and flat enough to be planned? |
//! | `command`, `carry_out` | `FLUSH`, `CREATE DATABASE`, … : what was said; having it done |
//! | `allowed` | may this plan run? (nothing that writes, nothing that touches the server's files) |
//! | [`memory`] | what queries may hold, what they do hold, and where they put the rest |
//! | `session`, `catalog`, `scope` | DataFusion's settings; tables as SQL sees them; what the scans of one query share |
//! | `subqueries` | those that stand for one value, answered first |
//! | `sweep` | which scans can stop early when only the newest rows are wanted |
//! | `newest` | which aggregates need no more than the newest row of each series |
//! | `stretches` | groups that are looked up once for many rows that follow each other |
//! | `table`, `prune`, `shard_scan` | filters in, shards and spans out; the leaf that reads one shard |
//! | `latest`, `time_bucket` | the functions that DataFusion does not have |
//! | `functions`, `operators` | those of its that are bounded or left out; those that it makes of `||`, `~` and `[a, b]` |
//! | `expressions` | changes those of a plan, whose columns keep their names |
//! | `matching` | functions that look for regular expressions, bounded |
//! | `casts` | casts to types that are told as text |
//! | `percentiles` | `approx_percentile_cont`, bounded |
//! | `corrections` | where DataFusion gives another answer than SQL |
//! | `system_tables` | `system.shards`, `system.queries`, … |
//! | `plan_cache` | plans of questions about one device, ready made |
//! | `unchanged` | how a value goes through a function that only hides it, or looks at it |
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

mod allowed;
mod begun;
mod carry_out;
mod casts;
mod catalog;
mod command;
mod corrections;
mod dialect;
mod distribute;
mod expressions;
mod formats;
mod functions;
mod latest;
mod limits;
mod matching;
mod newest;
mod operators;
mod panics;
mod percentiles;
mod plan_cache;
mod prune;
mod run;
mod running;
mod scope;
mod session;
mod shard_scan;
mod stop;
mod stretches;
mod subqueries;
mod sweep;
mod system_tables;
mod table;
mod time_bucket;
mod told;
mod unchanged;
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
