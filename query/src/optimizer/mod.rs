//! Optimizer rules for time-series queries.

pub(crate) mod last_value;
pub(crate) mod run_aggregate;
pub(crate) mod summary;
pub(crate) mod time_ordered_limit;
