//! The page cache saves reads, holds only verified pages, and forgets files that are removed.

use std::path::Path;
use std::sync::Arc;

use storage::file_meta::FileMeta;
use storage::fs::FaultInjectionFileSystem;
use storage::page_cache::{PageCache, PageCacheMetrics};
use storage::sst::{EncodingProfile, ParquetFiles};
use storage::{Error, Result, ScanRequest};

use crate::files::support::*;

/// Returns `request` with a new, large cache, and the metrics of that cache.
pub(crate) fn with_cache(request: ScanRequest) -> (ScanRequest, PageCacheMetrics) {
    let metrics = PageCacheMetrics::default();
    let cache = PageCache::new(1 << 30, metrics.clone(), |work| work());
    let request = ScanRequest {
        page_cache: Some(Arc::new(cache)),
        ..request
    };
    (request, metrics)
}

/// Reads the rows of `request`, which must have all columns.
pub(crate) fn scan(files: &ParquetFiles, meta: &FileMeta, request: &ScanRequest) -> Result<Model> {
    let batches = files.open(meta)?.scan(request)?;
    Ok(rows_of(&batches.collect::<Result<Vec<_>>>()?))
}

#[test]
fn second_scan_reads_nothing_and_removal_frees_the_pages() {
    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let rows = random_rows(5, 400, today());
    let meta = write(&files, &rows, Some(TODAY), EncodingProfile::Fast).unwrap();
    let (request, metrics) = with_cache(full_scan());
    assert_eq!(scan(&files, &meta, &request).unwrap(), rows);
    let before = disk.io_count();
    assert_eq!(scan(&files, &meta, &request).unwrap(), rows);
    // Each of the eight columns has one page.
    assert_eq!((metrics.hits.get(), disk.io_count() - before), (8, 0));
    assert!(metrics.used_bytes() > 0);
    files.remove([meta.path.as_str()]);
    assert_eq!(metrics.used_bytes(), 0);
}

#[test]
fn corrupt_page_is_not_cached() {
    let disk = FaultInjectionFileSystem::new(1);
    let files = files_on(&disk);
    let rows = random_rows(5, 400, today());
    let meta = write(&files, &rows, Some(TODAY), EncodingProfile::Fast).unwrap();
    let (request, _) = with_cache(full_scan());
    // The first page holds the times.
    let flip_bit = || disk.flip_bit(&Path::new(DIR).join(&meta.path), 100, 5);
    flip_bit();
    for _ in 0..2 {
        let result = scan(&files, &meta, &request);
        assert!(matches!(result, Err(Error::Corrupt { .. })), "{result:?}");
    }
    flip_bit();
    assert_eq!(scan(&files, &meta, &request).unwrap(), rows);
}
