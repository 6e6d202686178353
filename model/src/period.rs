//! The text form of retention periods, such as `90d`, `6 months` or `1h 30min`.

use crate::point::Timestamp;

const SECOND: i64 = 1_000_000_000;
const MINUTE: i64 = 60 * SECOND;

/// The reason why a text is not a retention period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeriodError {
    /// It is not a positive duration of at most 292 years.
    #[error("use a duration such as 12h, 90d, 6mo or 1y, or none")]
    Invalid,
    /// It has the unit `m` or `M`, and nothing shows whether that means minutes or months.
    #[error("the unit m is ambiguous; write mo for months or min for minutes, such as 6mo or 6min")]
    Ambiguous {
        /// The period in nanoseconds if the unit means minutes.
        as_minutes_ns: i64,
    },
}

/// Parses a period and returns it in nanoseconds, or `None` if it is unlimited.
///
/// A year has 365 days. A month has 31, so that no calendar month is cut short, and twelve months
/// make a year. The unit `m` means minutes only next to hours or seconds, as in `1h30m`.
///
/// # Errors
///
/// See [`PeriodError`].
pub fn parse_period(text: &str) -> Result<Option<i64>, PeriodError> {
    let text = text.trim().to_lowercase();
    if matches!(&*text, "none" | "null" | "inf" | "infinite") {
        return Ok(None);
    }

    let mut total: i128 = 0;
    let mut units = Vec::new();
    let mut rest = &*text;
    while !rest.is_empty() {
        let (number, tail) = split_where(rest, |c| c.is_ascii_digit() || c == '.');
        let (unit, tail) = split_where(tail.trim_start(), char::is_alphabetic);
        total += nanos_of(number, unit).ok_or(PeriodError::Invalid)?;
        units.push(unit);
        rest = tail.trim_start();
    }

    let total = i64::try_from(total).ok().filter(|total| *total > 0);
    let total = total.ok_or(PeriodError::Invalid)?;
    let is_time_of_day = units.iter().any(|unit| matches!(*unit, "h" | "s"));
    if units.contains(&"m") && !is_time_of_day {
        return Err(PeriodError::Ambiguous {
            as_minutes_ns: total,
        });
    }
    Ok(Some(total))
}

/// Splits `text` after the leading characters for which `is_included` holds.
fn split_where(text: &str, is_included: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !is_included(c)).unwrap_or(text.len()))
}

/// Returns the length of a decimal `number` of `unit` in nanoseconds.
fn nanos_of(number: &str, unit: &str) -> Option<i128> {
    let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
    let mut whole = i128::from(integer.parse::<i64>().ok()?);

    let mut years = 0;
    let unit_ns = match unit {
        "ns" => 1,
        "us" | "µs" => 1_000,
        "ms" => 1_000_000,
        "s" | "sec" | "secs" | "second" | "seconds" => SECOND,
        "m" | "min" | "mins" | "minute" | "minutes" => MINUTE,
        "h" | "hr" | "hrs" | "hour" | "hours" => 60 * MINUTE,
        "d" | "day" | "days" => Timestamp::DAY,
        "w" | "week" | "weeks" => 7 * Timestamp::DAY,
        "mo" | "mon" | "mons" | "month" | "months" => {
            years = whole / 12;
            whole %= 12;
            31 * Timestamp::DAY
        }
        "y" | "yr" | "yrs" | "year" | "years" => 365 * Timestamp::DAY,
        _ => return None,
    };

    let mut nanos = years * i128::from(365 * Timestamp::DAY) + whole * i128::from(unit_ns);
    if !fraction.is_empty() {
        let scale = 10i128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
        nanos += i128::from(fraction.parse::<i64>().ok()?) * i128::from(unit_ns) / scale;
    }
    (nanos <= i64::MAX.into()).then_some(nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn months_and_minutes_must_be_spelled_out() {
        for (text, nanos) in [
            ("6mo", 186 * Timestamp::DAY),
            ("6 Months", 186 * Timestamp::DAY),
            ("12mo", 365 * Timestamp::DAY),
            ("6min", 6 * MINUTE),
            ("1h30m", 90 * MINUTE),
            ("168h0m0s", 7 * Timestamp::DAY),
            ("1.5d", 36 * 60 * MINUTE),
            ("1 year 2 days", 367 * Timestamp::DAY),
        ] {
            assert_eq!(parse_period(text), Ok(Some(nanos)), "{text}");
        }
        for text in ["6m", "6M", "6 m", "1y6m", "1.5m"] {
            let result = parse_period(text);
            assert!(
                matches!(result, Err(PeriodError::Ambiguous { .. })),
                "{text}"
            );
        }
        for text in ["", "6", "0d", "-1d", "d", "1..2d", "293y", "6 moons", "1d,"] {
            assert_eq!(parse_period(text), Err(PeriodError::Invalid), "{text}");
        }
    }
}
