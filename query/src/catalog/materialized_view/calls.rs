//! Recognizes the aggregate calls that a view can store, both before and after type coercion.

use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::ScalarValue;
use datafusion::logical_expr::Expr;
use datafusion::logical_expr::expr::{AggregateFunction, AggregateFunctionParams};
use datafusion::logical_expr::utils::split_conjunction;
use model::view::{AggregateKind, FieldAggregate, RowFilter, Statistic};
use model::{Column, ColumnKind, ColumnType, TableSchema};
use sql::expr_util::unaliased;
use sql::functions::time_series::{
    APPROX_DISTINCT, CounterSeries, SERIES_SPANS, SUMMARY, parse_percentile_options,
    parse_statistic,
};

use super::filter;
use super::patterns::{as_column, unwrapped};
use crate::scan::pruning::is_time;

/// Maximum number of tests in one `FILTER` clause. An item of `IN` is one.
const MAX_FILTER_TESTS: usize = 100;

/// The reason why a view cannot store a call, and what to write instead.
pub(super) type Remedy = &'static str;

const FUNCTIONS: Remedy = "use count, sum, avg, min, max, first, last, stddev, variance, \
     approx_percentile, approx_distinct, delta, increase, rate, integral or time_weighted_avg";
const PLAIN_FIELD: Remedy = "the argument must be a field that is not a TIMESTAMP or DATE; in \
     place of CASE or nullif, write avg(x) FILTER (WHERE x > 0); write another computed value as a \
     field of its own, or use a continuous query";
const PLAIN_TIME: Remedy = "the second argument must be the column time";
const CONSTANT_OPTIONS: Remedy = "its options must be valid constants, as in \
     approx_percentile(x, 0.95, 3) or integral(x, time, '1h', '10m')";
pub(super) const SIMPLE_FILTER: Remedy = "FILTER may compare tags and fields with up to 100 \
     constants of their type, and use IN, BETWEEN, IS NULL, AND, OR and NOT, as in FILTER (WHERE \
     pulse > 0); list the values of an integer tag with IN, and write any other condition as a \
     boolean field";

/// An aggregate call in terms of a view.
pub(super) struct ViewCall<'a> {
    pub(super) aggregate: FieldAggregate,
    /// The terms of its `FILTER` clause that `aggregate` cannot express.
    pub(super) other_terms: Vec<&'a Expr>,
    /// Whether it returns the summary of a bucket in place of a statistic.
    pub(super) is_summary: bool,
    /// The arguments after the time, if it returns the spans of the statistic's series.
    pub(super) series_arguments: Option<&'a [Expr]>,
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
    let field = parse_argument(kind, &call.params, table)?.map(|column| column.id);

    let mut terms = Vec::new();
    let mut other_terms = Vec::new();
    for term in call
        .params
        .filter
        .iter()
        .flat_map(|filter| split_conjunction(filter))
    {
        match filter::parse(term, true, table) {
            Some(parsed) => terms.extend(parsed.into_conjuncts()),
            None => other_terms.push(term),
        }
    }
    // Every aggregate skips NULL.
    terms.retain(|term| field.map(RowFilter::IsNotNull).as_ref() != Some(term));
    if terms.iter().flat_map(RowFilter::columns).count() > MAX_FILTER_TESTS {
        return Err(SIMPLE_FILTER);
    }

    let is_tag = |id| table.column_by_id(id).is_some_and(Column::is_tag);
    let (on_tags, on_fields): (Vec<_>, Vec<_>) = terms
        .into_iter()
        .partition(|term| term.columns().into_iter().all(is_tag));
    let aggregate = FieldAggregate {
        kind,
        field,
        filter: RowFilter::all(on_fields).map(Arc::new),
        tag_filter: RowFilter::all(on_tags).map(Arc::new),
    };
    Ok(ViewCall {
        aggregate,
        other_terms,
        is_summary: call.func.name() == SUMMARY,
        series_arguments: (call.func.name() == SERIES_SPANS).then(|| &call.params.args[2..]),
    })
}

/// Returns whether `expr` is a count, sum, average, extreme or selector of a plain field of `table`,
/// without a `FILTER` clause.
pub(crate) fn is_basic_call(expr: &Expr, table: &TableSchema) -> bool {
    let has_filter =
        matches!(unaliased(expr), Expr::AggregateFunction(call) if call.params.filter.is_some());
    !has_filter && parse_call(expr, table).is_ok_and(|call| call.aggregate.is_basic())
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

/// Returns the column that an aggregate of this `kind` reads, or `None` if it counts rows.
fn parse_argument<'a>(
    kind: AggregateKind,
    params: &AggregateFunctionParams,
    table: &'a TableSchema,
) -> Result<Option<&'a Column>, Remedy> {
    use AggregateKind::{
        ApproxDistinct, ApproxDistinctTags, ApproxPercentile, Count, DistinctTags, First, Last,
        Max, Min, Steps, Sum,
    };

    let mut value = match (kind, &params.args[..]) {
        (Count, [value]) if is_time(value) || value.as_literal().is_some_and(|v| !v.is_null()) => {
            return Ok(None);
        }
        (First | Last | Steps(_), [value, time, ..]) if is_time(time) => value,
        (First | Last | Steps(_), _) => return Err(PLAIN_TIME),
        (ApproxPercentile { .. }, [value, ..]) | (_, [value]) => value,
        _ => return Err(PLAIN_FIELD),
    };

    // The analyzer evaluates a cast only for the rows that pass the filter.
    if let (Expr::Case(case), Some(filter)) = (value, &params.filter)
        && let ([(guard, guarded)], None, None) =
            (&case.when_then_expr[..], &case.expr, &case.else_expr)
        && split_conjunction(guard)
            .iter()
            .all(|term| split_conjunction(filter).contains(term))
    {
        value = guarded;
    }
    let (value, cast_type) = match unwrapped(value) {
        Expr::Cast(cast) => (&*cast.expr, Some(cast.field.data_type())),
        other => (other, None),
    };

    // The state of a view has no declared types.
    let column = as_column(value, table).filter(|column| !column.is_temporal());
    let column = column.ok_or(PLAIN_FIELD)?;
    let field_type = match column.kind {
        ColumnKind::Tag { .. } if matches!(kind, DistinctTags | ApproxDistinctTags) => {
            return Ok(Some(column));
        }
        ColumnKind::Tag { .. } => return Err("group by a tag, or use count(DISTINCT tag)"),
        ColumnKind::Field(field_type) => field_type,
    };

    let is_number = field_type == ColumnType::F64 || field_type.is_integer();
    let is_valid = match (kind, cast_type) {
        (Count | Min | Max | First | Last | ApproxDistinct, cast_type) => cast_type.is_none(),
        (Steps(statistic), None | Some(DataType::Int64)) if field_type == ColumnType::Bool => {
            statistic == Statistic::LinearAverage || statistic.max_hold().is_some()
        }
        (Sum | Steps(_), cast_type) => is_number && cast_type.is_none(),
        (_, cast_type) => is_number && matches!(cast_type, None | Some(DataType::Float64)),
    };
    match (is_valid, cast_type) {
        (true, _) => Ok(Some(column)),
        (false, None) => Err("it needs a numeric field; count rows with count(*) FILTER (WHERE …)"),
        (false, Some(_)) => Err(PLAIN_FIELD),
    }
}
