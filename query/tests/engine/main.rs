//! Integration tests of the query crate: a single node, and clusters, which must return the same
//! results as a single node. The HTTP tests of `server` share `node` and `test_cluster`.

mod grouping;
mod limits;
mod node;
mod nodes;
mod overlap;
mod plans;
mod randomized;
mod rejections;
mod scans;
mod sql;
mod test_cluster;
mod workloads;
