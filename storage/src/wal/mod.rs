//! The write-ahead log of one shard or of the metadata group: a Raft log stored in recycled segment
//! files.
//!
//! A record is durable on this disk once its sync has returned; the `cluster` crate decides when to
//! acknowledge it. Record indexes are contiguous and payloads are opaque. The log can lose its
//! unsynced tail in a crash (removed on open), its tail to a new leader
//! ([`truncate`](Wal::truncate)) and its head after a flush ([`purge`](Wal::purge)), but never
//! records in the middle. Corruption is reported with its location and nothing is modified.
//!
//! ```text
//! DIR/00000000000000000007.wal   full segment     header | record | record | ...
//! DIR/00000000000000000008.wal   newest segment   header | record | mark | record | zeros
//! DIR/spare-3                    pooled segment   zeros, or purged records
//! DIR/hard_state                 Raft's vote and recovery metadata
//! ```
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`record`] | Record encoding |
//! | `segment` | Segment header, file name and synced offset |
//! | `writer` | Append, sync, mark, truncate, purge |
//! | `recovery` | Opening a log; distinguishing a torn tail from corruption |
//! | `record_scanner` | Scanning a segment's records and its tail |
//! | `prefix_crc` | Checksums of overlapping byte ranges |
//! | `index`, `reader` | Record offsets; concurrent reads |
//! | `segment_pool` | Preallocated and recycled segments |
//! | `wipe` | Removing old records from the disk, for erasures |
//! | `inspect` | Read-only inspection |
//! | `hard_state` | The two-slot hard state file |
//! | `syncer` | The sync threads shared by all logs on a disk |
//! | `metrics` | Prometheus metrics |

mod hard_state;
mod index;
mod inspect;
mod metrics;
mod prefix_crc;
mod reader;
pub mod record;
mod record_scanner;
mod recovery;
mod segment;
mod segment_pool;
mod syncer;
mod wipe;
mod writer;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use model::{LogIndex, Term};

use crate::Result;
use crate::fs::FileSystem;

use recovery::RecoveredWal;
use syncer::SyncRequest;
use writer::WalInner;

pub use hard_state::MAX_HARD_STATE_BYTES;
pub use inspect::{SegmentReport, WalReport, inspect};
pub use metrics::WalMetrics;
pub use reader::WalReader;
pub use segment::FORMAT;
pub use syncer::{SyncCallback, Syncer};

/// Unsynced bytes from which the kernel may throttle an append until the disk catches up.
const LARGE_BACKLOG_BYTES: u64 = 16 << 20;

/// A record to append.
#[derive(Clone, Copy, Debug)]
pub struct NewRecord<'a> {
    /// A caller-defined record type in `1..=127`.
    pub kind: u8,
    /// The Raft term in which it was proposed.
    pub term: Term,
    /// Its log index, which must follow that of the previous record.
    pub index: LogIndex,
    /// The payload.
    pub payload: &'a [u8],
}

/// A record read from the WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The caller-defined record type.
    pub kind: u8,
    /// The Raft term in which it was proposed.
    pub term: Term,
    /// Its log index.
    pub index: LogIndex,
    /// The payload.
    pub payload: Bytes,
}

/// Proof that records up to `last` were appended. They may not be durable yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendReceipt {
    pub(crate) last: LogIndex,
}

/// Proof that records up to `last` are durable on this disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncReceipt {
    pub(crate) last: LogIndex,
}

/// Configuration of a WAL.
#[derive(Clone, Debug)]
pub struct WalOptions {
    /// The file system.
    pub fs: Arc<dyn FileSystem>,
    /// The sync threads shared by all WALs on this disk.
    pub syncer: Syncer,
    /// The WAL directory.
    pub dir: PathBuf,
    /// Size of the first and smallest segment in bytes. Later segments are about as large as the log
    /// grows between purges, up to `max_segment_bytes`.
    pub first_segment_bytes: u64,
    /// Maximum segment size in bytes.
    pub max_segment_bytes: u64,
}

/// A write-ahead log. A single owner appends, truncates and purges; [`reader`](Wal::reader)s can
/// read concurrently.
#[derive(Debug)]
pub struct Wal {
    log: Arc<WalInner>,
}

/// The state of a WAL when it was opened.
#[derive(Clone, Debug, Default)]
pub struct RecoveryInfo {
    /// Term and index of the oldest record, if any.
    pub first: Option<(Term, LogIndex)>,
    /// Term and index of the newest record, if any.
    pub last: Option<(Term, LogIndex)>,
    /// The blob last saved by [`Wal::save_hard_state`].
    pub hard_state: Option<Bytes>,
    /// Bytes of a torn tail that were truncated.
    pub torn_bytes: u64,
}

impl Wal {
    /// Opens or creates the WAL and truncates a torn tail. All recovered records are durable on
    /// return.
    ///
    /// # Errors
    ///
    /// [`Error::Corrupt`](crate::Error::Corrupt) if durable records are corrupt or missing.
    pub fn open(options: WalOptions) -> Result<(Wal, RecoveryInfo)> {
        let RecoveredWal { log, info } = recovery::recover(options)?;
        let mut wal = Wal { log };
        // The recovered records are synced. Mark them, so that losing them later is detected as
        // corruption.
        wal.write_mark()?;
        Ok((wal, info))
    }

    /// Appends all of `records` or none, without syncing.
    ///
    /// # Errors
    ///
    /// [`Error::DiskFull`](crate::Error::DiskFull) leaves the log unchanged, and the same append
    /// succeeds once space is available.
    ///
    /// # Panics
    /// If a record does not follow the last one, or is larger than [`record::MAX_PAYLOAD_BYTES`].
    pub fn append(&mut self, records: &[NewRecord<'_>]) -> Result<AppendReceipt> {
        self.log.append(records)
    }

    /// Returns whether appending `records` may block because too much data is unsynced.
    pub fn append_may_block(&self, records: &[NewRecord<'_>]) -> bool {
        let bytes: usize = records
            .iter()
            .map(|new| record::size(new.payload.len()))
            .sum();
        self.log.tail.lock().unsynced_bytes() + bytes as u64 >= LARGE_BACKLOG_BYTES
    }

    /// Syncs the records up to `upto` on a sync thread, then calls `done` on that thread. The
    /// callback must not block.
    ///
    /// After a failed sync, all later appends and syncs of this WAL fail, and the process must
    /// exit.
    pub fn sync_async(&self, upto: AppendReceipt, done: SyncCallback) {
        self.log.syncer.request_sync(SyncRequest {
            log: self.log.clone(),
            upto: upto.last,
            done,
        });
    }

    /// Makes all appended records durable before returning. Use this to order other writes after
    /// them.
    pub fn sync(&self) -> std::result::Result<(), Arc<crate::Error>> {
        self.log.sync()
    }

    /// Durably saves a small blob (Raft's vote). Blocks for two syncs. An empty blob is equivalent
    /// to none.
    ///
    /// # Panics
    /// If the blob is larger than [`MAX_HARD_STATE_BYTES`].
    pub fn save_hard_state(&mut self, blob: &[u8]) -> Result<()> {
        let mut hard_state = self.log.hard_state.lock();
        // Check after acquiring the lock: the sync thread may have held it for a save that failed.
        self.log.ensure_running()?;
        let saved = hard_state.save(|saved| {
            saved.blob = blob.to_vec();
            saved.durable_end = self.log.durable_end.load(Ordering::Acquire);
        });
        saved.map_err(|e| self.log.stop(e))
    }

    /// Durably removes the record at `from` and all later ones, to be replaced by a new leader's
    /// entries.
    pub fn truncate(&mut self, from: LogIndex) -> Result<()> {
        self.log.truncate(from)
    }

    /// Releases the records before `upto`. Only entire segments are recycled, and the newest is
    /// kept. If `upto` is beyond the next index, as after installing a snapshot, the log is emptied
    /// and may continue at any index.
    pub fn purge(&mut self, upto: LogIndex) -> Result<()> {
        self.log.purge(upto)
    }

    /// Appends a mark to a fully synced log and saves the durable end in the hard state. Recovery
    /// then treats a corrupt last record or a missing last segment as corruption, not as a torn
    /// tail. Call this on clean shutdown; the sync threads also append a mark to a log that
    /// has become idle.
    pub fn write_mark(&mut self) -> Result<()> {
        self.log
            .write_mark()
            .map_err(|e| self.log.stopped_error(&e))?;
        self.log.save_durable_end()
    }

    /// Returns a handle for reserving space concurrently with the owner.
    pub fn space(&self) -> WalSpace {
        WalSpace {
            log: self.log.clone(),
        }
    }

    /// Returns a handle for reading concurrently with the owner.
    pub fn reader(&self) -> WalReader {
        WalReader {
            log: self.log.clone(),
        }
    }
}

/// Waits for any running sync or background job of this WAL, so that the directory can be reopened.
impl Drop for Wal {
    fn drop(&mut self) {
        self.log.close();
    }
}

impl AppendReceipt {
    /// Returns the index of the last appended record.
    pub fn last(self) -> LogIndex {
        self.last
    }
}

impl SyncReceipt {
    /// Returns the index of the last synced record.
    pub fn last(self) -> LogIndex {
        self.last
    }
}

/// A handle for reserving space in a WAL. Cheap to clone.
///
/// For callers that cannot reject a write once it reaches the append, and so must reserve space
/// first.
#[derive(Clone, Debug)]
pub struct WalSpace {
    log: Arc<WalInner>,
}

impl WalSpace {
    /// Ensures that records totalling `bytes`, each measured with [`record::size`], can be appended
    /// without allocating disk space. Concurrent appends consume the same space. Blocks to create a
    /// segment unless [`is_available`](WalSpace::is_available) is already true.
    ///
    /// # Errors
    ///
    /// [`Error::DiskFull`](crate::Error::DiskFull) if the space cannot be allocated.
    pub fn reserve(&self, bytes: u64) -> Result<()> {
        self.log.reserve(bytes)
    }

    /// Returns whether `bytes` are already reserved. Performs no I/O, and returns `false` if the
    /// state cannot be checked immediately.
    pub fn is_available(&self, bytes: u64) -> bool {
        self.log.has_space_nonblocking(bytes)
    }

    /// Deletes the pooled segments that only a busy log needs. Call this when nothing has been
    /// appended for a long time. Blocks.
    pub fn trim_idle(&self) {
        self.log.requested_bytes.store(0, Ordering::Relaxed);
        self.trim();
    }

    /// Deletes the pooled segments that only an earlier, higher write rate needed. Keeps any
    /// reserved space. Blocks.
    pub fn trim(&self) {
        self.log.index.write().peak_bytes = 0;
        self.log.trim_pool();
    }

    /// Continues the log in a small segment if the active one is large, so that a later purge can
    /// release it. Keeps any reserved space. Blocks.
    ///
    /// # Errors
    ///
    /// [`Error::DiskFull`](crate::Error::DiskFull) leaves the log unchanged.
    pub fn leave_large_segment(&self) -> Result<()> {
        self.log.leave_large_segment()
    }

    /// Deletes pooled segments to free disk space, keeping any reserved space. Blocks.
    pub fn shrink_pool(&self) {
        self.log.shrink_pool();
    }
}
