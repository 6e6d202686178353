//! Unsafe recovery of groups that have permanently lost their quorum.

pub(crate) mod metadata;
pub(crate) mod pause_detector;
pub(crate) mod shard;
