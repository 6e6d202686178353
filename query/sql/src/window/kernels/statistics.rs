//! Percentiles, `anomaly_score`, `mode` and `count(DISTINCT …)` over frames.

use std::sync::Arc;

use arrow_util::sort_keys::{canonical_floats, total_order_bits};
use datafusion::arrow::array::{ArrayRef, AsArray, Decimal128Array, Float64Array, Int64Array};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Decimal128Type, Float64Type};
use datafusion::common::Result;
use hashbrown::HashMap;

use super::aggregates::to_floats;
use super::multiset::{HeapSize, Multiset, MultisetKernel, Statistic};
use super::sorted_values::SortedValues;
use super::{Frames, Kernel};
use crate::arrays::row_format::{EncodedRow, RowFormat};
use crate::workarounds::aggregate::exact_percentiles::interpolate;

/// Minimum number of values in a frame for an anomaly score.
const MIN_FRAME_VALUES: usize = 8;
/// The standard deviation of a normal distribution, in median absolute deviations.
const MADS_PER_SIGMA: f64 = 1.4826;

/// Floats, as integers with the same total order.
type SortedFloats = SortedValues<i64>;

fn to_float_keys(values: &ArrayRef) -> Result<Vec<i64>> {
    let to_key = |value: &f64| total_order_bits(value.to_bits() as i64);
    Ok(to_floats(values)?.iter().map(to_key).collect())
}

fn float_at(values: &mut SortedFloats, rank: usize) -> f64 {
    f64::from_bits(total_order_bits(*values.get(rank)) as u64)
}

/// Returns the median of `count` values, given the value at each rank.
fn middle(count: usize, mut value_at: impl FnMut(usize) -> f64) -> f64 {
    let upper = value_at(count / 2);
    if count.is_multiple_of(2) {
        value_at(count / 2 - 1).midpoint(upper)
    } else {
        upper
    }
}

pub(in crate::window) fn median(data_type: &DataType) -> Box<dyn Kernel> {
    MultisetKernel::boxed(Percentile {
        fraction: None,
        data_type: data_type.clone(),
    })
}

pub(in crate::window) fn percentile_cont(fraction: f64, data_type: &DataType) -> Box<dyn Kernel> {
    MultisetKernel::boxed(Percentile {
        fraction: Some(fraction),
        data_type: data_type.clone(),
    })
}

/// `percentile_cont`, or without a fraction `median`, which rounds differently.
struct Percentile {
    fraction: Option<f64>,
    data_type: DataType,
}

impl Statistic for Percentile {
    type Set = SortedFloats;
    type Summary = Option<f64>;

    fn decode(&self, values: &[ArrayRef]) -> Result<Vec<i64>> {
        to_float_keys(&values[0])
    }

    fn summarize(&self, values: &mut SortedFloats) -> Option<f64> {
        let last = values.len().checked_sub(1)?;
        let Some(fraction) = self.fraction else {
            return Some(middle(values.len(), |rank| float_at(values, rank)));
        };
        let rank = fraction * last as f64;
        let index = rank as usize;
        let lower = float_at(values, index);
        let upper = float_at(values, last.min(index + 1));
        Some(interpolate(lower, upper, rank - index as f64))
    }

    fn finish(&self, results: Vec<Option<f64>>, _frames: Frames<'_>) -> Result<ArrayRef> {
        Ok(cast(&Float64Array::from(results), &self.data_type)?)
    }
}

pub(in crate::window) fn decimal_median(data_type: &DataType) -> Box<dyn Kernel> {
    MultisetKernel::boxed(DecimalMedian(data_type.clone()))
}

/// The median of 128-bit decimals. It rounds towards zero, as the aggregate does.
struct DecimalMedian(DataType);

impl Statistic for DecimalMedian {
    type Set = SortedValues<i128>;
    type Summary = Option<i128>;

    fn decode(&self, values: &[ArrayRef]) -> Result<Vec<i128>> {
        Ok(values[0].as_primitive::<Decimal128Type>().values().to_vec())
    }

    fn summarize(&self, values: &mut Self::Set) -> Option<i128> {
        let last = values.len().checked_sub(1)?;
        let lower = *values.get(last / 2);
        Some(lower.midpoint(*values.get(last.div_ceil(2))))
    }

    fn finish(&self, medians: Vec<Option<i128>>, _frames: Frames<'_>) -> Result<ArrayRef> {
        let medians = Decimal128Array::from(medians);
        Ok(Arc::new(medians.with_data_type(self.0.clone())))
    }
}

pub(in crate::window) fn anomaly_score() -> Box<dyn Kernel> {
    MultisetKernel::boxed(AnomalyScore)
}

/// The absolute modified z-score (Iglewicz and Hoaglin, 1993) of each row within its frame.
struct AnomalyScore;

/// The median of a frame and the median absolute deviation from it.
#[derive(Clone)]
struct Spread {
    center: f64,
    deviation: f64,
}

impl HeapSize for Spread {}

impl Statistic for AnomalyScore {
    type Set = SortedFloats;
    type Summary = Option<Spread>;

    const READS_CURRENT_ROW: bool = true;

    fn decode(&self, values: &[ArrayRef]) -> Result<Vec<i64>> {
        to_float_keys(&values[0])
    }

    fn summarize(&self, values: &mut SortedFloats) -> Option<Spread> {
        let count = values.len();
        if count < MIN_FRAME_VALUES {
            return None;
        }
        let center = middle(count, |rank| float_at(values, rank));
        let deviation = if center.is_finite() {
            middle(count, |rank| deviation_at(values, center, rank))
        } else {
            f64::NAN
        };
        Some(Spread { center, deviation })
    }

    fn finish(&self, spreads: Vec<Option<Spread>>, frames: Frames<'_>) -> Result<ArrayRef> {
        let values = frames.arguments[0].as_primitive::<Float64Type>();
        let scores = spreads.into_iter().zip(values).map(|(spread, value)| {
            let Spread { center, deviation } = spread?;
            // In a frame without deviation, the median scores 0 and any other value infinity.
            Some(if value? == center {
                0.0
            } else {
                ((value? - center) / (MADS_PER_SIGMA * deviation)).abs()
            })
        });
        Ok(Arc::new(scores.collect::<Float64Array>()))
    }
}

/// Returns the distance from the median `center` that has `rank` smaller distances, for a rank of
/// the middle. The nearest values are consecutive, and a binary search finds the first of them.
fn deviation_at(values: &mut SortedFloats, center: f64, rank: usize) -> f64 {
    let mut low = 0;
    let mut high = values.len() - rank - 1;
    let mut distance = |index| (float_at(values, index) - center).abs();
    while low < high {
        let first = low.midpoint(high);
        if distance(first)
            .total_cmp(&distance(first + rank + 1))
            .is_gt()
        {
            low = first + 1;
        } else {
            high = first;
        }
    }
    std::cmp::max_by(distance(low), distance(low + rank), f64::total_cmp)
}

fn encode(format: &RowFormat, values: &[ArrayRef]) -> Result<Vec<EncodedRow>> {
    let rows = format.encode(values)?;
    Ok(rows.iter().map(|row| row.data().into()).collect())
}

fn decode(format: &RowFormat, keys: &[Option<EncodedRow>]) -> Result<ArrayRef> {
    let mut columns = format.decode(keys.iter().map(Option::as_deref))?;
    Ok(columns.swap_remove(0))
}

pub(in crate::window) fn percentile_disc(fraction: f64, format: RowFormat) -> Box<dyn Kernel> {
    MultisetKernel::boxed(DiscretePercentile { fraction, format })
}

struct DiscretePercentile {
    fraction: f64,
    format: RowFormat,
}

impl Statistic for DiscretePercentile {
    type Set = SortedValues<EncodedRow>;
    type Summary = Option<EncodedRow>;

    fn decode(&self, values: &[ArrayRef]) -> Result<Vec<EncodedRow>> {
        encode(&self.format, &[canonical_floats(&values[0])])
    }

    fn summarize(&self, values: &mut Self::Set) -> Option<EncodedRow> {
        values.percentile(self.fraction).cloned()
    }

    fn finish(&self, keys: Vec<Option<EncodedRow>>, _frames: Frames<'_>) -> Result<ArrayRef> {
        decode(&self.format, &keys)
    }
}

/// The number of occurrences of each value.
#[derive(Default)]
struct Frequencies {
    counts: HashMap<EncodedRow, usize>,
    heap_bytes: usize,
}

impl Frequencies {
    /// Adds an occurrence of `value`, and returns their number.
    fn add(&mut self, value: &EncodedRow) -> usize {
        if let Some(count) = self.counts.get_mut(value) {
            *count += 1;
            return *count;
        }
        self.heap_bytes += value.heap_bytes();
        self.counts.insert(value.clone(), 1);
        1
    }
}

impl Multiset for Frequencies {
    type Value = EncodedRow;

    fn clear(&mut self) {
        // Clearing takes time in proportion to the capacity.
        let count = self.counts.len();
        self.counts.clear();
        self.counts.shrink_to(4 * count + 64);
        self.heap_bytes = 0;
    }

    fn insert(&mut self, value: &EncodedRow) {
        self.add(value);
    }

    fn remove(&mut self, value: &EncodedRow) {
        let count = self.counts.get_mut(value).expect("the value was inserted");
        *count -= 1;
        if *count == 0 {
            self.counts.remove(value);
            self.heap_bytes -= value.heap_bytes();
        }
    }

    fn size(&self) -> usize {
        self.counts.allocation_size() + self.heap_bytes
    }
}

pub(in crate::window) fn count_distinct(format: RowFormat) -> Box<dyn Kernel> {
    MultisetKernel::boxed(DistinctCount(format))
}

struct DistinctCount(RowFormat);

impl Statistic for DistinctCount {
    type Set = Frequencies;
    type Summary = i64;

    fn decode(&self, values: &[ArrayRef]) -> Result<Vec<EncodedRow>> {
        encode(&self.0, values)
    }

    fn summarize(&self, values: &mut Frequencies) -> i64 {
        values.counts.len() as i64
    }

    fn finish(&self, counts: Vec<i64>, _frames: Frames<'_>) -> Result<ArrayRef> {
        Ok(Arc::new(Int64Array::from(counts)))
    }
}

/// Returns `mode` for a growing frame.
pub(in crate::window) fn mode(format: RowFormat) -> Box<dyn Kernel> {
    MultisetKernel::boxed(Mode(format))
}

struct Mode(RowFormat);

/// The frequencies of a growing frame, with the least of its most frequent values.
#[derive(Default)]
struct MostFrequent {
    frequencies: Frequencies,
    value: Option<EncodedRow>,
    count: usize,
}

impl Multiset for MostFrequent {
    type Value = EncodedRow;

    fn clear(&mut self) {
        self.frequencies.clear();
        self.value = None;
        self.count = 0;
    }

    fn insert(&mut self, value: &EncodedRow) {
        let count = self.frequencies.add(value);
        if count > self.count || (count == self.count && Some(value) < self.value.as_ref()) {
            self.value = Some(value.clone());
            self.count = count;
        }
    }

    fn remove(&mut self, _value: &EncodedRow) {
        unreachable!("no value leaves a growing frame");
    }

    fn size(&self) -> usize {
        self.frequencies.size()
    }
}

impl Statistic for Mode {
    type Set = MostFrequent;
    type Summary = Option<EncodedRow>;

    fn decode(&self, values: &[ArrayRef]) -> Result<Vec<EncodedRow>> {
        encode(&self.0, &[canonical_floats(&values[0])])
    }

    fn summarize(&self, values: &mut MostFrequent) -> Option<EncodedRow> {
        values.value.clone()
    }

    fn finish(&self, keys: Vec<Option<EncodedRow>>, _frames: Frames<'_>) -> Result<ArrayRef> {
        decode(&self.0, &keys)
    }
}
