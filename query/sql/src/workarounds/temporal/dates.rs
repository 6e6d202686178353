//! Makes a date plus an interval or a time of day a timestamp, as in PostgreSQL.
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
//! the timestamp range. That is not possible in a PostgreSQL session, where `AT TIME ZONE` converts
//! a date and a `TIMESTAMP` in opposite directions.

use std::mem::take;

use datafusion::arrow::compute::kernels::cast_utils::parse_interval_month_day_nano;
use datafusion::arrow::datatypes::{DataType, IntervalMonthDayNano, TimeUnit};
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{Expr, ExprSchemable, cast};
use datafusion::sql::sqlparser::ast::BinaryOperator;
use model::time::DAY;

use crate::session_zone::is_wall_clock;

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

        // Check the right operand first: in a long sum it is the short one.
        match binary.right.get_type(schema) {
            Ok(DataType::Date32 | DataType::Date64 | DataType::Timestamp(..)) => {
                if binary.op == BinaryOperator::Plus {
                    self.prepare_sum(&mut binary.right, &mut binary.left, schema);
                }
            }
            _ => self.prepare_sum(&mut binary.left, &mut binary.right, schema),
        }
        Ok(PlannerResult::Original(binary))
    }
}

impl DateArithmeticPlanner {
    /// Makes `start` a timestamp, if it is a date and `step` is an interval or a time of day.
    fn prepare_sum(&self, start: &mut Expr, step: &mut Expr, schema: &DFSchema) {
        use DataType::{Date32, Date64, Duration, Int64, Interval, Time32, Time64, Timestamp};

        let is_whole_days = interval_literal(step).is_some_and(|days| days.nanoseconds % DAY == 0);
        let is_time_of_day = match step.get_type(schema) {
            Ok(Time32(_) | Time64(_)) => true,
            Ok(Interval(_) | Duration(_)) if !is_whole_days || is_wall_clock(&self.timestamp) => {
                false
            }
            _ => return,
        };
        match start.get_type(schema) {
            Ok(Date32 | Date64) => *start = cast(take(start), self.timestamp.clone()),
            Ok(Timestamp(..)) => {}
            _ => return,
        }
        if is_time_of_day {
            let unit = TimeUnit::Nanosecond;
            *step = [Time64(unit), Int64, Duration(unit)]
                .into_iter()
                .fold(take(step), cast);
        }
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
