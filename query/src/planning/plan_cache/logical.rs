//! Cached logical plans, for joins, unions and subqueries.
//!
//! Their physical plans depend on the rows that the inputs of joins have in each execution. The cache
//! therefore holds the last stage of the logical plan that does not depend on the values of its slots.
//! Binding turns the slots into literals, which all later passes can read.

use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{JoinType, Result};
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{Expr, LogicalPlan};
use sql::expr_util::rewrite_node_exprs;
use sql::walk::{WalkPlan, WalkTree};

use super::COLUMN_BYTES;
use super::cacheability::{has_subquery, is_immutable};
use crate::planning::plan_paths::only_scan;
use crate::scan::inputs::ScanInputs;
use crate::scan::slots::{SlotValues, has_slot};
use crate::scan::table_provider::ScanKind;

/// A logical plan that has been analyzed, and perhaps optimized.
#[derive(Clone)]
pub(crate) struct AnalyzedPlan {
    plan: LogicalPlan,
    is_optimized: bool,
    /// The inputs for the physical planner.
    pub scan_inputs: ScanInputs,
}

impl AnalyzedPlan {
    /// Prepares an analyzed `plan` with slots for the cache.
    pub(crate) fn new(
        mut plan: LogicalPlan,
        scan_inputs: ScanInputs,
        session: &SessionState,
    ) -> Result<AnalyzedPlan> {
        let mut is_optimized = false;
        if suits_slots(&plan)? {
            let optimizer = session.optimizer();
            let optimized = optimizer.optimize(plan.clone(), session, |_, _| {})?;
            if suits_slots(&optimized)? {
                plan = optimized;
                is_optimized = true;
            }
        }
        Ok(AnalyzedPlan {
            plan,
            is_optimized,
            scan_inputs,
        })
    }

    /// Returns the optimized form of a plan that has been bound.
    pub(crate) fn optimize(self, session: &SessionState) -> Result<LogicalPlan> {
        if self.is_optimized {
            Ok(self.plan)
        } else {
            session.optimizer().optimize(self.plan, session, |_, _| {})
        }
    }

    /// Returns a copy with `values` in place of the slots.
    pub(super) fn bind(&self, values: &SlotValues) -> Result<AnalyzedPlan> {
        let bind = |expr: Expr| {
            if has_slot(&expr) {
                values.bind(&expr).map(Transformed::yes)
            } else {
                Ok(Transformed::no(expr))
            }
        };
        let mut bound = self.clone();
        let plan = bound.plan;
        bound.plan = plan
            .transform_up_with_subqueries_dyn(|node| rewrite_node_exprs(node, bind))?
            .data;
        Ok(bound)
    }

    /// Returns the approximate size of the plan.
    pub(super) fn bytes(&self) -> Result<usize> {
        let mut bytes = 0;
        self.plan.apply_with_subqueries_dyn(|node| {
            // The fields themselves are mostly shared between nodes.
            bytes += node.schema().fields().len() * COLUMN_BYTES / 4;
            node.apply_expressions_dyn(|expr| {
                expr.apply_dyn(|part| {
                    bytes += size_of::<Expr>() + part.as_literal().map_or(0, |value| value.size());
                    Ok(TreeNodeRecursion::Continue)
                })
            })
        })?;
        Ok(bytes)
    }
}

/// Returns whether the optimizer treats the slots of `plan` as it does literals, and leaves them all in
/// expressions.
///
/// Only with literals does it skip the inputs of a union, or copy a filter to the other side of an
/// outer join. The scans of views and of neighbors keep their bounds to themselves. The optimizer also
/// evaluates the `now()` that the analyzer may have added.
fn suits_slots(plan: &LogicalPlan) -> Result<bool> {
    let is_unsuitable = |node: &LogicalPlan| match node {
        LogicalPlan::Join(join) => join.join_type != JoinType::Inner,
        LogicalPlan::Union(_) | LogicalPlan::Extension(_) => true,
        LogicalPlan::TableScan(_) => only_scan(node)
            .is_none_or(|(_, table)| !matches!(table.parts().2, ScanKind::All | ScanKind::Latest)),
        _ => false,
    };
    Ok(is_immutable(plan)
        && !has_subquery(plan)
        && !plan.exists_dyn(|node| Ok(is_unsuitable(node)))?)
}
