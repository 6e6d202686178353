//! Operations that the cluster offers to other crates.

pub(crate) mod catalog;
pub(crate) mod status;
