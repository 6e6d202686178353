//! Computations on Arrow arrays that `storage` and `sql` share.
//!
//! | Module | Contents |
//! |---|---|
//! | [`batch_size`] | Size estimates for record batches, and compaction of their strings |
//! | [`calendar`] | Boundaries of time buckets, including months and local time |

pub mod batch_size;
pub mod calendar;
