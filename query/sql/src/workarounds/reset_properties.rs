//! Resets equivalence properties where DataFusion 55.2 propagates them incorrectly.
//!
//! From `b.k = 2` DataFusion infers that the column is constant, and drops it from sort and group
//! keys. Above an outer join, `ROLLUP`, `CUBE` or `GROUPING SETS` the column can also be NULL, but
//! the constant is kept (datafusion-physical-expr, `EquivalenceGroup::join`):
//!
//! ```sql
//! WITH t(k) AS (VALUES (1), (2), (3))
//! SELECT b.k FROM t a LEFT JOIN t b ON a.k = b.k AND b.k = 2 ORDER BY b.k NULLS FIRST
//! -- correct: NULL; NULL; 2
//! -- stock: 2; NULL; NULL
//! ```
//!
//! [`ResetProperties`] inserts a [`ResetPropertiesExec`], which passes batches through and reports
//! no properties. The operator is serialized with the plan, because remote nodes derive the
//! properties again. It is also inserted:
//!
//! - Above a `UNION ALL` with an input that has equal columns. A sort pushed into that input would
//!   lose one of them, and the plan would fail its ordering check (`calculate_union`).
//! - Below a join, for the same reason: a join drops a constant whose value is unknown
//!   (`EquivalenceClass::try_with_offset`).
//! - Above a `UNION ALL` whose inputs each have a different constant in one column. A sort would
//!   omit that column, and its partitions, which share one top-k threshold, would discard each
//!   other's rows based on the remaining keys (`add_sort_above`, `TopK`).
//!
//! Further cases:
//!
//! ```sql
//! -- A constant below `ROLLUP`.
//! SET datafusion.execution.target_partitions = 1;
//! SELECT k FROM (VALUES (1), (2)) t(k) WHERE k = 2 GROUP BY ROLLUP (k) ORDER BY k
//! -- correct: 2; NULL
//! -- stock: NULL; 2
//!
//! -- A `UNION ALL` input with equal columns.
//! WITH t(k, v) AS (VALUES ('a', 2), ('a', 1))
//! SELECT k, 'd' AS c, v FROM t UNION ALL SELECT k, k AS c, v FROM t ORDER BY 1, 2, 3
//! -- correct: a, a, 1; a, a, 2; a, d, 1; a, d, 2
//! -- stock: error: does not satisfy order requirements
//!
//! -- A constant of unknown value below a join.
//! SELECT c, v FROM range(2) a
//! JOIN (SELECT value AS v, 'x' AS c FROM range(20000) WHERE value % 2 = 0) b ON a.value = v
//! ORDER BY c, v
//! -- correct: x, 0
//! -- stock: error: does not satisfy order requirements
//!
//! -- `UNION ALL` inputs with different constants.
//! WITH t(v) AS (VALUES (1), (2), (3)) SELECT 'z' AS k, v FROM t WHERE v > 2
//! UNION ALL SELECT 'y', v FROM t WHERE v < 3 ORDER BY k, v DESC LIMIT 1
//! -- correct: y, 2
//! -- stock: z, 3
//! ```

use std::fmt;
use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{JoinType, Result, Statistics};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::{Column, Literal};
use datafusion::physical_expr::{AcrossPartitions, EquivalenceProperties, PhysicalExpr};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::joins::{HashJoinExec, NestedLoopJoinExec, SortMergeJoinExec};
use datafusion::physical_plan::statistics::{ChildStats, StatisticsArgs};
use datafusion::physical_plan::union::UnionExec;
use datafusion::physical_plan::{
    ChildrenPropertiesMode, DisplayAs, DisplayFormatType, ExecutionPlan, ExecutionPlanProperties,
    Partitioning, PlanProperties, ReplaceChildrenOptions,
};

use crate::walk::WalkTree;

/// Physical optimizer rule that inserts [`ResetPropertiesExec`]. Must run first, because the other
/// rules act on equivalence properties.
#[derive(Debug)]
pub struct ResetProperties;

impl PhysicalOptimizerRule for ResetProperties {
    fn optimize(
        &self,
        plan: Arc<dyn ExecutionPlan>,
        _config: &ConfigOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = plan.transform_up_dyn(|operator| {
            let has_grouping_sets = operator
                .downcast_ref::<AggregateExec>()
                .is_some_and(|aggregate| !aggregate.group_expr().is_single());
            if has_grouping_sets || (operator.is::<UnionExec>() && union_needs_reset(&operator)) {
                return Ok(Transformed::yes(
                    Arc::new(ResetPropertiesExec::new(operator)) as Arc<dyn ExecutionPlan>,
                ));
            }

            let Some(null_padded) = null_padded_sides(&operator) else {
                return Ok(Transformed::no(operator));
            };
            let inputs: Vec<_> = operator
                .children()
                .into_iter()
                .zip(null_padded)
                .map(|(input, null_padded)| {
                    (input.clone(), join_input_needs_reset(input, null_padded))
                })
                .collect();
            if !inputs.iter().any(|(_, needs_reset)| *needs_reset) {
                return Ok(Transformed::no(operator));
            }

            let new_inputs = inputs.into_iter().map(|(input, needs_reset)| {
                if needs_reset {
                    Arc::new(ResetPropertiesExec::new(input))
                } else {
                    input
                }
            });
            let options = ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute);
            operator
                .clone()
                .replace_children(new_inputs.collect(), options)
                .map(Transformed::yes)
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "ResetProperties"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

fn union_needs_reset(union: &Arc<dyn ExecutionPlan>) -> bool {
    let constants = union.equivalence_properties().constants();
    constants
        .iter()
        .any(|constant| constant.across_partitions == AcrossPartitions::Heterogeneous)
        || union.children().into_iter().any(has_equal_columns)
}

fn has_equal_columns(input: &Arc<dyn ExecutionPlan>) -> bool {
    input
        .equivalence_properties()
        .eq_group()
        .iter()
        .any(|class| class.iter().filter(|value| value.is::<Column>()).count() > 1)
}

/// Returns, for each input of a join, whether it may be padded with NULLs. Returns `None` for other
/// operators.
fn null_padded_sides(operator: &Arc<dyn ExecutionPlan>) -> Option<[bool; 2]> {
    let join = if let Some(join) = operator.downcast_ref::<HashJoinExec>() {
        *join.join_type()
    } else if let Some(join) = operator.downcast_ref::<NestedLoopJoinExec>() {
        *join.join_type()
    } else {
        operator.downcast_ref::<SortMergeJoinExec>()?.join_type()
    };
    match join {
        JoinType::Left => Some([false, true]),
        JoinType::Right => Some([true, false]),
        JoinType::Full => Some([true, true]),
        _ => Some([false, false]),
    }
}

/// Returns whether a join input has properties that do not hold above the join or that the join
/// loses.
fn join_input_needs_reset(input: &Arc<dyn ExecutionPlan>, is_null_padded: bool) -> bool {
    let equivalences = input.equivalence_properties();
    equivalences.eq_group().iter().any(|class| {
        let is_constant = class
            .iter()
            .any(|value| equivalences.is_expr_constant(value).is_some());
        is_null_padded || (is_constant && !class.iter().any(|value| value.is::<Literal>()))
    })
}

/// Passes batches through and discards the ordering, partitioning and equivalence properties of its
/// input.
#[derive(Debug)]
pub struct ResetPropertiesExec {
    input: Arc<dyn ExecutionPlan>,
    properties: Arc<PlanProperties>,
}

impl ResetPropertiesExec {
    /// Wraps `input`.
    pub fn new(input: Arc<dyn ExecutionPlan>) -> ResetPropertiesExec {
        let properties = PlanProperties::new(
            EquivalenceProperties::new(input.schema()),
            Partitioning::UnknownPartitioning(input.output_partitioning().partition_count()),
            input.pipeline_behavior(),
            input.boundedness(),
        );
        ResetPropertiesExec {
            input,
            properties: Arc::new(properties),
        }
    }
}

impl DisplayAs for ResetPropertiesExec {
    fn fmt_as(&self, _format: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ResetPropertiesExec")
    }
}

impl ExecutionPlan for ResetPropertiesExec {
    fn name(&self) -> &str {
        "ResetPropertiesExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        vec![&self.input]
    }

    fn benefits_from_input_partitioning(&self) -> Vec<bool> {
        vec![false]
    }

    fn apply_expressions(
        &self,
        _f: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn replace_children(
        self: Arc<Self>,
        mut children: Vec<Arc<dyn ExecutionPlan>>,
        _options: ReplaceChildrenOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(Arc::new(ResetPropertiesExec::new(children.swap_remove(0))))
    }

    #[allow(deprecated)] // Still required by the trait; DataFusion calls `replace_children`.
    fn with_new_children(
        self: Arc<Self>,
        children: Vec<Arc<dyn ExecutionPlan>>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        self.replace_children(
            children,
            ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute),
        )
    }

    fn child_stats_requests(&self, partition: Option<usize>) -> Vec<ChildStats> {
        vec![ChildStats::At(partition)]
    }

    fn statistics_from_inputs(
        &self,
        inputs: &[Arc<Statistics>],
        _args: &StatisticsArgs,
    ) -> Result<Arc<Statistics>> {
        // Drop the column statistics: from equal minimum and maximum a filter would infer the
        // constant again.
        Ok(Arc::new(Statistics {
            column_statistics: Statistics::unknown_column(&self.schema()),
            ..Statistics::clone(&inputs[0])
        }))
    }

    fn execute(
        &self,
        partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        self.input.execute(partition, context)
    }
}
