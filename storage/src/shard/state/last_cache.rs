//! The last-value cache state of each table as of the flushed index: cached, pending a load from
//! files, or excluded.

use super::*;

/// Number of loads that may be stale on completion before a table is excluded. Otherwise a busy
/// shard would reload large tables forever.
pub(super) const MAX_STALE_LOADS: u32 = 3;
/// Number of flushes after which an excluded table is retried. The count doubles for each further
/// retry.
const RETRY_AFTER_FLUSHES: u64 = 8;

/// The cache contents computed by a local flush, to be installed when its edit is applied.
pub(super) struct PendingFlush {
    end: LogIndex,
    last_cache: HashMap<TableId, Option<Arc<TableLastCache>>>,
    max_bytes: usize,
}

impl ShardState {
    /// Removes and returns the tables whose cache must be loaded, with their stale load counts.
    pub(in crate::shard) fn take_pending_cache_loads(&mut self) -> BTreeMap<TableId, u32> {
        std::mem::take(&mut self.pending_cache_loads)
    }

    /// Returns whether no flush, split or delete was applied since `view` was captured.
    pub(in crate::shard) fn has_same_flushed_state(&self, view: &ReadView) -> bool {
        self.local_manifest().flushed.map(|(_, index)| index) == view.flushed
            && self.has_same_visible_rows(view)
    }

    /// Returns whether no split or delete has hidden rows since `view` was captured.
    fn has_same_visible_rows(&self, view: &ReadView) -> bool {
        self.range.version == view.range.version && self.last_delete <= view.applied
    }

    /// Empties the cache and schedules the load of every table that is not excluded.
    pub(super) fn reset_last_cache(&mut self) {
        self.last_cache = LastCache::default();
        self.pending_flush = None;
        self.pending_cache_loads = self
            .live
            .keys()
            .filter(|table| !self.uncached_tables.contains_key(table))
            .map(|&table| (table, 0))
            .collect();
    }

    /// Installs a table's cache loaded from the files of `view`. `rows` is `None` if it was too
    /// large or needed too many rows. `stale_loads` is the number of earlier loads that were stale
    /// on completion.
    pub(in crate::shard) fn finish_cache_load(
        &mut self,
        table: TableId,
        view: &ReadView,
        rows: Option<Arc<TableLastCache>>,
        max_bytes: usize,
        stale_loads: u32,
    ) {
        let flushed = view.flushed;
        let Some(rows) = rows else {
            self.exclude_from_cache(table);
            return;
        };

        let dropped = self
            .manifest
            .dropped_tables
            .get(&table.0)
            .is_some_and(|&at| flushed.is_none_or(|flushed| at > flushed.0));
        if dropped {
            return;
        }

        if self.has_same_flushed_state(view) {
            self.cache_table(table, rows, max_bytes);
        } else if self.last_delete > flushed {
            // Every delete causes a flush. A burst of them does not mean that the load is too slow.
            self.pending_cache_loads.insert(table, stale_loads);
        } else if stale_loads + 1 < MAX_STALE_LOADS {
            // A flush or split intervened, so retry later.
            self.pending_cache_loads.insert(table, stale_loads + 1);
        } else {
            self.pending_cache_loads.remove(&table);
            self.exclude_from_cache(table);
        }
    }

    pub(in crate::shard) fn set_pending_flush(
        &mut self,
        end: LogIndex,
        view: &ReadView,
        last_cache: HashMap<TableId, Option<Arc<TableLastCache>>>,
        max_bytes: usize,
    ) {
        // If a split or delete intervened, the rows include some that are now hidden.
        self.pending_flush = self.has_same_visible_rows(view).then_some(PendingFlush {
            end,
            last_cache,
            max_bytes,
        });
    }

    /// Drops the flushed memtables up to position `last` and updates the last-value cache.
    pub(super) fn complete_flush(&mut self, end: LogIndex, last: usize) {
        let flushed_memtables: Vec<Arc<SealedMemtable>> = self.sealed.drain(..=last).collect();
        let mut pending = self.pending_flush.take().filter(|e| e.end == end);
        for &table in flushed_memtables
            .iter()
            .flat_map(|sealed| sealed.tables.keys())
        {
            let computed = pending
                .as_mut()
                .and_then(|e| Some((e.last_cache.remove(&table)??, e.max_bytes)));
            let dropped = self
                .manifest
                .dropped_tables
                .get(&table.0)
                .is_some_and(|&at| at > end.0);

            match computed.filter(|_| !dropped) {
                Some((rows, max_bytes)) => self.cache_table(table, rows, max_bytes),
                None => {
                    self.last_cache.remove(table);
                    if !dropped && self.should_load_after_flush(table) {
                        // Keep the existing stale load count.
                        self.pending_cache_loads.entry(table).or_insert(0);
                    }
                }
            }
        }
    }

    /// Schedules the load of a table's cache, if its new last-value file has more to offer.
    pub(super) fn load_cache_from(&mut self, file: &FileMeta) {
        let is_useful = match self.last_cache.get(file.table) {
            Some(cached) => file.has_field_masks && !cached.has_masks(),
            None => !self.uncached_tables.contains_key(&file.table),
        };
        if is_useful {
            self.pending_cache_loads.entry(file.table).or_insert(0);
        }
    }

    pub(in crate::shard) fn exclude_from_cache(&mut self, table: TableId) {
        self.uncached_tables.entry(table).or_insert_with(|| {
            tracing::info!(%table, "table excluded from last-value cache: it is too large or loading is too \
                 slow; latest() will read its last-value file");
            0
        });
    }

    /// Counts a flush of the table and returns whether to load its cache. The cause of an exclusion
    /// may have been temporary.
    fn should_load_after_flush(&mut self, table: TableId) -> bool {
        let Some(flushes) = self.uncached_tables.get_mut(&table) else {
            return true;
        };
        *flushes += 1;
        *flushes >= RETRY_AFTER_FLUSHES && flushes.is_power_of_two()
    }

    /// Handles dropped tables. If that frees cache memory, excluded tables are retried.
    pub(super) fn release_cache_of(&mut self, dropped: &[TableId]) {
        self.uncached_tables
            .retain(|table, _| !dropped.contains(table));
        if dropped
            .iter()
            .any(|&table| self.last_cache.get(table).is_some())
        {
            self.pending_cache_loads.extend(
                std::mem::take(&mut self.uncached_tables)
                    .into_keys()
                    .map(|table| (table, 0)),
            );
        }
    }

    /// Caches a table's latest rows as of the flushed index, if the total stays within `max_bytes`.
    fn cache_table(&mut self, table: TableId, rows: Arc<TableLastCache>, max_bytes: usize) {
        self.last_cache.remove(table);
        if self.last_cache.bytes() + rows.bytes() <= max_bytes {
            self.last_cache.insert(table, rows);
            self.uncached_tables.remove(&table);
        } else {
            self.exclude_from_cache(table);
        }
    }
}
