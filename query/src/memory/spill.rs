//! Where queries put what does not fit into memory: bounded in bytes, and in files, each of which is open until it has been read.

use std::sync::Arc;

use datafusion::common::config::{ConfigNonZeroUsize, ConfigOptions};
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::disk_manager::{DiskManager, DiskManagerBuilder, DiskManagerMode};
use datafusion::execution::{SpillFile, TempFileFactory};

use crate::engine::QueryOptions;

/// Files that are merged at once. Without a bound each partition's merge takes all the memory that there is, and leaves none for the last one.
const MERGED_AT_ONCE: usize = 8;

/// Sorts that would have put all memory aside.
const SORTS_AT_ONCE: usize = 1_024;

/// The disk as DataFusion may use it.
pub(crate) fn disk(options: &QueryOptions) -> Result<DiskManagerBuilder> {
    let folder = DiskManagerBuilder::default()
        .with_mode(DiskManagerMode::Directories(vec![options.spill_dir.clone()]))
        .with_max_temp_directory_size(options.spill_bytes);
    let files = Files { folder: Arc::new(folder.build()?), most: options.spill_files };
    Ok(DiskManagerBuilder::default().with_mode(DiskManagerMode::Custom(Arc::new(files))).with_max_spill_merge_fan_in(MERGED_AT_ONCE))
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
    folder: Arc<DiskManager>,
    most: usize,
}

impl TempFileFactory for Files {
    fn create_temp_file(&self, description: &str) -> Result<Arc<dyn SpillFile>> {
        if self.folder.spilling_progress().active_files_count >= self.most {
            let why =
                format!("queries have spilled into {} files, as many as may be open: ask for less, or raise query_memory_bytes", self.most);
            return Err(DataFusionError::ResourcesExhausted(why));
        }
        self.folder.create_tmp_file(description)
    }
}

#[cfg(test)]
mod tests {
    use model::Timestamp;

    use super::*;
    use crate::error::Error;

    #[test]
    fn one_file_too_many_is_over_the_bound_until_another_has_gone() {
        let dir = tempfile::tempdir().unwrap();
        let options = QueryOptions { spill_files: 2, ..QueryOptions::new(dir.path().to_owned(), Arc::new(|| Timestamp(0))) };
        let disk = Arc::new(disk(&options).unwrap().build().unwrap());
        let [first, _second] = ["first", "second"].map(|name| disk.create_tmp_file(name).unwrap());
        assert!(matches!(disk.create_tmp_file("third").map_err(Error::from), Err(Error::OverMemory { .. })));
        drop(first);
        assert!(disk.create_tmp_file("third").is_ok());
    }
}
