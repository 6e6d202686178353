//! Deletion vectors: the positions of the deleted rows of a file, as in Iceberg and Delta Lake.
//!
//! Evaluating tombstones needs the time and all tags, which most scans would not otherwise read.
//! The first scan after a delete therefore computes the positions, and later scans skip them while
//! decoding. A vector is never persisted. It stays in the file cache with the file's footer.

use std::ops::Range;
use std::sync::Arc;

use model::LogIndex;
use parquet::file::metadata::ParquetMetaData;

use super::{FILE_CACHE, FilePart, ParquetFile, ParquetFiles, pruning};
use crate::Result;
use crate::manifest::FileMeta;
use crate::scan_request::{ScanRequest, layout};
use crate::series_keys::KeyColumns;
use crate::tombstone::TombstoneFilter;

/// Rows per batch while a vector is computed.
const BATCH_ROWS: usize = 8 * 1024;

/// The rows of one file that a set of tombstones hides.
#[derive(Debug, Default)]
pub(crate) struct DeletionVector {
    /// See [`TombstoneFilter::indexes`].
    tombstones: Vec<LogIndex>,
    /// Sorted, disjoint ranges of row numbers, in stored order.
    rows: Vec<Range<usize>>,
}

impl DeletionVector {
    /// Removes the deleted rows from `ranges`, which are sorted ranges of the rows of `group`.
    pub(super) fn exclude_from(
        &self,
        ranges: Vec<Range<usize>>,
        metadata: &ParquetMetaData,
        group: usize,
    ) -> Vec<Range<usize>> {
        if self.rows.is_empty() {
            return ranges;
        }
        let rows_in = |group: usize| metadata.row_group(group).num_rows() as usize;
        let first: usize = (0..group).map(rows_in).sum();
        let end = first + rows_in(group);
        let deleted = self.rows[self.rows.partition_point(|rows| rows.end <= first)..]
            .iter()
            .take_while(|rows| rows.start < end);
        let mut kept = Vec::new();
        let mut next = 0;
        for rows in deleted {
            kept.push(next..rows.start.saturating_sub(first));
            next = rows.end.min(end) - first;
        }
        kept.push(next..end - first);
        pruning::intersect(&ranges, &kept)
    }
}

impl ParquetFiles {
    /// Returns the rows of `file` that `filter` hides. Unless they are cached, this reads the time
    /// and tags of all rows, with the schema and the cancellation flag of `request`.
    pub(super) fn deletion_vector(
        &self,
        meta: &FileMeta,
        file: &Arc<ParquetFile>,
        filter: &TombstoneFilter,
        request: &ScanRequest,
    ) -> Result<Arc<DeletionVector>> {
        if filter.is_empty() {
            return Ok(Arc::default());
        }

        let tombstones = filter.indexes();
        // Concurrent scans need the same vector, so let them wait.
        let mut cached = file.deletion_vector.lock();
        if cached.tombstones == tombstones {
            return Ok(Arc::clone(&cached));
        }

        let all_keys = ScanRequest {
            projection: layout(&request.table, []),
            cancelled: request.cancelled.clone(),
            ..ScanRequest::full_table(&request.table, BATCH_ROWS)
        };
        let tags = KeyColumns::for_table(&request.table);
        let mut rows = Vec::<Range<usize>>::new();
        let mut offset = 0;
        for batch in file.scan_part(&all_keys, FilePart::STORED, Arc::default())? {
            let batch = batch?;
            for deleted in filter.deleted_rows(&batch, tags) {
                match rows.last_mut() {
                    Some(last) if last.end == offset + deleted.start => {
                        last.end = offset + deleted.end;
                    }
                    _ => rows.push(offset + deleted.start..offset + deleted.end),
                }
            }
            offset += batch.num_rows();
        }

        let bytes = file.memory_bytes() + rows.capacity() * size_of::<Range<usize>>();
        *cached = Arc::new(DeletionVector { tombstones, rows });
        let key = self.cache_key(&meta.path);
        let evicted = FILE_CACHE.lock().insert(key, file.clone(), bytes);
        let others = evicted.iter().filter(|other| !Arc::ptr_eq(other, file));
        others.for_each(|other| other.release_handle());
        Ok(Arc::clone(&cached))
    }
}
