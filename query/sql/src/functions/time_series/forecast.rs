//! `forecast(x, time, steps)`: extrapolation of a series with a 95 % prediction interval.
//!
//! The series is resampled to its median spacing. If it has a season, MSTL (Bandara, Hyndman and
//! Bergmeir, 2021) separates that from the trend. The rest is predicted by exponential smoothing
//! with automatic model selection. Both models come from `augurs`.

use std::sync::Arc;

use augurs::ets::AutoETS;
use augurs::mstl::MSTLModel;
use augurs::{Fit, Forecast, Predict};
use datafusion::arrow::array::{
    ArrayRef, Float64Array, ListArray, StructArray, TimestampNanosecondArray,
};
use datafusion::arrow::buffer::{NullBuffer, OffsetBuffer};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Fields, TimeUnit};
use datafusion::common::{DataFusionError, Result, exec_datafusion_err};

use crate::runtime::cancel::check_current;

/// Maximum number of steps to predict.
pub(super) const MAX_STEPS: usize = 10_000;
/// Minimum number of points for which a model can be fitted.
const MIN_POINTS: usize = 10;
/// Maximum number of points after resampling. Fitting a model cannot be interrupted, so older
/// points are ignored.
const MAX_POINTS: usize = 10_000;
/// A season must repeat at least this often.
const MIN_CYCLES: usize = 3;
/// Coverage of the prediction interval.
const LEVEL: f64 = 0.95;
/// Differences below this fraction of the series' amplitude count as rounding errors.
const TOLERANCE: f64 = 1e-6;

/// One predicted point.
struct Prediction {
    time: i64,
    value: f64,
    lower: f64,
    upper: f64,
}

fn prediction_fields() -> Fields {
    let time = DataType::Timestamp(TimeUnit::Nanosecond, None);
    Fields::from(vec![
        Field::new("time", time, true),
        Field::new("value", DataType::Float64, true),
        Field::new("lower", DataType::Float64, true),
        Field::new("upper", DataType::Float64, true),
    ])
}

/// Returns the element of the list that `forecast` returns.
pub(super) fn list_element() -> FieldRef {
    let prediction = DataType::Struct(prediction_fields());
    Arc::new(Field::new_list_field(prediction, true))
}

/// Returns a list of `steps` predictions for each series, or NULL if it is too short. A series
/// consists of pairs of a time and a value, sorted by time.
pub(super) fn forecast_each(
    series: impl Iterator<Item = Vec<(i64, f64)>>,
    steps: usize,
) -> Result<ArrayRef> {
    let mut predictions: Vec<Prediction> = Vec::new();
    let mut lengths: Vec<usize> = Vec::new();
    for points in series {
        check_current()?;
        let forecast = forecast(points, steps)?;
        lengths.push(forecast.len());
        predictions.extend(forecast);
    }

    let column = |field: fn(&Prediction) -> f64| -> ArrayRef {
        Arc::new(Float64Array::from_iter_values(
            predictions.iter().map(field),
        ))
    };
    let times = predictions.iter().map(|prediction| prediction.time);
    let columns: Vec<ArrayRef> = vec![
        Arc::new(TimestampNanosecondArray::from_iter_values(times)),
        column(|prediction| prediction.value),
        column(|prediction| prediction.lower),
        column(|prediction| prediction.upper),
    ];

    let nulls: NullBuffer = lengths.iter().map(|length| *length > 0).collect();
    Ok(Arc::new(ListArray::try_new(
        list_element(),
        OffsetBuffer::from_lengths(lengths),
        Arc::new(StructArray::try_new(prediction_fields(), columns, None)?),
        Some(nulls),
    )?))
}

/// Returns the predictions for one series, or none if it is too short.
fn forecast(mut points: Vec<(i64, f64)>, steps: usize) -> Result<Vec<Prediction>> {
    points.retain(|(_, value)| value.is_finite());
    points.dedup_by_key(|(time, _)| *time);
    if points.len() < MIN_POINTS {
        return Ok(Vec::new());
    }

    let spacing = median_spacing(&points);
    let mut values = resample(&points, spacing);
    if values.len() < MIN_POINTS {
        return Ok(Vec::new());
    }

    // MSTL computes with 32-bit floats, which would lose the variation of a large counter.
    let mean = values.iter().sum::<f64>() / values.len() as f64;
    let amplitude = values
        .iter()
        .map(|value| (value - mean).abs())
        .fold(f64::MIN_POSITIVE, f64::max);
    for value in &mut values {
        *value = (*value - mean) / amplitude;
    }

    let Forecast { point, intervals } = predict(&values, steps)?;
    let (lower, upper) = intervals
        .as_ref()
        .map_or((&point, &point), |bounds| (&bounds.lower, &bounds.upper));

    let mut time = points[points.len() - 1].0;
    let mut predictions = Vec::with_capacity(steps);
    for ((value, lower), upper) in point.iter().zip(lower).zip(upper) {
        time = time.checked_add_unsigned(spacing).ok_or_else(|| {
            exec_datafusion_err!("the forecast extends beyond the year 2262; use fewer steps")
        })?;
        predictions.push(Prediction {
            time,
            value: mean + amplitude * value,
            lower: mean + amplitude * lower,
            upper: mean + amplitude * upper,
        });
    }
    Ok(predictions)
}

/// Returns the median distance between two or more points, in nanoseconds.
fn median_spacing(points: &[(i64, f64)]) -> u64 {
    let mut gaps: Vec<u64> = points
        .windows(2)
        .map(|pair| pair[1].0.abs_diff(pair[0].0))
        .collect();
    let middle = (gaps.len() - 1) / 2;
    *gaps.select_nth_unstable(middle).1
}

/// Interpolates the points linearly at times that are `spacing` apart and end with the last point.
fn resample(points: &[(i64, f64)], spacing: u64) -> Vec<f64> {
    let first = points[0].0;
    let last = points[points.len() - 1].0;
    let steps = (last.abs_diff(first) / spacing).min(MAX_POINTS as u64 - 1);
    let value_at = |time: i64| {
        let next = points.partition_point(|point| point.0 < time).max(1);
        let (from, low) = points[next - 1];
        let (to, high) = points[next];
        low + (high - low) * (time.abs_diff(from) as f64 / to.abs_diff(from) as f64)
    };
    (0..=steps)
        .rev()
        .map(|step| value_at(last.saturating_sub_unsigned(step * spacing)))
        .collect()
}

/// Predicts evenly spaced values between -1 and 1.
fn predict(values: &[f64], steps: usize) -> Result<Forecast> {
    // A model cannot be fitted to a straight line, because it has no error to minimize.
    if difference_variance(values, 1).sqrt() < TOLERANCE / values.len() as f64 {
        let last = values[values.len() - 1];
        let slope = (last - values[0]) / (values.len() - 1) as f64;
        return Ok(Forecast {
            point: (1..=steps).map(|step| last + slope * step as f64).collect(),
            intervals: None,
        });
    }
    match detect_period(values) {
        Some(period) => {
            let trend = AutoETS::non_seasonal().into_trend_model();
            fit_and_predict(&MSTLModel::new(vec![period], trend), values, steps)
        }
        None => fit_and_predict(&AutoETS::non_seasonal(), values, steps),
    }
}

fn fit_and_predict(model: &impl Fit, values: &[f64], steps: usize) -> Result<Forecast> {
    let fitted = model.fit(values).map_err(model_error)?;
    fitted.predict(steps, LEVEL).map_err(model_error)
}

fn model_error(error: impl std::fmt::Display) -> DataFusionError {
    exec_datafusion_err!("forecast cannot fit a model to a series ({error}); use a longer range")
}

/// Returns the length of the series' season in points, if it has one.
///
/// This is the cumulative mean normalized difference of YIN (de Cheveigné and Kawahara, 2002). The
/// periodogram of `augurs` is too coarse: it finds 25 for two weeks of hourly values.
fn detect_period(values: &[f64]) -> Option<usize> {
    // The score of a lag is near 0 for the period and its multiples, and near 1 for noise.
    let mut total = 0.0;
    let scores: Vec<f64> = (1..=values.len() / MIN_CYCLES)
        .map(|lag| {
            let variance = difference_variance(values, lag);
            total += variance;
            variance * lag as f64 / total
        })
        .collect();
    let best = scores.iter().copied().fold(f64::INFINITY, f64::min);
    // A short series needs a better score, which is less likely to be chance.
    if best > 0.5 - 1.0 / (values.len() as f64).sqrt() {
        return None;
    }
    // The period is at the bottom of the first dip that is about as deep as the deepest.
    let dip = scores.iter().position(|score| *score <= best + 0.1)?;
    (dip..scores.len().min(dip + dip / 4 + 2))
        .min_by(|a, b| scores[*a].total_cmp(&scores[*b]))
        .map(|index| index + 1)
}

/// Returns the variance of the differences between values that are `lag` apart. A linear trend does
/// not affect it.
fn difference_variance(values: &[f64], lag: usize) -> f64 {
    let differences = || values[lag..].iter().zip(values).map(|(a, b)| a - b);
    let count = (values.len() - lag) as f64;
    let mean = differences().sum::<f64>() / count;
    differences().map(|d| (d - mean).powi(2)).sum::<f64>() / count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn period_is_exact_despite_a_trend() {
        for period in [4, 7, 24, 96] {
            let values: Vec<f64> = (0..period * 5)
                .map(|i| (i as f64 / period as f64 * std::f64::consts::TAU).sin() + i as f64 * 0.3)
                .collect();
            assert_eq!(detect_period(&values), Some(period));
        }
        let parabola: Vec<f64> = (0..100).map(|i| f64::from(i * i)).collect();
        assert_eq!(detect_period(&parabola), None);
    }

    #[test]
    fn missing_points_are_interpolated() {
        let points = [(0, 0.0), (10, 1.0), (20, 2.0), (60, 10.0)];
        assert_eq!(median_spacing(&points), 10);
        assert_eq!(resample(&points, 10), [0.0, 1.0, 2.0, 4.0, 6.0, 8.0, 10.0]);
    }
}
