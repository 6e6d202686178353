//! Plans the input from which states are computed (docs/design/reasons.md#time-series).
//!
//! ```text
//! Union
//!   Aggregate: [id, day], [count(*), summary(x, time)]     rows within the range
//!   Aggregate: [id], [summary(x, time, 'last')]            rows before the range
//! ```
//!
//! The second input has one row per series, with the results of an empty group for the other
//! aggregates. `optimizer::last_value` of the `query` crate answers it from the latest rows.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::{Result, ScalarValue, plan_err};
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::utils::{conjunction, grouping_set_to_exprlist};
use datafusion::logical_expr::{
    Aggregate, Expr, ExprSchemable, LogicalPlan, LogicalPlanBuilder, TableScan, lit,
};

use super::keys::{ZONE, without_conversions};
use super::node::{Call, Grouping};
use super::outer_groups::{has_grouping_sets, series_keys};
use super::time_range::{Start, TimeRange, TracedColumns};
use crate::functions::time_series::summary_udaf;
use crate::gap_fill::IN_RANGE;

/// Name of the column that is true for groups of rows within the range, false for those of
/// [`super::neighbors`], and otherwise NULL.
pub(super) const HAS_ROWS: &str = "alluvium.has_rows\t";
/// Name of the summary of all rows, with or without values. Only buckets without gap filling have it.
pub const ALL_POINTS: &str = "alluvium.all_points\t";

/// The time for which steps count, in nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Period {
    /// The start of the range. Earlier time does not count.
    pub(super) start: Option<i64>,
    /// The end of the range, until which the last value of a state holds.
    pub(super) end: Option<i64>,
}

/// The calls of one aggregate that are for states.
pub(super) struct States<'a> {
    aggregate: &'a Aggregate,
    grouping: &'a Grouping,
    calls: Vec<(&'a Call, &'a AggregateFunction)>,
    /// The time argument, as a timestamp in nanoseconds.
    pub(super) time: Expr,
    range: TimeRange,
    /// The aggregate's input without the bounds of the range.
    history: LogicalPlan,
}

impl<'a> States<'a> {
    /// Determines the time range for `calls`, of which there must be at least one.
    ///
    /// # Errors
    ///
    /// Fails if the query does not determine the states.
    pub(super) fn new(
        aggregate: &'a Aggregate,
        grouping: &'a Grouping,
        calls: Vec<(&'a Call, &'a AggregateFunction)>,
        varies_in_series: fn(&TableScan, &str) -> bool,
    ) -> Result<States<'a>> {
        let schema = aggregate.input.schema();
        let time_of =
            |call: &'a AggregateFunction| without_conversions(&call.params.args[1], schema);
        let time = time_of(calls[0].1);
        let has_duration = calls.iter().any(|(call, _)| call.is_duration());
        let function = if has_duration {
            "time_in_state"
        } else {
            "time_weighted_avg with 'locf'"
        };

        if calls.iter().any(|(_, call)| time_of(call) != time) {
            return plan_err!(
                "{function} requires that all states of a SELECT have the same time argument; \
                 compute them in separate queries"
            );
        }
        if !grouping.buckets.is_empty() && has_grouping_sets(aggregate) {
            return plan_err!(
                "{function} does not support time buckets in ROLLUP, CUBE or GROUPING SETS; \
                 combine one query per set with UNION ALL"
            );
        }
        if has_duration && !grouping.buckets.is_empty() && !grouping.adds_buckets() {
            return plan_err!(
                "time_in_state in time buckets requires gap filling, because a state also lasts \
                 through buckets without rows: group by time_bucket_gapfill('1d', time), and give \
                 a start and an end in WHERE; for a zone from a column, group by time_bucket('1d', \
                 time, zone) and no other key of the time"
            );
        }

        let mut range = TimeRange::new(function, varies_in_series);
        let mut traced = TracedColumns {
            time: Some(time.clone()),
            constants: HashSet::new(),
            is_direct: true,
        };
        let keys = grouping_set_to_exprlist(&aggregate.group_expr)?;
        for (key, column) in keys.into_iter().zip(aggregate.schema.columns()) {
            if column.name == IN_RANGE {
                range.extract_bounds(key, schema, &mut traced)?;
            } else if grouping.series.contains(&column) {
                range.require_constant(key, &mut traced)?;
            }
        }
        for filter in calls.iter().flat_map(|(_, call)| &call.params.filter) {
            range.require_constant(filter, &mut traced)?;
        }
        let history = range.extract(&aggregate.input, traced)?;

        let timestamp = DataType::Timestamp(TimeUnit::Nanosecond, zone_of(time, aggregate)?);
        Ok(States {
            time: time.clone().cast_to(&timestamp, schema)?,
            aggregate,
            grouping,
            calls,
            range,
            history,
        })
    }

    /// Returns the time for which the states hold in a query that starts at `now`.
    pub(super) fn period(&self, now: i64) -> Period {
        Period {
            start: self.range.start.map(|start| start.time),
            end: self.range.end.map(|end| end.min(now)),
        }
    }

    /// Returns the groups with the last values before the range, if it has a start.
    pub(super) fn earlier_groups(&self) -> Result<Option<LogicalPlan>> {
        let is_ordered = |start: &Start| self.range.end.is_none_or(|end| start.time <= end);
        let start = self.range.start.filter(is_ordered);
        start.map(|start| self.last_values(start)).transpose()
    }

    /// Returns the keys of each series and its last point before `start` for each call.
    fn last_values(&self, start: Start) -> Result<LogicalPlan> {
        let zone = zone_of(&self.time, self.aggregate)?;
        let at = |time: i64| lit(ScalarValue::TimestampNanosecond(Some(time), zone.clone()));
        let time = || self.time.clone();
        let before = if start.is_exclusive {
            time().lt_eq(at(start.time))
        } else {
            time().lt(at(start.time))
        };
        let holds = self.calls.iter().map(|(call, _)| call.statistic.max_hold());
        let longest = holds.max().flatten().filter(|hold| *hold < u64::MAX);
        let earliest = longest.and_then(|hold| start.time.checked_sub_unsigned(hold));
        let bounds = earliest.map(|earliest| time().gt_eq(at(earliest)));
        let bounds = conjunction(bounds.into_iter().chain([before]));

        let mut keys = series_keys(self.aggregate, self.grouping);
        if self.grouping.zoned_width.is_some() {
            let zones = self.grouping.buckets.iter().flat_map(|key| &key.zone);
            keys.extend(zones.map(|zone| zone.clone().alias(ZONE)));
        }

        let mut points = Vec::new();
        for (state, call) in &self.calls {
            let Call { column, rows, .. } = state;
            let mut params = call.params.clone();
            params.args.truncate(2);
            params.args.push(lit("last"));
            params.order_by.clear();
            rows.restrict(&mut params, None);
            points.extend(rows.checks(&params, true));
            points.extend(state.check.iter().map(|check| check.last_times(&params)));
            let func = summary_udaf();
            let point = Expr::AggregateFunction(AggregateFunction { func, params });
            points.push(point.alias_qualified(column.relation.clone(), &column.name));
        }

        let rows = LogicalPlanBuilder::from(self.history.clone())
            .filter(bounds.unwrap_or(lit(true)))?
            .build()?;
        Aggregate::try_new(Arc::new(rows), keys, points).map(LogicalPlan::Aggregate)
    }
}

fn zone_of(time: &Expr, aggregate: &Aggregate) -> Result<Option<Arc<str>>> {
    Ok(match time.get_type(aggregate.input.schema())? {
        DataType::Timestamp(_, zone) => zone,
        _ => None,
    })
}
