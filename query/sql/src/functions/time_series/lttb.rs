//! `lttb(time, x, points)`: the points of a series that best preserve the shape of its chart.
//!
//! The method is Largest-Triangle-Three-Buckets (Steinarsson, "Downsampling Time Series for Visual
//! Representation", 2013). It keeps the first and the last point, and divides the others into
//! buckets of equal size. From each it selects the point that forms the largest triangle with the
//! previous selection and the mean of the next bucket.

use std::sync::Arc;

use datafusion::arrow::array::{
    ArrayRef, Float64Array, ListArray, StructArray, TimestampNanosecondArray,
};
use datafusion::arrow::buffer::{NullBuffer, OffsetBuffer};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Fields, TimeUnit};
use datafusion::common::{Result, ScalarValue, plan_err};

fn point_fields() -> Fields {
    let time = DataType::Timestamp(TimeUnit::Nanosecond, None);
    Fields::from(vec![
        Field::new("time", time, true),
        Field::new("value", DataType::Float64, true),
    ])
}

/// Returns the element of the list that `lttb` returns.
pub(super) fn list_element() -> FieldRef {
    let point = DataType::Struct(point_fields());
    Arc::new(Field::new_list_field(point, true))
}

/// Parses the third argument.
pub(super) fn parse_limit(points: Option<&ScalarValue>) -> Result<usize> {
    match points.and_then(|points| points.to_string().parse().ok()) {
        Some(limit @ 2..) => Ok(limit),
        _ => plan_err!("the points of lttb must be a whole number of at least 2"),
    }
}

/// Returns a list of up to `limit` points for each series, or NULL if it has no finite value. A
/// series consists of pairs of a time and a value, sorted by time.
pub(super) fn downsample_each(
    series: impl Iterator<Item = Vec<(i64, f64)>>,
    limit: usize,
) -> Result<ArrayRef> {
    let mut selected: (Vec<i64>, Vec<f64>) = Default::default();
    let mut lengths: Vec<usize> = Vec::new();
    for mut points in series {
        points.retain(|(_, value)| value.is_finite());
        let points = downsample(points, limit);
        lengths.push(points.len());
        selected.extend(points);
    }

    let columns: Vec<ArrayRef> = vec![
        Arc::new(TimestampNanosecondArray::from(selected.0)),
        Arc::new(Float64Array::from(selected.1)),
    ];
    let nulls: NullBuffer = lengths.iter().map(|length| *length > 0).collect();
    Ok(Arc::new(ListArray::try_new(
        list_element(),
        OffsetBuffer::from_lengths(lengths),
        Arc::new(StructArray::try_new(point_fields(), columns, None)?),
        Some(nulls),
    )?))
}

fn downsample(points: Vec<(i64, f64)>, limit: usize) -> Vec<(i64, f64)> {
    if points.len() <= limit {
        return points;
    }
    let buckets = limit - 2;
    // The bucket after the last one is the last point.
    let start = |bucket: usize| (1 + bucket * (points.len() - 2) / buckets).min(points.len());

    let mut selected = vec![points[0]];
    for bucket in 0..buckets {
        // Relative times keep the precision that nanoseconds since 1970 lose as floats.
        let origin = selected[bucket];
        let relative =
            |(time, value): &(i64, f64)| (time.abs_diff(origin.0) as f64, value - origin.1);

        // The sum of the next bucket scales all areas alike, so it can replace the mean.
        let next = points[start(bucket + 1)..start(bucket + 2)].iter();
        let (next_x, next_y) = next
            .map(relative)
            .fold((0.0, 0.0), |sum, (x, y)| (sum.0 + x, sum.1 + y));
        let area = |point: &(i64, f64)| {
            let (x, y) = relative(point);
            (x * next_y - y * next_x).abs()
        };

        // Of equal triangles, `min_by` selects the earliest.
        let candidates = points[start(bucket)..start(bucket + 1)].iter();
        selected.extend(candidates.min_by(|a, b| area(b).total_cmp(&area(a))));
    }
    selected.extend(points.last());
    selected
}
