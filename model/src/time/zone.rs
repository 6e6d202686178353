//! The names and offsets of time zones.

use chrono::{FixedOffset, NaiveTime, Timelike};
use chrono_tz::{TZ_VARIANTS, Tz};

/// The abbreviations that always mean one offset, in hours east of Greenwich.
const ABBREVIATIONS: [(&str, i32); 13] = [
    ("Z", 0),
    ("AEDT", 11),
    ("AEST", 10),
    ("CDT", -5),
    ("CEST", 2),
    ("EDT", -4),
    ("EEST", 3),
    ("JST", 9),
    ("KST", 9),
    ("MDT", -6),
    ("PDT", -7),
    ("PST", -8),
    ("WEST", 1),
];
/// PostgreSQL's choice for abbreviations that have several meanings.
const POSTGRES_ABBREVIATIONS: [(&str, i32); 2] = [("BST", 1), ("CST", -6)];

/// The convention for the names of zones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZoneNames {
    /// As devices write them: `GMT+2` is east of Greenwich, and `CST` is ambiguous.
    Common,
    /// As in PostgreSQL and POSIX: `GMT+2` is west of Greenwich, and `CST` is in North America.
    Postgres,
}

/// The zone that a text names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Zone {
    /// A constant offset from UTC.
    Offset(FixedOffset),
    /// A zone of the IANA database.
    Named(Tz),
}

impl Zone {
    /// Parses a name such as `Europe/Vienna`, `CEST`, `UTC+2` or `+02:00`, in any letter case.
    pub fn from_name(name: &str, names: ZoneNames) -> Option<Zone> {
        let ambiguous = POSTGRES_ABBREVIATIONS
            .iter()
            .filter(|_| names == ZoneNames::Postgres);
        let abbreviation = ABBREVIATIONS
            .iter()
            .chain(ambiguous)
            .find(|(known, _)| known.eq_ignore_ascii_case(name));
        if let Some((_, hours)) = abbreviation {
            return FixedOffset::east_opt(hours * 3_600).map(Zone::Offset);
        }

        let in_any_case = || {
            TZ_VARIANTS
                .iter()
                .copied()
                .find(|zone| zone.name().eq_ignore_ascii_case(name))
        };
        if let Some(rules) = name.parse().ok().or_else(in_any_case) {
            return Some(Zone::Named(rules));
        }

        let (prefix, hours) = match name.strip_prefix('<') {
            Some(quoted) => quoted.split_once('>')?,
            None => name.split_at(name.find(|c: char| !c.is_ascii_alphabetic())?),
        };
        let offset = match (names, &*prefix.to_ascii_uppercase()) {
            (ZoneNames::Postgres, _) => FixedOffset::west_opt(parse_hours(hours)?),
            (ZoneNames::Common, "" | "UTC" | "GMT") => parse_offset(hours, names),
            (ZoneNames::Common, _) => None,
        };
        offset.map(Zone::Offset)
    }
}

/// Parses `±HHMM` or `±H[:MM[:SS]]`, which is positive east of Greenwich.
pub(super) fn parse_offset(text: &str, names: ZoneNames) -> Option<FixedOffset> {
    let seconds = match text.as_bytes() {
        [b'+' | b'-', digits @ ..]
            if digits.len() == 4 && digits.iter().all(u8::is_ascii_digit) =>
        {
            let number: i32 = text.parse().ok()?;
            (number.abs() % 100 < 60).then_some(number / 100 * 3_600 + number % 100 * 60)?
        }
        [b'+' | b'-', ..] => parse_hours(text)?,
        _ => return None,
    };

    let is_offset = match names {
        ZoneNames::Postgres => true,
        // Anything else is rather the end of a period, as in `15:00-16:00` or `9:00:00-9:15:00`.
        ZoneNames::Common => seconds.abs() < 15 * 3_600 && text.len() <= "+HH:MM".len(),
    };
    FixedOffset::east_opt(seconds).filter(|_| is_offset)
}

/// Parses `[+-]H[:MM[:SS]]` into seconds, of which there are less than a day's.
pub fn parse_hours(text: &str) -> Option<i32> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    let mut parts = digits.split(':').map(|part| part.parse::<u32>().ok());
    let hours = parts.next()??;
    let minutes = parts.next().unwrap_or(Some(0))?;
    let seconds = parts.next().unwrap_or(Some(0))?;
    let time = NaiveTime::from_hms_opt(hours, minutes, seconds)?;
    parts
        .next()
        .is_none()
        .then(|| sign * time.num_seconds_from_midnight() as i32)
}
