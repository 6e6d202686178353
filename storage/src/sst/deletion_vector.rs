//! Deletion vectors: the positions of the deleted rows of a file, as in Iceberg and Delta Lake.
//!
//! Evaluating tombstones needs the time and all tags, which most scans would not otherwise read.
//! The first scan after a delete therefore computes the positions, and later scans skip them while
//! decoding. A vector is never persisted. It stays in the file cache with the file's footer.
//!
//! An erasure has only the hashes of its devices, so that scan would hash every device of the file.
//! Its statement therefore looks the ids up first, and leaves their positions with the vector.

use std::collections::VecDeque;
use std::sync::Arc;

use model::LogIndex;

use super::{FILE_CACHE, FilePart, ParquetFile, ParquetFiles};
use crate::file_meta::FileMeta;
use crate::row_set::{RowSet, push_range};
use crate::scan_request::{ScanRequest, layout};
use crate::series_keys::KeyColumns;
use crate::tombstone::{ErasureDigest, MAX_PENDING_TOMBSTONES, TombstoneFilter};
use crate::{Result, nonblocking};

/// Rows per batch while a vector is computed.
const BATCH_ROWS: usize = 8 * 1024;

/// The rows of one file that a set of tombstones hides.
#[derive(Debug, Default)]
pub(crate) struct DeletionVector {
    /// See [`TombstoneFilter::delete_indexes`].
    deletes: Vec<LogIndex>,
    last_erasure: Option<LogIndex>,
    rows: RowSet,
    /// The rows of the latest erasures that were [located](ParquetFiles::locate_erasure), oldest first.
    located: VecDeque<(ErasureDigest, RowSet)>,
}

impl DeletionVector {
    /// Returns the rows that `filter` hides, if that needs no scan.
    fn known_rows(&self, filter: &TombstoneFilter) -> Option<RowSet> {
        let deletes = filter.delete_indexes();
        let none = RowSet::default();
        let (base, last_erasure) = match self.last_erasure {
            last if self.deletes == deletes && last <= filter.last_erasure() => (&self.rows, last),
            _ if deletes.is_empty() => (&none, None),
            _ => return None,
        };
        if last_erasure == filter.last_erasure() {
            return Some(base.clone());
        }

        let mut sets = vec![base];
        for erasure in filter.erasures_after(last_erasure) {
            let mut located = self.located.iter().rev();
            sets.push(&located.find(|(digest, _)| *digest == erasure)?.1);
        }
        Some(RowSet::union(sets.into_iter()))
    }

    fn bytes(&self) -> usize {
        let located = self.located.iter();
        let located = located.map(|entry| size_of_val(entry) + entry.1.bytes());
        self.rows.bytes() + located.sum::<usize>()
    }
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

        // Concurrent scans need the same vector, so let them wait.
        let mut cached = nonblocking::lock(&file.deletion_vector)?;
        let deletes = filter.delete_indexes();
        if cached.deletes == deletes && cached.last_erasure == filter.last_erasure() {
            return Ok(cached.rows.clone());
        }

        let rows = match cached.known_rows(filter) {
            Some(rows) => rows,
            None => scan_for_deleted_rows(file, filter, request)?,
        };
        cached.deletes = deletes;
        cached.last_erasure = filter.last_erasure();
        cached.rows = rows.clone();
        drop(cached);
        self.update_cached_bytes(meta, file);
        Ok(rows)
    }

    /// Records that `erasure` is going to hide the rows of a file that match `request`, which must
    /// project the time and all tags.
    pub(crate) fn locate_erasure(
        self: &Arc<Self>,
        meta: &Arc<FileMeta>,
        request: &ScanRequest,
        erasure: ErasureDigest,
    ) -> Result<()> {
        let mut rows = Vec::new();
        for runs in self.scan_keys(meta, request)? {
            for position in runs?.into_iter().flat_map(|run| run.positions) {
                push_range(&mut rows, position as usize..position as usize + 1);
            }
        }

        let file = self.open(meta)?;
        let mut cached = file.deletion_vector.lock();
        if cached.located.len() >= MAX_PENDING_TOMBSTONES {
            cached.located.pop_front();
        }
        cached.located.push_back((erasure, rows.into()));
        drop(cached);
        self.update_cached_bytes(meta, &file);
        Ok(())
    }

    /// Charges the file cache for what scans have derived from `file`.
    pub(crate) fn update_cached_bytes(&self, meta: &FileMeta, file: &Arc<ParquetFile>) {
        // A scan that holds the lock calls this again.
        let deleted = file.deletion_vector.try_lock();
        let deleted_bytes = deleted.map_or(0, |deleted| deleted.bytes());
        let bytes = file.memory_bytes() + deleted_bytes + file.comparisons.bytes();

        let key = self.cache_key(&meta.path);
        let evicted = FILE_CACHE.lock().insert(key, file.clone(), bytes);
        let others = evicted.iter().filter(|other| !Arc::ptr_eq(other, file));
        others.for_each(|other| other.release_handle());
    }
}

/// Reads the time and tags of all rows of `file`, and returns those that `filter` hides.
fn scan_for_deleted_rows(
    file: &Arc<ParquetFile>,
    filter: &TombstoneFilter,
    request: &ScanRequest,
) -> Result<RowSet> {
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
    Ok(rows.into())
}
