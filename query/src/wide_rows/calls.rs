//! Expressions that each copy a large value for every row of a batch.
//!
//! Each gives no more than a batch may take, but a step computes all of them before it gives one: a hundred casts to 16 kB are 13 GB. Where a plan
//! has more than a few, each goes through a function that asks whether the query may go on. So does a text that rows share before a cast copies it.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result, resources_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::{Cast, TryCast};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ExprSchemable, LogicalPlan, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};

use super::MAX_WHOLE_BYTES;
use super::bytes::{is_copied, is_shared, shared_texts};
use crate::expressions::changed;
use crate::stop;

/// Its name in plans; no statement can spell it without quotes.
const NAME: &str = "alluvium.afforded";
/// Such expressions of a plan that need not ask.
const FEW: usize = 4;

/// Gives a session the function.
pub(crate) fn register(session: &mut SessionState) {
    session.register_udf(Arc::new(ScalarUDF::new_from_impl(Afforded::new()))).expect("a session takes functions");
}

/// The plan, once it is optimised, with expressions that ask.
pub(crate) fn afforded(plan: LogicalPlan) -> Result<LogicalPlan> {
    let (mut copying, mut unsharing) = (0, false);
    plan.apply(|step| {
        let schema = merge_schema(&step.inputs());
        step.apply_expressions(|expression| {
            expression.apply(|part| {
                copying += usize::from(copies(part, &schema));
                unsharing |= unshares(part, &schema);
                Ok(TreeNodeRecursion::Continue)
            })
        })?;
        Ok(TreeNodeRecursion::Continue)
    })?;
    if copying <= FEW && !unsharing {
        return Ok(plan);
    }
    let plan = plan.transform_up(|step| {
        // What a scan is told is only looked at.
        if step.inputs().is_empty() {
            return Ok(Transformed::no(step));
        }
        let schema = merge_schema(&step.inputs());
        changed(step, |expression| asking(expression, &schema, copying > FEW, false))
    })?;
    Ok(plan.data)
}

/// `is_followed`: another that copies is computed of it next, and asks then. So a chain of them does not become twice as deep.
fn asking(part: Expr, schema: &DFSchema, are_many: bool, is_followed: bool) -> Result<Transformed<Expr>> {
    let (copies, unshares) = (copies(&part, schema), unshares(&part, schema));
    let mut is_first = true;
    let part = part.map_children(|within| {
        let within = asking(within, schema, are_many, std::mem::take(&mut is_first) && copies)?;
        Ok(if unshares { Transformed::yes(asked(within.data)) } else { within })
    })?;
    Ok(if are_many && copies && !is_followed { Transformed::yes(asked(part.data)) } else { part })
}

/// Whether it computes values of its own that may be large.
fn copies(part: &Expr, schema: &DFSchema) -> bool {
    let is_large = |kind: DataType| is_copied(&kind) || (is_shared(&kind) && matches!(part, Expr::ScalarFunction(_)));
    matches!(part, Expr::Cast(_) | Expr::TryCast(_) | Expr::Case(_) | Expr::ScalarFunction(_) | Expr::HigherOrderFunction(_))
        && part.get_type(schema).is_ok_and(is_large)
}

/// Whether it makes a copy for each row of a text that they may share.
fn unshares(part: &Expr, schema: &DFSchema) -> bool {
    let (Expr::Cast(Cast { expr, field }) | Expr::TryCast(TryCast { expr, field })) = part else { return false };
    is_copied(field.data_type()) && expr.get_type(schema).is_ok_and(|kind| is_shared(&kind))
}

fn asked(value: Expr) -> Expr {
    ScalarUDF::new_from_impl(Afforded::new()).call(vec![value])
}

/// Gives what it gets, if the query may go on and that may be copied.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Afforded {
    signature: Signature,
}

impl Afforded {
    fn new() -> Afforded {
        Afforded { signature: Signature::any(1, Volatility::Immutable) }
    }
}

impl ScalarUDFImpl for Afforded {
    fn name(&self) -> &str {
        NAME
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        Ok(given[0].clone())
    }

    fn return_field_from_args(&self, given: ReturnFieldArgs) -> Result<FieldRef> {
        Ok(given.arg_fields[0].clone())
    }

    fn invoke_with_args(&self, mut args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        stop::check_current()?;
        let value = args.args.swap_remove(0);
        match &value {
            ColumnarValue::Array(values) if shared_texts(values) > MAX_WHOLE_BYTES => {
                resources_err!("the texts of one batch would take {} bytes, the limit is {MAX_WHOLE_BYTES}", shared_texts(values))
            }
            _ => Ok(value),
        }
    }
}
