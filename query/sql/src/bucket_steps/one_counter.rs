//! Keeps a step from joining two counters.
//!
//! If a group can have several series, an additional aggregate returns the time that each covers.
//! The operator checks those of all buckets together. A call that is grouped by all tags has no check.

use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{Array, AsArray, BooleanArray, RecordBatch};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, Result};
use datafusion::logical_expr::expr::{AggregateFunction, AggregateFunctionParams, WindowFunction};
use datafusion::logical_expr::{Aggregate, Expr, Filter, LogicalPlan, Projection, Window};
use datafusion::optimizer::AnalyzerRule;
use model::view::Statistic;

use super::series_tags::{SeriesTags, TableOfScan, Tag, is_column};
use crate::functions::time_series::{
    CounterSeries, IS_ONE_COUNTER, LAST_SERIES_TIMES, SERIES_SPANS, SeriesSpan, StoredCall,
    decode_spans, parse_statistic, series_udaf,
};
use crate::runtime::cancel::PeriodicCheck;
use crate::walk::WalkPlan;

/// The check of one call.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct CounterCheck {
    /// The name of the column with the spans.
    pub(super) name: String,
    series: CounterSeries,
    /// The columns of the input that hold the tags of `series`.
    tags: Vec<Column>,
    /// Whether the call is a column of a materialized view. One device must not make all of that
    /// unreadable, so it has NULL where a query on the table fails.
    is_view_column: bool,
}

impl CounterCheck {
    /// Returns the check of the call at `position`, unless each group has one series. Adds the tags
    /// to the aggregate's input.
    pub(super) fn of_aggregate(
        table_of: TableOfScan,
        aggregate: &mut Aggregate,
        position: usize,
        statistic: Statistic,
        call: &AggregateFunction,
    ) -> Result<Option<CounterCheck>> {
        // A query that a view answers has got its check while it read the table.
        let stored = StoredCall::of(call)?;
        if stored.is_some_and(|stored| stored.fails_on_overlap) {
            return Ok(None);
        }
        let Aggregate {
            input, group_expr, ..
        } = aggregate;
        let arguments = &call.params.args;
        let check = CounterCheck::new(table_of, input, group_expr, position, statistic, arguments)?;
        Ok(check.map(|check| CounterCheck {
            is_view_column: stored.is_some(),
            ..check
        }))
    }

    fn new(
        table_of: TableOfScan,
        input: &mut Arc<LogicalPlan>,
        keys: &[Expr],
        position: usize,
        statistic: Statistic,
        arguments: &[Expr],
    ) -> Result<Option<CounterCheck>> {
        // Any series of a device may end its state, so `inputs` checks only the device.
        let is_duration = matches!(statistic, Statistic::TimeInState { .. });
        let ([value, time, ..], false) = (arguments, is_duration) else {
            return Ok(None);
        };
        let Some(found) = SeriesTags::find(table_of, input, value, time)? else {
            return Ok(None);
        };

        let mut tags = found.tags;
        tags.sort_by_key(|tag| !tag.is_device);
        let is_fixed = |tag: &Tag| tag.is_fixed || keys.iter().any(|k| is_column(k, &tag.column));
        let (fixed, varying): (Vec<Tag>, Vec<Tag>) = tags.into_iter().partition(is_fixed);
        let Some(first) = varying.first() else {
            return Ok(None);
        };

        *input = Arc::new(found.plan);
        let names = |tags: &[Tag]| Vec::from_iter(tags.iter().map(|tag| tag.name.clone()));
        Ok(Some(CounterCheck {
            name: format!("alluvium.series.{position}\t"),
            series: CounterSeries {
                statistic,
                table: found.table,
                field: found.field,
                time: found.time,
                tags: names(&varying),
                has_device: first.is_device,
                fixed_tags: names(&fixed),
                is_window: false,
            },
            tags: varying.into_iter().map(|tag| tag.column).collect(),
            is_view_column: false,
        }))
    }

    /// Returns the aggregate over the rows of a call with `params`.
    pub(super) fn spans(&self, params: &AggregateFunctionParams) -> Expr {
        self.call(SERIES_SPANS, params)
    }

    /// Like [`spans`](Self::spans), for a call that uses only the last row before the range.
    pub(super) fn last_times(&self, params: &AggregateFunctionParams) -> Expr {
        self.call(LAST_SERIES_TIMES, params)
    }

    fn call(&self, function: &'static str, params: &AggregateFunctionParams) -> Expr {
        let arguments = self.arguments(&params.args);
        let filter = params.filter.clone();
        let func = series_udaf(function);
        let call = AggregateFunction::new_udf(func, arguments, false, filter, Vec::new(), None);
        Expr::AggregateFunction(call).alias(&self.name)
    }

    fn arguments(&self, of_call: &[Expr]) -> Vec<Expr> {
        let mut arguments = of_call[..2].to_vec();
        arguments.push(self.series.to_argument());
        arguments.extend(self.tags.iter().cloned().map(Expr::Column));
        arguments
    }

    /// Checks that the rows in each of the `groups` are one counter. Returns the rows in which a
    /// view has NULL instead.
    pub(super) fn verify(
        &self,
        input: &RecordBatch,
        groups: &[Range<usize>],
    ) -> Result<BooleanArray> {
        let encoded = input.column(input.schema_ref().index_of(&self.name)?);
        let encoded = encoded.as_binary::<i64>();
        let mut is_mixed = vec![false; input.num_rows()];
        let mut cancellation = PeriodicCheck::default();
        for rows in groups {
            cancellation.before(rows.len())?;
            let bytes_of = |row| encoded.is_valid(row).then(|| encoded.value(row));
            let encoded = || rows.clone().map(bytes_of).map(Option::unwrap_or_default);
            // Most groups have one series, whose key is then all that is needed.
            let spans = || encoded().flat_map(decode_spans);
            let mut keys = spans().map(|span| span.key);
            if keys.next().is_none_or(|first| keys.all(|key| key == first)) {
                continue;
            }

            if self.is_view_column {
                let buckets = encoded().map(|bytes| Vec::from_iter(decode_spans(bytes)));
                mark_mixed_buckets(&Vec::from_iter(buckets), &mut is_mixed[rows.clone()]);
            } else {
                self.series.ensure_one_counter(spans().collect())?;
            }
        }
        Ok(BooleanArray::from(is_mixed))
    }
}

/// Marks the `buckets` of one group that have a step between series which overlap in time.
///
/// The buckets before and after one with an overlap of its own are examined separately, so that a
/// past fault does not hide the later changes of a tag.
fn mark_mixed_buckets(buckets: &[Vec<SeriesSpan>], is_mixed: &mut [bool]) {
    let mut spans = Vec::new();
    for (bucket, own) in buckets.iter().enumerate() {
        is_mixed[bucket] = !SeriesSpan::find_overlaps(own).is_empty();
        spans.extend(own.iter().map(|span| (span, bucket, is_mixed[bucket])));
    }
    spans.sort_unstable_by_key(|(span, ..)| span.first);

    for period in spans.split(|&(.., has_overlap)| has_overlap) {
        let mut series = period.iter().map(|&(span, ..)| span.clone()).collect();
        SeriesSpan::merge(&mut series);
        let whole = |part: &SeriesSpan| &series[series.partition_point(|s| s.key < part.key)];
        for (&(from, earlier, _), &(to, later, _)) in period.iter().zip(period.iter().skip(1)) {
            if from.key != to.key && whole(from).overlaps(whole(to)) {
                is_mixed[earlier] = true;
                is_mixed[later] = true;
            }
        }
    }
}

/// Analyzer rule that checks each partition of a sum over steps that is called as a window function.
/// It runs after type coercion.
#[derive(Debug)]
pub struct CheckCounterWindows(pub TableOfScan);

impl AnalyzerRule for CheckCounterWindows {
    fn name(&self) -> &str {
        "check_counter_windows"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        let plan = plan.transform_up_with_subqueries_dyn(|node| {
            let LogicalPlan::Window(window) = &node else {
                return Ok(Transformed::no(node));
            };
            let mut input = window.input.clone();
            for (position, call) in window.window_expr.iter().enumerate() {
                self.check_call(call, position, &mut input)?;
            }
            if Arc::ptr_eq(&input, &window.input) {
                return Ok(Transformed::no(node));
            }

            let columns = window.schema.columns().into_iter().map(Expr::Column);
            let checked = LogicalPlan::Window(Window::try_new(window.window_expr.clone(), input)?);
            let projection = Projection::try_new(columns.collect(), Arc::new(checked))?;
            Ok(Transformed::yes(LogicalPlan::Projection(projection)))
        })?;
        Ok(plan.data)
    }
}

impl CheckCounterWindows {
    /// Adds a filter to `input` that fails unless each partition of `call` is one counter.
    fn check_call(&self, call: &Expr, position: usize, input: &mut Arc<LogicalPlan>) -> Result<()> {
        let call = match call {
            Expr::Alias(alias) => return self.check_call(&alias.expr, position, input),
            // The function itself refuses a sliding frame.
            Expr::WindowFunction(call) if call.params.window_frame.is_ever_expanding() => call,
            _ => return Ok(()),
        };
        let params = &call.params;
        let options = Vec::from_iter(params.args.iter().skip(2).map_while(Expr::as_literal));
        let Some(statistic) = parse_statistic(call.fun.name(), &options)? else {
            return Ok(());
        };
        let keys = &params.partition_by;
        let Some(mut check) =
            CounterCheck::new(self.0, input, keys, position, statistic, &params.args)?
        else {
            return Ok(());
        };

        check.series.is_window = true;
        let arguments = check.arguments(&params.args);
        let mut is_one = WindowFunction::new(series_udaf(IS_ONE_COUNTER), arguments);
        is_one.params.partition_by.clone_from(keys);
        is_one.params.filter.clone_from(&params.filter);
        let is_one = Expr::from(is_one).alias(&check.name);
        let window = LogicalPlan::Window(Window::try_new(vec![is_one], input.clone())?);
        let result = Expr::Column(Column::new_unqualified(check.name));
        *input = Arc::new(LogicalPlan::Filter(Filter::try_new(
            result,
            Arc::new(window),
        )?));
        Ok(())
    }
}
