//! The facts about a whole query that the planning of its scans depends on.

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{Expr, LogicalPlan};
use sql::walk::WalkPlan;

/// An extension of the session that plans a query. By default, scans declare no order.
#[derive(Clone, Default)]
pub(crate) struct ScanInputs {
    /// Whether scans declare their output ordering.
    ///
    /// They do not if nothing needs it, because an ordered scan reads all days at once. Nor do they
    /// below window functions, which need the order by device (`optimizer::device_order`).
    pub declares_order: bool,
    /// Whether a scan of latest rows may be ordered after the plan is complete
    /// (`optimizer::device_groups`).
    pub allows_device_order: bool,
    /// The leading keys by which the query sorts rows that are not aggregated. A scan merges its
    /// sources to declare an ordering only if that starts with one of them.
    pub sort_keys: BTreeSet<String>,
    /// The number of tasks, if the query reads only from this node and is not worth all its threads.
    pub tasks: Option<usize>,
}

impl ScanInputs {
    /// Returns the inputs for an unoptimized `plan`.
    pub(crate) fn of(plan: &LogicalPlan) -> Result<ScanInputs> {
        Ok(ScanInputs {
            declares_order: benefits_from_scan_order(plan)?,
            allows_device_order: true,
            sort_keys: sort_keys(plan)?,
            tasks: None,
        })
    }

    /// Returns `session` with these inputs.
    pub(crate) fn attach_to(self, mut session: SessionState) -> SessionState {
        let config = session.config_mut();
        if let Some(tasks) = self.tasks {
            config.options_mut().execution.target_partitions = tasks;
        }
        config.set_extension(Arc::new(self));
        session
    }
}

/// Returns whether the plan or one of its subqueries sorts or groups, and none has a window
/// function.
fn benefits_from_scan_order(plan: &LogicalPlan) -> Result<bool> {
    let mut sorts_or_groups = false;
    let mut has_windows = false;
    plan.apply_with_subqueries_dyn(|node| {
        sorts_or_groups |= matches!(
            node,
            LogicalPlan::Sort(_) | LogicalPlan::Aggregate(_) | LogicalPlan::Distinct(_)
        );
        has_windows |= matches!(node, LogicalPlan::Window(_));
        Ok(TreeNodeRecursion::Continue)
    })?;
    Ok(sorts_or_groups && !has_windows)
}

/// Returns the leading keys of the sorts that have no aggregate below them, under every name that
/// they have between the scan and the sort. Groups are cheaper to sort than rows are to merge.
fn sort_keys(plan: &LogicalPlan) -> Result<BTreeSet<String>> {
    let column_name = |expr: &Expr| expr.try_as_col().map(|column| column.name.clone());
    let mut names: BTreeSet<String> = BTreeSet::new();
    // Top-down: a name is used before its alias is defined.
    plan.apply_with_subqueries_dyn(|node| {
        match node {
            LogicalPlan::Sort(sort) => {
                names.extend(sort.expr.first().and_then(|key| column_name(&key.expr)));
            }
            LogicalPlan::Aggregate(_) | LogicalPlan::Distinct(_) => names.clear(),
            LogicalPlan::Projection(projection) => {
                for expr in &projection.expr {
                    if let Expr::Alias(alias) = expr
                        && names.contains(&alias.name)
                    {
                        names.extend(column_name(&alias.expr));
                    }
                }
            }
            _ => {}
        }
        Ok(TreeNodeRecursion::Continue)
    })?;

    Ok(names)
}
