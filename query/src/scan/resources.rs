//! The resources that all scans of a node share. They are an extension of every session.

use std::sync::Arc;

use sql::runtime::accounting::MemoryAccount;
use storage::page_cache::{PageCache, PageCacheMetrics};

use crate::options::{Optimizations, PARTITION_BYTES, QueryOptions};
use crate::runtime::context::QueryContext;
use crate::runtime::memory::pool::SHARE_DIVISOR;

/// Memory for the decoder of one column of a file.
const DECODER_BYTES: usize = 256 << 10;

/// The page cache, the threads and the limits for the scans of a node.
#[derive(Debug)]
pub(crate) struct ScanResources {
    /// `None` if the cache is switched off.
    pub(crate) page_cache: Option<Arc<PageCache>>,
    /// Number of threads that one scan may keep busy, over all its shards.
    pub(crate) threads: usize,
    /// Maximum number of shards that one scan reads at a time.
    pub(crate) max_partitions: usize,
    /// Maximum number of column decoders that one scan opens in order to merge its files.
    pub(crate) max_decoders: usize,
    /// See [`QueryOptions::small_query_rows`].
    small_query_rows: u64,
}

impl Default for ScanResources {
    fn default() -> ScanResources {
        ScanResources {
            page_cache: None,
            threads: 0,
            max_partitions: usize::MAX,
            max_decoders: usize::MAX,
            small_query_rows: 0,
        }
    }
}

impl ScanResources {
    pub(crate) fn new(options: &QueryOptions, metrics: PageCacheMetrics) -> ScanResources {
        let bytes = options.page_cache_bytes;
        // Cached pages have their own limit, so they must not count towards that of a query.
        let cache = PageCache::new(bytes, metrics, |work| MemoryAccount::NONE.charge(work));
        ScanResources {
            page_cache: (bytes > 0).then(|| Arc::new(cache)),
            threads: options.threads,
            // With a single partition, DataFusion omits the operators that combine partitions.
            max_partitions: (options.scan_bytes / PARTITION_BYTES).max(options.threads.max(2)),
            max_decoders: options.scan_bytes / DECODER_BYTES,
            small_query_rows: if Optimizations::On.enables("small_queries") {
                options.small_query_rows
            } else {
                0
            },
        }
    }

    /// Returns the share of `max_decoders` that a query may use.
    pub(crate) fn max_decoders_for(&self, query_ctx: &QueryContext) -> usize {
        match query_ctx.access.scope() {
            None => self.max_decoders,
            Some(_) => self.max_decoders / SHARE_DIVISOR,
        }
    }

    /// Returns the number of tasks that a query of `rows` rows is worth, or `usize::MAX` for one
    /// task per thread. It is a power of two, so that a cached plan suits a range of sizes.
    pub(crate) fn tasks_for(&self, rows: u64) -> usize {
        match rows.checked_div(self.small_query_rows) {
            Some(0) => 1,
            Some(multiple) => {
                let tasks = ((multiple / 2).min(self.threads as u64) as usize).next_power_of_two();
                Some(tasks.max(2))
                    .filter(|tasks| *tasks < self.threads)
                    .unwrap_or(usize::MAX)
            }
            None => usize::MAX,
        }
    }
}
