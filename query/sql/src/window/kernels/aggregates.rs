//! The states and results of sums, means, extremes, moments, and boolean and bitwise aggregates.

use std::sync::Arc;

use arrow_util::moments::Moments;
use arrow_util::sort_keys::{SortKeyEncoding, total_order_bits};
use datafusion::arrow::array::{ArrayRef, AsArray, Float64Array, Int64Array, UInt64Array};
use datafusion::arrow::buffer::{BooleanBuffer, NullBuffer, ScalarBuffer};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float64Type, Int64Type, UInt64Type};
use datafusion::common::{Result, exec_err};

use super::two_stacks::{State, TwoStacks};
use super::{Frames, Kernel};
use crate::window::buffers::ValueBuffer;
use crate::workarounds::aggregate::variance::statistic_by_name;

/// Returns the kernel of the aggregate `name` with a result of `data_type`, if it is one of these.
pub(in crate::window) fn by_name(
    name: &str,
    data_type: &DataType,
    is_growing: bool,
) -> Option<Box<dyn Kernel>> {
    let is_mean = name == "avg";
    let is_ordered =
        SortKeyEncoding::for_type(data_type).is_some() || *data_type == DataType::Boolean;
    Some(match (name, data_type) {
        ("sum" | "avg", DataType::Float64) if is_growing => float_sum::<PlainSum>(is_mean),
        ("sum" | "avg", DataType::Float64) => float_sum::<CompensatedSum>(is_mean),
        ("sum" | "avg", DataType::Int64 | DataType::UInt64 | DataType::Duration(_)) => {
            integer_sum(data_type, is_mean)
        }
        ("min" | "bool_and", _) if is_ordered => extreme(data_type, false),
        ("max" | "bool_or", _) if is_ordered => extreme(data_type, true),
        ("bit_and", _) if data_type.is_integer() => bitwise(data_type, |bits| bits.all),
        ("bit_or", _) if data_type.is_integer() => bitwise(data_type, |bits| bits.any),
        ("bit_xor", _) if data_type.is_integer() => bitwise(data_type, |bits| bits.odd),
        (_, DataType::Float64) => moments(statistic_by_name(name)?),
        _ => return None,
    })
}

/// Returns a mask that is NULL for the empty frames, if there are any.
fn empty_as_null(frames: Frames<'_>) -> Option<NullBuffer> {
    let has_values = |row| frames.starts[row] < frames.ends[row];
    let has_empty = frames
        .iter()
        .fold(false, |found, (start, end)| found | (start == end));
    has_empty.then(|| BooleanBuffer::collect_bool(frames.len(), has_values).into())
}

pub(super) fn to_floats(values: &ArrayRef) -> Result<ScalarBuffer<f64>> {
    let floats = cast(values, &DataType::Float64)?;
    Ok(floats.as_primitive::<Float64Type>().values().clone())
}

/// Returns integers, booleans or times as 64 bits. A large unsigned integer becomes negative.
fn to_bits(values: &ArrayRef) -> Result<ScalarBuffer<i64>> {
    if let Some(unsigned) = values.as_primitive_opt::<UInt64Type>() {
        return Ok(unsigned.values().inner().clone().into());
    }
    let integers = cast(values, &DataType::Int64)?;
    Ok(integers.as_primitive::<Int64Type>().values().clone())
}

/// Reverses [`to_bits`] for the result of each frame.
fn from_bits(bits: Vec<i64>, frames: Frames<'_>, data_type: &DataType) -> Result<ArrayRef> {
    let bits = ScalarBuffer::from(bits);
    let nulls = empty_as_null(frames);
    if *data_type == DataType::UInt64 {
        return Ok(Arc::new(UInt64Array::new(bits.into_inner().into(), nulls)));
    }
    Ok(cast(&Int64Array::new(bits, nulls), data_type)?)
}

/// A sum of floats.
trait FloatSum: State<Value = f64> {
    fn value(self) -> f64;
}

fn float_sum<S: FloatSum>(is_mean: bool) -> Box<dyn Kernel> {
    let decode = |values: &[ArrayRef], buffer: &mut ValueBuffer<f64>| {
        buffer.extend(to_floats(&values[0])?.iter().copied());
        Ok(())
    };
    TwoStacks::<S>::boxed(decode, move |sums, frames| {
        let sums = sums.iter().map(|sum| sum.value());
        // Adding opposite infinities yields a negative NaN, which would sort before all numbers.
        let sums = sums.map(|sum| if sum.is_nan() { f64::NAN } else { sum });
        let results: Vec<f64> = if is_mean {
            let counts = frames.iter().map(|(start, end)| (end - start) as i64);
            let means = sums.zip(counts).map(|(sum, count)| sum / count as f64);
            means.collect()
        } else {
            sums.collect()
        };
        let results = Float64Array::new(results.into(), empty_as_null(frames));
        Ok(Arc::new(results))
    })
}

/// The sum of a growing frame, which adds its values in their order.
#[derive(Clone, Copy)]
struct PlainSum(f64);

impl State for PlainSum {
    type Value = f64;

    fn empty() -> Self {
        PlainSum(0.0)
    }

    fn of(value: f64) -> Self {
        PlainSum(value)
    }

    fn merge(self, other: Self) -> Self {
        PlainSum(self.0 + other.0)
    }
}

impl FloatSum for PlainSum {
    fn value(self) -> f64 {
        self.0
    }
}

/// Scale factor of 2^-64, since a partial sum may overflow even if the sum of the frame does not.
/// Values below 1e-289 lose precision.
const SCALE: f64 = 1.0 / 18_446_744_073_709_551_616.0;

/// A sum in double-double precision, so that the result does not depend on where the two stacks
/// meet. `high + low` is the sum multiplied by [`SCALE`].
#[derive(Clone, Copy)]
struct CompensatedSum {
    high: f64,
    low: f64,
}

impl State for CompensatedSum {
    type Value = f64;

    fn empty() -> Self {
        CompensatedSum {
            high: 0.0,
            low: 0.0,
        }
    }

    fn of(value: f64) -> Self {
        CompensatedSum {
            high: value * SCALE,
            // The compiler can omit the addition of a negative zero.
            low: -0.0,
        }
    }

    /// Adds the rounding error of `high` to `low` (Knuth, TAOCP 4.2.2, theorem B).
    fn merge(self, other: Self) -> Self {
        let high = self.high + other.high;
        let other_rounded = high - self.high;
        let error = (self.high - (high - other_rounded)) + (other.high - other_rounded);
        CompensatedSum {
            high,
            low: self.low + other.low + error,
        }
    }
}

impl FloatSum for CompensatedSum {
    fn value(self) -> f64 {
        // The rounding error of an infinity is NaN.
        let low = if self.low.is_nan() { 0.0 } else { self.low };
        (self.high + low) / SCALE
    }
}

/// A sum of integers that cannot overflow.
#[derive(Clone, Copy)]
struct WideSum(i128);

impl State for WideSum {
    type Value = i64;

    fn empty() -> Self {
        WideSum(0)
    }

    fn of(value: i64) -> Self {
        WideSum(value.into())
    }

    fn merge(self, other: Self) -> Self {
        WideSum(self.0 + other.0)
    }
}

fn integer_sum(data_type: &DataType, is_mean: bool) -> Box<dyn Kernel> {
    let data_type = data_type.clone();
    // Unsigned values are added as signed ones that are 2^63 less.
    let is_unsigned = data_type == DataType::UInt64;
    let bias = if is_unsigned { i64::MIN } else { 0 };
    let decode = move |values: &[ArrayRef], buffer: &mut ValueBuffer<i64>| {
        buffer.extend(to_bits(&values[0])?.iter().map(|bits| bits ^ bias));
        Ok(())
    };

    TwoStacks::<WideSum>::boxed(decode, move |sums, frames| {
        let mut results = vec![0; sums.len()];
        for ((sum, (start, end)), result) in sums.iter().zip(frames.iter()).zip(&mut results) {
            let count = (end - start) as i128;
            let (sum, fits) = if is_unsigned {
                let sum = sum.0 + (count << 63);
                (sum, u64::try_from(sum).is_ok())
            } else if is_mean {
                (sum.0 / count.max(1), true)
            } else {
                (sum.0, i64::try_from(sum.0).is_ok())
            };
            if !fits {
                return sum_overflow(sum, &data_type);
            }
            *result = sum as i64;
        }
        from_bits(results, frames, &data_type)
    })
}

fn sum_overflow(sum: i128, data_type: &DataType) -> Result<ArrayRef> {
    if data_type.is_integer() {
        exec_err!(
            "integer overflow: the sum {sum} does not fit in 64 bits; cast to another type, as in \
             sum(x::DOUBLE) or sum(x::DECIMAL(38, 0))"
        )
    } else {
        exec_err!(
            "duration overflow: the sum does not fit in 64 bits; use sum(extract(epoch FROM …)) \
             to sum seconds"
        )
    }
}

/// The least of some keys.
#[derive(Clone, Copy)]
struct Least(i64);

impl State for Least {
    type Value = i64;

    fn empty() -> Self {
        Least(i64::MAX)
    }

    fn of(key: i64) -> Self {
        Least(key)
    }

    fn merge(self, other: Self) -> Self {
        Least(self.0.min(other.0))
    }
}

/// Returns `min` or `max`. Floats have their total order, in which NaN is the greatest value.
fn extreme(data_type: &DataType, is_max: bool) -> Box<dyn Kernel> {
    let data_type = data_type.clone();
    let is_float = data_type.is_floating();
    // Inverting the sign orders unsigned integers, and inverting all bits reverses the order.
    let sign = match data_type {
        DataType::UInt64 => i64::MIN,
        _ => 0,
    };
    let mask = if is_max { !sign } else { sign };

    let decode = move |values: &[ArrayRef], buffer: &mut ValueBuffer<i64>| {
        if is_float {
            let to_key = |value: &f64| total_order_bits(value.to_bits() as i64) ^ mask;
            buffer.extend(to_floats(&values[0])?.iter().map(to_key));
        } else {
            buffer.extend(to_bits(&values[0])?.iter().map(|bits| bits ^ mask));
        }
        Ok(())
    };
    TwoStacks::<Least>::boxed(decode, move |keys, frames| {
        let keys = keys.iter().map(|key| key.0 ^ mask);
        if !is_float {
            return from_bits(keys.collect(), frames, &data_type);
        }
        let floats = keys.map(|key| f64::from_bits(total_order_bits(key) as u64));
        let floats = Float64Array::new(floats.collect::<Vec<_>>().into(), empty_as_null(frames));
        Ok(cast(&floats, &data_type)?)
    })
}

/// The bits that are set in all values, in any value, and in an odd number of values.
#[derive(Clone, Copy)]
struct Bits {
    all: i64,
    any: i64,
    odd: i64,
}

impl State for Bits {
    type Value = i64;

    fn empty() -> Self {
        Bits {
            all: -1,
            any: 0,
            odd: 0,
        }
    }

    fn of(bits: i64) -> Self {
        Bits {
            all: bits,
            any: bits,
            odd: bits,
        }
    }

    fn merge(self, other: Self) -> Self {
        Bits {
            all: self.all & other.all,
            any: self.any | other.any,
            odd: self.odd ^ other.odd,
        }
    }
}

fn bitwise(data_type: &DataType, result: fn(&Bits) -> i64) -> Box<dyn Kernel> {
    let data_type = data_type.clone();
    let decode = |values: &[ArrayRef], buffer: &mut ValueBuffer<i64>| {
        buffer.extend(to_bits(&values[0])?.iter().copied());
        Ok(())
    };
    TwoStacks::<Bits>::boxed(decode, move |totals, frames| {
        from_bits(totals.iter().map(result).collect(), frames, &data_type)
    })
}

impl State for Moments {
    type Value = (f64, f64);

    fn empty() -> Self {
        Moments::default()
    }

    fn of((y, x): (f64, f64)) -> Self {
        Moments::from_pair(y, x)
    }

    fn merge(self, other: Self) -> Self {
        Moments::merge(self, other)
    }
}

/// Returns a statistic of one argument, or of a pair.
fn moments(statistic: fn(Moments) -> Option<f64>) -> Box<dyn Kernel> {
    let decode = |values: &[ArrayRef], buffer: &mut ValueBuffer<(f64, f64)>| {
        let y = to_floats(&values[0])?;
        let x = to_floats(&values[values.len() - 1])?;
        buffer.extend(y.iter().copied().zip(x.iter().copied()));
        Ok(())
    };
    TwoStacks::<Moments>::boxed(decode, move |totals, _| {
        let totals = totals.iter().copied();
        let results = totals.map(|total| (total.count > 0.0).then_some(total).and_then(statistic));
        Ok(Arc::new(results.collect::<Float64Array>()))
    })
}
