//! Makes a sort-preserving merge preserve the finest ordering of its input. Partitions that are
//! sorted by time but merged by day do not yield rows in time order.
//!
//! DataFusion 55.2 assumes that every ordering of the input partitions still holds after the merge,
//! and removes later sorts that rely on one (datafusion-physical-plan,
//! `SortPreservingMergeExec::compute_properties`):
//!
//! ```sql
//! SELECT bool_and(value = n)
//! FROM (SELECT value, row_number() OVER (ORDER BY value) AS n
//! FROM (SELECT value FROM generate_series(1, 40000) WHERE value % 99999 > 0
//! ORDER BY value > 0 LIMIT 100000))
//! -- correct: true
//! -- stock: false
//! ```
//!
//! [`RefineMergeKeys`] makes the assumption true by merging on the finest input ordering that
//! implies the requested one.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::physical_expr::LexOrdering;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::{ExecutionPlan, ExecutionPlanProperties};

use crate::walk::WalkTree;

/// Physical optimizer rule that refines merge keys. Runs directly after the rule that places sorts
/// and merges.
#[derive(Debug)]
pub struct RefineMergeKeys;

impl PhysicalOptimizerRule for RefineMergeKeys {
    fn optimize(
        &self,
        plan: Arc<dyn ExecutionPlan>,
        _config: &ConfigOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = plan.transform_up_dyn(|operator| {
            let Some(merge) = operator.downcast_ref::<SortPreservingMergeExec>() else {
                return Ok(Transformed::no(operator));
            };
            let order = finest_ordering(merge)?;
            if order == merge.expr() {
                return Ok(Transformed::no(operator));
            }
            let finer = SortPreservingMergeExec::new(order.clone(), merge.input().clone())
                .with_fetch(merge.fetch());
            Ok(Transformed::yes(Arc::new(finer) as Arc<dyn ExecutionPlan>))
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "RefineMergeKeys"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// Returns the finest ordering of the input partitions that implies the merge's own ordering.
fn finest_ordering(merge: &SortPreservingMergeExec) -> Result<&LexOrdering> {
    let equivalences = merge.input().equivalence_properties();
    let is_implied = |ordering: &LexOrdering, from: &LexOrdering| {
        let mut merged = equivalences.clone();
        merged.clear_orderings();
        merged.clear_per_partition_constants();
        merged.add_ordering(from.clone());
        merged.ordering_satisfy(ordering.clone())
    };
    let mut finest = merge.expr();
    for order in equivalences.oeq_class().iter() {
        if order != finest && is_implied(finest, order)? && !is_implied(order, finest)? {
            finest = order;
        }
    }
    Ok(finest)
}
