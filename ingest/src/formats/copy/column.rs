//! Parses the values of one column, in PostgreSQL's text or binary format.
//!
//! The binary format names no types, so a number is recognized by its length. `int4` and `float4`
//! have the same length. A column that was declared as `INTEGER` or `REAL` decides between them, and
//! any other rejects the magnitudes that suggest the other type.

use std::fmt::Write;
use std::ops::Range;
use std::str::FromStr;

use arrow::array::{
    ArrayBuilder, ArrayRef, BooleanBuilder, Date32Builder, Float64Builder, Int64Builder,
    StringBuilder, TimestampNanosecondBuilder, UInt64Builder,
};
use arrow::datatypes::DataType;
use model::declared_type::DATE_RANGE;
use model::schema::TIME_COLUMN;

use super::ParseTime;
use crate::mapping::TimeError;
use crate::rows::numbers::{parse_float, parse_integer};
use crate::rows::temporal::parse_date;

/// Microseconds from the Unix epoch to PostgreSQL's, 2000-01-01.
const EPOCH_MICROS: i64 = 946_684_800_000_000;
/// The same distance in days.
const EPOCH_DAYS: i32 = 10_957;

/// The magnitudes at which four bytes count as a `float4`. As an `int4`, the same bytes have a
/// magnitude of 0.73 to 1.42 billion, which excludes small numbers and current Unix times.
const FLOAT4_MAGNITUDES: Range<f32> = 1e-12..1e12;

/// The decoded values of a column.
pub(super) enum ColumnBuilder {
    Time(TimestampNanosecondBuilder),
    /// A `TIMESTAMP` field, which unlike the time may be NULL.
    Timestamp(TimestampNanosecondBuilder),
    Date(Date32Builder),
    Float(Float64Builder),
    Real(Float64Builder),
    Integer(Int64Builder),
    Int4(Int64Builder),
    Unsigned(UInt64Builder),
    Boolean(BooleanBuilder),
    Text(StringBuilder),
}

impl ColumnBuilder {
    pub(super) fn new(name: &str, data_type: &DataType) -> ColumnBuilder {
        match data_type {
            DataType::Timestamp(..) if name == TIME_COLUMN => {
                ColumnBuilder::Time(Default::default())
            }
            DataType::Timestamp(..) => ColumnBuilder::Timestamp(Default::default()),
            DataType::Date32 => ColumnBuilder::Date(Default::default()),
            DataType::Float32 => ColumnBuilder::Real(Default::default()),
            DataType::Int32 => ColumnBuilder::Int4(Default::default()),
            DataType::Float64 => ColumnBuilder::Float(Default::default()),
            DataType::Int64 => ColumnBuilder::Integer(Default::default()),
            DataType::UInt64 => ColumnBuilder::Unsigned(Default::default()),
            DataType::Boolean => ColumnBuilder::Boolean(Default::default()),
            _ => ColumnBuilder::Text(Default::default()),
        }
    }

    /// Returns the values since the last call.
    pub(super) fn finish(&mut self) -> ArrayRef {
        match self {
            ColumnBuilder::Time(values) | ColumnBuilder::Timestamp(values) => {
                ArrayBuilder::finish(values)
            }
            ColumnBuilder::Date(values) => ArrayBuilder::finish(values),
            ColumnBuilder::Float(values) | ColumnBuilder::Real(values) => {
                ArrayBuilder::finish(values)
            }
            ColumnBuilder::Integer(values) | ColumnBuilder::Int4(values) => {
                ArrayBuilder::finish(values)
            }
            ColumnBuilder::Unsigned(values) => ArrayBuilder::finish(values),
            ColumnBuilder::Boolean(values) => ArrayBuilder::finish(values),
            ColumnBuilder::Text(values) => ArrayBuilder::finish(values),
        }
    }

    #[inline]
    pub(super) fn append_null(&mut self) -> Result<(), String> {
        match self {
            ColumnBuilder::Time(_) => return Err("it must not be NULL".to_owned()),
            ColumnBuilder::Timestamp(values) => values.append_null(),
            ColumnBuilder::Date(values) => values.append_null(),
            ColumnBuilder::Float(values) | ColumnBuilder::Real(values) => values.append_null(),
            ColumnBuilder::Integer(values) | ColumnBuilder::Int4(values) => values.append_null(),
            ColumnBuilder::Unsigned(values) => values.append_null(),
            ColumnBuilder::Boolean(values) => values.append_null(),
            ColumnBuilder::Text(values) => values.append_null(),
        }
        Ok(())
    }

    #[inline]
    pub(super) fn append_text(
        &mut self,
        text: &[u8],
        parse_time: &ParseTime,
    ) -> Result<(), String> {
        let invalid = |expected: &str| {
            let text = String::from_utf8_lossy(text);
            format!("invalid value '{text:.64}': expected {expected}")
        };
        match self {
            ColumnBuilder::Time(values) | ColumnBuilder::Timestamp(values) => {
                let time = parse_time(to_str(text)?);
                let expected = "a time such as 2026-01-31 12:00:00+01, between 1678 and 2261";
                values.append_value(time.ok_or_else(|| invalid(expected))?.0);
            }
            ColumnBuilder::Date(values) => {
                let days = parse_date(to_str(text)?);
                values.append_value(days.ok_or_else(|| invalid("a date such as 2026-01-31"))?);
            }
            ColumnBuilder::Float(values) | ColumnBuilder::Real(values) => {
                let number = parse_float(text).ok().or_else(|| parse_padded(text));
                values.append_value(number.ok_or_else(|| invalid("a number"))?);
            }
            ColumnBuilder::Integer(values) | ColumnBuilder::Int4(values) => {
                let number = parse_integer(text).ok().or_else(|| parse_padded(text));
                values.append_value(number.ok_or_else(|| invalid("a 64-bit integer"))?);
            }
            ColumnBuilder::Unsigned(values) => {
                let number = parse_padded(text);
                values.append_value(number.ok_or_else(|| invalid("an unsigned integer"))?);
            }
            ColumnBuilder::Boolean(values) => {
                let flag = parse_boolean(text);
                values.append_value(flag.ok_or_else(|| invalid("true or false"))?);
            }
            ColumnBuilder::Text(values) => values.append_value(to_str(text)?),
        }
        Ok(())
    }

    #[inline]
    pub(super) fn append_binary(&mut self, bytes: &[u8]) -> Result<(), String> {
        let invalid = |expected: &str| {
            let length = bytes.len();
            format!("invalid binary value of {length} bytes: expected {expected}")
        };
        match self {
            ColumnBuilder::Time(values) | ColumnBuilder::Timestamp(values) => {
                let micros = bytes.try_into().map_err(|_| invalid("timestamptz"))?;
                let time = i64::from_be_bytes(micros)
                    .checked_add(EPOCH_MICROS)
                    .and_then(|micros| micros.checked_mul(1_000));
                values.append_value(time.ok_or_else(|| TimeError::OutOfRange.to_string())?);
            }
            ColumnBuilder::Date(values) => {
                let days = bytes.try_into().map_err(|_| invalid("date"))?;
                let days = i32::from_be_bytes(days)
                    .checked_add(EPOCH_DAYS)
                    .filter(|days| DATE_RANGE.contains(&i64::from(*days)));
                values.append_value(days.ok_or_else(|| invalid("a date in the years 1 to 9999"))?);
            }
            ColumnBuilder::Float(_) if is_float4(bytes) == Some(false) => {
                return Err("the binary value may be an int4: send the column as float8".to_owned());
            }
            ColumnBuilder::Integer(_) if is_float4(bytes) == Some(true) => {
                return Err("the binary value may be a float4: send the column as int8".to_owned());
            }
            ColumnBuilder::Float(values) | ColumnBuilder::Real(values) => {
                values.append_value(binary_float(bytes).ok_or_else(|| invalid("float8"))?);
            }
            ColumnBuilder::Integer(values) | ColumnBuilder::Int4(values) => {
                values.append_value(binary_integer(bytes).ok_or_else(|| invalid("int8"))?);
            }
            ColumnBuilder::Unsigned(values) => {
                let number = binary_numeric(bytes).and_then(|text| text.parse().ok());
                values.append_value(number.ok_or_else(|| invalid("a whole, positive numeric"))?);
            }
            ColumnBuilder::Boolean(values) => match bytes {
                [flag] => values.append_value(*flag != 0),
                _ => return Err(invalid("boolean")),
            },
            // PostgreSQL's text has no zero bytes, so this is a value of another type.
            ColumnBuilder::Text(_) if bytes.contains(&0) => return Err(invalid("text")),
            ColumnBuilder::Text(values) => values.append_value(to_str(bytes)?),
        }
        Ok(())
    }
}

#[inline]
fn to_str(bytes: &[u8]) -> Result<&str, String> {
    str::from_utf8(bytes).map_err(|_| "invalid byte sequence: convert the data to UTF-8".to_owned())
}

fn parse_padded<T: FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text.trim_ascii()).ok()?.parse().ok()
}

fn parse_boolean(text: &[u8]) -> Option<bool> {
    let text = text.trim_ascii();
    let is_any = |words: [&str; 6]| {
        words
            .iter()
            .any(|word| text.eq_ignore_ascii_case(word.as_bytes()))
    };
    if is_any(["t", "true", "1", "y", "yes", "on"]) {
        Some(true)
    } else {
        is_any(["f", "false", "0", "n", "no", "off"]).then_some(false)
    }
}

fn binary_integer(bytes: &[u8]) -> Option<i64> {
    match *bytes {
        [a, b] => Some(i16::from_be_bytes([a, b]).into()),
        [a, b, c, d] => Some(i32::from_be_bytes([a, b, c, d]).into()),
        _ => bytes.try_into().ok().map(i64::from_be_bytes),
    }
}

fn binary_float(bytes: &[u8]) -> Option<f64> {
    if let Ok(bytes) = bytes.try_into() {
        return Some(f64::from_be_bytes(bytes));
    }
    match bytes.try_into() {
        Ok(bytes) => Some(f32::from_be_bytes(bytes).into()),
        Err(_) => binary_numeric(bytes)?.parse().ok(),
    }
}

/// Returns whether a value of four bytes is a `float4` rather than an `int4`. Returns `None` for
/// zero, which is the same in both, and for other lengths.
fn is_float4(bytes: &[u8]) -> Option<bool> {
    let number = f32::from_be_bytes(bytes.try_into().ok()?);
    let magnitude = number.abs();
    // Negative integers near zero have the bits of other NaNs.
    let is_special =
        magnitude == 0.0 || magnitude.is_infinite() || magnitude.to_bits() == f32::NAN.to_bits();
    (number.to_bits() != 0).then(|| is_special || FLOAT4_MAGNITUDES.contains(&magnitude))
}

/// Returns a finite `numeric` as text, which is that of an integer if the number is a small one.
///
/// Layout: number of digits, weight of the first, sign, display scale; digits in base 10,000.
pub fn binary_numeric(bytes: &[u8]) -> Option<String> {
    let ([count, weight, sign, _, digits @ ..], []) = bytes.as_chunks::<2>() else {
        return None;
    };
    let count = u16::from_be_bytes(*count);
    if usize::from(count) != digits.len() {
        return None;
    }

    let mut text = match u16::from_be_bytes(*sign) {
        0 => "0".to_owned(),
        0x4000 => "-0".to_owned(),
        _ => return None,
    };
    for digit in digits {
        write!(text, "{:04}", u16::from_be_bytes(*digit)).ok()?;
    }
    match 4 * (i32::from(i16::from_be_bytes(*weight)) + 1 - i32::from(count)) {
        zeros @ 0..=20 => text.push_str(&"0".repeat(zeros as usize)),
        exponent => write!(text, "e{exponent}").ok()?,
    }
    Some(text)
}
