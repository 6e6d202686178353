//! Scans of a materialized view: stored state for its clean buckets, and state that is computed from
//! source rows for the others. Both come from one read view, so the result is exact.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use model::point::routing_hash_of_tag;
use model::view::{MaterializedView, bucket_last, bucket_start};
use model::{ColumnKind, TableSchema};
use serde::{Deserialize, Serialize};

use super::device_starts::hide_earlier_rows;
use super::sources::{coalesce_batches, merge_request};
use super::{DeviceStarts, ReadView};
use crate::materialized::{
    Evaluator, ViewProgress, aggregate_buckets, next_view_bucket, source_request, view_bucket_start,
};
use crate::merge::{merge, projection_indices};
use crate::scan_request::{BatchIter, ScanRequest, TagFilter, chain_streams};
use crate::tombstone::TimeSet;
use crate::{Error, Result};

/// Maximum number of time ranges that a scan reads from source rows, apart from the two partial
/// buckets at its ends. Each sorts the memtables once.
const MAX_COMPUTED_RANGES: usize = 8;

/// The rows that a scan of a view summarizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BucketScope {
    /// Exactly the unexpired source rows in the time range, which may begin and end inside a bucket.
    /// For a query on the source table.
    Rows,
    /// The buckets that overlap the time range, including frozen ones. For a query on the view.
    ///
    /// No row before the range counts. If it starts inside a bucket of the view, that bucket is
    /// computed from the later rows, or left out if those have expired.
    History,
    /// The part of the history whose buckets of the view are entirely frozen. For a delete from it.
    Frozen,
}

/// The two parts of a scan of a view.
struct BucketPlan {
    /// The read view, with the expired source rows that views retain.
    view: ReadView,
    /// The request for stored state, in the merge layout.
    state: ScanRequest,
    source: ScanRequest,
    /// The times to read from state files, and those to compute from source rows.
    stored: TimeSet,
    computed: TimeSet,
    /// The buckets before this time cannot be divided, because their rows have expired.
    first_live: i64,
}

/// A part of a scan of a view, with its times.
enum BucketPart {
    Stored(RangeInclusive<i64>),
    Computed(RangeInclusive<i64>),
    /// A stored bucket, which is computed for the devices whose first visible time is inside it.
    Divided(RangeInclusive<i64>, TagFilter),
}

impl BucketPlan {
    /// Returns the stored buckets that `starts` divides for devices of this shard.
    fn divided_buckets(&self, starts: &DeviceStarts, width: i64) -> Vec<BucketPart> {
        let table = &self.source.table;
        let tag = table.column_by_id(starts.tag());
        let is_routed = tag.is_some_and(|tag| tag.kind == ColumnKind::Tag { position: 0 });
        let is_local = |device: &str| {
            let hash = routing_hash_of_tag(table.database, device);
            !is_routed || self.view.range.contains(hash)
        };

        let mut buckets: BTreeMap<i64, (i64, Vec<Option<String>>)> = BTreeMap::new();
        for (device, start) in starts.iter() {
            let is_divided = bucket_start(start, width) < start && start >= self.first_live;
            if is_divided && self.stored.contains(start) && is_local(device) {
                let last = bucket_last(start, width);
                let (first, devices) = buckets.entry(last).or_insert((start, Vec::new()));
                *first = start.min(*first);
                devices.push(Some(device.to_owned()));
            }
        }

        let parts = buckets.into_iter().map(|(last, (first, mut values))| {
            values.sort_unstable();
            let column = starts.tag();
            BucketPart::Divided(first..=last, TagFilter { column, values })
        });
        parts.collect()
    }

    /// Reads the state of `part`, without the rows and buckets that begin before `starts`.
    fn read(
        &self,
        part: BucketPart,
        view: &MaterializedView,
        starts: Option<&Arc<DeviceStarts>>,
        evaluator: Evaluator,
    ) -> Result<BatchIter> {
        let source = match part {
            BucketPart::Stored(times) => {
                let states = self.view.scan_by_time(&with_times(&self.state, times))?;
                return Ok(hide_earlier_rows(states, &self.state, starts));
            }
            BucketPart::Computed(times) => with_times(&self.source, times),
            BucketPart::Divided(times, devices) => {
                let others = self.source.tags.iter();
                let others = others.filter(|other| other.column != devices.column);
                let mut tags: Vec<TagFilter> = others.cloned().collect();
                tags.push(devices);
                ScanRequest {
                    tags,
                    ..with_times(&self.source, times)
                }
            }
        };
        let rows = hide_earlier_rows(self.view.scan_by_time(&source)?, &source, starts);
        aggregate_buckets(rows, &self.source, &self.state, view, evaluator)
    }
}

impl ReadView {
    /// Reads the state table `request.table`. Rows are in no particular order, and a series may have
    /// several rows for one bucket, which the caller must combine. For a device in `starts`, its
    /// time has the effect of the start of the range.
    ///
    /// # Errors
    ///
    /// [`Error::StaleSchema`] if the view was dropped or its source has a newer schema.
    /// [`Error::ValidationFailed`] if frozen buckets are requested and this replica is missing files.
    pub fn scan_buckets(
        &self,
        request: &ScanRequest,
        scope: BucketScope,
        starts: Option<&Arc<DeviceStarts>>,
        evaluator: Evaluator,
    ) -> Result<BatchIter> {
        let plan = self.plan_buckets(request, scope)?;
        let (_, view) = definition_of(request)?;
        let view = view.clone();
        let output = projection_indices(&plan.state.projection, &request.projection);
        let starts = starts.and_then(|starts| {
            let exact = starts.iter().map(|(device, start)| {
                let first = first_exact_time(&request.table, start, plan.first_live);
                (device.to_owned(), first)
            });
            DeviceStarts::new(starts.tag(), exact)
        });

        let stored = plan.stored.ranges().iter().cloned().map(BucketPart::Stored);
        let computed = plan.computed.ranges().iter().cloned();
        let mut parts = Vec::from_iter(stored.chain(computed.map(BucketPart::Computed)));
        if let Some(starts) = &starts {
            parts.extend(plan.divided_buckets(starts, view.definition.width_ns));
        }

        let read = move |part: BucketPart| plan.read(part, &view, starts.as_ref(), evaluator);
        let rows = chain_streams(parts.into_iter().map(read)).map(move |batch| {
            batch.map(|batch| batch.project(&output).expect("the layout has every column"))
        });
        Ok(coalesce_batches(Box::new(rows), request.batch_rows))
    }

    /// Estimates the memory in bytes that [`scan_buckets`](ReadView::scan_buckets) uses. Returns 0
    /// for a request that it would reject.
    pub fn estimate_bucket_scan_bytes(&self, request: &ScanRequest, scope: BucketScope) -> usize {
        let Ok(plan) = self.plan_buckets(request, scope) else {
            return 0;
        };
        let bytes = |request: &ScanRequest, times: &TimeSet| {
            let request = |times| with_times(request, times);
            let requests = times.ranges().iter().cloned().map(request);
            requests.map(|r| plan.view.estimate_scan_bytes(&r)).max()
        };
        let stored = bytes(&plan.state, &plan.stored);
        let computed = bytes(&plan.source, &plan.computed);
        stored.max(computed).unwrap_or(0)
    }

    fn plan_buckets(&self, request: &ScanRequest, scope: BucketScope) -> Result<BucketPlan> {
        let (source, view) = definition_of(request)?;
        let state = merge_request(request);
        let width = view.definition.width_ns;
        let source_rows = source_request(&state, source, view);
        self.prepare_request(&state)?;
        self.prepare_request(&source_rows)?;

        let cutoff = self.cutoffs.of(source.database, source.id).0;
        let progress = self.views.get(view.id);
        let requested = TimeSet::from_iter([request.times.clone()]);
        let first_live = match scope {
            BucketScope::Rows => i64::MIN,
            BucketScope::History | BucketScope::Frozen => progress
                .map_or(i64::MIN, ViewProgress::first_live_bucket)
                .max(bucket_start(cutoff, width)),
        };
        let (times, first_source_row) = match scope {
            BucketScope::Rows => (requested.within(cutoff..=i64::MAX), cutoff),
            BucketScope::History | BucketScope::Frozen => {
                // The view's retention applies only to the buckets that its source has lost.
                let own = self.cutoffs.get(source.database, Some(view.id));
                let hidden_before = own.map_or(i64::MIN, |own| own.0.min(cutoff));
                let mut first_visible = view_bucket_start(&request.table, hidden_before);
                if scope == BucketScope::History {
                    let first =
                        first_exact_time(&request.table, *request.times.start(), first_live);
                    first_visible = first_visible.max(first);
                }
                (
                    requested
                        .overlapping_buckets(width)
                        .within(first_visible..=i64::MAX),
                    progress.map_or(cutoff, |progress| progress.frozen_before),
                )
            }
        };

        let times = if scope == BucketScope::Frozen {
            let first_live = progress.map_or(i64::MIN, ViewProgress::first_live_bucket);
            let live = view_bucket_start(&request.table, first_live)..=i64::MAX;
            times.without(&TimeSet::from_iter([live]))
        } else {
            times
        };

        let stored = match progress {
            Some(progress) if self.edits_behind == 0 => {
                // The stored buckets lack the states of a replacement that the shard has not seen.
                let dirty = if view.revision > progress.spec.revision {
                    progress.live_buckets(&times)
                } else {
                    progress.dirty()
                };
                let dirty = [dirty, self.unflushed_buckets(progress)];
                let dirty = TimeSet::union(dirty.into_iter())
                    .within(times.hull())
                    .joined_to(MAX_COMPUTED_RANGES);
                times.whole_buckets(width).without(&dirty)
            }
            // The state files here may be older than the manifest, and frozen buckets have no
            // other source.
            Some(progress) if scope != BucketScope::Rows && progress.frozen_before > i64::MIN => {
                return Err(rejection(
                    request,
                    "this replica is missing files; retry shortly",
                ));
            }
            _ => TimeSet::default(),
        };

        Ok(BucketPlan {
            view: ReadView {
                cutoffs: Arc::new(self.views.removal_cutoffs((*self.cutoffs).clone())),
                ..self.clone()
            },
            state,
            source: source_rows,
            computed: times.without(&stored).within(first_source_row..=i64::MAX),
            stored,
            first_live,
        })
    }

    /// Returns the buckets that writes and deletes after the flushed index have changed.
    pub(crate) fn unflushed_buckets(&self, progress: &ViewProgress) -> TimeSet {
        // A state that was written to a bucket which has thawed since must not be read.
        let writes = self
            .memtable_rows(progress.spec.source)
            .chain(self.memtable_rows(progress.spec.id))
            .map(|rows| TimeSet::from_iter(rows.time_range_per_day()));
        let deletes = self
            .tombstones
            .iter()
            .filter(|tombstone| Some(tombstone.index) > self.flushed)
            .map(|tombstone| progress.spec.times_changed_by(tombstone));
        progress.live_buckets(&TimeSet::union(writes.chain(deletes)))
    }

    /// Reads the state of `request.times`, sorted by series and bucket. The buckets in `outdated`
    /// are computed from source rows. `request` must have all columns of the state table.
    pub(crate) fn scan_refreshed(
        &self,
        request: &ScanRequest,
        progress: &ViewProgress,
        outdated: RangeInclusive<i64>,
        evaluator: Evaluator,
    ) -> Result<BatchIter> {
        let (source, view) = definition_of(request)?;
        let source = source_request(request, source, view);
        let times = progress.frozen_before.max(*outdated.start())..=*outdated.end();
        let mut parts = Vec::new();
        if !times.is_empty() {
            let rows = self.scan(&with_times(&source, times))?;
            parts.push(aggregate_buckets(rows, &source, request, view, evaluator)?);
        }
        let all = TimeSet::from_iter([request.times.clone()]);
        for times in all.without(&TimeSet::from_iter([outdated])).ranges() {
            parts.push(self.scan(&with_times(request, times.clone()))?);
        }
        let layout = &request.projection;
        let rows = request.batch_rows;
        let merged = merge(&request.table, layout, layout, parts, rows);
        Ok(coalesce_batches(merged, rows))
    }
}

/// Returns the first time that a scan of a view can read without a row from before `start`. Buckets
/// before `first_live` are frozen, and cannot be divided.
fn first_exact_time(table: &TableSchema, start: i64, first_live: i64) -> i64 {
    if start == i64::MIN || start >= first_live {
        start
    } else {
        next_view_bucket(table, start - 1)
    }
}

/// Returns the source table and the view of a request for a state table.
pub(super) fn definition_of(
    request: &ScanRequest,
) -> Result<(&Arc<TableSchema>, &Arc<MaterializedView>)> {
    let definition = request.table.as_view();
    definition.ok_or_else(|| rejection(request, "the table is not a materialized view"))
}

pub(super) fn rejection(request: &ScanRequest, reason: &str) -> Error {
    Error::ValidationFailed {
        resource: format!("the scan of {}", request.table.name),
        reason: reason.to_owned(),
    }
}

pub(super) fn with_times(request: &ScanRequest, times: RangeInclusive<i64>) -> ScanRequest {
    ScanRequest {
        times,
        ..request.clone()
    }
}
