//! Expressions that each copy a large value for every row of a batch.
//!
//! Each gives no more than a batch may take, but a step computes all of them before it gives one: a hundred casts to 16 kB are 13 GB. Where a plan
//! has more than a few, each goes through a function that asks whether the query may go on. So does a text that rows share before a cast copies it.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result, resources_err};
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::{Cast, TryCast};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{ColumnarValue, Expr, ExprSchemable, LogicalPlan};

use super::MAX_WHOLE_BYTES;
use super::bytes::{is_copied, is_shared, shared_texts};
use crate::expressions::changed;
use crate::functions::unchanged::Unchanged;
use crate::stop;

/// Such expressions of a plan that need not ask.
const FEW: usize = 4;

/// Gives a session the function.
pub(crate) fn register(session: &mut SessionState) {
    Afforded.register(session);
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
        Ok(if unshares { Transformed::yes(Afforded.of(within.data)) } else { within })
    })?;
    Ok(if are_many && copies && !is_followed { Transformed::yes(Afforded.of(part.data)) } else { part })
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

/// Gives what it gets, if the query may go on and that may be copied.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Afforded;

impl Unchanged for Afforded {
    const NAME: &str = "alluvium.afforded";

    fn look(&self, values: &ColumnarValue) -> Result<()> {
        stop::check_current()?;
        let ColumnarValue::Array(values) = values else { return Ok(()) };
        match shared_texts(values) {
            ..=MAX_WHOLE_BYTES => Ok(()),
            bytes => resources_err!("the texts of one batch would take {bytes} bytes, the limit is {MAX_WHOLE_BYTES}"),
        }
    }
}
