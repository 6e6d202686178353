//! Operating system interfaces: host resources, file descriptor limits, allocator and CPU affinity.

pub(crate) mod fd_limit;
pub mod host;
pub mod sys;
