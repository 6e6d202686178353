//! Compares a decimal with a float as floats.
//!
//! DataFusion 55.2 casts the float to a decimal, which rounds it to 15 decimal places and fails for
//! large values. This affects queries that mention no decimal, because an unsigned integer times 2
//! is one:
//!
//! ```sql
//! SELECT u * 2 = 1e-20 FROM (VALUES (0::BIGINT UNSIGNED)) t(u)
//! -- correct: false
//! -- stock: true
//! ```

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan, cast};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_all_exprs_with_schema;
use crate::workarounds::comparison_operands;

/// Analyzer rule that casts such decimals to floats. Runs before type coercion.
#[derive(Debug)]
pub struct DecimalsAsFloats;

impl AnalyzerRule for DecimalsAsFloats {
    fn name(&self) -> &str {
        "decimals_as_floats"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs_with_schema(plan, |expr, schema| Ok(cast_decimal_operands(expr, schema)))
    }
}

fn cast_decimal_operands(mut expr: Expr, schema: &DFSchema) -> Transformed<Expr> {
    let mut decimals = Vec::new();
    let mut has_floats = false;
    for value in comparison_operands(&mut expr) {
        match value.get_type(schema) {
            Ok(data_type) if data_type.is_decimal() => decimals.push(value),
            Ok(data_type) => has_floats |= data_type.is_floating(),
            Err(_) => {}
        }
    }
    let is_changed = has_floats && !decimals.is_empty();
    for value in decimals.into_iter().filter(|_| is_changed) {
        *value = cast(std::mem::take(value), DataType::Float64);
    }
    Transformed::new_transformed(expr, is_changed)
}
