//! Helpers for Arrow arrays and record batches.

pub(crate) mod compact;
pub(crate) mod row_size;
pub(crate) mod sort_keys;
