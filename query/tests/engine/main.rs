//! Integration tests of the query crate: a single node through the engine and the HTTP API, and
//! clusters, which must return the same results as a single node.

mod http_api;
mod limits;
mod node;
mod nodes;
mod plans;
mod randomized;
mod rejections;
mod sql;
mod test_cluster;
mod workloads;
