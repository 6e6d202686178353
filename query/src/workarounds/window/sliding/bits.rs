//! `bool_and`, `bool_or`, `bit_and`, `bit_or`, `bit_xor`. A truth is one bit.

use datafusion::arrow::array::{ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Int64Type, UInt64Type};
use datafusion::common::{Result, ScalarValue};

use super::PartialAggregate;

/// Of some numbers: the bits that are set in all, in any, in an odd number of them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bits {
    all: u64,
    any: u64,
    odd: u64,
}

impl PartialAggregate for Bits {
    fn for_each_row(values: &[ArrayRef], mut each: impl FnMut(Bits)) -> Result<()> {
        let of = |bits: u64| {
            each(Bits {
                all: bits,
                any: bits,
                odd: bits,
            })
        };
        match values[0].as_primitive_opt::<UInt64Type>() {
            Some(unsigned) => unsigned.iter().flatten().for_each(of),
            None => cast(&values[0], &DataType::Int64)?
                .as_primitive::<Int64Type>()
                .iter()
                .flatten()
                .map(i64::cast_unsigned)
                .for_each(of),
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

/// The value of the function of this name, if it is one of these.
pub(super) fn named(function: &str) -> Option<fn(Bits) -> u64> {
    match function {
        "bool_and" | "bit_and" => Some(|bits| bits.all),
        "bool_or" | "bit_or" => Some(|bits| bits.any),
        "bit_xor" => Some(|bits| bits.odd),
        _ => None,
    }
}

/// Such a value in the type that the numbers had.
pub(super) fn as_value(bits: Option<u64>, kind: &DataType) -> Result<ScalarValue> {
    match kind {
        DataType::Boolean => Ok(ScalarValue::Boolean(bits.map(|bits| bits != 0))),
        DataType::UInt64 => Ok(ScalarValue::UInt64(bits)),
        _ => ScalarValue::Int64(bits.map(u64::cast_signed)).cast_to(kind),
    }
}
