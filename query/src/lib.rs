//! SQL query engine: DataFusion on top of the shards' read views.
//!
//! This crate knows nothing about client protocols, ingestion or Raft, and it is the only one that
//! depends on DataFusion. [`Engine::run`] passes a statement to `execution`, which admits it, runs
//! it as a command or plans it as a query, and streams the result.
//!
//! The modules are layered: each imports only modules that are listed below it.
//!
//! | Module | Contents |
//! |---|---|
//! | `influxql` | InfluxQL, executed as SQL queries |
//! | `client` | sessions and prepared statements for the PostgreSQL and Flight protocols |
//! | `encoded_result` | a result as bytes in an output format, complete or streamed |
//! | `formats` | JSON, CSV, Arrow, Parquet, line protocol and table encoders |
//! | `engine` | entry point: owns the query runtime and wires the parts together |
//! | `execution` | the query path of one statement, including retries and `INSERT` |
//! | `distributed` | plans that run on several nodes, and the server side of the query RPCs |
//! | `session` | DataFusion configuration |
//! | `plan_cache` | cached plans for single-device queries |
//! | `statement` | the syntax of statements other than queries; `FLUSH`, `CREATE TABLE` and the like |
//! | `catalog` | catalog providers and system tables |
//! | `compat` | rewrites of statements that were written for PostgreSQL or InfluxDB 3 |
//! | `batch_limits` | limits on batches in which a large value is repeated over many rows |
//! | `asof_join`, `gap_fill` | `ASOF JOIN`; `time_bucket_gapfill`, `locf` and `interpolate` |
//! | `materialized_view` | definitions of views, their plans, and their use for queries on tables |
//! | `optimizer` | time-ordered limits, last values, summaries, and aggregates and sorts by device |
//! | `scan` | table provider, pruning, the shard scan operator and `latest()` |
//! | `cancellation` | cancellation checks in operators and rules that do not yield |
//! | `workarounds` | fixes for cases in which DataFusion deviates from SQL semantics |
//! | `functions` | the available SQL functions and their limits |
//! | `limits` | size and complexity limits, checked before planning |
//! | `sql` | dialect, parameters, the read-only check and syntax tree helpers |
//! | `result_stream` | the result as the client receives it |
//! | `rpc` | client side and wire formats of the query RPCs |
//! | `context` | state shared by all scans of one query, and the placement of its shards |
//! | `runtime` | cancellation state, memory accounting, query registry, panics and metrics |
//! | `error` | the error type, its hints and its wire form |
//! | `options`, `names` | engine and query options; names of the catalog and the system tables |
//! | `outcome` | the result of a command: a message, a number of rows or the id of a job |
//! | `batch_writer` | the interface through which statements store rows |
//! | `system_sources` | data that other crates provide for the system tables |
//! | `expr_util`, `arrow_util` | helpers for expressions and Arrow arrays |

pub mod batch_writer;
pub mod client;
pub mod encoded_result;
pub mod engine;
pub mod error;
pub mod influxql;
pub mod result_stream;
pub mod system_sources;

mod arrow_util;
mod asof_join;
mod batch_limits;
mod boxed_future;
mod cancellation;
mod catalog;
mod compat;
mod context;
mod distributed;
mod execution;
mod expr_util;
mod formats;
mod functions;
mod gap_fill;
mod limits;
mod materialized_view;
mod names;
mod optimizer;
mod options;
mod outcome;
mod plan_cache;
mod rpc;
pub mod runtime;
mod scan;
mod session;
mod sql;
mod statement;
mod walk;
mod workarounds;

pub use context::Lag;
pub use distributed::PeerService;
pub use engine::Engine;
pub use error::Error;
pub use formats::Format;
pub use functions::time_bucket::parse_duration_nanos;
pub use options::{
    AccessMode, Consistency, DEFAULT_MAX_LAG, Dialect, Optimizations, Parameter, PartialResults,
    QueryOptions, RunOptions,
};
pub use outcome::CommandOutcome;
pub use result_stream::ResultStream;
pub use runtime::metrics::Metrics;
pub use system_sources::{IngestSampleRow, NodeRow, RejectedLineRow, SettingRow, SystemSources};

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;
