//! Moves the constant expressions over parameters out of an analyzed plan, and evaluates them.
//!
//! `time >= CAST($1 AS TIMESTAMP) - $2` becomes `time >= $slot 0`. The expression already has the
//! casts and the time zone that the analyzer gives any other, so no rule is repeated here.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Column, DFSchema, Result, ScalarValue, not_impl_err};
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::{ColumnarValue, Expr, ExprSchemable, LogicalPlan, lit};
use datafusion::physical_expr::{PhysicalExpr, create_physical_expr};
use model::Timestamp;
use sql::expr_util::rewrite_node_exprs;
use sql::walk::{WalkPlan, WalkTree};

use super::cacheability::has_logical_expr;
use super::fingerprint::Literal;
use super::inputs::{Input, Inputs, parameter_name, parameter_position};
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
    /// Returns `plan` with slots, and their formulas. A number that the optimizer must see gets its
    /// value from `literals` again, so that the plan holds only for that value.
    ///
    /// # Errors
    ///
    /// Fails if another parameter is converted to a type for which a literal is planned differently.
    pub(crate) fn extract(
        plan: LogicalPlan,
        mut inputs: Inputs,
        literals: &[Literal],
        session: &SessionState,
    ) -> Result<(LogicalPlan, SlotFormulas)> {
        let has_rank = has_logical_expr(&plan, &is_rank);
        let constants = RefCell::new(Vec::new());
        let replaced = RefCell::new(take(&mut inputs.replaced));
        let restore = |expr: Expr| -> Result<Transformed<Expr>> {
            let replaced = &mut replaced.borrow_mut();
            let expr = restore_numbers(expr, &inputs.sources, literals, replaced)?;
            Ok(Transformed::new(expr, true, TreeNodeRecursion::Jump))
        };
        let replace = |expr: Expr| {
            if compares_integer_cast(&expr)? {
                return restore(expr);
            }
            if matches!(expr, Expr::Alias(_)) || expr.any_column_refs() || expr.contains_outer() {
                return Ok(Transformed::no(expr));
            }
            if !has_parameter(&expr)? {
                return Ok(Transformed::new(expr, false, TreeNodeRecursion::Jump));
            }

            let data_type = expr.get_type(&DFSchema::empty())?;
            // A limit on a rank determines how many rows of each series are read.
            if !is_supported(&data_type) || (has_rank && data_type.is_integer()) {
                return restore(expr);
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
        let plan = plan.transform_up_with_subqueries_dyn(|node| {
            rewrite_node_exprs(node, |expr| expr.transform_down_dyn(replace))
        })?;

        let constants = constants.into_inner().into_iter();
        let constants =
            constants.map(|constant| in_terms_of_columns(constant, &mut inputs.sources));
        let constants: Vec<Expr> = constants.collect::<Result<_>>()?;
        let mut columns = Vec::new();
        for (position, input) in inputs.sources.iter().enumerate() {
            let Some(value) = input.value(literals, Timestamp(0)) else {
                return not_impl_err!("a slot for this spelling of a literal");
            };
            let name = parameter_name(position);
            columns.push(Field::new(name, value.data_type(), false));
        }
        let schema = Arc::new(Schema::new(columns));
        let columns = DFSchema::try_from(schema.clone())?;
        let mut formulas = Vec::new();
        for constant in &constants {
            formulas.push(create_physical_expr(
                constant,
                &columns,
                session.execution_props(),
                &PhysicalPlanningContext::default(),
            )?);
        }

        let formulas = SlotFormulas {
            inputs: inputs.sources,
            replaced: replaced.into_inner(),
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

fn is_rank(expr: &Expr) -> bool {
    matches!(expr, Expr::WindowFunction(call)
        if matches!(call.fun.name(), "row_number" | "rank" | "dense_rank"))
}

/// Returns the position of `expr` in `inputs`, if it is a parameter.
fn as_input(expr: &Expr, inputs: &[Input]) -> Option<usize> {
    let Expr::Placeholder(parameter) = expr else {
        return None;
    };
    parameter_position(&parameter.id).filter(|position| *position < inputs.len())
}

/// Replaces the parameters in `expr` with their `literals`, which it removes from `replaced`. Fails
/// unless all are numbers, because the analyzer has further rules for a literal text.
fn restore_numbers(
    expr: Expr,
    inputs: &[Input],
    literals: &[Literal],
    replaced: &mut BTreeSet<usize>,
) -> Result<Expr> {
    let restored = expr.transform_up_dyn(|part| {
        let Some(input) = as_input(&part, inputs).map(|position| inputs[position]) else {
            return Ok(Transformed::no(part));
        };
        match (input, input.value(literals, Timestamp(0))) {
            (Input::Integer(literal) | Input::Float(literal), Some(value)) => {
                replaced.remove(&literal);
                Ok(Transformed::yes(lit(value)))
            }
            _ => not_impl_err!("a slot whose value the optimizer needs"),
        }
    })?;
    Ok(restored.data)
}

/// Replaces the parameters in `constant` with the columns of their names. Marks the `inputs` that it
/// casts to dates, and adds one for each text that it casts to a timestamp.
fn in_terms_of_columns(constant: Expr, inputs: &mut Vec<Input>) -> Result<Expr> {
    let column = |position: usize| Expr::Column(Column::new_unqualified(parameter_name(position)));
    let formula = constant.transform_down_dyn(|mut expr| {
        if let Some(position) = as_input(&expr, inputs) {
            return Ok(Transformed::yes(column(position)));
        }
        if let Expr::Cast(cast) = &mut expr
            && let Some(position) = as_input(&cast.expr, inputs)
            && let Input::Text(literal) | Input::Date(literal) = inputs[position]
        {
            match cast.field.data_type() {
                DataType::Date32 => inputs[position] = Input::Date(literal),
                // Another formula may need the text as it was written.
                DataType::Timestamp(..) => {
                    *cast.expr = column(inputs.len());
                    inputs.push(Input::Time(literal));
                }
                other if !is_supported(other) => return not_impl_err!("a slot of type {other}"),
                _ => {}
            }
        }
        Ok(Transformed::yes(expr))
    })?;
    Ok(formula.data)
}

/// Excludes a decimal, for example, because the optimizer removes the casts around such a literal.
fn is_supported(data_type: &DataType) -> bool {
    use DataType::{Date32, Float64, Int32, Int64, Timestamp, UInt64};
    data_type.is_string()
        || matches!(
            data_type,
            Timestamp(..) | Date32 | Int32 | Int64 | UInt64 | Float64
        )
}
