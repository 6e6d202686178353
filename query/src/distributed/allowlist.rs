//! Allowlist of the operators that a peer may run on this node: shard scans and pure computation.
//!
//! A plan from a peer is untrusted input. It may come from another version, or from an attacker
//! with the cluster secret. Unknown operators and operators that read or write files never run.

use std::sync::Arc;

use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{DataFusionError, Result};
use datafusion::datasource::memory::MemorySourceConfig;
use datafusion::datasource::source::DataSourceExec;
use datafusion::physical_plan::ExecutionPlan;
use sql::walk::WalkTree;

const ALLOWED_OPERATORS: [&str; 38] = [
    "AggregateExec",
    "BroadcastExec",
    "BufferExec",
    "ChildrenIsolatorUnionExec",
    "CoalesceBatchesExec",
    "CoalescePartitionsExec",
    "CooperativeExec",
    "CrossJoinExec",
    "DistributedLeafExec",
    "EmptyExec",
    "FilterExec",
    "ResetPropertiesExec",
    "GlobalLimitExec",
    "HashJoinExec",
    "InterleaveExec",
    "LazyMemoryExec",
    "LocalLimitExec",
    "NestedLoopJoinExec",
    "NetworkBroadcastExec",
    "NetworkCoalesceExec",
    "NetworkShuffleExec",
    "PartialSortExec",
    "PartitionedTopKExec",
    "PiecewiseMergeJoin",
    "PiecewiseMergeJoinExec",
    "PlaceholderRowExec",
    "ProjectionExec",
    "RecursiveQueryExec",
    "RepartitionExec",
    "SamplerExec",
    "ShardScanExec",
    "SortExec",
    "SortMergeJoinExec",
    "SortPreservingMergeExec",
    "UnionExec",
    "UnnestExec",
    "WindowExec",
    "WorkTableExec",
];

/// Rejects a plan that contains an operator outside the allowlist.
pub(crate) fn ensure_allowed(plan: &Arc<dyn ExecutionPlan>) -> Result<()> {
    plan.apply_dyn(|operator| {
        // `SortExec(TopK)` counts as `SortExec`.
        let name = operator.name().split('(').next().unwrap_or_default();
        // In-memory rows embedded in the plan are allowed.
        let is_inline_data = operator.downcast_ref::<DataSourceExec>().is_some_and(|s| {
            s.data_source()
                .downcast_ref::<MemorySourceConfig>()
                .is_some()
        });
        if ALLOWED_OPERATORS.contains(&name) || is_inline_data {
            Ok(TreeNodeRecursion::Continue)
        } else {
            Err(DataFusionError::Plan(format!(
                "operator {name} is not allowed in a plan from a peer"
            )))
        }
    })
    .map(|_| ())
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::datatypes::Schema;
    use datafusion::datasource::physical_plan::{FileScanConfigBuilder, JsonSource};
    use datafusion::execution::object_store::ObjectStoreUrl;
    use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
    use datafusion::physical_plan::empty::EmptyExec;

    use super::*;

    #[test]
    fn file_scan_is_rejected_anywhere_in_the_plan() {
        let schema = Arc::new(Schema::empty());
        let source = Arc::new(JsonSource::new(schema.clone()));
        let files = FileScanConfigBuilder::new(ObjectStoreUrl::local_filesystem(), source).build();
        let files: Arc<dyn ExecutionPlan> = DataSourceExec::from_data_source(files);
        assert!(ensure_allowed(&files).is_err());
        let nested: Arc<dyn ExecutionPlan> = Arc::new(CoalescePartitionsExec::new(files));
        assert!(
            ensure_allowed(&nested)
                .unwrap_err()
                .to_string()
                .contains("DataSourceExec")
        );
        let allowed: Arc<dyn ExecutionPlan> = Arc::new(CoalescePartitionsExec::new(Arc::new(
            EmptyExec::new(schema),
        )));
        assert!(ensure_allowed(&allowed).is_ok());
    }
}
