//! Sliding `bool_and`, `bool_or`, `bit_and`, `bit_or` and `bit_xor`. A boolean counts as one bit.
//!
//! DataFusion 55.2 rejects the first four over a sliding frame. Its `bit_xor` does not become NULL
//! again when the last value leaves the frame:
//!
//! ```sql
//! SELECT bit_xor(x) OVER (ROWS 1 PRECEDING) FROM (VALUES (1), (NULL), (NULL)) t(x)
//! -- correct: 1; 1; NULL
//! -- stock: 1; 1; 0
//! ```
//!
//! A further case:
//!
//! ```sql
//! -- An aggregate that cannot retract.
//! SELECT bool_and(x) OVER (ROWS 1 PRECEDING) FROM (VALUES (true)) t(x)
//! -- correct: true
//! -- stock: error: `retract_batch` is not implemented
//! ```

use datafusion::arrow::array::{ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Int64Type, UInt64Type};
use datafusion::common::{Result, ScalarValue};

use crate::workarounds::PartialAggregate;

/// The bits that are set in all values, in any value, and in an odd number of values.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bits {
    all: u64,
    any: u64,
    odd: u64,
}

impl PartialAggregate for Bits {
    fn for_each_row(values: &[ArrayRef], mut callback: impl FnMut(Bits)) -> Result<()> {
        let emit = |bits: u64| {
            callback(Bits {
                all: bits,
                any: bits,
                odd: bits,
            })
        };
        match values[0].as_primitive_opt::<UInt64Type>() {
            Some(unsigned) => unsigned.iter().flatten().for_each(emit),
            None => cast(&values[0], &DataType::Int64)?
                .as_primitive::<Int64Type>()
                .iter()
                .flatten()
                .map(i64::cast_unsigned)
                .for_each(emit),
        }
        Ok(())
    }

    fn merge(self, other: Bits) -> Bits {
        Bits {
            all: self.all & other.all,
            any: self.any | other.any,
            odd: self.odd ^ other.odd,
        }
    }
}

/// Returns the function that computes the result of the named aggregate, if it is one of these.
pub(super) fn finalizer_by_name(function: &str) -> Option<fn(Bits) -> u64> {
    match function {
        "bool_and" | "bit_and" => Some(|bits| bits.all),
        "bool_or" | "bit_or" => Some(|bits| bits.any),
        "bit_xor" => Some(|bits| bits.odd),
        _ => None,
    }
}

/// Converts a result to the aggregate's return type.
pub(super) fn to_scalar(bits: Option<u64>, data_type: &DataType) -> Result<ScalarValue> {
    match data_type {
        DataType::Boolean => Ok(ScalarValue::Boolean(bits.map(|bits| bits != 0))),
        DataType::UInt64 => Ok(ScalarValue::UInt64(bits)),
        _ => ScalarValue::Int64(bits.map(u64::cast_signed)).cast_to(data_type),
    }
}
