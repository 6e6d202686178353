//! Helpers for Arrow arrays and record batches.

pub mod compact;
pub mod group_sort;
pub(crate) mod row_format;
pub mod row_size;
