//! `sum` and `avg` of floats, with twice the digits: a value does not depend on where the two stacks meet.

use datafusion::arrow::array::{ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float64Type};
use datafusion::common::Result;

use super::Summary;

/// 2^-64: a part of a frame may have a sum beyond the largest float where the whole has not. Of what is below 1e-289 digits are lost.
const SCALE: f64 = 1.0 / 18_446_744_073_709_551_616.0;

/// Of some floats.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sum {
    /// Together they are the sum, times [`SCALE`].
    high: f64,
    low: f64,
    count: f64,
}

impl Sum {
    fn value(self) -> f64 {
        let value = (self.high + self.low) / SCALE;
        // That of two infinities has a sign, by which it would come before all numbers.
        if value.is_nan() { f64::NAN } else { value }
    }
}

impl Summary for Sum {
    fn of_each(values: &[ArrayRef], each: impl FnMut(Sum)) -> Result<()> {
        let values = cast(&values[0], &DataType::Float64)?;
        values.as_primitive::<Float64Type>().iter().flatten().map(|value| Sum { high: value * SCALE, low: 0.0, count: 1.0 }).for_each(each);
        Ok(())
    }

    /// What `high` has no digits for goes to `low` (Knuth, TAOCP 4.2.2, theorem B).
    fn and(self, other: Sum) -> Sum {
        let high = self.high + other.high;
        let part = high - self.high;
        let lost = (self.high - (high - part)) + (other.high - part);
        Sum { high, low: if high.is_finite() { self.low + other.low + lost } else { 0.0 }, count: self.count + other.count }
    }
}

/// The value of the function of this name, if it is one of these.
pub(super) fn named(function: &str) -> Option<fn(Sum) -> f64> {
    match function {
        "sum" => Some(Sum::value),
        "avg" => Some(|sum| sum.value() / sum.count),
        _ => None,
    }
}
