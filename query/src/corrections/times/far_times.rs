//! Decides comparisons with instants that lie beyond all times: `time < '9999-12-31'` is true.
//!
//! Times are nanoseconds in 64 bits; the first is of 1677, the last of 2262. DataFusion casts a text beside a time to one, and
//! fails there. This comes before it does, and compares with the first or the last time instead.

use std::sync::Arc;

use chrono::Utc;
use datafusion::arrow::compute::kernels::cast_utils::string_to_datetime;
use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::expr::{Between, Cast, InList};
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, Operator, binary_expr, in_list, lit};
use datafusion::optimizer::AnalyzerRule;

use crate::expressions::all_changed;

/// The rule; for plans whose types are agreed on.
#[derive(Debug)]
pub(crate) struct FarTimes;

impl AnalyzerRule for FarTimes {
    fn name(&self) -> &str {
        "far_times"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        all_changed(plan, |part| decided(&part).map_or_else(|| Transformed::no(part), Transformed::yes))
    }
}

fn decided(part: &Expr) -> Option<Expr> {
    match part {
        Expr::BinaryExpr(BinaryExpr { left, op, right }) => {
            let (time, op, end) = match end(right) {
                Some(end) => (left, *op, end),
                None => (right, op.swap()?, end(left)?),
            };
            let is = match (end.instant, op) {
                // NULL is none of them either.
                (_, Operator::IsDistinctFrom) => return Some(lit(true)),
                (_, Operator::IsNotDistinctFrom) => return Some(lit(false)),
                (i64::MAX, Operator::Lt | Operator::LtEq) | (i64::MIN, Operator::Gt | Operator::GtEq) | (_, Operator::NotEq) => true,
                (_, Operator::Lt | Operator::LtEq | Operator::Gt | Operator::GtEq | Operator::Eq) => false,
                _ => return None,
            };
            Some(end.always(time, is))
        }
        Expr::Between(Between { expr, negated, low, high }) => match (end(low), end(high)) {
            (None, None) => None,
            (Some(end @ End { instant: i64::MAX, .. }), _) | (_, Some(end @ End { instant: i64::MIN, .. })) => {
                Some(end.always(expr, *negated))
            }
            (first, last) => {
                let bound = |end: Option<End>, given: &Expr| Box::new(end.map_or_else(|| given.clone(), |end| end.at(Some(end.instant))));
                Some(Expr::Between(Between::new(expr.clone(), *negated, bound(first, low), bound(last, high))))
            }
        },
        Expr::InList(InList { expr, list, negated }) => {
            let far = list.iter().find_map(end)?;
            let near: Vec<Expr> = list.iter().filter(|value| end(value).is_none()).cloned().collect();
            Some(if near.is_empty() { far.always(expr, *negated) } else { in_list(expr.as_ref().clone(), near, *negated) })
        }
        Expr::Case(case) if case.expr.is_some() && case.when_then_expr.iter().any(|(when, _)| end(when).is_some()) => {
            let mut case = case.clone();
            for (when, _) in &mut case.when_then_expr {
                if let Some(end) = end(when) {
                    // Nothing equals NULL.
                    **when = end.at(None);
                }
            }
            Some(Expr::Case(case))
        }
        _ => None,
    }
}

/// The first or the last time, in the place of one that lies before or after all of them.
struct End {
    instant: i64,
    /// Of the times that it is compared with.
    zone: Option<Arc<str>>,
}

impl End {
    fn at(&self, instant: Option<i64>) -> Expr {
        lit(ScalarValue::TimestampNanosecond(instant, self.zone.clone()))
    }

    /// True of every time or of none; NULL of NULL.
    fn always(&self, time: &Expr, is: bool) -> Expr {
        binary_expr(time.clone(), if is { Operator::LtEq } else { Operator::Gt }, self.at(Some(i64::MAX)))
    }
}

/// The end that a text stands for that is cast to a time and lies beyond all times.
fn end(expr: &Expr) -> Option<End> {
    let Expr::Cast(Cast { expr, field }) = expr else { return None };
    let DataType::Timestamp(TimeUnit::Nanosecond, zone) = field.data_type() else { return None };
    let instant = string_to_datetime(&Utc, text(expr)?).ok()?;
    let instant = match instant.timestamp_nanos_opt() {
        Some(_) => return None,
        None if instant.timestamp() < 0 => i64::MIN,
        None => i64::MAX,
    };
    Some(End { instant, zone: zone.clone() })
}

fn text(expr: &Expr) -> Option<&str> {
    match expr {
        Expr::Literal(value, _) => value.try_as_str().flatten(),
        Expr::Cast(cast) => text(&cast.expr),
        _ => None,
    }
}
