//! The progress of an operation on a repository.

use cluster::backup::BackupFile;

use crate::error::Error;

/// An occurrence during a backup, a restore, an inspection or an export.
#[derive(Debug)]
pub enum Event {
    /// The backup is waiting for another process to finish pruning.
    WaitingForPrune,
    /// The cluster has begun to flush all shards for a snapshot.
    SnapshotStarted,
    /// The transfer of files with this total size in bytes has begun.
    TransferStarted(u64),
    /// This many further bytes have been transferred.
    Transferred(u64),
    /// The snapshot or the transfer has finished. A failed one ends without this event.
    StageFinished,
    /// A snapshot or a transfer has failed, and the backup repeats the shards that it affects.
    Retrying(Error),
    /// An export has begun to check or write the parts of a table.
    TableStarted {
        /// The name of the table.
        table: String,
        /// Number of parts.
        parts: u64,
    },
    /// This many further bytes of those parts have been received.
    PartReceived(u64),
    /// One of those parts is done.
    PartFinished,
    /// A request of an export or a restore has failed with this message, and is repeated.
    RequestFailed(String),
    /// The index of a backup is missing or corrupt.
    UnreadableIndex(Error),
    /// A data file is missing or corrupt.
    DamagedFile {
        /// The error, which names the object.
        error: Error,
        /// Ids of the backups that contain the file.
        backups: Vec<String>,
    },
}

/// The number and total size of data files.
#[derive(Clone, Copy, Debug)]
pub struct FileTotals {
    /// Number of files.
    pub count: usize,
    /// Total size in bytes.
    pub bytes: u64,
}

impl FileTotals {
    pub(crate) fn of<'a>(files: impl ExactSizeIterator<Item = &'a BackupFile>) -> FileTotals {
        FileTotals {
            count: files.len(),
            bytes: files.map(|file| file.bytes).sum(),
        }
    }
}
