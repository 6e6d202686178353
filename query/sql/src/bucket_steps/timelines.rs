//! The points of each series in time order, merged from the summaries of its buckets.

use std::ops::Range;

use arrow_util::steps::Point;
use arrow_util::summary::Summary;
use datafusion::arrow::array::{AsArray, RecordBatch};
use datafusion::common::Result;

use super::states::Period;
use crate::runtime::cancel::PeriodicCheck;

/// Returns the summary of each row in the column at `index`.
pub(super) fn decode_summaries(input: &RecordBatch, index: usize) -> Vec<Option<Summary<'_>>> {
    let encoded = input.column(index).as_binary::<i64>();
    encoded
        .iter()
        .map(|bytes| Summary::decode(bytes?))
        .collect()
}

/// The points of one series in time order.
#[derive(Clone, Copy)]
pub(super) struct Timeline<'a> {
    pub(super) points: &'a [Point],
    /// The input row of each point's bucket. The end of a state has none.
    pub(super) rows: &'a [usize],
}

impl Timeline<'_> {
    /// Returns those bounds of `range` that have a point beyond them.
    pub(super) fn crossed_bounds(&self, range: Period, is_neighbor: &[bool]) -> Period {
        let is_beyond = |row: Option<&usize>| row.is_some_and(|row| is_neighbor[*row]);
        Period {
            start: range.start.filter(|_| is_beyond(self.rows.first())),
            end: range.end.filter(|_| is_beyond(self.rows.last())),
        }
    }
}

/// The timelines of a batch of series, one after the other.
#[derive(Default)]
pub(super) struct Timelines {
    points: Vec<Point>,
    rows: Vec<usize>,
    series: Vec<Range<usize>>,
}

impl Timelines {
    /// Merges the summaries of each series.
    pub(super) fn new(
        summaries: &[Option<Summary<'_>>],
        series: &[Range<usize>],
    ) -> Result<Timelines> {
        let mut timelines = Timelines::default();
        let mut merged = Vec::new();
        let mut cancellation = PeriodicCheck::default();
        for rows in series {
            for row in rows.clone() {
                if let Some(summary) = &summaries[row] {
                    merged.extend(summary.points().map(|point| (point, row)));
                }
            }
            cancellation.before(merged.len())?;
            // Each summary is sorted, and so are most buckets, which the stable sort exploits.
            merged.sort();

            let start = timelines.points.len();
            let Timelines { points, rows, .. } = &mut timelines;
            points.extend(merged.iter().map(|(point, _)| *point));
            rows.extend(merged.drain(..).map(|(_, row)| row));
            timelines.series.push(start..timelines.points.len());
        }
        Ok(timelines)
    }

    /// Returns the timeline of the series with this index.
    pub(super) fn get(&self, series: usize) -> Timeline<'_> {
        let positions = &self.series[series];
        Timeline {
            points: &self.points[positions.clone()],
            rows: &self.rows[positions.clone()],
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Timeline<'_>> {
        (0..self.series.len()).map(|series| self.get(series))
    }

    /// Returns the points within the time range.
    pub(super) fn without_neighbors(&self, is_neighbor: &[bool]) -> Timelines {
        let mut inner = Timelines {
            points: Vec::with_capacity(self.points.len()),
            rows: Vec::with_capacity(self.rows.len()),
            series: Vec::with_capacity(self.series.len()),
        };
        for timeline in self.iter() {
            let start = inner.points.len();
            for (point, &row) in timeline.points.iter().zip(timeline.rows) {
                if !is_neighbor[row] {
                    inner.points.push(*point);
                    inner.rows.push(row);
                }
            }
            inner.series.push(start..inner.points.len());
        }
        inner
    }
}
