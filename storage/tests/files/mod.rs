//! Integration tests for Parquet files: writing, reading (also with a stock reader), corruption,
//! I/O faults and compaction. Results are compared with a `BTreeMap` of rows.

mod compaction;
mod corruption;
mod faults;
pub(crate) mod page_cache;
mod reading;
mod support;
mod tiling;
