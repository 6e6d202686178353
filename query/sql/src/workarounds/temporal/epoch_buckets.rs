//! Computes `floor(extract(epoch FROM t) / n)` exactly, as PostgreSQL does.
//!
//! DataFusion 55.2 returns the epoch as a float, which rounds the last nanoseconds of a bucket up
//! into the next one (datafusion-functions, `date_part`):
//!
//! ```sql
//! SELECT floor(extract(epoch FROM TIMESTAMP '2024-01-01 00:00:59.999999999') / 60) - 28401120
//! -- correct: 0.0
//! -- stock: 1.0
//! ```
//!
//! Here the epoch is taken from the start of the bucket, which `date_bin` computes with integers.
//! That also lets materialized views answer the expression.

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::functions::datetime::date_bin;
use datafusion::functions::math::round;
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable, LogicalPlan, Operator, lit};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_all_exprs_with_schema;

/// The width of the widest bucket that is rewritten.
const MAX_SECONDS: f64 = 366.0 * 86_400.0;

/// Analyzer rule that rewrites the floor of an epoch that is divided by whole seconds. Runs after
/// type coercion.
#[derive(Debug)]
pub struct ExactEpochBuckets;

impl AnalyzerRule for ExactEpochBuckets {
    fn name(&self) -> &str {
        "exact_epoch_buckets"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs_with_schema(plan, |expr, schema| {
            Ok(rewrite_floor(&expr, schema).map_or(Transformed::no(expr), Transformed::yes))
        })
    }
}

fn rewrite_floor(expr: &Expr, schema: &DFSchema) -> Option<Expr> {
    let Expr::ScalarFunction(floor) = expr else {
        return None;
    };
    let ("floor", [quotient]) = (floor.name(), &floor.args[..]) else {
        return None;
    };
    let (epoch, seconds) = match without_float_casts(quotient) {
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Operator::Divide,
            right,
        }) => (without_float_casts(left), whole_seconds(right)?),
        epoch => (epoch, 1.0),
    };

    let Expr::ScalarFunction(part) = epoch else {
        return None;
    };
    let ("date_part", [field, time]) = (part.name(), &part.args[..]) else {
        return None;
    };
    let name = field.as_literal()?.try_as_str()??;
    if !name.eq_ignore_ascii_case("epoch")
        || time.get_type(schema).ok()? != DataType::Timestamp(TimeUnit::Nanosecond, None)
    {
        return None;
    }

    let width = ScalarValue::new_interval_mdn(0, 0, seconds as i64 * 1_000_000_000);
    let start = date_bin().call(vec![lit(width), time.clone()]);
    // The quotient is whole, except for the error of the float.
    Some(round().call(vec![
        part.func.call(vec![field.clone(), start]) / lit(seconds),
    ]))
}

fn without_float_casts(mut expr: &Expr) -> &Expr {
    while let Expr::Cast(cast) = expr
        && *cast.field.data_type() == DataType::Float64
    {
        expr = &cast.expr;
    }
    expr
}

/// Returns the value of `divisor`, if it is a constant that is a valid width.
fn whole_seconds(divisor: &Expr) -> Option<f64> {
    let value = without_float_casts(divisor).as_literal()?;
    let ScalarValue::Float64(Some(seconds)) = value.cast_to(&DataType::Float64).ok()? else {
        return None;
    };
    ((1.0..=MAX_SECONDS).contains(&seconds) && seconds.fract() == 0.0).then_some(seconds)
}
