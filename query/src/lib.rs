//! SQL query engine: DataFusion on top of the shards' read views.
//!
//! This crate knows nothing about ingestion or Raft, and it is the only one that depends on
//! DataFusion. [`Engine::run`] admits a statement. `execution` then checks the limits, runs it as a
//! command or plans it as a query, and streams the result.
//!
//! | Module | Contents |
//! |---|---|
//! | `engine` | entry point, runtime, and limits on memory, disk, time and concurrency |
//! | `execution` | the query path of one statement, including retries |
//! | `result_stream` | the result as the client receives it |
//! | `distributed`, `rpc` | execution across nodes |
//! | `sql` | dialect, parameters and the read-only check |
//! | `limits` | size and complexity limits, checked before planning |
//! | `statement` | `FLUSH`, `CREATE DATABASE` and other administrative statements |
//! | `session`, `catalog` | DataFusion configuration, catalog providers and system tables |
//! | `context` | state shared by all scans of one query |
//! | `scan` | table provider, pruning, the shard scan operator and `latest()` |
//! | `optimizer` | time-ordered limits, last-value aggregates and run aggregates |
//! | `plan_cache` | cached plans for single-device queries |
//! | `functions` | the available SQL functions and their limits |
//! | `workarounds` | fixes for cases in which DataFusion deviates from SQL semantics |
//! | `batch_limits` | limits on batches in which a large value is repeated over many rows |
//! | `cancellation` | deadlines and cancellation, including operators that do not yield |
//! | `runtime` | memory pool and accounting, query registry, panic detection and metrics |
//! | `system_sources` | data that other crates provide for the system tables |
//! | `formats` | JSON, CSV, Arrow, Parquet and table encoders |
//! | `expr_util`, `arrow_util` | helpers for expressions and Arrow arrays |
//! | `error` | the error type and its hints |

pub mod engine;
pub mod error;
pub mod http;
pub mod result_stream;
pub mod system_sources;

mod arrow_util;
mod batch_limits;
mod cancellation;
mod catalog;
mod context;
mod distributed;
mod execution;
mod expr_util;
mod formats;
mod functions;
mod limits;
mod names;
mod optimizer;
mod options;
mod plan_cache;
mod rpc;
pub mod runtime;
mod scan;
mod session;
mod sql;
mod statement;
mod workarounds;

pub use context::Lag;
pub use distributed::PeerService;
pub use engine::Engine;
pub use error::Error;
pub use formats::Format;
pub use options::{
    AccessMode, Consistency, DEFAULT_MAX_LAG, Optimizations, Parameter, PartialResults,
    QueryOptions, RunOptions,
};
pub use result_stream::ResultStream;
pub use runtime::metrics::Metrics;
pub use system_sources::{NodeRow, RejectedLineRow, SettingRow, SystemSources};

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;
