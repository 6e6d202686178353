//! Computes the statistic of each bucket from the summaries of whole series.

use std::ops::Range;
use std::sync::Arc;

use arrow_util::sort_keys::SortKeyEncoding;
use arrow_util::steps::{Point, Totals, finish, for_each_step};
use arrow_util::summary::Summary;
use datafusion::arrow::array::{Array, ArrayRef, AsArray, Float64Array, RecordBatch};
use datafusion::arrow::compute::{FilterBuilder, nullif, partition};
use datafusion::common::Result;
use datafusion::execution::memory_pool::MemoryReservation;
use model::view::Statistic;

use super::boundaries::BucketColumn;
use super::grids::Grid;
use super::inputs::StateRows;
use super::one_counter::CounterCheck;
use super::recurring::RecurringKeys;
use super::spans::{self, Span};
use super::states::Period;
use super::timelines::{Timeline, Timelines, decode_summaries};
use super::zones::ensure_one_zone;
use crate::runtime::cancel::PeriodicCheck;

/// An input column that holds summaries.
#[derive(Clone, Debug)]
pub(super) struct SummaryColumn {
    pub(super) index: usize,
    pub(super) statistic: Statistic,
    pub(super) encoding: SortKeyEncoding,
    pub(super) rows: StateRows,
    pub(super) check: Option<CounterCheck>,
    /// Whether it has the points next to the time range.
    pub(super) has_neighbors: bool,
}

/// The period of the states, and the index of the column that [`super::states`] adds.
#[derive(Clone, Debug)]
pub(super) struct StateColumns {
    pub(super) period: Period,
    pub(super) all_points: Option<usize>,
}

/// The roles of the input columns.
#[derive(Clone, Debug)]
pub(super) struct Division {
    /// The indices of the keys that identify a series.
    pub(super) series: Vec<usize>,
    pub(super) buckets: Vec<BucketColumn>,
    pub(super) summaries: Vec<SummaryColumn>,
    /// The buckets that a series gets even without rows. There is then exactly one bucket key.
    pub(super) grid: Option<Grid>,
    /// The index of [`super::states::HAS_ROWS`], if the input has groups from outside the range.
    pub(super) has_rows: Option<usize>,
    /// The time range, if a column has the points next to it.
    pub(super) range: Period,
    pub(super) states: Option<StateColumns>,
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

    /// Returns the description of the states, if `column` is for one.
    pub(super) fn states_of(&self, column: &SummaryColumn) -> Option<&StateColumns> {
        column.statistic.max_hold().and(self.states.as_ref())
    }

    /// Returns whether `row` is a group of rows within the time range.
    pub(super) fn has_rows(&self, input: &RecordBatch, row: usize) -> bool {
        let flags = self.has_rows.map(|index| input.column(index).as_boolean());
        flags.is_none_or(|flags| flags.is_valid(row) && flags.value(row))
    }

    /// Returns the columns of `input`, which holds whole series, with statistics for summaries. The
    /// rows that only carry values from outside the range are left out.
    pub(super) fn apply(
        &self,
        input: &RecordBatch,
        memory: &MemoryReservation,
    ) -> Result<Vec<ArrayRef>> {
        let series = self.series_ranges(input)?;
        ensure_one_zone(self, input, &series)?;
        let mut columns = input.columns().to_vec();
        let mut is_output: Vec<bool> = (0..input.num_rows())
            .map(|row| self.has_rows(input, row))
            .collect();

        let is_neighbor = self.neighbor_rows(input);
        let mut recurring = RecurringKeys::new(self, input, memory);
        for column in &self.summaries {
            column.rows.verify(input, &series)?;
            let check = column.check.as_ref();
            let is_mixed = check.map(|c| c.verify(input, &series)).transpose()?;
            let summaries = decode_summaries(input, column.index);
            let timelines = Timelines::new(&summaries, &series)?;
            let spans = self.spans(
                column,
                input,
                &series,
                &timelines,
                &is_neighbor,
                &mut recurring,
            )?;
            for span in spans.iter().flatten() {
                is_output[span.row] = true;
            }
            let results = self.compute(column, &summaries, &timelines, &spans, &is_neighbor)?;
            columns[column.index] = Arc::new(results);
            if let Some(is_mixed) = is_mixed {
                columns[column.index] = nullif(&columns[column.index], &is_mixed)?;
            }
        }

        let is_output = FilterBuilder::new(&is_output.into()).optimize().build();
        let output = columns.iter().map(|column| Ok(is_output.filter(column)?));
        output.collect()
    }

    /// Returns the spans of each series, in time order.
    fn spans(
        &self,
        column: &SummaryColumn,
        input: &RecordBatch,
        series: &[Range<usize>],
        timelines: &Timelines,
        is_neighbor: &[bool],
        recurring: &mut RecurringKeys<'_>,
    ) -> Result<Vec<Vec<Span>>> {
        if let Some(grid) = &self.grid {
            return spans::of_grid(grid, self, input, series);
        }
        if self.buckets.is_empty() {
            let whole = |rows| vec![Span::whole_series(self, input, rows)];
            return Ok(series.iter().map(whole).collect());
        }

        // The points beyond the range have no buckets.
        let period = self.period_of(column);
        let with_neighbors = timelines;
        let inner = column
            .has_neighbors
            .then(|| timelines.without_neighbors(is_neighbor));
        let timelines = inner.as_ref().unwrap_or(timelines);

        // A state also holds in a bucket whose rows have no value.
        let states = self.states_of(column);
        let all_points = states
            .and_then(|states| states.all_points)
            .map(|index| Timelines::new(&decode_summaries(input, index), series))
            .transpose()?;
        let points = all_points.as_ref().unwrap_or(timelines);
        for (index, rows) in series.iter().enumerate() {
            let points = points.get(index).points;
            let values = timelines.get(index).points.first();
            let has_earlier = values
                .zip(points.first())
                .is_some_and(|(v, p)| v.time < p.time);
            let covered = if column.has_neighbors {
                with_neighbors
                    .get(index)
                    .crossed_bounds(period, is_neighbor)
            } else {
                Period {
                    start: period.start.filter(|_| has_earlier),
                    ..period
                }
            };
            if values.is_some() {
                recurring.verify(column, rows, points, covered)?;
            }
        }

        let mut spans = spans::of_points(points);
        // The rows of a view have the times at which their buckets start, and values after those.
        for (spans, values) in spans.iter_mut().zip(timelines.iter()) {
            if let (Some(span), Some(last)) = (spans.last_mut(), values.points.last()) {
                span.end = span.end.max(last.time);
            }
        }
        spans::find_ends(&mut spans, period, &self.buckets, input)?;
        if column.statistic.is_average() {
            spans::find_starts(&mut spans, period, &self.buckets, input)?;
        } else {
            spans::close_gaps(&mut spans);
        }
        Ok(spans)
    }

    /// Returns the statistic of each row. It is NULL if the row has neither values nor a share.
    fn compute(
        &self,
        column: &SummaryColumn,
        summaries: &[Option<Summary<'_>>],
        timelines: &Timelines,
        spans: &[Vec<Span>],
        is_neighbor: &[bool],
    ) -> Result<Float64Array> {
        let period = self.period_of(column);
        let own_totals = |(summary, is_neighbor): (&Option<Summary<'_>>, &bool)| {
            let summary = summary.as_ref().filter(|_| !is_neighbor)?;
            Some(summary.inner.unwrap_or_default())
        };
        let mut totals = Vec::from_iter(summaries.iter().zip(is_neighbor).map(own_totals));

        let mut cancellation = PeriodicCheck::default();
        let mut with_end = Vec::new();
        for (mut timeline, spans) in timelines.iter().zip(spans) {
            cancellation.before(timeline.points.len() + spans.len())?;
            let Some(last) = timeline.points.last().map(|point| point.time) else {
                continue;
            };
            // Without buckets, a value from before the range counts even if it adds no time.
            if self.buckets.is_empty() && !column.has_neighbors {
                let max_hold = column.statistic.max_hold().unwrap_or(u64::MAX);
                let expiry = last.saturating_add_unsigned(max_hold);
                let is_known = period.start.is_none_or(|start| start <= expiry);
                let total = &mut totals[spans[0].row];
                *total = is_known.then(|| total.unwrap_or_default());
            }

            let end = period
                .end
                .filter(|end| *end > last && !column.has_neighbors);
            if let Some(end) = end {
                with_end.clear();
                with_end.extend_from_slice(timeline.points);
                with_end.push(Point::end_of_state(end));
                timeline.points = &with_end;
            }
            timeline.add_steps(column, summaries, is_neighbor, period, spans, &mut totals);
        }

        let result = |(totals, summary): (Option<Totals>, &Option<Summary<'_>>)| {
            let is_incomplete = summary
                .as_ref()
                .is_some_and(|summary| summary.is_incomplete);
            finish(column.statistic, totals.filter(|_| !is_incomplete)?)
        };
        Ok(totals.into_iter().zip(summaries).map(result).collect())
    }
}

impl Timeline<'_> {
    /// Adds to the totals of each span's row the parts of the steps that lie within the span and
    /// the period. The steps within a bucket are skipped if its summary has summed them.
    fn add_steps(
        &self,
        column: &SummaryColumn,
        summaries: &[Option<Summary<'_>>],
        is_neighbor: &[bool],
        period: Period,
        spans: &[Span],
        totals: &mut [Option<Totals>],
    ) {
        let statistic = column.statistic;
        let mut later = spans;
        for_each_step(statistic, self.points, column.encoding, |step| {
            let row = self.rows[step.from];
            let is_summed = summaries[row].as_ref().is_some_and(|s| s.inner.is_some());
            if is_summed && self.rows.get(step.to) == Some(&row) {
                return;
            }

            let (start, end) = if !column.has_neighbors {
                (period.clip(step.start, step.end).0, step.end)
            } else if is_neighbor[row] || is_neighbor[self.rows[step.to]] {
                let (start, end) = period.clip(step.start, step.end);
                if start >= end {
                    return;
                }
                (start, end)
            } else {
                (step.start, step.end)
            };
            while let [span, rest @ ..] = later
                && span.end <= start
            {
                later = rest;
            }
            for span in later.iter().take_while(|span| span.start <= end) {
                let from = start.max(span.start);
                let to = end.min(span.end);
                // A counter can grow between two rows with the same time.
                if from < to || (from, to) == (step.start, step.end) {
                    *totals[span.row].get_or_insert_default() += step.part(from, to);
                }
            }
        });
    }
}
