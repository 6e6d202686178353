//! Runtime state of queries: cancellation, the registry, memory accounting, panic handling and
//! metrics.

pub(crate) mod cancel;
pub mod memory;
pub mod metrics;
pub(crate) mod panic_guard;
pub(crate) mod registry;
