//! How long a span of time is.
//!
//! `now() - max(time) > INTERVAL '1 day'`: DataFusion compares intervals by their months, then days, then the rest, and 48 hours are less than
//! a day. Here the longer one is larger; a month has 30 days and a day 24 hours, as in PostgreSQL. So it is in `least` and `greatest`.
//!
//! `extract(epoch FROM a - b)`: the seconds of a span, however long. DataFusion's `date_part` counts them in 32 bits first and gives NULL
//! beyond 68 years, which is what one stray point of 1970 makes of `max(time) - min(time)`. Its milliseconds and smaller parts lose the fraction beyond two
//! seconds, and wrap around; here they are right, or an error where they do not fit.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, Decimal128Array, IntervalMonthDayNanoArray};
use datafusion::arrow::compute::kernels::cast_utils::IntervalUnit as Unit;
use datafusion::arrow::datatypes::{
    DECIMAL128_MAX_PRECISION, DataType, IntervalMonthDayNano, IntervalMonthDayNanoType, IntervalUnit, TimeUnit,
};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::functions::utils::make_scalar_function;
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ExprSchemable, LogicalPlan, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility, cast, lit,
};
use datafusion::optimizer::AnalyzerRule;
use model::Timestamp;

use crate::corrections::compared;
use crate::expressions::all_changed_by_type;

pub(super) const INTERVAL: DataType = DataType::Interval(IntervalUnit::MonthDayNano);
/// Where a month has to have a length.
pub(super) const DAYS_A_MONTH: i32 = 30;

/// Gives a session the functions; the rule comes with [`LongSpans`].
pub(crate) fn register(session: &mut SessionState) {
    for function in [Arc::new(ScalarUDF::new_from_impl(Length::new())), Chosen::function(false), Chosen::function(true)] {
        session.register_udf(function).expect("a session takes functions");
    }
}

/// The rule; for plans whose types are agreed on.
#[derive(Debug)]
pub(crate) struct LongSpans;

impl AnalyzerRule for LongSpans {
    fn name(&self) -> &str {
        "long_spans"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        all_changed_by_type(plan, |part, schema| {
            seconds(part, schema)
                .transform_data(|part| Ok(by_length(part, schema)))?
                .transform_data(|part| Ok(chosen_by_length(part, schema)))
        })
    }
}

/// Compares intervals by their lengths.
fn by_length(mut part: Expr, schema: &DFSchema) -> Transformed<Expr> {
    let compared = compared(&mut part);
    if compared.is_empty() || !compared.iter().all(|e| matches!(e.get_type(schema), Ok(DataType::Interval(_)))) {
        return Transformed::no(part);
    }
    let length = Arc::new(ScalarUDF::new_from_impl(Length::new()));
    for interval in compared {
        let whole = cast(std::mem::take(interval), INTERVAL);
        *interval = Expr::ScalarFunction(ScalarFunction::new_udf(length.clone(), vec![whole]));
    }
    Transformed::yes(part)
}

/// `least` and `greatest` of intervals go by their lengths.
fn chosen_by_length(mut part: Expr, schema: &DFSchema) -> Transformed<Expr> {
    let Expr::ScalarFunction(ScalarFunction { func, args }) = &mut part else { return Transformed::no(part) };
    let is_interval = |choice: &Expr| matches!(choice.get_type(schema), Ok(INTERVAL));
    if !["least", "greatest"].contains(&func.name()) || !args.iter().all(is_interval) {
        return Transformed::no(part);
    }
    *func = Chosen::function(func.name() == "greatest");
    Transformed::yes(part)
}

/// The shortest or the longest of the intervals that are not NULL, as it is.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Chosen {
    signature: Signature,
    is_longest: bool,
}

impl Chosen {
    fn function(is_longest: bool) -> Arc<ScalarUDF> {
        Arc::new(ScalarUDF::new_from_impl(Chosen { signature: Signature::variadic(vec![INTERVAL], Volatility::Immutable), is_longest }))
    }
}

impl ScalarUDFImpl for Chosen {
    fn name(&self) -> &str {
        if self.is_longest { "alluvium.longest" } else { "alluvium.shortest" }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _given: &[DataType]) -> Result<DataType> {
        Ok(INTERVAL)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let sign = if self.is_longest { -1 } else { 1 };
        let chosen = |choices: &[ArrayRef]| -> Result<ArrayRef> {
            let choices: Vec<&IntervalMonthDayNanoArray> = choices.iter().map(|choice| choice.as_primitive()).collect();
            let of_row = |row| choices.iter().filter(|c| c.is_valid(row)).map(|c| c.value(row)).min_by_key(|one| sign * length(*one));
            Ok(Arc::new((0..choices[0].len()).map(of_row).collect::<IntervalMonthDayNanoArray>()))
        };
        make_scalar_function(chosen, vec![])(&args.args)
    }
}

/// In nanoseconds.
pub(crate) fn length(interval: IntervalMonthDayNano) -> i128 {
    let days = i128::from(DAYS_A_MONTH) * i128::from(interval.months) + i128::from(interval.days);
    days * i128::from(Timestamp::DAY) + i128::from(interval.nanoseconds)
}

/// The nanoseconds of an interval.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Length {
    signature: Signature,
}

impl Length {
    fn new() -> Length {
        Length { signature: Signature::any(1, Volatility::Immutable) }
    }
}

impl ScalarUDFImpl for Length {
    fn name(&self) -> &str {
        "alluvium.length"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _given: &[DataType]) -> Result<DataType> {
        Ok(DataType::Decimal128(DECIMAL128_MAX_PRECISION, 0))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let lengths = |intervals: &[ArrayRef]| -> Result<ArrayRef> {
            let lengths: Decimal128Array = intervals[0].as_primitive::<IntervalMonthDayNanoType>().unary(length);
            Ok(Arc::new(lengths.with_precision_and_scale(DECIMAL128_MAX_PRECISION, 0)?))
        };
        make_scalar_function(lengths, vec![])(&args.args)
    }
}

/// The seconds of a span, or its parts of a second, counted in 64 bits.
fn seconds(part: Expr, schema: &DFSchema) -> Transformed<Expr> {
    let Expr::ScalarFunction(ScalarFunction { func, args }) = &part else { return Transformed::no(part) };
    let ("date_part", [what, span]) = (func.name(), &args[..]) else { return Transformed::no(part) };
    let (Some(what), Ok(DataType::Duration(unit))) = (what.as_literal().and_then(|what| what.try_as_str()?), span.get_type(schema)) else {
        return Transformed::no(part);
    };
    let fraction = match what.parse() {
        Ok(Unit::Millisecond) => Some(TimeUnit::Millisecond),
        Ok(Unit::Microsecond) => Some(TimeUnit::Microsecond),
        Ok(Unit::Nanosecond) => Some(TimeUnit::Nanosecond),
        _ => None,
    };
    if let (Some(fraction), Ok(kind)) = (fraction, part.get_type(schema)) {
        return Transformed::yes(cast(cast(cast(span.clone(), DataType::Duration(fraction)), DataType::Int64), kind));
    }
    if !what.eq_ignore_ascii_case("epoch") {
        return Transformed::no(part);
    }
    let in_a_second = match unit {
        TimeUnit::Second => 1.0,
        TimeUnit::Millisecond => 1e3,
        TimeUnit::Microsecond => 1e6,
        TimeUnit::Nanosecond => 1e9,
    };
    Transformed::yes(cast(cast(span.clone(), DataType::Int64), DataType::Float64) / lit(in_a_second))
}
