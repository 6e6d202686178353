//! The SQL dialect of alluvium: its syntax, functions and operators, and the workarounds for
//! DataFusion. This crate knows nothing about shards or nodes.
//!
//! The modules are layered: each imports only modules that are listed below it.
//!
//! | Module | Contents |
//! |---|---|
//! | [`pipeline`] | the checks and rewrites of a syntax tree, in order |
//! | [`operator_planner`] | the physical operators of this crate's logical nodes |
//! | [`conformance`] | PostgreSQL's values for expressions that DataFusion reads differently |
//! | [`bucket_steps`] | division of the steps of `increase` and its relatives between time buckets |
//! | [`asof_join`], [`gap_fill`] | `ASOF JOIN`; `time_bucket_gapfill`, `locf` and `interpolate` |
//! | [`window`] | the evaluation of window functions over sorted rows |
//! | [`cancellation`] | cancellation checks in operators and rules that do not yield |
//! | [`workarounds`] | fixes for cases in which DataFusion deviates from SQL semantics |
//! | [`session_zone`] | PostgreSQL's timestamp types and the time zone of a session |
//! | [`functions`] | the available SQL functions and their limits |
//! | [`runs`] | the trait through which an aggregate takes whole runs of rows |
//! | [`limits`] | size and complexity limits of a statement, checked before planning |
//! | [`syntax`] | dialect, parameters, the read-only check and syntax tree helpers |
//! | [`runtime`] | the cancellation state and the memory account of a running query |
//! | [`expr_util`], [`indexed_schema`], [`arrays`] | helpers for expressions, wide schemas and Arrow arrays |
//! | [`walk`], [`boxed_future`] | forms of traversals and futures that compile quickly |

pub mod arrays;
pub mod asof_join;
pub mod boxed_future;
pub mod bucket_steps;
pub mod cancellation;
pub mod conformance;
pub mod expr_util;
pub mod functions;
pub mod gap_fill;
pub mod indexed_schema;
pub mod limits;
pub mod operator_planner;
pub mod pipeline;
pub mod runs;
pub mod runtime;
pub mod session_zone;
pub mod syntax;
pub mod walk;
pub mod window;
pub mod workarounds;

mod error;

pub use error::{Error, QueryTimeout, SqlPosition};

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;
