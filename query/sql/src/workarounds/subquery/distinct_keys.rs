//! Deduplicates the subquery side of `IN`, `EXISTS` and their negations.
//!
//! The hash join of DataFusion 55.2 enumerates all pairs of rows with equal keys, even in semi,
//! anti and mark joins. Keys are usually tags here, with thousands of rows per value on both sides:
//!
//! `SELECT count(*) FROM range(20000) WHERE value % 2 IN (SELECT value % 2 FROM range(20000))`
//!
//! Stock DataFusion takes seconds, and four times as long for twice the rows.

use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{JoinType, Result};
use datafusion::logical_expr::{Aggregate, Expr, ExprSchemable, Join, LogicalPlan};
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};

/// Optimizer rule that groups the right side of a semi, anti or mark join by its keys. Runs after
/// decorrelation.
#[derive(Debug)]
pub struct DeduplicateSubqueryKeys;

impl OptimizerRule for DeduplicateSubqueryKeys {
    fn name(&self) -> &str {
        "deduplicate_subquery_keys"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        _config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        let LogicalPlan::Join(mut join) = plan else {
            return Ok(Transformed::no(plan));
        };
        let Some(columns) = keys_to_deduplicate(&join) else {
            return Ok(Transformed::no(LogicalPlan::Join(join)));
        };
        join.right = Arc::new(LogicalPlan::Aggregate(Aggregate::try_new(
            join.right,
            columns,
            Vec::new(),
        )?));
        Ok(Transformed::yes(LogicalPlan::Join(join)))
    }
}

/// Returns the key columns of the right input if duplicates are possible there and do not affect
/// the result.
fn keys_to_deduplicate(join: &Join) -> Option<Vec<Expr>> {
    let is_existence_join = matches!(
        join.join_type,
        JoinType::LeftSemi | JoinType::LeftAnti | JoinType::LeftMark
    );
    if !is_existence_join
        || join.filter.is_some()
        || join.on.iter().any(|(_, key)| key.is_volatile())
    {
        return None;
    }

    let schema = join.right.schema();
    let mut indices: Vec<usize> = join
        .on
        .iter()
        .flat_map(|(_, key)| key.column_refs())
        .map(|column| schema.maybe_index_of_column(column))
        .collect::<Option<_>>()?;
    indices.sort_unstable();
    indices.dedup();
    let columns: Vec<Expr> = indices
        .into_iter()
        .map(|index| Expr::from(schema.qualified_field(index)))
        .collect();

    let is_groupable = |data_type: DataType| {
        !data_type.is_nested() && !data_type.is_null() && !data_type.is_floating()
    };
    let are_groupable = columns
        .iter()
        .all(|column| column.get_type(schema.as_ref()).is_ok_and(is_groupable));
    // The mark column takes the qualifier of these columns, which must not change when some are
    // dropped.
    let is_one_table = schema
        .iter()
        .all(|(table, _)| table == schema.qualified_field(0).0);
    // An input with outer references has yet to be decorrelated, and an aggregate would prevent
    // that.
    let is_decorrelated = join.right.all_out_ref_exprs().is_empty();

    (!columns.is_empty()
        && are_groupable
        && is_one_table
        && is_decorrelated
        && !is_aggregated(&join.right))
    .then_some(columns)
}

/// Returns whether the input is already aggregated, by this rule or otherwise, and so probably has
/// few duplicates.
fn is_aggregated(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Aggregate(_) => true,
        LogicalPlan::SubqueryAlias(_) | LogicalPlan::Projection(_) | LogicalPlan::Filter(_) => {
            plan.inputs().into_iter().all(is_aggregated)
        }
        _ => false,
    }
}
