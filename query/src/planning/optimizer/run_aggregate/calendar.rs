//! Recognizes the calendar functions of the time, and finds the intervals in which they are constant.
//!
//! Such a function changes only where a local clock shows a multiple of some width, or where the
//! offset of its zone changes. This module computes no value: the function itself is evaluated for
//! one row of each interval.

use std::ops::Range;
use std::sync::Arc;

use arrow_util::simd::{min_max, vectorized};
use chrono::format::{Fixed, Item, Numeric, StrftimeItems};
use chrono::{DateTime, Offset, TimeZone as _};
use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::datatypes::{DataType, IntervalMonthDayNano, TimeUnit};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{BinaryExpr, CastExpr, Column, Literal};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use model::time::{DAY, HOUR, MILLISECOND, MINUTE, SECOND};
use sql::functions::buckets::{Alignment, default_origin};
use sql::functions::time_bucket::positive_interval;
use sql::session_zone::{TimeZone, is_wall_clock};

use super::classes::Classes;
use crate::scan::pruning::is_utc;
use crate::scan::time_function::{gcd, truncation_width};

/// The times and origins from 1843 to 2096. With these, and with widths and shifts of at most
/// [`MAX_LENGTH`], neither this module nor a calendar function overflows.
const TIMES: Range<i64> = -4_000_000_000 * SECOND..4_000_000_000 * SECOND;
const MAX_LENGTH: i64 = 1_000 * DAY;
/// Shorter intervals rarely have several rows.
const MIN_WIDTH: i64 = MILLISECOND;
/// If the first runs of a batch are shorter than this on average, the interval of each row is
/// computed. That is faster than a search for the ends of runs, whose branches are mispredicted.
const MIN_SEARCHED_RUN_ROWS: usize = 4;
const PROBED_RUNS: usize = 64;
/// Intervals are looked up by their number, without hashing, if a batch spans at most this many per row.
const MAX_INTERVALS_PER_ROW: u64 = 8;

/// The instants at which a calendar function may change: those at which the time plus the offset of
/// `zone` is `origin` plus a multiple of `width`, and those at which that offset changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Grid {
    width: i64,
    origin: i64,
    zone: Option<Zone>,
}

/// A time zone that is applied to the time plus `shift` nanoseconds.
#[derive(Clone, Copy, Debug)]
struct Zone {
    rules: Tz,
    shift: i64,
}

/// A timestamp that is the time plus `shift` nanoseconds plus the offset of `applied`.
#[derive(Clone, Copy, Default)]
struct Clock {
    shift: i64,
    applied: Option<Zone>,
    /// Whether its type names a zone, and that zone unless it is UTC.
    has_zoned_type: bool,
    type_zone: Option<Tz>,
}

impl Grid {
    /// Returns the grids of `expr`, if it is one calendar function of the column `time`, which may
    /// have been shifted or converted to a zone. That column must have nanoseconds and no zone.
    pub(super) fn of(expr: &Arc<dyn PhysicalExpr>, time: usize) -> Option<Vec<Grid>> {
        if let Some(cast) = expr.downcast_ref::<CastExpr>() {
            let clock = Clock::of(cast.expr(), time)?;
            let is_date = *cast.cast_type() == DataType::Date32;
            return is_date.then_some(vec![clock.local()?.grid(DAY, 0)?]);
        }

        let call = expr.downcast_ref::<ScalarFunctionExpr>()?;
        let clock = |index: usize| Clock::of(call.args().get(index)?, time);
        let text = |index: usize| literal(call.args().get(index)?)?.try_as_str()?;
        let (clock, width) = match call.name() {
            "date_bin" | "time_bucket" => return Grid::of_buckets(call, clock(1)?),
            "date_trunc" => match truncation_width(text(0)?)? {
                // Arrays are truncated to minutes and less in UTC, and scalars in their zone.
                (0, 0, width @ ..HOUR) => {
                    let clocks = [clock(1)?, clock(1)?.local()?];
                    return clocks.iter().map(|clock| clock.grid(width, 0)).collect();
                }
                (_, _, width) => (clock(1)?.local()?, gcd(DAY, width)),
            },
            "date_part" => (clock(1)?.local()?, field_width(text(0)?)?),
            "to_char" => (clock(0)?.local()?, format_width(text(1)?)?),
            "to_date" => (clock(0)?.local()?, DAY),
            "alluvium.local_date" => (clock(1)?.in_zone(session_zone(text(0)?)?)?, DAY),
            _ => return None,
        };
        Some(vec![clock.grid(width, 0)?])
    }

    /// The bucket functions ignore the zone of their argument's type.
    fn of_buckets(call: &ScalarFunctionExpr, mut clock: Clock) -> Option<Vec<Grid>> {
        let width = positive_interval(literal(&call.args()[0])?, call.name()).ok()?;
        let mut origin = match call.name() {
            "time_bucket" => default_origin(width),
            _ => 0,
        };
        if let Some(alignment) = call.args().get(2) {
            match Alignment::parse(literal(alignment)?).ok()? {
                Alignment::Origin(named) => origin = named,
                Alignment::Zone(rules) => {
                    let name = literal(alignment)?.try_as_str()??;
                    clock = clock.in_zone((!is_utc(name)).then_some(rules))?;
                }
            }
        }

        Some(match width.months {
            0 => vec![clock.grid(fixed_length(width)?, origin)?],
            _ => vec![clock.grid(DAY, 0)?, clock.grid(DAY, origin)?],
        })
    }

    /// Returns whether the function is constant during each day of UTC.
    pub(super) fn has_whole_days(&self) -> bool {
        self.zone.is_none() && self.width % DAY == 0 && self.origin % DAY == 0
    }
}

impl Clock {
    fn of(expr: &Arc<dyn PhysicalExpr>, time: usize) -> Option<Clock> {
        if let Some(column) = expr.downcast_ref::<Column>() {
            return (column.index() == time).then(Clock::default);
        }
        if let Some(cast) = expr.downcast_ref::<CastExpr>() {
            return Clock::of(cast.expr(), time)?.cast_to(cast.cast_type());
        }
        if let Some(sum) = expr.downcast_ref::<BinaryExpr>() {
            let (clock, interval, sign) = match (sum.op(), literal(sum.left())) {
                (Operator::Plus, Some(interval)) => (sum.right(), interval, 1),
                (Operator::Plus, None) => (sum.left(), literal(sum.right())?, 1),
                (Operator::Minus, None) => (sum.left(), literal(sum.right())?, -1),
                _ => return None,
            };
            return Clock::of(clock, time)?.shift_by(interval, sign);
        }

        let call = expr.downcast_ref::<ScalarFunctionExpr>()?;
        let clock = match (call.name(), call.args()) {
            ("alluvium.opaque", [value]) => return Clock::of(value, time),
            ("to_local_time", [value]) => Clock::of(value, time)?.local()?,
            ("alluvium.timezone", [zone, value]) if is_wall_clock(call.return_type()) => {
                let zone = session_zone(literal(zone)?.try_as_str()??)?;
                Clock::of(value, time)?.in_zone(zone)?
            }
            _ => return None,
        };
        clock.with_type(call.return_type())
    }

    fn cast_to(self, target: &DataType) -> Option<Clock> {
        // Arrow reads a timestamp without a zone as a local time of the new zone.
        let cast = self.with_type(target)?;
        (self.has_zoned_type || cast.type_zone.is_none()).then_some(cast)
    }

    fn with_type(self, data_type: &DataType) -> Option<Clock> {
        let DataType::Timestamp(TimeUnit::Nanosecond, zone) = data_type else {
            return None;
        };
        let name = zone.as_deref().filter(|name| !is_utc(name));
        Some(Clock {
            has_zoned_type: zone.is_some(),
            type_zone: name.map(str::parse::<Tz>).transpose().ok()?,
            ..self
        })
    }

    /// Adds `sign` times `interval`, if that has a fixed length.
    fn shift_by(self, interval: &ScalarValue, sign: i64) -> Option<Clock> {
        let ScalarValue::IntervalMonthDayNano(Some(interval)) = interval else {
            return None;
        };
        let is_fixed = interval.months == 0 && (interval.days == 0 || self.type_zone.is_none());
        let shift = self.shift + sign * fixed_length(*interval)?;
        (is_fixed && shift.abs() <= MAX_LENGTH).then_some(Clock { shift, ..self })
    }

    /// Returns the local time in the zone of the type.
    fn local(self) -> Option<Clock> {
        self.in_zone(self.type_zone)
    }

    /// Returns the local time in the zone with `rules`, or in UTC.
    fn in_zone(self, rules: Option<Tz>) -> Option<Clock> {
        let Some(rules) = rules else {
            return Some(self);
        };
        let shift = self.shift;
        self.applied.is_none().then_some(Clock {
            applied: Some(Zone { rules, shift }),
            ..self
        })
    }

    /// Returns the grid at which this clock shows `origin` plus a multiple of `width`.
    fn grid(self, width: i64, origin: i64) -> Option<Grid> {
        (width >= MIN_WIDTH && TIMES.contains(&origin)).then(|| Grid {
            width,
            origin: (origin - self.shift).rem_euclid(width),
            zone: self.applied,
        })
    }
}

impl Zone {
    /// Returns the offset at `time`, in nanoseconds.
    fn offset(&self, time: i64) -> i64 {
        let instant = DateTime::from_timestamp_nanos(time + self.shift).naive_utc();
        let offset = self.rules.offset_from_utc_datetime(&instant);
        i64::from(offset.fix().local_minus_utc()) * SECOND
    }

    /// Returns the instants after `first` and up to `last` at which the offset changes. No zone has
    /// reverted a change within a day.
    fn changes(&self, first: i64, last: i64) -> Vec<i64> {
        let mut changes = Vec::new();
        let mut low = first;
        while low < last {
            let offset = self.offset(low);
            let mut high = last.min(low + DAY);
            if self.offset(high) != offset {
                while high - low > 1 {
                    let middle = low + (high - low) / 2;
                    if self.offset(middle) == offset {
                        low = middle;
                    } else {
                        high = middle;
                    }
                }
                changes.push(high);
            }
            low = high;
        }
        changes
    }
}

/// A range of times in which no offset changes, so that one uniform grid contains all others.
struct Span {
    times: Range<i64>,
    width: i64,
    origin: i64,
    inverse_width: f64,
}

impl Span {
    /// Returns the spans that cover `times`, or `None` if that is not worthwhile.
    fn covering(grids: &[Grid], times: &[i64]) -> Option<Vec<Span>> {
        let mut zones = grids.iter().filter_map(|grid| grid.zone).peekable();
        if zones.peek().is_none() {
            return Some(vec![Span::new(grids, TIMES)?]);
        }

        let (first, last) = min_max(times);
        let is_in_range = TIMES.contains(&first) && TIMES.contains(&last);
        if !is_in_range || (last - first) / DAY > times.len() as i64 {
            return None;
        }

        let mut bounds = vec![first, last + 1];
        bounds.extend(zones.flat_map(|zone| zone.changes(first, last)));
        bounds.sort_unstable();
        bounds.dedup();
        let spans = bounds.windows(2);
        spans
            .map(|span| Span::new(grids, span[0]..span[1]))
            .collect()
    }

    fn new(grids: &[Grid], times: Range<i64>) -> Option<Span> {
        let origin_of =
            |grid: &Grid| grid.origin - grid.zone.map_or(0, |zone| zone.offset(times.start));
        let origin = origin_of(&grids[0]);
        let width = grids.iter().fold(grids[0].width, |width, grid| {
            gcd(gcd(width, grid.width), origin_of(grid) - origin)
        });
        (width >= MIN_WIDTH).then_some(Span {
            times,
            width,
            origin,
            inverse_width: 1.0 / width as f64,
        })
    }

    /// Returns the interval between two lines of the grid that contains `time`.
    fn interval_of(&self, time: i64) -> Range<i64> {
        // A division of integers takes longer than an estimate and its rare correction.
        let estimate = ((time - self.origin) as f64 * self.inverse_width) as i64;
        let mut start = self.origin + estimate * self.width;
        if !(0..self.width).contains(&(time - start)) {
            start = time - (time - start).rem_euclid(self.width);
        }
        start.max(self.times.start)..(start + self.width).min(self.times.end)
    }

    /// Returns one class for each interval that has some of `times`. Returns `None` if those are far
    /// apart, or not all in this span.
    fn classify_dense(&self, times: &[i64]) -> Option<Classes> {
        let (first, last) = min_max(times);
        if !self.times.contains(&first) || !self.times.contains(&last) {
            return None;
        }
        let start = first - (first - self.origin).rem_euclid(self.width);
        let width = self.width.cast_unsigned();
        let count = last.abs_diff(start) / width + 1;
        if count > MAX_INTERVALS_PER_ROW * times.len() as u64 {
            return None;
        }

        // The product with the reciprocal is the quotient, or one less (Barrett reduction).
        let reciprocal = u128::from(u64::MAX / width);
        let index_of = |time: &i64| {
            let distance = (time - start).cast_unsigned();
            let estimate = ((u128::from(distance) * reciprocal) >> 64) as u64;
            (estimate + u64::from(distance - estimate * width >= width)) as usize
        };
        Some(Classes::of_indexes(
            count as usize,
            times.iter().map(index_of),
        ))
    }
}

/// Returns classes of `times` that no line of `grids` separates. The times may have any order.
/// Returns `None` if the functions should be evaluated for each row.
pub(super) fn classify_times(grids: &[Grid], times: &[i64]) -> Option<Classes> {
    let spans = Span::covering(grids, times)?;
    let mut span = &spans[0];
    let mut interval_of = |time: &i64| {
        if !span.times.contains(time) {
            span = spans.iter().find(|span| span.times.contains(time))?;
        }
        Some(span.interval_of(*time))
    };

    let mut bounds = Vec::with_capacity(times.len() / MIN_SEARCHED_RUN_ROWS);
    let mut starts = Vec::with_capacity(bounds.capacity());
    let mut row = 0;
    while let Some(time) = times.get(row) {
        if bounds.len() == PROBED_RUNS && row < PROBED_RUNS * MIN_SEARCHED_RUN_ROWS {
            if let Some(classes) = spans[0].classify_dense(times) {
                return Some(classes);
            }
            let mut starts = vec![0; times.len()];
            for (start, time) in starts.iter_mut().zip(times) {
                *start = interval_of(time)?.start as u64;
            }
            return Some(Classes::of_keys(None, starts.into_iter()));
        }

        let interval = interval_of(time)?;
        bounds.push(row as u32);
        starts.push(interval.start as u64);

        row += 1 + count_inside(&times[row + 1..], &interval);
    }
    bounds.push(row as u32);
    Some(Classes::of_keys(Some(bounds), starts.into_iter()))
}

/// Returns the number of leading `times` that are in `interval`.
fn count_inside(times: &[i64], interval: &Range<i64>) -> usize {
    // This is negative for a time outside. Unlike comparisons, it is vectorized on any x86-64.
    let margin =
        |time: &i64| time.wrapping_sub(interval.start) | (interval.end - 1).wrapping_sub(*time);
    vectorized(
        #[inline(always)]
        || {
            let mut count = 0;
            for chunk in times.as_chunks::<8>().0 {
                let mut outside = 0_u32;
                for (bit, time) in chunk.iter().enumerate() {
                    outside |= u32::from(margin(time) < 0) << bit;
                }
                if outside != 0 {
                    return count + outside.trailing_zeros() as usize;
                }
                count += chunk.len();
            }
            count
                + times[count..]
                    .iter()
                    .take_while(|time| margin(time) >= 0)
                    .count()
        },
    )
}

fn literal(expr: &Arc<dyn PhysicalExpr>) -> Option<&ScalarValue> {
    expr.downcast_ref::<Literal>().map(Literal::value)
}

/// Returns the rules of a zone in a PostgreSQL session, or `Some(None)` for UTC.
fn session_zone(name: &str) -> Option<Option<Tz>> {
    TimeZone::from_name(name).map(|zone| (!zone.is_utc()).then(|| zone.rules()))
}

/// Returns the nanoseconds of the days and smaller units, unless they exceed [`MAX_LENGTH`].
fn fixed_length(interval: IntervalMonthDayNano) -> Option<i64> {
    let days = i64::from(interval.days).checked_mul(DAY)?;
    let parts = [days, interval.nanoseconds];
    let is_short = |length: &i64| (-MAX_LENGTH..=MAX_LENGTH).contains(length);
    let length = parts.iter().all(is_short).then(|| parts.iter().sum());
    length.filter(is_short)
}

/// Returns the unit in which a field of `date_part` changes.
fn field_width(field: &str) -> Option<i64> {
    Some(match field.to_ascii_lowercase().trim_end_matches('s') {
        "minute" => MINUTE,
        "hour" => HOUR,
        "day" | "dow" | "isodow" | "doy" | "week" | "month" | "quarter" | "year" | "isoyear" => DAY,
        _ => return None,
    })
}

/// Returns the unit in which the text of a `strftime` format changes.
fn format_width(format: &str) -> Option<i64> {
    use Numeric as N;
    let width_of = |item: Item<'_>| match item {
        Item::Numeric(N::Second, _) => Some(SECOND),
        Item::Numeric(N::Minute, _) => Some(MINUTE),
        Item::Numeric(N::Hour | N::Hour12, _)
        | Item::Fixed(Fixed::LowerAmPm | Fixed::UpperAmPm) => Some(HOUR),
        Item::Numeric(N::Day | N::Ordinal | N::NumDaysFromSun | N::WeekdayFromMon, _)
        | Item::Numeric(N::IsoWeek | N::WeekFromSun | N::WeekFromMon | N::Month | N::Quarter, _)
        | Item::Numeric(N::Year | N::YearMod100 | N::IsoYear, _)
        | Item::Fixed(Fixed::ShortMonthName | Fixed::LongMonthName)
        | Item::Fixed(Fixed::ShortWeekdayName | Fixed::LongWeekdayName)
        | Item::Fixed(Fixed::TimezoneOffset | Fixed::TimezoneOffsetColon)
        | Item::Literal(_)
        | Item::Space(_) => Some(DAY),
        _ => None,
    };
    StrftimeItems::new(format).try_fold(DAY, |width, item| Some(width.min(width_of(item)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-10-24T22:00:00Z, the start of a day of 25 hours in Berlin.
    const MIDNIGHT: i64 = 1_792_879_200 * SECOND;

    fn days_in_berlin() -> [Grid; 1] {
        let clock = Clock::default().in_zone("Europe/Berlin".parse().ok());
        [clock.unwrap().grid(DAY, 0).unwrap()]
    }

    #[test]
    fn local_day_is_divided_only_where_the_offset_changes() {
        let hours = [0, 3, 25].map(|hour| MIDNIGHT + hour * HOUR);
        let device = hours.into_iter().rev().flat_map(|time| [time, time - 1]);
        // Few devices are searched for runs, and many are classified row by row.
        for devices in [2, 100] {
            let times: Vec<i64> = device.clone().cycle().take(6 * devices).collect();
            let classes = classify_times(&days_in_berlin(), &times).unwrap();
            assert_eq!(
                classes.numbers.by_row()[..],
                [0, 1, 1, 2, 2, 3].repeat(devices)
            );
        }
    }

    #[test]
    fn rows_of_sparse_series_have_one_class_for_each_interval() {
        let grids = [Clock::default().grid(5 * MINUTE, 7).unwrap()];
        for origin in [MIDNIGHT + 7, 7 - DAY] {
            // Each of three devices has the first and the last instant of 600 intervals.
            let device = (0..600).map(|interval| origin + interval * 5 * MINUTE);
            let device = device.flat_map(|start| [start, start + 5 * MINUTE - 1]);
            let times: Vec<i64> = device.cycle().take(3_600).collect();
            let classes = classify_times(&grids, &times).unwrap();
            let expected: Vec<u32> = (0..3_600).map(|row| row / 2 % 600).collect();
            assert_eq!(classes.numbers.by_row()[..], expected);
            let first_rows = classes.first_rows.values().iter().copied();
            assert!(first_rows.eq((0..1_200_u32).step_by(2)));
        }
    }

    #[test]
    fn extreme_times_are_left_to_the_function() {
        let hours = [Clock::default().grid(HOUR, 0).unwrap()];
        for time in [i64::MIN, i64::MAX] {
            assert!(classify_times(&hours, &[MIDNIGHT, time]).is_none());
            assert!(classify_times(&days_in_berlin(), &[MIDNIGHT, time]).is_none());
        }
    }
}
