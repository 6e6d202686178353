//! Computes the statistic of each bucket from the summaries of whole series.

use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, Float64Array, RecordBatch};
use datafusion::arrow::compute::partition;
use datafusion::common::Result;

use super::boundaries::{BucketColumn, Crossing, find_boundaries};
use crate::arrays::sort_keys::SortKeyEncoding;
use crate::functions::time_series::{Point, Statistic, Summary, Totals};
use crate::runtime::cancel::check_current;

/// An input column that holds summaries.
#[derive(Debug)]
pub(super) struct SummaryColumn {
    pub(super) index: usize,
    pub(super) statistic: Statistic,
    pub(super) encoding: SortKeyEncoding,
}

/// The roles of the input columns.
#[derive(Debug)]
pub(super) struct Division {
    /// The indices of the keys that identify a series.
    pub(super) series: Vec<usize>,
    pub(super) buckets: Vec<BucketColumn>,
    pub(super) summaries: Vec<SummaryColumn>,
}

impl Division {
    /// Returns the rows of each series in a batch that is sorted by series.
    pub(super) fn series_ranges(&self, input: &RecordBatch) -> Result<Vec<Range<usize>>> {
        if self.series.is_empty() {
            let all_rows = 0..input.num_rows();
            return Ok(Vec::from([all_rows]));
        }
        Ok(partition(input.project(&self.series)?.columns())?.ranges())
    }

    /// Returns the columns of `input`, which holds whole series, with statistics for summaries.
    pub(super) fn apply(&self, input: &RecordBatch) -> Result<Vec<ArrayRef>> {
        let series = self.series_ranges(input)?;
        let mut columns = input.columns().to_vec();
        for column in &self.summaries {
            columns[column.index] = Arc::new(self.compute(column, input, &series)?);
        }
        Ok(columns)
    }

    fn compute(
        &self,
        column: &SummaryColumn,
        input: &RecordBatch,
        series: &[Range<usize>],
    ) -> Result<Float64Array> {
        let encoded = input.column(column.index).as_binary::<i64>();
        let summaries: Vec<Option<Summary<'_>>> = encoded
            .iter()
            .map(|bytes| Summary::decode(bytes?))
            .collect();

        let mut timelines = Vec::new();
        let mut crossings = Vec::new();
        for rows in series {
            check_current()?;
            timelines.push(Timeline::merge(&summaries, rows.clone(), &mut crossings));
        }
        find_boundaries(&mut crossings, &self.buckets, input)?;

        let inner: Vec<Option<Totals>> = summaries
            .iter()
            .map(|summary| summary.as_ref()?.inner)
            .collect();
        let mut totals: Vec<Totals> = inner.iter().map(|sum| sum.unwrap_or_default()).collect();
        for timeline in &timelines {
            timeline.add_steps(column, &crossings, &inner, &mut totals);
        }

        let results = totals.into_iter().enumerate().map(|(row, totals)| {
            let result = column.statistic.finish(totals);
            result.filter(|_| encoded.is_valid(row))
        });
        Ok(results.collect())
    }
}

/// The points of one series in time order.
struct Timeline {
    points: Vec<Point>,
    /// The input row of each point's bucket.
    rows: Vec<usize>,
    /// The position of the series' first crossing among those of all series.
    first_crossing: usize,
    /// The points that a crossing follows.
    last_in_bucket: Vec<usize>,
}

impl Timeline {
    /// Merges the summaries in `rows`, and appends the crossings between them to `crossings`.
    fn merge(
        summaries: &[Option<Summary<'_>>],
        rows: Range<usize>,
        crossings: &mut Vec<Crossing>,
    ) -> Timeline {
        let mut merged = Vec::new();
        for row in rows {
            let points = summaries[row].iter().flat_map(Summary::points);
            merged.extend(points.map(|point| (point, row)));
        }
        merged.sort_unstable();
        let (points, rows): (Vec<Point>, Vec<usize>) = merged.into_iter().unzip();

        let first_crossing = crossings.len();
        let last_in_bucket: Vec<usize> = (0..rows.len().saturating_sub(1))
            .filter(|&point| rows[point] != rows[point + 1])
            .collect();
        crossings.extend(last_in_bucket.iter().map(|&point| Crossing {
            rows: [rows[point], rows[point + 1]],
            inside: points[point].time,
            outside: points[point + 1].time,
        }));

        Timeline {
            points,
            rows,
            first_crossing,
            last_in_bucket,
        }
    }

    /// Adds the parts of all steps to the totals of their rows. A bucket receives a step up to its
    /// own end, so the share of a bucket without points goes to the next one.
    ///
    /// The steps within a bucket are skipped if its summary has summed them as `inner`.
    fn add_steps(
        &self,
        column: &SummaryColumn,
        crossings: &[Crossing],
        inner: &[Option<Totals>],
        totals: &mut [Totals],
    ) {
        let crossings = &crossings[self.first_crossing..];
        let mut crossings = self.last_in_bucket.iter().zip(crossings).peekable();

        let statistic = column.statistic;
        statistic.for_each_step(&self.points, column.encoding, |step| {
            let last_row = self.rows[step.to];
            if self.rows[step.from] == last_row && inner[last_row].is_some() {
                return;
            }

            let mut start = self.points[step.from].time;
            while let Some((point, crossing)) = crossings.next_if(|(point, _)| **point < step.to) {
                // An earlier crossing belongs to a step that was longer than the maximum gap.
                if *point >= step.from {
                    totals[self.rows[*point]] += step.part(start, crossing.outside);
                    start = crossing.outside;
                }
            }
            totals[last_row] += step.part(start, self.points[step.to].time);
        });
    }
}
