//! Order-preserving encoding of numbers and timestamps as `i64`, so that one implementation can
//! sort and search all of these types.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int64Array};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Float32Type, Float64Type, Int64Type, UInt64Type};
use arrow::error::Result;

/// The way in which the values of a type map to sort keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SortKeyEncoding {
    /// The key is the value.
    Signed,
    /// The key is the value minus 2^63.
    Unsigned,
    /// The key orders the bits of an `f64` like [`f64::total_cmp`].
    Float,
}

impl SortKeyEncoding {
    /// Returns the encoding of a type, or `None` if its values do not fit into 64 bits.
    pub fn for_type(data_type: &DataType) -> Option<SortKeyEncoding> {
        match data_type {
            DataType::Timestamp(..)
            | DataType::Duration(_)
            | DataType::Date32
            | DataType::Date64 => Some(SortKeyEncoding::Signed),
            _ if data_type.is_signed_integer() => Some(SortKeyEncoding::Signed),
            _ if data_type.is_unsigned_integer() => Some(SortKeyEncoding::Unsigned),
            _ if data_type.is_floating() => Some(SortKeyEncoding::Float),
            _ => None,
        }
    }

    /// Returns the key of each value. NULL stays NULL.
    pub fn encode(self, values: &dyn Array) -> Result<Int64Array> {
        Ok(match self {
            SortKeyEncoding::Signed => cast(values, &DataType::Int64)?
                .as_primitive::<Int64Type>()
                .clone(),
            SortKeyEncoding::Unsigned => cast(values, &DataType::UInt64)?
                .as_primitive::<UInt64Type>()
                .unary(|value| value as i64 ^ i64::MIN),
            // Adding zero turns -0.0 into 0.0.
            SortKeyEncoding::Float => cast(values, &DataType::Float64)?
                .as_primitive::<Float64Type>()
                .unary(|value| total_order_bits((value + 0.0).to_bits() as i64)),
        })
    }

    /// Returns the key of the nearest float to the value of `key`.
    pub(crate) fn widen(self, key: i64) -> i64 {
        total_order_bits(self.decode(key).to_bits() as i64)
    }

    /// Returns the value of a key, rounded to a float.
    #[inline]
    pub fn decode(self, key: i64) -> f64 {
        match self {
            SortKeyEncoding::Signed => key as f64,
            SortKeyEncoding::Unsigned => (key ^ i64::MIN) as u64 as f64,
            SortKeyEncoding::Float => f64::from_bits(total_order_bits(key) as u64),
        }
    }

    /// Returns the value of `to` minus that of `from`. Integers are subtracted before rounding.
    #[inline]
    pub fn difference(self, from: i64, to: i64) -> f64 {
        match self {
            SortKeyEncoding::Float => self.decode(to) - self.decode(from),
            _ => match to.checked_sub(from) {
                Some(difference) => difference as f64,
                None => (to.abs_diff(from) as f64).copysign(to as f64 - from as f64),
            },
        }
    }
}

/// Removes the sign of zeros and of NaN, so that Arrow orders floats as SQL does. Other types are
/// returned unchanged.
pub fn canonical_floats(values: &ArrayRef) -> ArrayRef {
    if let Some(floats) = values.as_primitive_opt::<Float64Type>() {
        Arc::new(floats.unary::<_, Float64Type>(|x| if x < 0.0 { x } else { x.abs() }))
    } else if let Some(floats) = values.as_primitive_opt::<Float32Type>() {
        Arc::new(floats.unary::<_, Float32Type>(|x| if x < 0.0 { x } else { x.abs() }))
    } else {
        values.clone()
    }
}

/// Converts between the bits of a float and an integer with the same total order, by inverting the
/// magnitude of negative values. The function is its own inverse.
#[inline]
pub fn total_order_bits(bits: i64) -> i64 {
    bits ^ ((bits >> 63) as u64 >> 1) as i64
}

#[cfg(test)]
mod tests {
    use arrow::array::{Float64Array, UInt64Array};

    use super::*;

    #[test]
    fn keys_preserve_order_and_value() {
        let floats = [f64::NEG_INFINITY, -2.5, -1e-300, 0.0, 1.0, f64::MAX];
        let keys = SortKeyEncoding::Float
            .encode(&Float64Array::from(floats.to_vec()))
            .unwrap();
        assert!(keys.values().is_sorted());
        for (key, value) in keys.values().iter().zip(floats) {
            assert_eq!(SortKeyEncoding::Float.decode(*key), value);
        }

        let unsigned = SortKeyEncoding::Unsigned;
        let keys = unsigned
            .encode(&UInt64Array::from(vec![7, u64::MAX - 1, u64::MAX]))
            .unwrap();
        assert!(keys.values().is_sorted());
        assert_eq!(unsigned.decode(keys.value(0)), 7.0);
        assert_eq!(unsigned.difference(keys.value(1), keys.value(2)), 1.0);
    }
}
