//! The memory limits that the shards of a node share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Maximum number of columns of a table or a scan that is not [wide](is_wide).
const MAX_NARROW_COLUMNS: usize = 64;
/// Memory for the footer, pages and batches of one input file of a compaction, per column.
const INPUT_COLUMN_BYTES: usize = 32 << 10;
/// The bounds of that memory for all columns together. Batches and row groups have limits in bytes.
const MIN_INPUT_FILE_BYTES: usize = 4 << 20;
const MAX_INPUT_FILE_BYTES: usize = 16 << 20;
/// A compaction may use this much for its inputs however little memory there is.
const MIN_INPUT_BYTES: usize = 32 << 20;
/// With fewer inputs, compactions would not keep up with flushes.
const MIN_INPUT_FILES: usize = 4;
/// Number of series of a table that a node caches per core. Every flush rebuilds the last-value
/// cache, which with more series would cost as much as writing the memtable.
const CACHED_SERIES_PER_CORE: usize = 128 << 10;

/// Returns whether there are so many `columns` that a page or an encoder for each takes much more
/// memory than a batch of rows.
pub fn is_wide(columns: usize) -> bool {
    columns > MAX_NARROW_COLUMNS
}

/// A node-wide number of bytes that is divided equally among its users. Clones refer to the same
/// budget.
#[derive(Clone, Debug)]
pub struct SharedBudget {
    bytes: usize,
    shares: Arc<AtomicUsize>,
}

impl SharedBudget {
    /// Creates a budget of `bytes`.
    pub fn new(bytes: usize) -> SharedBudget {
        SharedBudget {
            bytes,
            shares: Arc::default(),
        }
    }

    /// Returns the size of the whole budget in bytes.
    pub fn total_bytes(&self) -> usize {
        self.bytes
    }

    /// Allocates another share. The other shares shrink until it is dropped.
    pub fn allocate_share(&self) -> BudgetShare {
        self.shares.fetch_add(1, Relaxed);
        BudgetShare(self.clone())
    }
}

/// One user's part of a [`SharedBudget`].
#[derive(Debug)]
pub struct BudgetShare(SharedBudget);

impl BudgetShare {
    /// Returns the current size of the share in bytes.
    pub fn bytes(&self) -> usize {
        self.0.bytes / self.0.shares.load(Relaxed)
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.0.shares.fetch_sub(1, Relaxed);
    }
}

/// The memory limits of the shards of a node, other than that of their memtables.
#[derive(Clone, Debug)]
pub struct ShardMemory {
    /// The budget of the last-value caches.
    pub last_cache: SharedBudget,
    /// Working memory in bytes of the flushes and compactions. Most jobs need a fraction of it, so
    /// each may use all, and the caller limits their number.
    pub maintenance_bytes: usize,
    /// Number of cores of the node, which limits the series in its last-value caches, and the threads
    /// of a flush or compaction.
    pub cores: usize,
}

impl ShardMemory {
    /// Returns limits that restrict only the last-value caches.
    pub fn with_last_cache(bytes: usize) -> ShardMemory {
        ShardMemory {
            last_cache: SharedBudget::new(bytes),
            maintenance_bytes: usize::MAX,
            cores: 1,
        }
    }

    /// Returns the number of series above which a shard does not cache the last values of a table.
    /// The shards divide the node's limit, but each has at least that of one core.
    pub(crate) fn max_cached_series(&self) -> usize {
        let shards = self.last_cache.shares.load(Relaxed).max(1);
        CACHED_SERIES_PER_CORE * self.cores.max(shards) / shards
    }

    /// Returns the number of threads of one flush or compaction. A node has at least two shards by
    /// default, and beyond eight threads the merge is the limit.
    pub(crate) fn job_threads(&self) -> usize {
        (self.cores / 2).clamp(1, 8)
    }

    /// Returns the number of files that a compaction of a narrow table has the memory to merge.
    pub(crate) fn max_input_files(&self) -> usize {
        self.maintenance_bytes.max(MIN_INPUT_BYTES) / MIN_INPUT_FILE_BYTES
    }

    /// Returns that number for a table of `columns` columns, if its inputs need more memory.
    pub(crate) fn max_wide_input_files(&self, columns: usize) -> Option<usize> {
        let file_bytes = (columns * INPUT_COLUMN_BYTES).min(MAX_INPUT_FILE_BYTES);
        (file_bytes > MIN_INPUT_FILE_BYTES).then(|| {
            (self.maintenance_bytes.max(MIN_INPUT_BYTES) / file_bytes).max(MIN_INPUT_FILES)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fewer_shards_cache_more_series_each() {
        let memory = ShardMemory {
            cores: 64,
            ..ShardMemory::with_last_cache(0)
        };
        let mut shares = Vec::new();
        for (shards, series) in [(16, 512 << 10), (64, 128 << 10), (256, 128 << 10)] {
            shares.resize_with(shards, || memory.last_cache.allocate_share());
            assert_eq!(memory.max_cached_series(), series);
        }
    }

    #[test]
    fn shares_add_up_to_the_budget() {
        let budget = SharedBudget::new(120);
        let first = budget.allocate_share();
        let others = [budget.allocate_share(), budget.clone().allocate_share()];
        assert_eq!(first.bytes(), 40);
        drop(others);
        assert_eq!(first.bytes(), 120);
    }
}
