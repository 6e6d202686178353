//! Parses and formats timestamps in PostgreSQL's ISO style.

use chrono::{Datelike, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta, Timelike};

use super::zone::{TimeZone, format_offset, parse_offset};

/// The zone at the end of a timestamp.
#[derive(Clone, Debug)]
enum Suffix {
    None,
    SecondsEast(i32),
    Zone(TimeZone),
}

/// A date or timestamp as it was written, such as `2026-07-02 00:30+02`.
#[derive(Clone, Debug)]
pub struct WrittenTime {
    /// The date and time, without regard to any offset. This is the value of a `timestamp`.
    pub local: NaiveDateTime,
    suffix: Suffix,
}

impl WrittenTime {
    /// Parses a date, optionally followed by a time, and then by an offset or the name of a zone.
    pub fn parse(text: &str) -> Option<WrittenTime> {
        let mut rest = match text.trim() {
            // Comparisons treat these like any other time outside the range of timestamps.
            "infinity" => "9999-12-31",
            "-infinity" => "0001-01-01",
            text => text,
        };

        let year = Some(take_digits(&mut rest)).filter(|digits| digits.len() == "2026".len());
        let year = year?.parse().ok()?;
        let month = take_field(&mut rest, &['-', '/'])?;
        let day = take_field(&mut rest, &['-', '/'])?;
        let mut local = NaiveDate::from_ymd_opt(year, month, day)?.and_time(NaiveTime::MIN);

        let after_separator = rest.strip_prefix(['T', 't']).unwrap_or(rest.trim_start());
        if after_separator.starts_with(|c: char| c.is_ascii_digit()) {
            rest = after_separator;
            local = local.checked_add_signed(take_time_of_day(&mut rest)?)?;
        }

        let suffix = parse_suffix(rest.trim_start())?;
        Some(WrittenTime { local, suffix })
    }

    /// Returns the time in UTC, which is the value of a `timestamptz`. `zone` applies unless the text
    /// has its own.
    pub fn to_instant(&self, zone: &TimeZone) -> Option<NaiveDateTime> {
        match &self.suffix {
            Suffix::None => zone.to_instant(self.local),
            Suffix::Zone(zone) => zone.to_instant(self.local),
            Suffix::SecondsEast(seconds) => {
                let offset = TimeDelta::seconds((*seconds).into());
                self.local.checked_sub_signed(offset)
            }
        }
    }
}

/// Rewrites a timestamp as text that Arrow's cast reads as the instant that it means in `zone`, or
/// as the wall-clock time if there is no zone. Returns `None` if it is no timestamp.
pub(super) fn resolve(text: &str, zone: Option<&TimeZone>) -> Option<String> {
    let written = WrittenTime::parse(text)?;
    let Some(zone) = zone else {
        return Some(written.local.to_string());
    };
    // Arrow reads only years of four digits. An offset is irrelevant that far outside the range.
    let instant = written.to_instant(zone).filter(|time| time.year() <= 9999);
    Some(format!("{}Z", instant.unwrap_or(written.local)))
}

fn take_digits<'a>(rest: &mut &'a str) -> &'a str {
    let count = rest.bytes().take_while(u8::is_ascii_digit).count();
    let (digits, tail) = rest.split_at(count);
    *rest = tail;
    digits
}

/// Takes one of `separators` and the number after it.
fn take_field(rest: &mut &str, separators: &[char]) -> Option<u32> {
    *rest = rest.strip_prefix(separators)?;
    take_digits(rest).parse().ok()
}

/// Takes `H:MM[:SS]` or `HHMMSS`, and a fraction.
fn take_time_of_day(rest: &mut &str) -> Option<TimeDelta> {
    let digits = take_digits(rest);
    let number: u32 = digits.parse().ok()?;
    let (hours, minutes, seconds) = if digits.len() == "HHMMSS".len() {
        (number / 10_000, number / 100 % 100, number % 100)
    } else {
        let minutes = take_field(rest, &[':'])?;
        let has_seconds = rest.starts_with(':');
        let seconds = has_seconds.then(|| take_field(rest, &[':']));
        (number, minutes, seconds.unwrap_or(Some(0))?)
    };

    let mut nanoseconds = 0;
    if let Some(fraction) = rest.strip_prefix('.') {
        *rest = fraction;
        nanoseconds = format!("{:0<9.9}", take_digits(rest)).parse().ok()?;
    }

    let is_valid = (hours < 24 && minutes < 60 && seconds <= 60)
        || (hours, minutes, seconds, nanoseconds) == (24, 0, 0, 0);
    let seconds = is_valid.then(|| hours * 3_600 + minutes * 60 + seconds)?;
    TimeDelta::new(seconds.into(), nanoseconds)
}

fn parse_suffix(text: &str) -> Option<Suffix> {
    Some(match text.as_bytes() {
        [] => Suffix::None,
        b"Z" | b"z" => Suffix::SecondsEast(0),
        [b'+' | b'-', digits @ ..]
            if digits.len() == 4 && digits.iter().all(u8::is_ascii_digit) =>
        {
            Suffix::SecondsEast(parse_offset(&format!("{}:{}", &text[..3], &text[3..]))?)
        }
        [b'+' | b'-', ..] => Suffix::SecondsEast(parse_offset(text)?),
        _ => Suffix::Zone(TimeZone::from_name(text)?),
    })
}

/// Formats a `timestamp`, as in `2026-07-02 00:30:00.25`.
pub fn format_wall_clock(time: NaiveDateTime) -> String {
    let mut text = time.to_string();
    if time.nanosecond() != 0 {
        text.truncate(text.trim_end_matches('0').len());
    }
    text
}

impl TimeZone {
    /// Formats the UTC time `instant` as a `timestamptz`, as in `2026-07-02 00:30:00.25+02`.
    pub fn format(&self, instant: NaiveDateTime) -> String {
        let offset = self.offset_at(instant);
        match instant.checked_add_signed(TimeDelta::seconds(offset.into())) {
            Some(local) => format_wall_clock(local) + &format_offset(offset),
            None => format_wall_clock(instant) + "+00",
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::session_zone::zone::from_nanos;

    proptest! {
        #[test]
        fn formatted_instant_reads_back_in_any_zone(
            nanoseconds: i64,
            name in "Europe/Vienna|America/St_Johns|Pacific/Apia|UTC-5:45",
        ) {
            let instant = from_nanos(nanoseconds);
            let text = TimeZone::from_name(&name).unwrap().format(instant);
            let written = WrittenTime::parse(&text).unwrap();
            prop_assert_eq!(written.to_instant(&TimeZone::utc()), Some(instant));
        }

        #[test]
        fn any_text_is_parsed_without_a_panic(text in "[0-9]{4}-1-1[-+:. T0-9éZ]{0,24}") {
            let resolved = resolve(&text, Some(&TimeZone::utc()));
            prop_assert!(resolved.is_none_or(|text| text.ends_with('Z')));
        }
    }
}
