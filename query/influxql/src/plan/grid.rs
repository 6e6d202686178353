//! The time buckets of `GROUP BY time(width, offset)`, with or without a time zone.

use arrow::array::timezone::Tz;
use chrono::{DateTime, Offset, TimeZone};
use model::time::DAY;
use query::{Error, Result};

use super::time::TimeRange;

/// Maximum number of buckets that are filled in one series.
const MAX_BUCKETS: i64 = 1_000_000;
/// The period in which changes of a zone's UTC offset are searched: from 1970 to about 2100.
const ZONE_RULES: TimeRange = TimeRange {
    start: 0,
    end: 130 * 365 * DAY,
};

/// A division of time into buckets. They count from 1970 plus the offset, in local time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grid {
    /// Nominal width of a bucket in nanoseconds. It is positive.
    pub width: i64,
    /// Shift of all buckets in nanoseconds. Its magnitude is less than `width`.
    pub offset: i64,
    pub zone: Option<Tz>,
}

impl Grid {
    /// Returns the start of the bucket that contains `time`.
    ///
    /// A bucket in which the clocks change is longer or shorter, unless it is no wider than the
    /// change. The rule is that of InfluxDB's `IteratorOptions.Window`.
    pub(crate) fn bucket(&self, time: i64) -> i64 {
        let time = time.saturating_sub(self.offset);
        let utc_offset = self.utc_offset(time);
        let start = time.saturating_sub(time.saturating_add(utc_offset).rem_euclid(self.width));
        let change = utc_offset - self.utc_offset(start);
        let correction = if change.abs() < self.width { change } else { 0 };
        start.saturating_add(correction).saturating_add(self.offset)
    }

    /// Returns the start of the bucket after the one that begins at `start`.
    pub(crate) fn next_bucket(&self, start: i64) -> Option<i64> {
        let mut probe = start.checked_add(self.width)?;
        loop {
            let bucket = self.bucket(probe);
            if bucket > start {
                return Some(bucket);
            }
            probe = probe.checked_add(self.width / 2 + 1)?;
        }
    }

    /// Fails if `range` has too many buckets to fill.
    pub(crate) fn check_size(&self, range: TimeRange) -> Result<()> {
        let count = range.end.saturating_sub(range.start) / self.width;
        if count > MAX_BUCKETS {
            Err(Error::sql(format!(
                "max-select-buckets limit exceeded: the time range has {count} buckets, the \
                 limit is {MAX_BUCKETS}; widen GROUP BY time(), narrow the range or use fill(none)"
            )))
        } else {
            Ok(())
        }
    }

    /// Returns the starts of the buckets that overlap `range`, in ascending order.
    pub(crate) fn buckets(&self, range: TimeRange) -> Result<Vec<i64>> {
        self.check_size(range)?;
        let first = self.bucket(range.start);
        let last = self.bucket(range.end);
        let all = std::iter::successors(Some(first), |start| self.next_bucket(*start));
        Ok(all.take_while(|start| *start <= last).collect())
    }

    /// Returns a bucket boundary of the regular grid that applies at `time`.
    pub(crate) fn origin(&self, time: i64) -> i64 {
        let utc_offset = self.utc_offset(time.saturating_sub(self.offset));
        self.offset
            .saturating_sub(utc_offset)
            .rem_euclid(self.width)
    }

    /// Returns the times in `range` from which a different UTC offset applies, in ascending order.
    pub(crate) fn transitions(&self, range: TimeRange) -> Vec<i64> {
        let mut transitions = Vec::new();
        if self.zone.is_none() {
            return transitions;
        }

        let utc_offset = |time: i64| self.utc_offset(time.saturating_sub(self.offset));
        let TimeRange { mut start, end } = range.intersect(ZONE_RULES);
        while start < end {
            // No zone changes its offset twice in one week.
            let mut next = end.min(start + 7 * DAY);
            if utc_offset(start) != utc_offset(next) {
                while next - start > 1 {
                    let middle = start + (next - start) / 2;
                    if utc_offset(middle) == utc_offset(start) {
                        start = middle;
                    } else {
                        next = middle;
                    }
                }
                transitions.push(next);
            }
            start = next;
        }

        transitions
    }

    /// Returns local time minus UTC at `time`, in nanoseconds.
    fn utc_offset(&self, time: i64) -> i64 {
        self.zone.map_or(0, |zone| {
            let time = DateTime::from_timestamp_nanos(time).naive_utc();
            let seconds = zone.offset_from_utc_datetime(&time).fix().local_minus_utc();
            i64::from(seconds) * 1_000_000_000
        })
    }
}

#[cfg(test)]
mod tests {
    use model::time::HOUR;

    use super::*;

    #[test]
    fn local_days_have_23_and_25_hours_when_the_clocks_change() {
        let grid = Grid {
            width: DAY,
            offset: 0,
            zone: Some("Europe/Berlin".parse().unwrap()),
        };
        // The year 2024.
        let start = 1_704_067_200 * 1_000_000_000;
        let end = start + 366 * DAY;
        let range = TimeRange { start, end };
        let buckets = grid.buckets(range).unwrap();
        let hours = buckets.windows(2).map(|pair| (pair[1] - pair[0]) / HOUR);
        assert_eq!(hours.filter(|n| *n != 24).collect::<Vec<_>>(), [23, 25]);
        // 31 March and 27 October, at 01:00 UTC.
        let expected = [90, 300].map(|day| start + day * DAY + HOUR);
        assert_eq!(grid.transitions(range), expected);
    }
}
