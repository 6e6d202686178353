//! Removes the deleted rows of one memtable or file, and sets its updated fields. This happens before
//! the merge, so that a row that is written again does not inherit the fields of its deleted version.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use arrow::array::AsArray;
use arrow::datatypes::TimestampNanosecondType;
use arrow::record_batch::RecordBatch;
use model::{DatabaseId, LogIndex, TableId, TableSchema};

use super::condition::SeriesTags;
use super::list::ErasureSet;
use super::update::apply_updates;
use super::{Condition, ErasureDigest, FieldUpdate, TimeSet, Tombstone, TombstoneList};
use crate::Error;
use crate::file_meta::FileMeta;
use crate::merge::SeriesRuns;
use crate::row_set::filter_rows;
use crate::scan_request::{BatchIter, ScanColumn, ScanRequest};
use crate::series_keys::KeyColumns;

/// Number of series that a condition can rule out together by their key range.
const BLOCK_SERIES: usize = 128;

/// The predicates that may hide or update rows of one memtable or file.
#[derive(Clone, Debug, Default)]
pub(crate) struct TombstoneFilter {
    /// Each predicate that hides rows, as its tombstone and its position in it, except erasures.
    predicates: Vec<(Arc<Tombstone>, usize)>,
    /// Likewise those that update rows, oldest first.
    updates: Vec<(Arc<Tombstone>, usize)>,
    /// The erasures, of which only those from `first_erasure` on apply.
    erasures: Vec<Arc<ErasureSet>>,
    first_erasure: LogIndex,
}

impl TombstoneFilter {
    pub(crate) fn for_file(tombstones: &TombstoneList, file: &FileMeta) -> TombstoneFilter {
        let first = file.to.max(file.deletes_applied.unwrap_or_default()).next();
        let filter = TombstoneFilter::without_erasures(&tombstones.index().others, file);
        filter.with_erasures(tombstones, file.database, file.table, first)
    }

    /// Returns the filter for the deletes and updates of `file`.
    pub(super) fn without_erasures(
        tombstones: &[Arc<Tombstone>],
        file: &FileMeta,
    ) -> TombstoneFilter {
        let mut filter = TombstoneFilter::default();
        for tombstone in tombstones {
            filter.extend(tombstone, tombstone.predicates_for(file));
        }
        filter
    }

    /// Returns the filter for the rows of `table` in the memtable that was sealed at `sealed_at`.
    pub(crate) fn for_memtable(
        tombstones: &TombstoneList,
        table: &TableSchema,
        sealed_at: LogIndex,
    ) -> TombstoneFilter {
        let mut filter = TombstoneFilter::default();
        let others = &tombstones.index().others;
        for tombstone in others.iter().filter(|t| sealed_at <= t.index) {
            let positions = (0..tombstone.predicates.len())
                .filter(|&i| tombstone.predicates[i].targets(table.database, table.id));
            filter.extend(tombstone, positions);
        }
        filter.with_erasures(tombstones, table.database, table.id, sealed_at)
    }

    /// Adds the erasures of a table from the log index `first` on.
    fn with_erasures(
        self,
        tombstones: &TombstoneList,
        database: DatabaseId,
        table: TableId,
        first: LogIndex,
    ) -> TombstoneFilter {
        let sets = tombstones.index().erasures.iter();
        let sets = sets.filter(|set| set.last >= first && set.tag.targets(database, table));
        TombstoneFilter {
            erasures: sets.cloned().collect(),
            first_erasure: first,
            ..self
        }
    }

    fn extend(&mut self, tombstone: &Arc<Tombstone>, positions: impl Iterator<Item = usize>) {
        for position in positions.filter(|&i| !tombstone.predicates[i].is_erasure()) {
            let list = match tombstone.predicates[position].update {
                Some(_) => &mut self.updates,
                None => &mut self.predicates,
            };
            list.push((tombstone.clone(), position));
        }
    }

    /// Returns whether no row is hidden or updated.
    pub(crate) fn is_empty(&self) -> bool {
        self.has_only_erasures() && self.erasures.is_empty()
    }

    /// Returns whether each series is either hidden entirely or unchanged.
    pub(crate) fn has_only_erasures(&self) -> bool {
        self.predicates.is_empty() && self.updates.is_empty()
    }

    /// Returns whether rows may be updated. The stored values then do not tell which rows pass a
    /// filter on fields.
    pub(crate) fn has_updates(&self) -> bool {
        !self.updates.is_empty()
    }

    /// Returns the updates with their conditions, oldest first.
    pub(crate) fn updates(&self) -> impl Iterator<Item = (&FieldUpdate, &Condition)> {
        self.updates.iter().filter_map(|(tombstone, position)| {
            let predicate = &tombstone.predicates[*position];
            Some((predicate.update.as_ref()?, &predicate.condition))
        })
    }

    /// Moves the predicates that hide rows to a filter of their own.
    pub(crate) fn take_deletes(&mut self) -> TombstoneFilter {
        TombstoneFilter {
            predicates: std::mem::take(&mut self.predicates),
            updates: Vec::new(),
            erasures: std::mem::take(&mut self.erasures),
            first_erasure: self.first_erasure,
        }
    }

    /// Drops what cannot change the result of `request`. The deletes are dropped all or none, so
    /// that scans of different time ranges share one deletion vector.
    pub(crate) fn restrict_to(mut self, request: &ScanRequest) -> TombstoneFilter {
        let is_in_range = |(tombstone, i): &(Arc<Tombstone>, usize)| {
            tombstone.bounds[*i].possible.overlaps(&request.times)
        };
        // Such a request uses no deletion vector.
        if request.selects_devices() {
            let first = self.first_erasure;
            self.erasures.retain(|set| set.may_match(request, first));
        }
        if self.erasures.is_empty() && !self.predicates.iter().any(is_in_range) {
            self.predicates.clear();
        }

        let columns = request.columns();
        // An older schema may lack an updated field, which `apply` reports.
        let is_read = |update: &FieldUpdate| {
            let mut fields = update.fields().map(ScanColumn::Column);
            update.schema_version > request.table.version
                || fields.any(|field| columns.contains(&field))
        };
        self.updates.retain(|entry| {
            let (tombstone, i) = entry;
            is_in_range(entry) && tombstone.predicates[*i].update.iter().any(is_read)
        });
        self
    }

    /// Returns whether every row that `file` has in `times` is known to be hidden. The filter must be
    /// [that of the file](TombstoneFilter::for_file).
    pub(crate) fn hides_all(&self, file: &FileMeta, times: &RangeInclusive<i64>) -> bool {
        let certain = self
            .predicates
            .iter()
            .map(|(tombstone, i)| &tombstone.bounds[*i].certain);
        if certain.clone().all(TimeSet::is_empty) {
            return false;
        }
        let hidden = TimeSet::union(certain.cloned());
        let stored = TimeSet::from_iter(file.time_ranges()).within(times.clone());
        stored.without(&hidden).is_empty()
    }

    /// Returns the log index of each predicate that hides rows, except erasures.
    pub(crate) fn delete_indexes(&self) -> Vec<LogIndex> {
        let tombstones = self.predicates.iter().map(|(tombstone, _)| tombstone);
        tombstones.map(|tombstone| tombstone.index).collect()
    }

    /// Returns the log index of the latest erasure.
    pub(crate) fn last_erasure(&self) -> Option<LogIndex> {
        self.erasures.iter().map(|set| set.last).max()
    }

    /// Returns the erasures after the log index `index`.
    pub(crate) fn erasures_after(
        &self,
        index: Option<LogIndex>,
    ) -> impl Iterator<Item = ErasureDigest> {
        let erasures = self.erasures.iter().flat_map(|set| &set.digests);
        erasures
            .filter(move |(at, _)| Some(*at) > index && *at >= self.first_erasure)
            .map(|(_, digest)| *digest)
    }

    fn is_erased(&self, series_key: &[u8]) -> bool {
        let mut sets = self.erasures.iter();
        sets.any(|set| set.has_series(series_key, self.first_erasure))
    }

    /// Returns the times at which rows of the series with this key are hidden.
    pub(crate) fn deleted_times(&self, key: &[u8]) -> TimeSet {
        if self.is_erased(key) {
            return TimeSet::full_if(true);
        }
        let series = SeriesTags::new(key);
        let predicates = self.predicates.iter();
        TimeSet::union(
            predicates.map(|(tombstone, i)| tombstone.predicates[*i].condition.evaluate(&series)),
        )
    }

    /// Returns the sorted, disjoint ranges of deleted rows in `batch`, which must be laid out by
    /// [`crate::scan::layout`]. Consecutive rows of one series must be in time order.
    pub(crate) fn deleted_rows(&self, batch: &RecordBatch, tags: KeyColumns) -> Vec<Range<usize>> {
        if self.predicates.is_empty() && self.erasures.is_empty() {
            return Vec::new();
        }
        let runs = SeriesRuns::with_keys(batch, tags);
        let keys = (0..runs.len()).map(|run| runs.key(run));
        let Some((min_key, max_key)) = keys.clone().min().zip(keys.max()) else {
            return Vec::new();
        };

        // Most deletes name a few devices, which few batches contain.
        let conditions: Vec<&Condition> = self
            .predicates
            .iter()
            .map(|(tombstone, position)| &tombstone.predicates[*position].condition)
            .filter(|condition| condition.may_match_keys(min_key, max_key))
            .collect();
        if conditions.is_empty() && self.erasures.is_empty() {
            return Vec::new();
        }

        let mut deleted = Vec::new();
        for run in 0..runs.len() {
            let rows = runs.start(run)..runs.end(run);
            if self.is_erased(runs.key(run)) {
                deleted.push(rows);
            } else if !conditions.is_empty() {
                let series = SeriesTags::new(runs.key(run));
                let matching = TimeSet::union(conditions.iter().map(|c| c.evaluate(&series)));
                push_rows_within(&matching, batch, rows, &mut deleted);
            }
        }

        deleted
    }

    /// Returns the rows of `batch` that each update matches. The batch is as for
    /// [`deleted_rows`](TombstoneFilter::deleted_rows).
    fn updated_rows(&self, batch: &RecordBatch, tags: KeyColumns) -> Vec<Vec<Range<usize>>> {
        let runs = SeriesRuns::with_keys(batch, tags);
        let mut updated = vec![Vec::new(); self.updates.len()];
        for start in (0..runs.len()).step_by(BLOCK_SERIES) {
            let block = start..runs.len().min(start + BLOCK_SERIES);
            let keys = block.clone().map(|run| runs.key(run));
            let min_key = keys.clone().min().unwrap_or_default();
            let max_key = keys.max().unwrap_or_default();

            let mut series = Vec::new();
            for ((_, condition), ranges) in self.updates().zip(&mut updated) {
                if !condition.may_match_keys(min_key, max_key) {
                    continue;
                }
                if series.is_empty() {
                    series.extend(block.clone().map(|run| SeriesTags::new(runs.key(run))));
                }
                for (run, series) in block.clone().zip(&series) {
                    let rows = runs.start(run)..runs.end(run);
                    push_rows_within(&condition.evaluate(series), batch, rows, ranges);
                }
            }
        }
        updated
    }

    /// Removes the deleted rows from `rows`, and sets the updated fields. Unless the filter is empty,
    /// they must suit [`deleted_rows`](TombstoneFilter::deleted_rows). The result is
    /// [`Error::StaleSchema`] if an update is newer than `table`.
    pub(crate) fn apply(self, table: &Arc<TableSchema>, rows: BatchIter) -> BatchIter {
        if self.is_empty() {
            return rows;
        }
        let newest = self
            .updates()
            .map(|(update, _)| update.schema_version)
            .max();
        if newest > Some(table.version) {
            return Box::new(std::iter::once(Err(Error::StaleSchema {
                table: table.name.clone(),
                planned: table.version,
                newest,
            })));
        }

        let table = table.clone();
        let tags = KeyColumns::for_table(&table);
        let apply = move |mut batch: RecordBatch| {
            if self.has_updates() {
                let matches = self.updated_rows(&batch, tags);
                let updates = self.updates().map(|(update, _)| update);
                batch = apply_updates(batch, &table, updates.zip(matches));
            }

            let deleted = self.deleted_rows(&batch, tags);
            if deleted.is_empty() {
                return batch;
            }
            let mut keep = vec![true; batch.num_rows()];
            deleted.into_iter().for_each(|rows| keep[rows].fill(false));
            filter_rows(&batch, |row| keep[row])
        };
        let rows = rows.map(move |batch| batch.map(&apply));
        Box::new(rows.filter(|batch| !matches!(batch, Ok(batch) if batch.num_rows() == 0)))
    }
}

/// Appends the ranges of those `rows` of `batch` whose time is in `set`. They are in time order.
fn push_rows_within(
    set: &TimeSet,
    batch: &RecordBatch,
    rows: Range<usize>,
    ranges: &mut Vec<Range<usize>>,
) {
    let times = batch.column(0).as_primitive::<TimestampNanosecondType>();
    let times = &times.values()[rows.clone()];
    for range in set.ranges() {
        let start = times.partition_point(|time| time < range.start());
        let end = times.partition_point(|time| time <= range.end());
        if start < end {
            ranges.push(rows.start + start..rows.start + end);
        }
    }
}
