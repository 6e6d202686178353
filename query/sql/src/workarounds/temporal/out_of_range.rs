//! Evaluates comparisons with literals outside the timestamp range.
//!
//! Timestamps are 64-bit nanoseconds and cover the years 1677 to 2262. DataFusion 55.2 casts a
//! string that is compared with a timestamp to that type:
//!
//! ```sql
//! SELECT now() < '9999-12-31'
//! -- correct: true
//! -- stock: error: Overflow converting 9999-12-31 00:00:00 to Nanosecond
//! ```
//!
//! This rule runs before the cast is evaluated, and compares with the minimum or maximum timestamp
//! instead.

use std::sync::Arc;

use chrono::Utc;
use datafusion::arrow::compute::kernels::cast_utils::string_to_datetime;
use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::expr::{Between, Cast, InList};
use datafusion::logical_expr::{
    BinaryExpr, Expr, LogicalPlan, Operator, binary_expr, in_list, lit,
};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_all_exprs;

/// Analyzer rule that clamps out-of-range timestamp literals. Runs after type coercion.
#[derive(Debug)]
pub struct ClampTimestampLiterals;

impl AnalyzerRule for ClampTimestampLiterals {
    fn name(&self) -> &str {
        "clamp_timestamp_literals"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs(plan, |sub_expr| {
            rewrite_comparison(&sub_expr)
                .map_or_else(|| Transformed::no(sub_expr), Transformed::yes)
        })
    }
}

fn rewrite_comparison(sub_expr: &Expr) -> Option<Expr> {
    match sub_expr {
        Expr::BinaryExpr(BinaryExpr { left, op, right }) => {
            let (time, op, limit) = match range_limit(right) {
                Some(limit) => (left, *op, limit),
                None => (right, op.swap()?, range_limit(left)?),
            };
            let result = match (limit.timestamp, op) {
                // This holds for NULL as well.
                (_, Operator::IsDistinctFrom) => return Some(lit(true)),
                (_, Operator::IsNotDistinctFrom) => return Some(lit(false)),
                (i64::MAX, Operator::Lt | Operator::LtEq)
                | (i64::MIN, Operator::Gt | Operator::GtEq)
                | (_, Operator::NotEq) => true,
                (
                    _,
                    Operator::Lt | Operator::LtEq | Operator::Gt | Operator::GtEq | Operator::Eq,
                ) => false,
                _ => return None,
            };
            Some(limit.constant_predicate(time, result))
        }
        Expr::Between(Between {
            expr,
            negated,
            low,
            high,
        }) => match (range_limit(low), range_limit(high)) {
            (None, None) => None,
            (
                Some(
                    limit @ RangeLimit {
                        timestamp: i64::MAX,
                        ..
                    },
                ),
                _,
            )
            | (
                _,
                Some(
                    limit @ RangeLimit {
                        timestamp: i64::MIN,
                        ..
                    },
                ),
            ) => Some(limit.constant_predicate(expr, *negated)),
            (first, last) => {
                let bound = |limit: Option<RangeLimit>, original: &Expr| {
                    Box::new(limit.map_or_else(
                        || original.clone(),
                        |limit| limit.literal(Some(limit.timestamp)),
                    ))
                };
                Some(Expr::Between(Between::new(
                    expr.clone(),
                    *negated,
                    bound(first, low),
                    bound(last, high),
                )))
            }
        },
        Expr::InList(InList {
            expr,
            list,
            negated,
        }) => {
            let out_of_range = list.iter().find_map(range_limit)?;
            let in_range: Vec<Expr> = list
                .iter()
                .filter(|value| range_limit(value).is_none())
                .cloned()
                .collect();
            Some(if in_range.is_empty() {
                out_of_range.constant_predicate(expr, *negated)
            } else {
                in_list(expr.as_ref().clone(), in_range, *negated)
            })
        }
        Expr::Case(case)
            if case.expr.is_some()
                && case
                    .when_then_expr
                    .iter()
                    .any(|(when, _)| range_limit(when).is_some()) =>
        {
            let mut case = case.clone();
            for (when, _) in &mut case.when_then_expr {
                if let Some(limit) = range_limit(when) {
                    // NULL never matches.
                    **when = limit.literal(None);
                }
            }
            Some(Expr::Case(case))
        }
        _ => None,
    }
}

/// The minimum or maximum timestamp, standing in for an out-of-range literal.
struct RangeLimit {
    timestamp: i64,
    /// Time zone of the other operand.
    zone: Option<Arc<str>>,
}

impl RangeLimit {
    fn literal(&self, timestamp: Option<i64>) -> Expr {
        lit(ScalarValue::TimestampNanosecond(
            timestamp,
            self.zone.clone(),
        ))
    }

    /// Builds a predicate that is `result` for every timestamp and NULL for NULL. A lower bound
    /// does not become an upper one, to which a state would hold.
    fn constant_predicate(&self, time: &Expr, result: bool) -> Expr {
        let (op, limit) = match (result, self.timestamp) {
            (true, i64::MIN) => (Operator::GtEq, i64::MIN),
            (true, _) => (Operator::LtEq, i64::MAX),
            (false, _) => (Operator::Gt, i64::MAX),
        };
        binary_expr(time.clone(), op, self.literal(Some(limit)))
    }
}

/// Returns the nearest end of the timestamp range if `expr` casts an out-of-range string to a
/// timestamp.
fn range_limit(expr: &Expr) -> Option<RangeLimit> {
    let Expr::Cast(Cast { expr, field }) = expr else {
        return None;
    };
    let DataType::Timestamp(TimeUnit::Nanosecond, zone) = field.data_type() else {
        return None;
    };
    let timestamp = string_to_datetime(&Utc, string_literal(expr)?).ok()?;
    let timestamp = match timestamp.timestamp_nanos_opt() {
        Some(_) => return None,
        None if timestamp.timestamp() < 0 => i64::MIN,
        None => i64::MAX,
    };
    Some(RangeLimit {
        timestamp,
        zone: zone.clone(),
    })
}

fn string_literal(expr: &Expr) -> Option<&str> {
    match expr {
        Expr::Literal(value, _) => value.try_as_str().flatten(),
        Expr::Cast(cast) => string_literal(&cast.expr),
        _ => None,
    }
}
