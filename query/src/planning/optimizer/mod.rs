//! Optimizer rules for time-series queries.

pub(crate) mod attribute_join;
pub(crate) mod device_groups;
pub(crate) mod device_order;
pub(crate) mod last_value;
pub(crate) mod local_groups;
pub(crate) mod local_plan;
pub(crate) mod lost_sorts;
mod read_ahead;
pub(crate) mod run_aggregate;
mod run_join;
mod scan_filters;
pub(crate) mod scan_partitions;
pub(crate) mod series_filter;
pub(crate) mod sized_repartition;
mod split_calls;
mod substitute;
pub(crate) mod summary;
pub(crate) mod time_ordered_limit;
mod time_sort;
pub(crate) mod two_levels;
pub(crate) mod windows;
