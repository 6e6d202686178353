//! A decimal beside a float is compared as a float.
//!
//! DataFusion makes a decimal of the float, which has no room for 1e300. And what it calls a decimal may be nobody's wish: an unsigned
//! number times 2 is one.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan, cast};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_all_exprs_with_schema;
use crate::workarounds::comparison_operands;

/// The rule; for plans whose types are not agreed on yet.
#[derive(Debug)]
pub(crate) struct DecimalsAsFloats;

impl AnalyzerRule for DecimalsAsFloats {
    fn name(&self) -> &str {
        "decimals_as_floats"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs_with_schema(plan, |part, schema| Ok(as_floats(part, schema)))
    }
}

fn as_floats(mut part: Expr, schema: &DFSchema) -> Transformed<Expr> {
    let (mut decimals, mut has_floats) = (Vec::new(), false);
    for value in comparison_operands(&mut part) {
        match value.get_type(schema) {
            Ok(kind) if kind.is_decimal() => decimals.push(value),
            Ok(kind) => has_floats |= kind.is_floating(),
            Err(_) => {}
        }
    }
    let changes = has_floats && !decimals.is_empty();
    for value in decimals.into_iter().filter(|_| changes) {
        *value = cast(std::mem::take(value), DataType::Float64);
    }
    Transformed::new_transformed(part, changes)
}
