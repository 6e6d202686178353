//! `GROUP BY` over ordered input, with one group lookup per run of consecutive rows with equal
//! keys.
//!
//! A scan returns rows ordered by tags and time, so `time_bucket('1h', time)`, with or without
//! tags, is constant over runs of dozens to hundreds of rows. DataFusion hashes every row and
//! accumulates the values one by one. [`RunAggregation`] replaces such a partial aggregate with
//! [`RunAggregateExec`], which emits the same groups in the same order and state format, so the
//! final aggregate remains DataFusion's.
//!
//! - The accumulators are DataFusion's own. Floats are summed in a different order, which can
//!   change the last digit, just as when they come from several shards.
//! - Memory is reserved in the pool. If the reservation fails, groups are emitted early and the
//!   final aggregate merges them.
//! - If the runs are short, the regular operator takes over for the remaining rows.
//!
//! The operator is serialized as the regular aggregate, and the receiving node applies the rule
//! again.
//!
//! | Module | Contents |
//! |---|---|
//! | `groups` | aggregation of one partition |
//! | `accumulate` | vectorized accumulation of the values of a run |

mod accumulate;
mod groups;

use std::fmt;
use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::execution_plan::CardinalityEffect;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricsSet};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    ChildrenPropertiesMode, DisplayAs, DisplayFormatType, ExecutionPlan, Partitioning,
    PlanProperties, ReplaceChildrenOptions,
};
use futures::stream;

use self::groups::RunAggregateStream;
use crate::scan::exec::ShardScanExec;
use crate::scan::table_provider::ScanKind;

/// Aggregate functions whose input may be accumulated in any order.
const SUPPORTED_FUNCTIONS: [&str; 5] = ["avg", "count", "max", "min", "sum"];

/// The optimizer rule. Like `TimeOrderedLimit`, it must run before DataFusion pushes dynamic
/// filters down to the scans.
#[derive(Debug)]
pub(crate) struct RunAggregation;

impl PhysicalOptimizerRule for RunAggregation {
    fn optimize(
        &self,
        plan: Arc<dyn ExecutionPlan>,
        _config: &ConfigOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        with_run_aggregates(plan)
    }

    fn name(&self) -> &str {
        "RunAggregation"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// Replaces each eligible partial aggregate in `plan` with a [`RunAggregateExec`].
pub(crate) fn with_run_aggregates(plan: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    let plan = plan.transform_up(|operator| {
        Ok(
            match operator
                .downcast_ref::<AggregateExec>()
                .filter(|aggregate| is_eligible(aggregate))
            {
                Some(aggregate) => Transformed::yes(
                    Arc::new(RunAggregateExec::new(aggregate)) as Arc<dyn ExecutionPlan>
                ),
                None => Transformed::no(operator),
            },
        )
    })?;
    Ok(plan.data)
}

fn is_eligible(aggregate: &AggregateExec) -> bool {
    let (groups, input) = (aggregate.group_expr(), aggregate.input());
    let schema = input.schema();
    let is_supported = |call: &Arc<AggregateFunctionExpr>| {
        SUPPORTED_FUNCTIONS.contains(&call.fun().name())
            && !call.is_distinct()
            && call.order_bys().is_empty()
            && call.groups_accumulator_supported()
    };
    *aggregate.mode() == AggregateMode::Partial
        && groups.is_single()
        && !groups.is_empty()
        && groups
            .expr()
            .iter()
            .all(|(key, _)| key.data_type(&schema).is_ok_and(|kind| !kind.is_nested()))
        && aggregate.aggr_expr().iter().all(is_supported)
        && aggregate.filter_expr().iter().all(Option::is_none)
        && aggregate.limit_options().is_none()
        && preserves_scan_order(input)
}

/// Returns whether `operator` returns the rows of a scan in scan order, possibly filtered.
fn preserves_scan_order(operator: &Arc<dyn ExecutionPlan>) -> bool {
    if let Some(scan) = operator.downcast_ref::<ShardScanExec>() {
        return scan.config().kind == ScanKind::All;
    }
    let preserves_order = operator.is::<FilterExec>()
        || operator.is::<ProjectionExec>()
        || operator.is::<CooperativeExec>()
        || operator
            .downcast_ref::<RepartitionExec>()
            .is_some_and(|r| matches!(r.partitioning(), Partitioning::RoundRobinBatch(_)));
    preserves_order && preserves_scan_order(operator.children()[0])
}

/// A partial aggregate that looks up the group once per run. It downcasts to the regular
/// `AggregateExec`, and is serialized as one.
#[derive(Debug)]
struct RunAggregateExec {
    aggregate: Arc<AggregateExec>,
    metrics: ExecutionPlanMetricsSet,
}

impl RunAggregateExec {
    fn new(aggregate: &AggregateExec) -> RunAggregateExec {
        RunAggregateExec {
            aggregate: Arc::new(aggregate.clone()),
            metrics: ExecutionPlanMetricsSet::new(),
        }
    }
}

impl DisplayAs for RunAggregateExec {
    fn fmt_as(&self, kind: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.aggregate.fmt_as(kind, f)?;
        match kind {
            DisplayFormatType::Default | DisplayFormatType::Verbose => f.write_str(", by runs"),
            DisplayFormatType::TreeRender => Ok(()),
        }
    }
}

impl ExecutionPlan for RunAggregateExec {
    fn name(&self) -> &str {
        self.aggregate.name()
    }

    fn downcast_delegate(&self) -> Option<&dyn ExecutionPlan> {
        Some(&*self.aggregate)
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        self.aggregate.properties()
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        self.aggregate.children()
    }

    fn cardinality_effect(&self) -> CardinalityEffect {
        self.aggregate.cardinality_effect()
    }

    fn apply_expressions(
        &self,
        f: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        self.aggregate.apply_expressions(f)
    }

    fn replace_children(
        self: Arc<Self>,
        children: Vec<Arc<dyn ExecutionPlan>>,
        options: ReplaceChildrenOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let aggregate = self.aggregate.clone().replace_children(children, options)?;
        Ok(Arc::new(RunAggregateExec::new(
            aggregate
                .downcast_ref::<AggregateExec>()
                .expect("replacing the children of an aggregate yields an aggregate"),
        )))
    }

    #[allow(deprecated)] // The trait still requires it; DataFusion calls `replace_children`.
    fn with_new_children(
        self: Arc<Self>,
        children: Vec<Arc<dyn ExecutionPlan>>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        self.replace_children(
            children,
            ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute),
        )
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }

    fn execute(
        &self,
        partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let groups =
            RunAggregateStream::new(self.aggregate.clone(), partition, context, &self.metrics)?;
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            self.schema(),
            stream::try_unfold(groups, RunAggregateStream::next_batch),
        )))
    }
}

#[cfg(test)]
mod tests;
