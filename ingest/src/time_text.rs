//! Timestamps in text form: a number, possibly with a fraction, or RFC 3339.

use arrow::compute::kernels::cast_utils::string_to_timestamp_nanos;
use model::Timestamp;

use crate::line_protocol::Precision;
use crate::line_protocol::line_error::LineError;
use crate::line_protocol::numbers::{parse_float, parse_integer};

/// Returns the timestamp in `text` and its unit. A number counts in `precision`, and a date and
/// time without an offset is UTC.
pub(crate) fn parse_time(text: &str, precision: Precision) -> Result<(i64, Precision), LineError> {
    if let Ok(raw) = parse_integer(text.as_bytes()) {
        return Ok((raw, precision));
    }
    let nanoseconds = match parse_float(text.as_bytes()) {
        Ok(value) => scale_decimal(text, precision.unit_ns(value as i64)),
        Err(_) if text.is_ascii() => string_to_timestamp_nanos(text).ok(),
        Err(_) => None,
    };
    nanoseconds
        .map(|ns| (ns, Precision::Nanosecond))
        .ok_or_else(|| {
            LineError::parse(format!(
                "invalid time '{text:.64}': expected a number or RFC 3339, between \
                 the years 1678 and 2261"
            ))
        })
}

/// Parses a time as the JSON and Arrow decoders do: a number in the unit of `precision`, or
/// RFC 3339. Returns `None` if it is invalid or out of range.
pub fn parse_timestamp(text: &str, precision: Precision) -> Option<Timestamp> {
    let (raw, unit) = parse_time(text, precision).ok()?;
    unit.to_timestamp(raw)
}

/// Multiplies a valid decimal literal by `unit`, exactly. A float has too few digits for seconds
/// with a fraction.
fn scale_decimal(text: &str, unit: i64) -> Option<i64> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let fraction = &fraction[..fraction.len().min(18)];
    let digits: i128 = format!("{whole}{fraction}").parse().ok()?;
    let exponent = exponent
        .parse::<i32>()
        .ok()?
        .checked_sub(fraction.len() as i32)?;
    let scaled = digits.checked_mul(i128::from(unit))?;
    let power = 10i128.checked_pow(exponent.unsigned_abs())?;
    if exponent < 0 {
        i64::try_from(scaled / power).ok()
    } else {
        i64::try_from(scaled.checked_mul(power)?).ok()
    }
}
