//! Compares intervals by length, and extracts seconds from long durations.
//!
//! DataFusion 55.2 compares intervals by months, then days, then nanoseconds, which breaks
//! predicates such as `now() - max(time) > INTERVAL '1 day'`:
//!
//! ```sql
//! -- https://github.com/apache/datafusion/issues/8468
//! SELECT INTERVAL '48 hours' > INTERVAL '1 day'
//! -- correct: true
//! -- stock: false
//! ```
//!
//! Here comparisons, `least` and `greatest` use the total length, with 30 days per month and 24
//! hours per day as in PostgreSQL.
//!
//! For `extract(epoch FROM a - b)`, DataFusion's `date_part` counts seconds in 32 bits and returns
//! NULL beyond 68 years, which one stray point in 1970 is enough to cause. Here the result is exact.
//!
//! A further case:
//!
//! ```sql
//! -- A duration of more than 68 years.
//! SELECT extract(epoch FROM to_timestamp(3000000000) - to_timestamp(0))
//! -- correct: 3000000000.0
//! -- stock: NULL
//! ```

use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, Decimal128Array, IntervalMonthDayNanoArray,
};
use datafusion::arrow::datatypes::{
    DECIMAL128_MAX_PRECISION, DataType, DurationNanosecondType, IntervalMonthDayNano,
    IntervalMonthDayNanoType, IntervalUnit, TimeUnit,
};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::functions::utils::make_scalar_function;
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ExprSchemable, LogicalPlan, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl,
    Signature, Volatility, cast, lit,
};
use datafusion::optimizer::AnalyzerRule;
use model::time::DAY;

use crate::expr_util::rewrite_all_exprs_with_schema;
use crate::workarounds::comparison_operands;

pub(crate) const INTERVAL: DataType = DataType::Interval(IntervalUnit::MonthDayNano);
const DURATION: DataType = DataType::Duration(TimeUnit::Nanosecond);
/// Length of a month wherever a fixed length is needed.
pub(super) const DAYS_PER_MONTH: i32 = 30;

/// Registers the functions that [`IntervalsByLength`] inserts.
pub(crate) fn register(session: &mut SessionState) {
    for function in [
        Arc::new(ScalarUDF::new_from_impl(IntervalLengthUdf::new())),
        IntervalExtremeUdf::function(false),
        IntervalExtremeUdf::function(true),
    ] {
        session
            .register_udf(function)
            .expect("registering a function cannot fail");
    }
}

/// Analyzer rule that rewrites interval comparisons and `date_part` of durations. Runs after type
/// coercion.
#[derive(Debug)]
pub struct IntervalsByLength;

impl AnalyzerRule for IntervalsByLength {
    fn name(&self) -> &str {
        "intervals_by_length"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs_with_schema(plan, |expr, schema| {
            rewrite_date_part(expr, schema)
                .transform_data(|expr| Ok(compare_by_length(expr, schema)))?
                .transform_data(|expr| Ok(rewrite_least_greatest(expr, schema)))
        })
    }
}

/// Rewrites a comparison of intervals to compare their lengths.
fn compare_by_length(mut expr: Expr, schema: &DFSchema) -> Transformed<Expr> {
    let operands = comparison_operands(&mut expr);
    if operands.is_empty()
        || !operands
            .iter()
            .all(|e| matches!(e.get_type(schema), Ok(DataType::Interval(_))))
    {
        return Transformed::no(expr);
    }
    for interval in operands {
        *interval = match std::mem::take(interval) {
            // Casting the difference of two times takes longer than the rest of the comparison.
            Expr::Cast(coerced)
                if *coerced.field.data_type() == INTERVAL
                    && matches!(coerced.expr.get_type(schema), Ok(DURATION)) =>
            {
                ScalarUDF::new_from_impl(IntervalLengthUdf::new()).call(vec![*coerced.expr])
            }
            other => length_of(other),
        };
    }
    Transformed::yes(expr)
}

/// Returns an expression for the length of an interval, by which it is compared.
pub(crate) fn length_of(interval: Expr) -> Expr {
    ScalarUDF::new_from_impl(IntervalLengthUdf::new()).call(vec![cast(interval, INTERVAL)])
}

/// Rewrites `least` and `greatest` of intervals to compare their lengths.
fn rewrite_least_greatest(mut expr: Expr, schema: &DFSchema) -> Transformed<Expr> {
    let Expr::ScalarFunction(ScalarFunction { func, args }) = &mut expr else {
        return Transformed::no(expr);
    };
    let is_interval = |choice: &Expr| matches!(choice.get_type(schema), Ok(INTERVAL));
    if !["least", "greatest"].contains(&func.name()) || !args.iter().all(is_interval) {
        return Transformed::no(expr);
    }
    *func = IntervalExtremeUdf::function(func.name() == "greatest");
    Transformed::yes(expr)
}

/// Returns the shortest or longest non-NULL interval argument, unchanged.
#[derive(Debug, PartialEq, Eq, Hash)]
struct IntervalExtremeUdf {
    signature: Signature,
    is_longest: bool,
}

impl IntervalExtremeUdf {
    fn function(is_longest: bool) -> Arc<ScalarUDF> {
        Arc::new(ScalarUDF::new_from_impl(IntervalExtremeUdf {
            signature: Signature::variadic(vec![INTERVAL], Volatility::Immutable),
            is_longest,
        }))
    }
}

impl ScalarUDFImpl for IntervalExtremeUdf {
    fn name(&self) -> &str {
        if self.is_longest {
            "alluvium.longest"
        } else {
            "alluvium.shortest"
        }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _arg_types: &[DataType]) -> Result<DataType> {
        Ok(INTERVAL)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let sign = if self.is_longest { -1 } else { 1 };
        let select = |choices: &[ArrayRef]| -> Result<ArrayRef> {
            let choices: Vec<&IntervalMonthDayNanoArray> =
                choices.iter().map(|choice| choice.as_primitive()).collect();
            let select_row = |row| {
                choices
                    .iter()
                    .filter(|c| c.is_valid(row))
                    .map(|c| c.value(row))
                    .min_by_key(|interval| sign * interval_length(*interval))
            };
            Ok(Arc::new(
                (0..choices[0].len())
                    .map(select_row)
                    .collect::<IntervalMonthDayNanoArray>(),
            ))
        };
        make_scalar_function(select, vec![])(&args.args)
    }
}

/// Returns the length of an interval in nanoseconds.
pub(crate) fn interval_length(interval: IntervalMonthDayNano) -> i128 {
    let days = i128::from(DAYS_PER_MONTH) * i128::from(interval.months) + i128::from(interval.days);
    days * i128::from(DAY) + i128::from(interval.nanoseconds)
}

/// Scalar function that returns the length of an interval or a duration in nanoseconds.
#[derive(Debug, PartialEq, Eq, Hash)]
struct IntervalLengthUdf {
    signature: Signature,
}

impl IntervalLengthUdf {
    fn new() -> IntervalLengthUdf {
        IntervalLengthUdf {
            signature: Signature::any(1, Volatility::Immutable),
        }
    }
}

impl ScalarUDFImpl for IntervalLengthUdf {
    fn name(&self) -> &str {
        "alluvium.length"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _arg_types: &[DataType]) -> Result<DataType> {
        Ok(DataType::Decimal128(DECIMAL128_MAX_PRECISION, 0))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let lengths = |intervals: &[ArrayRef]| -> Result<ArrayRef> {
            let lengths: Decimal128Array =
                match intervals[0].as_primitive_opt::<DurationNanosecondType>() {
                    Some(durations) => durations.unary(i128::from),
                    None => intervals[0]
                        .as_primitive::<IntervalMonthDayNanoType>()
                        .unary(interval_length),
                };
            Ok(Arc::new(
                lengths.with_precision_and_scale(DECIMAL128_MAX_PRECISION, 0)?,
            ))
        };
        make_scalar_function(lengths, vec![])(&args.args)
    }
}

/// Rewrites the extraction of the epoch from a duration to use 64 bits.
fn rewrite_date_part(expr: Expr, schema: &DFSchema) -> Transformed<Expr> {
    let Expr::ScalarFunction(ScalarFunction { func, args }) = &expr else {
        return Transformed::no(expr);
    };
    let ("date_part", [field, duration]) = (func.name(), &args[..]) else {
        return Transformed::no(expr);
    };
    let (Some(field), Ok(DataType::Duration(unit))) = (
        field.as_literal().and_then(|field| field.try_as_str()?),
        duration.get_type(schema),
    ) else {
        return Transformed::no(expr);
    };

    if !field.eq_ignore_ascii_case("epoch") {
        return Transformed::no(expr);
    }
    let units_per_second = match unit {
        TimeUnit::Second => 1.0,
        TimeUnit::Millisecond => 1e3,
        TimeUnit::Microsecond => 1e6,
        TimeUnit::Nanosecond => 1e9,
    };
    Transformed::yes(
        cast(cast(duration.clone(), DataType::Int64), DataType::Float64) / lit(units_per_second),
    )
}
