//! Recognizes the expressions that follow the time column: buckets, dates, and numbers that count
//! from the Unix epoch. Scan pruning, materialized views and attribute joins use the result.

use std::collections::BTreeMap;

use chrono::{DateTime, NaiveDate, Offset, TimeZone};
use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::{BinaryExpr, Expr, Operator};
use model::time::{DAY, SECOND};
use parking_lot::Mutex;
use sql::functions::buckets::Alignment;
use sql::functions::time_bucket::positive_interval;

use super::pruning::{is_time, is_utc, timestamp_ns};

/// A divisor of the offsets that time zones have had since 1980.
pub(crate) const ZONE_STEP: i64 = 15 * 60 * SECOND;
const HOUR: i64 = 3_600 * SECOND;
/// An upper bound on the offset of a zone, and on the difference between two of its offsets.
const ZONE_MARGIN: i128 = 26 * 3_600 * SECOND as i128;
/// An upper bound on the rounding error of one operation on floats, for any timestamp.
const FLOAT_MARGIN: i128 = 100_000;
const DAY_NS: i128 = DAY as i128;

/// An expression whose value stands for an instant near the time of its row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeFunction {
    /// The nanoseconds per unit if the value is a number, or `None` for a timestamp or date.
    unit_ns: Option<f64>,
    /// The most nanoseconds by which the instant precedes the time.
    before: i128,
    /// The most nanoseconds by which the instant follows the time.
    after: i128,
    /// A divisor of a day, in nanoseconds. The value changes only at its multiples.
    step: Option<i64>,
}

impl TimeFunction {
    /// The time column itself.
    const TIME: TimeFunction = TimeFunction {
        unit_ns: None,
        before: 0,
        after: 0,
        step: None,
    };

    /// Returns the function that `expr` is, if it is a known one of the time column and constants.
    pub(crate) fn of(expr: &Expr) -> Option<TimeFunction> {
        match expr {
            Expr::Column(_) => is_time(expr).then_some(Self::TIME),
            Expr::Alias(alias) => Self::of(&alias.expr),
            Expr::Cast(cast) => Self::of_cast(&cast.expr, cast.field.data_type()),
            Expr::ScalarFunction(call) => Self::of_call(call.name(), &call.args),
            Expr::BinaryExpr(BinaryExpr { left, op, right }) => match op {
                Operator::Multiply => Self::of_product(left, right),
                Operator::Divide => Self::of_quotient(left, right),
                _ => None,
            },
            _ => None,
        }
    }

    /// Returns bounds, both inclusive, on the times for which the function can equal `value`. It is
    /// less for all earlier times, and greater for all later ones.
    pub(crate) fn times_of(self, value: &ScalarValue) -> Option<(i128, i128)> {
        let instant = match self.unit_ns {
            None => timestamp_ns(value)?,
            // The limit is far beyond all timestamps, and leaves room for the margins.
            Some(unit_ns) => (as_number(value)? * unit_ns).clamp(-1e30, 1e30) as i128,
        };
        Some((instant - self.after, instant + self.before))
    }

    fn of_cast(operand: &Expr, target: &DataType) -> Option<TimeFunction> {
        let inner = Self::of(operand)?;
        match (target, inner.unit_ns) {
            (DataType::Timestamp(unit, zone), _) if zone.as_deref().is_none_or(is_utc) => {
                inner.into_timestamp(*unit)
            }
            (DataType::Date32, None) => Some(TimeFunction {
                step: is_time(operand).then_some(DAY).or(inner.step),
                ..inner.widen(DAY_NS, DAY_NS)
            }),
            (DataType::Date64, None) => Some(inner.widen(DAY_NS, DAY_NS)),
            (DataType::Int32 | DataType::Int64, _) => inner.round(),
            (DataType::Float64, Some(unit_ns)) => inner.into_number(unit_ns),
            _ => None,
        }
    }

    fn of_call(name: &str, arguments: &[Expr]) -> Option<TimeFunction> {
        match (name, arguments) {
            ("alluvium.opaque" | "alluvium.nan", [value]) => Self::of(value),
            ("time_bucket" | "date_bin" | "date_trunc", [width, time]) => {
                Self::of_bucket(name, width.as_literal()?, time, None)
            }
            ("time_bucket" | "date_bin", [width, time, alignment]) => {
                let alignment = alignment.as_literal()?;
                Self::of_bucket(name, width.as_literal()?, time, Some(alignment))
            }
            ("alluvium.timezone", [zone, time]) if zone.as_literal().is_some() => {
                Some(Self::of_instant(time)?.widen(ZONE_MARGIN, ZONE_MARGIN))
            }
            ("alluvium.local_date", [zone, time]) => Some(TimeFunction {
                step: zone_step(zone.as_literal()?).filter(|_| is_time(time)),
                ..Self::of_instant(time)?.widen(DAY_NS + ZONE_MARGIN, ZONE_MARGIN)
            }),
            ("date_part", [field, time]) => {
                let field = field.as_literal()?.try_as_str()??;
                let inner = Self::of_instant(time).filter(|_| field.eq_ignore_ascii_case("epoch"));
                inner?.into_number(SECOND as f64)
            }
            ("to_unixtime", [time]) => Self::of_instant(time)?.into_number(SECOND as f64)?.round(),
            ("to_timestamp" | "to_timestamp_seconds", [seconds]) => {
                Self::of(seconds)?.into_timestamp(TimeUnit::Second)
            }
            ("floor" | "ceil" | "trunc" | "round" | "alluvium.round_to_even", [value]) => {
                Self::of(value)?.round()
            }
            ("round", [value, digits]) if as_number(digits.as_literal()?)? >= 0.0 => {
                Self::of(value)?.round()
            }
            // The multiplication that checks for overflow.
            ("*", [left, right]) => Self::of_product(left, right),
            _ => None,
        }
    }

    fn of_bucket(
        name: &str,
        width: &ScalarValue,
        time: &Expr,
        alignment: Option<&ScalarValue>,
    ) -> Option<TimeFunction> {
        let inner = Self::of_instant(time)?;
        let (months, days, nanoseconds) = if name == "date_trunc" {
            truncation_width(width.try_as_str()??)?
        } else {
            let width = positive_interval(width, name).ok()?;
            (width.months, width.days, width.nanoseconds)
        };
        let longest = (31 * i128::from(months).abs() + i128::from(days).abs()) * DAY_NS
            + i128::from(nanoseconds).abs();

        let (offset, margin) = match alignment.map(Alignment::parse).transpose().ok()? {
            None => (0, 0),
            Some(Alignment::Origin(origin)) if months == 0 => (origin, 0),
            // Not every month has the day of the origin.
            Some(Alignment::Origin(origin)) => (origin, 4 * DAY_NS),
            Some(Alignment::Zone(_)) => match zone_step(alignment?)? {
                DAY => (0, 0),
                step => (step, ZONE_MARGIN),
            },
        };

        // A bucket of a coarser timestamp is rounded to its precision again.
        let is_direct = is_time(time);
        let margin = margin + i128::from(if is_direct { 0 } else { SECOND });
        Some(TimeFunction {
            step: is_direct.then(|| gcd(gcd(DAY, nanoseconds), offset)),
            ..inner.widen(longest + margin, margin)
        })
    }

    fn of_product(left: &Expr, right: &Expr) -> Option<TimeFunction> {
        let (inner, factor) = match left.as_literal() {
            Some(factor) => (Self::of(right)?, factor),
            None => (Self::of(left)?, right.as_literal()?),
        };
        inner.into_number(inner.unit_ns? / as_number(factor)?)
    }

    fn of_quotient(dividend: &Expr, divisor: &Expr) -> Option<TimeFunction> {
        let divisor = divisor.as_literal()?;
        let inner = Self::of(dividend)?;
        let quotient = inner.into_number(inner.unit_ns? * as_number(divisor)?)?;
        if divisor.data_type().is_integer() {
            quotient.round()
        } else {
            Some(quotient)
        }
    }

    /// Like [`Self::of`], but only for a timestamp or date.
    fn of_instant(expr: &Expr) -> Option<TimeFunction> {
        Self::of(expr).filter(|function| function.unit_ns.is_none())
    }

    fn widen(self, before: i128, after: i128) -> TimeFunction {
        TimeFunction {
            before: self.before + before,
            after: self.after + after,
            ..self
        }
    }

    /// Rounds a number to a whole one, in either direction.
    fn round(self) -> Option<TimeFunction> {
        let unit_ns = self.unit_ns?.ceil() as i128;
        Some(self.widen(unit_ns, unit_ns))
    }

    /// Returns `None` for a unit that reverses the order, or in which a time could overflow.
    fn into_number(self, unit_ns: f64) -> Option<TimeFunction> {
        (100.0..1e18).contains(&unit_ns).then(|| TimeFunction {
            unit_ns: Some(unit_ns),
            ..self.widen(FLOAT_MARGIN, FLOAT_MARGIN)
        })
    }

    /// Returns `None` for a number that does not count in `unit`.
    fn into_timestamp(self, unit: TimeUnit) -> Option<TimeFunction> {
        let precision: i32 = match unit {
            TimeUnit::Nanosecond => 0,
            TimeUnit::Microsecond => 1_000,
            TimeUnit::Millisecond => 1_000_000,
            TimeUnit::Second => 1_000_000_000,
        };
        let has_unit = |unit_ns: f64| (f64::from(precision) / unit_ns - 1.0).abs() < 1e-15;
        // Times before 1970 are rounded up.
        self.unit_ns.is_none_or(has_unit).then(|| TimeFunction {
            unit_ns: None,
            ..self.widen(precision.into(), precision.into())
        })
    }
}

/// If `expr` maps the time column to buckets, returns a divisor of a day, in nanoseconds, that also
/// divides the start of every bucket. For a call of a bucket function, it is the largest one.
pub(crate) fn bucket_step(expr: &Expr) -> Option<i64> {
    TimeFunction::of(expr)?.step
}

/// Returns the months, days and nanoseconds of a unit of `date_trunc`.
pub(crate) fn truncation_width(unit: &str) -> Option<(i32, i32, i64)> {
    Some(match unit.to_ascii_lowercase().as_str() {
        "microsecond" => (0, 0, 1_000),
        "millisecond" => (0, 0, 1_000_000),
        "second" => (0, 0, SECOND),
        "minute" => (0, 0, 60 * SECOND),
        "hour" => (0, 0, 3_600 * SECOND),
        "day" => (0, 1, 0),
        "week" => (0, 7, 0),
        "month" => (1, 0, 0),
        "quarter" => (3, 0, 0),
        "year" => (12, 0, 0),
        _ => return None,
    })
}

/// Returns a divisor of a day and of the offsets of the zone `name`. For UTC, it is a day.
fn zone_step(name: &ScalarValue) -> Option<i64> {
    let Alignment::Zone(zone) = Alignment::parse(name).ok()? else {
        return None;
    };
    if name.try_as_str()?.is_some_and(is_utc) {
        return Some(DAY);
    }
    if has_whole_hours(zone) {
        return Some(HOUR);
    }

    // A fixed offset can have any number of minutes.
    let offset = zone.offset_from_utc_date(&NaiveDate::from_yo_opt(2020, 1)?);
    let seconds = i64::from(offset.fix().local_minus_utc());
    Some(gcd(ZONE_STEP, seconds * SECOND))
}

/// Returns whether all offsets of `zone` from 1970 to 2100 are whole hours.
fn has_whole_hours(zone: Tz) -> bool {
    /// The zones that have been examined. There are a few thousand, with all fixed offsets.
    static KNOWN: Mutex<BTreeMap<String, bool>> = Mutex::new(BTreeMap::new());

    // No such offset has lasted less than a week.
    let examine = || {
        let weeks = (0..130 * 53).map(|week| DateTime::from_timestamp_nanos(week * 7 * DAY));
        let mut offsets = weeks.map(|time| zone.offset_from_utc_datetime(&time.naive_utc()));
        offsets.all(|offset| offset.fix().local_minus_utc() % 3_600 == 0)
    };
    *KNOWN.lock().entry(zone.to_string()).or_insert_with(examine)
}

fn as_number(value: &ScalarValue) -> Option<f64> {
    match value {
        ScalarValue::Int32(number) => number.map(f64::from),
        ScalarValue::Int64(number) => number.map(|number| number as f64),
        ScalarValue::Float64(number) => number.filter(|number| number.is_finite()),
        _ => None,
    }
}

/// Returns the greatest common divisor of a positive `a` and any `b`.
pub(crate) fn gcd(a: i64, b: i64) -> i64 {
    match b.rem_euclid(a) {
        0 => a,
        remainder => gcd(remainder, a),
    }
}
