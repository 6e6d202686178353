//! Optimizer rule that moves filters below an `ASOF JOIN`, so that they prune its scans.
//!
//! A condition on the left input alone moves there. If it only uses join keys, it applies to the
//! right input too. Any other condition stays above the join: removing a right row would make a
//! more distant one the nearest.

use std::collections::HashMap;
use std::sync::Arc;

use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, Result};
use datafusion::logical_expr::utils::{conjunction, split_conjunction_owned};
use datafusion::logical_expr::{Expr, Filter, LogicalPlan, UserDefinedLogicalNodeCore};
use datafusion::optimizer::{ApplyOrder, OptimizerConfig, OptimizerRule};

use super::node::AsOfJoin;
use crate::walk::WalkTree;

/// The optimizer rule; see the module documentation.
#[derive(Debug)]
pub struct PushFilterBelowAsOfJoin;

impl OptimizerRule for PushFilterBelowAsOfJoin {
    fn name(&self) -> &str {
        "push_filter_below_asof_join"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::TopDown)
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        _config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        if let LogicalPlan::Filter(filter) = &plan
            && let LogicalPlan::Extension(extension) = filter.input.as_ref()
            && let Some(join) = extension.node.as_any().downcast_ref::<AsOfJoin>()
            && let Some(pushed) = push_down(&filter.predicate, join)?
        {
            return Ok(Transformed::yes(pushed));
        }
        Ok(Transformed::no(plan))
    }
}

/// Returns the filtered join, or `None` if no part of `predicate` can move.
fn push_down(predicate: &Expr, join: &AsOfJoin) -> Result<Option<LogicalPlan>> {
    let is_left = |column: &&Column| join.left.schema().has_column(column);
    let (left_terms, remaining): (Vec<Expr>, Vec<Expr>) =
        split_conjunction_owned(predicate.clone())
            .into_iter()
            .partition(|term| !term.is_volatile() && term.column_refs().iter().all(is_left));
    if left_terms.is_empty() {
        return Ok(None);
    }

    let right_keys: HashMap<&Column, &Expr> = join
        .left_exprs
        .iter()
        .zip(&join.right_exprs)
        .skip(1)
        .filter_map(|(left, right)| Some((left.try_as_col()?, right)))
        .collect();
    let mut right_terms = Vec::new();
    for term in &left_terms {
        if term
            .column_refs()
            .iter()
            .all(|c| right_keys.contains_key(c))
        {
            let term = term.clone().transform_up_dyn(|expr| {
                let key = expr.try_as_col().and_then(|c| right_keys.get(c).copied());
                Ok(match key {
                    Some(key) => Transformed::yes(key.clone().unalias()),
                    None => Transformed::no(expr),
                })
            })?;
            right_terms.push(term.data);
        }
    }

    let inputs = vec![
        with_filter(join.left.clone(), left_terms)?,
        with_filter(join.right.clone(), right_terms)?,
    ];
    let join = join.with_exprs_and_inputs(join.expressions(), inputs)?;
    with_filter(join.into_plan(), remaining).map(Some)
}

fn with_filter(input: LogicalPlan, terms: Vec<Expr>) -> Result<LogicalPlan> {
    match conjunction(terms) {
        Some(predicate) => Filter::try_new(predicate, Arc::new(input)).map(LogicalPlan::Filter),
        None => Ok(input),
    }
}
