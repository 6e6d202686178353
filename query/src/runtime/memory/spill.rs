//! Spill files for data that does not fit into memory.
//!
//! Spilling is limited by total size, by the free disk space that writes need, and by the number of
//! files, each of which stays open until it has been read.

use std::collections::{BTreeSet, HashMap};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use datafusion::common::config::{ConfigNonZeroUsize, ConfigOptions};
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::disk_manager::{DiskManager, DiskManagerBuilder, DiskManagerMode};
use datafusion::execution::{SpillFile, TempFileFactory};
use model::DatabaseId;
use parking_lot::Mutex;
use sql::limits::MAX_UNSPLITTABLE_BYTES;
use sql::runtime::accounting::MemoryAccount;
use sql::runtime::cancel::QueryCancellation;
use storage::fs::FileSystem;

use crate::options::QueryOptions;

/// Maximum number of spill files merged at once. Without a limit, each partition's merge takes all
/// available memory and leaves none for the final merge.
const MAX_MERGE_FAN_IN: usize = 8;

/// Number of concurrent sorts whose up-front reservations would fill the pool.
const MAX_CONCURRENT_SORTS: usize = 1_024;

/// Disk space that spilling leaves free for writes, which are rejected below a quarter of this.
const RESERVED_DISK_BYTES: u64 = 128 << 20;

/// Configures DataFusion's disk manager to create its files with `files`.
pub(crate) fn disk_manager(files: Arc<SpillFileFactory>) -> DiskManagerBuilder {
    DiskManagerBuilder::default()
        .with_mode(DiskManagerMode::Custom(files))
        .with_max_spill_merge_fan_in(MAX_MERGE_FAN_IN)
}

/// Sets DataFusion's spill options for a query memory budget of `memory_bytes`.
pub(crate) fn configure(options: &mut ConfigOptions, memory_bytes: usize) {
    // Each partition of each sort reserves this before its first row. With the default of 10 MB and
    // 32 cores, four tiny sorts did not fit into a gigabyte.
    let reservation = &mut options.execution.sort_spill_reservation_bytes;
    *reservation = (*reservation)
        .min(memory_bytes / MAX_CONCURRENT_SORTS / options.execution.target_partitions.max(1));
    // Make a repartition spill each batch to its own file. If two inputs each keep a file open, the
    // reader waits forever at the end of one for a batch that is in the other
    // (apache/datafusion#24883).
    options.execution.max_spill_file_size_bytes =
        ConfigNonZeroUsize::try_new(1).expect("1 is not 0");
}

/// Creates the spill files of all queries and limits their number, because the WAL cannot continue
/// without file descriptors.
pub(crate) struct SpillFileFactory {
    disk: Arc<dyn FileSystem>,
    dir: PathBuf,
    directory: Mutex<Option<SpillDirectory>>,
    max_bytes: u64,
    max_files: usize,
    /// The databases whose rows a file may have, where they are known. Some of the files are gone.
    contents: Mutex<HashMap<PathBuf, BTreeSet<DatabaseId>>>,
}

struct SpillDirectory {
    manager: Arc<DiskManager>,
    /// Number of files whose creation failed. DataFusion counts them as open forever.
    failed: usize,
}

impl SpillFileFactory {
    /// Creates a factory that measures the free space through `disk`. The directory is created with
    /// the first file, so that a node can start on a full disk.
    pub(crate) fn new(disk: Arc<dyn FileSystem>, options: &QueryOptions) -> Arc<SpillFileFactory> {
        Arc::new(SpillFileFactory {
            disk,
            dir: options.spill_dir.clone(),
            directory: Mutex::default(),
            max_bytes: options.spill_bytes,
            max_files: options.spill_files,
            contents: Mutex::default(),
        })
    }

    /// Returns whether a spill file may have rows of one of `databases`.
    pub(crate) fn has_rows_of(&self, databases: &BTreeSet<DatabaseId>) -> bool {
        has_file(&self.dir, &|path| {
            let contents = self.contents.lock();
            contents
                .get(path)
                .is_none_or(|read| !read.is_disjoint(databases))
        })
    }

    /// Records that `path` belongs to the query that the current thread works for.
    fn record_contents(&self, path: &Path) {
        let account = MemoryAccount::current();
        let Some(databases) = account
            .cancellation()
            .and_then(QueryCancellation::databases)
        else {
            return;
        };
        let mut contents = self.contents.lock();
        if contents.len() >= 2 * self.max_files {
            contents.retain(|path, _| path.exists());
        }
        contents.insert(path.to_owned(), databases);
    }

    fn create(&self, description: &str) -> Result<Arc<dyn SpillFile>> {
        let mut guard = self.directory.lock();
        // An administrator may have removed the directory to free disk space.
        let directory = match guard.take().filter(|directory| {
            directory
                .manager
                .temp_dir_paths()
                .iter()
                .all(|path| path.exists())
        }) {
            Some(directory) => guard.insert(directory),
            None => {
                let manager = DiskManagerBuilder::default()
                    .with_mode(DiskManagerMode::Directories(vec![self.dir.clone()]))
                    .build()?;
                guard.insert(SpillDirectory {
                    manager: Arc::new(manager),
                    failed: 0,
                })
            }
        };

        let progress = directory.manager.spilling_progress();
        if progress.active_files_count - directory.failed >= self.max_files {
            let limit = self.max_files;
            let message = format!(
                "too many open spill files, the limit is {limit}: narrow the query, or raise \
                 query_memory_bytes"
            );
            return Err(DataFusionError::ResourcesExhausted(message));
        }

        let free_bytes = self
            .disk
            .free_bytes(&self.dir)
            .unwrap_or(u64::MAX)
            .saturating_sub(RESERVED_DISK_BYTES);
        directory.manager.set_max_temp_directory_size(
            self.max_bytes
                .min(progress.current_bytes.saturating_add(free_bytes)),
        )?;

        let file = directory
            .manager
            .create_tmp_file(description)
            .inspect_err(|_| directory.failed += 1)?;
        if let Some(path) = file.path() {
            self.record_contents(path);
        }
        Ok(file)
    }
}

/// Returns whether a file at any depth below `dir` satisfies `predicate`.
fn has_file(dir: &Path, predicate: &dyn Fn(&Path) -> bool) -> bool {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).any(|path| {
        if path.is_file() {
            predicate(&path)
        } else {
            has_file(&path, predicate)
        }
    })
}

impl TempFileFactory for SpillFileFactory {
    fn create_temp_file(&self, description: &str) -> Result<Arc<dyn SpillFile>> {
        MemoryAccount::current().check_spill(MAX_UNSPLITTABLE_BYTES)?;
        self.create(description).map_err(|error| match error {
            DataFusionError::IoError(e)
                if matches!(e.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) =>
            {
                DataFusionError::ResourcesExhausted(format!(
                    "cannot spill: the disk of {} is full",
                    self.dir.display()
                ))
            }
            error => error,
        })
    }
}

#[cfg(test)]
mod tests {
    use model::Timestamp;
    use storage::fs::FaultInjectionFileSystem;

    use storage::fs::LocalFileSystem;

    use super::*;

    fn disk_manager_on(disk: Arc<dyn FileSystem>, options: &QueryOptions) -> DiskManagerBuilder {
        disk_manager(SpillFileFactory::new(disk, options))
    }
    use crate::error::Error;

    #[test]
    fn file_limit_applies_until_a_file_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let options = QueryOptions {
            spill_files: 2,
            ..QueryOptions::new(dir.path().to_owned(), Arc::new(|| Timestamp(0)))
        };
        let manager = Arc::new(
            disk_manager_on(Arc::new(LocalFileSystem), &options)
                .build()
                .unwrap(),
        );
        let [first, _second] =
            ["first", "second"].map(|name| manager.create_tmp_file(name).unwrap());
        assert!(matches!(
            manager.create_tmp_file("third").map_err(Error::from),
            Err(Error::MemoryLimitExceeded { .. })
        ));
        drop(first);
        assert!(manager.create_tmp_file("third").is_ok());
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
    fn spilling_leaves_disk_space_for_writes() {
        let dir = tempfile::tempdir().unwrap();
        let nearly_full = FaultInjectionFileSystem::new(1);
        nearly_full.set_capacity(RESERVED_DISK_BYTES + 100);
        let options = QueryOptions::new(dir.path().to_owned(), Arc::new(|| Timestamp(0)));
        let manager = Arc::new(
            disk_manager_on(Arc::new(nearly_full), &options)
                .build()
                .unwrap(),
        );
        let file = manager.create_tmp_file("a sort").unwrap();
        let mut writer = file.open_writer().unwrap();
        writer.write_all(&[0; 100]).unwrap();
        let write_error = DataFusionError::from(writer.write_all(&[0]).unwrap_err());
        assert!(matches!(
            Error::from(write_error),
            Error::MemoryLimitExceeded { .. }
        ));
        let disk_full = std::fs::write("/dev/full", [0]).unwrap_err();
        assert!(matches!(
            Error::from(DataFusionError::from(disk_full)),
            Error::MemoryLimitExceeded { .. }
        ));
    }

    #[test]
    fn missing_spill_directory_is_created() {
        let dir = tempfile::tempdir().unwrap();
        let options = QueryOptions::new(dir.path().join("spill"), Arc::new(|| Timestamp(0)));
        let manager = Arc::new(
            disk_manager_on(Arc::new(LocalFileSystem), &options)
                .build()
                .unwrap(),
        );
        manager.create_tmp_file("first").unwrap();
        std::fs::remove_dir_all(&options.spill_dir).unwrap();
        manager.create_tmp_file("second").unwrap();
    }
}
