//! How long a span of time is.
//!
//! `now() - max(time) > INTERVAL '1 day'`: DataFusion compares intervals by their months, then days, then the rest, and 48 hours are less than
//! a day. Here the longer one is larger; a month has 30 days and a day 24 hours, as in PostgreSQL.
//!
//! `least(time - lag(time) OVER w, INTERVAL '1 day')`: of a span and an interval DataFusion makes an interval, which `least`, `max` and ORDER BY compare
//! in that way. Here the days of an interval that is written out beside a span become hours, as the span has them.
//!
//! `extract(epoch FROM a - b)`: the seconds of a span, however long. DataFusion's `date_part` counts them in 32 bits first and gives NULL
//! beyond 68 years, which is what one stray point of 1970 makes of `max(time) - min(time)`. Its milliseconds and smaller parts lose the fraction beyond two
//! seconds, and wrap around; here they are right, or an error where they do not fit.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, Decimal128Array};
use datafusion::arrow::compute::kernels::cast_utils::IntervalUnit as Unit;
use datafusion::arrow::datatypes::{
    DECIMAL128_MAX_PRECISION, DataType, IntervalMonthDayNano, IntervalMonthDayNanoType, IntervalUnit, TimeUnit,
};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::functions::utils::make_scalar_function;
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ExprSchemable, LogicalPlan, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility, cast, lit,
};
use datafusion::optimizer::AnalyzerRule;
use model::Timestamp;

use super::compared;
use crate::expressions::all_changed_by_type;

/// Gives a session the function; the rule comes with [`LongSpans`].
pub(crate) fn register(session: &mut SessionState) {
    session.register_udf(Arc::new(ScalarUDF::new_from_impl(Length::new()))).expect("a session takes functions");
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
            seconds(part, schema).transform_data(|part| Ok(by_length(part, schema)))?.transform_data(|part| Ok(in_hours(part, schema)))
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
        let whole = cast(std::mem::take(interval), DataType::Interval(IntervalUnit::MonthDayNano));
        *interval = Expr::ScalarFunction(ScalarFunction::new_udf(length.clone(), vec![whole]));
    }
    Transformed::yes(part)
}

/// Where a span or an interval that is written out is chosen, gives that interval the form of a span.
fn in_hours(mut part: Expr, schema: &DFSchema) -> Transformed<Expr> {
    // A month that is only passed on stays one: it may be added to a time.
    let (choices, with_months): (Vec<&mut Expr>, bool) = match &mut part {
        Expr::ScalarFunction(ScalarFunction { func, args }) if ["least", "greatest"].contains(&func.name()) => {
            (args.iter_mut().collect(), true)
        }
        Expr::ScalarFunction(ScalarFunction { func, args }) if ["coalesce", "nvl"].contains(&func.name()) => {
            (args.iter_mut().collect(), false)
        }
        Expr::Case(case) => {
            (case.when_then_expr.iter_mut().map(|(_, then)| then).chain(&mut case.else_expr).map(AsMut::as_mut).collect(), false)
        }
        _ => return Transformed::no(part),
    };
    let is_written = |choice: &Expr| matches!(choice.as_literal(), Some(ScalarValue::IntervalMonthDayNano(_)));
    let was_a_span =
        |within: &Expr| Ok(matches!(within, Expr::Cast(cast) if matches!(cast.expr.get_type(schema), Ok(DataType::Duration(_)))));
    if !choices.iter().any(|choice| is_written(choice)) || !choices.iter().any(|choice| choice.exists(was_a_span).unwrap_or(false)) {
        return Transformed::no(part);
    }
    for choice in choices {
        if let Expr::Literal(ScalarValue::IntervalMonthDayNano(Some(interval)), _) = choice
            && (with_months || interval.months == 0)
            && let Ok(nanoseconds) = length(*interval).try_into()
        {
            *interval = IntervalMonthDayNano::new(0, 0, nanoseconds);
        }
    }
    Transformed::yes(part)
}

/// In nanoseconds.
fn length(interval: IntervalMonthDayNano) -> i128 {
    let days = 30 * i128::from(interval.months) + i128::from(interval.days);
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
