//! `to_timestamp(1700000000.123)` ends in `.123`, and that of milliseconds is an error.
//!
//! DataFusion multiplies a float by 10^9, for which it has too few digits, and takes what is too large for the last of all times and NaN for 1970
//! (datafusion-functions 55.2, `to_timestamp`). Here it is rounded to microseconds, as in PostgreSQL, and cast.

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::functions::math::round;
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan, cast, lit};
use datafusion::optimizer::AnalyzerRule;

use crate::expressions::all_changed_by_type;

/// The rule; for plans whose types are agreed on.
#[derive(Debug)]
pub(crate) struct FloatTimes;

impl AnalyzerRule for FloatTimes {
    fn name(&self) -> &str {
        "float_times"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        all_changed_by_type(plan, |part, given| Ok(rounded(&part, given).map_or(Transformed::no(part), Transformed::yes)))
    }
}

fn rounded(part: &Expr, given: &DFSchema) -> Option<Expr> {
    let Expr::ScalarFunction(call) = part else { return None };
    let ("to_timestamp", [seconds]) = (call.name(), &call.args[..]) else { return None };
    let kind = seconds.get_type(given).ok()?.is_floating().then(|| part.get_type(given).ok())??;
    let DataType::Timestamp(_, zone) = &kind else { return None };
    let microseconds = cast(round().call(vec![cast(seconds.clone(), DataType::Float64) * lit(1e6)]), DataType::Int64);
    Some(cast(cast(microseconds, DataType::Timestamp(TimeUnit::Microsecond, zone.clone())), kind))
}
