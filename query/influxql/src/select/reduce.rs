//! Aggregates points that arrive in order, for the cases that SQL does not cover: the results of
//! subqueries, and `integral`, `top`, `bottom`, `distinct` and `mode`.

use std::cmp::Ordering;
use std::collections::HashSet;

use crate::plan::{Aggregate, Plan};
use crate::syntax::{Operator, Value};

/// Number of new points after which a selector discards those that it cannot return any more.
const PRUNE_INTERVAL: usize = 8_192;

/// One value of a call or of its input.
#[derive(Debug)]
pub(super) struct Point {
    pub time: i64,
    pub value: Value,
    /// All inputs of the point's row, if the plan returns them.
    pub inputs: Vec<Value>,
}

impl Point {
    pub(super) fn new(time: i64, value: Value) -> Point {
        let inputs = Vec::new();
        Point {
            time,
            value,
            inputs,
        }
    }
}

/// The state of one aggregate in one series.
#[derive(Default)]
pub(super) struct Reducer {
    /// The results of completed buckets.
    results: Vec<Point>,
    /// Start of the current bucket.
    bucket: i64,
    /// The points of the current bucket.
    pending: Vec<Point>,
    /// Length of `pending` after it was last pruned.
    pruned_len: usize,
    /// Time and value of the latest point of an integral.
    previous: Option<(i64, f64)>,
    /// The greatest time among the points of an integral.
    end: Option<i64>,
}

impl Reducer {
    /// Adds a point that is not null. Without an aggregate, the point itself is a result.
    pub(super) fn push(&mut self, plan: &Plan, aggregate: Option<&Aggregate>, point: Point) {
        match aggregate {
            None => self.results.push(point),
            Some(Aggregate::Integral(unit)) => self.integrate(plan, *unit, &point),
            Some(aggregate) => {
                let bucket = bucket_of(plan, point.time);
                if bucket != self.bucket {
                    self.close_bucket(plan, aggregate);
                    self.bucket = bucket;
                }
                self.pending.push(point);
                if self.pending.len() > 2 * self.pruned_len + PRUNE_INTERVAL
                    && aggregate.is_selector()
                    && !matches!(aggregate, Aggregate::Percentile(_))
                {
                    select(aggregate, &mut self.pending);
                    self.pruned_len = self.pending.len();
                }
            }
        }
    }

    /// Returns the results in the order of the plan.
    pub(super) fn finish(mut self, plan: &Plan, aggregate: Option<&Aggregate>) -> Vec<Point> {
        if let Some(aggregate) = aggregate {
            self.close_bucket(plan, aggregate);
        }
        // InfluxDB omits the last bucket of an integral if its only point is at its start.
        if let Some(end) = self.end {
            let bucket = bucket_of(plan, end);
            if plan.timeline.grid.is_some() && bucket == end {
                self.results.retain(|point| point.time != bucket);
            } else if self.results.is_empty() {
                self.add_area(bucket, 0.0);
            }
        }
        self.results
    }

    fn close_bucket(&mut self, plan: &Plan, aggregate: &Aggregate) {
        let mut points = std::mem::take(&mut self.pending);
        self.pruned_len = 0;
        if points.is_empty() {
            return;
        }
        if aggregate.is_selector() {
            select(aggregate, &mut points);
        } else if matches!(aggregate, Aggregate::Distinct) {
            keep_distinct(&mut points);
        } else {
            points = vec![Point::new(self.bucket, summarize(aggregate, points))];
        }
        points.sort_by(|left, right| plan.timeline.order(left.time, right.time));
        if !plan.keeps_point_time() && !matches!(aggregate, Aggregate::Extremes { .. }) {
            points.iter_mut().for_each(|point| point.time = self.bucket);
        }
        self.results.append(&mut points);
    }

    /// Adds the trapezoid between the previous point and `point`, cut where the earlier one's bucket
    /// ends. The area of buckets without points thus goes to the next bucket that has one.
    fn integrate(&mut self, plan: &Plan, unit: i64, point: &Point) {
        self.end = self.end.max(Some(point.time));
        let current = (point.time, point.value.as_f64().unwrap_or(f64::NAN));
        let Some(previous) = self.previous.replace(current).filter(|p| p.0 != current.0) else {
            return;
        };
        let ((start, start_value), (end, end_value)) = if previous.0 < current.0 {
            (previous, current)
        } else {
            (current, previous)
        };

        let slope = (end_value - start_value) / end.abs_diff(start) as f64;
        let value_at = |time: i64| start_value + slope * time.abs_diff(start) as f64;
        let area = |from: i64, to: i64| {
            0.5 * (value_at(from) + value_at(to)) * (to.abs_diff(from) as f64 / unit as f64)
        };

        let first_bucket = bucket_of(plan, start);
        let grid = plan.timeline.grid;
        let Some(boundary) = grid
            .and_then(|grid| grid.next_bucket(first_bucket))
            .filter(|boundary| *boundary < end)
        else {
            self.add_area(first_bucket, area(start, end));
            return;
        };

        let mut pieces = [
            (first_bucket, area(start, boundary)),
            (bucket_of(plan, end), area(boundary, end)),
        ];
        if plan.timeline.is_descending {
            pieces.reverse();
        }

        for (bucket, piece) in pieces {
            self.add_area(bucket, piece);
        }
    }

    fn add_area(&mut self, bucket: i64, area: f64) {
        let area = Value::Float(area);
        match self.results.last_mut() {
            Some(last) if last.time == bucket => {
                last.value = last.value.calculate(Operator::Add, &area)
            }
            _ => self.results.push(Point::new(bucket, area)),
        }
    }
}

fn bucket_of(plan: &Plan, time: i64) -> i64 {
    let grid = plan.timeline.grid;
    grid.map_or(plan.default_time, |grid| grid.bucket(time))
}

/// Orders points by value. The values of one input have one type and are never NaN.
fn by_value(left: &Point, right: &Point) -> Ordering {
    left.value.compare(&right.value).unwrap_or(Ordering::Equal)
}

fn sort_by_value(points: &mut [Point]) {
    points.sort_by(|left, right| by_value(left, right).then(left.time.cmp(&right.time)));
}

/// Keeps the earliest point of each value.
fn keep_distinct(points: &mut Vec<Point>) {
    sort_by_value(points);
    points.dedup_by(|right, left| left.value == right.value);
}

/// Keeps the points that a selector picks. Ties are resolved as in InfluxDB.
fn select(selector: &Aggregate, points: &mut Vec<Point>) {
    points.sort_by(|left, right| {
        let time = left.time.cmp(&right.time);
        let value = by_value(left, right);
        match selector {
            Aggregate::First => time.then(value.reverse()),
            Aggregate::Last => time.then(value).reverse(),
            Aggregate::Max | Aggregate::Extremes { is_top: true, .. } => value.reverse().then(time),
            _ => value.then(time),
        }
    });

    match selector {
        Aggregate::Percentile(percent) => {
            let rank = (points.len() as f64 * percent / 100.0 + 0.5).floor() as usize;
            points.truncate(rank);
            *points = points.pop().into_iter().collect();
        }
        Aggregate::Extremes {
            count, distinct_by, ..
        } => {
            if !distinct_by.is_empty() {
                let mut seen = HashSet::new();
                points.retain(|point| {
                    let key: Vec<&Value> = distinct_by.iter().map(|i| &point.inputs[*i]).collect();
                    // Floats cannot be hashed, but their text can.
                    seen.insert(format!("{key:?}"))
                });
            }
            points.truncate(*count);
        }
        _ => points.truncate(1),
    }
}

/// Computes an aggregate that has one result. `points` is not empty.
fn summarize(aggregate: &Aggregate, mut points: Vec<Point>) -> Value {
    let count = points.len();
    let number = |point: &Point| point.value.as_f64().unwrap_or(f64::NAN);
    let mean = points.iter().map(number).sum::<f64>() / count as f64;

    match aggregate {
        Aggregate::Count => Value::Integer(count as i64),
        Aggregate::CountDistinct => {
            keep_distinct(&mut points);
            Value::Integer(points.len() as i64)
        }
        Aggregate::Sum => points.iter().fold(Value::Integer(0), |sum, point| {
            sum.calculate(Operator::Add, &point.value)
        }),
        Aggregate::Mean => Value::Float(mean),
        Aggregate::Stddev => {
            let squares: f64 = points.iter().map(|p| (number(p) - mean).powi(2)).sum();
            Value::Float((squares / (count - 1) as f64).sqrt())
        }
        Aggregate::Median => {
            sort_by_value(&mut points);
            let low = number(&points[(count - 1) / 2]);
            let high = number(&points[count / 2]);
            Value::Float(low + (high - low) / 2.0)
        }
        Aggregate::Spread => {
            sort_by_value(&mut points);
            points[count - 1]
                .value
                .calculate(Operator::Subtract, &points[0].value)
        }
        Aggregate::Mode => {
            sort_by_value(&mut points);
            // Of equally frequent values, the earliest wins. If none repeats, the smallest does.
            let runs = points.chunk_by(|left, right| left.value == right.value);
            let repeated = runs.filter(|run| run.len() > 1);
            let best = repeated.min_by_key(|run| (std::cmp::Reverse(run.len()), run[0].time));
            best.map_or(&points[0], |run| &run[0]).value.clone()
        }
        // The other functions do not have exactly one result.
        _ => Value::Null,
    }
}
