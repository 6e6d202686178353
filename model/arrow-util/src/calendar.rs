//! Boundaries of time buckets, including calendar months and local time.
//!
//! In a time zone, a bucket starts whenever the local clock shows a multiple of the width or jumps
//! over one. A repeated hour is therefore two buckets of one hour. A day is always one bucket, even
//! if its midnight is repeated. Without a zone, the boundaries are those of `date_bin`.
//!
//! Times are nanoseconds since the Unix epoch. They are `i128`, because a bucket may extend beyond
//! the range of a timestamp.

use arrow::array::TimestampNanosecondArray;
use arrow::array::timezone::Tz;
use arrow::datatypes::IntervalMonthDayNano;
use chrono::{DateTime, Datelike, Months, Offset, TimeZone, Utc};
use model::view::ViewDefinition;

const SECOND: i128 = 1_000_000_000;
const DAY: i128 = model::time::DAY as i128;
const WEEK: i128 = 7 * DAY;
/// 2000-01-03, where weeks start, as in TimescaleDB.
const FIRST_MONDAY: i128 = 10_959 * DAY;
/// Maximum width in months. Like the maximum fixed width, it is 292 years.
const MAX_MONTHS: i32 = 292 * 12;

#[derive(Clone, Copy, Debug)]
enum Width {
    Nanoseconds(i128),
    Months(i128),
}

/// Returns the start of one bucket, if a query names no origin: a Monday for multiples of seven days,
/// and otherwise the Unix epoch.
pub fn default_origin(width: IntervalMonthDayNano) -> i64 {
    let nanoseconds = i128::from(width.days) * DAY + i128::from(width.nanoseconds);
    if nanoseconds > 0 && nanoseconds % WEEK == 0 {
        // The distance to an origin near the epoch fits into 64 bits for nearly all times.
        (FIRST_MONDAY % nanoseconds) as i64
    } else {
        0
    }
}

/// A division of time into consecutive buckets.
#[derive(Clone, Copy, Debug)]
pub struct Calendar {
    width: Width,
    /// The start of bucket 0, in local time.
    origin: i128,
    zone: Option<Tz>,
}

impl Calendar {
    /// Creates buckets of a positive `width`, one of which starts at `origin`. With a `zone`, they
    /// follow its local time instead. Returns `None` if the width mixes months with other units, or
    /// exceeds 292 years.
    pub fn new(width: IntervalMonthDayNano, origin: i64, zone: Option<Tz>) -> Option<Calendar> {
        let nanoseconds = i128::from(width.days) * DAY + i128::from(width.nanoseconds);
        let default_origin = i128::from(default_origin(width));
        let width = match (width.months, i64::try_from(nanoseconds)) {
            (0, Ok(1..)) => Width::Nanoseconds(nanoseconds),
            (months @ 1..=MAX_MONTHS, Ok(0)) => Width::Months(months.into()),
            _ => return None,
        };
        let origin = match zone {
            None => i128::from(origin),
            Some(_) => default_origin,
        };
        Some(Calendar {
            width,
            origin,
            zone,
        })
    }

    /// Returns the buckets that a materialized view shows, which may be wider than the stored ones.
    /// Returns `None` if its interval or time zone is unknown.
    pub fn of_view(view: &ViewDefinition) -> Option<Calendar> {
        let digits = view.interval.find(|c: char| !c.is_ascii_digit())?;
        let (count, unit) = view.interval.split_at(digits);
        let count: i64 = count.parse().ok()?;
        let (months, seconds) = match unit {
            "mo" => (i32::try_from(count).ok()?, 0),
            "d" => (0, 86_400),
            "h" => (0, 3_600),
            "m" => (0, 60),
            "s" => (0, 1),
            _ => return None,
        };
        let nanoseconds = count.checked_mul(seconds * 1_000_000_000)?;
        let zone = view.zone.as_deref().map(str::parse::<Tz>).transpose();
        let width = IntervalMonthDayNano::new(months, 0, nanoseconds);
        Calendar::new(width, 0, zone.ok()?)
    }

    /// Returns the start of the bucket of each time, or NULL if that precedes the first timestamp.
    pub fn starts_of(&self, times: &TimestampNanosecondArray) -> TimestampNanosecondArray {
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
    pub fn starts_between(&self, first: i64, last: i64) -> impl Iterator<Item = i64> {
        let start = (first <= last).then(|| self.start_of(first.into()));
        std::iter::successors(start, move |start| Some(self.next_start(*start)))
            .take_while(move |start| *start <= i128::from(last))
            .filter_map(|start| i64::try_from(start).ok())
    }

    /// Returns the start of the bucket that contains `time`.
    pub fn start_of(&self, time: i128) -> i128 {
        let offset = self.utc_offset(time);
        let index = self.index_of(time);
        let mut start = self.local_start(index) - offset;
        let has_clock_change = self.utc_offset(start) != offset;
        if has_clock_change {
            start = bisect(start, time, |time| self.utc_offset(time) == offset);
        }
        let is_whole_days = !matches!(self.width, Width::Nanoseconds(width) if width % DAY != 0);
        if (has_clock_change || is_whole_days) && self.index_of(start - 1) >= index {
            self.start_of(start - 1)
        } else {
            start
        }
    }

    /// Returns the start of the bucket after the one that starts at `start`.
    pub fn next_start(&self, start: i128) -> i128 {
        let guess = self.local_start(self.index_of(start) + 1) - self.utc_offset(start);
        let is_later = |time: i128| self.start_of(time) > start;
        if self.zone.is_none() || (is_later(guess) && !is_later(guess - 1)) {
            guess
        } else {
            // No clock has changed by more than a day.
            bisect(start, guess + 2 * DAY, is_later)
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
        if predicate(middle) {
            high = middle;
        } else {
            low = middle;
        }
    }
    high
}
