//! The configuration of DataFusion's planner, and the rules and caches that alluvium adds to it.
//!
//! | Module | Contents |
//! |---|---|
//! | `session` | DataFusion's options, functions and planners |
//! | `rules` | all passes over a plan, in the order in which they run |
//! | `plain_view` | plans the queries of plain views |
//! | `view_expression` | resolves and evaluates the expressions of materialized views |
//! | `plan_cache` | cached plans with slots for their constants |
//! | `select_all` | plans `SELECT * FROM table` without its select list |
//! | `wide_plans` | optimizes a plan that returns many fields with only a few of them |
//! | `plan_paths` | paths to the scans of a logical plan |
//! | `local_operators` | a walk over the operators that run on this node |
//! | `integer_tags` | the numeric order of tags that are declared as integers |
//! | `batch_limits` | limits on batches in which a large value is repeated over many rows |
//! | `neighbor_scan` | the scan of the values next to a time range |
//! | `optimizer` | time-ordered limits, last values, series filters, summaries, and aggregates, windows and sorts by device |

pub(crate) mod batch_limits;
pub(crate) mod device_view;
pub(crate) mod integer_tags;
mod local_operators;
mod neighbor_scan;
pub(crate) mod optimizer;
mod plain_view;
pub(crate) mod plan_cache;
pub(crate) mod plan_paths;
pub(crate) mod rules;
pub(crate) mod select_all;
pub(crate) mod session;
pub(crate) mod view_expression;
pub(crate) mod wide_plans;
