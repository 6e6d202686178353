//! Recognizes the aggregate calls that a view can store, both before and after type coercion.

use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::ScalarValue;
use datafusion::logical_expr::Expr;
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::utils::split_conjunction;
use model::view::{AggregateKind, FieldAggregate, RowFilter, Statistic};
use model::{Column, ColumnId, ColumnKind, ColumnType, TableSchema};
use sql::expr_util::unaliased;
use sql::functions::time_series::{
    APPROX_DISTINCT, CounterSeries, SERIES_SPANS, SUMMARY, parse_percentile_options,
    parse_statistic,
};

use super::filter;
use super::patterns::{as_column, unwrapped};
use crate::scan::pruning::is_time;

/// Maximum number of tests in a [`RowFilter`]. An item of `IN` is one.
const MAX_FILTER_TESTS: usize = 100;

/// The reason why a view cannot store a call, and what to write instead.
pub(crate) type Remedy = &'static str;

pub(super) const FUNCTIONS: Remedy = "use count, sum, avg, min, max, first, last, stddev, variance, \
     approx_percentile, approx_distinct, delta, increase, rate, integral, time_weighted_avg or \
     time_in_state";
pub(super) const NUMERIC: Remedy =
    "it needs a number; cast the value, or count rows with count(*) FILTER (WHERE …)";
const ONE_ARGUMENT: Remedy = "pass one argument";
const PLAIN_TIME: Remedy = "the second argument must be the column time";
const CONSTANT_OPTIONS: Remedy = "its options must be valid constants, as in \
     approx_percentile(x, 0.95, 3) or integral(x, time, '1h', '10m')";

/// An aggregate call in terms of a view.
#[derive(Clone)]
pub(super) struct ViewCall<'a> {
    /// The aggregate. It has expressions only once they have been found among those of a view.
    pub(super) aggregate: FieldAggregate,
    /// The argument, if it is not a plain column.
    pub(super) computed: Option<&'a Expr>,
    /// The terms of its `FILTER` clause, and those of them that `aggregate` cannot express.
    pub(super) terms: Vec<&'a Expr>,
    pub(super) other_terms: Vec<&'a Expr>,
    /// Whether it returns the summary of a bucket in place of a statistic.
    pub(super) is_summary: bool,
    /// The arguments after the time, if it returns the spans of the statistic's series.
    pub(super) series_arguments: Option<&'a [Expr]>,
}

impl<'a> ViewCall<'a> {
    /// Creates the call that returns a column of a view.
    pub(super) fn of(aggregate: FieldAggregate) -> ViewCall<'a> {
        ViewCall {
            aggregate,
            computed: None,
            terms: Vec::new(),
            other_terms: Vec::new(),
            is_summary: false,
            series_arguments: None,
        }
    }

    /// Replaces the terms of the `FILTER` clause.
    pub(super) fn set_terms(&mut self, terms: Vec<&'a Expr>, table: &TableSchema) {
        let mut tests = Vec::new();
        self.other_terms.clear();
        for &term in &terms {
            match filter::parse(term, true, table) {
                Some(parsed) => tests.extend(parsed.into_conjuncts()),
                None => self.other_terms.push(term),
            }
        }
        // Every aggregate skips NULL.
        let is_not_null = self.aggregate.field.map(RowFilter::IsNotNull);
        tests.retain(|test| is_not_null.as_ref() != Some(test));
        if tests.iter().flat_map(RowFilter::columns).count() > MAX_FILTER_TESTS {
            tests.clear();
            self.other_terms.clone_from(&terms);
        }

        let is_tag = |id| table.column_by_id(id).is_some_and(Column::is_tag);
        let (on_tags, on_fields): (Vec<_>, Vec<_>) = tests
            .into_iter()
            .partition(|test| test.columns().into_iter().all(is_tag));
        self.aggregate.filter = RowFilter::all(on_fields).map(Arc::new);
        self.aggregate.tag_filter = RowFilter::all(on_tags).map(Arc::new);
        self.terms = terms;
    }
}

/// The values that a call aggregates.
enum Argument<'a> {
    Rows,
    Column(ColumnId),
    Computed(&'a Expr),
}

/// Returns the meaning of the aggregate call `expr` on the rows of `table`.
pub(super) fn parse_call<'a>(expr: &'a Expr, table: &TableSchema) -> Result<ViewCall<'a>, Remedy> {
    let Expr::AggregateFunction(call) = unaliased(expr) else {
        return Err(FUNCTIONS);
    };
    let kind = parse_kind(call, table)?;
    if !call.params.order_by.is_empty() || call.params.null_treatment.is_some() {
        return Err("omit ORDER BY, IGNORE NULLS and RESPECT NULLS");
    }
    let filter = call.params.filter.as_deref();
    let terms = filter.map(split_conjunction).unwrap_or_default();
    let (field, computed) = match parse_argument(kind, &call.params.args, &terms, table)? {
        Argument::Rows => (None, None),
        Argument::Column(id) => (Some(id), None),
        Argument::Computed(value) => (None, Some(value)),
    };

    let mut parsed = ViewCall {
        computed,
        is_summary: call.func.name() == SUMMARY,
        series_arguments: (call.func.name() == SERIES_SPANS).then(|| &call.params.args[2..]),
        ..ViewCall::of(FieldAggregate {
            kind,
            field,
            expression: None,
            filter: None,
            tag_filter: None,
            condition: None,
        })
    };
    parsed.set_terms(terms, table);
    Ok(parsed)
}

/// Returns whether `expr` is a count, sum, average, extreme or selector of a plain field of `table`,
/// without a `FILTER` clause.
pub(crate) fn is_basic_call(expr: &Expr, table: &TableSchema) -> bool {
    parse_call(expr, table).is_ok_and(|call| {
        call.terms.is_empty() && call.computed.is_none() && call.aggregate.is_basic()
    })
}

fn parse_kind(call: &AggregateFunction, table: &TableSchema) -> Result<AggregateKind, Remedy> {
    let arguments = &call.params.args;
    let first_column = arguments.first().and_then(|value| as_column(value, table));
    let is_of_tag = first_column.is_some_and(Column::is_tag);
    let constants = |first: usize| -> Result<Vec<&ScalarValue>, Remedy> {
        let options = arguments.iter().skip(first).map(Expr::as_literal);
        options.collect::<Option<_>>().ok_or(CONSTANT_OPTIONS)
    };
    let steps = |function: &str, options: &[&ScalarValue]| match parse_statistic(function, options)
    {
        Ok(Some(statistic)) => Ok(AggregateKind::Steps(statistic)),
        Ok(None) => Err(FUNCTIONS),
        Err(_) => Err(CONSTANT_OPTIONS),
    };

    Ok(match call.func.name() {
        "count" if call.params.distinct && is_of_tag => AggregateKind::DistinctTags,
        "count" if call.params.distinct => {
            return Err("only a tag is counted exactly; use approx_distinct(field)");
        }
        _ if call.params.distinct => return Err("omit DISTINCT"),
        "count" => AggregateKind::Count,
        "sum" => AggregateKind::Sum,
        "avg" => AggregateKind::Avg,
        "min" => AggregateKind::Min,
        "max" => AggregateKind::Max,
        "first" => AggregateKind::First,
        "last" => AggregateKind::Last,
        "var" => AggregateKind::VarSamp,
        "var_pop" => AggregateKind::VarPop,
        "stddev" => AggregateKind::StddevSamp,
        "stddev_pop" => AggregateKind::StddevPop,
        APPROX_DISTINCT if is_of_tag => AggregateKind::ApproxDistinctTags,
        APPROX_DISTINCT => AggregateKind::ApproxDistinct,
        "approx_percentile" => {
            let options = parse_percentile_options(&constants(1)?);
            let (fraction, digits) = options.map_err(|_| CONSTANT_OPTIONS)?;
            AggregateKind::ApproxPercentile {
                fraction: fraction.to_bits(),
                digits,
            }
        }
        "median" | "approx_median" => return Err("use approx_percentile(field, 0.5)"),
        name if name.contains("percentile") => {
            return Err("use approx_percentile(field, fraction)");
        }
        "first_value" | "last_value" => return Err("use first(field, time) or last(field, time)"),
        "bool_and" | "bool_or" => {
            return Err("use min(field) for bool_and, and max(field) for bool_or");
        }
        "delta" | "increase" | "rate" | "integral" | "time_weighted_avg" | "time_in_state" => {
            steps(call.func.name(), &constants(2)?)?
        }
        SERIES_SPANS => {
            let series = arguments.get(2).and_then(Expr::as_literal);
            let series = series.and_then(CounterSeries::from_argument);
            AggregateKind::Steps(series.ok_or(FUNCTIONS)?.statistic)
        }
        SUMMARY => {
            let constants = constants(2)?;
            let (function, options) = constants.split_first().ok_or(FUNCTIONS)?;
            steps(&function.to_string(), options)?
        }
        _ => return Err(FUNCTIONS),
    })
}

/// Returns the values that an aggregate of this `kind` reads. `terms` are those of its `FILTER` clause.
fn parse_argument<'a>(
    kind: AggregateKind,
    arguments: &'a [Expr],
    terms: &[&Expr],
    table: &TableSchema,
) -> Result<Argument<'a>, Remedy> {
    use AggregateKind::{
        ApproxDistinctTags, ApproxPercentile, Count, DistinctTags, First, Last, Steps,
    };

    let argument = match (kind, arguments) {
        (Count, [value]) if is_time(value) || value.as_literal().is_some_and(|v| !v.is_null()) => {
            return Ok(Argument::Rows);
        }
        (First | Last | Steps(_), [value, time, ..]) if is_time(time) => value,
        (First | Last | Steps(_), _) => return Err(PLAIN_TIME),
        (ApproxPercentile { .. }, [value, ..]) | (_, [value]) => value,
        _ => return Err(ONE_ARGUMENT),
    };
    let (value, cast_type) = match unwrapped(unguarded(argument, terms)) {
        Expr::Cast(cast) => (&*cast.expr, Some(cast.field.data_type())),
        other => (other, None),
    };

    // The state of a plain field has no declared type.
    let Some(column) = as_column(value, table).filter(|column| !column.is_temporal()) else {
        return Ok(Argument::Computed(argument));
    };
    match (column.kind, cast_type) {
        _ if matches!(kind, DistinctTags | ApproxDistinctTags) => Ok(Argument::Column(column.id)),
        (ColumnKind::Field(stored), None) if !accepts(kind, stored) => Err(NUMERIC),
        (ColumnKind::Field(stored), _)
            if cast_type.is_none_or(|target| is_own_cast(kind, stored, target)) =>
        {
            Ok(Argument::Column(column.id))
        }
        _ => Ok(Argument::Computed(argument)),
    }
}

/// Returns `value` without the `CASE` by which the analyzer evaluates it only for the rows that pass
/// the `terms` of the filter.
pub(super) fn unguarded<'a>(value: &'a Expr, terms: &[&Expr]) -> &'a Expr {
    if let Expr::Case(case) = value
        && let ([(guard, guarded)], None, None) =
            (&case.when_then_expr[..], &case.expr, &case.else_expr)
        && split_conjunction(guard)
            .iter()
            .all(|term| terms.contains(term))
    {
        return guarded;
    }
    value
}

/// Returns whether a view can store an aggregate of this `kind` for values of a type.
pub(super) fn accepts(kind: AggregateKind, stored: ColumnType) -> bool {
    use AggregateKind::{ApproxDistinct, Count, First, Last, Max, Min, Steps};
    match kind {
        Count | Min | Max | First | Last | ApproxDistinct => true,
        Steps(statistic) if stored == ColumnType::Bool => {
            statistic == Statistic::LinearAverage || statistic.max_hold().is_some()
        }
        _ => stored == ColumnType::F64 || stored.is_integer(),
    }
}

/// Returns whether an aggregate of this `kind` itself converts values of a type to `target`.
pub(super) fn is_own_cast(kind: AggregateKind, stored: ColumnType, target: &DataType) -> bool {
    use AggregateKind::{ApproxPercentile, Avg, StddevPop, StddevSamp, Steps, VarPop, VarSamp};
    let is_converted = match kind {
        Steps(_) => stored == ColumnType::Bool && *target == DataType::Int64,
        Avg | VarSamp | VarPop | StddevSamp | StddevPop | ApproxPercentile { .. } => {
            *target == DataType::Float64
        }
        _ => false,
    };
    is_converted && accepts(kind, stored)
}
