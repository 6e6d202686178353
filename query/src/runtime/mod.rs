//! Runtime state of queries: the registry, memory accounting, panic handling and metrics.

pub mod memory;
pub mod metrics;
pub(crate) mod panic_guard;
pub(crate) mod registry;
