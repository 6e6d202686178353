//! Rows that are merged by their day are not in the order of their times, though those of each partition were.
//!
//! DataFusion takes every order of a merge's partitions to hold behind it (datafusion-physical-plan 55.2,
//! `SortPreservingMergeExec::compute_properties`), and leaves out the sorts above that ask for one. [`FinerMerges`] makes that true: where
//! the partitions have an order that the merge's own follows from, it merges by that.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::physical_expr::LexOrdering;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::{ExecutionPlan, ExecutionPlanProperties};

/// The optimizer rule. It comes right after the one that places sorts and merges.
#[derive(Debug)]
pub(crate) struct FinerMerges;

impl PhysicalOptimizerRule for FinerMerges {
    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, _config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = plan.transform_up(|step| {
            let Some(merge) = step.downcast_ref::<SortPreservingMergeExec>() else { return Ok(Transformed::no(step)) };
            let order = finest(merge)?;
            if order == merge.expr() {
                return Ok(Transformed::no(step));
            }
            let finer = SortPreservingMergeExec::new(order.clone(), merge.input().clone()).with_fetch(merge.fetch());
            Ok(Transformed::yes(Arc::new(finer) as Arc<dyn ExecutionPlan>))
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "FinerMerges"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// The order of a merge's partitions that says most, of those from which its own follows.
fn finest(merge: &SortPreservingMergeExec) -> Result<&LexOrdering> {
    let known = merge.input().equivalence_properties();
    let follows = |one: &LexOrdering, from: &LexOrdering| {
        let mut merged = known.clone();
        merged.clear_orderings();
        merged.clear_per_partition_constants();
        merged.add_ordering(from.clone());
        merged.ordering_satisfy(one.clone())
    };
    let mut finest = merge.expr();
    for order in known.oeq_class().iter() {
        if order != finest && follows(finest, order)? && !follows(order, finest)? {
            finest = order;
        }
    }
    Ok(finest)
}
