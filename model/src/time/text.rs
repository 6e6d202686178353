//! Writes timestamps as text, in the styles of RFC 3339 and of PostgreSQL.

use std::io::Write;
use std::ops::RangeInclusive;

use chrono::DateTime;

const DAY_SECONDS: i64 = 86_400;

/// The seconds since the Unix epoch that have a date, from the year -262143 to 262142.
pub const CALENDAR_SECONDS: RangeInclusive<i64> = -8_334_601_228_800..=8_210_266_876_799;

/// The spelling of a timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeStyle {
    /// `2026-07-02T00:30:00.250Z`, with 0, 3, 6 or 9 digits in the fraction.
    Rfc3339,
    /// `2026-07-02T00:30:00.25Z`, as in Go.
    Rfc3339Trimmed,
    /// `2026-07-02 00:30:00.25+00`.
    Postgres,
}

/// Writes timestamps. It keeps the text of the last date, which the next one usually shares.
#[derive(Debug)]
pub struct TimeWriter {
    style: TimeStyle,
    /// The day of `date`, counted from the Unix epoch.
    day: Option<i64>,
    date: Vec<u8>,
}

impl TimeWriter {
    /// Creates a writer.
    pub fn new(style: TimeStyle) -> TimeWriter {
        TimeWriter {
            style,
            day: None,
            date: Vec::new(),
        }
    }

    /// Appends the time `seconds` and `nanoseconds` after the Unix epoch, as it is `offset` seconds
    /// east of Greenwich. Without an offset it is a wall-clock time, which has no suffix. An
    /// instant whose local time has no date is written in UTC.
    ///
    /// # Panics
    ///
    /// Panics unless `seconds` is in [`CALENDAR_SECONDS`].
    #[inline]
    pub fn push(&mut self, out: &mut Vec<u8>, seconds: i64, nanoseconds: u32, offset: Option<i32>) {
        let has_date = |offset: i32| CALENDAR_SECONDS.contains(&(seconds + i64::from(offset)));
        let offset = offset.map(|offset| if has_date(offset) { offset } else { 0 });
        let local = seconds + i64::from(offset.unwrap_or(0));

        let day = local.div_euclid(DAY_SECONDS);
        if self.day != Some(day) {
            self.set_day(day);
        }
        out.extend_from_slice(&self.date);

        let second = local.rem_euclid(DAY_SECONDS) as u32;
        let mut clock = *b"T00:00:00";
        if self.style == TimeStyle::Postgres {
            clock[0] = b' ';
        }
        clock[1..3].copy_from_slice(&digits::<2>(second / 3_600));
        clock[4..6].copy_from_slice(&digits::<2>(second / 60 % 60));
        clock[7..9].copy_from_slice(&digits::<2>(second % 60));
        out.extend_from_slice(&clock);

        if nanoseconds != 0 {
            self.push_fraction(out, nanoseconds);
        }
        if let Some(offset) = offset {
            self.style.push_offset(out, offset);
        }
    }

    fn set_day(&mut self, day: i64) {
        let midnight = DateTime::from_timestamp(day * DAY_SECONDS, 0).expect("the day has a date");
        self.day = Some(day);
        self.date.clear();
        write!(self.date, "{}", midnight.date_naive()).expect("writing to a vector cannot fail");
    }

    #[inline]
    fn push_fraction(&self, out: &mut Vec<u8>, nanoseconds: u32) {
        let mut group = nanoseconds / 1_000_000;
        out.push(b'.');
        out.extend_from_slice(&digits::<3>(group));
        for unit in [1_000_000, 1_000] {
            if !nanoseconds.is_multiple_of(unit) {
                group = nanoseconds % unit / (unit / 1_000);
                out.extend_from_slice(&digits::<3>(group));
            }
        }
        if self.style != TimeStyle::Rfc3339 {
            let zeros =
                usize::from(group.is_multiple_of(10)) + usize::from(group.is_multiple_of(100));
            out.truncate(out.len() - zeros);
        }
    }
}

impl TimeStyle {
    /// Appends an offset of less than a day. RFC 3339 rounds it to minutes. PostgreSQL has minutes
    /// and seconds only where they are needed.
    #[inline]
    pub fn push_offset(self, out: &mut Vec<u8>, seconds_east: i32) {
        let mut seconds = seconds_east.unsigned_abs();
        let is_rfc3339 = self != TimeStyle::Postgres;
        if is_rfc3339 {
            if seconds == 0 {
                return out.push(b'Z');
            }
            seconds = (seconds + 30) / 60 * 60;
        }

        out.push(if seconds_east < 0 { b'-' } else { b'+' });
        out.extend_from_slice(&digits::<2>(seconds / 3_600));
        if is_rfc3339 || !seconds.is_multiple_of(3_600) {
            out.push(b':');
            out.extend_from_slice(&digits::<2>(seconds / 60 % 60));
        }
        if !seconds.is_multiple_of(60) {
            out.push(b':');
            out.extend_from_slice(&digits::<2>(seconds % 60));
        }
    }
}

/// Returns the last `N` decimal digits of `value`.
#[inline]
fn digits<const N: usize>(mut value: u32) -> [u8; N] {
    let mut digits = [0; N];
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + (value % 10) as u8;
        value /= 10;
    }
    digits
}

#[cfg(test)]
mod tests {
    use chrono::Utc;

    use super::*;

    #[test]
    fn calendar_is_that_of_chrono() {
        let first = DateTime::<Utc>::MIN_UTC.timestamp();
        let last = DateTime::<Utc>::MAX_UTC.timestamp();
        assert_eq!(CALENDAR_SECONDS, first..=last);
    }
}
