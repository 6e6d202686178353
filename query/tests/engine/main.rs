//! Integration tests of the query crate: a single node, and clusters, which must return the same
//! results as a single node.

mod group_keys;
mod grouping;
mod keywords;
mod limits;
mod nodes;
mod overlap;
mod panels;
mod plans;
mod present;
mod randomized;
mod rejections;
mod scan_filters;
mod scans;
mod sql;
mod time_sort;
mod wide_tables;
mod workloads;
