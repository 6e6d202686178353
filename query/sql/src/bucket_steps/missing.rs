//! Adds a row for each bucket of gap filling that may have a share of a step, but has no rows.
//!
//! The gap-filling operator comes too late for that, because `locf` and `interpolate` take the
//! results of the division as their input. It still adds the buckets before and after the steps.

use std::borrow::Cow;
use std::ops::{Range, RangeInclusive};

use arrow_util::steps::for_each_step;
use arrow_util::summary::Summary;
use datafusion::arrow::array::{Array, RecordBatch, TimestampNanosecondArray, UInt64Array};
use datafusion::arrow::compute::{cast, take};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::execution::memory_pool::MemoryReservation;
use model::view::Statistic;

use super::divide::Division;
use super::grids::Grid;
use super::spans::bucket_starts;
use super::timelines::{Timelines, decode_summaries};
use crate::arrays::row_size::retained_bytes;
use crate::runtime::cancel::PeriodicCheck;

/// Memory for the indices, the span and the totals of an added row.
const ROW_BYTES: usize = 128;

/// Returns `input`, which holds whole series, with the added rows after those of their series. They
/// are NULL except for the keys.
pub(super) fn add_missing_buckets(
    input: &RecordBatch,
    division: &Division,
    grid: &Grid,
    memory: &MemoryReservation,
) -> Result<RecordBatch> {
    let bucket_key = division.buckets[0].index;
    let starts = bucket_starts(input.column(bucket_key))?;
    let summaries: Vec<_> = division
        .summaries
        .iter()
        .map(|column| decode_summaries(input, column.index))
        .collect();
    let key_bytes = retained_bytes(&input.project(&division.series)?) / input.num_rows();
    let row_bytes = ROW_BYTES + 2 * (key_bytes + size_of::<i128>() * input.num_columns());

    let mut key_rows: Vec<u64> = Vec::new();
    let mut value_rows: Vec<Option<u64>> = Vec::new();
    let mut buckets: Vec<Option<i64>> = Vec::new();
    let mut present: Vec<i64> = Vec::new();
    let mut cancellation = PeriodicCheck::default();
    for rows in division.series_ranges(input)? {
        let start_of = |row| starts.is_valid(row).then(|| starts.value(row));
        present.clear();
        present.extend(rows.clone().filter_map(start_of));
        present.sort_unstable();
        let mut wanted: Cow<'_, [i64]> = if matches!(grid, Grid::Held { .. }) {
            let mut held: Vec<i64> = Vec::new();
            for times in held_times(division, &summaries, &rows)? {
                let overlapping = grid.starts(division, input, &rows, times)?;
                memory.try_grow(size_of_val(&*overlapping))?;
                held.extend_from_slice(&overlapping);
            }
            held.sort_unstable();
            held.dedup();
            held.into()
        } else {
            let times = covered_times(division, &summaries, rows.clone());
            grid.starts(division, input, &rows, times)?
        };
        // A series whose rows all precede the range needs one row to be included.
        if let Grid::Filled(grid) = grid
            && wanted.is_empty()
            && present.is_empty()
        {
            wanted = grid.starts[..grid.starts.len().min(1)].into();
        }
        cancellation.before(rows.len() + wanted.len())?;
        memory.try_grow(row_bytes * wanted.len())?;

        value_rows.extend(rows.clone().map(|row| Some(row as u64)));
        buckets.extend(rows.clone().map(start_of));
        let missing = wanted
            .iter()
            .filter(|start| present.binary_search(start).is_err());
        buckets.extend(missing.map(|start| Some(*start)));
        value_rows.resize(buckets.len(), None);
        key_rows.resize(buckets.len(), rows.start as u64);
    }

    let key_rows = UInt64Array::from(key_rows);
    let value_rows = UInt64Array::from(value_rows);
    let buckets = TimestampNanosecondArray::from(buckets);
    let mut columns = Vec::new();
    for (index, column) in input.columns().iter().enumerate() {
        let column = match column.data_type() {
            data_type @ DataType::Timestamp(_, zone) if index == bucket_key => {
                cast(&buckets.clone().with_timezone_opt(zone.clone()), data_type)?
            }
            _ if division.series.contains(&index) => take(column, &key_rows, None)?,
            _ => take(column, &value_rows, None)?,
        };
        columns.push((input.schema_ref().field(index).name(), column));
    }
    Ok(RecordBatch::try_from_iter(columns)?)
}

/// Returns the times for which a condition of `time_in_state` holds after the last value of a bucket.
fn held_times(
    division: &Division,
    summaries: &[Vec<Option<Summary<'_>>>],
    rows: &Range<usize>,
) -> Result<Vec<RangeInclusive<i64>>> {
    let mut times = Vec::new();
    for (column, summaries) in division.summaries.iter().zip(summaries) {
        if !matches!(column.statistic, Statistic::TimeInState { .. }) {
            continue;
        }
        let timelines = Timelines::new(summaries, std::slice::from_ref(rows))?;
        let timeline = timelines.get(0);
        for_each_step(column.statistic, timeline.points, column.encoding, |step| {
            let holds = column.encoding.decode(timeline.points[step.from].key) > 0.0;
            if holds && timeline.rows[step.from] != timeline.rows[step.to] {
                times.push(step.start..=step.end.saturating_sub(1));
            }
        });
    }
    Ok(times)
}

/// Returns the times from the first point of a series to the end of its last step.
fn covered_times(
    division: &Division,
    summaries: &[Vec<Option<Summary<'_>>>],
    rows: Range<usize>,
) -> RangeInclusive<i64> {
    let mut first = i64::MAX;
    let mut last = i64::MIN;
    for (column, summaries) in division.summaries.iter().zip(summaries) {
        let end = division.states_of(column).and_then(|s| s.period.end);
        let summaries = summaries[rows.clone()].iter().flatten();
        for point in summaries.flat_map(Summary::points) {
            first = first.min(point.time);
            last = last.max(point.time).max(end.unwrap_or(i64::MIN));
        }
    }
    first..=last
}
