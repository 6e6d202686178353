//! `time::date + INTERVAL '9 hours'` is nine o'clock of that day.
//!
//! To DataFusion a date and an interval make a date, and what is less than a day is dropped (arrow-arith 59, `date_op`). Here they make a time, as in
//! PostgreSQL. With whole days or months that are written out it stays a date, which may lie beyond all times.

use datafusion::arrow::compute::kernels::cast_utils::parse_interval_month_day_nano;
use datafusion::arrow::datatypes::{DataType, IntervalMonthDayNano, TimeUnit};
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{Expr, ExprSchemable, cast};
use datafusion::sql::sqlparser::ast::BinaryOperator;
use model::Timestamp;

/// Comes when the text becomes a plan: all steps are then made for the type that results.
#[derive(Debug)]
pub(crate) struct DatesWithHours;

impl ExprPlanner for DatesWithHours {
    fn plan_binary_op(&self, mut sum: RawBinaryExpr, given: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        if !matches!(sum.op, BinaryOperator::Plus | BinaryOperator::Minus) {
            return Ok(PlannerResult::Original(sum));
        }
        let is_date = |side: &Expr| matches!(side.get_type(given), Ok(DataType::Date32 | DataType::Date64));
        let may_have_hours = |side: &Expr| match written(side) {
            Some(interval) => interval.nanoseconds % Timestamp::DAY != 0,
            None => matches!(side.get_type(given), Ok(DataType::Interval(_) | DataType::Duration(_))),
        };
        // The right side first: of a long sum it is the short one.
        let date = if may_have_hours(&sum.right) && is_date(&sum.left) {
            Some(&mut sum.left)
        } else {
            (is_date(&sum.right) && may_have_hours(&sum.left)).then_some(&mut sum.right)
        };
        if let Some(date) = date {
            *date = cast(std::mem::take(date), DataType::Timestamp(TimeUnit::Nanosecond, None));
        }
        Ok(PlannerResult::Original(sum))
    }
}

/// The interval of `INTERVAL '1 day'` or `'1 day'::interval`, whatever its sign.
fn written(interval: &Expr) -> Option<IntervalMonthDayNano> {
    match interval {
        Expr::Literal(ScalarValue::IntervalMonthDayNano(interval), _) => *interval,
        Expr::Negative(interval) => written(interval),
        Expr::Cast(cast) if matches!(cast.field.data_type(), DataType::Interval(_)) => {
            parse_interval_month_day_nano(cast.expr.as_literal()?.try_as_str()??).ok()
        }
        _ => None,
    }
}
