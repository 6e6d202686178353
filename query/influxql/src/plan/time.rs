//! Time ranges, and their extraction from a `WHERE` clause.

use arrow::array::timezone::Tz;
use arrow::compute::kernels::cast_utils::string_to_datetime;
use chrono::Utc;
use query::{Error, Result};

use crate::syntax::{Expr, Operator, Value};

/// A range of nanoseconds since the Unix epoch. Both ends are included, and the extremes of `i64`
/// mean unbounded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimeRange {
    pub start: i64,
    pub end: i64,
}

impl TimeRange {
    pub(crate) const ALL: TimeRange = TimeRange {
        start: i64::MIN,
        end: i64::MAX,
    };

    pub(crate) fn intersect(self, other: TimeRange) -> TimeRange {
        TimeRange {
            start: self.start.max(other.start),
            end: self.end.min(other.end),
        }
    }

    pub(crate) fn contains(self, time: i64) -> bool {
        (self.start..=self.end).contains(&time)
    }
}

/// Evaluates the time expressions of one statement.
pub(crate) struct TimeEvaluator {
    /// The value of `now()`.
    pub now: i64,
    /// The zone of times that are written without one, instead of UTC.
    pub zone: Option<Tz>,
}

impl TimeEvaluator {
    /// Separates the conditions on time from the others.
    ///
    /// As in InfluxDB, a condition on time restricts the whole statement even below `OR`.
    /// Dashboards rely on that in `a = 'x' OR a = 'y' AND time > …`.
    pub(crate) fn split(&self, condition: Option<&Expr>) -> Result<(Option<Expr>, TimeRange)> {
        let Some(Expr::Binary(operator, left, right)) = condition else {
            return Ok((condition.cloned(), TimeRange::ALL));
        };

        let operator = *operator;
        let left = &**left;
        let right = &**right;
        if matches!(operator, Operator::And | Operator::Or) {
            let (left, left_range) = self.split(Some(left))?;
            let (right, right_range) = self.split(Some(right))?;
            if operator == Operator::Or && ![left_range, right_range].contains(&TimeRange::ALL) {
                return Err(Error::sql(
                    "OR between time ranges is not supported: send one statement for each range",
                ));
            }
            let others = match (left, right) {
                (Some(left), Some(right)) => Some(Expr::binary(operator, left, right)),
                (left, right) => left.or(right),
            };
            return Ok((others, left_range.intersect(right_range)));
        }

        let (bound, is_swapped) = match (left.is_time(), right.is_time()) {
            (true, _) => (self.nanoseconds(right)?, false),
            (_, true) => (self.nanoseconds(left)?, true),
            _ => return Ok((condition.cloned(), TimeRange::ALL)),
        };
        let (start, end) = match (operator, is_swapped) {
            (Operator::Equal, _) => (bound, bound),
            (Operator::GreaterOrEqual, false) | (Operator::LessOrEqual, true) => (bound, i64::MAX),
            (Operator::LessOrEqual, false) | (Operator::GreaterOrEqual, true) => (i64::MIN, bound),
            (Operator::Greater, false) | (Operator::Less, true) => {
                (bound.saturating_add(1), i64::MAX)
            }
            (Operator::Less, false) | (Operator::Greater, true) => {
                (i64::MIN, bound.saturating_sub(1))
            }
            _ => {
                return Err(Error::sql(format!(
                    "invalid time comparison operator: {}; use =, <, <=, > or >=",
                    operator.text()
                )));
            }
        };

        Ok((None, TimeRange { start, end }))
    }

    /// Evaluates a constant time or duration.
    pub(crate) fn nanoseconds(&self, expr: &Expr) -> Result<i64> {
        let value = match expr {
            Expr::Duration(ns) | Expr::Literal(Value::Integer(ns)) => Some(*ns),
            Expr::Literal(Value::Float(ns)) => Some(*ns as i64),
            Expr::Literal(Value::String(text)) => {
                let time = match &self.zone {
                    Some(zone) => string_to_datetime(zone, text).map(|time| time.to_utc()),
                    None => string_to_datetime(&Utc, text),
                };
                time.ok().and_then(|time| time.timestamp_nanos_opt())
            }
            Expr::Call(name, arguments) if name == "now" && arguments.is_empty() => Some(self.now),
            Expr::Binary(operator, left, right) => {
                let is_fraction = |expr: &Expr| matches!(expr, Expr::Literal(Value::Float(_)));
                let has_fraction = is_fraction(left) || is_fraction(right);
                let left = self.nanoseconds(left)?;
                let right = self.nanoseconds(right)?;
                match operator {
                    Operator::Add => left.checked_add(right),
                    Operator::Subtract => left.checked_sub(right),
                    Operator::Multiply if !has_fraction => left.checked_mul(right),
                    Operator::Divide if !has_fraction => left.checked_div(right),
                    _ => None,
                }
            }
            _ => None,
        };

        value.ok_or_else(|| {
            Error::sql(
                "invalid time expression: use a time between 1678 and 2261, such as \
                 '2026-01-31T12:00:00Z', 1769860800000ms or now() - 1h",
            )
        })
    }
}
