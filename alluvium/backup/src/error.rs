//! Errors of the operations on a repository.

use std::io;
use std::path::PathBuf;

use cluster::ARCHIVE_REMEDY;
use model::ShardId;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Error of a backup, a restore or another operation on a [`Repository`](crate::Repository).
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An operation on the object store failed.
    #[error("could not {operation} {url}: {reason}")]
    Store {
        /// The operation, such as `write`.
        operation: &'static str,
        /// URL of the object or the repository.
        url: String,
        /// The cause. It is text, so that a broken pipe in a request cannot be mistaken for a
        /// closed standard output.
        reason: String,
    },
    /// An object of a backup does not exist.
    #[error("missing object {url}")]
    MissingObject {
        /// URL of the object.
        url: String,
    },
    /// An object of a backup has the wrong content.
    #[error("corrupt object {url}: {reason}")]
    CorruptObject {
        /// URL of the object.
        url: String,
        /// Description of the problem.
        reason: String,
    },
    /// An object cannot be read until its owner restores it.
    #[error("archived object {url}: {ARCHIVE_REMEDY}")]
    ArchivedObject {
        /// URL of the object.
        url: String,
    },
    /// A new backup would depend on archived files of earlier ones.
    #[error(
        "archived object {url}: the backup could not be restored, because {archived} of its \
         {files} files cannot be read; {ARCHIVE_REMEDY}, or back up to a new URL without that rule"
    )]
    ArchivedFiles {
        /// URL of the first archived object.
        url: String,
        /// Number of archived files.
        archived: usize,
        /// Number of files in the backup.
        files: usize,
    },
    /// The repository has no complete backup.
    #[error("no complete backup found in {url}: check the URL")]
    NoBackups {
        /// URL of the repository.
        url: String,
    },
    /// The repository has no backup with the requested id.
    #[error("backup {id} not found: list the backups with 'alluvium backup --to {url} --list'")]
    BackupNotFound {
        /// The requested id.
        id: String,
        /// URL of the repository.
        url: String,
    },
    /// A listing lacks an object that was just written, so locks cannot work.
    #[error("{url} does not list new objects at once: use a strongly consistent store")]
    InconsistentListing {
        /// URL of the repository.
        url: String,
    },
    /// Files of a running backup were deleted, for example after its lock had expired.
    #[error("files were deleted from {url} during the backup: run it again")]
    FilesDeleted {
        /// URL of the repository.
        url: String,
    },
    /// A data file could not be copied from the cluster to the repository.
    #[error(
        "could not copy the file with checksum {checksum:016x} of shard {shard} (see system.files)"
    )]
    CopyFile {
        /// Checksum of the file.
        checksum: u64,
        /// A shard that has the file.
        shard: ShardId,
        /// The cause.
        source: Box<Error>,
    },
    /// A backup has retried for a long time without progress.
    #[error("the backup made no progress for {seconds} s")]
    NoProgress {
        /// The time without progress.
        seconds: u64,
        /// The latest failure.
        source: Box<Error>,
    },
    /// A later backup, which may know erasures that a restore must apply, is unreadable.
    #[error(
        "could not read the erasures of the later backup {id} ({reason}): repair or remove its \
         index, or pass --without-later-erasures to restore devices that were erased since"
    )]
    LaterBackup {
        /// Id of that backup.
        id: String,
        /// The error, which names the object.
        reason: String,
    },
    /// The local files of a backup do not fit on the disk.
    #[error(
        "not enough disk space: the restore needs {needed} more bytes in {}, and {free} are free; \
         use a larger disk{}",
        dir.display(),
        suggest_object_store(*tiered)
    )]
    DiskTooSmall {
        /// The new data directory.
        dir: PathBuf,
        /// Size in bytes of the files that remain to be downloaded.
        needed: u64,
        /// Free space in bytes.
        free: u64,
        /// Size in bytes of the files that an object store could hold instead.
        tiered: u64,
    },
    /// A data file could not be downloaded from the repository.
    #[error("could not restore backup {id} to {}", dir.display())]
    Download {
        /// Id of the backup.
        id: String,
        /// The new data directory.
        dir: PathBuf,
        /// The cause.
        source: Box<Error>,
    },
    /// The restore of one database has failed after it had begun.
    #[error(
        "could not restore database '{name}' (to continue, run the command again with --backup {id})"
    )]
    DatabaseRestore {
        /// Id of the backup.
        id: String,
        /// The name of the new database.
        name: String,
        /// The cause.
        source: Box<Error>,
    },
    /// The server lacks the endpoints for the restore of one database.
    #[error(
        "{url} cannot restore single databases: check that --url names a node of release 0.4 or later"
    )]
    CannotRestoreDatabases {
        /// URL of the server.
        url: String,
    },
    /// A table that was selected for an export does not exist.
    #[error(
        "table '{table}' not found in database '{database}': check --db and --table; for a view, \
         use 'alluvium sql --format parquet'"
    )]
    TableNotFound {
        /// The name of the table.
        table: String,
        /// The name of the database.
        database: String,
    },
    /// The target of an export has the files of another source, or was written with other options.
    #[error("the export in {url} {reason}, or export to another URL")]
    TargetMismatch {
        /// URL of the target.
        url: String,
        /// The difference and its remedy.
        reason: String,
    },
    /// One table cannot be exported. The others are not affected.
    #[error("table '{table}' was not exported: {reason}")]
    TableRefused {
        /// The name of the table.
        table: String,
        /// The obstacle and its remedy.
        reason: String,
    },
    /// Days would lose more rows than `--max-shrink` allows.
    #[error(
        "table '{table}' has lost rows whose only copy may be the export, so these days are left as \
         they are, apart from erased rows: {days}. To let them shrink, pass --max-shrink with the \
         percentage that a day may lose, up to 100"
    )]
    DaysHeld {
        /// The name of the table.
        table: String,
        /// The days, each with its numbers of rows.
        days: String,
    },
    /// The objects of one table could not be read or written. The others are not affected.
    #[error("could not update the export of table '{table}'")]
    TableFailed {
        /// The name of the table.
        table: String,
        /// The cause.
        source: Box<Error>,
    },
    /// The content of an exported file keeps it from being changed.
    #[error("{url} ({reason})")]
    UnusableFile {
        /// URL of the file.
        url: String,
        /// Description of the problem.
        reason: String,
    },
    /// The files of an expiring day cannot take its late rows.
    #[error(
        "table '{table}' may have late rows that these files cannot take; restore them from a copy, \
         or move them elsewhere to export the rest of their day: {files}"
    )]
    LateRowsNotMerged {
        /// The name of the table.
        table: String,
        /// The files, each with the reason.
        files: String,
    },
    /// The rows of erased devices could not be removed from exported files.
    #[error(
        "files of table '{table}' may still have rows of erased devices; repair them, remove those \
         rows, or move the files elsewhere: {files}"
    )]
    ErasedRowsRemain {
        /// The name of the table.
        table: String,
        /// The files, each with the reason.
        files: String,
    },
    /// Exported files are older than an erasure whose devices the cluster no longer knows.
    #[error(
        "files of table '{table}' may still have rows of devices that were erased longer ago than \
         erasure_memory; erase those devices again, and then pass --accept-forgotten-erasures once: \
         {urls}"
    )]
    ForgottenErasure {
        /// The name of the table.
        table: String,
        /// The URLs of the files.
        urls: String,
    },
    /// Files of days that have begun to expire have lost their end.
    #[error(
        "table '{table}' has truncated files that cannot be written again, because their days have \
         begun to expire: restore them from a copy, or move them elsewhere: {urls}"
    )]
    TruncatedFiles {
        /// The name of the table.
        table: String,
        /// The URLs of the files.
        urls: String,
    },
    /// The name, columns or retention of a table have changed since its export was planned, or it has
    /// lost rows since they were counted.
    #[error("the table has changed during the export")]
    TableChanged,
    /// A later run has taken over the export of a table.
    #[error("another export to {url} has taken over table '{table}': run one export at a time")]
    ExportSuperseded {
        /// The name of the table.
        table: String,
        /// URL of the target.
        url: String,
    },
    /// The rows of an exported file could not be read.
    #[error("could not export {url} (the next run continues here)")]
    ExportPart {
        /// URL of the file.
        url: String,
        /// The cause.
        source: Box<Error>,
    },
    /// An operation on a local directory failed.
    #[error("could not {operation} {}", path.display())]
    Directory {
        /// The operation, such as `create`.
        operation: &'static str,
        /// Path of the directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The server stopped responding.
    #[error("timed out waiting for the server")]
    Timeout,
    /// A file from the server does not match the snapshot's index.
    #[error("checksum mismatch")]
    ChecksumMismatch,
    /// A request to the server failed.
    #[error("{0}")]
    Client(#[from] client::Error),
    /// A local file could not be written.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// A snapshot's index could not be decoded, or the data directory could not be created.
    #[error(transparent)]
    Cluster(#[from] cluster::Error),
    /// The task that completes a restore panicked.
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

fn suggest_object_store(tiered_bytes: u64) -> String {
    match tiered_bytes {
        0 => String::new(),
        bytes => {
            format!(", or pass --object-store URL to keep {bytes} bytes of tiered files off it")
        }
    }
}

impl Error {
    /// Returns whether a backup may succeed with a new snapshot. The object store's client has
    /// already retried its own errors.
    pub(crate) fn is_retryable(&self) -> bool {
        match self {
            Error::CopyFile { source, .. } => source.is_retryable(),
            Error::Client(client::Error::Rejected(response)) => response.status.is_server_error(),
            Error::Client(_)
            | Error::Timeout
            | Error::ChecksumMismatch
            | Error::Cluster(cluster::Error::Unavailable(_)) => true,
            _ => false,
        }
    }
}
