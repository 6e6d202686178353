//! `IN`, `EXISTS` and their opposites look at each key of their subquery once.
//!
//! DataFusion's hash join goes through all pairs of rows with the same key, also where it only asks whether there is one. Here a key is
//! mostly a tag, which thousands of rows have on both sides.

use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{JoinType, Result};
use datafusion::logical_expr::{Aggregate, Expr, ExprSchemable, Join, LogicalPlan};
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};

/// The rule; for plans whose subqueries have become joins.
#[derive(Debug)]
pub(crate) struct KeysOnce;

impl OptimizerRule for KeysOnce {
    fn name(&self) -> &str {
        "keys_once"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(&self, plan: LogicalPlan, _config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        let LogicalPlan::Join(mut join) = plan else { return Ok(Transformed::no(plan)) };
        let Some(columns) = repeated_keys(&join) else { return Ok(Transformed::no(LogicalPlan::Join(join))) };
        join.right = Arc::new(LogicalPlan::Aggregate(Aggregate::try_new(join.right, columns, Vec::new())?));
        Ok(Transformed::yes(LogicalPlan::Join(join)))
    }
}

/// The columns of its right input that a join looks at, if it makes no difference how often their values come, and they may come often.
fn repeated_keys(join: &Join) -> Option<Vec<Expr>> {
    let asks_whether = matches!(join.join_type, JoinType::LeftSemi | JoinType::LeftAnti | JoinType::LeftMark);
    if !asks_whether || join.filter.is_some() || join.on.iter().any(|(_, key)| key.is_volatile()) {
        return None;
    }
    let schema = join.right.schema();
    let mut places: Vec<usize> =
        join.on.iter().flat_map(|(_, key)| key.column_refs()).map(|column| schema.maybe_index_of_column(column)).collect::<Option<_>>()?;
    places.sort_unstable();
    places.dedup();
    let columns: Vec<Expr> = places.into_iter().map(|place| Expr::from(schema.qualified_field(place))).collect();
    let is_plain = |kind: DataType| !kind.is_nested() && !kind.is_null() && !kind.is_floating();
    let are_plain = columns.iter().all(|column| column.get_type(schema.as_ref()).is_ok_and(is_plain));
    // A mark is named after the table of these columns, if there is one: that must not change where some are left out.
    let is_one_table = schema.iter().all(|(table, _)| table == schema.qualified_field(0).0);
    // What still looks at the rows around it has yet to become a join itself, and a group would be in the way.
    let is_settled = join.right.all_out_ref_exprs().is_empty();
    (!columns.is_empty() && are_plain && is_one_table && is_settled && !are_groups(&join.right)).then_some(columns)
}

/// Whether the rows are groups already: those of this rule, or mostly as few.
fn are_groups(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Aggregate(_) => true,
        LogicalPlan::SubqueryAlias(_) | LogicalPlan::Projection(_) | LogicalPlan::Filter(_) => plan.inputs().into_iter().all(are_groups),
        _ => false,
    }
}
