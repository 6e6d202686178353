//! Prevents lossy casts from being unwrapped in comparisons, as in `(bytes / 1000)::BIGINT = 1`,
//! where dividing an unsigned integer yields a decimal.
//!
//! When a cast is compared with a literal, DataFusion 55.2 removes the cast and casts the literal
//! instead, even if the cast truncates digits or returns NULL on overflow (datafusion-optimizer,
//! `unwrap_cast`):
//!
//! ```sql
//! -- https://github.com/apache/datafusion/issues/23095
//! SELECT x FROM (VALUES (1.5::DECIMAL(4, 1))) t(x) WHERE x::BIGINT = 1
//! -- correct: 1.5
//! -- stock: no rows
//! ```
//!
//! Here such casts are wrapped in a function that is opaque to the optimizer.
//!
//! A further case:
//!
//! ```sql
//! -- A cast that returns NULL on overflow.
//! SELECT TRY_CAST(x AS INT) > 0 FROM (VALUES (9000000000)) t(x)
//! -- correct: NULL
//! -- stock: true
//! ```

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr::{Cast, TryCast};
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_all_exprs_with_schema;
use crate::workarounds::ordering::ordering_barrier::{is_injective_cast, make_opaque};

/// Analyzer rule that hides lossy casts from the optimizer. Runs after type coercion and covers all
/// casts, because the comparison may be in an outer query.
#[derive(Debug)]
pub struct HideLossyCasts;

impl AnalyzerRule for HideLossyCasts {
    fn name(&self) -> &str {
        "hide_lossy_casts"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        rewrite_all_exprs_with_schema(plan, |sub_expr, schema| {
            Ok(if is_lossy(&sub_expr, schema) {
                Transformed::yes(make_opaque(sub_expr))
            } else {
                Transformed::no(sub_expr)
            })
        })
    }
}

fn is_lossy(sub_expr: &Expr, schema: &DFSchema) -> bool {
    let (Expr::Cast(Cast { expr, field }) | Expr::TryCast(TryCast { expr, field })) = sub_expr
    else {
        return false;
    };
    let (Ok(from), to) = (expr.get_type(schema), field.data_type()) else {
        return false;
    };

    let is_lossy = match (scale(&from), scale(to)) {
        (Some(from_scale), Some(to_scale)) => {
            to_scale < from_scale
                || (matches!(sub_expr, Expr::TryCast(_)) && !is_injective_cast(&from, to))
        }
        // For timestamps the reverse cast is the lossy one: it truncates the literal that a coarser
        // timestamp is compared with.
        _ => {
            matches!(
                (&from, to),
                (DataType::Timestamp(..), DataType::Timestamp(..))
            ) && !is_injective_cast(to, &from)
        }
    };
    is_lossy && (expr.any_column_refs() || expr.contains_outer())
}

/// Returns the number of fractional digits of an integer or decimal type.
fn scale(data_type: &DataType) -> Option<i8> {
    use DataType::{Decimal32, Decimal64, Decimal128, Decimal256};
    match data_type {
        Decimal32(_, scale) | Decimal64(_, scale) | Decimal128(_, scale) | Decimal256(_, scale) => {
            Some(*scale)
        }
        _ => data_type.is_integer().then_some(0),
    }
}
