//! Builds the aggregation that combines the partial aggregates of a view's state table.
//!
//! The expressions need no type coercion, because the optimizer adds them after the analyzer has run.

use std::sync::LazyLock;

use arrow_util::percentiles::LIMITED_DIGITS;
use arrow_util::stored;
use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::{
    Column, DataFusionError, Result, ScalarValue, internal_err, plan_datafusion_err,
};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::{SessionState, SessionStateBuilder};
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::utils::conjunction;
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder, cast, lit, when};
use model::schema::TIME_COLUMN;
use model::view::{
    AggregateKind, FieldAggregate, MaterializedView, SUM_HIGH_UNIT, StateKey, StateKind,
};
use model::{ColumnType, DeclaredType, TableSchema};
use sql::functions;
use sql::functions::time_series::{
    APPROX_DISTINCT, CHECK_FAILURES, OnOverlap, SERIES_SPANS, STORED_STEPS, STORED_SUMMARY,
    stored_arguments,
};
use sql::workarounds;

use super::calls::ViewCall;
use super::filter::tags_to_expr;

/// The SQL functions, as every session has them. A catalog provider has no access to its session.
static FUNCTIONS: LazyLock<SessionState> = LazyLock::new(|| {
    let mut state = SessionStateBuilder::new().with_default_features().build();
    functions::register(&mut state);
    workarounds::register(&mut state);
    functions::apply_limits(&mut state);
    state
});

/// Returns a call of the scalar function `name`.
pub(crate) fn call(name: &str, arguments: Vec<Expr>) -> Result<Expr> {
    Ok(FUNCTIONS.udf(name)?.call(arguments))
}

/// Returns a call of the aggregate function `name`.
pub(crate) fn aggregate_call(name: &str, arguments: Vec<Expr>) -> Result<Expr> {
    Ok(FUNCTIONS.udaf(name)?.call(arguments))
}

/// Returns a reference to the column `name`, which is not parsed as SQL.
pub(super) fn column(name: &str) -> Expr {
    Expr::Column(Column::new_unqualified(name))
}

/// The aggregate calls over a state table that some results need.
pub(super) struct StateMerge<'a> {
    source: &'a TableSchema,
    view: &'a MaterializedView,
    state_table: &'a TableSchema,
    on_overlap: OnOverlap,
    calls: Vec<Expr>,
    /// The conditions on the states that fail the query, if an expression has failed.
    checks: Vec<Expr>,
}

/// One result that is being computed: its aggregate, and the states that count for it.
struct Target<'a> {
    aggregate: &'a FieldAggregate,
    filter: Option<Expr>,
}

impl<'a> StateMerge<'a> {
    pub(super) fn new(
        source: &'a TableSchema,
        view: &'a MaterializedView,
        state_table: &'a TableSchema,
        on_overlap: OnOverlap,
    ) -> StateMerge<'a> {
        StateMerge {
            source,
            view,
            state_table,
            on_overlap,
            calls: Vec::new(),
            checks: Vec::new(),
        }
    }

    /// Returns the expression that computes `call` from the output of
    /// [`group_by`](StateMerge::group_by). Its other terms must be valid for the state table.
    pub(super) fn result(&mut self, call: &ViewCall<'_>) -> Result<Expr> {
        use AggregateKind::{First, Last, Max, Min};
        let aggregate = &call.aggregate;
        let target = &self.target(call);
        let mut result = self.combine(call, target)?;
        if !aggregate.is_computed() {
            return Ok(result);
        }

        if matches!(aggregate.kind, Min | Max | First | Last) {
            result = match aggregate
                .expression
                .as_ref()
                .and_then(|value| value.declared)
            {
                Some(DeclaredType::Timestamp) => as_time(result),
                Some(DeclaredType::Date) => cast(result, DataType::Date32),
                _ => result,
            };
        }

        let failures = self.state(target, StateKind::Failures)?;
        if self.on_overlap == OnOverlap::Null {
            let failures = self.add_call(target, "max", vec![failures])?;
            return when(failures.is_null(), result).end();
        }
        let failures = match &target.filter {
            Some(filter) => when(filter.clone(), failures).end()?,
            None => failures,
        };
        let check = FUNCTIONS.udf(CHECK_FAILURES)?.call(vec![failures]);
        self.checks.push(check.is_null());
        Ok(result)
    }

    /// Returns the result of `call`, an aggregate of tags, for the series that report `state`.
    pub(super) fn result_for_series_of(
        &mut self,
        state: &ViewCall<'_>,
        call: &Expr,
    ) -> Result<Expr> {
        let (AggregateKind::Steps(statistic), Expr::AggregateFunction(call)) =
            (state.aggregate.kind, call)
        else {
            return internal_err!("the check of a state belongs to another call");
        };
        let target = self.target(state);
        let summary = self.state(&target, StateKind::Summary(statistic.summarized()))?;
        let terms = target.filter.into_iter().chain([summary.is_not_null()]);

        let mut call = call.clone();
        call.params.filter = conjunction(terms).map(Box::new);
        Ok(self.add(Expr::AggregateFunction(call)))
    }

    fn target<'c>(&self, call: &'c ViewCall<'_>) -> Target<'c> {
        let aggregate = &call.aggregate;
        let on_tags = aggregate
            .tag_filter
            .iter()
            .map(|filter| tags_to_expr(filter, self.source));
        let filter = conjunction(on_tags.chain(call.other_terms.iter().copied().cloned()));
        Target { aggregate, filter }
    }

    /// Returns the result of `call` in its stored type, regardless of failures.
    fn combine(&mut self, call: &ViewCall<'_>, target: &Target<'_>) -> Result<Expr> {
        let aggregate = target.aggregate;
        let name = aggregate.kind.name();
        let state = |kind| self.state(target, kind);
        let as_float = |kind| Ok::<_, DataFusionError>(cast(state(kind)?, DataType::Float64));
        let stored_function = format!("alluvium.stored_{name}");
        let (function, arguments) = match aggregate.kind {
            AggregateKind::Count => {
                // Without `GROUP BY`, there is a result even if there are no rows.
                let count = self.sum_of(target, StateKind::Count)?;
                return when(count.clone().is_null(), lit(0_i64)).otherwise(count);
            }
            AggregateKind::Sum => return self.sum(target),
            AggregateKind::Avg => {
                let count = self.sum_of(target, StateKind::Count)?;
                return Ok(self.float_sum(target)? / cast(count, DataType::Float64));
            }
            AggregateKind::DistinctTags | AggregateKind::ApproxDistinctTags => {
                return self.count_tags(target);
            }
            AggregateKind::Min => (name, vec![state(StateKind::Min)?]),
            AggregateKind::Max => (name, vec![state(StateKind::Max)?]),
            AggregateKind::First => (
                name,
                vec![
                    state(StateKind::First)?,
                    as_time(state(StateKind::FirstTime)?),
                ],
            ),
            AggregateKind::Last => (
                name,
                vec![
                    state(StateKind::Last)?,
                    as_time(state(StateKind::LastTime)?),
                ],
            ),
            AggregateKind::VarSamp
            | AggregateKind::VarPop
            | AggregateKind::StddevSamp
            | AggregateKind::StddevPop => {
                let deviations = state(StateKind::SquaredDeviations)?;
                let arguments = vec![
                    as_float(StateKind::Count)?,
                    state(StateKind::Mean)?,
                    deviations,
                ];
                (&*stored_function, arguments)
            }
            AggregateKind::ApproxPercentile { fraction, digits } => {
                let counts = state(StateKind::Percentiles(digits))?;
                let options = [lit(f64::from_bits(fraction)), lit(i64::from(digits))];
                if self.on_overlap == OnOverlap::Null && LIMITED_DIGITS.contains(&digits) {
                    return self.null_if_incomplete(target, &stored_function, counts, options);
                }
                (
                    &*stored_function,
                    [counts].into_iter().chain(options).collect(),
                )
            }
            AggregateKind::ApproxDistinct => (&*stored_function, vec![state(StateKind::Distinct)?]),
            AggregateKind::Steps(statistic) => {
                let summary = state(StateKind::Summary(statistic.summarized()))?;
                if let Some(series) = call.series_arguments {
                    let arguments = [&[summary, column(TIME_COLUMN)][..], series].concat();
                    return self.add_call(target, SERIES_SPANS, arguments);
                }
                let options =
                    stored_arguments(statistic, self.field_type(aggregate), self.on_overlap);
                let arguments = [summary, column(TIME_COLUMN)].into_iter().chain(options);
                let function = if call.is_summary {
                    STORED_SUMMARY
                } else {
                    STORED_STEPS
                };
                (function, arguments.collect())
            }
        };
        self.add_call(target, function, arguments)
    }

    /// Adds an aggregate call on the state table, unless it exists, and returns its column.
    pub(super) fn add(&mut self, call: Expr) -> Expr {
        let existing = self.calls.iter().position(|other| *other == call);
        let index = existing.unwrap_or(self.calls.len());
        self.calls.extend(existing.is_none().then_some(call));
        column(&call_name(index))
    }

    /// Groups `states`, the rows of the state table, by `keys`. The keys are the first columns of
    /// the result.
    pub(super) fn group_by(self, states: LogicalPlan, keys: Vec<Expr>) -> Result<LogicalPlan> {
        let calls = self
            .calls
            .into_iter()
            .enumerate()
            .map(|(index, call)| call.alias(call_name(index)));
        let mut states = LogicalPlanBuilder::from(states);
        if let Some(checks) = conjunction(self.checks) {
            states = states.filter(checks)?;
        }
        states.aggregate(keys, calls)?.build()
    }

    /// Returns `function(counts, options…)`, or NULL for a group with an incomplete state, on which
    /// the function fails.
    fn null_if_incomplete(
        &mut self,
        target: &Target<'_>,
        function: &str,
        counts: Expr,
        options: [Expr; 2],
    ) -> Result<Expr> {
        let incomplete = stored::to_text(&[stored::INCOMPLETE_FORMAT]);
        let is_complete = counts
            .clone()
            .not_eq(lit(ScalarValue::Utf8View(Some(incomplete))));
        let counts = when(is_complete.clone(), counts).end()?;
        let arguments = [counts].into_iter().chain(options).collect();

        let result = self.add_call(target, function, arguments)?;
        let are_all_complete = self.add_call(target, "bool_and", vec![is_complete])?;
        when(are_all_complete, result).end()
    }

    /// Returns the sum in the type of the field. An integer overflow is an error, as in `sum`.
    fn sum(&mut self, target: &Target<'_>) -> Result<Expr> {
        let unit = match self.field_type(target.aggregate) {
            ColumnType::I64 => ScalarValue::from(SUM_HIGH_UNIT as i64),
            ColumnType::U64 => ScalarValue::from(SUM_HIGH_UNIT),
            _ => return self.float_sum(target),
        };
        let high = self.sum_of(target, StateKind::SumHigh)?;
        let low = self.sum_of(target, StateKind::Sum)?;
        call("+", vec![call("*", vec![high, lit(unit)])?, low])
    }

    fn float_sum(&mut self, target: &Target<'_>) -> Result<Expr> {
        let Ok(high) = self.state(target, StateKind::SumHigh) else {
            return self.sum_of(target, StateKind::Sum);
        };
        let low = cast(self.state(target, StateKind::Sum)?, DataType::Float64);
        let sum = cast(high, DataType::Float64) * lit(SUM_HIGH_UNIT as f64) + low;
        self.add_call(target, "sum", vec![sum])
    }

    fn sum_of(&mut self, target: &Target<'_>, kind: StateKind) -> Result<Expr> {
        self.add_call(target, "sum", vec![self.state(target, kind)?])
    }

    /// Counts the values of a tag among the series that have a row which passes the filter.
    fn count_tags(&mut self, target: &Target<'_>) -> Result<Expr> {
        let aggregate = target.aggregate;
        let tag = aggregate.field.and_then(|id| self.source.column_by_id(id));
        let tag = tag.ok_or_else(|| plan_datafusion_err!("a view refers to a missing tag"))?;
        let mut terms = Vec::from_iter(target.filter.clone());
        if aggregate.filter.is_some() || aggregate.condition.is_some() {
            terms.push(self.column_of(&aggregate.states()[0])?.gt(lit(0_i64)));
        }

        let is_exact = aggregate.kind == AggregateKind::DistinctTags;
        let function = FUNCTIONS.udaf(if is_exact { "count" } else { APPROX_DISTINCT })?;
        let arguments = vec![column(&tag.name)];
        let filter = conjunction(terms).map(Box::new);
        let call =
            AggregateFunction::new_udf(function, arguments, is_exact, filter, Vec::new(), None);
        Ok(self.add(Expr::AggregateFunction(call)))
    }

    fn add_call(
        &mut self,
        target: &Target<'_>,
        function: &str,
        arguments: Vec<Expr>,
    ) -> Result<Expr> {
        let function = FUNCTIONS.udaf(function)?;
        let filter = target.filter.clone().map(Box::new);
        let call = AggregateFunction::new_udf(function, arguments, false, filter, Vec::new(), None);
        Ok(self.add(Expr::AggregateFunction(call)))
    }

    fn field_type(&self, aggregate: &FieldAggregate) -> ColumnType {
        let state = aggregate.state(StateKind::Count);
        state.argument_type(self.source).unwrap_or(ColumnType::I64)
    }

    fn state(&self, target: &Target<'_>, kind: StateKind) -> Result<Expr> {
        self.column_of(&target.aggregate.state(kind))
    }

    fn column_of(&self, key: &StateKey) -> Result<Expr> {
        let table = self.state_table;
        let state = self
            .view
            .state(key)
            .and_then(|state| table.column_by_id(state.id));
        state.map(|state| column(&state.name)).ok_or_else(|| {
            plan_datafusion_err!(
                "materialized view {} lacks the state {:?}",
                table.name,
                key.kind
            )
        })
    }
}

fn as_time(nanoseconds: Expr) -> Expr {
    cast(nanoseconds, DataType::Timestamp(TimeUnit::Nanosecond, None))
}

fn call_name(index: usize) -> String {
    format!("alluvium.merged_{index}\t")
}
