//! The dirty and the frozen buckets of each view in a shard. Pure: only manifest edits change them.
//!
//! Like the state files, they describe the rows up to the flushed index. A scan adds the buckets of
//! later writes and deletes.
//!
//! ```text
//!      expired_before       frozen_before    retention cutoff of the source
//! ───────────┬────────────────────┬─────────────────┬──────────────────────────> time
//!   removed  │ frozen: state only │ source rows are │ source rows are visible
//!            │                    │ hidden but kept │
//! ```
//!
//! While a shortened retention can be undone, the source rows of frozen buckets are kept as well.
//! If it is undone, those buckets thaw and are computed from their rows again.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use model::time::DAY;
use model::view::{MaterializedView, bucket_start};
use model::{Cutoffs, DatabaseId, Expiries, LogIndex, ReplicaId, TableId, TableSchema, Timestamp};
use serde::{Deserialize, Serialize};

use crate::file_meta::FileMeta;
use crate::tombstone::{DeletePredicate, TimeSet, Tombstone};

/// Maximum number of dirty ranges per view. Beyond it, the closest ones are joined.
const MAX_DIRTY_RANGES: usize = 128;

/// The properties of a view that a shard needs in order to track it without the catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewSpec {
    /// Id of the state table.
    pub id: TableId,
    /// The database.
    pub database: DatabaseId,
    /// The table that the view aggregates.
    pub source: TableId,
    /// Width of the stored buckets in nanoseconds; positive, and a divisor of a day.
    pub width: i64,
    /// The [revision](MaterializedView::revision) whose states the clean buckets have.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub revision: u32,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl ViewSpec {
    /// Returns the properties of `view`, which belongs to `source`.
    pub fn new(source: &TableSchema, view: &MaterializedView) -> ViewSpec {
        ViewSpec {
            id: view.id,
            database: source.database,
            source: source.id,
            width: view.definition.width_ns,
            revision: view.revision,
        }
    }

    /// Returns whether `predicate` deletes source rows or state of the view.
    fn is_target_of(&self, predicate: &DeletePredicate) -> bool {
        predicate.targets(self.database, self.source) || predicate.targets(self.database, self.id)
    }

    /// Returns the times at which `tombstone` makes the stored state differ from the source rows.
    /// An erasure that reaches the state leaves them equal: it removes entire series from both.
    pub(crate) fn times_changed_by(&self, tombstone: &Tombstone) -> TimeSet {
        let mut erasures = tombstone.predicates.iter().filter(|p| p.is_erasure());
        if erasures.any(|predicate| predicate.targets(self.database, self.id)) {
            return TimeSet::default();
        }
        tombstone
            .predicates
            .iter()
            .filter(|predicate| self.is_target_of(predicate))
            .map(|predicate| predicate.condition.time_bounds())
            .collect()
    }
}

/// Replaces the state files of some days with files that reflect the current source rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewRefresh {
    /// Id of the state table.
    pub view: TableId,
    /// The version of the view's progress when the rows were read. Buckets that have become dirty
    /// since then stay dirty.
    pub version: u64,
    /// The times whose buckets were brought up to date.
    pub times: RangeInclusive<i64>,
    /// The new [`ViewProgress::frozen_before`].
    pub frozen_before: i64,
    /// The new [`ViewProgress::expired_before`].
    pub expired_before: i64,
    /// Paths of the files to remove.
    pub inputs: Vec<String>,
    /// The files that replace them.
    pub outputs: Vec<FileMeta>,
    /// The replica that wrote the outputs.
    pub replica: ReplicaId,
}

/// Whole buckets that became dirty in one version of a view's progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct DirtyRange {
    first: i64,
    last: i64,
    version: u64,
}

/// The status of one view in one shard. Times are nanoseconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewProgress {
    /// The view.
    pub spec: ViewSpec,
    /// Source rows before this time no longer affect the view, and may be removed once they have
    /// expired. Later ones are retained even if they have expired.
    pub frozen_before: i64,
    /// Buckets before this time have passed the view's own retention.
    pub expired_before: i64,
    /// Source rows before this time may have been removed before the view was created.
    complete_from: i64,
    /// Sorted and disjoint.
    dirty: Vec<DirtyRange>,
    /// Incremented on every change. It is not a log index, because splits and restores reuse those.
    pub(crate) version: u64,
    /// A refresh that read an earlier version is ignored, because another refresh or a delete has
    /// changed the state files since.
    min_version: u64,
    /// The flushed index when `min_version` was set.
    min_flushed: Option<LogIndex>,
}

impl ViewProgress {
    /// Returns the start of the first bucket that is not frozen.
    pub(crate) fn first_live_bucket(&self) -> i64 {
        bucket_start(self.frozen_before, self.spec.width)
    }

    /// Returns whether the stored bucket that contains `time` is frozen.
    pub fn is_frozen(&self, time: i64) -> bool {
        time < self.first_live_bucket()
    }

    /// Returns the first source row that is needed to compute the buckets from `cutoff` on.
    pub(crate) fn first_needed_row(&self, cutoff: Timestamp) -> i64 {
        bucket_start(cutoff.0, self.spec.width).max(self.complete_from)
    }

    /// Returns the buckets that overlap `times` and are not frozen.
    pub(crate) fn live_buckets(&self, times: &TimeSet) -> TimeSet {
        let buckets = times.overlapping_buckets(self.spec.width);
        buckets.within(self.first_live_bucket()..=i64::MAX)
    }

    /// Returns the buckets whose stored state is outdated.
    pub fn dirty(&self) -> TimeSet {
        self.dirty.iter().map(|d| d.first..=d.last).collect()
    }

    /// Returns whether the refresh that wrote the state file `file` can still be applied.
    pub(crate) fn may_adopt(&self, file: &FileMeta) -> bool {
        self.min_flushed <= Some(file.to)
    }

    fn mark_dirty(&mut self, times: &TimeSet) {
        self.version += 1;
        for range in self.live_buckets(times).ranges() {
            self.mark_clean(range, u64::MAX);
            let position = self.dirty.partition_point(|d| d.last < *range.start());
            let dirty = DirtyRange {
                first: *range.start(),
                last: *range.end(),
                version: self.version,
            };
            self.dirty.insert(position, dirty);
            while self.dirty.len() > MAX_DIRTY_RANGES {
                self.join_closest_ranges();
            }
        }
    }

    fn join_closest_ranges(&mut self) {
        let gap = |&i: &usize| self.dirty[i].first.abs_diff(self.dirty[i - 1].last);
        if let Some(position) = (1..self.dirty.len()).min_by_key(gap) {
            let later = self.dirty.remove(position);
            let earlier = &mut self.dirty[position - 1];
            earlier.last = later.last;
            earlier.version = earlier.version.max(later.version);
        }
    }

    /// Removes `times` from the ranges that became dirty in `version` or earlier.
    fn mark_clean(&mut self, times: &RangeInclusive<i64>, version: u64) {
        let start = *times.start();
        let end = *times.end();
        for dirty in std::mem::take(&mut self.dirty) {
            if dirty.version > version || dirty.last < start || dirty.first > end {
                self.dirty.push(dirty);
                continue;
            }
            if dirty.first < start {
                let last = start - 1;
                self.dirty.push(DirtyRange { last, ..dirty });
            }
            if dirty.last > end {
                let first = end + 1;
                self.dirty.push(DirtyRange { first, ..dirty });
            }
        }
    }

    /// Makes the refreshes that are in progress inapplicable.
    fn reject_running_refreshes(&mut self, flushed: Option<LogIndex>) {
        self.version += 1;
        (self.min_version, self.min_flushed) = (self.version, flushed);
    }
}

/// The views of a shard, by the id of their state table. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Views(Arc<BTreeMap<TableId, ViewProgress>>);

impl Views {
    /// Returns whether the shard tracks no view.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the status of a view, if the shard tracks it.
    pub fn get(&self, id: TableId) -> Option<&ViewProgress> {
        self.0.get(&id)
    }

    /// Returns the views in order of id.
    pub fn specs(&self) -> impl Iterator<Item = ViewSpec> {
        self.0.values().map(|view| view.spec)
    }

    /// Returns the times before which rows may be removed, given the `cutoffs` of retention alone.
    /// Views hold back their source tables, and state tables expire by whole buckets.
    pub(crate) fn removal_cutoffs(&self, mut cutoffs: Cutoffs) -> Cutoffs {
        for view in self.0.values() {
            let spec = view.spec;
            let source = cutoffs.of(spec.database, spec.source);
            let needed = view.first_needed_row(source).min(view.frozen_before);
            let source = source.min(Timestamp(needed));
            cutoffs.replace(spec.database, Some(spec.source), source);
            cutoffs.replace(spec.database, Some(spec.id), Timestamp(view.expired_before));
        }
        cutoffs
    }

    /// Thaws the buckets whose source rows are visible again under the `current` cutoffs.
    pub(crate) fn thaw(
        &mut self,
        previous: &Expiries,
        current: &Expiries,
        flushed: Option<LogIndex>,
    ) {
        for view in Arc::make_mut(&mut self.0).values_mut() {
            let spec = view.spec;
            let expiry = current.of(spec.database, spec.source);
            if expiry.hidden_before >= previous.of(spec.database, spec.source).hidden_before {
                continue;
            }

            // A longer retention may have been on its way when the view was created.
            view.complete_from = view.complete_from.min(expiry.removed_before.0);
            let first_live = view.first_needed_row(expiry.hidden_before);
            if first_live < view.frozen_before {
                let thawed = first_live..=view.frozen_before - 1;
                view.frozen_before = first_live;
                view.mark_dirty(&TimeSet::from_iter([thawed]));
            }
            view.reject_running_refreshes(flushed);
        }
    }

    /// Returns whether the view is tracked with this revision or a later one.
    pub fn tracks(&self, spec: &ViewSpec) -> bool {
        self.get(spec.id)
            .is_some_and(|view| view.spec.revision >= spec.revision)
    }

    /// Starts tracking a view or a new revision of it, with all buckets dirty that are not frozen.
    /// Returns `false` if it is already tracked or has an invalid width.
    pub(crate) fn add(
        &mut self,
        spec: ViewSpec,
        expiries: &Expiries,
        flushed: Option<LogIndex>,
    ) -> bool {
        if self.tracks(&spec) || spec.width <= 0 || DAY % spec.width != 0 {
            return false;
        }
        if let Some(view) = Arc::make_mut(&mut self.0).get_mut(&spec.id) {
            view.spec.revision = spec.revision;
            view.mark_dirty(&TimeSet::from_iter([i64::MIN..=i64::MAX]));
            view.reject_running_refreshes(flushed);
            return true;
        }

        let expiry = expiries.of(spec.database, spec.source);
        let mut view = ViewProgress {
            spec,
            frozen_before: expiry.hidden_before.0,
            complete_from: expiry.removed_before.0,
            expired_before: i64::MIN,
            dirty: Vec::new(),
            version: 0,
            min_version: 0,
            min_flushed: None,
        };
        view.mark_dirty(&TimeSet::from_iter([i64::MIN..=i64::MAX]));
        Arc::make_mut(&mut self.0).insert(spec.id, view);
        true
    }

    /// Stops tracking the views for which `is_dropped` holds.
    pub(crate) fn remove(&mut self, is_dropped: impl Fn(TableId) -> bool) {
        Arc::make_mut(&mut self.0).retain(|id, _| !is_dropped(*id));
    }

    /// Marks the buckets that a flush has added rows or states to, unless they are frozen.
    pub(crate) fn record_flush(&mut self, files: &[FileMeta]) {
        for view in Arc::make_mut(&mut self.0).values_mut() {
            let tables = [view.spec.source, view.spec.id];
            let added = files.iter().filter(|file| tables.contains(&file.table));
            let times: TimeSet = added.flat_map(FileMeta::time_ranges).collect();
            if !times.is_empty() {
                view.mark_dirty(&times);
            }
        }
    }

    /// Marks the buckets of lost state files, which were rebuilt from older state.
    pub(crate) fn record_rebuild(&mut self, lost: &[FileMeta]) {
        for file in lost {
            if let Some(view) = Arc::make_mut(&mut self.0).get_mut(&file.table) {
                let days = file.days();
                view.mark_dirty(
                    &days
                        .iter()
                        .map(|&day| Timestamp::times_of_day(day))
                        .collect(),
                );
            }
        }
    }

    /// Marks the buckets that a delete has changed, when the flushed index reaches it.
    pub(crate) fn record_delete(&mut self, tombstone: &Tombstone) {
        for view in Arc::make_mut(&mut self.0).values_mut() {
            let spec = view.spec;
            let mut predicates = tombstone.predicates.iter();
            if predicates.any(|predicate| spec.is_target_of(predicate)) {
                view.mark_dirty(&spec.times_changed_by(tombstone));
                // The tombstone may be discarded before their outputs, which need it, are added.
                view.reject_running_refreshes(Some(tombstone.index));
            }
        }
    }

    /// Records a refresh. Returns `false`, without changes, if it is outdated.
    pub(crate) fn record_refresh(&mut self, edit: &ViewRefresh, flushed: Option<LogIndex>) -> bool {
        let Some(view) = Arc::make_mut(&mut self.0)
            .get_mut(&edit.view)
            .filter(|view| edit.version >= view.min_version)
        else {
            return false;
        };
        view.mark_clean(&edit.times, edit.version);
        view.frozen_before = view.frozen_before.max(edit.frozen_before);
        view.expired_before = view.expired_before.max(edit.expired_before);
        // Rows that were flushed there since the refresh began had already expired on arrival.
        if let Some(last_frozen) = view.first_live_bucket().checked_sub(1) {
            view.mark_clean(&(i64::MIN..=last_frozen), u64::MAX);
        }
        view.reject_running_refreshes(flushed);
        true
    }
}

#[cfg(test)]
mod tests {
    use model::time::HOUR;

    use super::*;
    use crate::manifest::tests::file;
    use crate::tombstone::Condition;

    const SPEC: ViewSpec = ViewSpec {
        id: TableId(2),
        database: DatabaseId(1),
        source: TableId(1),
        width: HOUR,
        revision: 0,
    };

    /// Returns a refresh of all buckets that reads the current version.
    fn begin_refresh(views: &Views) -> ViewRefresh {
        ViewRefresh {
            view: SPEC.id,
            version: views.get(SPEC.id).unwrap().version,
            times: i64::MIN..=i64::MAX,
            frozen_before: i64::MIN,
            expired_before: i64::MIN,
            inputs: Vec::new(),
            outputs: Vec::new(),
            replica: ReplicaId(1),
        }
    }

    fn new_view() -> Views {
        let mut views = Views::default();
        assert!(views.add(SPEC, &Expiries::default(), None));
        views
    }

    fn dirty(views: &Views) -> TimeSet {
        views.get(SPEC.id).unwrap().dirty()
    }

    #[test]
    fn flush_during_a_refresh_leaves_its_buckets_dirty() {
        let mut views = new_view();
        let refresh = begin_refresh(&views);
        views.record_flush(&[FileMeta {
            min_time: HOUR + 5,
            max_time: 2 * HOUR,
            ..file("a", 0, 0..=4)
        }]);
        assert!(views.record_refresh(&refresh, None));
        assert_eq!(dirty(&views), TimeSet::from_iter([HOUR..=3 * HOUR - 1]));
        assert!(!views.record_refresh(&refresh, None), "it applies once");
    }

    #[test]
    fn delete_during_a_refresh_cancels_it() {
        let mut views = new_view();
        let refresh = begin_refresh(&views);
        let predicate = DeletePredicate {
            database: SPEC.database,
            table: Some(SPEC.source),
            condition: Condition::Time(0..=9),
            update: None,
        };
        views.record_delete(&Tombstone::new(LogIndex(7), 1, vec![predicate]));
        assert!(!views.record_refresh(&refresh, None));
        assert!(views.record_refresh(&begin_refresh(&views), None));
        assert!(dirty(&views).is_empty());
    }

    #[test]
    fn delete_of_state_marks_only_buckets_that_are_not_frozen() {
        let mut views = new_view();
        let freeze = ViewRefresh {
            frozen_before: 2 * HOUR,
            ..begin_refresh(&views)
        };
        assert!(views.record_refresh(&freeze, None));
        let refresh = begin_refresh(&views);
        let predicate = DeletePredicate {
            database: SPEC.database,
            table: Some(SPEC.id),
            condition: Condition::Time(0..=3 * HOUR - 1),
            update: None,
        };
        views.record_delete(&Tombstone::new(LogIndex(7), 1, vec![predicate]));
        assert_eq!(dirty(&views), TimeSet::from_iter([2 * HOUR..=3 * HOUR - 1]));
        assert!(!views.record_refresh(&refresh, None));
    }

    #[test]
    fn flush_of_states_marks_only_buckets_that_are_not_frozen() {
        let mut views = new_view();
        let freeze = ViewRefresh {
            frozen_before: 2 * HOUR,
            ..begin_refresh(&views)
        };
        assert!(views.record_refresh(&freeze, None));
        views.record_flush(&[FileMeta {
            table: SPEC.id,
            max_time: 2 * HOUR,
            ..file("a", 0, 0..=4)
        }]);
        assert_eq!(dirty(&views), TimeSet::from_iter([2 * HOUR..=3 * HOUR - 1]));
    }

    #[test]
    fn dirty_ranges_are_bounded_and_cover_every_flush() {
        let mut views = new_view();
        assert!(views.record_refresh(&begin_refresh(&views), None));
        let days = (0..1_000).map(|n| n * 7_919 % 5_000);
        for day in days.clone() {
            views.record_flush(&[file("a", day, 0..=4)]);
        }
        assert!(views.get(SPEC.id).unwrap().dirty.len() <= MAX_DIRTY_RANGES);
        let dirty = dirty(&views);
        assert!(
            days.map(Timestamp::times_of_day)
                .all(|day| dirty.covers(&day))
        );
    }

    #[test]
    fn source_rows_are_retained_until_their_buckets_are_frozen() {
        let mut views = new_view();
        let cutoffs = Cutoffs::for_database(SPEC.database, Timestamp(9 * HOUR));
        let removable = |views: &Views| {
            let removal = views.removal_cutoffs(cutoffs.clone());
            [1, 2, 3].map(|table| removal.of(SPEC.database, TableId(table)).0)
        };
        assert_eq!(removable(&views), [i64::MIN, i64::MIN, 9 * HOUR]);
        let refresh = ViewRefresh {
            frozen_before: 8 * HOUR,
            expired_before: HOUR,
            ..begin_refresh(&views)
        };
        assert!(views.record_refresh(&refresh, None));
        assert_eq!(removable(&views), [8 * HOUR, HOUR, 9 * HOUR]);
    }
}
