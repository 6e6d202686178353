//! Memory management for queries.
//!
//! | Module | Contents |
//! |---|---|
//! | `pool` | divides `query_memory_bytes` among the operators that reserve memory |
//! | `results` | reserves the rows that wait for a client |
//! | `spill` | disk space for data that does not fit into memory |
//!
//! [`sql::runtime::accounting`] has the actual usage, as counted by the allocator.

pub(crate) mod pool;
pub(crate) mod results;
pub(crate) mod spill;
