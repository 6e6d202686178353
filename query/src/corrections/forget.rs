//! Forgets what DataFusion knows of rows where it does not hold for those that are made of them.
//!
//! Of `w.device_id = 'p2'` it concludes that this column is the same in all rows, and leaves it out of sorts and groups. Above an
//! outer join, or among the groups of ROLLUP, CUBE and GROUPING SETS, the column is NULL too, but DataFusion goes on to think so
//! (datafusion-physical-expr 55.2, `EquivalenceGroup::join`). [`Forgetting`] puts a [`ForgetExec`] there, which passes rows on and
//! says nothing of them. It travels to other nodes with the plan, because they conclude anew.
//!
//! One stands above a UNION ALL, too, of which a part has equal columns. A sort would go into each part and lose one of them there, and the
//! plan be refused for lack of its order (`calculate_union`). Likewise below a join, which forgets that a column is the same in all rows
//! unless it knows the value (`EquivalenceClass::try_with_offset`).
//!
//! And above a UNION ALL whose parts have each their own value of a column. A sort would leave that column out, and its partitions would
//! then throw away each other's rows by the others: they share what the last of the first rows is (`add_sort_above`, `TopK`).

use std::fmt;
use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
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
    ChildrenPropertiesMode, DisplayAs, DisplayFormatType, ExecutionPlan, ExecutionPlanProperties, Partitioning, PlanProperties,
    ReplaceChildrenOptions,
};

/// The optimizer rule. It must be the first: the others act on what is known of rows.
#[derive(Debug)]
pub(crate) struct Forgetting;

impl PhysicalOptimizerRule for Forgetting {
    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, _config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = plan.transform_up(|step| {
            let has_sets = step.downcast_ref::<AggregateExec>().is_some_and(|aggregate| !aggregate.group_expr().is_single());
            if has_sets || (step.is::<UnionExec>() && misleads_a_sort(&step)) {
                return Ok(Transformed::yes(Arc::new(ForgetExec::new(step)) as Arc<dyn ExecutionPlan>));
            }
            let Some(absent) = perhaps_absent(&step) else { return Ok(Transformed::no(step)) };
            let inputs = step.children().into_iter().zip(absent);
            let inputs: Vec<_> = inputs.map(|(input, absent)| (input.clone(), misleads_a_join(input, absent))).collect();
            if !inputs.iter().any(|(_, misleads)| *misleads) {
                return Ok(Transformed::no(step));
            }
            let forgotten = inputs.into_iter().map(|(input, misleads)| if misleads { Arc::new(ForgetExec::new(input)) } else { input });
            let options = ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute);
            step.clone().replace_children(forgotten.collect(), options).map(Transformed::yes)
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "Forgetting"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

fn misleads_a_sort(union: &Arc<dyn ExecutionPlan>) -> bool {
    let constants = union.equivalence_properties().constants();
    constants.iter().any(|constant| constant.across_partitions == AcrossPartitions::Heterogeneous)
        || union.children().into_iter().any(has_equal_columns)
}

fn has_equal_columns(rows: &Arc<dyn ExecutionPlan>) -> bool {
    rows.equivalence_properties().eq_group().iter().any(|equal| equal.iter().filter(|value| value.is::<Column>()).count() > 1)
}

/// Of a join, the inputs for whose rows there may be NULL.
fn perhaps_absent(step: &Arc<dyn ExecutionPlan>) -> Option<[bool; 2]> {
    let join = if let Some(join) = step.downcast_ref::<HashJoinExec>() {
        *join.join_type()
    } else if let Some(join) = step.downcast_ref::<NestedLoopJoinExec>() {
        *join.join_type()
    } else {
        step.downcast_ref::<SortMergeJoinExec>()?.join_type()
    };
    match join {
        JoinType::Left => Some([false, true]),
        JoinType::Right => Some([true, false]),
        JoinType::Full => Some([true, true]),
        _ => Some([false, false]),
    }
}

/// Whether something is known of a join's input that does not hold above it, or is lost on the way there.
fn misleads_a_join(input: &Arc<dyn ExecutionPlan>, may_be_absent: bool) -> bool {
    let known = input.equivalence_properties();
    known.eq_group().iter().any(|equal| {
        let is_constant = equal.iter().any(|value| known.is_expr_constant(value).is_some());
        may_be_absent || (is_constant && !equal.iter().any(|value| value.is::<Literal>()))
    })
}

/// Passes rows on, of which nothing is known from here.
#[derive(Debug)]
pub(crate) struct ForgetExec {
    input: Arc<dyn ExecutionPlan>,
    properties: Arc<PlanProperties>,
}

impl ForgetExec {
    pub(crate) fn new(input: Arc<dyn ExecutionPlan>) -> ForgetExec {
        let properties = PlanProperties::new(
            EquivalenceProperties::new(input.schema()),
            Partitioning::UnknownPartitioning(input.output_partitioning().partition_count()),
            input.pipeline_behavior(),
            input.boundedness(),
        );
        ForgetExec { input, properties: Arc::new(properties) }
    }
}

impl DisplayAs for ForgetExec {
    fn fmt_as(&self, _kind: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ForgetExec")
    }
}

impl ExecutionPlan for ForgetExec {
    fn name(&self) -> &str {
        "ForgetExec"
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

    fn apply_expressions(&self, _f: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>) -> Result<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn replace_children(
        self: Arc<Self>,
        mut children: Vec<Arc<dyn ExecutionPlan>>,
        _options: ReplaceChildrenOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(Arc::new(ForgetExec::new(children.swap_remove(0))))
    }

    #[allow(deprecated)] // The trait still demands it; DataFusion calls `replace_children`.
    fn with_new_children(self: Arc<Self>, children: Vec<Arc<dyn ExecutionPlan>>) -> Result<Arc<dyn ExecutionPlan>> {
        self.replace_children(children, ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute))
    }

    fn child_stats_requests(&self, partition: Option<usize>) -> Vec<ChildStats> {
        vec![ChildStats::At(partition)]
    }

    fn statistics_from_inputs(&self, inputs: &[Arc<Statistics>], _args: &StatisticsArgs) -> Result<Arc<Statistics>> {
        // By the same least and greatest value a filter would learn again that a column is constant.
        Ok(Arc::new(Statistics { column_statistics: Statistics::unknown_column(&self.schema()), ..Statistics::clone(&inputs[0]) }))
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        self.input.execute(partition, context)
    }
}
