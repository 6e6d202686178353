//! Boundaries of time buckets, including calendar months and local time.
//!
//! In a time zone, a bucket starts whenever the local clock shows a multiple of the width or jumps
//! over one. A repeated hour is therefore two buckets of one hour. A day is always one bucket, even
//! if its midnight is repeated. Without a zone, the boundaries are those of `date_bin`.
//!
//! Times are nanoseconds since the Unix epoch. They are `i128`, because a bucket may extend beyond
//! the range of a timestamp.

use chrono::{DateTime, Datelike, Months, Offset, TimeZone, Utc};
use datafusion::arrow::array::TimestampNanosecondArray;
use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::datatypes::{DataType, IntervalMonthDayNano, TimeUnit};
use datafusion::common::{Result, ScalarValue, plan_datafusion_err, plan_err};
use model::Timestamp;

const SECOND: i128 = 1_000_000_000;
const DAY: i128 = Timestamp::DAY as i128;
const WEEK: i128 = 7 * DAY;
/// 2000-01-03, where weeks start in a time zone, as in TimescaleDB.
const FIRST_MONDAY: i128 = 10_959 * DAY;
/// Maximum width in months. Like the maximum fixed width, it is 292 years.
const MAX_MONTHS: i32 = 292 * 12;

/// The third argument of `time_bucket`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Alignment {
    /// One bucket starts at this time.
    Origin(i64),
    /// Buckets follow the local time of this zone.
    Zone(Tz),
}

impl Alignment {
    /// Returns whether a string is meant as an origin. No time zone starts with a digit.
    pub(crate) fn is_origin(text: &str) -> bool {
        text.trim_start().starts_with(|c: char| c.is_ascii_digit())
    }

    /// Parses a timestamp, a date, or a string with either of them or a time zone.
    pub(crate) fn parse(value: &ScalarValue) -> Result<Alignment> {
        if let Some(Some(text)) = value.try_as_str()
            && !Alignment::is_origin(text)
        {
            return text.parse().map(Alignment::Zone).map_err(|_| {
                plan_datafusion_err!(
                    "unknown time zone '{text}'; use a name or offset such as 'Europe/Berlin', \
                     'UTC' or '+02:00'"
                )
            });
        }
        match value.cast_to(&DataType::Timestamp(TimeUnit::Nanosecond, None))? {
            ScalarValue::TimestampNanosecond(Some(origin), _) => Ok(Alignment::Origin(origin)),
            _ => plan_err!("the origin or time zone of a bucket cannot be NULL; omit it instead"),
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Width {
    Nanoseconds(i128),
    Months(i128),
}

/// A division of time into consecutive buckets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Buckets {
    width: Width,
    /// The start of bucket 0, in local time.
    origin: i128,
    zone: Option<Tz>,
}

impl Buckets {
    /// Creates buckets of a positive `width`.
    ///
    /// # Errors
    ///
    /// Fails if the width mixes months with other units, or exceeds 292 years.
    pub(crate) fn new(width: IntervalMonthDayNano, alignment: Alignment) -> Result<Buckets> {
        let nanoseconds = i128::from(width.days) * DAY + i128::from(width.nanoseconds);
        let width = match (width.months, i64::try_from(nanoseconds)) {
            (0, Ok(1..)) => Width::Nanoseconds(nanoseconds),
            (months @ 1..=MAX_MONTHS, Ok(0)) => Width::Months(months.into()),
            _ => {
                return plan_err!(
                    "invalid bucket width: use either whole months or days and smaller units, up \
                     to 292 years"
                );
            }
        };
        let (origin, zone) = match alignment {
            Alignment::Origin(origin) => (i128::from(origin), None),
            Alignment::Zone(zone) if nanoseconds > 0 && nanoseconds % WEEK == 0 => {
                (FIRST_MONDAY, Some(zone))
            }
            Alignment::Zone(zone) => (0, Some(zone)),
        };
        Ok(Buckets {
            width,
            origin,
            zone,
        })
    }

    /// Returns the start of the bucket of each time, or NULL if that precedes the first timestamp.
    pub(crate) fn starts_of(&self, times: &TimestampNanosecondArray) -> TimestampNanosecondArray {
        // Rows are mostly in time order, so the previous row's bucket usually applies.
        let mut bucket = 0..0;
        times
            .iter()
            .map(|time| {
                let time = i128::from(time?);
                if !bucket.contains(&time) {
                    let start = self.start_of(time);
                    bucket = start..self.next_start(start);
                }
                i64::try_from(bucket.start).ok()
            })
            .collect()
    }

    /// Returns the start of every bucket that overlaps the inclusive range from `first` to `last`.
    pub(crate) fn starts_between(&self, first: i64, last: i64) -> impl Iterator<Item = i64> {
        let start = (first <= last).then(|| self.start_of(first.into()));
        std::iter::successors(start, move |start| Some(self.next_start(*start)))
            .take_while(move |start| *start <= i128::from(last))
            .filter_map(|start| i64::try_from(start).ok())
    }

    fn start_of(&self, time: i128) -> i128 {
        let (offset, index) = (self.utc_offset(time), self.index_of(time));
        let mut start = self.local_start(index) - offset;
        let has_clock_change = self.utc_offset(start) != offset;
        if has_clock_change {
            start = bisect(start, time, |time| self.utc_offset(time) == offset);
        }
        let is_whole_days = !matches!(self.width, Width::Nanoseconds(width) if width % DAY != 0);
        match (has_clock_change || is_whole_days) && self.index_of(start - 1) >= index {
            true => self.start_of(start - 1),
            false => start,
        }
    }

    /// Returns the start of the bucket after the one that starts at `start`.
    fn next_start(&self, start: i128) -> i128 {
        let guess = self.local_start(self.index_of(start) + 1) - self.utc_offset(start);
        let is_later = |time: i128| self.start_of(time) > start;
        match self.zone.is_none() || (is_later(guess) && !is_later(guess - 1)) {
            true => guess,
            // No clock has changed by more than a day.
            false => bisect(start, guess + 2 * DAY, is_later),
        }
    }

    /// Returns the number of whole widths from the origin to the local time at `time`.
    fn index_of(&self, time: i128) -> i128 {
        let local = time + self.utc_offset(time);
        match self.width {
            Width::Nanoseconds(width) => (local - self.origin).div_euclid(width),
            Width::Months(width) => {
                let month = |time: i128| {
                    let date = to_datetime(time);
                    i128::from(date.year()) * 12 + i128::from(date.month0())
                };
                let index = (month(local) - month(self.origin)).div_euclid(width);
                index - i128::from(self.local_start(index) > local)
            }
        }
    }

    /// Returns the local time that is `index` widths after the origin.
    fn local_start(&self, index: i128) -> i128 {
        match self.width {
            Width::Nanoseconds(width) => self.origin + index * width,
            Width::Months(width) => {
                let months = Months::new((index * width).unsigned_abs() as u32);
                let origin = to_datetime(self.origin);
                let start = if index < 0 {
                    origin - months
                } else {
                    origin + months
                };
                i128::from(start.timestamp()) * SECOND + self.origin.rem_euclid(SECOND)
            }
        }
    }

    fn utc_offset(&self, time: i128) -> i128 {
        self.zone.map_or(0, |zone| {
            let offset = zone.offset_from_utc_datetime(&to_datetime(time).naive_utc());
            i128::from(offset.fix().local_minus_utc()) * SECOND
        })
    }
}

/// Converts a time, rounded down to seconds.
fn to_datetime(time: i128) -> DateTime<Utc> {
    DateTime::from_timestamp(time.div_euclid(SECOND) as i64, 0)
        .expect("the limit on widths keeps all times within a thousand years of the epoch")
}

/// Returns a time at which `predicate` becomes true. It must be false at `low` and true at `high`.
fn bisect(mut low: i128, mut high: i128, predicate: impl Fn(i128) -> bool) -> i128 {
    while high - low > 1 {
        let middle = low + (high - low) / 2;
        match predicate(middle) {
            true => high = middle,
            false => low = middle,
        }
    }
    high
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000_000;
    /// 2018-01-01T12:00:00Z.
    const JANUARY_2018: i64 = 1_514_808_000_000_000_000;

    fn buckets(nanoseconds: i64, zone: &str) -> Buckets {
        let width = IntervalMonthDayNano::new(0, 0, nanoseconds);
        Buckets::new(width, Alignment::Zone(zone.parse().unwrap())).unwrap()
    }

    #[test]
    fn year_has_one_short_and_one_long_day() {
        // Havana repeats midnight, and São Paulo skipped it.
        for zone in ["Europe/Stockholm", "America/Havana", "America/Sao_Paulo"] {
            let starts: Vec<i64> = buckets(24 * HOUR, zone)
                .starts_between(JANUARY_2018, JANUARY_2018 + 365 * 24 * HOUR)
                .collect();
            let mut unusual: Vec<i64> = starts.windows(2).map(|day| day[1] - day[0]).collect();
            unusual.retain(|length| *length != 24 * HOUR);
            unusual.sort_unstable();
            assert_eq!(unusual, [23 * HOUR, 25 * HOUR], "{zone}");
        }
    }

    #[test]
    fn every_time_maps_to_the_enumerated_bucket_that_contains_it() {
        // Lord Howe Island sets its clocks back by half an hour on 1 April.
        for (zone, day) in [
            ("Europe/Stockholm", 82),
            ("Europe/Stockholm", 299),
            ("Australia/Lord_Howe", 88),
        ] {
            for minutes in [7, 45, 60, 360] {
                let buckets = buckets(minutes * HOUR / 60, zone);
                let first = JANUARY_2018 + day * 24 * HOUR;
                let last = first + 48 * HOUR;
                let starts: Vec<i64> = buckets.starts_between(first, last).collect();
                for time in (first..last).step_by(HOUR as usize / 12) {
                    let expected = starts[starts.partition_point(|start| *start <= time) - 1];
                    let actual = buckets.start_of(time.into());
                    assert_eq!(actual, i128::from(expected), "{zone}, {minutes}m, {time}");
                }
            }
        }
    }
}
