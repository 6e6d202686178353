//! The search for the nearest values of some series in one direction.
//!
//! Each window is read to its end, because rows come oldest first and a sequence may have several
//! series. Only the rows that can be among the nearest are held meanwhile.

use std::ops::RangeInclusive;

use arrow::array::{Array, ArrayRef, AsArray, Float64Array, RecordBatch, UInt32Array};
use arrow::buffer::NullBuffer;
use arrow::compute::{cast, interleave_record_batch, take};
use arrow::datatypes::{DataType, Float64Type};
use arrow_util::batch_size::compact_batch;
use model::time::{DAY, MINUTE};

use super::depth::{
    NeighborDepth, Progress, Reading, STEADY_RISES, STEADY_RISES_AFTER_DAY, for_each_outer_reading,
};
use super::{NeighborScan, Series};
use crate::field_masks::mask_of;
use crate::merge::{SeriesRuns, TagRuns};
use crate::scan::device_starts::hide_earlier_rows;
use crate::scan::last_values::{restrict_to_series, times_of};
use crate::scan::{ScanDirection, ScanRequest};
use crate::scan_request::{RunColumns, projected_schema};
use crate::series_keys::KeyColumns;
use crate::{Result, nonblocking};

/// The factor by which each further window grows.
const WINDOW_GROWTH: u64 = 3;
/// Maximum length of the first window of a few devices, for which a further window costs more.
const MAX_FIRST_WINDOW: i64 = 32 * DAY;
/// Maximum number of rows that a search with a limit holds.
const MAX_HELD_ROWS: usize = 1 << 18;

/// The index of a held batch, and of a row in it.
type RowPosition = (usize, usize);

/// The search for one value of one sequence.
struct Target {
    progress: Progress,
    /// The distance from the range beyond which there is nothing to find. It is 0 after the search.
    max_distance: u64,
    has_found: bool,
}

/// A reading of the current window.
struct Candidate {
    target: usize,
    reading: Reading,
    row: RowPosition,
}

/// The search for all values of a chunk of series.
pub(super) struct Search<'a> {
    scan: &'a NeighborScan,
    series: &'a [Series],
    /// For each series, the index of the first one of its sequence.
    sequences: &'a [usize],
    direction: ScanDirection,
    has_limit: bool,
    /// The depth of each value.
    depths: Vec<NeighborDepth>,
    /// Whether the search is beyond the range, so that the maximum gaps apply.
    is_beyond_range: bool,
    /// One for each value of each sequence.
    targets: Vec<Target>,
    candidates: Vec<Candidate>,
    batches: Vec<RecordBatch>,
    held_rows: usize,
    found: Vec<RowPosition>,
}

impl<'a> Search<'a> {
    pub(super) fn new(
        scan: &'a NeighborScan,
        series: &'a [Series],
        sequences: &'a [usize],
        direction: ScanDirection,
        has_limit: bool,
    ) -> Search<'a> {
        let depths = scan.wanted.values.iter().map(|value| match value.depth {
            // The second value shows whether the first is a reboot.
            NeighborDepth::Counter if direction == ScanDirection::Oldest => {
                NeighborDepth::Values(2)
            }
            depth => depth,
        });
        Search {
            scan,
            series,
            sequences,
            direction,
            has_limit,
            depths: depths.collect(),
            is_beyond_range: true,
            targets: Vec::new(),
            candidates: Vec::new(),
            batches: Vec::new(),
            held_rows: 0,
            found: Vec::new(),
        }
    }

    /// Returns the search that only determines which series have a value.
    pub(super) fn for_one_value(mut self) -> Search<'a> {
        self.depths.fill(NeighborDepth::Values(1));
        self.is_beyond_range = false;
        self
    }

    /// Searches `times` for the series whose indexes are selected. Returns false if it has exceeded
    /// its limit.
    pub(super) fn run(
        &mut self,
        times: RangeInclusive<i64>,
        is_selected: impl Fn(usize) -> bool,
    ) -> Result<bool> {
        let (first, last) = times.into_inner();
        self.add_targets(first, last, is_selected);

        // The nearest time has the distance 1.
        let mut searched: u64 = 0;
        let mut length = None;
        while let Some(end) = self.targets.iter().map(|target| target.max_distance).max()
            && end > searched
        {
            let window = length.unwrap_or_else(|| self.first_window_length(first, last));
            length = Some(window.saturating_mul(WINDOW_GROWTH));
            let end = end.min(searched.saturating_add(window));
            let request = self.request_for(self.times_at(first, last, searched..=end - 1));

            // Batches with runs are not coalesced, and those of a few devices are small. The filter
            // for resold devices needs plain tags.
            let runs = if request.selects_few_devices() || self.scan.starts.is_some() {
                RunColumns::None
            } else {
                RunColumns::Tags
            };
            let rows = self.scan.view.scan_by_time_with(&request, runs)?;
            for batch in hide_earlier_rows(rows, &request, self.scan.starts.as_ref()) {
                let batch = batch?;
                // Few of these rows are returned, so the caller cannot limit the work.
                nonblocking::charge_rows(|| batch.num_rows())?;
                self.examine(&batch, first, last);
                if self.has_limit && self.held_rows > MAX_HELD_ROWS {
                    return Ok(false);
                }
            }
            searched = end;
            self.close_window(searched);
        }
        Ok(true)
    }

    /// Returns whether the sequence of the series with this index has a value.
    pub(super) fn has_found(&self, series: usize) -> bool {
        self.targets_of(series)
            .iter()
            .any(|target| target.has_found)
    }

    /// Returns the rows that were found.
    pub(super) fn into_rows(mut self) -> Vec<RecordBatch> {
        self.found.sort_unstable();
        self.found.dedup();
        let batches = Vec::from_iter(&self.batches);
        let parts = self.found.chunks(self.scan.request.batch_rows);
        let rows = parts.map(|rows| interleave_record_batch(&batches, rows));
        rows.map(|rows| rows.expect("batches of one scan have one schema"))
            .collect()
    }

    fn targets_of(&self, series: usize) -> &[Target] {
        let first = self.sequences[series] * self.depths.len();
        let targets = self.targets.get(first..first + self.depths.len());
        targets.unwrap_or_default()
    }

    fn add_targets(&mut self, first: i64, last: i64, is_selected: impl Fn(usize) -> bool) {
        self.targets.reserve(self.series.len() * self.depths.len());
        for (index, series) in self.series.iter().enumerate() {
            self.targets.extend(self.depths.iter().map(|depth| Target {
                progress: Progress::new(*depth),
                max_distance: 0,
                has_found: false,
            }));
            if series.latest < first || !is_selected(index) {
                continue;
            }

            let end = match self.direction {
                ScanDirection::Newest => last,
                ScanDirection::Oldest => last.min(series.latest),
            };
            let distance = end.abs_diff(first).saturating_add(1);
            let targets = &mut self.targets[self.sequences[index] * self.depths.len()..];
            for (target, value) in targets.iter_mut().zip(&self.scan.wanted.values) {
                let fields = mask_of(value.fields.iter().copied());
                if series.fields & fields == fields {
                    target.max_distance = target.max_distance.max(distance);
                }
                if self.is_beyond_range {
                    target.max_distance = target.max_distance.min(value.max_gap);
                }
            }
        }
    }

    /// Returns the times at these `offsets` from the near end of `first..=last`.
    fn times_at(&self, first: i64, last: i64, offsets: RangeInclusive<u64>) -> RangeInclusive<i64> {
        let (near, far) = offsets.into_inner();
        match self.direction {
            ScanDirection::Newest => {
                last.saturating_sub_unsigned(far).max(first)..=last.saturating_sub_unsigned(near)
            }
            ScanDirection::Oldest => {
                first.saturating_add_unsigned(near)..=first.saturating_add_unsigned(far).min(last)
            }
        }
    }

    /// Returns the time in which an average series has the wanted values, judging by the nearest day.
    fn first_window_length(&self, first: i64, last: i64) -> u64 {
        let view = &self.scan.view;
        let all_series = ScanRequest {
            times: self.times_at(first, last, 0..=DAY as u64 - 1),
            tags: Vec::new(),
            ..self.scan.request.clone()
        };
        let rows = view.expected_rows(&all_series).max(1) as f64;
        let series = view.expected_series(all_series.table.id).max(1) as f64;
        let time_for = |count: u32| (DAY as f64 * f64::from(count) * series / rows) as i64;
        let lengths = self.depths.iter().map(|depth| match *depth {
            NeighborDepth::Values(count) => time_for(count.saturating_add(1).saturating_mul(2)),
            NeighborDepth::Counter => time_for(STEADY_RISES * 5 / 4)
                .min(DAY)
                .max(time_for(STEADY_RISES_AFTER_DAY * 5 / 4)),
        });

        // Without rows on that day, nothing is known about the rate.
        let is_cheap = self.scan.request.selects_few_devices() && rows > 1.0;
        let longest = if is_cheap { MAX_FIRST_WINDOW } else { DAY };
        lengths.max().unwrap_or(DAY).clamp(MINUTE, longest) as u64
    }

    /// Returns the request for `times` of the series that are still searched.
    fn request_for(&self, times: RangeInclusive<i64>) -> ScanRequest {
        let is_open = |index: &usize| self.targets_of(*index).iter().any(|t| t.max_distance > 0);
        let open = (0..self.series.len()).filter(is_open);
        let keys = Vec::from_iter(open.map(|index| &self.series[index].key[..]));
        let mut request = ScanRequest {
            times,
            ..self.scan.request.clone()
        };
        if keys.len() > self.series.len() / 2 {
            // A list of most devices costs more than it saves.
            request.key_range = Some(keys[0].to_vec()..=keys[keys.len() - 1].to_vec());
        } else {
            restrict_to_series(&mut request, keys.into_iter());
        }
        request
    }

    /// Adds the rows of `batch` that may be among the nearest to the candidates.
    fn examine(&mut self, batch: &RecordBatch, first: i64, last: i64) {
        let scan = self.scan;
        let runs = SeriesRuns::with_keys(batch, KeyColumns::for_table(&scan.request.table));
        let times = times_of(batch);
        let is_backwards = self.direction == ScanDirection::Newest;
        let near = if is_backwards { last } else { first };
        let distance_of = |row: usize| times[row].abs_diff(near).saturating_add(1);

        // The rows to hold, and the position of each row among those.
        let mut held: Vec<u32> = Vec::new();
        let mut positions: Vec<Option<u32>> = vec![None; batch.num_rows()];
        let series_of_runs = self.find_series(&runs);
        // The rows of one run that have a value, and those values.
        let mut taken: Vec<usize> = Vec::new();
        let mut values: Vec<f64> = Vec::new();
        for (number, value) in scan.wanted.values.iter().enumerate() {
            let depth = self.depths[number];
            let columns = scan.columns_of(value);
            let nulls = columns.iter().fold(None, |nulls: Option<NullBuffer>, i| {
                NullBuffer::union(nulls.as_ref(), batch.column(*i).nulls())
            });
            let counter = columns.first().filter(|_| depth == NeighborDepth::Counter);
            let counter: Option<Float64Array> = counter
                .and_then(|column| cast(batch.column(*column), &DataType::Float64).ok())
                .map(|values| values.as_primitive::<Float64Type>().clone());

            for &(run, series) in &series_of_runs {
                let target = self.sequences[series] * self.depths.len() + number;
                let max_distance = self.targets[target].max_distance;

                // No more of a run is wanted than if it were the nearest.
                let mut progress = Progress::new(depth);
                let mut rows = runs.start(run)..runs.end(run);
                while let Some(row) = if is_backwards {
                    rows.next_back()
                } else {
                    rows.next()
                } {
                    let distance = distance_of(row);
                    if distance > max_distance || !progress.is_wanted(distance) {
                        break;
                    }
                    if nulls.as_ref().is_none_or(|nulls| nulls.is_valid(row)) {
                        let value = counter.as_ref().map_or(0.0, |values| values.value(row));
                        progress.take(Reading::new(distance, value));
                        taken.push(row);
                        values.push(value);
                    }
                }

                let mut hold = |index: usize, reading: Reading| {
                    let position = *positions[taken[index]].get_or_insert_with(|| {
                        held.push(taken[index] as u32);
                        held.len() as u32 - 1
                    });
                    self.candidates.push(Candidate {
                        target,
                        reading,
                        row: (self.batches.len(), position as usize),
                    });
                };
                if counter.is_some() {
                    for_each_outer_reading(&values, |index| distance_of(taken[index]), hold);
                } else {
                    for (index, row) in taken.iter().enumerate() {
                        hold(index, Reading::new(distance_of(*row), 0.0));
                    }
                }
                taken.clear();
                values.clear();
            }
        }

        if !held.is_empty() {
            self.held_rows += held.len();
            let rows = take_rows(batch, &UInt32Array::from(held), &scan.request);
            self.batches.push(compact_batch(rows));
        }
    }

    /// Returns the index of each run that belongs to a searched series, and of that series.
    fn find_series(&self, runs: &SeriesRuns) -> Vec<(usize, usize)> {
        let mut next = 0;
        let found = (0..runs.len()).filter_map(|run| {
            let key = runs.key(run);
            let series = if self.series.get(next).is_some_and(|s| s.key == key) {
                next
            } else {
                self.series.binary_search_by(|s| s.key[..].cmp(key)).ok()?
            };
            next = series + 1;
            Some((run, series))
        });
        found.collect()
    }

    /// Takes the wanted candidates, given that all up to the distance `searched` are known.
    fn close_window(&mut self, searched: u64) {
        let candidates = &mut self.candidates;
        candidates.sort_by_key(|candidate| (candidate.target, candidate.reading.distance));
        for of_target in candidates.chunk_by(|a, b| a.target == b.target) {
            let target = &mut self.targets[of_target[0].target];
            for candidate in of_target {
                if !target.progress.is_wanted(candidate.reading.distance) {
                    break;
                }
                target.progress.take(candidate.reading);
                target.has_found = true;
                self.found.push(candidate.row);
            }
        }
        candidates.clear();

        for target in &mut self.targets {
            let is_wanted = target.progress.is_wanted(searched.saturating_add(1));
            if !is_wanted || target.max_distance <= searched {
                target.max_distance = 0;
            }
        }
    }
}

/// Returns these rows of a batch of `request`, whose tags may be runs, with plain tags.
fn take_rows(batch: &RecordBatch, rows: &UInt32Array, request: &ScanRequest) -> RecordBatch {
    let take_column = |column: &ArrayRef| {
        let Some(runs) = TagRuns::of(column.as_ref()) else {
            return take(column, rows, None);
        };
        let run_of = |row: &u32| runs.ends.partition_point(|end| *end as u32 <= *row) as u32;
        let indexes = UInt32Array::from_iter_values(rows.values().iter().map(run_of));
        take(runs.values, &indexes, None)
    };
    let columns: std::result::Result<_, _> = batch.columns().iter().map(take_column).collect();
    let schema = projected_schema(&request.table, &request.projection);
    RecordBatch::try_new(schema, columns.expect("the rows are in the batch"))
        .expect("the batch has the columns of the request")
}
