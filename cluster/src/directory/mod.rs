//! A node's data directory, and the disk under it. What a shard keeps there is `storage`'s.
//!
//! | file | answers |
//! |---|---|
//! | `identity` | whose is it? |
//! | `state_file` | small files that are read and written whole |
//! | `check` | what does that of a stopped node lack? |
//! | `room`, `watchdog` | is there room for more log? does the disk hang? |
//! | `blocking` | work that waits for the disk, apart from heartbeats |

pub(crate) mod blocking;
pub(crate) mod check;
pub(crate) mod identity;
pub(crate) mod room;
pub(crate) mod state_file;
pub(crate) mod watchdog;
