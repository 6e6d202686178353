//! Table scans: the table provider, pruning and the shard scan operator.

pub(crate) mod codec;
pub(crate) mod exec;
pub(crate) mod inputs;
pub(crate) mod latest;
mod limiter;
mod local;
pub(crate) mod plan_util;
pub(crate) mod pruning;
pub(crate) mod pushdown;
pub(crate) mod resources;
pub(crate) mod series_filter;
mod shared_streams;
pub(crate) mod slots;
pub(crate) mod table_provider;
pub(crate) mod template;
pub(crate) mod time_filter;
pub(crate) mod time_function;
