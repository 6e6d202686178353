//! Fixtures that the tests and benchmarks of `query` and `server` share: nodes with a query engine
//! that run inside the test's process.

mod node;
mod test_cluster;

pub use node::{NodeConfig, TestNode, with_stale_values};
pub use test_cluster::TestCluster;
