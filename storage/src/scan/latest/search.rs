//! The search for the earlier rows of some series, backwards in windows that grow geometrically.
//!
//! A field that a series has not sent lately is usually rare. Each source is therefore probed for
//! values of that field before the series is read. Statistics skip the files and pages that have none,
//! and no merge is needed, because a merged row has a field only if one of its versions does.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use arrow::array::{Array, RecordBatch};
use arrow::buffer::BooleanBuffer;
use model::ColumnId;
use model::time::{DAY, MINUTE};

use super::{Chunks, Condition, keep_rows};
use crate::merge::SeriesRuns;
use crate::scan::last_values::{restrict_to_series, times_of};
use crate::scan::sources::SourceData;
use crate::scan::{BatchIter, FieldFilter, ReadView, ScanRequest, layout};
use crate::series_keys::KeyColumns;
use crate::{Result, nonblocking};

/// The lengths in nanoseconds that the first window can have.
const FIRST_WINDOW: RangeInclusive<i64> = MINUTE..=DAY;
/// The factor by which each further window grows.
const WINDOW_GROWTH: i64 = 8;
/// Maximum length of the first window of a series that ended earlier than others, relative to the
/// first of all windows.
const MAX_LATE_START_FACTOR: i64 = 64;
/// Maximum number of times that the search skips to a series that ended earlier, and starts with a
/// short window again.
const MAX_RESTARTS: usize = 32;

/// A series with wanted rows that have not been returned.
pub(super) struct UnsettledSeries {
    pub(super) key: Vec<u8>,
    /// The latest time that has not been searched.
    pub(super) end: i64,
    /// One entry for each condition.
    pub(super) progress: Vec<Progress>,
}

/// The state of the search for one series and one condition.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    /// Number of rows that were missing at the start of the current window.
    missing: u32,
    /// Number of rows found in the current window.
    found: u32,
    /// Whether the rows that were examined last did not meet the condition.
    is_sparse: bool,
}

impl Progress {
    pub(super) fn new(missing: u32, is_sparse: bool) -> Progress {
        Progress {
            missing,
            found: 0,
            is_sparse,
        }
    }
}

/// A time range that is being read. It is read to its end, because rows come oldest first.
struct Window {
    start: i64,
    rows: BatchIter,
}

/// Reads one window after the other until every series is settled. The caller must stop at the first
/// error.
pub(super) struct BackwardSearch {
    view: ReadView,
    /// The request, in the merge layout.
    request: ScanRequest,
    tags: KeyColumns,
    conditions: Vec<Condition>,
    /// In key order.
    unsettled: Vec<UnsettledSeries>,
    /// Length of the first window, and of the next one.
    first_length: i64,
    window_length: i64,
    restarts: usize,
    window: Option<Window>,
}

impl BackwardSearch {
    pub(super) fn new(chunks: &Chunks, unsettled: Vec<UnsettledSeries>) -> BackwardSearch {
        let end = unsettled.iter().map(|series| series.end).max();
        let first_length = first_window_length(chunks, end.unwrap_or_default());
        let mut request = chunks.request.clone();
        // No window needs to reach before the first row.
        request.times = *chunks.view.stored_times(&request).start()..=*request.times.end();
        BackwardSearch {
            view: chunks.view.clone(),
            request,
            tags: chunks.tags,
            conditions: chunks.conditions.clone(),
            unsettled,
            first_length,
            window_length: first_length,
            restarts: 0,
            window: None,
        }
    }

    /// Returns the unsettled series of a batch: the index of each, and its rows.
    fn series_in(&self, batch: &RecordBatch) -> Vec<(usize, Range<usize>)> {
        let runs = SeriesRuns::with_keys(batch, self.tags);
        let mut found = Vec::new();
        // The runs mostly ascend, so the next one rarely needs a search.
        let mut next = 0;
        for run in 0..runs.len() {
            let key = runs.key(run);
            let key_at = |index: usize| self.unsettled.get(index).map(|series| &series.key[..]);
            let is_after_previous = next == 0 || key_at(next - 1) < Some(key);
            if !is_after_previous || key_at(next).is_some_and(|next| next < key) {
                next = self.unsettled.partition_point(|series| *series.key < *key);
            }
            if key_at(next) == Some(key) {
                found.push((next, runs.start(run)..runs.end(run)));
                next += 1;
            }
        }
        found
    }

    /// Returns the rows of a window that may be wanted, and counts them.
    fn examine_window(&mut self, batch: &RecordBatch) -> RecordBatch {
        let times = times_of(batch);
        let conditions = self.conditions.iter();
        let is_met: Vec<BooleanBuffer> = conditions.map(|c| c.evaluate(batch, None)).collect();

        let mut is_returned = vec![false; batch.num_rows()];
        for (index, rows) in self.series_in(batch) {
            let series = &mut self.unsettled[index];
            for (is_met, progress) in is_met.iter().zip(&mut series.progress) {
                let is_candidate = |row: &usize| times[*row] <= series.end && is_met.value(*row);
                let candidates = rows.clone().rev().filter(is_candidate);
                for row in candidates.take(progress.missing as usize) {
                    is_returned[row] = true;
                    progress.found = progress.found.saturating_add(1);
                }
            }
        }
        keep_rows(batch, is_returned.into())
    }

    /// Records that all times from `start` on have been searched, and removes the settled series.
    fn close_window(&mut self, start: i64) {
        if start <= *self.request.times.start() {
            self.unsettled.clear();
        }
        self.unsettled.retain_mut(|series| {
            if series.end >= start {
                series.end = start - 1;
                for progress in &mut series.progress {
                    let missing = progress.missing.saturating_sub(progress.found);
                    *progress = Progress::new(missing, progress.found == 0);
                }
            }
            series.progress.iter().any(|progress| progress.missing > 0)
        });

        // Skip the gap before the series that ended earlier.
        let is_gap = |series: &UnsettledSeries| series.end < start - 1;
        if self.restarts < MAX_RESTARTS && self.unsettled.iter().all(is_gap) {
            self.restarts += 1;
            self.window_length = self.first_length;
        }
    }

    /// Opens the next window, or returns `None` if the search has ended.
    fn next_window(&mut self) -> Result<Option<Window>> {
        let first = *self.request.times.start();
        let ends = self.unsettled.iter().map(|series| series.end);
        let Some(end) = ends.clone().max() else {
            return Ok(None);
        };

        // A window that can grow no further takes the rest.
        let mut start = match self.window_length {
            i64::MAX => first,
            length => first.max(end.saturating_sub(length - 1)),
        };
        self.window_length = self.window_length.saturating_mul(WINDOW_GROWTH);

        // One series with few rows must not make the search read the history of the others.
        if let Some(earlier) = ends.filter(|&earlier| earlier < end).max()
            && earlier.saturating_sub(start) > MAX_LATE_START_FACTOR * self.first_length
            && self.restarts < MAX_RESTARTS
        {
            start = earlier + 1;
            self.restarts += 1;
            self.window_length = self.first_length;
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
        let mut candidates = Candidates {
            series: vec![false; self.unsettled.len()],
            times: None,
        };
        let mut probes = Probes::new();
        for (index, series) in self.unsettled.iter().enumerate() {
            for (condition, progress) in self.conditions.iter().zip(&series.progress) {
                if progress.missing == 0 || series.end < *times.start() {
                    continue;
                }
                if !progress.is_sparse || condition.probed_fields.is_empty() {
                    candidates.insert(index, *times.start()..=series.end);
                    continue;
                }
                for field in &condition.probed_fields {
                    probes.entry(*field).or_default().push(index);
                }
            }
        }

        if !probes.is_empty() {
            self.probe(&probes, times, &mut candidates)?;
        }
        let series = (0..self.unsettled.len()).filter(|index| candidates.series[*index]);
        let times = candidates.times.clone();
        Ok(times.map(|times| self.request_for(series.collect(), times)))
    }

    /// Returns the request for `times` of the unsettled series with these indexes.
    fn request_for(&self, mut series: Vec<usize>, times: RangeInclusive<i64>) -> ScanRequest {
        series.sort();
        series.dedup();
        let mut request = ScanRequest {
            times,
            ..self.request.clone()
        };
        let keys = series.iter().map(|index| &self.unsettled[*index].key[..]);
        restrict_to_series(&mut request, keys);
        request
    }

    /// Adds the series that have a value of one of their `probes` within `times` to `candidates`.
    fn probe(
        &self,
        probes: &Probes,
        times: RangeInclusive<i64>,
        candidates: &mut Candidates,
    ) -> Result<()> {
        let request_for = |fields: &[ColumnId]| {
            let series = fields.iter().flat_map(|field| &probes[field]);
            ScanRequest {
                projection: layout(&self.request.table, fields.iter().copied()),
                ..self.request_for(series.copied().collect(), times.clone())
            }
        };
        let mut examine = |rows: BatchIter, fields: &[ColumnId]| -> Result<()> {
            for batch in rows {
                let batch = batch?;
                let times = times_of(&batch);
                let columns = &batch.columns()[1 + self.tags.count()..];
                for (index, rows) in self.series_in(&batch) {
                    for (field, values) in fields.iter().zip(columns) {
                        let mut rows = rows.clone().filter(|row| values.is_valid(*row));
                        if let Some(first) = rows.next()
                            && probes[field].binary_search(&index).is_ok()
                        {
                            let last = rows.next_back().unwrap_or(first);
                            candidates.insert(index, times[first]..=times[last]);
                        }
                    }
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
        self.next_batch().transpose()
    }
}

/// Returns the time in which an average series has twice the wanted rows, judging by the day up to
/// `end`. For a fleet that reports rarely, shorter windows would read the same pages again and again.
fn first_window_length(chunks: &Chunks, end: i64) -> i64 {
    let all_series = ScanRequest {
        times: end.saturating_sub(DAY)..=end,
        tags: Vec::new(),
        ..chunks.request.clone()
    };
    let rows = chunks.view.expected_rows(&all_series).max(1) as f64;
    let series = chunks.view.expected_series(all_series.table.id) as f64;
    let length = DAY as f64 * 2.0 * f64::from(chunks.count) * series / rows;
    // Without rows on that day, nothing is known about the rate.
    if rows > 1.0 {
        (length as i64).clamp(*FIRST_WINDOW.start(), *FIRST_WINDOW.end())
    } else {
        *FIRST_WINDOW.start()
    }
}

/// For each field, the ascending indexes of the series that are read only where they have it.
type Probes = BTreeMap<ColumnId, Vec<usize>>;

/// The series and times of a window that may have wanted rows.
struct Candidates {
    /// One entry for each unsettled series.
    series: Vec<bool>,
    times: Option<RangeInclusive<i64>>,
}

impl Candidates {
    fn insert(&mut self, series: usize, times: RangeInclusive<i64>) {
        self.series[series] = true;
        self.times = Some(match &self.times {
            Some(known) => *known.start().min(times.start())..=*known.end().max(times.end()),
            None => times,
        });
    }
}
