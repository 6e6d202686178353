//! Fills empty buckets and applies transforms to the results of one call in one series.
//!
//! Both work in the order of the result, as in InfluxDB. With `ORDER BY time DESC`, the previous
//! point is therefore the later one.

use query::Result;

use super::reduce::Point;
use crate::plan::{Aggregate, Call, Plan, Transform};
use crate::syntax::{Fill, Kind, Operator, Value};

/// Adds a point for each bucket of the call's range that has none. A series without any point
/// stays empty.
pub(super) fn fill(plan: &Plan, call: &Call, points: Vec<Point>) -> Result<Vec<Point>> {
    let timeline = &plan.timeline;
    let earliest = points.iter().map(|point| point.time).min();
    let (Some(grid), Some(aggregate), Some(earliest)) = (timeline.grid, &call.aggregate, earliest)
    else {
        return Ok(points);
    };
    if plan.fill == Fill::None || !aggregate.is_per_bucket() {
        return Ok(points);
    }

    let mut range = timeline.extended_range(call.lookback);
    if range.start == i64::MIN {
        range.start = earliest;
    }
    let mut buckets = grid.buckets(range)?;
    if timeline.is_descending {
        buckets.reverse();
    }

    let is_count = matches!(aggregate, Aggregate::Count | Aggregate::CountDistinct);
    let mut filled: Vec<Point> = Vec::with_capacity(buckets.len());
    let mut points = points.into_iter().peekable();
    // Index in `filled` of the latest point that was not filled in.
    let mut latest = None;
    for bucket in buckets {
        while let Some(point) = points.next_if(|p| timeline.order(p.time, bucket).is_le()) {
            latest = Some(filled.len());
            filled.push(point);
        }

        let previous = latest.map(|index| &filled[index]);
        if previous.is_some_and(|point| point.time == bucket) {
            continue;
        }

        let value = match (&plan.fill, previous, points.peek()) {
            (Fill::Null, ..) if is_count => Value::Integer(0),
            (Fill::Number(number), ..) => fill_value(number, call.aggregate_kind),
            (Fill::Previous, Some(previous), _) => previous.value.clone(),
            (Fill::Linear, Some(previous), Some(next)) => {
                interpolate(previous, next, bucket, grid.width)
            }
            _ => Value::Null,
        };
        filled.push(Point::new(bucket, value));
    }

    filled.extend(points);
    Ok(filled)
}

/// Returns the value of `fill(number)` in a column of type `kind`.
pub(super) fn fill_value(number: &Value, kind: Option<Kind>) -> Value {
    match kind {
        None => Value::Null,
        Some(Kind::String) => Value::string(""),
        Some(Kind::Boolean) => Value::Boolean(false),
        Some(kind) => number.clone().cast(kind),
    }
}

/// Interpolates between two buckets by their numbers. The result has the type of the neighbours.
fn interpolate(previous: &Point, next: &Point, time: i64, width: i64) -> Value {
    let (Some(from), Some(to), Some(kind)) = (
        previous.value.as_f64(),
        next.value.as_f64(),
        previous.value.kind(),
    ) else {
        return Value::Null;
    };
    // Rounded, because a bucket in which the clocks change is longer or shorter.
    let steps = |time: i64| (time.abs_diff(previous.time) as f64 / width as f64).round();
    let slope = (to - from) / steps(next.time).max(1.0);
    Value::Float(slope * steps(time) + from).cast(kind)
}

/// Applies a transform. It skips nulls and returns none.
pub(super) fn apply(transform: Transform, mut points: Vec<Point>) -> Vec<Point> {
    points.retain(|point| !point.value.is_null());
    match transform {
        Transform::Derivative {
            unit,
            is_non_negative,
        } => differences(points, is_non_negative, |change, elapsed| {
            change.calculate(
                Operator::Divide,
                &Value::Float(elapsed as f64 / unit as f64),
            )
        }),
        Transform::Difference { is_non_negative } => {
            differences(points, is_non_negative, |change, _| change)
        }
        Transform::Elapsed { unit } => {
            let elapsed = |pair: &[Point]| {
                let elapsed = pair[1].time.saturating_sub(pair[0].time);
                Point::new(pair[1].time, Value::Integer(elapsed / unit))
            };
            points.windows(2).map(elapsed).collect()
        }
        Transform::MovingAverage { points: width } => {
            let number = |point: &Point| point.value.as_f64().unwrap_or(f64::NAN);
            let mut sum = 0.0;
            let mut averages = Vec::new();
            for (index, point) in points.iter().enumerate() {
                if index >= width {
                    sum -= number(&points[index - width]);
                }
                sum += number(point);
                if index + 1 >= width {
                    averages.push(Point::new(point.time, Value::Float(sum / width as f64)));
                }
            }
            averages
        }
        Transform::CumulativeSum => {
            let mut sum = Value::Integer(0);
            for point in &mut points {
                sum = sum.calculate(Operator::Add, &point.value);
                point.value = sum.clone();
            }
            points
        }
    }
}

/// Maps the change between consecutive points, and the nanoseconds between them, to a value. Of
/// points with the same time, only the first counts.
fn differences(
    mut points: Vec<Point>,
    is_non_negative: bool,
    map: impl Fn(Value, u64) -> Value,
) -> Vec<Point> {
    points.dedup_by_key(|point| point.time);
    let mut results = Vec::new();
    for pair in points.windows(2) {
        let previous = &pair[0];
        let point = &pair[1];
        let change = match (&previous.value, &point.value) {
            // Subtract before rounding: a counter can exceed the precision of a float.
            (&Value::Unsigned(from), &Value::Unsigned(to)) => {
                Value::Float((i128::from(to) - i128::from(from)) as f64)
            }
            (from, to) => to.calculate(Operator::Subtract, from),
        };
        if !(is_non_negative && change.as_f64().is_some_and(|change| change < 0.0)) {
            let value = map(change, point.time.abs_diff(previous.time));
            results.push(Point::new(point.time, value));
        }
    }
    results
}
