//! `start + n * INTERVAL '1 hour'`, `(max(time) - min(time)) / 2`: an interval or a span of time, times a number or divided by one.
//!
//! DataFusion refuses these. As in PostgreSQL (`interval_mul`), what is left of a month becomes days, 30 for a whole one, and what is left of a day
//! becomes hours. With an integer the result is exact to the nanosecond. What does not fit is an error.

use std::any::Any;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, ArrowPrimitiveType, AsArray, PrimitiveArray};
use datafusion::arrow::compute::try_binary;
use datafusion::arrow::datatypes::{
    DataType, DurationNanosecondType, Float64Type, Int64Type, IntervalMonthDayNano, IntervalMonthDayNanoType, TimeUnit,
};
use datafusion::arrow::error::ArrowError;
use datafusion::common::tree_node::{TreeNode, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::functions::utils::make_scalar_function;
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{
    BinaryExpr, ColumnarValue, Expr, ExprSchemable, Operator, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use datafusion::sql::sqlparser::ast::BinaryOperator;
use model::Timestamp;

use super::spans::{DAYS_A_MONTH, INTERVAL};

/// Products in the span of another. The planner asks each call for the types of all within it, again and again: hundreds take minutes.
const MAX_WITHIN: usize = 16;

/// Gives a session the functions; [`SpanProducts`] calls them.
pub(crate) fn register(session: &mut SessionState) {
    for divides in [false, true] {
        session.register_udf(Arc::new(Product::function(divides))).expect("a session takes functions");
    }
}

/// Comes when the text becomes a plan, which is where DataFusion would refuse.
#[derive(Debug)]
pub(crate) struct SpanProducts;

impl ExprPlanner for SpanProducts {
    fn plan_binary_op(&self, product: RawBinaryExpr, given: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        let divides = match product.op {
            BinaryOperator::Multiply => false,
            BinaryOperator::Divide => true,
            _ => return Ok(PlannerResult::Original(product)),
        };
        // A product that is still an operator is one of numbers: a long chain is not gone through for each of its factors.
        let is_a_span = |side: &Expr| {
            !matches!(side, Expr::BinaryExpr(BinaryExpr { op: Operator::Multiply | Operator::Divide, .. }))
                && side.get_type(given).is_ok_and(|kind| matches!(kind, DataType::Interval(_) | DataType::Duration(_)))
        };
        let span_and_number = match (is_a_span(&product.left), is_a_span(&product.right)) {
            (false, false) => return Ok(PlannerResult::Original(product)),
            (true, false) => vec![product.left, product.right],
            (false, true) if !divides => vec![product.right, product.left],
            _ => return plan_err!("a span of time is multiplied or divided by a number: extract(epoch FROM …) gives its seconds"),
        };
        if products_in(&span_and_number[0])? > MAX_WITHIN {
            return plan_err!("a span of time is multiplied or divided too often: put the numbers in parentheses");
        }
        Ok(PlannerResult::Planned(Product::function(divides).call(span_and_number)))
    }
}

fn products_in(span: &Expr) -> Result<usize> {
    let mut count = 0;
    span.apply(|part| {
        count += usize::from(matches!(part, Expr::ScalarFunction(call) if (call.func.inner().as_ref() as &dyn Any).is::<Product>()));
        Ok(TreeNodeRecursion::Continue)
    })?;
    Ok(count)
}

/// Of a span and a number.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Product {
    signature: Signature,
    divides: bool,
}

impl Product {
    fn function(divides: bool) -> ScalarUDF {
        ScalarUDF::new_from_impl(Product { signature: Signature::user_defined(Volatility::Immutable), divides })
    }

    /// Of each row; `by_integer` and `by_float` give `None` where it does not fit.
    fn of_rows<T: ArrowPrimitiveType>(
        &self,
        [spans, numbers]: [&ArrayRef; 2],
        by_integer: impl Fn(T::Native, i128, i128) -> Option<T::Native>,
        by_float: impl Fn(T::Native, f64, f64) -> Option<T::Native>,
    ) -> Result<ArrayRef> {
        let spans = spans.as_primitive::<T>();
        let failed = |number: f64| match self.divides && number == 0.0 {
            true => ArrowError::DivideByZero,
            false => ArrowError::ComputeError(format!(
                "a span of time {} {number:?} does not fit: calculate with its seconds, extract(epoch FROM …)",
                if self.divides { "divided by" } else { "times" }
            )),
        };
        let products: PrimitiveArray<T> = match numbers.as_primitive_opt::<Int64Type>() {
            Some(integers) => try_binary(spans, integers, |span, number| {
                let (times, by) = if self.divides { (1, number.into()) } else { (number.into(), 1) };
                by_integer(span, times, by).ok_or_else(|| failed(number as f64))
            }),
            None => try_binary(spans, numbers.as_primitive::<Float64Type>(), |span, number| {
                let (times, by) = if self.divides { (1.0, number) } else { (number, 1.0) };
                by_float(span, times, by).ok_or_else(|| failed(number))
            }),
        }?;
        Ok(Arc::new(products))
    }
}

impl ScalarUDFImpl for Product {
    fn name(&self) -> &str {
        if self.divides { "span_divided" } else { "span_times" }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, given: &[DataType]) -> Result<Vec<DataType>> {
        let (span, number) = match given {
            [DataType::Interval(_), number] => (INTERVAL, number),
            [DataType::Duration(_), number] => (DataType::Duration(TimeUnit::Nanosecond), number),
            _ => return plan_err!("{} takes a span of time and a number", self.name()),
        };
        match number {
            _ if number.is_integer() || number.is_null() => Ok(vec![span, DataType::Int64]),
            _ if number.is_numeric() => Ok(vec![span, DataType::Float64]),
            _ => plan_err!("a span of time is multiplied or divided by a number, not by {number}"),
        }
    }

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        Ok(given[0].clone())
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let products = |both: &[ArrayRef]| match both[0].data_type() {
            &INTERVAL => self.of_rows::<IntervalMonthDayNanoType>([&both[0], &both[1]], interval_by_integer, interval_by_float),
            _ => self.of_rows::<DurationNanosecondType>(
                [&both[0], &both[1]],
                |span, times, by| (i128::from(span) * times).checked_div(by)?.try_into().ok(),
                |span, times, by| nanoseconds(span as f64 * times / by)?.try_into().ok(),
            ),
        };
        make_scalar_function(products, vec![])(&args.args)
    }
}

/// `interval * times / by`, where one of the two numbers is 1 and the other has 64 bits.
fn interval_by_integer(interval: IntervalMonthDayNano, times: i128, by: i128) -> Option<IntervalMonthDayNano> {
    let months = i128::from(interval.months) * times;
    let days = i128::from(interval.days) * times + months.checked_rem(by)? * i128::from(DAYS_A_MONTH);
    let rest = i128::from(interval.nanoseconds) * times + days % by * i128::from(Timestamp::DAY);
    fitting(months / by, days / by, rest / by)
}

fn interval_by_float(interval: IntervalMonthDayNano, times: f64, by: f64) -> Option<IntervalMonthDayNano> {
    let [months, days, rest] = [interval.months.into(), interval.days.into(), interval.nanoseconds as f64].map(|part| part * times / by);
    let rest = nanoseconds(rest)?;
    // A float tells a part of a day to the microsecond: a tenth of a month is three days, and nothing more.
    let left = (months.fract() * f64::from(DAYS_A_MONTH) + days.fract()) * Timestamp::DAY as f64;
    let (left, day) = (nanoseconds((left / 1e3).round())? * 1_000, i128::from(Timestamp::DAY));
    fitting(months as i128, (days as i128).checked_add(left / day)?, rest + left % day)
}

/// The whole nanoseconds that a float stands for: where it is too large to tell them, whole microseconds. `None` for NaN and beyond 64 bits.
fn nanoseconds(float: f64) -> Option<i128> {
    const TOLD: f64 = (1u64 << f64::MANTISSA_DIGITS) as f64;
    match float.abs() {
        ..TOLD => Some(float.round() as i128),
        long if long <= i64::MAX as f64 => Some((float / 1e3).round() as i128 * 1_000),
        _ => None,
    }
}

fn fitting(months: i128, days: i128, nanoseconds: i128) -> Option<IntervalMonthDayNano> {
    Some(IntervalMonthDayNano::new(months.try_into().ok()?, days.try_into().ok()?, nanoseconds.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::corrections::times::spans::length;

    fn any_interval() -> impl Strategy<Value = IntervalMonthDayNano> {
        let part = || prop_oneof![-400..400, any::<i32>()];
        (part(), part(), prop_oneof![-Timestamp::DAY..Timestamp::DAY, any::<i64>()])
            .prop_map(|(m, d, n)| IntervalMonthDayNano::new(m, d, n))
    }

    proptest! {
        #[test]
        fn a_product_is_so_many_times_as_long(interval in any_interval(), number in prop_oneof![-50..50i64, any::<i64>()]) {
            let number = i128::from(number);
            if let Some(product) = interval_by_integer(interval, number, 1) {
                prop_assert_eq!(length(product), length(interval) * number);
            }
            if let Some(part) = interval_by_integer(interval, 1, number) {
                prop_assert!((length(part) * number - length(interval)).abs() < number.abs());
            }
        }

        #[test]
        fn so_it_is_with_any_float(interval in any_interval(), number in prop_oneof![-50.0..50.0, proptest::num::f64::ANY]) {
            for (times, by) in [(number, 1.0), (1.0, number)] {
                if let Some(product) = interval_by_float(interval, times, by) {
                    let IntervalMonthDayNano { months, days, nanoseconds } = interval;
                    let parts = IntervalMonthDayNano::new(months.saturating_abs(), days.saturating_abs(), nanoseconds.saturating_abs());
                    let allowed = 2e3 + 1e-14 * (length(parts) as f64 * times / by).abs();
                    prop_assert!((length(product) as f64 - length(interval) as f64 * times / by).abs() <= allowed);
                }
            }
        }
    }
}
