//! The resources that all scans of a node share. They are an extension of every session.

use std::sync::Arc;

use sql::runtime::accounting::MemoryAccount;
use storage::page_cache::{PageCache, PageCacheMetrics};

use crate::options::QueryOptions;

/// The page cache and the threads of a node.
#[derive(Debug, Default)]
pub(crate) struct ScanResources {
    /// `None` if the cache is switched off.
    pub(crate) page_cache: Option<Arc<PageCache>>,
    /// Number of threads that one scan may keep busy, over all its shards.
    pub(crate) threads: usize,
}

impl ScanResources {
    pub(crate) fn new(options: &QueryOptions, metrics: PageCacheMetrics) -> ScanResources {
        let bytes = options.page_cache_bytes;
        // Cached pages have their own limit, so they must not count towards that of a query.
        let cache = PageCache::new(bytes, metrics, |work| MemoryAccount::NONE.charge(work));
        ScanResources {
            page_cache: (bytes > 0).then(|| Arc::new(cache)),
            threads: options.threads,
        }
    }
}
