//! Slots: the typed constants of a cached plan whose values no optimizer rule can read.
//!
//! A slot is a placeholder in a logical plan, and a call of an internal function in a physical one.
//! `planning::plan_cache` creates them, and binds their values before each execution.

use std::any::Any;
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Result, ScalarValue, internal_datafusion_err, internal_err};
use datafusion::logical_expr::expr::Placeholder;
use datafusion::logical_expr::{
    ColumnarValue, Expr, LogicalPlan, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF,
    ScalarUDFImpl, Signature, Volatility, lit,
};
use datafusion::physical_expr::expressions::{InListExpr, Literal, in_list};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use sql::expr_util::rewrite_node_exprs;
use sql::walk::WalkTree;

/// The start of a slot's id. The name of a parameter cannot contain a space.
const ID_PREFIX: &str = "$slot ";

/// Returns slot number `index`, which is never NULL.
pub(crate) fn slot(index: usize, data_type: DataType) -> Expr {
    let field = Arc::new(Field::new("", data_type, false));
    let id = format!("{ID_PREFIX}{index}");
    Expr::Placeholder(Placeholder::new_with_field(id, Some(field)))
}

/// Returns the number and the type of the slot that `expr` is.
pub(crate) fn as_slot(expr: &Expr) -> Option<(usize, &DataType)> {
    let Expr::Placeholder(Placeholder { id, field }) = expr else {
        return None;
    };
    let index = id.strip_prefix(ID_PREFIX)?.parse().ok()?;
    Some((index, field.as_ref()?.data_type()))
}

/// Returns whether `expr` contains a slot.
pub(crate) fn has_slot(expr: &Expr) -> bool {
    let found = expr.exists_dyn(|part| Ok(as_slot(part).is_some()));
    found.expect("the visitor is infallible")
}

/// Returns whether the physical expression `expr` contains a slot.
pub(crate) fn has_physical_slot(expr: &Arc<dyn PhysicalExpr>) -> bool {
    let found = expr.exists_dyn(|part| Ok(as_physical_slot(part).is_some()));
    found.expect("the visitor is infallible")
}

fn as_physical_slot(expr: &Arc<dyn PhysicalExpr>) -> Option<usize> {
    let function = expr.downcast_ref::<ScalarFunctionExpr>()?.fun().inner();
    let slot = (function.as_ref() as &dyn Any).downcast_ref::<SlotUdf>()?;
    Some(slot.index)
}

/// Gives the slots above the scans of an optimized plan the form that the physical planner accepts.
pub(crate) fn with_slot_calls(plan: LogicalPlan) -> Result<LogicalPlan> {
    let replace = |expr: Expr| {
        let Some((index, data_type)) = as_slot(&expr) else {
            return Ok(Transformed::no(expr));
        };
        let function = ScalarUDF::new_from_impl(SlotUdf {
            index,
            data_type: data_type.clone(),
            signature: Signature::nullary(Volatility::Stable),
        });
        Ok(Transformed::yes(function.call(Vec::new())))
    };
    let plan = plan.transform_up_dyn(|node| match node {
        LogicalPlan::TableScan(_) => Ok(Transformed::no(node)),
        _ => rewrite_node_exprs(node, |expr| expr.transform_up_dyn(replace)),
    })?;
    Ok(plan.data)
}

/// The values of the slots in one execution. While a plan with slots is made, they are an extension
/// of the session, which only scans read.
#[derive(Debug, Default)]
pub(crate) struct SlotValues(pub Vec<ScalarValue>);

impl SlotValues {
    /// Replaces the slots in `expr` with literals.
    pub(crate) fn bind(&self, expr: &Expr) -> Result<Expr> {
        let bound = expr.clone().transform_up_dyn(|part| {
            Ok(match as_slot(&part) {
                Some((index, _)) => Transformed::yes(lit(self.get(index)?)),
                None => Transformed::no(part),
            })
        })?;
        Ok(bound.data)
    }

    /// Replaces the slots in `expr`, whose input has `schema`, with literals.
    pub(crate) fn bind_physical(
        &self,
        expr: &Arc<dyn PhysicalExpr>,
        schema: &Schema,
    ) -> Result<Arc<dyn PhysicalExpr>> {
        let bound = expr.clone().transform_up_dyn(|part| {
            if let Some(index) = as_physical_slot(&part) {
                let literal: Arc<dyn PhysicalExpr> = Arc::new(Literal::new(self.get(index)?));
                return Ok(Transformed::yes(literal));
            }
            // Only a new list puts its constants into a hash set.
            let Some(test) = part.downcast_ref::<InListExpr>() else {
                return Ok(Transformed::no(part));
            };
            let list = test.list().to_vec();
            in_list(test.expr().clone(), list, &test.negated(), schema).map(Transformed::yes)
        })?;
        Ok(bound.data)
    }

    fn get(&self, index: usize) -> Result<ScalarValue> {
        let value = self.0.get(index).cloned();
        value.ok_or_else(|| internal_datafusion_err!("slot {index} has no value"))
    }
}

/// A slot in a physical plan. It fails if it is evaluated, so no rule can fold it.
#[derive(Debug, PartialEq, Eq, Hash)]
struct SlotUdf {
    index: usize,
    data_type: DataType,
    signature: Signature,
}

impl ScalarUDFImpl for SlotUdf {
    fn name(&self) -> &str {
        "alluvium.slot"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _arg_types: &[DataType]) -> Result<DataType> {
        Ok(self.data_type.clone())
    }

    fn return_field_from_args(&self, _args: ReturnFieldArgs) -> Result<FieldRef> {
        Ok(Arc::new(Field::new("", self.data_type.clone(), false)))
    }

    fn invoke_with_args(&self, _args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        internal_err!("slot {} is not bound", self.index)
    }
}
