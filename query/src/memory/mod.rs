//! What queries may hold.
//!
//! | file | answers |
//! |---|---|
//! | `pool` | who gets how much of `query_memory_bytes`, of those who ask |
//! | `spill` | where they put what does not fit |
//! | [`heap`] | what they really hold, by the allocator's count |

pub mod heap;
pub(crate) mod pool;
pub(crate) mod spill;
