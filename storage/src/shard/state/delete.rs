//! Applies deletes, and maintains the list of tombstones that reads must honor.
//!
//! A tombstone belongs to the memtable that it sealed until that is flushed, and to the manifest
//! from then on. Like the hash range, it is thus state as of the flushed index, which replay,
//! snapshots and split children restore without special cases.

use super::*;
use crate::tombstone::{Delete, TombstoneFilter};

/// The sequence number under which a delete is in the idempotency table. No write has it, so a
/// write and a delete with the same `Idempotency-Key` are distinct.
const DELETE_SEQUENCE: u64 = u64::MAX;

impl ShardState {
    /// Applies `delete` at the index of `tombstone`, which the caller has built outside the lock.
    pub(in crate::shard) fn apply_delete(
        &mut self,
        term: Term,
        delete: &Delete,
        tombstone: Arc<Tombstone>,
    ) -> ApplyOutcome {
        let index = tombstone.index;
        self.advance_applied(index);
        // Check the range first: after a split, only this half may have applied the request.
        if delete.range_version != self.range.version {
            return ApplyOutcome::WrongRange {
                current: self.range.version,
            };
        }

        let is_new = if tombstone.is_erasure() {
            self.idempotency.insert_erasure(delete.id)
        } else {
            self.record_delete_id(delete)
        };
        if !is_new {
            return ApplyOutcome::Applied;
        }

        // The seal saves the fence, so a replayed write meets the one of its own index.
        self.idempotency
            .raise_erasure_fence(delete.erasure_generation);
        self.seal_memtable(term, index, self.range.version, None);
        let sealed = self.sealed.back_mut().expect("a memtable was just sealed");
        Arc::make_mut(sealed).tombstone = Some(tombstone.clone());
        self.refresh_tombstones();
        self.invalidate_last_cache(&tombstone);
        ApplyOutcome::Applied
    }

    /// Returns whether `write` is new, and was not checked against the latest applied erasure.
    pub(in crate::shard) fn has_missed_erasure(&self, write: &ShardWrite) -> bool {
        #[cfg(feature = "planted-bugs")]
        if crate::planted_bugs::Bug::ErasureFenceIgnored.is_planted() {
            return false;
        }
        write.erasure_generation < self.idempotency.erasure_fence()
            && self.idempotency.lookup(write).is_none()
    }

    /// Records `delete` like a request with an `Idempotency-Key`. Returns `false` for a duplicate.
    fn record_delete_id(&mut self, delete: &Delete) -> bool {
        let record = ShardWrite {
            producer_id: delete.id,
            sequence: DELETE_SEQUENCE,
            arrived_at: delete.arrived_at,
            range_version: delete.range_version,
            erasure_generation: 0,
            retry_window: RetryWindow::Day,
            batches: Vec::new(),
        };
        let is_new = self.idempotency.lookup(&record).is_none();
        if is_new {
            self.idempotency.insert(&record, 0);
        }
        is_new
    }

    /// Returns the time before which `table` has rows that queries hide, but that a view or the
    /// undoing of a shortened retention may still need. Returns `None` if it has no such rows.
    pub(in crate::shard) fn hidden_rows_end(
        &self,
        database: model::DatabaseId,
        table: TableId,
    ) -> Option<i64> {
        let Manifest { cutoffs, views, .. } = &self.manifest;
        let hidden_before = cutoffs.of(database, table).hidden_before;
        let removal = views.removal_cutoffs(cutoffs.removed_before());
        let is_view = views.get(table).is_some();
        (!is_view && removal.of(database, table) < hidden_before).then_some(hidden_before.0)
    }

    /// Evicts the series that `tombstone` deletes entirely. If it hides or updates the latest row of
    /// any other, removes the table from the cache and schedules its load.
    ///
    /// Loads and flushes that are in progress no longer update the cache.
    fn invalidate_last_cache(&mut self, tombstone: &Tombstone) {
        self.last_delete = Some(tombstone.index);
        self.pending_flush = None;
        for predicate in &tombstone.predicates {
            for (table, cached) in self.last_cache.targets_of(predicate) {
                if !cached.is_changed_by(predicate) {
                    continue;
                }
                if predicate.update.is_none()
                    && let Some(remaining) = cached.without_deleted(&predicate.condition)
                {
                    self.last_cache.insert(table, Arc::new(remaining));
                } else {
                    self.last_cache.remove(table);
                    self.pending_cache_loads.insert(table, 0);
                }
            }
        }
    }

    /// Discards the tombstones that no file needs, and lists those that reads need. Must be called
    /// whenever files leave the manifest or sealed memtables come or go.
    pub(super) fn refresh_tombstones(&mut self) {
        self.manifest
            .prune_tombstones(&mut self.tombstone_witnesses);
        // A replica that is behind reads the files of its local manifest and retains the memtables
        // that were flushed since, along with their tombstones.
        let flushed = self.local_manifest().tombstones.iter();
        let unflushed = self.sealed.iter().flat_map(|sealed| &sealed.tombstone);
        let current: Vec<Arc<Tombstone>> = flushed.chain(unflushed).cloned().collect();

        // An unchanged list keeps its index.
        let previous = self.tombstones.iter().map(Arc::as_ptr);
        if !previous.eq(current.iter().map(Arc::as_ptr)) {
            self.tombstones = Arc::new(TombstoneList::new(current));
        }
    }

    /// Returns the tombstones that reads need, oldest first.
    pub(in crate::shard) fn tombstones(&self) -> &[Arc<Tombstone>] {
        &self.tombstones
    }

    /// Returns the flushed index of the logical manifest.
    pub(in crate::shard) fn manifest_flushed(&self) -> Option<LogIndex> {
        self.manifest.flushed.map(|(_, index)| index)
    }
}

impl SealedMemtable {
    /// Returns the filter for the flush of `table`. Only the delete that sealed the memtable is
    /// applied, so that files never reflect an entry after the flushed index.
    pub(in crate::shard) fn flush_filter(&self, table: &model::TableSchema) -> TombstoneFilter {
        let tombstones = TombstoneList::new(self.tombstone.as_slice());
        TombstoneFilter::for_memtable(&tombstones, table, self.end.1)
    }
}
