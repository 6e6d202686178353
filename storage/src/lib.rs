//! The storage engine: the WAL, memtables and Parquet files of one shard.
//!
//! This crate knows nothing about other nodes, authorization or SQL. It persists and applies log
//! entries, and scans a table by columns, time range and tag values.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`shard`] | Shard lifecycle: open, apply, seal, flush, compact, read |
//! | [`log_entry`] | Log entries and their encoding |
//! | [`wal`] | Write-ahead log: append, sync, recover, purge |
//! | [`fs`] | File system abstraction |
//! | `memtable` | Applied points that have not been flushed |
//! | `last_cache` | The latest flushed row of each series |
//! | [`flush`] | Writing memtables to files |
//! | [`sst`] | Reading and writing Parquet files |
//! | `sparse` | Columns of wide tables without their nulls |
//! | [`page_cache`] | Decoded pages of files, for queries |
//! | [`tier`] | Files in an object store, and their local cache |
//! | [`manifest`], [`file_meta`] | The set of live files; the description of one |
//! | `manifest_log` | The manifest file: a checkpoint and the changes since |
//! | [`overlap`] | The record of which sources may share rows |
//! | `shared_rows`, `row_set` | The versions of repeated rows, and which of them a scan reads |
//! | [`compaction`] | Merging files into fewer files |
//! | [`tombstone`] | Deletes and updates, which reads apply until compaction has rewritten their rows |
//! | `assignments` | The times at which the rows of an attribute table got their customers |
//! | [`materialized`] | The stored state of materialized views |
//! | [`replication`] | The rows that each replication to another cluster has yet to send |
//! | [`snapshot`] | The state at the flushed index, for replica catch-up |
//! | [`scan`], [`merge`] | Consistent, sorted and merged reads of memtables and files |
//! | `nonblocking` | Reads on a thread that must not block |
//! | `scan_request` | Scan parameters and output schemas |
//! | [`hash_range`] | A shard's range of routing hashes, and splits |
//! | `codec` | Checksummed frames and binary decoding |
//! | `series_keys` | Series keys from tag columns |
//! | `point_batches` | Scanned rows in the form in which they are written |
//! | [`schema_fence`] | Rejection of requests that predate an `ALTER TABLE` |
//! | [`idempotency`] | Deduplication of retried writes |
//! | [`memory`] | Memory limits that the shards of a node share |
//! | `parallel` | The threads of one flush or compaction |
//! | [`thread_priority`] | Scheduling priority of threads |
//! | [`error`] | The error type |

mod assignments;
mod codec;
pub mod compaction;
pub mod error;
mod field_masks;
pub mod file_meta;
pub mod flush;
pub mod fs;
pub mod hash_range;
pub mod idempotency;
mod last_cache;
pub mod log_entry;
pub mod manifest;
mod manifest_log;
pub mod materialized;
pub mod memory;
mod memtable;
pub mod merge;
mod nonblocking;
pub mod overlap;
pub mod page_cache;
mod parallel;
#[cfg(feature = "planted-bugs")]
pub mod planted_bugs;
mod point_batches;
pub mod replication;
mod row_set;
pub mod scan;
mod scan_request;
pub mod schema_fence;
mod series_keys;
pub mod shard;
mod shared_rows;
pub mod snapshot;
mod sparse;
pub mod sst;
pub mod thread_priority;
pub mod tier;
mod time_set;
pub mod tombstone;
pub mod wal;

pub use codec::hex;
pub use error::Error;
pub use hash_range::{HashRange, Split};
pub use log_entry::{ApplyOutcome, Entry, ShardWrite};
pub use manifest::SplitChild;
pub use memory::ShardMemory;
pub use nonblocking::{until_blocked, without_blocking};
pub use point_batches::to_point_batch;
pub use scan::since::WritePosition;
pub use scan::{FieldFilter, ReadView, RunColumns, ScanColumn, ScanRequest, Statistic, TagFilter};
pub use shard::{
    CatchUpResult, FileReceiver, FileSender, LocalSize, LostFile, Scrubber, Shard, ShardOptions,
    ShardStats,
};
pub use snapshot::Snapshot;
pub use sst::is_catching_decode_panics;
pub use tombstone::{Condition, Delete, DeletePredicate, DeleteScope, FieldUpdate};

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;
