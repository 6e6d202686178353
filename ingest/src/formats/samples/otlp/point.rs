//! Reads an OTLP data point, and lists its samples in the form of Prometheus.
//!
//! ```text
//! number    = 3: time   4: double | 6: sfixed64                              7: KeyValue*    8: flags
//! histogram = 3: time   4: count   5: sum   6: bucket count*   7: bound*     9: KeyValue*   10: flags
//! summary   = 3: time   4: count   5: sum   6: (1: quantile   2: value)*     7: KeyValue*    8: flags
//! ```

use crate::formats::samples::wire::{Fields, InvalidMessage, Payload};
use crate::rows::LineError;
use crate::rows::record::Value;

/// The flag of a point that only marks its series as stale.
const NO_RECORDED_VALUE: u64 = 1;

/// The type of a metric.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MetricKind {
    Gauge,
    Sum,
    Histogram,
    ExponentialHistogram,
    Summary,
}

impl MetricKind {
    /// Returns the kind whose points are in the field `number` of a `Metric`.
    pub(super) fn from_field(number: u64) -> Option<MetricKind> {
        Some(match number {
            5 => MetricKind::Gauge,
            7 => MetricKind::Sum,
            9 => MetricKind::Histogram,
            10 => MetricKind::ExponentialHistogram,
            11 => MetricKind::Summary,
            _ => return None,
        })
    }

    /// Returns the field of a point that has its attributes.
    pub(super) fn attributes_field(self) -> u64 {
        match self {
            MetricKind::Histogram => 9,
            MetricKind::ExponentialHistogram => 1,
            _ => 7,
        }
    }

    /// Returns the label for [`Sample::bound`], if a point has several samples.
    pub(super) fn bound_label(self) -> Option<&'static [u8]> {
        match self {
            MetricKind::Histogram => Some(b"le"),
            MetricKind::Summary => Some(b"quantile"),
            _ => None,
        }
    }
}

/// One row of a point.
pub(super) struct Sample {
    /// The end of the table's name.
    pub(super) suffix: &'static str,
    /// The upper bound of a bucket, or a quantile.
    pub(super) bound: Option<f64>,
    pub(super) value: Value,
}

impl Sample {
    fn float(suffix: &'static str, bound: Option<f64>, value: f64) -> Sample {
        Sample {
            suffix,
            bound,
            value: Value::F64(value),
        }
    }
}

/// Maximum number of buckets or quantiles of a point.
const MAX_BOUNDS: usize = 10_000;
const TOO_MANY_BOUNDS: InvalidMessage =
    InvalidMessage("a point has more than 10,000 buckets or quantiles");

/// Returns the time of a point in nanoseconds since the Unix epoch.
pub(super) fn read_time(point: Fields<'_>) -> Result<i64, LineError> {
    let time = point.get(3)?.map_or(Ok(0), Payload::fixed64)?;
    let valid = i64::try_from(time).ok().filter(|time| *time > 0);
    valid.ok_or_else(|| {
        LineError::parse(format!(
            "invalid time_unix_nano {time}: set it to the time of the measurement"
        ))
    })
}

/// Returns the samples of a point. One without a recorded value has a single NaN.
pub(super) fn read_samples(point: Fields<'_>, kind: MetricKind) -> Result<Vec<Sample>, LineError> {
    let flags = match kind {
        MetricKind::Histogram | MetricKind::ExponentialHistogram => point.get(10)?,
        _ => point.get(8)?,
    };
    if flags.map_or(Ok(0), Payload::varint)? & NO_RECORDED_VALUE != 0 {
        return Ok(vec![Sample::float("", None, f64::NAN)]);
    }

    match kind {
        MetricKind::Gauge | MetricKind::Sum => Ok(vec![read_number(point)?]),
        MetricKind::Histogram => read_histogram(point),
        MetricKind::Summary => Ok(read_summary(point)?),
        MetricKind::ExponentialHistogram => Err(LineError::parse(
            "exponential histograms are not supported: use the aggregation explicit_bucket_histogram"
                .to_owned(),
        )),
    }
}

fn read_number(point: Fields<'_>) -> Result<Sample, InvalidMessage> {
    let double = point.get(4)?.map(Payload::double).transpose()?;
    let value = match (double, point.get(6)?) {
        (Some(double), None) => Value::F64(double),
        // In JSON, an integer may come with a double that is `null`.
        (_, Some(integer)) if double.is_none_or(f64::is_nan) => {
            Value::I64(integer.fixed64()?.cast_signed())
        }
        _ => return Err(InvalidMessage("a point needs either as_double or as_int")),
    };
    Ok(Sample {
        suffix: "",
        bound: None,
        value,
    })
}

fn read_histogram(point: Fields<'_>) -> Result<Vec<Sample>, LineError> {
    let count = point.get(4)?.map_or(Ok(0), Payload::fixed64)? as f64;
    let counts = read_numbers(point, 6, |count| count as f64)?;
    let bounds = read_numbers(point, 7, f64::from_bits)?;
    let is_ascending = bounds.is_sorted_by(|a, b| a < b) && !bounds.iter().any(|b| b.is_nan());
    // Some senders list the last bound, which is implied, and then omit the bucket above it.
    let has_all_counts = counts.len().max(1) == bounds.len() + 1
        || (counts.len() == bounds.len() && bounds.last() == Some(&f64::INFINITY));
    if !is_ascending || !has_all_counts {
        return Err(LineError::parse(
            "invalid histogram: explicit_bounds must increase, and bucket_counts must have one \
             element more"
                .to_owned(),
        ));
    }

    let sum = point.get(5)?.map(Payload::double).transpose()?;
    let mut samples = Vec::from_iter(sum.map(|sum| Sample::float("_sum", None, sum)));
    samples.push(Sample::float("_count", None, count));

    let mut cumulative = 0.0;
    for (bound, count) in bounds.into_iter().zip(counts) {
        cumulative += count;
        if bound < f64::INFINITY {
            samples.push(Sample::float("_bucket", Some(bound), cumulative));
        }
    }
    samples.push(Sample::float("_bucket", Some(f64::INFINITY), count));
    Ok(samples)
}

fn read_summary(mut point: Fields<'_>) -> Result<Vec<Sample>, InvalidMessage> {
    let double = |fields: Fields<'_>, number| fields.get(number)?.map_or(Ok(0.0), Payload::double);
    let count = point.get(4)?.map_or(Ok(0), Payload::fixed64)? as f64;
    let sum = double(point, 5)?;

    let mut samples = Vec::new();
    while let Some(pair) = point.next_bytes(6)?.map(Fields) {
        samples.push(Sample::float("", Some(double(pair, 1)?), double(pair, 2)?));
        if samples.len() > MAX_BOUNDS {
            return Err(TOO_MANY_BOUNDS);
        }
    }
    samples.push(Sample::float("_sum", None, sum));
    samples.push(Sample::float("_count", None, count));
    Ok(samples)
}

/// Returns the elements of the repeated field `number`, which have 64 bits each.
fn read_numbers(
    mut point: Fields<'_>,
    number: u64,
    convert: fn(u64) -> f64,
) -> Result<Vec<f64>, InvalidMessage> {
    let mut numbers = Vec::new();
    while let Some((found, payload)) = point.next_field()? {
        if found == number {
            numbers.extend(
                payload
                    .repeated_fixed64()?
                    .take(MAX_BOUNDS + 1)
                    .map(convert),
            );
        }
        if numbers.len() > MAX_BOUNDS {
            return Err(TOO_MANY_BOUNDS);
        }
    }
    Ok(numbers)
}
