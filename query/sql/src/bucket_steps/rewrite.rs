//! Optimizer rule that adds a [`BucketSteps`] node above an aggregate with bucket keys, states or a
//! time range.
//!
//! ```text
//!                                           BucketSteps: series=[id], buckets=[hour]
//! Aggregate: [id, hour], [rate(x, time)]      Aggregate: [id, hour], [summary(x, time, 'rate')]
//! ```

use std::sync::Arc;

use arrow_util::sort_keys::SortKeyEncoding;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, Result, ScalarValue, plan_err};
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::utils::grouping_set_to_exprlist;
use datafusion::logical_expr::{
    Aggregate, Expr, ExprSchemable, Extension, LogicalPlan, Projection, TableScan, cast, lit, when,
};
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};
use model::view::Statistic;

use super::grids::constant_calendar;
use super::inputs::StateRows;
use super::keys::{as_function_of_time, is_bucket_of_time, is_monotonic, without_conversions};
use super::neighbors::{NeighborInput, WantedNeighbors};
use super::node::{BucketKey, BucketSteps, Call, Grouping};
use super::one_counter::CounterCheck;
use super::outer_groups::append_groups;
use super::series_tags::TableOfScan;
use super::states::{ALL_POINTS, HAS_ROWS, States};
use super::zones::{as_function_of_local_time, keys_with_zone, zoned_width};
use crate::functions::time_series::{
    StoredCall, parse_statistic, stored_summary_udaf, summary_udaf,
};
use crate::gap_fill::{FilledBuckets, GapFill, IN_RANGE};
use crate::walk::WalkTree;

/// The optimizer rule. It must run after constants are evaluated and before filters are pushed
/// down, because a condition on the bucket in `HAVING` or in an outer query must neither remove rows
/// from the aggregate's input nor change its time range.
#[derive(Debug)]
pub struct PlanBucketSteps {
    /// Returns whether the column of a scan with this name is the time or a field.
    pub varies_in_series: fn(&TableScan, &str) -> bool,
    /// Returns the name of the tag that identifies the devices of a scan.
    pub device_tag: fn(&TableScan) -> Option<String>,
    /// Returns the table that a scan reads.
    pub table_of: TableOfScan,
    /// Returns the scan of the rows next to a time range, if its table can find them.
    pub neighbor_scan: fn(&TableScan, &WantedNeighbors<'_>) -> Option<TableScan>,
    /// Returns the maximum width of a bucket in nanoseconds, if a scan reads a materialized view by
    /// its name.
    pub view_bucket_width: fn(&TableScan) -> Option<i64>,
}

impl OptimizerRule for PlanBucketSteps {
    fn name(&self) -> &str {
        "plan_bucket_steps"
    }

    /// Gap filling must be seen before its aggregate.
    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::TopDown)
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        let now = config.query_execution_start_time();
        let now = now.and_then(|now| now.timestamp_nanos_opt());
        let now = now.unwrap_or(i64::MAX);

        if let LogicalPlan::Aggregate(aggregate) = &plan
            && let Some(divided) = self.plan_aggregate(aggregate, None, now)?
        {
            let columns = aggregate.schema.columns().into_iter().map(Expr::Column);
            return project(columns.collect(), divided.plan).map(Transformed::yes);
        }

        if let LogicalPlan::Extension(Extension { node }) = &plan
            && let Some(steps) = node.as_any().downcast_ref::<BucketSteps>()
            && let Some(input) = steps.input_if_unused()
        {
            return Ok(Transformed::yes(input.clone()));
        }

        if let LogicalPlan::Extension(Extension { node }) = &plan
            && let Some(fill) = node.as_any().downcast_ref::<GapFill>()
        {
            let buckets = fill.buckets();
            return plan.map_children_dyn(|input| {
                Ok(match self.plan_filled(&input, &buckets, now)? {
                    Some(divided) => Transformed::yes(divided.with_null_arguments()?),
                    None => Transformed::no(input),
                })
            });
        }
        Ok(Transformed::no(plan))
    }
}

/// The replacement of an aggregate. It has the column [`HAS_ROWS`] and may have others in addition.
struct DividedPlan {
    plan: LogicalPlan,
    /// The columns with statistics.
    statistics: Vec<Column>,
}

impl DividedPlan {
    /// Returns the input of gap filling, in which the arguments of `locf` and `interpolate` that use
    /// no statistic are NULL in added rows, even if they call `coalesce`.
    fn with_null_arguments(self) -> Result<LogicalPlan> {
        let LogicalPlan::Projection(projection) = self.plan else {
            return Ok(self.plan);
        };
        let mut values = projection.expr;
        for value in &mut values {
            let uses = |column: &Column| value.column_refs().contains(column);
            if !self.statistics.iter().any(uses)
                && let Expr::Alias(alias) = value
                && !matches!(*alias.expr, Expr::Column(_))
            {
                *alias.expr = when(has_rows(), std::mem::take(&mut *alias.expr)).end()?;
            }
        }
        project(values, Arc::unwrap_or_clone(projection.input))
    }
}

/// A call of a statistic in an aggregate.
struct FoundCall {
    /// The position among the aggregate's calls.
    index: usize,
    call: Call,
    /// The call with a numeric first argument.
    function: AggregateFunction,
    grouping: Grouping,
}

impl FoundCall {
    fn is_state(&self) -> bool {
        self.call.statistic.max_hold().is_some()
    }

    /// Returns whether the aggregate cannot compute the call by itself.
    fn needs_operator(&self) -> bool {
        // The operator returns no row until all stored summaries have been joined, so the query can
        // still restart if they overlap.
        self.call.is_stored
            || self.call.has_neighbors
            || self.call.check.is_some()
            || self.is_state()
            || !self.grouping.buckets.is_empty()
    }
}

impl PlanBucketSteps {
    /// Returns the replacement of the input of gap filling, or `None` if it has no steps to divide.
    fn plan_filled(
        &self,
        plan: &LogicalPlan,
        buckets: &FilledBuckets,
        now: i64,
    ) -> Result<Option<DividedPlan>> {
        match plan {
            LogicalPlan::Aggregate(aggregate) => self.plan_aggregate(aggregate, Some(buckets), now),
            LogicalPlan::Projection(Projection { expr, input, .. }) => {
                let Some(divided) = self.plan_filled(input, buckets, now)? else {
                    return Ok(None);
                };
                let values = expr.iter().cloned().chain([has_rows()]);
                let plan = project(values.collect(), divided.plan)?;
                Ok(Some(DividedPlan { plan, ..divided }))
            }
            _ => Ok(None),
        }
    }

    /// Returns the replacement of `aggregate`, or `None` if it has no steps to divide.
    fn plan_aggregate(
        &self,
        aggregate: &Aggregate,
        filled: Option<&FilledBuckets>,
        now: i64,
    ) -> Result<Option<DividedPlan>> {
        let mut aggregate = aggregate.clone();
        let mut found = find_calls(self.table_of, &mut aggregate, filled)?;
        // The lowest node computes the states, and removes the rows from outside the range.
        found.sort_by_key(|found| !found.is_state());
        add_buckets_without_rows(&mut found)?;

        for found in found.iter_mut().filter(|found| found.is_state()) {
            let index = found.index;
            let statistic = found.call.statistic;
            found.call.rows =
                StateRows::new(self, &mut aggregate, index, statistic, &found.function)?;
        }
        let aggregate = &aggregate;

        let neighbors = self.find_neighbors(aggregate, &mut found)?;
        found.retain(FoundCall::needs_operator);
        found.sort_by_key(|found| (!found.is_state(), !found.call.has_neighbors));
        if found.is_empty() {
            return Ok(None);
        }

        let first = &found[0];
        let state_calls = found.iter().filter(|found| found.is_state());
        let state_calls = state_calls.map(|found| (&found.call, &found.function));
        let states = first.is_state().then(|| {
            let calls = state_calls.collect();
            States::new(aggregate, &first.grouping, calls, self.varies_in_series)
        });
        let states = states.transpose()?;

        let mut plan = summarize(aggregate, &found, states.as_ref())?;
        if let Some(states) = &states
            && let Some(earlier) = states.earlier_groups()?
        {
            plan = append_groups(aggregate, plan, earlier)?;
        }
        let neighbors = neighbors.map(|input| {
            let calls = found.iter().filter(|found| found.call.has_neighbors);
            let calls = Vec::from_iter(calls.map(|found| (&found.call, &found.function)));
            input.groups(aggregate, &first.grouping, &calls, plan.schema())
        });
        let mut neighbors = neighbors.transpose()?;

        // Calls with different time arguments can have different bucket keys.
        let mut period = states.map(|states| states.period(now));
        let mut remaining: Vec<&FoundCall> = found.iter().collect();
        while let Some(&FoundCall { grouping, .. }) = remaining.first() {
            let same = remaining.extract_if(.., |found| found.grouping == *grouping);
            let calls = same.map(|found| found.call.clone()).collect();
            let node = BucketSteps::try_new(
                plan,
                grouping.clone(),
                calls,
                period.take(),
                neighbors.take(),
            )?;
            let node = Arc::new(node);
            plan = LogicalPlan::Extension(Extension { node });
        }

        let statistics = found.iter().map(|found| found.call.column.clone());
        let statistics = statistics.collect();
        Ok(Some(DividedPlan { plan, statistics }))
    }

    /// Returns the input with the values next to the time range, and marks the calls that get them.
    /// `found` starts with the states.
    fn find_neighbors(
        &self,
        aggregate: &Aggregate,
        found: &mut [FoundCall],
    ) -> Result<Option<NeighborInput>> {
        let time_of = |found: &FoundCall| {
            let time = &found.function.params.args[1];
            without_conversions(time, aggregate.input.schema()).clone()
        };
        // A view's own buckets are divided over its whole history.
        let mut remaining = Vec::from_iter(0..found.len());
        remaining.retain(|&index| !found[index].is_state() && !found[index].call.is_stored);
        if let Some(state) = found.first().filter(|first| first.is_state()) {
            remaining.retain(|&index| found[index].grouping == state.grouping);
        }

        // A condition on a field in `FILTER`, or another time, excludes only its own call.
        let mut chosen: Vec<usize> = Vec::new();
        let mut input = None;
        let plan = |indexes: &[usize]| {
            let calls = indexes
                .iter()
                .map(|&i| (&found[i].call, &found[i].function));
            let grouping = &found[indexes[0]].grouping;
            NeighborInput::new(self, aggregate, grouping, &Vec::from_iter(calls))
        };
        for index in remaining {
            let is_alike = |first: &usize| time_of(&found[*first]) == time_of(&found[index]);
            if chosen.first().is_none_or(is_alike)
                && let Some(own) = plan(&[index])?
            {
                chosen.push(index);
                input = Some(own);
            }
        }
        if chosen.len() > 1 {
            input = plan(&chosen)?;
        }

        for index in chosen {
            found[index].call.has_neighbors = input.is_some();
        }
        Ok(input)
    }
}

/// Lets `time_in_state` add the buckets without rows where gap filling cannot: in a view, which has
/// no time range, and if their zone is a column.
fn add_buckets_without_rows(found: &mut [FoundCall]) -> Result<()> {
    let Some(duration) = found.iter().find(|found| found.call.is_duration()) else {
        return Ok(());
    };
    let grouping = duration.grouping.clone();
    if duration.call.is_stored && grouping.filled.is_none() {
        // The other calls also have shares in buckets that are not added, and pass those on.
        let has_calendar = constant_calendar(&grouping.buckets)?.is_some();
        for state in found.iter_mut().filter(|found| found.is_state()) {
            state.grouping.has_held_buckets = has_calendar;
        }
        return Ok(());
    }

    let width = zoned_width(&grouping.buckets)?;
    for found in found.iter_mut().filter(|found| found.grouping == grouping) {
        found.grouping.zoned_width = width;
    }
    Ok(())
}

/// Returns the calls that are sums over steps. Adds the tags that their checks need to the
/// aggregate's input.
fn find_calls(
    table_of: TableOfScan,
    aggregate: &mut Aggregate,
    filled: Option<&FilledBuckets>,
) -> Result<Vec<FoundCall>> {
    let first_call = aggregate.schema.fields().len() - aggregate.aggr_expr.len();
    let mut found = Vec::new();
    for index in 0..aggregate.aggr_expr.len() {
        let Some((function, statistic)) = as_statistic(&aggregate.aggr_expr[index])? else {
            continue;
        };
        let stored = StoredCall::of(function)?;
        let mut function = function.clone();
        let [value, time, ..] = &mut function.params.args[..] else {
            continue;
        };
        if matches!(statistic, Statistic::TimeInState { .. }) && stored.is_none() {
            *value = cast(std::mem::take(value), DataType::Int64);
        }
        let value_type = value.get_type(aggregate.input.schema())?;
        let encoding = stored.map(|stored| stored.encoding);
        let Some(encoding) = encoding.or(SortKeyEncoding::for_type(&value_type)) else {
            continue;
        };
        let grouping = classify_keys(aggregate, time, filled)?;
        let check = CounterCheck::of_aggregate(table_of, aggregate, index, statistic, &function)?;
        let call = Call {
            column: aggregate.schema.qualified_field(first_call + index).into(),
            statistic,
            encoding,
            rows: StateRows::default(),
            is_stored: stored.is_some(),
            has_neighbors: false,
            check,
        };
        found.push(FoundCall {
            index,
            call,
            function,
            grouping,
        });
    }
    Ok(found)
}

/// Returns the call and its statistic, if `expr` is a sum over steps. Calls with `DISTINCT` or with
/// options that are not constant are left to the aggregate, which rejects them.
fn as_statistic(expr: &Expr) -> Result<Option<(&AggregateFunction, Statistic)>> {
    match expr {
        Expr::Alias(alias) => as_statistic(&alias.expr),
        Expr::AggregateFunction(call) if !call.params.distinct => {
            if let Some(stored) = StoredCall::of(call)? {
                return Ok(Some((call, stored.statistic)));
            }
            let Some(options) = call
                .params
                .args
                .iter()
                .skip(2)
                .map(Expr::as_literal)
                .collect::<Option<Vec<&ScalarValue>>>()
            else {
                return Ok(None);
            };
            let statistic = parse_statistic(call.func.name(), &options)?;
            Ok(statistic.map(|statistic| (call, statistic)))
        }
        _ => Ok(None),
    }
}

/// Separates the keys of `aggregate` into those that depend only on `time`, and the others.
fn classify_keys(
    aggregate: &Aggregate,
    time: &Expr,
    filled: Option<&FilledBuckets>,
) -> Result<Grouping> {
    let keys = grouping_set_to_exprlist(&aggregate.group_expr)?;
    let mut columns = aggregate.schema.columns();
    // With grouping sets, the keys are followed by the id of the set.
    columns.truncate(columns.len() - aggregate.aggr_expr.len());

    let mut grouping = Grouping::default();
    for (index, column) in columns.into_iter().enumerate() {
        // The rows that gap filling reads before the range do not pass `WHERE`, so no step may lead
        // from them into the range.
        let Some(key) = keys.get(index).filter(|_| column.name != IN_RANGE) else {
            grouping.series.push(column);
            continue;
        };
        let (function, zone) = match as_function_of_local_time(key, time, aggregate.input.schema())?
        {
            Some((function, zone)) => (Some(function), Some(zone)),
            None => (as_function_of_time(key, time, &aggregate.input)?, None),
        };
        match function {
            Some(function) => grouping.buckets.push(BucketKey {
                column,
                function,
                zone,
            }),
            None => grouping.series.push(column),
        }
    }

    if let Some(filled) = filled
        && let Some(key) = grouping.buckets.iter().find(|k| k.column == filled.column)
    {
        if grouping.buckets.len() > 1 || !is_bucket_of_time(&key.function)? {
            return plan_err!(
                "cannot divide steps between buckets: time_bucket_gapfill must have the \
                 aggregate's time argument and be the only GROUP BY key that depends on it; use \
                 the same time in both, and compute other keys from the bucket in an outer query"
            );
        }
        grouping.filled = Some(filled.clone());
    }
    Ok(grouping)
}

/// Returns `aggregate` with summaries instead of the `found` calls, and with [`HAS_ROWS`].
fn summarize(
    aggregate: &Aggregate,
    found: &[FoundCall],
    states: Option<&States<'_>>,
) -> Result<LogicalPlan> {
    let in_range = aggregate.group_expr.iter().find_map(|key| match key {
        Expr::Alias(alias) if alias.name == IN_RANGE => Some(&*alias.expr),
        _ => None,
    });

    let mut calls = aggregate.aggr_expr.clone();
    for found in found {
        let mut params = found.function.params.clone();
        let name = found.function.func.name();
        if found.is_state() && !found.call.is_stored {
            // A state has its own look-back.
            found.call.rows.restrict(&mut params, in_range);
            calls.extend(found.call.rows.checks(&params, false));
        }
        calls.extend(found.call.check.iter().map(|check| check.spans(&params)));

        let func = if found.call.is_stored {
            stored_summary_udaf()
        } else {
            params.args = summary_arguments(params.args, name, &found.grouping);
            summary_udaf()
        };
        let Column { relation, name, .. } = found.call.column.clone();
        let summary = Expr::AggregateFunction(AggregateFunction { func, params });
        calls[found.index] = summary.alias_qualified(relation, name);
    }

    if let (Some(states), [FoundCall { grouping, .. }, ..]) = (states, found)
        && !grouping.buckets.is_empty()
        && !grouping.adds_buckets()
    {
        let arguments = summary_arguments(vec![lit(0i64), states.time.clone()], "delta", grouping);
        calls.push(summary_udaf().call(arguments).alias(ALL_POINTS));
    }

    let buckets = found.iter().flat_map(|found| &found.grouping.buckets);
    let keys = keys_with_zone(aggregate, buckets.filter_map(|key| key.zone.as_ref()))?;
    let groups = Aggregate::try_new(aggregate.input.clone(), keys, calls)?;
    let columns = groups.schema.columns().into_iter().map(Expr::Column);
    let columns = columns.chain([lit(true).alias(HAS_ROWS)]);
    project(columns.collect(), LogicalPlan::Aggregate(groups))
}

/// Turns the arguments of the statistic `function` into those of the summary of each bucket.
fn summary_arguments(mut arguments: Vec<Expr>, function: &str, grouping: &Grouping) -> Vec<Expr> {
    let mut keys = grouping.buckets.iter();
    if keys.all(|key| is_monotonic(&key.function)) {
        arguments.insert(2, lit(function));
    } else {
        // Groups such as the hour of the day interleave, so every point may be next to a boundary.
        arguments.truncate(2);
    }
    arguments
}

fn has_rows() -> Expr {
    Expr::Column(Column::new_unqualified(HAS_ROWS))
}

fn project(values: Vec<Expr>, input: LogicalPlan) -> Result<LogicalPlan> {
    Projection::try_new(values, Arc::new(input)).map(LogicalPlan::Projection)
}
