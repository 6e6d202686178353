//! Finds and removes the deleted rows of one memtable or file. This happens before the merge, so
//! that a row that is written again does not inherit the fields of its deleted version.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use arrow::array::AsArray;
use arrow::datatypes::TimestampNanosecondType;
use arrow::record_batch::RecordBatch;
use model::{LogIndex, TableSchema};

use super::condition::SeriesTags;
use super::{Condition, TimeSet, Tombstone};
use crate::flush::filter_rows;
use crate::manifest::FileMeta;
use crate::merge::SeriesRuns;
use crate::scan_request::BatchIter;
use crate::series_keys::KeyColumns;

/// The predicates that may hide rows of one memtable or file.
#[derive(Clone, Debug, Default)]
pub(crate) struct TombstoneFilter {
    /// Each predicate as its tombstone and its position in it.
    predicates: Vec<(Arc<Tombstone>, usize)>,
}

impl TombstoneFilter {
    pub(crate) fn for_file(tombstones: &[Arc<Tombstone>], file: &FileMeta) -> TombstoneFilter {
        let mut predicates = Vec::new();
        for tombstone in tombstones {
            let positions = tombstone.predicates_for(file);
            predicates.extend(positions.map(|position| (tombstone.clone(), position)));
        }
        TombstoneFilter { predicates }
    }

    /// Returns the filter for the rows of `table` in the memtable that was sealed at `sealed_at`.
    pub(crate) fn for_memtable(
        tombstones: &[Arc<Tombstone>],
        table: &TableSchema,
        sealed_at: LogIndex,
    ) -> TombstoneFilter {
        let mut predicates = Vec::new();
        for tombstone in tombstones.iter().filter(|t| sealed_at <= t.index) {
            let positions = (0..tombstone.predicates.len())
                .filter(|&i| tombstone.predicates[i].targets(table.database, table.id));
            predicates.extend(positions.map(|position| (tombstone.clone(), position)));
        }
        TombstoneFilter { predicates }
    }

    /// Returns whether no row is hidden.
    pub(crate) fn is_empty(&self) -> bool {
        self.predicates.is_empty()
    }

    /// Returns the empty filter if no row in `times` can be hidden. Otherwise the filter stays
    /// whole, so that scans of different time ranges share one deletion vector.
    pub(crate) fn if_hiding(mut self, times: &RangeInclusive<i64>) -> TombstoneFilter {
        let may_hide = (self.predicates.iter())
            .any(|(tombstone, i)| tombstone.bounds[*i].possible.overlaps(times));
        if !may_hide {
            self.predicates.clear();
        }
        self
    }

    /// Returns whether every row that `file` has in `times` is known to be hidden. The filter must be
    /// [that of the file](TombstoneFilter::for_file).
    pub(crate) fn hides_all(&self, file: &FileMeta, times: &RangeInclusive<i64>) -> bool {
        let certain = (self.predicates.iter()).map(|(tombstone, i)| &tombstone.bounds[*i].certain);
        if certain.clone().all(TimeSet::is_empty) {
            return false;
        }
        let hidden = TimeSet::union(certain.cloned());
        let stored = TimeSet::from_iter(file.time_ranges()).within(times.clone());
        stored.without(&hidden).is_empty()
    }

    /// Returns the log index of each predicate. They identify the filter among those of a file.
    pub(crate) fn indexes(&self) -> Vec<LogIndex> {
        let tombstones = self.predicates.iter().map(|(tombstone, _)| tombstone);
        tombstones.map(|tombstone| tombstone.index).collect()
    }

    /// Returns the times at which rows of the series with this key are hidden.
    pub(crate) fn deleted_times(&self, key: &[u8]) -> TimeSet {
        let series = SeriesTags::new(key);
        let predicates = self.predicates.iter();
        TimeSet::union(
            predicates.map(|(tombstone, i)| tombstone.predicates[*i].condition.evaluate(&series)),
        )
    }

    /// Returns the sorted, disjoint ranges of deleted rows in `batch`, which must be laid out by
    /// [`crate::scan::layout`]. Consecutive rows of one series must be in time order.
    pub(crate) fn deleted_rows(&self, batch: &RecordBatch, tags: KeyColumns) -> Vec<Range<usize>> {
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
        if conditions.is_empty() {
            return Vec::new();
        }

        let times: &[i64] = batch
            .column(0)
            .as_primitive::<TimestampNanosecondType>()
            .values();
        let mut deleted = Vec::new();
        for run in 0..runs.len() {
            let series = SeriesTags::new(runs.key(run));
            let matching = TimeSet::union(conditions.iter().map(|c| c.evaluate(&series)));
            let offset = runs.start(run);
            let times = &times[runs.start(run)..runs.end(run)];
            for range in matching.ranges() {
                let start = times.partition_point(|time| time < range.start());
                let end = times.partition_point(|time| time <= range.end());
                if start < end {
                    deleted.push(offset + start..offset + end);
                }
            }
        }

        deleted
    }

    /// Removes the deleted rows from `rows`. Unless the filter is empty, they must suit
    /// [`deleted_rows`](TombstoneFilter::deleted_rows).
    pub(crate) fn apply(self, table: &TableSchema, rows: BatchIter) -> BatchIter {
        if self.is_empty() {
            return rows;
        }
        let tags = KeyColumns::for_table(table);
        let remove_deleted = move |batch: RecordBatch| {
            let deleted = self.deleted_rows(&batch, tags);
            if deleted.is_empty() {
                return batch;
            }
            let mut keep = vec![true; batch.num_rows()];
            deleted.into_iter().for_each(|rows| keep[rows].fill(false));
            filter_rows(&batch, |row| keep[row])
        };
        let rows = rows.map(move |batch| batch.map(&remove_deleted));
        Box::new(rows.filter(|batch| !matches!(batch, Ok(batch) if batch.num_rows() == 0)))
    }
}
