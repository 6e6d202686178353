//! Counts the rows of a shard's files that are in its hash range.
//!
//! After a split both halves share every file, and each hides the other's rows until compaction
//! removes them. To report accurate sizes, rows are counted on demand from the tags, once per file
//! and range. The counts are not in the manifest, because all replicas must compute the same
//! manifest at the split without reading files while writes wait.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use model::{Catalog, TableSchema};

use super::{Shard, full_scan_request};
use crate::Result;
use crate::file_meta::FileMeta;
use crate::hash_range::HashRange;
use crate::scan::{ScanRequest, filter_by_hash_range};
use crate::scan_request::layout;

/// By file path: the most recently requested range, and the file's row count in that range.
pub(super) type RowCountCache = BTreeMap<String, (HashRange, u64)>;

impl Shard {
    /// Returns the live files like [`files`](Shard::files), but with row counts restricted to
    /// `range` and sizes scaled accordingly.
    ///
    /// The first call after a split blocks on disk I/O, and fails if `cancelled` is set meanwhile.
    /// A file that is unreadable, or has a newer schema than the catalog, is reported with all its
    /// rows.
    pub fn files_in_range(
        &self,
        range: HashRange,
        catalog: &Catalog,
        cancelled: &Arc<AtomicBool>,
    ) -> Result<Vec<FileMeta>> {
        // Concurrent callers need the same counts, so let them wait.
        let mut counts = self.row_counts.lock();
        // The view pins the files while they are counted.
        let view = self.capture_files(&self.state.lock());
        let mut files: Vec<FileMeta> = view
            .files
            .values()
            .flatten()
            .map(|file| (**file).clone())
            .collect();
        files.sort_by(|a, b| a.path.cmp(&b.path));

        for file in files
            .iter_mut()
            .filter(|file| range.is_narrower_than(file.range_version))
        {
            // An older schema may not have all of the file's tags.
            let table = catalog
                .table(file.table)
                .filter(|(_, table)| table.version >= file.schema_version);
            let Some((_, table)) = table else { continue };

            let rows = match counts.get(&file.path) {
                Some((cached_range, rows)) if *cached_range == range => *rows,
                _ => match self.count_rows_in_range(file, range, table, cancelled) {
                    Ok(rows) => rows,
                    Err(error) if cancelled.load(Ordering::Relaxed) => return Err(error),
                    Err(error) => {
                        tracing::warn!(
                            shard = %self.options.shard,
                            path = file.path,
                            %error,
                            "failed to count rows of file"
                        );
                        continue;
                    }
                },
            };

            counts.insert(file.path.clone(), (range, rows));
            file.bytes =
                (u128::from(file.bytes) * u128::from(rows) / u128::from(file.rows.max(1))) as u64;
            file.rows = rows;
        }

        counts.retain(|path, _| files.binary_search_by(|file| file.path.cmp(path)).is_ok());
        Ok(files)
    }

    fn count_rows_in_range(
        &self,
        file: &FileMeta,
        range: HashRange,
        table: &Arc<TableSchema>,
        cancelled: &Arc<AtomicBool>,
    ) -> Result<u64> {
        let tags = ScanRequest {
            projection: layout(table, []),
            cancelled: cancelled.clone(),
            ..full_scan_request(table)
        };
        let mut rows = 0;
        for batch in filter_by_hash_range(range, table, self.parquet.scan(file, &tags)?) {
            rows += batch?.num_rows() as u64;
        }
        Ok(rows)
    }
}
