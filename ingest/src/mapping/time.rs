//! Times in text form: Unix times, compact dates and ISO 8601, in UTC or a time zone.

use std::str::FromStr;

use arrow::array::timezone::Tz;
use chrono::{FixedOffset, LocalResult, NaiveDate, NaiveDateTime, TimeDelta, TimeZone as _};
use model::Timestamp;

use super::{Mapping, TimeFormat};
use crate::line_protocol::Precision;
use crate::line_protocol::line_error::LineError;
use crate::line_protocol::numbers::{parse_float, parse_integer};

/// The start of the year 2000.
const EARLIEST_PLAUSIBLE: Timestamp = Timestamp(946_684_800 * 1_000_000_000);
/// Tomorrow has ended in every time zone after this many nanoseconds.
const PLAUSIBLE_LEAD_NS: i64 = 48 * 3_600 * 1_000_000_000;

/// The abbreviations that always mean one offset, in hours. `CST`, `IST` and `BST` do not.
const ZONE_ABBREVIATIONS: [(&str, i32); 10] = [
    ("UTC", 0),
    ("GMT", 0),
    ("WEST", 1),
    ("CEST", 2),
    ("EEST", 3),
    ("EDT", -4),
    ("CDT", -5),
    ("MDT", -6),
    ("PDT", -7),
    ("PST", -8),
];

/// A zone of the IANA database, or a fixed offset.
#[derive(Clone, Debug)]
pub struct TimeZone {
    name: String,
    rules: Tz,
}

impl TimeZone {
    /// Returns the name.
    pub fn as_str(&self) -> &str {
        &self.name
    }
}

impl FromStr for TimeZone {
    type Err = String;

    fn from_str(text: &str) -> Result<TimeZone, String> {
        // A query string turns the sign of an offset into a space.
        let name = text.replace(' ', "+");
        let rules = name.parse().map_err(|_| {
            "use a name such as Europe/Vienna or UTC, or an offset such as +01:00".to_owned()
        })?;
        Ok(TimeZone { name, rules })
    }
}

impl PartialEq for TimeZone {
    fn eq(&self, other: &TimeZone) -> bool {
        self.name == other.name
    }
}

impl Eq for TimeZone {}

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

/// The zone that a text names.
#[derive(Clone, Copy)]
pub(super) enum Zone {
    Offset(FixedOffset),
    Named(Tz),
}

/// A date and time as it is written.
pub(super) struct CivilTime {
    pub(super) local: NaiveDateTime,
    pub(super) zone: Option<Zone>,
}

/// Parses times according to a [`Mapping`].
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

impl<'a> TimeParser<'a> {
    /// Creates a parser with the format and zone of `mapping`.
    pub fn new(mapping: &'a Mapping, precision: Precision, now: Timestamp) -> TimeParser<'a> {
        TimeParser {
            format: mapping.time_format.as_ref(),
            zone: mapping.time_zone.as_ref(),
            precision,
            now,
        }
    }

    /// Parses `text`, ignoring its padding.
    #[inline]
    pub fn parse(&self, text: &str) -> Result<ParsedTime, TimeError> {
        let text = text.trim_ascii();
        if let Some(format) = self.format {
            return self.resolve(format.parse(text).ok_or(TimeError::Mismatch)?);
        }

        match parse_integer(text.as_bytes()) {
            Ok(raw) => self.parse_digits(text, raw),
            Err(_) => self.parse_other(text),
        }
    }

    /// Returns whether `time` lies between the year 2000 and tomorrow.
    pub fn is_plausible(&self, time: Timestamp) -> bool {
        time >= EARLIEST_PLAUSIBLE && time.0 <= self.now.0.saturating_add(PLAUSIBLE_LEAD_NS)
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
        let Some(date) = may_be_date.then(|| parse_iso(text)).flatten() else {
            return unix.ok_or(TimeError::OutOfRange);
        };

        let is_plausible = |time: &ParsedTime| self.is_plausible(time.earliest());
        let date = Some(self.resolve(date)?).filter(is_plausible);
        date.xor(unix.filter(is_plausible))
            .ok_or(TimeError::Ambiguous)
    }

    fn parse_other(&self, text: &str) -> Result<ParsedTime, TimeError> {
        let Ok(number) = parse_float(text.as_bytes()) else {
            return self.resolve(parse_iso(text).ok_or(TimeError::Unrecognized)?);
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
        let rules = match (zone, self.zone) {
            (None, None) => return Ok(ParsedTime::Unique(as_utc)),
            (Some(Zone::Offset(offset)), _) => {
                return to_timestamp(local.checked_sub_offset(offset)).map(ParsedTime::Unique);
            }
            (Some(Zone::Named(rules)), _) | (None, Some(&TimeZone { rules, .. })) => rules,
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
                let before = rules.from_local_datetime(&(local - step)).single();
                let before = before.ok_or(TimeError::Skipped)?;
                to_timestamp(Some(before.naive_utc() + step)).map(ParsedTime::Unique)
            }
        }
    }
}

/// Parses a date with the year first, an optional time of any resolution and an optional zone, in
/// the extended or the basic format of ISO 8601. The date may also have `/` or `.` as separator.
fn parse_iso(text: &str) -> Option<CivilTime> {
    let mut cursor = Cursor(text);
    let year = cursor.digits(4, 4)?;
    let separator = cursor.0.chars().next().filter(|c| "-/.".contains(*c));
    let mut date_part = || match separator {
        Some(separator) => cursor.consume(&[separator]).then(|| cursor.digits(1, 2))?,
        None => cursor.digits(2, 2),
    };
    let month = date_part()?;
    let day = date_part()?;
    let date = NaiveDate::from_ymd_opt(year as i32, month, day)?;

    let is_separated = cursor.consume(&['T', 't', ' ', '_']);
    cursor.0 = cursor.0.trim_ascii_start();
    let clock = if is_separated || separator.is_none() {
        cursor.clock()?
    } else {
        Clock::default()
    };

    cursor.0 = cursor.0.trim_ascii_start();
    let zone = if cursor.0.is_empty() {
        None
    } else {
        Some(cursor.zone()?)
    };
    // An offset may be followed by the name of its zone, as in Java, Go and RFC 9557.
    let is_name =
        |rest: &str| rest.len() > 3 && rest.bytes().skip(1).all(|b| b.is_ascii_uppercase());
    let is_complete = match cursor.0.as_bytes() {
        [] | [b'[', .., b']'] => true,
        [b' ', ..] => is_name(cursor.0),
        _ => false,
    };

    let local = clock.on(date).filter(|_| is_complete)?;
    Some(CivilTime { local, zone })
}

/// A time of day.
#[derive(Default)]
pub(super) struct Clock {
    pub(super) hour: u32,
    pub(super) minute: u32,
    pub(super) second: u32,
    pub(super) nanosecond: u32,
}

impl Clock {
    /// Returns this time on `date`. 24:00 is the end of the day, and a leap second is the first
    /// second of the next minute.
    pub(super) fn on(&self, date: NaiveDate) -> Option<NaiveDateTime> {
        let seconds = (self.hour * 60 + self.minute) * 60 + self.second;
        if self.minute > 59 || self.second > 60 || seconds > 24 * 3_600 {
            return None;
        }
        let elapsed = TimeDelta::new(seconds.into(), self.nanosecond)?;
        date.and_hms_opt(0, 0, 0)?.checked_add_signed(elapsed)
    }
}

/// The text that remains to be parsed.
pub(super) struct Cursor<'a>(pub(super) &'a str);

impl Cursor<'_> {
    /// Reads a number of `min` to `max` digits, which must be at most nine.
    pub(super) fn digits(&mut self, min: usize, max: usize) -> Option<u32> {
        let digits = self.0.bytes().take(max).take_while(u8::is_ascii_digit);
        let (count, value) = digits.fold((0, 0), |(count, value), digit| {
            (count + 1, value * 10 + u32::from(digit - b'0'))
        });
        (count >= min).then(|| {
            self.0 = &self.0[count..];
            value
        })
    }

    /// Reads the digits of a fraction of a second, and returns it in nanoseconds.
    pub(super) fn fraction(&mut self) -> Option<u32> {
        let before = self.0.len();
        let value = self.digits(1, 9)?;
        let scale = 10_u32.pow(9 - (before - self.0.len()) as u32);
        self.0 = self.0.trim_start_matches(|c: char| c.is_ascii_digit());
        Some(value * scale)
    }

    /// Reads `Z`, an offset, an abbreviation with or without an offset, or the name of a zone.
    pub(super) fn zone(&mut self) -> Option<Zone> {
        let is_in_name = |c: char| c.is_ascii_alphabetic() || matches!(c, '/' | '_');
        let rest = self.0.trim_start_matches(is_in_name);
        let name = &self.0[..self.0.len() - rest.len()];
        self.0 = rest;

        let abbreviation = ZONE_ABBREVIATIONS.iter().find(|(known, _)| *known == name);
        let seconds = match (name, abbreviation) {
            ("", _) => self.offset_seconds()?,
            ("Z" | "z", _) => 0,
            (_, Some((_, 0))) if rest.starts_with(['+', '-']) => self.offset_seconds()?,
            (_, Some((_, hours))) => hours * 3_600,
            (_, None) => return name.parse().ok().map(Zone::Named),
        };
        FixedOffset::east_opt(seconds).map(Zone::Offset)
    }

    fn offset_seconds(&mut self) -> Option<i32> {
        let sign = if self.consume(&['+']) {
            1
        } else {
            self.consume(&['-']).then_some(-1)?
        };
        let hours = self.digits(1, 2)?;
        self.consume(&[':']);
        let minutes = self.digits(2, 2).unwrap_or(0);
        (hours <= 14 && minutes < 60).then_some(sign * (hours * 3_600 + minutes * 60) as i32)
    }

    /// Reads as many parts of a time of day as there are.
    fn clock(&mut self) -> Option<Clock> {
        let mut clock = Clock::default();
        let Some(hour) = self.digits(1, 2) else {
            return Some(clock);
        };
        clock.hour = hour;

        let is_extended = self.0.starts_with(':');
        let mut has_seconds = true;
        for part in [&mut clock.minute, &mut clock.second] {
            *part = if self.consume(&[':']) {
                self.digits(2, 2)?
            } else if !is_extended && let Some(value) = self.digits(2, 2) {
                value
            } else {
                has_seconds = false;
                break;
            };
        }

        if has_seconds && self.consume(&['.', ',']) {
            clock.nanosecond = self.fraction()?;
        } else if has_seconds && !is_extended {
            clock.nanosecond = self.fraction().unwrap_or(0);
        }
        Some(clock)
    }

    fn consume(&mut self, options: &[char]) -> bool {
        let rest = self.0.strip_prefix(options);
        self.0 = rest.unwrap_or(self.0);
        rest.is_some()
    }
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
