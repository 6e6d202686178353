//! Uncorrelated scalar subqueries, as in `v > (SELECT avg(v) FROM t)`.
//!
//! They are evaluated first, and the statement is planned with their values. DataFusion would run
//! them either as side plans, which cannot be split into stages, or as joins, which accept several
//! rows where only one is allowed. It also pushes a predicate without column references below an
//! aggregate, so `HAVING (SELECT …) > 5` would return a zero count instead of no row.

use std::cell::Cell;

use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{Expr, LogicalPlan, Subquery};
use sql::expr_util::rewrite_node_exprs;
use sql::walk::{WalkPlan, WalkTree};
use sql::workarounds::subquery::values;

/// Maximum total size in bytes of the values inlined into a plan, counting every occurrence.
const MAX_INLINED_BYTES: usize = 128 << 20;

/// Returns the uncorrelated scalar subqueries of `plan`, outer ones before those nested in them.
pub(crate) fn find_scalar_subqueries(plan: &LogicalPlan) -> Result<Vec<Subquery>> {
    let mut subqueries = Vec::new();
    plan.apply_with_subqueries_dyn(|node| {
        node.apply_expressions_dyn(|expression| {
            expression.apply_dyn(|e| {
                if let Expr::ScalarSubquery(subquery) = e
                    && subquery.outer_ref_columns.is_empty()
                {
                    subqueries.push(subquery.clone());
                }
                Ok(TreeNodeRecursion::Continue)
            })
        })
    })?;
    Ok(subqueries)
}

/// The values of the subqueries evaluated so far.
#[derive(Default)]
pub(crate) struct SubqueryResults(Vec<(Subquery, ScalarValue)>);

impl SubqueryResults {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, subquery: &Subquery) -> bool {
        self.0.iter().any(|(evaluated, _)| evaluated == subquery)
    }

    pub(crate) fn insert(&mut self, subquery: Subquery, value: ScalarValue) {
        self.0.push((subquery, value));
    }

    /// Replaces the evaluated subqueries in `plan` with their values, preserving column names.
    pub(crate) fn inline_into(&self, plan: LogicalPlan) -> Result<LogicalPlan> {
        if self.is_empty() {
            return Ok(plan);
        }

        let bytes = Cell::new(0);
        let inline_value = |e: Expr| {
            let subquery = match &e {
                Expr::ScalarSubquery(subquery) => Some(subquery),
                Expr::InList(test) => values::list_subquery(test),
                _ => None,
            };
            let result = self
                .0
                .iter()
                .find(|(evaluated, _)| Some(evaluated) == subquery);
            let Some((_, value)) = result else {
                return Ok(Transformed::no(e));
            };

            bytes.set(bytes.get() + value.size());
            if bytes.get() > MAX_INLINED_BYTES {
                let message = format!(
                    "scalar subquery results take more than {MAX_INLINED_BYTES} bytes in the \
                     plan: use a join instead"
                );
                return Err(crate::Error::MemoryLimitExceeded { message }.into_datafusion());
            }
            Ok(Transformed::yes(match e {
                Expr::InList(test) => values::expand_list(test, value)?,
                _ => Expr::Literal(value.clone(), None),
            }))
        };

        let plan = plan.transform_down_with_subqueries_dyn(|node| {
            rewrite_node_exprs(node, |expression| {
                expression.transform_down_dyn(inline_value)
            })
        })?;

        // A literal's nullability may differ from that of the subquery it replaces.
        let plan = plan.data.transform_up_with_subqueries_dyn(|node| {
            Ok(Transformed::yes(node.recompute_schema()?))
        })?;
        Ok(plan.data)
    }
}
