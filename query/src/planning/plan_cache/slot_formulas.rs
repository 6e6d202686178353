//! Moves the constant expressions over parameters out of an analyzed plan, and evaluates them.
//!
//! `time >= CAST($1 AS TIMESTAMP) - $2` becomes `time >= $slot 0`. The expression already has the
//! casts and the time zone that the analyzer gives any other, so no rule is repeated here.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Column, DFSchema, Result, ScalarValue, not_impl_err};
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::{ColumnarValue, Expr, ExprSchemable, LogicalPlan};
use datafusion::physical_expr::{PhysicalExpr, create_physical_expr};
use model::Timestamp;
use sql::expr_util::rewrite_node_exprs;
use sql::walk::WalkTree;

use super::fingerprint::Literal;
use super::inputs::{Input, Inputs, parameter_name};
use crate::scan::slots::{SlotValues, slot};

/// The computation of a plan's slots from the literals of a statement.
#[derive(Default)]
pub(crate) struct SlotFormulas {
    inputs: Vec<Input>,
    /// The literals that only the slots depend on.
    replaced: BTreeSet<usize>,
    /// One column for each input.
    schema: Option<SchemaRef>,
    /// The value of each slot in terms of those columns.
    formulas: Vec<Arc<dyn PhysicalExpr>>,
}

impl SlotFormulas {
    /// Returns `plan` with slots, and their formulas. `fields` are the types of the `inputs`.
    ///
    /// # Errors
    ///
    /// Fails if a parameter is converted to a type for which a literal is planned differently.
    pub(crate) fn extract(
        plan: LogicalPlan,
        mut inputs: Inputs,
        fields: &[FieldRef],
        session: &SessionState,
    ) -> Result<(LogicalPlan, SlotFormulas)> {
        let has_window = plan.exists_dyn(|node| Ok(matches!(node, LogicalPlan::Window(_))))?;
        let constants = RefCell::new(Vec::new());
        let replace = |expr: Expr| {
            if compares_integer_cast(&expr)? {
                return not_impl_err!("a slot that is compared with a cast to an integer");
            }
            if matches!(expr, Expr::Alias(_)) || expr.any_column_refs() {
                return Ok(Transformed::no(expr));
            }
            if !has_parameter(&expr)? {
                return Ok(Transformed::new(expr, false, TreeNodeRecursion::Jump));
            }

            let data_type = expr.get_type(&DFSchema::empty())?;
            ensure_supported(&data_type)?;
            // A limit on a row number determines how many rows of each series are read.
            if has_window && data_type.is_integer() {
                return not_impl_err!("an integer slot in a plan with a window function");
            }
            let mut constants = constants.borrow_mut();
            let index = constants.iter().position(|other| *other == expr);
            let index = index.unwrap_or_else(|| {
                constants.push(expr);
                constants.len() - 1
            });
            let slot = slot(index, data_type);
            Ok(Transformed::new(slot, true, TreeNodeRecursion::Jump))
        };
        let plan = plan.transform_up_dyn(|node| {
            rewrite_node_exprs(node, |expr| expr.transform_down_dyn(replace))
        })?;

        let columns = fields.iter().enumerate().map(|(position, field)| {
            Field::new(parameter_name(position), field.data_type().clone(), false)
        });
        let schema = Arc::new(Schema::new(columns.collect::<Vec<_>>()));
        let columns = DFSchema::try_from(schema.clone())?;
        let mut formulas = Vec::new();
        for constant in constants.into_inner() {
            formulas.push(create_physical_expr(
                &in_terms_of_columns(constant, &columns, &mut inputs.sources)?,
                &columns,
                session.execution_props(),
                &PhysicalPlanningContext::default(),
            )?);
        }

        let formulas = SlotFormulas {
            inputs: inputs.sources,
            replaced: inputs.replaced,
            schema: Some(schema),
            formulas,
        };
        Ok((plan.data, formulas))
    }

    /// Returns whether a plan with these slots holds for any value of literal number `index`.
    pub(super) fn replaces(&self, index: usize) -> bool {
        self.replaced.contains(&index)
    }

    /// Returns the number of slots.
    pub(super) fn count(&self) -> usize {
        self.formulas.len()
    }

    /// Returns the values of the slots. Returns `None` if the literals must be planned as they are,
    /// for example because one is invalid or out of range.
    pub(crate) fn evaluate(&self, literals: &[Literal], now: Timestamp) -> Option<SlotValues> {
        let Some(schema) = &self.schema else {
            return Some(SlotValues::default());
        };
        let column = |input: &Input| input.value(literals, now)?.to_array().ok();
        let columns = self.inputs.iter().map(column).collect::<Option<_>>()?;
        let row = RecordBatch::try_new(schema.clone(), columns).ok()?;

        let evaluate = |formula: &Arc<dyn PhysicalExpr>| {
            let value = match formula.evaluate(&row).ok()? {
                ColumnarValue::Array(array) => ScalarValue::try_from_array(&array, 0).ok()?,
                ColumnarValue::Scalar(value) => value,
            };
            match value {
                ScalarValue::Float64(Some(number)) if !number.is_normal() => None,
                value => (!value.is_null()).then_some(value),
            }
        };
        let values = self.formulas.iter().map(evaluate);
        values.collect::<Option<_>>().map(SlotValues)
    }
}

fn has_parameter(expr: &Expr) -> Result<bool> {
    expr.exists_dyn(|part| Ok(matches!(part, Expr::Placeholder(_))))
}

/// Returns whether `expr` compares a parameter with a cast to an integer. Only for a literal does the
/// optimizer remove a widening cast, which lets the comparison guard a term that can fail.
fn compares_integer_cast(expr: &Expr) -> Result<bool> {
    let is_cast = |operand: &Expr| {
        matches!(operand, Expr::Cast(cast) if cast.field.data_type().is_integer())
            && operand.any_column_refs()
    };
    let has_cast = match expr {
        Expr::BinaryExpr(binary) => is_cast(&binary.left) || is_cast(&binary.right),
        Expr::Between(range) => is_cast(&range.expr),
        Expr::InList(test) => is_cast(&test.expr),
        _ => false,
    };
    Ok(has_cast && has_parameter(expr)?)
}

/// Replaces the parameters in `constant` with the `columns` of their names. Marks the `inputs` that
/// it casts to dates.
fn in_terms_of_columns(constant: Expr, columns: &DFSchema, inputs: &mut [Input]) -> Result<Expr> {
    let formula = constant.transform_down_dyn(|expr| match &expr {
        Expr::Placeholder(parameter) => {
            let column = Column::new_unqualified(parameter.id.as_str());
            Ok(Transformed::yes(Expr::Column(column)))
        }
        Expr::Cast(cast) if let Expr::Placeholder(parameter) = &*cast.expr => {
            let column = Column::new_unqualified(parameter.id.as_str());
            let input = &mut inputs[columns.index_of_column(&column)?];
            if let Input::Text(literal) = *input {
                ensure_supported(cast.field.data_type())?;
                if *cast.field.data_type() == DataType::Date32 {
                    *input = Input::Date(literal);
                }
            }
            Ok(Transformed::no(expr))
        }
        _ => Ok(Transformed::no(expr)),
    })?;
    Ok(formula.data)
}

/// Rejects a decimal, for example, because the optimizer removes the casts around such a literal.
fn ensure_supported(data_type: &DataType) -> Result<()> {
    use DataType::{Date32, Float64, Int32, Int64, Timestamp, UInt64};
    if data_type.is_string()
        || matches!(
            data_type,
            Timestamp(..) | Date32 | Int32 | Int64 | UInt64 | Float64
        )
    {
        Ok(())
    } else {
        not_impl_err!("a slot of type {data_type}")
    }
}
