//! Makes a date plus a sub-day interval a timestamp, as in PostgreSQL.
//!
//! In DataFusion 55.2 the result is a date, and any part smaller than a day is dropped (arrow-arith
//! 59, `date_op`):
//!
//! ```sql
//! -- https://github.com/apache/datafusion/issues/19527
//! SELECT DATE '2024-03-01' + INTERVAL '9 hours'
//! -- correct: 2024-03-01T09:00:00
//! -- stock: 2024-03-01
//! ```
//!
//! With a literal interval of whole days or months the result stays a date, which may be outside
//! the timestamp range.

use datafusion::arrow::compute::kernels::cast_utils::parse_interval_month_day_nano;
use datafusion::arrow::datatypes::{DataType, IntervalMonthDayNano};
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{Expr, ExprSchemable, cast};
use datafusion::sql::sqlparser::ast::BinaryOperator;
use model::time::DAY;

/// Expression planner that casts the date operand to a timestamp. It runs during SQL planning, so
/// that all plan nodes are built with the resulting type.
#[derive(Debug)]
pub struct DateArithmeticPlanner {
    /// The type of a date with a time of day.
    pub timestamp: DataType,
}

impl ExprPlanner for DateArithmeticPlanner {
    fn plan_binary_op(
        &self,
        mut binary: RawBinaryExpr,
        schema: &DFSchema,
    ) -> Result<PlannerResult<RawBinaryExpr>> {
        if !matches!(binary.op, BinaryOperator::Plus | BinaryOperator::Minus) {
            return Ok(PlannerResult::Original(binary));
        }

        let is_date = |side: &Expr| {
            matches!(
                side.get_type(schema),
                Ok(DataType::Date32 | DataType::Date64)
            )
        };
        let may_have_time_part = |side: &Expr| match interval_literal(side) {
            Some(interval) => interval.nanoseconds % DAY != 0,
            None => matches!(
                side.get_type(schema),
                Ok(DataType::Interval(_) | DataType::Duration(_))
            ),
        };

        // Check the right operand first: in a long sum it is the short one.
        let date = if may_have_time_part(&binary.right) && is_date(&binary.left) {
            Some(&mut binary.left)
        } else {
            (is_date(&binary.right) && may_have_time_part(&binary.left))
                .then_some(&mut binary.right)
        };
        if let Some(date) = date {
            *date = cast(std::mem::take(date), self.timestamp.clone());
        }
        Ok(PlannerResult::Original(binary))
    }
}

/// Returns the value of a literal such as `INTERVAL '1 day'` or `'1 day'::interval`, ignoring
/// negation.
fn interval_literal(interval: &Expr) -> Option<IntervalMonthDayNano> {
    match interval {
        Expr::Literal(ScalarValue::IntervalMonthDayNano(interval), _) => *interval,
        Expr::Negative(interval) => interval_literal(interval),
        Expr::Cast(cast) if matches!(cast.field.data_type(), DataType::Interval(_)) => {
            parse_interval_month_day_nano(cast.expr.as_literal()?.try_as_str()??).ok()
        }
        _ => None,
    }
}
