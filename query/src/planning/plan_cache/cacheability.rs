//! Checks whether a plan can be cached, and whether it is still valid.

use std::sync::Arc;

use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{Expr, LogicalPlan, Volatility};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Literal;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use model::{Catalog, DatabaseSchema, TableSchema};
use sql::bucket_steps::BucketStepsExec;
use sql::gap_fill::GapFillExec;
use sql::walk::{WalkPlan, WalkTree};

use crate::planning::plan_paths::only_scan;
use crate::scan::exec::{ShardScanExec, is_dynamic_filter};
use crate::scan::plan_util::scanned_shards;
use crate::scan::slots::has_physical_slot;

/// Maximum total size in bytes of the constants in a cached plan. A short statement can contain
/// `repeat('x', 100000)` many times.
const MAX_CONSTANTS_BYTES: usize = 16 << 10;
/// Operators that have no state across executions, or that clear it when reset.
const RESETTABLE_OPERATORS: [&str; 14] = [
    "ShardScanExec",
    "FilterExec",
    "ProjectionExec",
    "RepartitionExec",
    "CoalesceBatchesExec",
    "CoalescePartitionsExec",
    "CooperativeExec",
    "GlobalLimitExec",
    "LocalLimitExec",
    "SortPreservingMergeExec",
    "EmptyExec",
    "GapFillExec",
    "ResetPropertiesExec",
    "WindowExec",
];

/// Returns whether the physical plan of an unoptimized one may be cached. That requires it to read one
/// user table, without subqueries.
pub(crate) fn may_be_cached(plan: &LogicalPlan) -> bool {
    only_scan(plan).is_some() && !has_subquery(plan) && is_immutable(plan)
}

/// Returns whether an unoptimized plan may be cached once it is analyzed. That requires it to read only
/// user tables and constants.
pub(crate) fn may_be_cached_analyzed(plan: &LogicalPlan) -> bool {
    let is_other_source = |node: &LogicalPlan| match node {
        LogicalPlan::TableScan(_) => only_scan(node).is_none(),
        LogicalPlan::Values(_) | LogicalPlan::EmptyRelation(_) => false,
        _ => node.inputs().is_empty(),
    };
    let is_scan = |node: &LogicalPlan| matches!(node, LogicalPlan::TableScan(_));
    has_node(plan, &is_scan) && !has_node(plan, &is_other_source) && is_immutable(plan)
}

/// Returns whether `plan` is a query that calls only immutable functions.
pub(super) fn is_immutable(plan: &LogicalPlan) -> bool {
    let is_mutable = |expr: &Expr| match expr {
        Expr::ScalarFunction(call) => call.func.signature().volatility != Volatility::Immutable,
        _ => false,
    };
    let is_explanation =
        |node: &LogicalPlan| matches!(node, LogicalPlan::Explain(_) | LogicalPlan::Analyze(_));
    !has_node(plan, &is_explanation) && !has_logical_expr(plan, &is_mutable)
}

/// Returns whether an expression of `plan` is a subquery.
pub(super) fn has_subquery(plan: &LogicalPlan) -> bool {
    has_node(plan, &|node| matches!(node, LogicalPlan::Subquery(_)))
}

/// Returns whether a part of an expression in `plan` or its subqueries passes `test`.
pub(super) fn has_logical_expr(plan: &LogicalPlan, test: &dyn Fn(&Expr) -> bool) -> bool {
    has_node(plan, &|node| {
        let search =
            node.apply_expressions_dyn(|expr| expr.apply_dyn(|part| Ok(stop_if(test(part)))));
        !matches!(search, Ok(TreeNodeRecursion::Continue))
    })
}

/// Returns whether a node of `plan` or its subqueries passes `test`.
fn has_node(plan: &LogicalPlan, test: &dyn Fn(&LogicalPlan) -> bool) -> bool {
    let search = plan.apply_with_subqueries_dyn(|node| Ok(stop_if(test(node))));
    !matches!(search, Ok(TreeNodeRecursion::Continue))
}

fn stop_if(is_found: bool) -> TreeNodeRecursion {
    if is_found {
        TreeNodeRecursion::Stop
    } else {
        TreeNodeRecursion::Continue
    }
}

/// The part of the catalog that the plan of a table depends on.
pub(super) struct TableVersion {
    /// The database without its tables.
    database: Arc<DatabaseSchema>,
    table: Arc<TableSchema>,
}

/// Returns the only table that `plan` reads. That of a materialized view is its source.
pub(super) fn read_table(plan: &LogicalPlan) -> Option<TableVersion> {
    let source = only_scan(plan)?.1.without_other_tables();
    let (database, table, _) = source.parts();
    Some(TableVersion {
        database: database.clone(),
        table: table.view_source.as_ref().unwrap_or(table).clone(),
    })
}

impl TableVersion {
    /// Returns whether the names of the database and the table have the same meaning in `catalog`.
    pub(super) fn is_current(&self, catalog: &Catalog) -> bool {
        catalog
            .database(&self.database.name)
            .is_some_and(|database| {
                database.id == self.database.id
                    && database.options == self.database.options
                    && database.tables.get(&self.table.name) == Some(&self.table)
            })
    }
}

/// Returns whether one of the operator's own expressions passes `test`.
pub(super) fn has_expression(
    operator: &Arc<dyn ExecutionPlan>,
    test: fn(&Arc<dyn PhysicalExpr>) -> bool,
) -> bool {
    let mut found = false;
    let result = operator.apply_expressions(&mut |expression| {
        found |= test(expression);
        Ok(TreeNodeRecursion::Continue)
    });
    found || result.is_err()
}

/// Returns whether all operators of the plan can be reset for another execution, and have
/// their slots bound.
///
/// A plan that sorts or aggregates must read at most one shard or have no scan in series order,
/// because distributing it may otherwise require planning the statement again.
pub(super) fn is_resettable(plan: &Arc<dyn ExecutionPlan>) -> bool {
    let has_ordered_scan = plan.exists_dyn(|operator| {
        let config = operator.downcast_ref().map(ShardScanExec::config);
        Ok(config.is_some_and(|config| config.by_device.is_none())
            && operator.properties().output_ordering().is_some())
    });
    let is_final = scanned_shards(plan).len() < 2 || matches!(has_ordered_scan, Ok(false));

    let can_reset = |operator: &Arc<dyn ExecutionPlan>| -> Result<bool> {
        let is_sort = operator.is::<SortExec>();
        let is_aggregate = operator.is::<AggregateExec>();
        // Any other operator with a dynamic filter keeps the filter's last value.
        let renews_filter = is_sort || is_aggregate || operator.is::<ShardScanExec>();
        let binds_slots = operator.is::<FilterExec>() || operator.is::<GapFillExec>();
        if (!renews_filter && has_expression(operator, is_dynamic_filter))
            || (!binds_slots && has_expression(operator, has_physical_slot))
        {
            return Ok(false);
        }

        let steps = operator.downcast_ref::<BucketStepsExec>();
        Ok(RESETTABLE_OPERATORS.contains(&operator.name())
            || steps.is_some_and(BucketStepsExec::is_reusable)
            || (is_final && (is_sort || is_aggregate)))
    };

    plan.exists_dyn(|operator| Ok(!can_reset(operator)?))
        .is_ok_and(|has_stateful| !has_stateful)
}

/// Returns whether the plan's constants are small enough to cache. Their fixed overhead is not
/// counted, because the statement length limits their number.
pub(super) fn has_small_constants(plan: &Arc<dyn ExecutionPlan>) -> bool {
    let mut bytes = 0;
    let result = plan.apply_dyn(|operator| {
        operator.apply_expressions(&mut |expression| {
            expression.apply_dyn(|subexpr| {
                if let Some(constant) = subexpr.downcast_ref::<Literal>() {
                    bytes += constant.value().size() - size_of::<ScalarValue>();
                }
                Ok(TreeNodeRecursion::Continue)
            })
        })
    });
    result.is_ok() && bytes <= MAX_CONSTANTS_BYTES
}
