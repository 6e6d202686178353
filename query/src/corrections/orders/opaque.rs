//! Keeps DataFusion from taking rows to be in an order that they are not in.
//!
//! A filter such as `CAST(time AS DATE) = …` makes DataFusion cast the literal back and take `time` for that one value; it then
//! leaves out the sort of an `ORDER BY time` above (datafusion-physical-expr 55.2, `CastExpr::propagate_constraints`). The same
//! with a division of integers. And rows in order of `time` it takes to be in order of `CAST(time AS TIME)` too, which begins
//! anew each day (`cast_expr_properties`). It does not look into functions: an expression that gives one value for several of a
//! column is wrapped into one that does nothing, in filters; the time of day everywhere. So are AND and OR that
//! may be NULL where rows are sorted by them: they would be taken to be in the order of their parts (`SortProperties::and_or`).

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result};
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::Cast;
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable, LogicalPlan, Operator, Projection, Sort};
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};

use crate::expressions::changed;
use crate::functions::unchanged::Unchanged;

/// Gives a session the function; the rule comes with [`HideManyToOne`].
pub(crate) fn register(session: &mut SessionState) {
    Opaque.register(session);
}

/// The same value, of which DataFusion knows nothing.
pub(crate) fn hidden(value: Expr) -> Expr {
    Opaque.of(value)
}

/// Gives what it gets.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Opaque;

impl Unchanged for Opaque {
    const NAME: &str = "alluvium.opaque";
}

/// Wraps what gives one value for several: all of it in filters, the time of day everywhere.
#[derive(Debug)]
pub(crate) struct HideManyToOne;

impl HideManyToOne {
    fn hide(&self, expression: Expr, misleads: impl Fn(&Expr) -> Result<bool>) -> Result<Transformed<Expr>> {
        expression.transform_down(|step| {
            if matches!(&step, Expr::ScalarFunction(f) if f.name() == Opaque::NAME) {
                return Ok(Transformed::new(step, false, TreeNodeRecursion::Jump));
            }
            if !misleads(&step)? || step.column_refs().is_empty() {
                return Ok(Transformed::no(step));
            }
            Ok(Transformed::new(hidden(step), true, TreeNodeRecursion::Jump))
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

    fn rewrite(&self, plan: LogicalPlan, _config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        match &plan {
            LogicalPlan::Filter(filter) => {
                let schema = filter.input.schema().clone();
                changed(plan, |e| self.hide(e, |step| gives_one_for_several(step, &schema)))
            }
            LogicalPlan::Projection(Projection { input, .. }) | LogicalPlan::Sort(Sort { input, .. }) => {
                let schema = input.schema().clone();
                changed(plan, |e| self.hide(e, |step| Ok(is_time_of_day(step) || has_three_values(step, &schema))))
            }
            _ => changed(plan, |e| self.hide(e, |step| Ok(is_time_of_day(step)))),
        }
    }
}

fn is_time_of_day(step: &Expr) -> bool {
    matches!(step, Expr::Cast(cast) if matches!(cast.field.data_type(), DataType::Time32(_) | DataType::Time64(_)))
}

fn has_three_values(step: &Expr, schema: &DFSchema) -> bool {
    matches!(step, Expr::BinaryExpr(BinaryExpr { op: Operator::And | Operator::Or, .. })) && step.nullable(schema).unwrap_or(true)
}

fn gives_one_for_several(step: &Expr, schema: &DFSchema) -> Result<bool> {
    Ok(match step {
        Expr::Cast(Cast { expr, field }) => !keeps_apart(&expr.get_type(schema)?, field.data_type()),
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::Divide, right }) => {
            left.get_type(schema)?.is_integer() && right.get_type(schema)?.is_integer()
        }
        _ => false,
    })
}

/// Whether different values stay different in a cast, as far as numbers and times are concerned: of others DataFusion
/// draws no conclusions.
pub(crate) fn keeps_apart(from: &DataType, to: &DataType) -> bool {
    use DataType::*;
    let fineness = |unit: &TimeUnit| match unit {
        TimeUnit::Second => 0,
        TimeUnit::Millisecond => 1,
        TimeUnit::Microsecond => 2,
        TimeUnit::Nanosecond => 3,
    };
    if from == to || !(to.is_numeric() || to.is_temporal() || matches!(to, Boolean)) {
        return true;
    }
    match (from, to) {
        (Timestamp(a, _) | Duration(a), Timestamp(b, _) | Duration(b)) => fineness(a) <= fineness(b),
        (Timestamp(..) | Duration(_) | Date64, Int64)
        | (Int64, Timestamp(..) | Duration(_) | Date64)
        | (Date32, Timestamp(..) | Date64) => true,
        (Boolean, _) => to.is_numeric(),
        (Int8, Int16 | Int32 | Int64 | Float32 | Float64)
        | (UInt8, UInt16 | UInt32 | UInt64 | Int16 | Int32 | Int64 | Float32 | Float64) => true,
        (Int16, Int32 | Int64 | Float32 | Float64) | (UInt16, UInt32 | UInt64 | Int32 | Int64 | Float32 | Float64) => true,
        (Int32, Int64 | Float64) | (UInt32, UInt64 | Int64 | Float64) | (Float32, Float64) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn casts_that_lose_something_are_known() {
        use DataType::*;
        let ns = Timestamp(TimeUnit::Nanosecond, None);
        for (from, to, apart) in [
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
            assert_eq!(keeps_apart(&from, &to), apart, "{from} to {to}");
        }
    }
}
