//! Sliding `sum` and `avg` of floats in double-double precision, so that the result does not depend
//! on where the two stacks meet.
//!
//! DataFusion 55.2 subtracts the values that leave the frame, which loses small values next to a
//! large one:
//!
//! ```sql
//! SELECT sum(x) OVER (ROWS 1 PRECEDING) FROM (VALUES (1e17), (1.0), (2.0)) t(x)
//! -- correct: 1e17; 1e17; 3.0
//! -- stock: 1e17; 1e17; 0.0
//! ```

use datafusion::arrow::array::{ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float64Type};
use datafusion::common::Result;

use crate::workarounds::PartialAggregate;

/// Scale factor of 2^-64, since a partial sum may overflow even if the sum of the frame does not.
/// Values below 1e-289 lose precision.
const SCALE: f64 = 1.0 / 18_446_744_073_709_551_616.0;

/// Compensated sum and count of a set of floats.
#[derive(Clone, Copy, Debug)]
pub(super) struct CompensatedSum {
    /// `high + low` is the sum multiplied by [`SCALE`].
    high: f64,
    low: f64,
    count: f64,
}

impl CompensatedSum {
    fn value(self) -> f64 {
        let value = (self.high + self.low) / SCALE;
        // Adding opposite infinities yields a negative NaN, which would sort before all numbers.
        if value.is_nan() { f64::NAN } else { value }
    }
}

impl PartialAggregate for CompensatedSum {
    fn for_each_row(values: &[ArrayRef], callback: impl FnMut(CompensatedSum)) -> Result<()> {
        let values = cast(&values[0], &DataType::Float64)?;
        values
            .as_primitive::<Float64Type>()
            .iter()
            .flatten()
            .map(|value| CompensatedSum {
                high: value * SCALE,
                low: 0.0,
                count: 1.0,
            })
            .for_each(callback);
        Ok(())
    }

    /// Adds the rounding error of `high` to `low` (Knuth, TAOCP 4.2.2, theorem B).
    fn merge(self, other: CompensatedSum) -> CompensatedSum {
        let high = self.high + other.high;
        let other_rounded = high - self.high;
        let error = (self.high - (high - other_rounded)) + (other.high - other_rounded);
        CompensatedSum {
            high,
            low: if high.is_finite() {
                self.low + other.low + error
            } else {
                0.0
            },
            count: self.count + other.count,
        }
    }
}

/// Returns the finalizer for `function`, if it is `sum` or `avg`.
pub(super) fn finalizer_by_name(function: &str) -> Option<fn(CompensatedSum) -> f64> {
    match function {
        "sum" => Some(CompensatedSum::value),
        "avg" => Some(|sum| sum.value() / sum.count),
        _ => None,
    }
}
