//! Discards multi-column orderings that DataFusion 55.2 infers incorrectly and then uses to remove
//! a sort (datafusion-physical-expr).
//!
//! - Sort keys after a unique key are redundant, but a projection keeps the position of the group
//!   key rather than its column (`projected_constraints`). In `SELECT count(*), v` the count is
//!   taken for the key.
//! - A hash join is assumed to be ordered by one input and, within that, by the other. This is
//!   false if the first input has ties (`join_suffix`).
//!
//! ```sql
//! SET datafusion.execution.target_partitions = 1;
//! SELECT count(*) AS c, v, rank() OVER (ORDER BY count(*)) FROM (VALUES (1), (4), (2), (3)) t(v)
//! GROUP BY v ORDER BY c, v
//! -- correct: 1, 1, 1; 1, 2, 1; 1, 3, 1; 1, 4, 1
//! -- stock: 1, 1, 1; 1, 4, 1; 1, 2, 1; 1, 3, 1
//! ```
//!
//! In plans that need a multi-column ordering, [`DiscardInvalidOrderings`] resets the properties
//! where the wrong inference starts.
//!
//! A further case:
//!
//! ```sql
//! -- A hash join with ties.
//! WITH t(k, v) AS (VALUES (1, 1), (1, 2)), u(k, v) AS (VALUES (1, 5), (1, 5))
//! SELECT p.v AS x, b.v AS y FROM (SELECT * FROM t ORDER BY v LIMIT 9) b
//! JOIN (SELECT * FROM u ORDER BY v LIMIT 9) p ON p.k = b.k ORDER BY x, y
//! -- correct: 5, 1; 5, 1; 5, 2; 5, 2
//! -- stock: 5, 1; 5, 2; 5, 1; 5, 2
//! ```

use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Constraint, JoinType, Result};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::joins::HashJoinExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::{
    ChildrenPropertiesMode, ExecutionPlan, ExecutionPlanProperties, ReplaceChildrenOptions,
};

use crate::walk::WalkTree;
use crate::workarounds::reset_properties::ResetPropertiesExec;

type PlanRef = Arc<dyn ExecutionPlan>;

/// Physical optimizer rule that discards invalid orderings. Runs after join selection and before
/// sorts are placed.
#[derive(Debug)]
pub struct DiscardInvalidOrderings;

impl PhysicalOptimizerRule for DiscardInvalidOrderings {
    fn optimize(&self, plan: PlanRef, _config: &ConfigOptions) -> Result<PlanRef> {
        if !plan.exists_dyn(|operator| Ok(ordering_len(operator) > 1))? {
            return Ok(plan);
        }

        let has_invalid_key = plan.exists_dyn(|operator| Ok(reports_invalid_key(operator)))?;
        let plan = plan.transform_up_dyn(|operator| {
            if has_invalid_key
                && operator
                    .downcast_ref::<AggregateExec>()
                    .is_some_and(emits_final_groups)
            {
                return Ok(Transformed::yes(
                    Arc::new(ResetPropertiesExec::new(operator)) as PlanRef,
                ));
            }

            let Some(join) = operator.downcast_ref::<HashJoinExec>() else {
                return Ok(Transformed::no(operator));
            };
            let has_order = |operator: &PlanRef| {
                Ok(operator.output_ordering().is_some() || ordering_len(operator) > 0)
            };
            if !matches!(join.join_type(), JoinType::Inner | JoinType::Right)
                || !join.left().exists_dyn(has_order)?
            {
                return Ok(Transformed::no(operator));
            }

            let inputs = vec![
                Arc::new(ResetPropertiesExec::new(join.left().clone())) as PlanRef,
                join.right().clone(),
            ];
            operator
                .replace_children(
                    inputs,
                    ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute),
                )
                .map(Transformed::yes)
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "DiscardInvalidOrderings"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// Returns the length of the longest ordering that an operator sorts by or requires.
fn ordering_len(operator: &PlanRef) -> usize {
    let sorted = operator
        .downcast_ref::<SortExec>()
        .map(|sort| sort.expr().len());
    let required = operator
        .required_input_ordering()
        .into_iter()
        .flatten()
        .map(|order| order.first().len());
    required.chain(sorted).max().unwrap_or(0)
}

fn emits_final_groups(aggregate: &AggregateExec) -> bool {
    *aggregate.mode() != AggregateMode::Partial && !aggregate.group_expr().is_empty()
}

/// Returns whether an operator reports a key whose columns are not copies of a key of its input.
fn reports_invalid_key(operator: &PlanRef) -> bool {
    let (values, group_key_len): (Vec<&Arc<dyn PhysicalExpr>>, _) =
        if let Some(projection) = operator.downcast_ref::<ProjectionExec>() {
            (
                projection
                    .expr()
                    .iter()
                    .map(|column| &column.expr)
                    .collect(),
                None,
            )
        } else if let Some(aggregate) = operator.downcast_ref::<AggregateExec>() {
            let groups = aggregate.group_expr().expr();
            (
                groups.iter().map(|(value, _)| value).collect(),
                Some(groups.len()),
            )
        } else {
            return false;
        };

    let source_column = |index: &usize| Some(values.get(*index)?.downcast_ref::<Column>()?.index());
    unique_keys(operator)
        .filter(|key| Some(key.len()) != group_key_len)
        .any(|key| {
            let source_columns: Vec<usize> = key.iter().filter_map(source_column).collect();
            !unique_keys(operator.children()[0]).any(|input_key| {
                input_key
                    .iter()
                    .all(|column| source_columns.contains(column))
            })
        })
}

/// Returns the column indices of each unique key.
fn unique_keys(operator: &PlanRef) -> impl Iterator<Item = &Vec<usize>> {
    operator
        .equivalence_properties()
        .constraints()
        .iter()
        .map(|(Constraint::PrimaryKey(key) | Constraint::Unique(key))| key)
}
