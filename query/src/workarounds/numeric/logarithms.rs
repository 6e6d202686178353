//! Exact base-10 and base-2 logarithms.
//!
//! DataFusion 55.2 computes `log` as a quotient of natural logarithms, which is slightly too small
//! for some powers of the base (datafusion-functions, `log`):
//!
//! `SELECT floor(log(1000))`
//!
//! Stock DataFusion returns 2 instead of 3. Such calls are rewritten to `log10` and `log2`.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::functions::math::{log2, log10};
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_all_exprs_with_schema;

/// Analyzer rule that rewrites `log`. Runs before type coercion, while the base is still a bare
/// literal.
#[derive(Debug)]
pub(crate) struct ExactLogarithms;

impl AnalyzerRule for ExactLogarithms {
    fn name(&self) -> &str {
        "exact_logarithms"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs_with_schema(plan, |expr, schema| {
            Ok(rewrite_log(&expr, schema).map_or(Transformed::no(expr), Transformed::yes))
        })
    }
}

fn rewrite_log(expr: &Expr, schema: &DFSchema) -> Option<Expr> {
    let Expr::ScalarFunction(ScalarFunction { func, args }) = expr else {
        return None;
    };
    let (base, value) = match (func.name(), &args[..]) {
        ("log", [value]) => (ScalarValue::from(10.0), value),
        ("log", [base, value]) => (base.as_literal()?.cast_to(&DataType::Float64).ok()?, value),
        _ => return None,
    };
    let (_, function) = [(10.0, log10()), (2.0, log2())]
        .into_iter()
        .find(|(candidate, _)| base == ScalarValue::from(*candidate))?;
    // Cast back to the type that the parent nodes were planned with.
    function
        .call(vec![
            value.clone().cast_to(&DataType::Float64, schema).ok()?,
        ])
        .cast_to(&expr.get_type(schema).ok()?, schema)
        .ok()
}
