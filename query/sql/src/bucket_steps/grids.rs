//! The buckets that a series gets even where it has no rows.

use std::borrow::Cow;
use std::ops::{Range, RangeInclusive};

use datafusion::arrow::array::{AsArray, RecordBatch};
use datafusion::arrow::datatypes::IntervalMonthDayNano;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::Expr;

use super::divide::Division;
use super::keys::{time_schema, without_conversions};
use super::node::BucketKey;
use crate::functions::buckets::{Alignment, Buckets, default_origin};
use crate::functions::time_bucket::positive_interval;
use crate::gap_fill::BucketGrid;

/// The source of the buckets.
#[derive(Clone, Debug)]
pub(super) enum Grid {
    /// Gap filling, which has the same buckets for all series.
    Filled(BucketGrid),
    /// `time_in_state` by `time_bucket` with a zone from a column. A series gets the buckets of its
    /// own zone that its states cover.
    Zoned {
        width: IntervalMonthDayNano,
        max_buckets: usize,
    },
    /// A materialized view with `time_in_state`. A series gets the buckets in which a condition holds.
    Held {
        calendar: Buckets,
        max_buckets: usize,
    },
}

/// Returns the calendar, if the only key is `time_bucket` with constant arguments.
pub(super) fn constant_calendar(buckets: &[BucketKey]) -> Result<Option<Buckets>> {
    let schema = DFSchema::try_from(time_schema())?;
    if let [key] = buckets
        && let Expr::ScalarFunction(call) = without_conversions(&key.function, &schema)
        && let ("time_bucket", [Expr::Literal(width, _), _, rest @ ..]) =
            (call.name(), &call.args[..])
    {
        let width = positive_interval(width, "time_bucket")?;
        let alignment = match rest {
            [] => Alignment::Origin(default_origin(width)),
            [Expr::Literal(alignment, _)] => Alignment::parse(alignment)?,
            _ => return Ok(None),
        };
        return Buckets::new(width, alignment).map(Some);
    }
    Ok(None)
}

impl Grid {
    /// Returns the calendar of the series in `rows`, or `None` if its zone is NULL.
    pub(super) fn calendar(
        &self,
        division: &Division,
        input: &RecordBatch,
        rows: &Range<usize>,
    ) -> Result<Option<Buckets>> {
        let width = match self {
            Grid::Filled(grid) => return Ok(Some(grid.calendar)),
            Grid::Held { calendar, .. } => return Ok(Some(*calendar)),
            Grid::Zoned { width, .. } => *width,
        };
        let column = division.buckets[0].zone.expect("the key has a zone");
        let zones = input.column(column).as_string::<i32>();
        let zones = zones.slice(rows.start, rows.len());
        // The rows within the range decide, if there are any.
        let ranked = rows.clone().map(|row| division.has_rows(input, row));
        let Some((_, Some(zone))) = ranked.zip(&zones).max() else {
            return Ok(None);
        };
        Buckets::new(width, Alignment::parse(&ScalarValue::from(zone))?).map(Some)
    }

    /// Returns the end of the bucket at `start`, if that needs no calendar.
    pub(super) fn listed_end(&self, start: i64) -> Option<i64> {
        let Grid::Filled(BucketGrid { starts, .. }) = self else {
            return None;
        };
        starts.get(starts.binary_search(&start).ok()? + 1).copied()
    }

    /// Returns the starts of the buckets of the range that overlap `times`, for the series in `rows`.
    pub(super) fn starts(
        &self,
        division: &Division,
        input: &RecordBatch,
        rows: &Range<usize>,
        times: RangeInclusive<i64>,
    ) -> Result<Cow<'_, [i64]>> {
        let (first, last) = times.into_inner();
        match self {
            _ if first > last => Ok(Cow::default()),
            Grid::Filled(BucketGrid { starts, .. }) => {
                let started_by = |time: i64| starts.partition_point(|start| *start <= time);
                Ok(starts[started_by(first).saturating_sub(1)..started_by(last)].into())
            }
            Grid::Zoned { max_buckets, .. } => {
                let Some(calendar) = self.calendar(division, input, rows)? else {
                    return Ok(Cow::default());
                };
                let period = division.states.as_ref().map(|states| states.period);
                let (first, end) = period
                    .unwrap_or_default()
                    .clip(first, last.saturating_add(1));
                let times = first..=end.saturating_sub(1);
                let grid = BucketGrid::new("time_in_state", calendar, times, *max_buckets)?;
                Ok(grid.starts.into())
            }
            Grid::Held {
                calendar,
                max_buckets,
            } => {
                let grid = BucketGrid::new("time_in_state", *calendar, first..=last, *max_buckets)?;
                Ok(grid.starts.into())
            }
        }
    }
}
