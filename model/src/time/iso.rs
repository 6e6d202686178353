//! Dates and times in ISO 8601, and in its usual variants.

use chrono::{NaiveDate, NaiveDateTime, TimeDelta};

use super::zone::{Zone, ZoneNames, parse_offset};

/// A date and time as it is written, such as `2026-07-02 00:30+02`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CivilTime {
    /// The date and time, without regard to any zone.
    pub local: NaiveDateTime,
    /// The offset or zone, if the text has one.
    pub zone: Option<Zone>,
}

/// Parses a date with the year first, an optional time of any resolution and an optional zone, in
/// the extended or the basic format of ISO 8601. The date may also have `/` or `.` as separator.
///
/// A `T` or a space precedes the time, so that no Unix time can be mistaken for a date.
pub fn parse_iso(text: &str, names: ZoneNames) -> Option<CivilTime> {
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

    // In `2026-07-01_12-10`, the last number is a minute and not an offset.
    if let [b' ' | b'_', b'0'..=b'9', b'0'..=b'9', b'-', ..] = cursor.0.as_bytes() {
        return None;
    }

    let is_separated = cursor.consume(&['T', 't', ' ', '\t', '_']);
    cursor.0 = cursor.0.trim_ascii_start();
    let clock = if is_separated {
        cursor.clock()?
    } else {
        Clock::default()
    };

    cursor.0 = cursor.0.trim_ascii_start();
    let zone = if cursor.0.is_empty() {
        None
    } else {
        Some(cursor.zone(names)?)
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
pub struct Clock {
    /// From 0 to 24.
    pub hour: u32,
    /// From 0 to 59.
    pub minute: u32,
    /// From 0 to 60.
    pub second: u32,
    /// The fraction of the second.
    pub nanosecond: u32,
}

impl Clock {
    /// Returns this time on `date`. 24:00 is the end of the day, and a leap second is the first
    /// second of the next minute.
    pub fn on(&self, date: NaiveDate) -> Option<NaiveDateTime> {
        let seconds = (self.hour * 60 + self.minute) * 60 + self.second;
        let is_after_day = seconds > 24 * 3_600 || (self.hour == 24 && self.nanosecond > 0);
        if self.minute > 59 || self.second > 60 || is_after_day {
            return None;
        }
        let elapsed = TimeDelta::new(seconds.into(), self.nanosecond)?;
        date.and_hms_opt(0, 0, 0)?.checked_add_signed(elapsed)
    }
}

/// The text that remains to be parsed.
pub struct Cursor<'a>(pub &'a str);

impl Cursor<'_> {
    /// Reads a number of `min` to `max` digits, which must be at most nine.
    pub fn digits(&mut self, min: usize, max: usize) -> Option<u32> {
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
    pub fn fraction(&mut self) -> Option<u32> {
        let before = self.0.len();
        let value = self.digits(1, 9)?;
        let scale = 10_u32.pow(9 - (before - self.0.len()) as u32);
        self.0 = self.0.trim_start_matches(|c: char| c.is_ascii_digit());
        Some(value * scale)
    }

    /// Reads an offset, which is positive east of Greenwich, or the name of a zone.
    pub fn zone(&mut self, names: ZoneNames) -> Option<Zone> {
        let text = self.0;
        if let Some(digits) = text.strip_prefix(['+', '-']) {
            self.0 = digits.trim_start_matches(|c: char| c.is_ascii_digit() || c == ':');
            return parse_offset(&text[..text.len() - self.0.len()], names).map(Zone::Offset);
        }

        // PostgreSQL's names include plain numbers, but here those are the rest of a Unix time.
        if !text.starts_with(|c: char| c.is_ascii_alphabetic()) {
            return None;
        }
        self.0 =
            text.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "/_+-:".contains(c));
        Zone::from_name(&text[..text.len() - self.0.len()], names)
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
                self.digits(1, 2)?
            } else if !is_extended && let Some(value) = self.digits(2, 2) {
                value
            } else {
                has_seconds = false;
                break;
            };
        }

        if has_seconds && (self.consume(&['.', ',']) || !is_extended) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conventions_differ_only_in_the_names_of_zones() {
        for text in [
            "2026-03-01T12",
            "2026-03-01T12:30:00.Z",
            "2026-3-1 1:2:3",
            "20260301T120000Z",
            "2026-03-01T12:00:00,25-0530",
            "2026-03-01 +01",
            "2026-03-01T13:00:00+01:00[Europe/Vienna]",
            "2026-03-01 12:00 america/port-au-prince",
            "2026-03-01 12:00 Etc/GMT+5",
            "2026-03-01 12:00 JST",
        ] {
            let time = parse_iso(text, ZoneNames::Common).expect(text);
            assert_eq!(parse_iso(text, ZoneNames::Postgres), Some(time), "{text}");
        }

        let zone = |name, names| parse_iso(&format!("2026-03-01 12:00 {name}"), names)?.zone;
        let hours = |hours: i32| chrono::FixedOffset::east_opt(hours * 3_600).map(Zone::Offset);
        assert_eq!(zone("GMT+2", ZoneNames::Common), hours(2));
        assert_eq!(zone("GMT+2", ZoneNames::Postgres), hours(-2));
        assert_eq!(zone("CST", ZoneNames::Common), None);
        assert_eq!(zone("CST", ZoneNames::Postgres), hours(-6));
    }

    #[test]
    fn texts_with_another_meaning_are_not_times() {
        for text in [
            "1772030112",
            "1771011200000",
            "2026-07-01 130",
            "2026-07-01_12-10",
            "2026-07-01T12:30:00 02:00",
            "2026-03-01 12:30.5",
            "2026-03-01 12:00+01 BC",
        ] {
            assert_eq!(parse_iso(text, ZoneNames::Postgres), None, "{text}");
        }
        for period in ["2026-03-01 15:00-16:00", "2026-03-01 09:00:00-09:15:00"] {
            assert_eq!(parse_iso(period, ZoneNames::Common), None, "{period}");
        }
    }
}
