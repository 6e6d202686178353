//! Durations as text, such as `90d`, `6 months`, `1.5s` or `1h 30m`.

use super::{DAY, HOUR, MICROSECOND, MILLISECOND, MINUTE, SECOND};

const MONTH: i64 = 31 * DAY;
const YEAR: i64 = 365 * DAY;

/// The units that a duration may have. A unit that two of these accept has the same length in both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Units {
    /// All from `ns` to `y`. `m` means minutes, and `M` is refused.
    Standard,
    /// Also `M` for months, as in the settings of a node.
    Setting,
    /// A mistake removes rows, so `m` is accepted only next to `h` or `s`, as in `1h30m`.
    Retention,
    /// No months or years, for a duration that must be exact.
    Fixed,
}

/// The reason why a text is not a duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    /// It is not a list of numbers with accepted units.
    #[error("expected a duration such as 500ms, 5s, 1h 30m or 90d")]
    Invalid,
    /// It does not fit into nanoseconds in 64 bits.
    #[error("must be at most 292 years")]
    TooLong,
    /// It has this unit, which could mean minutes or months.
    #[error(
        "the unit {0} is ambiguous; write mo for months or min for minutes, such as 6mo or 6min"
    )]
    Ambiguous(char),
}

/// Parses a duration into nanoseconds, which may be zero. Letter case matters only for `M`.
///
/// A year has 365 days. A month has 31, so that no calendar month is cut short, and twelve months
/// make a year.
///
/// # Errors
///
/// See [`DurationError`].
pub fn parse_duration(text: &str, units: Units) -> Result<i64, DurationError> {
    let mut rest = text.trim();
    if rest == "0" {
        return Ok(0);
    }
    check_ambiguity(text, units)?;

    let mut total: i64 = 0;
    loop {
        let (number, tail) = split_where(rest, |c| c.is_ascii_digit() || c == '.');
        let (unit, tail) = split_where(tail.trim_start(), char::is_alphabetic);
        let nanos = unit_length(unit)
            .filter(|length| units != Units::Fixed || *length < MONTH)
            .and_then(|length| multiply(number, length))
            .ok_or(DurationError::Invalid)?;
        total = i64::try_from(nanos + i128::from(total)).map_err(|_| DurationError::TooLong)?;

        rest = tail.trim_start();
        if rest.is_empty() {
            return Ok(total);
        }
    }
}

/// Parses a positive duration into nanoseconds, or a word such as `none` for no limit.
///
/// # Errors
///
/// See [`DurationError`].
pub fn parse_limit(text: &str, units: Units) -> Result<Option<i64>, DurationError> {
    if let "none" | "null" | "inf" | "infinite" = &*text.trim().to_lowercase() {
        return Ok(None);
    }
    match parse_duration(text, units)? {
        0 => Err(DurationError::Invalid),
        nanos => Ok(Some(nanos)),
    }
}

/// Formats a duration that is not negative, as in `1d 12h`. [`parse_duration`] reads it back.
pub fn format_duration(mut nanos: i64) -> String {
    if nanos == 0 {
        return "0s".to_owned();
    }

    let mut parts = Vec::new();
    for unit in ["d", "h", "m", "s", "ms", "us", "ns"] {
        let length = unit_length(unit).expect("these units exist");
        if nanos >= length {
            parts.push(format!("{}{unit}", nanos / length));
            nanos %= length;
        }
    }
    parts.join(" ")
}

fn check_ambiguity(text: &str, units: Units) -> Result<(), DurationError> {
    let has_any = |names: &[&str]| {
        text.split(|c: char| !c.is_alphabetic())
            .any(|unit| names.contains(&unit))
    };
    let has_clock_units = has_any(&["h", "s", "H", "S"]);

    // Next to those, as in `1h30M`, even a setting's `M` is probably not months.
    if has_any(&["M"]) && (units != Units::Setting || has_clock_units) {
        return Err(DurationError::Ambiguous('M'));
    }
    if has_any(&["m"]) && units == Units::Retention && !has_clock_units {
        return Err(DurationError::Ambiguous('m'));
    }
    Ok(())
}

/// Splits `text` after the leading characters for which `is_included` holds.
fn split_where(text: &str, is_included: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !is_included(c)).unwrap_or(text.len()))
}

/// Returns the nanoseconds in one `unit`.
fn unit_length(unit: &str) -> Option<i64> {
    Some(match &*unit.to_lowercase() {
        _ if unit == "M" => MONTH,
        "ns" | "nsec" | "nanos" => 1,
        "us" | "µs" | "usec" => MICROSECOND,
        "ms" | "msec" | "millis" => MILLISECOND,
        "s" | "sec" | "secs" | "second" | "seconds" => SECOND,
        "m" | "min" | "mins" | "minute" | "minutes" => MINUTE,
        "h" | "hr" | "hrs" | "hour" | "hours" => HOUR,
        "d" | "day" | "days" => DAY,
        "w" | "wk" | "wks" | "week" | "weeks" => 7 * DAY,
        "mo" | "mon" | "mons" | "month" | "months" => MONTH,
        "y" | "yr" | "yrs" | "year" | "years" => YEAR,
        _ => return None,
    })
}

/// Returns the nanoseconds in a decimal `number` of units that have `length`.
fn multiply(number: &str, length: i64) -> Option<i128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let whole = i128::from(whole.parse::<i64>().ok()?);
    let mut nanos = match length {
        MONTH => whole / 12 * i128::from(YEAR) + whole % 12 * i128::from(MONTH),
        _ => whole * i128::from(length),
    };

    if !fraction.is_empty() {
        let scale = 10i128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
        nanos += i128::from(fraction.parse::<i64>().ok()?) * i128::from(length) / scale;
    }
    Some(nanos)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn capital_m_never_means_minutes() {
        assert_eq!(parse_duration("6M", Units::Setting), Ok(186 * DAY));
        let refusal = Err(DurationError::Ambiguous('M'));
        assert_eq!(parse_duration("1H30M", Units::Setting), refusal);
        for units in [Units::Standard, Units::Retention, Units::Fixed] {
            for text in ["6M", "6 M", "1h30M", "1 year 2M"] {
                assert_eq!(parse_duration(text, units), refusal, "{text}");
            }
        }
    }

    #[test]
    fn long_and_inexact_durations_are_errors() {
        assert_eq!(
            parse_duration("200y 93y", Units::Standard),
            Err(DurationError::TooLong)
        );
        assert_eq!(
            parse_duration("1mo", Units::Fixed),
            Err(DurationError::Invalid)
        );
    }

    proptest! {
        #[test]
        fn formatted_duration_reads_back(nanos in 0..=i64::MAX) {
            prop_assert_eq!(parse_duration(&format_duration(nanos), Units::Fixed), Ok(nanos));
        }

        #[test]
        fn no_text_panics_or_is_negative(text in "([-0-9.]{0,22} ?(y|mo|M|µs|é)?){0,4}") {
            prop_assert!(parse_duration(&text, Units::Setting).unwrap_or(0) >= 0);
        }
    }

    #[test]
    fn months_and_minutes_must_be_spelled_out() {
        for (text, nanos) in [
            ("6mo", 186 * DAY),
            ("6 Months", 186 * DAY),
            ("12mo", 365 * DAY),
            ("6min", 6 * MINUTE),
            ("1h30m", 90 * MINUTE),
            ("168h0m0s", 7 * DAY),
            ("1.5d", 36 * 60 * MINUTE),
            ("1 year 2 days", 367 * DAY),
        ] {
            assert_eq!(
                parse_limit(text, Units::Retention),
                Ok(Some(nanos)),
                "{text}"
            );
        }
        for text in ["6m", "6M", "6 m", "1y6m", "1.5m"] {
            let result = parse_limit(text, Units::Retention);
            assert!(matches!(result, Err(DurationError::Ambiguous(_))), "{text}");
        }
        for text in ["", "6", "0d", "-1d", "d", "1..2d", "6 moons", "1d,"] {
            assert_eq!(
                parse_limit(text, Units::Retention),
                Err(DurationError::Invalid),
                "{text}"
            );
        }
    }
}
