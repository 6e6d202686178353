//! Determines the time for which each bucket receives the steps of its series.
//!
//! With gap filling, the calendar gives it. Otherwise a span starts as the time between the points
//! of its bucket, and is widened by a search.

use std::ops::Range;

use datafusion::arrow::array::{Array, AsArray, RecordBatch, TimestampNanosecondArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::Result;

use super::boundaries::{BucketColumn, Crossing, find_boundaries};
use super::divide::Division;
use super::grids::Grid;
use super::states::Period;
use super::timelines::{Timeline, Timelines};
use crate::runtime::cancel::PeriodicCheck;

/// The time from `start` until `end`, whose steps belong to one input row. A key that recurs, such
/// as the hour of the day, has several spans.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) row: usize,
    pub(super) start: i64,
    pub(super) end: i64,
}

impl Span {
    /// Returns the only span of the series in `rows`, which has no buckets.
    pub(super) fn whole_series(
        division: &Division,
        input: &RecordBatch,
        rows: &Range<usize>,
    ) -> Span {
        let row = rows.clone().find(|row| division.has_rows(input, *row));
        Span {
            row: row.unwrap_or(rows.start),
            start: i64::MIN,
            end: i64::MAX,
        }
    }
}

/// Returns the values of the key of gap filling in nanoseconds.
pub(super) fn bucket_starts(key: &dyn Array) -> Result<TimestampNanosecondArray> {
    let starts = cast(key, &DataType::Timestamp(TimeUnit::Nanosecond, None))?;
    Ok(starts.as_primitive().clone())
}

/// Returns, for each series, the spans of the rows that have a bucket of `grid`.
pub(super) fn of_grid(
    grid: &Grid,
    division: &Division,
    input: &RecordBatch,
    series: &[Range<usize>],
) -> Result<Vec<Vec<Span>>> {
    let starts = bucket_starts(input.column(division.buckets[0].index))?;
    let mut cancellation = PeriodicCheck::default();
    let of_series = |rows: &Range<usize>| {
        cancellation.before(rows.len())?;
        let Some(calendar) = grid.calendar(division, input, rows)? else {
            return Ok(vec![Span::whole_series(division, input, rows)]);
        };
        let span = |row: usize| {
            let start = starts.value(row);
            let end = grid.listed_end(start).unwrap_or_else(|| {
                i64::try_from(calendar.next_start(start.into())).unwrap_or(i64::MAX)
            });
            Span { row, start, end }
        };
        let rows = rows.clone().filter(|row| starts.is_valid(*row));
        let mut spans: Vec<Span> = rows.map(span).collect();
        spans.sort_unstable_by_key(|span| span.start);
        Ok(spans)
    };
    series.iter().map(of_series).collect()
}

/// Returns, for each series, the time between the first and the last point of each run of points in
/// one bucket.
pub(super) fn of_points(timelines: &Timelines) -> Vec<Vec<Span>> {
    let of_series = |timeline: Timeline<'_>| {
        let mut spans: Vec<Span> = Vec::new();
        for (point, &row) in timeline.points.iter().zip(timeline.rows) {
            match spans.last_mut() {
                Some(span) if span.row == row => span.end = point.time,
                _ => spans.push(Span {
                    row,
                    start: point.time,
                    end: point.time,
                }),
            }
        }
        spans
    };
    timelines.iter().map(of_series).collect()
}

/// Extends each span to the end of its bucket, or at least as far as a step can reach.
pub(super) fn find_ends(
    series: &mut [Vec<Span>],
    period: Period,
    keys: &[BucketColumn],
    input: &RecordBatch,
) -> Result<()> {
    let mut crossings = Vec::new();
    for spans in series.iter() {
        for (index, span) in spans.iter().enumerate() {
            let next = spans.get(index + 1);
            let limit = next.map(|next| next.start).or(period.end);
            crossings.push(Crossing {
                rows: [span.row, next.unwrap_or(span).row],
                inside: span.end,
                outside: limit.unwrap_or(i64::MIN).max(span.end.saturating_add(1)),
            });
        }
    }

    let boundaries = find_boundaries(crossings, keys, input)?;
    for (span, boundary) in series.iter_mut().flatten().zip(boundaries) {
        span.end = boundary;
    }
    Ok(())
}

/// Extends each span to the start of its bucket, or at least as far as a step can reach. The ends
/// must have been found.
pub(super) fn find_starts(
    series: &mut [Vec<Span>],
    period: Period,
    keys: &[BucketColumn],
    input: &RecordBatch,
) -> Result<()> {
    let mut crossings = Vec::new();
    for spans in series.iter() {
        for (index, span) in spans.iter().enumerate() {
            let previous = spans[..index].last();
            let limit = previous.map(|previous| previous.end).or(period.start);
            crossings.push(Crossing {
                rows: [span.row, previous.unwrap_or(span).row],
                inside: span.start,
                outside: limit.unwrap_or(i64::MAX).min(span.start).saturating_sub(1),
            });
        }
    }

    let boundaries = find_boundaries(crossings, keys, input)?;
    for (span, boundary) in series.iter_mut().flatten().zip(boundaries) {
        span.start = boundary;
    }
    Ok(())
}

/// Gives the time between two spans to the later one, and the rest of the range to the last, so that
/// sums add up.
pub(super) fn close_gaps(series: &mut [Vec<Span>]) {
    for spans in series {
        let mut start = i64::MIN;
        for span in spans.iter_mut() {
            span.start = start;
            start = span.end;
        }
        if let Some(last) = spans.last_mut() {
            last.end = i64::MAX;
        }
    }
}
