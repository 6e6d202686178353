//! Multiplication and division of intervals and durations by numbers, as in
//! `start + n * INTERVAL '1 hour'` or `(max(time) - min(time)) / 2`.
//!
//! DataFusion 55.2 does not support these operations:
//!
//! ```sql
//! -- https://github.com/apache/datafusion/issues/13850
//! SELECT 2 * INTERVAL '1 hour'
//! -- correct: 2 hours
//! -- stock: error: Invalid interval arithmetic operation
//! ```
//!
//! As in PostgreSQL (`interval_mul`), fractional months carry into days at 30 days per month, and
//! fractional days carry into hours. With an integer operand the result is exact to the nanosecond.
//! Overflow is an error.

use std::any::Any;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, ArrowPrimitiveType, AsArray, PrimitiveArray};
use datafusion::arrow::compute::try_binary;
use datafusion::arrow::datatypes::{
    DataType, DurationNanosecondType, Float64Type, Int64Type, IntervalMonthDayNano,
    IntervalMonthDayNanoType, TimeUnit,
};
use datafusion::arrow::error::ArrowError;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{DFSchema, Result, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::functions::utils::make_scalar_function;
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{
    BinaryExpr, ColumnarValue, Expr, ExprSchemable, Operator, ScalarFunctionArgs, ScalarUDF,
    ScalarUDFImpl, Signature, Volatility,
};
use datafusion::sql::sqlparser::ast::BinaryOperator;
use model::time::DAY;

use super::interval_comparison::{DAYS_PER_MONTH, INTERVAL};
use crate::walk::WalkTree;

/// Maximum number of nested products. The planner repeatedly derives the types of all nested calls,
/// so hundreds of them take minutes.
const MAX_NESTED_PRODUCTS: usize = 16;

/// Registers the functions that [`IntervalArithmeticPlanner`] inserts.
pub(crate) fn register(session: &mut SessionState) {
    for is_division in [false, true] {
        session
            .register_udf(Arc::new(IntervalProductUdf::function(is_division)))
            .expect("registering a function cannot fail");
    }
}

/// Expression planner for interval products. It runs during SQL planning, before DataFusion would
/// reject the operator.
#[derive(Debug)]
pub struct IntervalArithmeticPlanner;

impl ExprPlanner for IntervalArithmeticPlanner {
    fn plan_binary_op(
        &self,
        product: RawBinaryExpr,
        schema: &DFSchema,
    ) -> Result<PlannerResult<RawBinaryExpr>> {
        let is_division = match product.op {
            BinaryOperator::Multiply => false,
            BinaryOperator::Divide => true,
            _ => return Ok(PlannerResult::Original(product)),
        };

        // A product that is still an operator must be numeric. Checking this first avoids walking a
        // long chain once per factor.
        let is_interval = |side: &Expr| {
            !matches!(
                side,
                Expr::BinaryExpr(BinaryExpr {
                    op: Operator::Multiply | Operator::Divide,
                    ..
                })
            ) && side.get_type(schema).is_ok_and(|data_type| {
                matches!(data_type, DataType::Interval(_) | DataType::Duration(_))
            })
        };
        let operands = match (is_interval(&product.left), is_interval(&product.right)) {
            (false, false) => return Ok(PlannerResult::Original(product)),
            (true, false) => vec![product.left, product.right],
            (false, true) if !is_division => vec![product.right, product.left],
            _ => {
                return plan_err!(
                    "an interval can only be multiplied or divided by a number; use \
                     extract(epoch FROM …) to convert it to seconds"
                );
            }
        };

        if count_products(&operands[0])? > MAX_NESTED_PRODUCTS {
            return plan_err!(
                "too many nested multiplications or divisions of an interval; group the numbers \
                 in parentheses"
            );
        }
        Ok(PlannerResult::Planned(
            IntervalProductUdf::function(is_division).call(operands),
        ))
    }
}

fn count_products(interval: &Expr) -> Result<usize> {
    let mut count = 0;
    interval.apply_dyn(|expr| {
        count +=
            usize::from(matches!(expr, Expr::ScalarFunction(call) if (call.func.inner().as_ref() as &dyn Any).is::<IntervalProductUdf>()));
        Ok(TreeNodeRecursion::Continue)
    })?;
    Ok(count)
}

/// Multiplies or divides an interval or duration by a number.
#[derive(Debug, PartialEq, Eq, Hash)]
struct IntervalProductUdf {
    signature: Signature,
    is_division: bool,
}

impl IntervalProductUdf {
    fn function(is_division: bool) -> ScalarUDF {
        ScalarUDF::new_from_impl(IntervalProductUdf {
            signature: Signature::user_defined(Volatility::Immutable),
            is_division,
        })
    }

    /// Computes the product for each row. `by_integer` and `by_float` return `None` on overflow.
    fn evaluate<T: ArrowPrimitiveType>(
        &self,
        [intervals, numbers]: [&ArrayRef; 2],
        by_integer: impl Fn(T::Native, i128, i128) -> Option<T::Native>,
        by_float: impl Fn(T::Native, f64, f64) -> Option<T::Native>,
    ) -> Result<ArrayRef> {
        let intervals = intervals.as_primitive::<T>();
        let to_error = |number: f64| {
            if self.is_division && number == 0.0 {
                ArrowError::DivideByZero
            } else {
                ArrowError::ComputeError(format!(
                    "interval overflow: an interval {} {number:?} is out of range; convert it to \
                 seconds with extract(epoch FROM …)",
                    if self.is_division {
                        "divided by"
                    } else {
                        "multiplied by"
                    }
                ))
            }
        };

        let products: PrimitiveArray<T> = match numbers.as_primitive_opt::<Int64Type>() {
            Some(integers) => try_binary(intervals, integers, |interval, number| {
                let (factor, divisor) = if self.is_division {
                    (1, number.into())
                } else {
                    (number.into(), 1)
                };
                by_integer(interval, factor, divisor).ok_or_else(|| to_error(number as f64))
            }),
            None => try_binary(
                intervals,
                numbers.as_primitive::<Float64Type>(),
                |interval, number| {
                    let (factor, divisor) = if self.is_division {
                        (1.0, number)
                    } else {
                        (number, 1.0)
                    };
                    by_float(interval, factor, divisor).ok_or_else(|| to_error(number))
                },
            ),
        }?;
        Ok(Arc::new(products))
    }
}

impl ScalarUDFImpl for IntervalProductUdf {
    fn name(&self) -> &str {
        if self.is_division {
            "interval_div"
        } else {
            "interval_mul"
        }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, arg_types: &[DataType]) -> Result<Vec<DataType>> {
        let (interval, number) = match arg_types {
            [DataType::Interval(_), number] => (INTERVAL, number),
            [DataType::Duration(_), number] => (DataType::Duration(TimeUnit::Nanosecond), number),
            _ => return plan_err!("{} requires an interval and a number", self.name()),
        };
        match number {
            _ if number.is_integer() || number.is_null() => Ok(vec![interval, DataType::Int64]),
            _ if number.is_numeric() => Ok(vec![interval, DataType::Float64]),
            _ => {
                plan_err!("an interval can only be multiplied or divided by a number, got {number}")
            }
        }
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        Ok(arg_types[0].clone())
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let products = |arrays: &[ArrayRef]| match arrays[0].data_type() {
            &INTERVAL => self.evaluate::<IntervalMonthDayNanoType>(
                [&arrays[0], &arrays[1]],
                interval_by_integer,
                interval_by_float,
            ),
            _ => self.evaluate::<DurationNanosecondType>(
                [&arrays[0], &arrays[1]],
                |interval, factor, divisor| {
                    (i128::from(interval) * factor)
                        .checked_div(divisor)?
                        .try_into()
                        .ok()
                },
                |interval, factor, divisor| {
                    round_nanoseconds(interval as f64 * factor / divisor)?
                        .try_into()
                        .ok()
                },
            ),
        };
        make_scalar_function(products, vec![])(&args.args)
    }
}

/// Computes `interval * factor / divisor`, where one of the two numbers is 1 and the other fits in
/// 64 bits.
fn interval_by_integer(
    interval: IntervalMonthDayNano,
    factor: i128,
    divisor: i128,
) -> Option<IntervalMonthDayNano> {
    let months = i128::from(interval.months) * factor;
    let days = i128::from(interval.days) * factor
        + months.checked_rem(divisor)? * i128::from(DAYS_PER_MONTH);
    let nanos = i128::from(interval.nanoseconds) * factor + days % divisor * i128::from(DAY);
    checked_interval(months / divisor, days / divisor, nanos / divisor)
}

fn interval_by_float(
    interval: IntervalMonthDayNano,
    factor: f64,
    divisor: f64,
) -> Option<IntervalMonthDayNano> {
    let [months, days, nanos] = [
        interval.months.into(),
        interval.days.into(),
        interval.nanoseconds as f64,
    ]
    .map(|component| component * factor / divisor);
    let nanos = round_nanoseconds(nanos)?;
    // Round the fractional day to microseconds, so that a tenth of a month is exactly three days.
    let carry = (months.fract() * f64::from(DAYS_PER_MONTH) + days.fract()) * DAY as f64;
    let carry = round_nanoseconds((carry / 1e3).round())? * 1_000;
    let day = i128::from(DAY);
    checked_interval(
        months as i128,
        (days as i128).checked_add(carry / day)?,
        nanos + carry % day,
    )
}

/// Rounds a float to whole nanoseconds, or to whole microseconds if it is too large for nanosecond
/// precision. Returns `None` for NaN and for values beyond 64 bits.
fn round_nanoseconds(float: f64) -> Option<i128> {
    const MAX_EXACT: f64 = (1u64 << f64::MANTISSA_DIGITS) as f64;
    match float.abs() {
        ..MAX_EXACT => Some(float.round() as i128),
        magnitude if magnitude <= i64::MAX as f64 => Some((float / 1e3).round() as i128 * 1_000),
        _ => None,
    }
}

fn checked_interval(months: i128, days: i128, nanoseconds: i128) -> Option<IntervalMonthDayNano> {
    Some(IntervalMonthDayNano::new(
        months.try_into().ok()?,
        days.try_into().ok()?,
        nanoseconds.try_into().ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::workarounds::temporal::interval_comparison::interval_length;

    fn any_interval() -> impl Strategy<Value = IntervalMonthDayNano> {
        let component = || prop_oneof![-400..400, any::<i32>()];
        (
            component(),
            component(),
            prop_oneof![-DAY..DAY, any::<i64>()],
        )
            .prop_map(|(m, d, n)| IntervalMonthDayNano::new(m, d, n))
    }

    proptest! {
        #[test]
        fn integer_product_scales_the_length(interval in any_interval(), number in prop_oneof![-50..50i64, any::<i64>()]) {
            let number = i128::from(number);
            if let Some(product) = interval_by_integer(interval, number, 1) {
                prop_assert_eq!(interval_length(product), interval_length(interval) * number);
            }
            if let Some(quotient) = interval_by_integer(interval, 1, number) {
                prop_assert!((interval_length(quotient) * number - interval_length(interval)).abs() < number.abs());
            }
        }

        #[test]
        fn float_product_scales_the_length(interval in any_interval(), number in prop_oneof![-50.0..50.0, proptest::num::f64::ANY]) {
            for (factor, divisor) in [(number, 1.0), (1.0, number)] {
                if let Some(product) = interval_by_float(interval, factor, divisor) {
                    let IntervalMonthDayNano { months, days, nanoseconds } = interval;
                    let parts = IntervalMonthDayNano::new(months.saturating_abs(), days.saturating_abs(), nanoseconds.saturating_abs());
                    let tolerance = 2e3 + 1e-14 * (interval_length(parts) as f64 * factor / divisor).abs();
                    prop_assert!((interval_length(product) as f64 - interval_length(interval) as f64 * factor / divisor).abs() <= tolerance);
                }
            }
        }
    }
}
