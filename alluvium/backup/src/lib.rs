//! The client side of backup and restore: a repository of backups in a directory or an S3 bucket.
//! `alluvium backup` and `alluvium restore` are its command line. [`export`] writes tables to the
//! same kinds of store.
//!
//! [`cluster::backup`] provides the snapshots. This crate copies them with the credentials of the
//! calling process. It prints nothing, and reports its progress as [`Event`]s.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `create` | [`Backup`]: copies a snapshot of the cluster to the repository |
//! | `inspect` | [`list`] and [`verify`] |
//! | `prune` | [`Prune`]: deletes old backups |
//! | `restore` | [`restore()`]: downloads a backup into a new data directory |
//! | `restore_database` | [`restore_database()`]: copies one database of a backup into a running cluster |
//! | `tier` | copies the tiered files of a restore into an object store |
//! | `export` | keeps a copy of tables as Parquet files for other tools |
//! | `lock` | keeps pruning from deleting the files of a running backup |
//! | `repository` | [`Repository`]: the objects at a backup URL |
//! | `progress` | [`Event`] and [`FileTotals`] |
//! | `error` | [`Error`] |

mod create;
mod error;
pub mod export;
mod inspect;
mod lock;
mod progress;
mod prune;
mod repository;
mod restore;
mod restore_database;
mod tier;

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

pub use self::create::Backup;
pub use self::error::Error;
pub use self::inspect::{BackupSummary, Listing, Verification, list, verify};
pub use self::progress::{Event, FileTotals};
pub use self::prune::{Prune, PruneSummary};
pub use self::repository::Repository;
pub use self::restore::{RestoreOptions, RestoreOutcome, restore};
pub use self::restore_database::{
    DatabaseRestoreOptions, DatabaseRestoreOutcome, restore_database,
};

/// Number of files that are transferred concurrently.
const CONCURRENT_FILES: usize = 4;

/// Creates a directory, if it is missing, that only its owner can read.
fn create_private_dir(dir: &Path) -> Result<(), Error> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|source| Error::Directory {
        operation: "create",
        path: dir.to_owned(),
        source,
    })
}
