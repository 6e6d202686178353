//! Where queries put what does not fit into memory: bounded in bytes, by the room that writes need, and in files,
//! each of which is open until it has been read.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use datafusion::common::config::{ConfigNonZeroUsize, ConfigOptions};
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::disk_manager::{DiskManager, DiskManagerBuilder, DiskManagerMode};
use datafusion::execution::{SpillFile, TempFileFactory};
use parking_lot::Mutex;
use storage::disk::{Disk, RealDisk};

use crate::engine::QueryOptions;

/// Files that are merged at once. Without a bound each partition's merge takes all the memory that there is, and leaves none for the last one.
const MERGED_AT_ONCE: usize = 8;

/// Sorts that would have put all memory aside.
const SORTS_AT_ONCE: usize = 1_024;

/// Room on the disk that spills leave to writes, which are refused below a quarter of it.
const LEFT_FREE_BYTES: u64 = 128 << 20;

/// The disk as DataFusion may use it. Its folder is made when the first file is: a node starts on a full disk too.
pub(crate) fn disk(options: &QueryOptions) -> DiskManagerBuilder {
    on(Arc::new(RealDisk), options)
}

/// The same, where `disk` says how much room there is.
fn on(disk: Arc<dyn Disk>, options: &QueryOptions) -> DiskManagerBuilder {
    let (dir, max_bytes, max_files) = (options.spill_dir.clone(), options.spill_bytes, options.spill_files);
    let files = Files { disk, dir, folder: Mutex::default(), max_bytes, max_files };
    DiskManagerBuilder::default().with_mode(DiskManagerMode::Custom(Arc::new(files))).with_max_spill_merge_fan_in(MERGED_AT_ONCE)
}

/// How the steps of a plan spill, on a node whose queries have so much memory.
pub(crate) fn configure(options: &mut ConfigOptions, memory_bytes: usize) {
    // Each partition of each sort puts this aside before its first row: with 10 MB and 32 cores, four sorts of a few rows had no room in a gigabyte.
    let aside = &mut options.execution.sort_spill_reservation_bytes;
    *aside = (*aside).min(memory_bytes / SORTS_AT_ONCE / options.execution.target_partitions.max(1));
    // A repartition spills each batch into a file of its own. Where two inputs keep a file open each, it waits at the end of the one for a batch that
    // is in the other, for ever (apache/datafusion#24883).
    options.execution.max_spill_file_size_bytes = ConfigNonZeroUsize::try_new(1).expect("1 is not 0");
}

/// The files of all queries. A log that cannot open one for want of a number cannot go on.
struct Files {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    folder: Mutex<Option<Folder>>,
    max_bytes: u64,
    max_files: usize,
}

struct Folder {
    files: Arc<DiskManager>,
    /// Files that could not be made: DataFusion counts them as open for ever.
    failed: usize,
}

impl Files {
    fn create(&self, description: &str) -> Result<Arc<dyn SpillFile>> {
        let mut kept = self.folder.lock();
        // Somebody may have removed it to make room.
        let folder = match kept.take().filter(|folder| folder.files.temp_dir_paths().iter().all(|path| path.exists())) {
            Some(folder) => kept.insert(folder),
            None => {
                let files = DiskManagerBuilder::default().with_mode(DiskManagerMode::Directories(vec![self.dir.clone()])).build()?;
                kept.insert(Folder { files: Arc::new(files), failed: 0 })
            }
        };
        let open = folder.files.spilling_progress();
        if open.active_files_count - folder.failed >= self.max_files {
            let most = self.max_files;
            let why = format!("queries have spilled into {most} files, as many as may be open: ask for less, or raise query_memory_bytes");
            return Err(DataFusionError::ResourcesExhausted(why));
        }
        let room = self.disk.free_bytes(&self.dir).unwrap_or(u64::MAX).saturating_sub(LEFT_FREE_BYTES);
        folder.files.set_max_temp_directory_size(self.max_bytes.min(open.current_bytes.saturating_add(room)))?;
        folder.files.create_tmp_file(description).inspect_err(|_| folder.failed += 1)
    }
}

impl TempFileFactory for Files {
    fn create_temp_file(&self, description: &str) -> Result<Arc<dyn SpillFile>> {
        self.create(description).map_err(|error| match error {
            DataFusionError::IoError(e) if matches!(e.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                DataFusionError::ResourcesExhausted(format!(
                    "the disk of {} is full, so nothing can be put aside there",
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
    use storage::disk::FaultyDisk;

    use super::*;
    use crate::error::Error;

    #[test]
    fn one_file_too_many_is_over_the_bound_until_another_has_gone() {
        let dir = tempfile::tempdir().unwrap();
        let options = QueryOptions { spill_files: 2, ..QueryOptions::new(dir.path().to_owned(), Arc::new(|| Timestamp(0))) };
        let disk = Arc::new(disk(&options).build().unwrap());
        let [first, _second] = ["first", "second"].map(|name| disk.create_tmp_file(name).unwrap());
        assert!(matches!(disk.create_tmp_file("third").map_err(Error::from), Err(Error::OverMemory { .. })));
        drop(first);
        assert!(disk.create_tmp_file("third").is_ok());
    }

    #[test]
    fn what_is_put_aside_leaves_writes_their_room() {
        let dir = tempfile::tempdir().unwrap();
        let nearly_full = FaultyDisk::new(1);
        nearly_full.set_capacity(LEFT_FREE_BYTES + 100);
        let options = QueryOptions::new(dir.path().to_owned(), Arc::new(|| Timestamp(0)));
        let disk = Arc::new(on(Arc::new(nearly_full), &options).build().unwrap());
        let file = disk.create_tmp_file("a sort").unwrap();
        let mut writer = file.open_writer().unwrap();
        writer.write_all(&[0; 100]).unwrap();
        let refused = DataFusionError::from(writer.write_all(&[0]).unwrap_err());
        assert!(matches!(Error::from(refused), Error::OverMemory { .. }));
        let taken_by_others = std::fs::write("/dev/full", [0]).unwrap_err();
        assert!(matches!(Error::from(DataFusionError::from(taken_by_others)), Error::OverMemory { .. }));
    }

    #[test]
    fn a_folder_that_is_not_there_or_was_removed_is_made() {
        let dir = tempfile::tempdir().unwrap();
        let options = QueryOptions::new(dir.path().join("spill"), Arc::new(|| Timestamp(0)));
        let disk = Arc::new(disk(&options).build().unwrap());
        disk.create_tmp_file("first").unwrap();
        std::fs::remove_dir_all(&options.spill_dir).unwrap();
        disk.create_tmp_file("second").unwrap();
    }
}
