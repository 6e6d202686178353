//! Fixtures that the tests and benchmarks of several crates share: nodes that run inside the test's
//! process, and the SQL scripts.

mod node;
pub mod script;
mod test_cluster;
mod writer;

pub use node::{NodeConfig, TestNode};
pub use script::with_stale_values;
pub use test_cluster::TestCluster;
