//! `(bytes / 1000)::BIGINT = 1` is true of 1,500 bytes.
//!
//! Where a cast is compared with a value, DataFusion casts that value back instead, also where the cast cuts digits off or gives NULL for
//! what does not fit (datafusion-optimizer 55.2, `unwrap_cast`). An unsigned number that is divided is a decimal. Such casts go through a
//! function that it does not look into.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr::{Cast, TryCast};
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan};
use datafusion::optimizer::AnalyzerRule;

use crate::corrections::orders::opaque::{hidden, keeps_apart};
use crate::expressions::all_changed_by_type;

/// The rule; for plans whose types are agreed on. What is compared may be a column of a subquery, so it looks at all casts.
#[derive(Debug)]
pub(crate) struct LossyCasts;

impl AnalyzerRule for LossyCasts {
    fn name(&self) -> &str {
        "lossy_casts"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        all_changed_by_type(plan, |part, schema| {
            Ok(if is_lossy(&part, schema) { Transformed::yes(hidden(part)) } else { Transformed::no(part) })
        })
    }
}

fn is_lossy(part: &Expr, schema: &DFSchema) -> bool {
    let (Expr::Cast(Cast { expr, field }) | Expr::TryCast(TryCast { expr, field })) = part else { return false };
    let (Ok(from), to) = (expr.get_type(schema), field.data_type()) else { return false };
    let is_lossy = match (scale(&from), scale(to)) {
        (Some(had), Some(has)) => has < had || (matches!(part, Expr::TryCast(_)) && !keeps_apart(&from, to)),
        // Here it is the way back that cuts something off: of the time that seconds are compared with.
        _ => matches!((&from, to), (DataType::Timestamp(..), DataType::Timestamp(..))) && !keeps_apart(to, &from),
    };
    is_lossy && (expr.any_column_refs() || expr.contains_outer())
}

/// Digits after the point, of integers and decimals.
fn scale(kind: &DataType) -> Option<i8> {
    use DataType::{Decimal32, Decimal64, Decimal128, Decimal256};
    match kind {
        Decimal32(_, scale) | Decimal64(_, scale) | Decimal128(_, scale) | Decimal256(_, scale) => Some(*scale),
        _ => kind.is_integer().then_some(0),
    }
}
