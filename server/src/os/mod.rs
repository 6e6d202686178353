//! Operating system interfaces: host resources, file descriptor limits and the allocator.

pub(crate) mod fd_limit;
pub mod host;
pub mod sys;
