//! SQL query engine: DataFusion on top of the shards' read views.
//!
//! This crate knows nothing about client protocols, ingestion or Raft. The SQL dialect itself is in
//! the crate [`sql`]. [`Engine::run`] passes a statement to `driver`, which admits it, runs it as
//! a command or plans it as a query, and streams the result.
//!
//! The modules are layered: each imports only modules that are listed below it.
//!
//! | Module | Contents |
//! |---|---|
//! | [`alerts`] | the evaluation of alerts, and their history |
//! | [`client_session`] | sessions and prepared statements for the PostgreSQL and Flight protocols |
//! | [`output`] | results as JSON, CSV, Arrow, Parquet, line protocol or a table |
//! | `engine` | entry point: owns the query runtime and wires the parts together |
//! | `driver` | the admission, the attempts and the retries of one statement |
//! | `commands` | statements other than queries: `INSERT`, `DELETE`, `CREATE TABLE` and the like |
//! | `execution` | plans and starts one query |
//! | `distributed` | plans that run on several nodes, and the server side of the query RPCs |
//! | `planning` | DataFusion's configuration, the optimizer rules and the plan cache |
//! | `catalog` | tables, materialized views, system tables, and the catalogs of other systems |
//! | `scan` | table provider, pruning, the shard scan operator and `latest()` |
//! | `window` | the operator for window functions |
//! | `rpc` | client side and wire formats of the query RPCs |
//! | `runtime` | the context, result stream and memory of a running query; the registry |
//! | [`error`] | the error type, its hints and its wire form |
//! | [`options`] | engine and query options, and the interfaces that the server provides |
//! | `names` | names of the catalog and the system tables |

pub mod alerts;
pub mod client_session;
pub mod error;
pub mod options;
pub mod output;

mod catalog;
mod commands;
mod distributed;
mod driver;
mod engine;
mod execution;
mod names;
mod planning;
mod rpc;
mod runtime;
mod scan;
mod window;

pub use commands::syntax::renamed_views::rename_database_in_views;
pub use distributed::PeerService;
pub use engine::Engine;
pub use error::Error;
pub use execution::outcome::{ChangeReport, CommandOutcome};
pub use options::system_sources::{
    IngestSampleRow, NodeRow, RejectedLineRow, SettingRow, SystemSources,
};
pub use options::{
    AccessMode, BATCH_ROWS, Consistency, DEFAULT_MAX_LAG, Dialect, Optimizations, PARTITION_BYTES,
    Parameter, PartialResults, QueryOptions, RunOptions,
};
pub use output::formats::{Encoder, Format};
pub use planning::device_view::DeviceView;
pub use planning::view_expression::VIEW_EVALUATOR;
pub use runtime::context::Lag;
pub use runtime::metrics::Metrics;
pub use runtime::result_stream::{QuerySummary, RESULT_CHANNEL_CAPACITY, ResultStream};
pub use sql::runtime::accounting;
pub use sql::session_zone::{self, TimeZone};
pub use sql::syntax::column_names;

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;
