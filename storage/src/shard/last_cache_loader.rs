//! Populates the last-value cache: incrementally on flush, and from files after a restart.
//!
//! A load reads the table's last-value file and the files after it. Without one, it reads all files.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use model::{Catalog, TableId};

use super::last_values::MAX_INPUTS;
use super::state::SealedMemtable;
use super::{Shard, full_scan_request, unexpired_scan_request};
use crate::Result;
use crate::file_meta::FileMeta;
use crate::last_cache::{LatestSources, TableLastCache};
use crate::scan::{ReadView, ScanRequest};

/// Maximum number of rows in the data files that a load reads, because compactions wait for it. A
/// larger table is loaded once its last-value file covers enough of them.
const MAX_LOADED_ROWS: u64 = 50_000_000;

impl Shard {
    /// Loads the last-value cache of uncached tables from their files. Returns soon after
    /// `cancelled` is set, such as when the shard is closing.
    ///
    /// A table that is unreadable or too large stays uncached. Queries then read its files, which
    /// is slower but correct.
    pub fn load_last_cache(&self, catalog: &Catalog, cancelled: &Arc<AtomicBool>) {
        let tables = self.state.lock().take_pending_cache_loads();
        for (id, stale_loads) in tables {
            let view = self.capture_files(&self.state.lock());
            let stored = view.last_value_file(id);
            let files = view.files_after(id, stored.map(|file| file.to));
            let rows: u64 = files.iter().map(|f| f.rows).sum();

            let Some((_, schema)) = catalog.table(id) else {
                continue;
            };
            // The state of a materialized view has no latest rows.
            if schema.view_source.is_some() {
                continue;
            }

            // A table without local files receives no writes and is not worth a download at every
            // start. Its next flush schedules another load, as it does after an outage.
            let tiered = files.iter().filter(|file| file.is_tiered()).count();
            let is_store_available = self.parquet.tier().is_some_and(|tier| tier.is_available());
            if rows > MAX_LOADED_ROWS
                || (tiered > 0 && (tiered == files.len() || !is_store_available))
            {
                continue;
            }

            let full_request = ScanRequest {
                cancelled: cancelled.clone(),
                ..full_scan_request(schema)
            };
            let newest = match stored {
                Some(file) if file.rows > self.max_cached_series() as u64 => Ok(None),
                Some(file) => self.read_stored_latest_rows(&view, file, &full_request),
                None => self.read_latest_rows(&view, files, &full_request),
            };
            if cancelled.load(Ordering::Relaxed) {
                return;
            }

            match newest {
                Ok(newest) => self.state.lock().finish_cache_load(
                    id,
                    &view,
                    newest.map(Arc::new),
                    self.last_cache_share.bytes(),
                    stale_loads,
                ),
                Err(error) => {
                    tracing::warn!(
                        shard = %self.options.shard,
                        table = %id,
                        %error,
                        "failed to load last-value cache"
                    )
                }
            }
        }
    }

    fn max_cached_series(&self) -> usize {
        self.options.memory.max_cached_series()
    }

    /// Builds the cache of a table that has a last-value file. Returns `None` if the result exceeds
    /// the cache limit, or if the file is unusable.
    fn read_stored_latest_rows(
        &self,
        view: &ReadView,
        stored: &FileMeta,
        full_request: &ScanRequest,
    ) -> Result<Option<TableLastCache>> {
        // With a schema older than a later file, the cache would lack that file's new columns.
        let mut request = view.prepare_request(full_request)?;
        if stored.has_field_masks {
            request = request.with_masks();
        }
        match view.stored_latest_sources(&request)? {
            Some(sources) => self.build_cache(&request, sources),
            None => Ok(None),
        }
    }

    /// Builds the cache of a table from all its `files`, a few at a time. Returns `None` if the result
    /// exceeds the cache limit. It is incomplete if a flush, split or delete has made it obsolete.
    fn read_latest_rows(
        &self,
        view: &ReadView,
        files: &[Arc<FileMeta>],
        full_request: &ScanRequest,
    ) -> Result<Option<TableLastCache>> {
        let request = view.prepare_request(full_request)?.with_masks();
        let mut cache = self.build_cache(&request, LatestSources::default())?;
        for group in files.chunks(MAX_INPUTS) {
            let is_current = self.state.lock().has_same_flushed_state(view);
            let Some(earlier) = cache.as_ref().filter(|_| is_current) else {
                break;
            };
            let mut sources = vec![earlier.read(&request)];
            sources.extend(view.read_for_merge(group, &request)?);
            cache = self.build_cache(&request, sources.into())?;
        }
        Ok(cache)
    }

    fn build_cache(
        &self,
        request: &ScanRequest,
        sources: LatestSources,
    ) -> Result<Option<TableLastCache>> {
        let max_bytes = self.last_cache_share.bytes();
        TableLastCache::new(request, sources, max_bytes, self.max_cached_series())
    }

    /// Computes the last-value cache of the sealed memtable's tables as of its flush. A table maps
    /// to `None` if it cannot be cached.
    pub(super) fn last_cache_after_flush(
        &self,
        view: &ReadView,
        sealed: &SealedMemtable,
        catalog: &Catalog,
    ) -> Result<HashMap<TableId, Option<Arc<TableLastCache>>>> {
        let mut caches = HashMap::new();
        let mut remaining_bytes = self.last_cache_share.bytes();
        for (&id, rows) in sealed.tables.iter() {
            let Some((_, schema)) = catalog.table(id) else {
                continue;
            };
            // The state of a materialized view has no latest rows.
            if schema.view_source.is_some() {
                caches.insert(id, None);
                continue;
            }
            if rows.series() > self.max_cached_series() {
                // Otherwise the flush would be followed by a load that cannot succeed.
                self.state.lock().exclude_from_cache(id);
                caches.insert(id, None);
                continue;
            }

            let has_foreign_series = view.range.is_narrower_than(sealed.range_version);
            // Drop expired series. With high device churn they would soon fill the cache.
            let mut request = unexpired_scan_request(view, schema);
            if view.has_field_masks(id) {
                request = request.with_masks();
            }
            let (oldest, newest) = rows.time_range();
            let flushed_rows = ScanRequest {
                times: oldest.max(*request.times.start())..=newest,
                ..request.clone()
            };
            let tombstones = view.memtable_tombstones(Some(sealed.end.1), &flushed_rows);
            let stored = view.last_value_file(id);
            let can_gain_masks =
                stored.is_some_and(|file| file.has_field_masks) && !view.has_field_masks(id);
            // If the last row of a series is deleted, an earlier one takes its place.
            if has_foreign_series
                || !tombstones.has_only_erasures()
                || !view.has_cached_latest(id)
                || can_gain_masks
            {
                caches.insert(id, None);
                continue;
            }

            let cached = view.last_cache.get(id).map(|cached| cached.read(&request));
            let last_rows = tombstones.apply(schema, rows.last_rows(&request).read(&request));
            let sources = Vec::from_iter(cached.into_iter().chain([last_rows]));

            let max_series = self.max_cached_series();
            let newest =
                TableLastCache::new(&request, sources.into(), remaining_bytes, max_series)?;
            remaining_bytes =
                remaining_bytes.saturating_sub(newest.as_ref().map_or(0, TableLastCache::bytes));
            caches.insert(id, newest.map(Arc::new));
        }

        Ok(caches)
    }
}
