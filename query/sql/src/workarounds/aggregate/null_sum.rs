//! `sum` of a column whose type is not known yet.
//!
//! Until type coercion, DataFusion 55.2 gives a `UNION` the types of its first input, and its `sum`
//! rejects the type of a bare NULL:
//!
//! ```sql
//! SELECT sum(y) FROM (SELECT NULL AS y UNION ALL SELECT 1.5)
//! -- correct: 1.5
//! -- stock: error: SUM not supported for Null
//! ```
//!
//! `checked_sum` accepts that type during planning. If it remains after type coercion, this rule
//! casts the argument to `DOUBLE`.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan, cast};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_all_exprs_with_schema;

/// Analyzer rule that casts an untyped argument of `sum`. Runs after type coercion.
#[derive(Debug)]
pub struct CastNullSums;

impl AnalyzerRule for CastNullSums {
    fn name(&self) -> &str {
        "cast_null_sums"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs_with_schema(plan, |mut expr, schema| {
            let argument = match &mut expr {
                Expr::AggregateFunction(call) if call.func.name() == "sum" => {
                    call.params.args.first_mut()
                }
                Expr::WindowFunction(call) if call.fun.name() == "sum" => {
                    call.params.args.first_mut()
                }
                _ => None,
            };
            match argument {
                Some(value) if matches!(value.get_type(schema), Ok(DataType::Null)) => {
                    *value = cast(std::mem::take(value), DataType::Float64);
                    Ok(Transformed::yes(expr))
                }
                _ => Ok(Transformed::no(expr)),
            }
        })
    }
}
