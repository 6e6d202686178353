//! Hides many-to-one expressions from DataFusion's ordering inference.
//!
//! DataFusion does not look inside functions, so these expressions are wrapped in an identity
//! function:
//!
//! - `CAST(time AS TIME)` everywhere. It is assumed to preserve the order of `time`, but wraps
//!   around every day (`cast_expr_properties`).
//! - Nullable `AND` and `OR` in sorts and projections, which are assumed to preserve the order of
//!   their operands (`SortProperties::and_or`).
//!
//! Examples:
//!
//! ```sql
//! -- A cast to `TIME`.
//! SELECT t::TIME AS x FROM (SELECT to_timestamp(value * 50000) AS t FROM range(1, 3)
//! ORDER BY t LIMIT 9) ORDER BY x
//! -- correct: 03:46:40; 13:53:20
//! -- stock: 13:53:20; 03:46:40
//!
//! -- A nullable `AND`.
//! SELECT v > 2 AND NULL AS x
//! FROM (SELECT * FROM (VALUES (NULL), (2), (3)) t(v) ORDER BY v NULLS FIRST LIMIT 9)
//! ORDER BY x NULLS FIRST
//! -- correct: NULL; NULL; false
//! -- stock: NULL; false; NULL
//! ```

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result};
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{
    BinaryExpr, Expr, ExprSchemable, LogicalPlan, Operator, Projection, Sort,
};
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};

use crate::expr_util::rewrite_node_exprs;
use crate::functions::identity::IdentityFunction;
use crate::walk::WalkTree;

/// Registers the function that [`HideManyToOne`] inserts.
pub(crate) fn register(session: &mut SessionState) {
    OpaqueUdf.register(session);
}

/// Wraps `value` in an identity function that the optimizer cannot see through.
pub(crate) fn make_opaque(value: Expr) -> Expr {
    OpaqueUdf.wrap(value)
}

/// Returns the argument of a call of [`make_opaque`], and any other expression unchanged.
pub(crate) fn without_opaque(value: &Expr) -> &Expr {
    match value {
        Expr::ScalarFunction(call) if call.name() == OpaqueUdf::NAME => &call.args[0],
        other => other,
    }
}

/// Identity function that acts as an optimization barrier.
#[derive(Debug, PartialEq, Eq, Hash)]
struct OpaqueUdf;

impl IdentityFunction for OpaqueUdf {
    const NAME: &str = "alluvium.opaque";
}

/// Optimizer rule that wraps the expressions that would seem to preserve an order.
#[derive(Debug)]
pub struct HideManyToOne;

impl HideManyToOne {
    fn hide(
        &self,
        expression: Expr,
        should_hide: impl Fn(&Expr) -> bool,
    ) -> Result<Transformed<Expr>> {
        expression.transform_down_dyn(|sub_expr| {
            if matches!(&sub_expr, Expr::ScalarFunction(f) if f.name() == OpaqueUdf::NAME) {
                return Ok(Transformed::new(sub_expr, false, TreeNodeRecursion::Jump));
            }
            if !should_hide(&sub_expr) || sub_expr.column_refs().is_empty() {
                return Ok(Transformed::no(sub_expr));
            }
            Ok(Transformed::new(
                make_opaque(sub_expr),
                true,
                TreeNodeRecursion::Jump,
            ))
        })
    }
}

impl OptimizerRule for HideManyToOne {
    fn name(&self) -> &str {
        "hide_many_to_one"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        _config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        match &plan {
            LogicalPlan::Projection(Projection { input, .. })
            | LogicalPlan::Sort(Sort { input, .. }) => {
                let schema = input.schema().clone();
                rewrite_node_exprs(plan, |e| {
                    self.hide(e, |sub_expr| {
                        is_time_of_day(sub_expr) || is_nullable_connective(sub_expr, &schema)
                    })
                })
            }
            _ => rewrite_node_exprs(plan, |e| self.hide(e, is_time_of_day)),
        }
    }
}

fn is_time_of_day(sub_expr: &Expr) -> bool {
    matches!(sub_expr, Expr::Cast(cast) if matches!(cast.field.data_type(), DataType::Time32(_) | DataType::Time64(_)))
}

fn is_nullable_connective(sub_expr: &Expr, schema: &DFSchema) -> bool {
    matches!(
        sub_expr,
        Expr::BinaryExpr(BinaryExpr {
            op: Operator::And | Operator::Or,
            ..
        })
    ) && sub_expr.nullable(schema).unwrap_or(true)
}

/// Returns whether a cast maps distinct values to distinct values. Casts to non-numeric,
/// non-temporal types other than boolean count as injective, because DataFusion infers nothing from
/// them.
pub(crate) fn is_injective_cast(from: &DataType, to: &DataType) -> bool {
    use DataType::*;
    let resolution = |unit: &TimeUnit| match unit {
        TimeUnit::Second => 0,
        TimeUnit::Millisecond => 1,
        TimeUnit::Microsecond => 2,
        TimeUnit::Nanosecond => 3,
    };

    if from == to || !(to.is_numeric() || to.is_temporal() || matches!(to, Boolean)) {
        return true;
    }
    match (from, to) {
        (Timestamp(a, _) | Duration(a), Timestamp(b, _) | Duration(b)) => {
            resolution(a) <= resolution(b)
        }
        (Timestamp(..) | Duration(_) | Date64, Int64)
        | (Int64, Timestamp(..) | Duration(_) | Date64)
        | (Date32, Timestamp(..) | Date64) => true,
        (Boolean, _) => to.is_numeric(),
        (Int8, Int16 | Int32 | Int64 | Float32 | Float64)
        | (UInt8, UInt16 | UInt32 | UInt64 | Int16 | Int32 | Int64 | Float32 | Float64) => true,
        (Int16, Int32 | Int64 | Float32 | Float64)
        | (UInt16, UInt32 | UInt64 | Int32 | Int64 | Float32 | Float64) => true,
        (Int32, Int64 | Float64) | (UInt32, UInt64 | Int64 | Float64) | (Float32, Float64) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_lossy_casts() {
        use DataType::*;
        let ns = Timestamp(TimeUnit::Nanosecond, None);
        for (from, to, is_injective) in [
            (ns.clone(), Date32, false),
            (ns.clone(), Timestamp(TimeUnit::Second, None), false),
            (Timestamp(TimeUnit::Second, None), ns.clone(), true),
            (ns, Utf8, true),
            (Float64, Int64, false),
            (Int64, Float64, false),
            (Int32, Int64, true),
            (Int64, UInt64, false),
            (Float64, Boolean, false),
        ] {
            assert_eq!(
                is_injective_cast(&from, &to),
                is_injective,
                "{from} to {to}"
            );
        }
    }
}
