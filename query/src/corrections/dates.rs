//! `time::date + INTERVAL '9 hours'` is nine o'clock of that day.
//!
//! To DataFusion a date and an interval make a date, and what is less than a day is dropped (arrow-arith 59, `date_op`). Here they make a time, as in
//! PostgreSQL. With whole days or months that are written out it stays a date, which may lie beyond all times.

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{Expr, ExprSchemable, cast};
use datafusion::sql::sqlparser::ast::BinaryOperator;

/// Comes when the text becomes a plan: all steps are then made for the type that results.
#[derive(Debug)]
pub(crate) struct DatesWithHours;

impl ExprPlanner for DatesWithHours {
    fn plan_binary_op(&self, mut sum: RawBinaryExpr, given: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        if !matches!(sum.op, BinaryOperator::Plus | BinaryOperator::Minus) {
            return Ok(PlannerResult::Original(sum));
        }
        let is_date = |side: &Expr| matches!(side.get_type(given), Ok(DataType::Date32 | DataType::Date64));
        let may_have_hours = |side: &Expr| match side.as_literal() {
            Some(ScalarValue::IntervalMonthDayNano(Some(written))) => written.nanoseconds != 0,
            _ => matches!(side.get_type(given), Ok(DataType::Interval(_) | DataType::Duration(_))),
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
