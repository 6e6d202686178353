//! Deletion vectors: the positions of the deleted rows of a file, as in Iceberg and Delta Lake.
//!
//! Evaluating tombstones needs the time and all tags, which most scans would not otherwise read.
//! The first scan after a delete therefore computes the positions, and later scans skip them while
//! decoding. A vector is never persisted. It stays in the file cache with the file's footer.

use std::sync::Arc;

use model::LogIndex;

use super::{FILE_CACHE, FilePart, ParquetFile, ParquetFiles};
use crate::file_meta::FileMeta;
use crate::row_set::{RowSet, push_range};
use crate::scan_request::{ScanRequest, layout};
use crate::series_keys::KeyColumns;
use crate::tombstone::TombstoneFilter;
use crate::{Result, nonblocking};

/// Rows per batch while a vector is computed.
const BATCH_ROWS: usize = 8 * 1024;

/// The rows of one file that a set of tombstones hides.
#[derive(Debug, Default)]
pub(crate) struct DeletionVector {
    /// See [`TombstoneFilter::indexes`].
    tombstones: Vec<LogIndex>,
    rows: RowSet,
}

impl ParquetFiles {
    /// Returns the [deletion vector](ParquetFiles::deletion_vector) of a file listed in the manifest.
    /// Records any corruption it encounters.
    pub(crate) fn deleted_rows(
        &self,
        meta: &FileMeta,
        filter: &TombstoneFilter,
        request: &ScanRequest,
    ) -> Result<RowSet> {
        if filter.is_empty() {
            return Ok(RowSet::default());
        }
        self.open(meta)
            .and_then(|file| self.deletion_vector(meta, &file, filter, request))
            .map_err(|error| self.record_error(meta, error))
    }

    /// Returns the rows of `file` that `filter` hides. Unless they are cached, this reads the time
    /// and tags of all rows, with the schema and the cancellation flag of `request`.
    pub(super) fn deletion_vector(
        &self,
        meta: &FileMeta,
        file: &Arc<ParquetFile>,
        filter: &TombstoneFilter,
        request: &ScanRequest,
    ) -> Result<RowSet> {
        if filter.is_empty() {
            return Ok(RowSet::default());
        }

        let tombstones = filter.indexes();
        // Concurrent scans need the same vector, so let them wait.
        let mut cached = nonblocking::lock(&file.deletion_vector)?;
        if cached.tombstones == tombstones {
            return Ok(cached.rows.clone());
        }

        let all_keys = ScanRequest {
            projection: layout(&request.table, []),
            cancelled: request.cancelled.clone(),
            ..ScanRequest::full_table(&request.table, BATCH_ROWS)
        };
        let tags = KeyColumns::for_table(&request.table);
        let mut rows = Vec::new();
        let mut offset = 0;
        for batch in file.scan_part(&all_keys, FilePart::STORED, Vec::new())? {
            let batch = batch?;
            for deleted in filter.deleted_rows(&batch, tags) {
                push_range(&mut rows, offset + deleted.start..offset + deleted.end);
            }
            offset += batch.num_rows();
        }

        let rows = RowSet::from(rows);
        *cached = DeletionVector {
            tombstones,
            rows: rows.clone(),
        };
        drop(cached);
        self.update_cached_bytes(meta, file);
        Ok(rows)
    }

    /// Charges the file cache for what scans have derived from `file`.
    pub(crate) fn update_cached_bytes(&self, meta: &FileMeta, file: &Arc<ParquetFile>) {
        // A scan that holds the lock calls this again.
        let deleted = file.deletion_vector.try_lock();
        let deleted_bytes = deleted.map_or(0, |deleted| deleted.rows.bytes());
        let bytes = file.memory_bytes() + deleted_bytes + file.comparisons.bytes();

        let key = self.cache_key(&meta.path);
        let evicted = FILE_CACHE.lock().insert(key, file.clone(), bytes);
        let others = evicted.iter().filter(|other| !Arc::ptr_eq(other, file));
        others.for_each(|other| other.release_handle());
    }
}
