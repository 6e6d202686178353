//! Finds the latest rows of each series within a time range, mostly without reading files.
//!
//! The last-value cache or file settles each series whose latest row is all that is wanted. The
//! others lack a field, need more rows, or have rows after the range, as happens whenever a
//! dashboard's "now" is a moment old. They are searched backwards, in windows that grow
//! geometrically.
//!
//! A series that lacks a field usually never had it. Each source is therefore probed for values of
//! that field before the series is read. Statistics skip the files and pages that have none, and no
//! merge is needed, because a merged row has a field only if one of its versions does.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::RangeInclusive;

use arrow::array::{Array, BooleanArray, RecordBatch};
use arrow::compute::filter_record_batch;
use model::ColumnId;
use serde::{Deserialize, Serialize};

use super::last_values::{restrict_to_devices, times_of};
use super::sources::{SourceData, merge_request};
use super::{BatchIter, FieldFilter, ReadView, ScanColumn, ScanRequest, layout};
use crate::merge::{SeriesRuns, projection_indices};
use crate::series_keys::KeyColumns;
use crate::{Result, nonblocking};

/// Length of the first window in nanoseconds, and the factor by which each further one grows.
const FIRST_WINDOW: i64 = 60_000_000_000;
const WINDOW_GROWTH: i64 = 8;
/// Maximum length of the first window of a series that ended earlier than others.
const MAX_FIRST_WINDOW: i64 = 64 * FIRST_WINDOW;
/// Maximum number of times that the search skips to a series that ended earlier, and starts with a
/// short window again.
const MAX_RESTARTS: usize = 32;
/// Maximum size in bytes of the series that are searched for. With more, the whole range is read.
const MAX_UNSETTLED_BYTES: usize = 32 << 20;

/// A condition on the fields that a row has: at least one field of each list. Every row meets the
/// empty condition.
pub type RequiredFields = Vec<Vec<ColumnId>>;

/// The rows of each series that [`ReadView::scan_latest`] looks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatestRows {
    /// Number of rows for each condition.
    pub count: u32,
    /// The conditions, each of which has its own latest rows. Their fields must be projected.
    pub conditions: Vec<RequiredFields>,
    /// If set, the conditions apply to the rows up to this time. The latest row of each series is
    /// wanted in addition, and the time range of the scan must have no end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<i64>,
}

/// The latest row, whatever its fields.
impl Default for LatestRows {
    fn default() -> LatestRows {
        LatestRows {
            count: 1,
            conditions: vec![RequiredFields::new()],
            until: None,
        }
    }
}

impl LatestRows {
    /// Returns the fields of all conditions.
    pub fn fields(&self) -> impl Iterator<Item = ColumnId> {
        self.conditions.iter().flatten().flatten().copied()
    }
}

impl ReadView {
    /// Returns some of the rows of [`scan`](ReadView::scan), each at most once and in no order. They
    /// include the `wanted` rows of each series.
    ///
    /// Returns `None` if [`latest_rows`](ReadView::latest_rows) does, in which case the caller must
    /// scan.
    ///
    /// # Errors
    ///
    /// The same as for [`scan`](ReadView::scan).
    ///
    /// # Panics
    ///
    /// If a field of `wanted` is not projected.
    pub fn scan_latest(
        &self,
        request: &ScanRequest,
        wanted: &LatestRows,
    ) -> Result<Option<BatchIter>> {
        let keyed_request = self.prepare_request(&merge_request(request))?;
        if keyed_request.times.is_empty() {
            return Ok(Some(Box::new(std::iter::empty())));
        }
        let Some(latest) = self.latest_rows(&keyed_request)? else {
            return Ok(None);
        };

        let columns = projection_indices(&keyed_request.projection, &request.projection);
        let conditions = wanted.conditions.iter();
        let search = BackwardSearch {
            view: self.clone(),
            tags: KeyColumns::for_table(&request.table),
            count: wanted.count,
            until: wanted.until,
            conditions: conditions
                .map(|required| Condition::new(required, &keyed_request.projection))
                .collect(),
            request: keyed_request,
            latest: Some(latest),
            unsettled: HashMap::new(),
            unsettled_bytes: 0,
            first_unlisted: None,
            window_length: FIRST_WINDOW,
            restarts: 0,
            window: None,
        };
        Ok(Some(Box::new(search.map(move |batch| {
            batch.map(|batch| {
                batch
                    .project(&columns)
                    .expect("column indices are in range")
            })
        }))))
    }
}

/// [`RequiredFields`], resolved for batches in the merge layout.
struct Condition {
    columns: Vec<Vec<usize>>,
    /// Fields of which every matching row has one. Empty if all rows match.
    probed_fields: Vec<ColumnId>,
}

impl Condition {
    fn new(required: &RequiredFields, layout: &[ScanColumn]) -> Condition {
        let indices = |fields: &Vec<ColumnId>| {
            let fields: Vec<ScanColumn> = fields.iter().copied().map(ScanColumn::Column).collect();
            projection_indices(layout, &fields)
        };
        Condition {
            columns: required.iter().map(indices).collect(),
            probed_fields: required.last().cloned().unwrap_or_default(),
        }
    }

    fn accepts(&self, batch: &RecordBatch, row: usize) -> bool {
        let has_value = |column: &usize| batch.column(*column).is_valid(row);
        self.columns.iter().all(|any| any.iter().any(has_value))
    }
}

/// A series with wanted rows that have not been returned.
struct UnsettledSeries {
    /// The latest time that has not been searched.
    end: i64,
    /// One entry for each condition.
    progress: Vec<Progress>,
}

/// The state of the search for one series and one condition.
#[derive(Clone, Copy)]
struct Progress {
    /// Number of rows that were missing at the start of the current window.
    missing: u32,
    /// Number of rows found in the current window.
    found: u32,
    /// Whether the rows that were examined last did not meet the condition.
    is_sparse: bool,
}

/// A time range that is being read. It is read to its end, because rows come oldest first.
struct Window {
    start: i64,
    rows: BatchIter,
}

/// Reads the latest rows, and then one window after the other until every series is settled.
struct BackwardSearch {
    view: ReadView,
    /// The request, in the merge layout.
    request: ScanRequest,
    tags: KeyColumns,
    count: u32,
    conditions: Vec<Condition>,
    /// See [`LatestRows::until`].
    until: Option<i64>,
    /// The rest of the latest rows of all series, in key order. They precede the first window.
    latest: Option<BatchIter>,
    unsettled: HashMap<Vec<u8>, UnsettledSeries>,
    unsettled_bytes: usize,
    /// The first key that did not fit into `unsettled`. All rows are returned from this series on.
    first_unlisted: Option<Vec<u8>>,
    /// Length of the next window.
    window_length: i64,
    restarts: usize,
    window: Option<Window>,
}

impl BackwardSearch {
    /// Returns those of the `latest` rows that are wanted, and records the series that need more.
    fn examine_latest(&mut self, latest: &RecordBatch) -> RecordBatch {
        let end = self.until.unwrap_or(*self.request.times.end());
        let mut is_returned = vec![false; latest.num_rows()];
        for (row, &time) in times_of(latest).iter().enumerate() {
            let accepts = |condition: &Condition| condition.accepts(latest, row);
            if time <= end && self.count == 1 && self.conditions.iter().all(accepts) {
                is_returned[row] = true;
                continue;
            }

            let key = self.tags.key(latest, row);
            self.unsettled_bytes += key.len()
                + size_of::<(Vec<u8>, UnsettledSeries)>()
                + self.conditions.len() * size_of::<Progress>();
            if self.unsettled_bytes > MAX_UNSETTLED_BYTES {
                self.first_unlisted = Some(key);
                self.latest = None;
                break;
            }

            is_returned[row] =
                self.until.is_some() || (time <= end && self.conditions.iter().any(accepts));
            let progress = self.conditions.iter().map(|condition| Progress {
                missing: self
                    .count
                    .saturating_sub(u32::from(time <= end && accepts(condition))),
                found: 0,
                is_sparse: !accepts(condition),
            });
            if time > *self.request.times.start() {
                let series = UnsettledSeries {
                    end: end.min(time - 1),
                    progress: progress.collect(),
                };
                self.unsettled.insert(key, series);
            }
        }
        keep_rows(latest, is_returned)
    }

    /// Returns the rows of a window that may be wanted, and counts them.
    fn examine_window(&mut self, batch: &RecordBatch) -> RecordBatch {
        let times = times_of(batch);
        let runs = SeriesRuns::with_keys(batch, self.tags);
        let mut is_returned = vec![false; batch.num_rows()];
        for run in 0..runs.len() {
            let key = runs.key(run);
            let rows = runs.start(run)..runs.end(run);
            let Some(series) = self.unsettled.get_mut(key) else {
                let first_unlisted = self.first_unlisted.as_deref();
                is_returned[rows].fill(first_unlisted.is_some_and(|first| key >= first));
                continue;
            };

            for (condition, progress) in self.conditions.iter().zip(&mut series.progress) {
                if progress.missing == 0 {
                    continue;
                }
                for row in rows.clone() {
                    if times[row] <= series.end && condition.accepts(batch, row) {
                        is_returned[row] = true;
                        progress.found = progress.found.saturating_add(1);
                    }
                }
            }
        }
        keep_rows(batch, is_returned)
    }

    /// Records that all times from `start` on have been searched, and removes the settled series.
    fn close_window(&mut self, start: i64) {
        if start <= *self.request.times.start() {
            self.unsettled = HashMap::new();
            self.first_unlisted = None;
        }
        self.unsettled.retain(|_, series| {
            if series.end >= start {
                series.end = start - 1;
                for progress in &mut series.progress {
                    *progress = Progress {
                        missing: progress.missing.saturating_sub(progress.found),
                        found: 0,
                        is_sparse: progress.found == 0,
                    };
                }
            }
            series.progress.iter().any(|progress| progress.missing > 0)
        });

        // Skip the gap before the series that ended earlier.
        let is_gap = |series: &UnsettledSeries| series.end < start - 1;
        if self.restarts < MAX_RESTARTS && self.unsettled.values().all(is_gap) {
            self.restarts += 1;
            self.window_length = FIRST_WINDOW;
        }
    }

    /// Opens the next window, or returns `None` if the search has ended.
    fn next_window(&mut self) -> Result<Option<Window>> {
        let first = *self.request.times.start();
        if self.first_unlisted.is_some() {
            let rows = self.view.scan_by_time(&self.request)?;
            return Ok(Some(Window { start: first, rows }));
        }
        let Some(end) = self.unsettled.values().map(|series| series.end).max() else {
            return Ok(None);
        };

        // A window that can grow no further takes the rest.
        let mut start = match self.window_length {
            i64::MAX => first,
            length => first.max(end.saturating_sub(length - 1)),
        };
        self.window_length = self.window_length.saturating_mul(WINDOW_GROWTH);

        // One series with few rows must not make the search read the history of the others.
        let ends = self.unsettled.values().map(|series| series.end);
        if let Some(earlier) = ends.filter(|&earlier| earlier < end).max()
            && earlier.saturating_sub(start) > MAX_FIRST_WINDOW
            && self.restarts < MAX_RESTARTS
        {
            start = earlier + 1;
            self.restarts += 1;
            self.window_length = FIRST_WINDOW;
        }

        let rows = match self.window_request(start..=end)? {
            Some(request) => {
                // Few of these rows may be returned, so the caller cannot limit the work.
                nonblocking::charge_rows(|| self.view.expected_rows(&request) as usize)?;
                self.view.scan_by_time(&request)?
            }
            None => Box::new(std::iter::empty()),
        };
        Ok(Some(Window { start, rows }))
    }

    /// Returns a request that covers the wanted rows within `times`, or `None` if there are none.
    fn window_request(&self, times: RangeInclusive<i64>) -> Result<Option<ScanRequest>> {
        let mut candidates = Candidates::default();
        let mut probes = Probes::new();
        for (key, series) in &self.unsettled {
            for (condition, progress) in self.conditions.iter().zip(&series.progress) {
                if progress.missing == 0 || series.end < *times.start() {
                    continue;
                }
                if !progress.is_sparse || condition.probed_fields.is_empty() {
                    candidates.insert(key, *times.start()..=series.end);
                    continue;
                }
                for field in &condition.probed_fields {
                    probes.entry(*field).or_default().insert(key);
                }
            }
        }

        if !probes.is_empty() {
            self.probe(&probes, times, &mut candidates)?;
        }
        Ok(candidates.times.map(|times| {
            let mut request = ScanRequest {
                times,
                ..self.request.clone()
            };
            restrict_to_devices(&mut request, candidates.keys.into_iter());
            request
        }))
    }

    /// Adds the series that have a value of one of their `probes` within `times` to `candidates`.
    fn probe<'a>(
        &self,
        probes: &Probes<'a>,
        times: RangeInclusive<i64>,
        candidates: &mut Candidates<'a>,
    ) -> Result<()> {
        let request_for = |fields: &[ColumnId]| {
            let mut request = ScanRequest {
                projection: layout(&self.request.table, fields.iter().copied()),
                times: times.clone(),
                ..self.request.clone()
            };
            let keys = fields.iter().flat_map(|field| &probes[field]);
            restrict_to_devices(
                &mut request,
                HashSet::<_>::from_iter(keys.copied()).into_iter(),
            );
            request
        };
        let mut examine = |rows: BatchIter, fields: &[ColumnId]| -> Result<()> {
            for batch in rows {
                let batch = batch?;
                let columns = &batch.columns()[1 + self.tags.count()..];
                let runs = SeriesRuns::with_keys(&batch, self.tags);
                for (field, values) in fields.iter().zip(columns) {
                    candidates.insert_values(&probes[field], &runs, times_of(&batch), values);
                }
            }
            Ok(())
        };

        // A memtable has no statistics, so it is read once for all fields.
        let view = &self.view;
        let fields: Vec<ColumnId> = probes.keys().copied().collect();
        let request = request_for(&fields);
        for source in view.collect_sources(&request)? {
            if matches!(source.data, SourceData::Memory(_)) {
                examine(source.read(&view.parquet, &request)?, &fields)?;
            }
        }

        for field in fields {
            let mut request = request_for(&[field]);
            request.fields = vec![FieldFilter {
                column: field,
                min: f64::NEG_INFINITY,
                max: f64::INFINITY,
            }];
            for file in view.matching_files(&request) {
                let source = view.file_source(file, &request);
                examine(source.read(&view.parquet, &request)?, &[field])?;
            }
        }
        Ok(())
    }

    fn next_batch(&mut self) -> Result<Option<RecordBatch>> {
        while let Some(batch) = self.latest.as_mut().and_then(Iterator::next).transpose()? {
            let wanted = self.examine_latest(&batch);
            if wanted.num_rows() > 0 {
                return Ok(Some(wanted));
            }
        }
        self.latest = None;

        loop {
            let Some(window) = &mut self.window else {
                self.window = self.next_window()?;
                if self.window.is_none() {
                    return Ok(None);
                }
                continue;
            };

            let start = window.start;
            if let Some(batch) = window.rows.next().transpose()? {
                let wanted = self.examine_window(&batch);
                if wanted.num_rows() > 0 {
                    return Ok(Some(wanted));
                }
            } else {
                self.window = None;
                self.close_window(start);
            }
        }
    }
}

impl Iterator for BackwardSearch {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        let batch = self.next_batch();
        if batch.is_err() {
            self.latest = None;
            self.window = None;
            self.close_window(i64::MIN);
        }
        batch.transpose()
    }
}

/// For each field, the keys of the series that are read only where they have it.
type Probes<'a> = BTreeMap<ColumnId, HashSet<&'a [u8]>>;

/// The series and times of a window that may have wanted rows.
#[derive(Default)]
struct Candidates<'a> {
    keys: HashSet<&'a [u8]>,
    times: Option<RangeInclusive<i64>>,
}

impl<'a> Candidates<'a> {
    fn insert(&mut self, key: &'a [u8], times: RangeInclusive<i64>) {
        self.keys.insert(key);
        self.times = Some(match &self.times {
            Some(known) => *known.start().min(times.start())..=*known.end().max(times.end()),
            None => times,
        });
    }

    /// Inserts the rows of a batch that have one of `keys` and are not NULL in `values`.
    fn insert_values(
        &mut self,
        keys: &HashSet<&'a [u8]>,
        runs: &SeriesRuns,
        times: &[i64],
        values: &dyn Array,
    ) {
        for run in 0..runs.len() {
            let mut rows = (runs.start(run)..runs.end(run)).filter(|row| values.is_valid(*row));
            if let Some(key) = keys.get(runs.key(run))
                && let Some(first) = rows.next()
            {
                self.insert(key, times[first]..=times[rows.next_back().unwrap_or(first)]);
            }
        }
    }
}

fn keep_rows(batch: &RecordBatch, mask: Vec<bool>) -> RecordBatch {
    filter_record_batch(batch, &BooleanArray::from(mask))
        .expect("the mask has the length of the batch")
}
