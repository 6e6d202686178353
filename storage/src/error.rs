//! Storage errors. Each names the file, shard or log index involved.

use std::io;
use std::path::PathBuf;

use model::{ErrorKind, ShardId};
use thiserror::Error;

/// The reason for the loss of an object that cannot be read until its owner restores it.
pub const ARCHIVED: &str = "the object is archived";
/// The way to make an archived object readable.
pub const ARCHIVE_REMEDY: &str = "remove the lifecycle rule that moves objects to Glacier or to the \
     archive tier, and bring the archived ones back (S3: restore each, and copy it onto itself; \
     Azure: rehydrate it)";

/// A storage error. [`kind`](Error::kind) classifies it for the caller.
#[derive(Debug, Error)]
pub enum Error {
    /// A file system operation failed.
    #[error("could not {operation} {}: {source}", path.display())]
    Io {
        /// The operation as a verb: `open`, `read`, `rename`.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The disk is full. Nothing was corrupted, and the same request succeeds once space is
    /// available.
    #[error("disk full while writing {}: free some space (or inodes: df -i); writes resume \
         automatically", path.display())]
    DiskFull {
        /// The file that could not be written.
        path: PathBuf,
    },
    /// A sync of the WAL or the hard state failed. The contents on disk are unknown, so the process
    /// must exit.
    #[error("could not sync {}: {source}; the replica is stopping, restart it to recover from disk", path.display())]
    SyncFailed {
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// Stored data is corrupt.
    #[error("corruption in {} at byte {offset}: {reason}; the file is not served, restore it from a \
         replica or a backup", path.display())]
    Corrupt {
        /// The corrupt file.
        path: PathBuf,
        /// Byte offset of the corruption.
        offset: u64,
        /// The check that failed.
        reason: String,
    },
    /// A file is corrupt and is being replaced with an intact copy.
    #[error("corruption in {} at byte {offset}: {reason}; the file is being replaced with an intact \
         copy, retry shortly", path.display())]
    Repairing {
        /// The corrupt file.
        path: PathBuf,
        /// Byte offset of the corruption.
        offset: u64,
        /// The check that failed.
        reason: String,
    },
    /// A request to the object store failed, or this node has none. Local data is unaffected.
    #[error(
        "object store unavailable: could not {operation} {object}: {reason}; retry once the store \
         is reachable"
    )]
    ObjectStore {
        /// The operation as a verb.
        operation: &'static str,
        /// The object's URL.
        object: String,
        /// The store's error message.
        reason: String,
    },
    /// An object is missing, corrupt or archived in a store that is reachable. No replica has
    /// another copy.
    #[error(
        "lost object {object}: {reason}; {}",
        advise_on_loss(reason, condition)
    )]
    ObjectLost {
        /// The object's URL.
        object: String,
        /// The check that failed.
        reason: String,
        /// The [SQL condition](crate::file_meta::FileMeta::time_condition) for its rows.
        condition: String,
    },
    /// A file has a format version that this binary does not support.
    #[error("unsupported format in {}: found version {found}, this binary supports up to \
         {supported}; upgrade alluvium", path.display())]
    NewerFormat {
        /// The file.
        path: PathBuf,
        /// The file's format version.
        found: u32,
        /// The newest format version that this binary reads.
        supported: u32,
    },
    /// A file has a format version that is no longer supported.
    #[error(
        "unsupported format in {}: found version {found}, this binary requires {supported} and \
         cannot migrate it; export the data with the version of alluvium that wrote it, and start \
         this one with an empty --data-dir",
        path.display()
    )]
    OlderFormat {
        /// The file.
        path: PathBuf,
        /// The file's format version.
        found: u32,
        /// The format version that this binary reads.
        supported: u32,
    },
    /// Another process has locked the data directory.
    #[error("{} is in use by another process: stop it, or choose another --data-dir", path.display())]
    InUse {
        /// The data directory.
        path: PathBuf,
    },
    /// A log entry cannot be decoded, because of a bug or an incompatible peer.
    #[error("could not decode log entry {index}: {source}")]
    InvalidEntry {
        /// The entry's log index.
        index: u64,
        /// The decoding error.
        source: model::DecodeError,
    },
    /// The Arrow or Parquet library returned an error.
    #[error("could not {operation} {}: {message}", path.display())]
    Parquet {
        /// The operation as a verb.
        operation: &'static str,
        /// The file.
        path: PathBuf,
        /// The library's error message.
        message: String,
    },
    /// The query was planned with an older schema than some of the rows it would read, and must be
    /// planned again.
    #[error("stale schema: table '{table}' {}, but the request used schema version {planned}; retry \
         the request", describe_schema(*newest))]
    StaleSchema {
        /// The table.
        table: std::sync::Arc<str>,
        /// The schema version that the query was planned with.
        planned: u32,
        /// The highest schema version of any stored row, or `None` if the table was dropped.
        newest: Option<u32>,
    },
    /// This replica is missing files that its manifest references.
    #[error(
        "shard {shard} is {edits} manifest edits behind: it cannot flush or compact until it has \
         fetched the missing files"
    )]
    Behind {
        /// The shard.
        shard: ShardId,
        /// Number of edits that have not taken effect locally.
        edits: u64,
    },
    /// A split of the shard is in progress.
    #[error("shard {shard} is being split and cannot be compacted: retry shortly")]
    Splitting {
        /// The shard.
        shard: ShardId,
    },
    /// A snapshot references files that have not been received.
    #[error(
        "shard {shard} is missing {files} files of a snapshot, starting with {first}: fetch them \
         first"
    )]
    MissingFiles {
        /// The shard.
        shard: ShardId,
        /// Number of missing files.
        files: usize,
        /// Path of the first missing file, relative to the shard directory.
        first: String,
    },
    /// The requested file is not, or no longer, part of the shard.
    #[error("file {path} not found in shard {shard}: request the current file list")]
    NoSuchFile {
        /// The shard.
        shard: ShardId,
        /// The path, relative to the shard directory.
        path: String,
    },
    /// A received file or snapshot failed validation. Nothing was changed.
    #[error("rejected {resource}: {reason}")]
    ValidationFailed {
        /// The file or snapshot that was received.
        resource: String,
        /// The check that failed.
        reason: String,
    },
    /// The operation was aborted because the replica was removed, the node is shutting down, or the
    /// caller cancelled it.
    #[error("{resource} was closed")]
    Closed {
        /// The WAL or scan.
        resource: String,
    },
    /// A read within [`without_blocking`](crate::without_blocking) needs I/O or a long computation.
    /// The read is then repeated or continued on another thread, so no client receives this error.
    #[error("the read would block: repeat it on a blocking thread")]
    WouldBlock,
    /// A [predicate](crate::scan::RowPredicate) of a scan failed.
    #[error(transparent)]
    Predicate(Box<dyn std::error::Error + Send + Sync>),
    /// The shard or WAL has stopped because of an earlier error.
    #[error("{resource} has stopped: {reason}")]
    Stopped {
        /// The shard or WAL.
        resource: String,
        /// The original error.
        reason: String,
    },
}

/// Describes a table's current schema for [`Error::StaleSchema`].
fn describe_schema(newest: Option<u32>) -> String {
    newest.map_or_else(
        || "was dropped".to_owned(),
        |version| format!("now has schema version {version}"),
    )
}

/// Returns the remedy for [`Error::ObjectLost`].
fn advise_on_loss(reason: &str, condition: &str) -> String {
    if reason == ARCHIVED {
        return ARCHIVE_REMEDY.to_owned();
    }
    format!(
        "restore it from a backup, or accept the loss by deleting the rows of its table WHERE \
         {condition} ('alluvium cluster status' prints the DELETE statement)"
    )
}

/// Returns whether the process or the system is out of file descriptors, or of memory for one.
fn is_fd_exhaustion(error: &io::Error) -> bool {
    use rustix::io::Errno;
    matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM)
    )
}

impl Error {
    /// Classifies the error as retryable or internal.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::DiskFull { .. }
            | Error::Repairing { .. }
            | Error::ObjectStore { .. }
            | Error::StaleSchema { .. }
            | Error::Behind { .. }
            | Error::Splitting { .. }
            | Error::MissingFiles { .. }
            | Error::NoSuchFile { .. }
            | Error::ValidationFailed { .. } => ErrorKind::Unavailable,
            // Descriptor exhaustion is transient and does not indicate a disk fault.
            Error::Io { source, .. } if is_fd_exhaustion(source) => ErrorKind::Unavailable,
            _ => ErrorKind::Internal,
        }
    }

    /// Wraps an `io::Error`; a full disk becomes [`Error::DiskFull`].
    pub fn io(operation: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Error {
        let path = path.into();
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Error::DiskFull { path },
            _ => Error::Io {
                operation,
                path,
                source,
            },
        }
    }
}
