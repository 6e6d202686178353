//! Rounds the float argument of `to_timestamp` to microseconds, as in PostgreSQL.
//!
//! DataFusion 55.2 multiplies the float by 10^9, which exceeds its precision. It also maps values
//! that are too large to the maximum timestamp, and NaN to 1970 (datafusion-functions,
//! `to_timestamp`):
//!
//! ```sql
//! SELECT to_timestamp(1700000000.123)
//! -- correct: 2023-11-14T22:13:20.123
//! -- stock: 2023-11-14T22:13:20.122999808
//! ```
//!
//! Here the value is rounded and cast, so an out-of-range value, such as epoch milliseconds, is an
//! error.
//!
//! A further case:
//!
//! ```sql
//! -- Out of range.
//! SELECT to_timestamp(1700000000000.0)
//! -- correct: error: out of range
//! -- stock: 2262-04-11T23:47:16.854775807
//! ```

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::functions::math::round;
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan, cast, lit};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_all_exprs_with_schema;

/// Analyzer rule that rewrites `to_timestamp` of a float. Runs after type coercion.
#[derive(Debug)]
pub struct RoundFloatTimestamps;

impl AnalyzerRule for RoundFloatTimestamps {
    fn name(&self) -> &str {
        "round_float_timestamps"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs_with_schema(plan, |expr, schema| {
            Ok(rewrite_to_timestamp(&expr, schema).map_or(Transformed::no(expr), Transformed::yes))
        })
    }
}

fn rewrite_to_timestamp(expr: &Expr, schema: &DFSchema) -> Option<Expr> {
    let Expr::ScalarFunction(call) = expr else {
        return None;
    };
    let ("to_timestamp", [seconds]) = (call.name(), &call.args[..]) else {
        return None;
    };
    let data_type = seconds
        .get_type(schema)
        .ok()?
        .is_floating()
        .then(|| expr.get_type(schema).ok())??;
    let DataType::Timestamp(_, zone) = &data_type else {
        return None;
    };

    let microseconds = cast(
        round().call(vec![cast(seconds.clone(), DataType::Float64) * lit(1e6)]),
        DataType::Int64,
    );
    Some(cast(
        cast(
            microseconds,
            DataType::Timestamp(TimeUnit::Microsecond, zone.clone()),
        ),
        data_type,
    ))
}
