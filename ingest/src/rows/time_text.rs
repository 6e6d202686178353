//! Times in text form: Unix times, compact dates and ISO 8601, in UTC or a time zone.

use std::str::FromStr;

use chrono::{Datelike, LocalResult, NaiveDate, NaiveDateTime, TimeDelta, TimeZone as _};
use model::Timestamp;
use model::time::{CivilTime, DAY, SECOND, Zone, ZoneNames, parse_iso};

use super::time_format::TimeFormat;
use crate::rows::Precision;
use crate::rows::line_error::LineError;
use crate::rows::numbers::{parse_float, parse_integer};

/// The start of the year 2000.
const EARLIEST_PLAUSIBLE: Timestamp = Timestamp(946_684_800 * 1_000_000_000);
/// Tomorrow has ended in every time zone after this many nanoseconds.
const PLAUSIBLE_LEAD_NS: i64 = 48 * 3_600 * 1_000_000_000;

/// The day of the common era on which Unix times start.
const EPOCH_DAY: i32 = 719_163;

/// A zone of the IANA database, or a fixed offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimeZone {
    name: String,
    rules: Zone,
}

impl TimeZone {
    /// Returns the name.
    pub fn as_str(&self) -> &str {
        &self.name
    }

    pub(crate) fn rules(&self) -> Zone {
        self.rules
    }
}

impl FromStr for TimeZone {
    type Err = String;

    fn from_str(text: &str) -> Result<TimeZone, String> {
        // A query string turns the sign of an offset into a space.
        let name = text.replace(' ', "+");
        let rules = Zone::from_name(&name, ZoneNames::Common).ok_or_else(|| {
            "use a name such as Europe/Vienna or UTC, or an offset such as +01:00".to_owned()
        })?;
        Ok(TimeZone { name, rules })
    }
}

/// The instants that a text can mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParsedTime {
    /// One instant.
    Unique(Timestamp),
    /// A local time that occurs twice, because the clocks are set back.
    Repeated {
        /// The instant before the change.
        first: Timestamp,
        /// The instant after the change.
        second: Timestamp,
    },
}

impl ParsedTime {
    /// Returns the earliest instant.
    pub fn earliest(self) -> Timestamp {
        match self {
            ParsedTime::Unique(time) | ParsedTime::Repeated { first: time, .. } => time,
        }
    }
}

/// The reason why a text is not a time. The caller adds the name of the option that helps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimeError {
    /// No format was given, and the text is not in a default one.
    #[error("expected ISO 8601 or a Unix time")]
    Unrecognized,
    /// The text does not match the given format.
    #[error("it does not match the time format")]
    Mismatch,
    /// The digits are a date and a Unix time, and both or neither are plausible.
    #[error("it can be a compact date or a Unix time")]
    Ambiguous,
    /// The local time does not occur in its zone.
    #[error("the clocks skip that hour in this time zone")]
    Skipped,
    /// The time does not fit into nanoseconds in 64 bits.
    #[error("it is out of range, which is the years 1678 to 2261")]
    OutOfRange,
}

impl TimeError {
    /// Returns the rejection of a record whose time is `text`.
    pub(crate) fn reject(self, text: &str) -> LineError {
        let remedy = match self {
            TimeError::Unrecognized => "set time_format, or name another key with time_key",
            TimeError::Mismatch => "correct time_format",
            TimeError::Ambiguous => "set time_format or precision",
            TimeError::Skipped => {
                "if the device ignores daylight saving time, set time_zone to its offset"
            }
            TimeError::OutOfRange => "check precision and time_key",
        };
        LineError::parse(format!("invalid time '{text:.64}': {self}; {remedy}"))
    }
}

/// Parses times in one format and zone.
#[derive(Clone, Copy, Debug)]
pub struct TimeParser<'a> {
    /// The pattern of the text. Without one, it is ISO 8601 or a number.
    pub format: Option<&'a TimeFormat>,
    /// The zone of times without an offset. The default is UTC.
    pub zone: Option<&'a TimeZone>,
    /// The unit of Unix times. Only with [`Precision::Auto`] can digits be a compact date.
    pub precision: Precision,
    /// The current time, which limits the plausible ones.
    pub now: Timestamp,
}

impl TimeParser<'_> {
    /// Parses `text`, ignoring its padding.
    #[inline]
    pub fn parse(&self, text: &str) -> Result<ParsedTime, TimeError> {
        let text = text.trim_ascii();
        if let Some(format) = self.format {
            return self.resolve(format.parse(text).ok_or(TimeError::Mismatch)?);
        }

        if let Some((time, zone)) = parse_usual(text.as_bytes())
            && (matches!(zone, b"Z" | b"+00" | b"+00:00")
                || (zone.is_empty() && self.zone.is_none()))
        {
            return Ok(ParsedTime::Unique(time));
        }
        match parse_integer(text.as_bytes()) {
            Ok(raw) => self.parse_digits(text, raw),
            Err(_) => self.parse_other(text),
        }
    }

    /// Like [`parse`](Self::parse), but ISO 8601 without an offset is in `zone`, if that is given.
    pub(crate) fn parse_in_zone(
        &self,
        text: &str,
        zone: Option<Zone>,
    ) -> Result<ParsedTime, TimeError> {
        let zone = zone.map(|rules| TimeZone {
            name: String::new(),
            rules,
        });
        let zone = zone.as_ref().or(self.zone);
        TimeParser { zone, ..*self }.parse(text)
    }

    /// Returns whether `time` lies between the year 2000 and tomorrow.
    pub fn is_plausible(&self, time: Timestamp) -> bool {
        time >= EARLIEST_PLAUSIBLE && time.0 <= self.now.0.saturating_add(PLAUSIBLE_LEAD_NS)
    }

    /// Returns whether `time` is within a day of now, which an uptime hardly ever is.
    pub fn is_current(&self, time: Timestamp) -> bool {
        time.0.abs_diff(self.now.0) <= DAY.unsigned_abs()
    }

    /// Returns the instants of a date and time without an offset.
    pub fn resolve_local(&self, local: NaiveDateTime) -> Result<ParsedTime, TimeError> {
        self.resolve(CivilTime { local, zone: None })
    }

    #[inline]
    fn parse_digits(&self, text: &str, raw: i64) -> Result<ParsedTime, TimeError> {
        let unix = self.precision.to_timestamp(raw).map(ParsedTime::Unique);
        let may_be_date = self.precision == Precision::Auto
            && matches!(text.as_bytes(), [b'1', b'9', ..] | [b'2', b'0', ..])
            && matches!(text.len(), 8 | 10 | 12 | 14 | 17);
        let Some(date) = may_be_date.then(|| parse_written(text)).flatten() else {
            return unix.ok_or(TimeError::OutOfRange);
        };

        let is_plausible = |time: &ParsedTime| self.is_plausible(time.earliest());
        let date = Some(self.resolve(date)?).filter(is_plausible);
        date.xor(unix.filter(is_plausible))
            .ok_or(TimeError::Ambiguous)
    }

    fn parse_other(&self, text: &str) -> Result<ParsedTime, TimeError> {
        let Ok(number) = parse_float(text.as_bytes()) else {
            return self.resolve(parse_written(text).ok_or(TimeError::Unrecognized)?);
        };

        // A spreadsheet or a data frame may have turned a compact date into `2026030112.0`.
        if let Some((digits, fraction)) = text.split_once('.')
            && fraction.bytes().all(|byte| byte == b'0')
            && let Ok(raw) = parse_integer(digits.as_bytes())
        {
            return self.parse_digits(digits, raw);
        }

        let nanoseconds = scale_decimal(text, self.precision.unit_ns(number as i64));
        let time = nanoseconds.and_then(|ns| Precision::Nanosecond.to_timestamp(ns));
        time.map(ParsedTime::Unique).ok_or(TimeError::OutOfRange)
    }

    fn resolve(&self, CivilTime { local, zone }: CivilTime) -> Result<ParsedTime, TimeError> {
        let to_timestamp = |utc: Option<NaiveDateTime>| {
            let nanoseconds = utc.and_then(|utc| utc.and_utc().timestamp_nanos_opt());
            let time = nanoseconds.and_then(|ns| Precision::Nanosecond.to_timestamp(ns));
            time.ok_or(TimeError::OutOfRange)
        };

        // This also keeps the arithmetic of the zone rules in range.
        let as_utc = to_timestamp(Some(local))?;
        let rules = match zone.or(self.zone.map(|zone| zone.rules)) {
            None => return Ok(ParsedTime::Unique(as_utc)),
            Some(Zone::Offset(offset)) => {
                return to_timestamp(local.checked_sub_offset(offset)).map(ParsedTime::Unique);
            }
            Some(Zone::Named(rules)) => rules,
        };

        match rules.from_local_datetime(&local) {
            LocalResult::Single(time) => {
                to_timestamp(Some(time.naive_utc())).map(ParsedTime::Unique)
            }
            LocalResult::Ambiguous(first, second) => Ok(ParsedTime::Repeated {
                first: to_timestamp(Some(first.naive_utc()))?,
                second: to_timestamp(Some(second.naive_utc()))?,
            }),
            // Meters label an interval with its end, which may be the moment of the change.
            LocalResult::None => {
                let step = TimeDelta::seconds(1);
                let before = rules
                    .from_local_datetime(&(local - step))
                    .single()
                    .ok_or(TimeError::Skipped)?;
                to_timestamp(Some(before.naive_utc() + step)).map(ParsedTime::Unique)
            }
        }
    }
}

/// Parses the spelling of most exports: `YYYY-MM-DDTHH:MM:SS` with an optional fraction, and with a
/// `T` or a space. Returns that time in UTC, and the rest of `text`. Unusual values, such as a leap
/// second, are left to [`parse_written`].
#[inline]
fn parse_usual(text: &[u8]) -> Option<(Timestamp, &[u8])> {
    const PATTERN: &[u8; 19] = b"0000-00-00T00:00:00";
    let (fixed, mut rest) = text.split_first_chunk::<19>()?;
    let fits = |(byte, pattern): (&u8, &u8)| match pattern {
        b'0' => byte.is_ascii_digit(),
        b'T' => matches!(byte, b'T' | b' '),
        _ => byte == pattern,
    };
    if !fixed.iter().zip(PATTERN).all(fits) {
        return None;
    }

    let pair = |at: usize| u32::from(fixed[at] - b'0') * 10 + u32::from(fixed[at + 1] - b'0');
    let [hour, minute, second] = [pair(11), pair(14), pair(17)];
    let year = pair(0) * 100 + pair(2);
    if !(1900..2200).contains(&year) || hour > 23 || minute > 59 || second > 59 {
        return None;
    }
    let date = NaiveDate::from_ymd_opt(year as i32, pair(5), pair(8))?;
    let days = i64::from(date.num_days_from_ce() - EPOCH_DAY);
    let mut time = days * DAY + i64::from((hour * 60 + minute) * 60 + second) * SECOND;

    if let [b'.', fraction @ ..] = rest {
        let count = fraction.iter().take_while(|b| b.is_ascii_digit()).count();
        if !(1..=9).contains(&count) {
            return None;
        }
        let digits = fraction[..count].iter();
        let value = digits.fold(0, |n, b| n * 10 + i64::from(b - b'0'));
        time += value * 10_i64.pow(9 - count as u32);
        rest = &fraction[count..];
    }
    Some((Timestamp(time), rest))
}

/// Parses ISO 8601, or a compact date that its time follows without a `T`.
fn parse_written(text: &str) -> Option<CivilTime> {
    const DATE: usize = "YYYYMMDD".len();
    if text.bytes().take_while(u8::is_ascii_digit).count() > DATE {
        let (date, time) = text.split_at(DATE);
        return parse_iso(&format!("{date}T{time}"), ZoneNames::Common);
    }
    parse_iso(text, ZoneNames::Common)
}

/// Multiplies a valid decimal literal by `unit`, exactly. A float has too few digits for seconds
/// with a fraction.
pub(crate) fn scale_decimal(text: &str, unit: i64) -> Option<i64> {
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn usual_spelling_has_the_time_of_the_general_parser(
            date in "(16|19|20|21|22)[0-9]{2}-[01][0-9]-[0-3][0-9]",
            clock in "[T ][0-2][0-9]:[0-6][0-9]:[0-6][0-9](\\.[0-9]{0,10})?",
            offset in "(Z|\\+00|\\+00:00|\\+00:30|x)?",
            zone in prop::option::of(Just("Europe/Vienna")),
        ) {
            let zone: Option<TimeZone> = zone.map(|name| name.parse().unwrap());
            let parser = TimeParser {
                format: None,
                zone: zone.as_ref(),
                precision: Precision::Auto,
                now: Timestamp(0),
            };
            let text = format!("{date}{clock}{offset}");
            prop_assert_eq!(parser.parse(&text), parser.parse_other(&text));
        }
    }
}
