//! `floor(log(1000))` is 3.
//!
//! DataFusion divides one natural logarithm by another, which gives a little less at some powers of the base (datafusion-functions 55.2, `log`).
//! For the bases 10 and 2 it has functions that do not.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::functions::math::{log2, log10};
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan};
use datafusion::optimizer::AnalyzerRule;

use crate::expressions::all_changed_by_type;

/// The rule. It comes before the types are agreed on, while a base is the number that was written.
#[derive(Debug)]
pub(crate) struct Logarithms;

impl AnalyzerRule for Logarithms {
    fn name(&self) -> &str {
        "logarithms"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        all_changed_by_type(plan, |part, given| Ok(exact(&part, given).map_or(Transformed::no(part), Transformed::yes)))
    }
}

fn exact(part: &Expr, given: &DFSchema) -> Option<Expr> {
    let Expr::ScalarFunction(ScalarFunction { func, args }) = part else { return None };
    let (base, value) = match (func.name(), &args[..]) {
        ("log", [value]) => (ScalarValue::from(10.0), value),
        ("log", [base, value]) => (base.as_literal()?.cast_to(&DataType::Float64).ok()?, value),
        _ => return None,
    };
    let (_, function) = [(10.0, log10()), (2.0, log2())].into_iter().find(|(of, _)| base == ScalarValue::from(*of))?;
    // The steps above have been told its type.
    function.call(vec![value.clone().cast_to(&DataType::Float64, given).ok()?]).cast_to(&part.get_type(given).ok()?, given).ok()
}
