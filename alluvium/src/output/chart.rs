//! Line charts of a query result for the terminal, drawn with `rasciigraph`.
//!
//! The first timestamp column is the x axis. Each numeric column is a series, split by the values
//! of the text columns. Every series gets its own chart and scale, so no colors are needed.

use std::io::Write;

use anyhow::{Context, ensure};
use arrow::array::{ArrayRef, AsArray, RecordBatch};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Float64Type, TimeUnit, TimestampNanosecondType};
use arrow::temporal_conversions::timestamp_ns_to_datetime;
use arrow::util::display::{ArrayFormatter, FormatOptions};

use super::table::escape_control_chars;

/// Maximum number of series, each of which takes a dozen lines.
const MAX_SERIES: usize = 12;
/// Maximum number of rows in a result.
const MAX_ROWS: u64 = 1_000_000;
/// Height of a chart in lines, without its title and time axis.
const HEIGHT: u32 = 10;
/// Columns reserved for the labels of the y axis.
const LABEL_WIDTH: usize = 14;

/// The series of a query result.
#[derive(Debug, Default)]
pub(crate) struct TextChart {
    series: Vec<Series>,
    rows: u64,
}

#[derive(Debug)]
struct Series {
    name: String,
    /// The points, in any order.
    points: Vec<Point>,
}

#[derive(Clone, Copy, Debug)]
struct Point {
    /// Nanoseconds since the Unix epoch.
    time: i64,
    /// A finite value.
    value: f64,
}

/// The points that are drawn in one column.
#[derive(Clone, Copy, Default)]
struct Bucket {
    mean: f64,
    count: f64,
}

impl TextChart {
    /// Adds the rows of `batch`. NULL, NaN and infinite values are not drawn.
    ///
    /// # Errors
    ///
    /// Fails if the result has no timestamp or no numeric column, or too many rows or series.
    pub(crate) fn push(&mut self, batch: &RecordBatch) -> anyhow::Result<()> {
        self.rows += batch.num_rows() as u64;
        ensure!(
            self.rows <= MAX_ROWS,
            "too many rows for a chart (more than {MAX_ROWS}); aggregate them with time_bucket()"
        );

        let is_time = |column: &&ArrayRef| {
            matches!(
                column.data_type(),
                DataType::Timestamp(..) | DataType::Date32
            )
        };
        let is_number = |column: &&ArrayRef| column.data_type().is_numeric();
        let times = batch
            .columns()
            .iter()
            .find(is_time)
            .filter(|_| batch.columns().iter().any(|column| is_number(&column)))
            .context(
                "a chart needs a timestamp column and a numeric column, as in: SELECT time, \
                 battery FROM phone",
            )?;
        let times = cast(times, &DataType::Timestamp(TimeUnit::Nanosecond, None))?;
        let times = times.as_primitive::<TimestampNanosecondType>();

        let options = FormatOptions::default().with_null("NULL");
        let labels = batch
            .columns()
            .iter()
            .filter(|column| !is_time(column) && !is_number(column))
            .map(|column| ArrayFormatter::try_new(column.as_ref(), &options))
            .collect::<Result<Vec<_>, _>>()?;

        let columns = batch.schema_ref().fields().iter().zip(batch.columns());
        for (field, column) in columns.filter(|(_, column)| is_number(column)) {
            let values = cast(column, &DataType::Float64)?;
            let values = values.as_primitive::<Float64Type>();
            for (row, point) in times.iter().zip(values).enumerate() {
                if let (Some(time), Some(value)) = point
                    && value.is_finite()
                {
                    let mut name = vec![field.name().clone()];
                    for label in &labels {
                        name.push(label.value(row).try_to_string()?);
                    }
                    self.series_mut(name.join(" · "))?
                        .points
                        .push(Point { time, value });
                }
            }
        }
        Ok(())
    }

    fn series_mut(&mut self, name: String) -> anyhow::Result<&mut Series> {
        let index = self
            .series
            .iter()
            .position(|series| series.name == name)
            .unwrap_or(self.series.len());
        if index == self.series.len() {
            ensure!(
                index < MAX_SERIES,
                "too many series for a chart (more than {MAX_SERIES}); select fewer columns, or \
                 fewer devices with WHERE"
            );
            let points = Vec::new();
            self.series.push(Series { name, points });
        }
        Ok(&mut self.series[index])
    }

    /// Returns the number of rows that were added.
    pub(crate) fn total_rows(&self) -> u64 {
        self.rows
    }

    /// Draws all series over the same time range, for a terminal of `width` columns.
    pub(crate) fn render(&self, out: &mut impl Write, width: usize) -> std::io::Result<()> {
        let times = || self.series.iter().flat_map(|s| &s.points).map(|p| p.time);
        let (Some(start), Some(end)) = (times().min(), times().max()) else {
            return writeln!(out, "no values to draw");
        };
        let columns = width.saturating_sub(LABEL_WIDTH).max(2);
        for series in &self.series {
            let (min, max) = value_range(series.points.iter().map(|point| point.value));
            let name = escape_control_chars(&series.name);
            writeln!(out, "{name}  (min {min}, max {max})")?;
            let plot = plot(resample(&series.points, start, end, columns));
            for line in plot.lines() {
                writeln!(out, "{}", line.trim_end())?;
            }
            let indent = plot
                .chars()
                .position(|c| matches!(c, '┤' | '┼'))
                .unwrap_or(0);
            let from = format_time(start);
            let to = format_time(end);
            let rest = columns.saturating_sub(from.len() + 1);
            writeln!(out, "{:indent$}{from} {to:>rest$}\n", "")?;
        }
        Ok(())
    }
}

/// Returns the mean of the points in each of `columns` equal parts of `start..=end`. Empty parts
/// are interpolated between their neighbors, and are NaN before the first and after the last point.
fn resample(points: &[Point], start: i64, end: i64, columns: usize) -> Vec<f64> {
    let span = end.abs_diff(start).max(1) as f64;
    let mut buckets = vec![Bucket::default(); columns];
    for &Point { time, value } in points {
        let position = time.abs_diff(start) as f64 / span * (columns - 1) as f64;
        let Bucket { mean, count } = &mut buckets[position.round() as usize];
        *count += 1.0;
        *mean += value / *count - *mean / *count;
    }

    let filled: Vec<usize> = (0..columns).filter(|&i| buckets[i].count > 0.0).collect();
    let mut values = vec![f64::NAN; columns];
    for (index, &left) in filled.iter().enumerate() {
        let right = filled.get(index + 1).copied().unwrap_or(left);
        values[left] = buckets[left].mean;
        for (step, value) in values[left..right].iter_mut().enumerate() {
            let weight = step as f64 / (right - left) as f64;
            *value = buckets[left].mean * (1.0 - weight) + buckets[right].mean * weight;
        }
    }
    values
}

/// Draws one value per column, with a labeled y axis.
fn plot(values: Vec<f64>) -> String {
    let (min, max) = value_range(values.iter().copied());
    // `rasciigraph` numbers its lines with 32 bits, counted from zero, so the range must not be
    // tiny compared with the values. Series of one element extend the axis without drawing a line.
    let min_range = (min.abs() * 1e-6).max(1e-9);
    let mut series = vec![values];
    if max - min < min_range {
        let margin = min_range.max(1.0);
        series.push(vec![(min - margin).max(f64::MIN)]);
        series.push(vec![(max + margin).min(f64::MAX)]);
    }
    rasciigraph::plot_many(series, rasciigraph::Config::default().with_height(HEIGHT))
}

/// Returns the minimum and maximum, ignoring NaN.
fn value_range(values: impl Iterator<Item = f64>) -> (f64, f64) {
    values.fold((f64::MAX, f64::MIN), |(min, max), value| {
        (min.min(value), max.max(value))
    })
}

fn format_time(ns: i64) -> String {
    timestamp_ns_to_datetime(ns)
        .map(|time| time.format("%Y-%m-%d %H:%M:%S").to_string())
        .unwrap_or_default()
}
