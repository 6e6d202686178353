//! Makes `log` exact at the powers of 10 and 2.
//!
//! DataFusion 55.2 divides one natural logarithm by another, which is slightly too small at some
//! powers of the base. A histogram of magnitudes then puts these values in the wrong bucket:
//!
//! ```sql
//! SELECT floor(log(1000))
//! -- correct: 3.0
//! -- stock: 2.0
//! ```
//!
//! DataFusion's `log10` and `log2` are exact.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::functions::math::{log2, log10};
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_all_exprs_with_schema;

/// Analyzer rule that replaces `log` with `log10` or `log2`. Runs before type coercion, while the
/// base is still a plain literal.
#[derive(Debug)]
pub struct ExactLogarithms;

impl AnalyzerRule for ExactLogarithms {
    fn name(&self) -> &str {
        "exact_logarithms"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs_with_schema(plan, |expr, schema| {
            Ok(exact_logarithm(&expr, schema).map_or(Transformed::no(expr), Transformed::yes))
        })
    }
}

fn exact_logarithm(expr: &Expr, schema: &DFSchema) -> Option<Expr> {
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
        .find(|(exact_base, _)| base == ScalarValue::from(*exact_base))?;
    let argument = value.clone().cast_to(&DataType::Float64, schema).ok()?;
    // The parent plan nodes were built with the original result type.
    function
        .call(vec![argument])
        .cast_to(&expr.get_type(schema).ok()?, schema)
        .ok()
}
