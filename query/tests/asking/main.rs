//! Integration tests of the query crate: a single node through the engine and the HTTP API, and
//! clusters, which must return the same results as a single node.

mod at_random;
mod bounds;
mod doors;
mod field;
mod fleet;
mod node;
mod nodes;
mod plans;
mod refusals;
mod sql;
