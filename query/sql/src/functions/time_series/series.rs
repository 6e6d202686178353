//! Aggregates that depend on consecutive points: `delta`, `increase`, `rate`, `integral`,
//! `time_weighted_avg`, `time_in_state`, `forecast` and `lttb`.
//!
//! The runs of one series may interleave in time, as those of a file and of its late rows do, so the
//! summaries of runs cannot be merged. A group therefore collects its points, and sorts them at the
//! end unless they ascend. `delta` keeps only two.
//!
//! The intermediate state is one binary value per group, with 16 bytes per point.

use std::sync::Arc;

use arrow_util::sort_keys::SortKeyEncoding;
use arrow_util::steps::{Point, RunningSum, finish};
use arrow_util::summary::{decode_points, summarize};
use datafusion::arrow::array::{ArrayRef, AsArray, Float64Array, LargeBinaryArray};
use datafusion::arrow::buffer::{Buffer, NullBuffer, OffsetBuffer, ScalarBuffer};
use datafusion::arrow::datatypes::TimestampNanosecondType;
use datafusion::common::Result;
use model::view::Statistic;

use super::accumulator::{Aggregation, GroupState, Groups};
use super::{forecast, lttb};
use crate::runs::Runs;
use crate::runtime::cancel::PeriodicCheck;

/// The points of one group.
#[derive(Debug, Default)]
pub(super) struct GroupPoints {
    points: Vec<Point>,
    /// The number of points that the last evaluation has sorted, and their sum. A window function
    /// is evaluated after each row, and continues from there.
    evaluated: usize,
    sum: RunningSum,
}

impl GroupPoints {
    fn sort(&mut self) {
        if !self.points[self.evaluated.saturating_sub(1)..].is_sorted() {
            // The points arrive in sorted runs, which the stable sort only has to merge.
            self.points.sort();
            self.sum = RunningSum::default();
        }
        self.evaluated = self.points.len();
    }

    /// Adds `added`, and keeps only the first and the last of all points.
    fn extend_ends(&mut self, mut added: impl Iterator<Item = Point>) {
        if self.points.len() < 2 {
            let missing = 2 - self.points.len();
            self.points.reserve_exact(missing);
            self.points.extend(added.by_ref().take(missing));
            self.points.sort_unstable();
        }
        if let [first, last] = &mut self.points[..] {
            let widen = |(first, last): (Point, Point), point| (first.min(point), last.max(point));
            (*first, *last) = added.fold((*first, *last), widen);
        }
    }
}

impl GroupState for GroupPoints {
    fn heap_bytes(&self) -> usize {
        self.points.capacity() * size_of::<Point>()
    }
}

/// The result of a [`SeriesAggregation`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum SeriesOutput {
    Statistic(Statistic),
    /// The summary of a bucket for this statistic, or else with all points.
    Summary(Option<Statistic>),
    /// A summary with only the last point.
    LastPoint,
    /// A forecast of this many steps.
    Forecast(usize),
    /// At most this many of the points.
    Lttb(usize),
}

/// Collects the points of each group and computes `output` from them.
#[derive(Debug)]
pub(super) struct SeriesAggregation {
    pub(super) output: SeriesOutput,
    pub(super) encoding: SortKeyEncoding,
}

impl SeriesAggregation {
    /// Returns the times and the sort keys of the values among `arguments`.
    fn columns(&self, arguments: &[ArrayRef]) -> Result<[ScalarBuffer<i64>; 2]> {
        let (values, times) = match self.output {
            SeriesOutput::Lttb(_) => (&arguments[1], &arguments[0]),
            _ => (&arguments[0], &arguments[1]),
        };
        let times = times.as_primitive::<TimestampNanosecondType>();
        let keys = self.encoding.encode(values.as_ref())?;
        Ok([times.values().clone(), keys.values().clone()])
    }

    fn extend(&self, group: &mut GroupPoints, added: impl Iterator<Item = Point>) {
        match self.output {
            SeriesOutput::Statistic(Statistic::Delta)
            | SeriesOutput::Summary(Some(Statistic::Delta))
            | SeriesOutput::LastPoint => group.extend_ends(added),
            _ => group.points.extend(added),
        }
    }

    /// Returns the points of each group as pairs of a time and a value.
    fn decode(&self, states: &mut [GroupPoints]) -> Result<impl Iterator<Item = Vec<(i64, f64)>>> {
        let mut cancellation = PeriodicCheck::default();
        for group in states.iter_mut() {
            cancellation.before(group.points.len() - group.evaluated)?;
            group.sort();
        }
        let decode = |point: &Point| (point.time, self.encoding.decode(point.key));
        let groups = states.iter();
        Ok(groups.map(move |group| group.points.iter().map(decode).collect()))
    }

    fn compute_each(&self, states: &mut [GroupPoints], statistic: Statistic) -> Result<ArrayRef> {
        let mut cancellation = PeriodicCheck::default();
        let results = states.iter_mut().map(|group| {
            cancellation.before(group.points.len() - group.evaluated)?;
            group.sort();
            let totals = group.sum.sum(statistic, &group.points, self.encoding);
            Ok(finish(statistic, totals).filter(|_| !group.points.is_empty()))
        });
        Ok(Arc::new(results.collect::<Result<Float64Array>>()?))
    }

    fn summarize_each(
        &self,
        states: &mut [GroupPoints],
        statistic: Option<Statistic>,
    ) -> Result<ArrayRef> {
        let mut bytes = Vec::new();
        let mut offsets = Vec::with_capacity(states.len() + 1);
        offsets.push(0);
        let mut cancellation = PeriodicCheck::default();
        for group in states.iter_mut() {
            cancellation.before(group.points.len() - group.evaluated)?;
            group.sort();
            let first = match self.output {
                SeriesOutput::LastPoint => group.points.len().saturating_sub(1),
                _ => 0,
            };
            summarize(&group.points[first..], statistic, self.encoding, &mut bytes);
            offsets.push(bytes.len() as i64);
        }
        bytes.shrink_to_fit();

        let nulls = NullBuffer::from_iter(states.iter().map(|group| !group.points.is_empty()));
        let offsets = OffsetBuffer::new(offsets.into());
        let summaries = LargeBinaryArray::new(offsets, Buffer::from_vec(bytes), Some(nulls));
        Ok(Arc::new(summaries))
    }
}

impl Aggregation for SeriesAggregation {
    type State = GroupPoints;

    fn reads_argument(&self, position: usize) -> bool {
        position < 2
    }

    fn update(
        &self,
        groups: &mut Groups<GroupPoints>,
        arguments: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        let [times, keys] = self.columns(arguments)?;
        groups.modify_each(rows, |group, row| {
            let time = times[row];
            let key = keys[row];
            self.extend(group, std::iter::once(Point { time, key }));
        });
        Ok(())
    }

    fn update_runs(
        &self,
        groups: &mut Groups<GroupPoints>,
        arguments: &[ArrayRef],
        runs: &Runs,
    ) -> Result<()> {
        let [times, keys] = self.columns(arguments)?;
        for (rows, group) in runs.iter() {
            let pairs = times[rows.clone()].iter().zip(&keys[rows]);
            let points = pairs.map(|(&time, &key)| Point { time, key });
            groups.modify(group, |group| self.extend(group, points));
        }
        Ok(())
    }

    fn merge(
        &self,
        groups: &mut Groups<GroupPoints>,
        exported: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        let exported = exported[0].as_binary::<i64>();
        groups.modify_each(rows, |group, row| {
            self.extend(group, decode_points(exported.value(row)));
        });
        Ok(())
    }

    fn export(&self, states: &[GroupPoints]) -> Result<Vec<ArrayRef>> {
        let mut encoded = Vec::with_capacity(states.iter().map(|group| group.points.len()).sum());
        for group in states {
            encoded.extend(group.points.iter().map(|point| point.to_bytes()));
        }
        let bytes = Buffer::from_vec(encoded.into_flattened());
        let lengths = states.iter().map(|group| size_of_val(&*group.points));
        let offsets = OffsetBuffer::from_lengths(lengths);
        Ok(vec![Arc::new(LargeBinaryArray::new(offsets, bytes, None))])
    }

    fn evaluate(&self, states: &mut [GroupPoints]) -> Result<ArrayRef> {
        match self.output {
            SeriesOutput::Statistic(statistic) => self.compute_each(states, statistic),
            SeriesOutput::Summary(statistic) => self.summarize_each(states, statistic),
            SeriesOutput::LastPoint => self.summarize_each(states, None),
            SeriesOutput::Forecast(steps) => forecast::forecast_each(self.decode(states)?, steps),
            SeriesOutput::Lttb(limit) => lttb::downsample_each(self.decode(states)?, limit),
        }
    }
}
