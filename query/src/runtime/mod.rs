//! The state of running queries.
//!
//! | Module | Contents |
//! |---|---|
//! | `result_stream` | the result as the client receives it |
//! | `context` | state shared by all scans of one query, and the placement of its shards |
//! | `registry` | the running and recent queries, and admission |
//! | `token_queue` | the queries of a scoped token that wait for their turn |
//! | `memory` | the memory pool and spill files |
//! | `panic_guard`, `metrics` | panic handling; metrics |

pub(crate) mod context;
pub(crate) mod memory;
pub(crate) mod metrics;
pub(crate) mod panic_guard;
pub(crate) mod registry;
pub(crate) mod result_stream;
mod token_queue;
