//! Converts the values of a result to Arrow arrays.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, BooleanArray, Float64Array, Int64Array, StringArray, TimestampNanosecondArray,
    UInt64Array,
};
use arrow::datatypes::DataType;

use crate::syntax::{Kind, Value};

/// Returns the Arrow type of a column. One that does not exist has floats.
pub(crate) fn data_type(kind: Option<Kind>) -> DataType {
    match kind {
        None | Some(Kind::Float) => DataType::Float64,
        Some(Kind::Integer) => DataType::Int64,
        Some(Kind::Unsigned) => DataType::UInt64,
        Some(Kind::Boolean) => DataType::Boolean,
        Some(Kind::String | Kind::Tag) => DataType::Utf8,
    }
}

/// Builds an array of `data_type`. A value that the type cannot represent becomes null.
pub(crate) fn to_array(data_type: &DataType, values: &[Value]) -> ArrayRef {
    let values = values.iter();
    let integer = |value: &Value| value.as_i128().or_else(|| Some(value.as_f64()? as i128));
    let signed = |value: &Value| i64::try_from(integer(value)?).ok();

    match data_type {
        DataType::Float64 => Arc::new(values.map(Value::as_f64).collect::<Float64Array>()),
        DataType::Int64 => Arc::new(values.map(signed).collect::<Int64Array>()),
        DataType::Timestamp(..) => {
            Arc::new(values.map(signed).collect::<TimestampNanosecondArray>())
        }
        DataType::UInt64 => {
            let unsigned = values.map(|value| u64::try_from(integer(value)?).ok());
            Arc::new(unsigned.collect::<UInt64Array>())
        }
        DataType::Boolean => {
            let flags = values.map(|value| match value {
                Value::Boolean(flag) => Some(*flag),
                _ => None,
            });
            Arc::new(flags.collect::<BooleanArray>())
        }
        _ => Arc::new(values.map(Value::as_str).collect::<StringArray>()),
    }
}
