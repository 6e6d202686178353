//! Aggregates that depend on consecutive points: `delta`, `increase`, `rate`, `integral`,
//! `time_weighted_avg` and `forecast`.
//!
//! The points of different partitions may interleave in time, so a partial result cannot be merged.
//! A group therefore collects its points and sorts them at the end. `delta` keeps only two.
//!
//! The intermediate state is one binary value per group, with 16 bytes per point: the time and the
//! value's sort key, each a little-endian `i64`.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, Float64Array, LargeBinaryArray};
use datafusion::arrow::datatypes::TimestampNanosecondType;
use datafusion::common::Result;

use super::accumulator::{Aggregation, GroupState, Groups};
use super::forecast;
use crate::arrays::sort_keys::SortKeyEncoding;
use crate::runtime::cancel::check_current;

/// One second in nanoseconds.
pub(super) const SECOND: f64 = 1e9;

/// A non-NULL value and its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Point {
    time: i64,
    /// The value's sort key, which is exact for all numeric types.
    key: i64,
}

impl GroupState for Vec<Point> {
    fn heap_bytes(&self) -> usize {
        self.capacity() * size_of::<Point>()
    }
}

/// A number that is computed from the points of a group.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Statistic {
    Delta,
    Increase,
    Rate,
    /// The area by trapezoids, with time in units of this many nanoseconds.
    Integral(f64),
    LinearAverage,
    /// The average if each value holds until the next point.
    LocfAverage,
}

impl Statistic {
    /// Computes the statistic of sorted points. Returns `None` if it is undefined.
    fn compute(self, points: &[Point], encoding: SortKeyEncoding) -> Option<f64> {
        let first = *points.first()?;
        let last = *points.last()?;

        let value = |point: Point| encoding.decode(point.key);
        let elapsed = |from: Point, to: Point| to.time.abs_diff(from.time) as f64;
        let growth = |from: Point, to: Point| {
            if to.key < from.key {
                // The counter was reset to zero.
                value(to)
            } else {
                encoding.difference(from.key, to.key)
            }
        };
        let trapezoid =
            |from: Point, to: Point| value(from).midpoint(value(to)) * elapsed(from, to);
        let rectangle = |from: Point, to: Point| value(from) * elapsed(from, to);

        let duration = (last.time > first.time).then(|| elapsed(first, last));
        Some(match self {
            Statistic::Delta => encoding.difference(first.key, last.key),
            Statistic::Increase => sum_over_steps(points, growth),
            Statistic::Rate => sum_over_steps(points, growth) / (duration? / SECOND),
            Statistic::Integral(unit) => sum_over_steps(points, trapezoid) / unit,
            Statistic::LinearAverage => sum_over_steps(points, trapezoid) / duration?,
            Statistic::LocfAverage => sum_over_steps(points, rectangle) / duration?,
        })
    }
}

/// Sums `term` over all pairs of consecutive points. Unlike `Iterator::sum`, it starts from +0.0.
fn sum_over_steps(points: &[Point], term: impl Fn(Point, Point) -> f64) -> f64 {
    points
        .windows(2)
        .fold(0.0, |sum, step| sum + term(step[0], step[1]))
}

/// The result of a [`SeriesAggregation`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum SeriesOutput {
    Statistic(Statistic),
    /// A forecast of this many steps.
    Forecast(usize),
}

/// Collects the points of each group and computes `output` from them.
#[derive(Debug)]
pub(super) struct SeriesAggregation {
    pub(super) output: SeriesOutput,
    pub(super) encoding: SortKeyEncoding,
}

impl SeriesAggregation {
    fn add(&self, points: &mut Vec<Point>, point: Point) {
        points.push(point);
        if points.len() == 3 && self.output == SeriesOutput::Statistic(Statistic::Delta) {
            points.sort_unstable();
            points.remove(1);
        }
    }
}

impl Aggregation for SeriesAggregation {
    type State = Vec<Point>;

    fn update(
        &self,
        groups: &mut Groups<Vec<Point>>,
        arguments: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        let keys = self.encoding.encode(arguments[0].as_ref())?;
        let times = arguments[1].as_primitive::<TimestampNanosecondType>();
        for (row, group) in rows {
            let time = times.value(row);
            let key = keys.value(row);
            groups.modify(group, |points| self.add(points, Point { time, key }));
        }
        Ok(())
    }

    fn merge(
        &self,
        groups: &mut Groups<Vec<Point>>,
        exported: &[ArrayRef],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> Result<()> {
        let exported = exported[0].as_binary::<i64>();
        for (row, group) in rows {
            let (words, _) = exported.value(row).as_chunks::<8>();
            let (pairs, _) = words.as_chunks::<2>();
            groups.modify(group, |points| {
                for pair in pairs {
                    let [time, key] = pair.map(i64::from_le_bytes);
                    self.add(points, Point { time, key });
                }
            });
        }
        Ok(())
    }

    fn export(&self, states: &[Vec<Point>]) -> Result<Vec<ArrayRef>> {
        let encoded = states.iter().map(|points| {
            let mut bytes = Vec::with_capacity(size_of_val(&points[..]));
            for point in points {
                bytes.extend_from_slice(&point.time.to_le_bytes());
                bytes.extend_from_slice(&point.key.to_le_bytes());
            }
            bytes
        });
        Ok(vec![Arc::new(LargeBinaryArray::from_iter_values(encoded))])
    }

    fn evaluate(&self, states: &mut [Vec<Point>]) -> Result<ArrayRef> {
        for points in states.iter_mut() {
            check_current()?;
            // The points arrive in sorted runs, which the stable sort only has to merge.
            points.sort();
        }
        match self.output {
            SeriesOutput::Statistic(statistic) => {
                let results: Float64Array = states
                    .iter()
                    .map(|points| statistic.compute(points, self.encoding))
                    .collect();
                Ok(Arc::new(results))
            }
            SeriesOutput::Forecast(steps) => {
                let decode = |point: &Point| (point.time, self.encoding.decode(point.key));
                let series = states
                    .iter()
                    .map(|points| points.iter().map(decode).collect::<Vec<_>>());
                forecast::forecast_each(series, steps)
            }
        }
    }
}
