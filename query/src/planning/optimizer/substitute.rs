//! A wrapper that runs one of DataFusion's operators with another algorithm.
//!
//! The wrapper has the properties of the operator, downcasts to it and is serialized as it. The
//! rest of the planner and other nodes therefore need not know the algorithm. An algorithm that
//! meets unsuitable input hands the remaining rows to the operator itself ([`resume_with`]).

use std::fmt;
use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::common::Result;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::{OrderingRequirements, PhysicalExpr};
use datafusion::physical_plan::execution_plan::CardinalityEffect;
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricsSet};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    ChildrenPropertiesMode, DisplayAs, DisplayFormatType, ExecutionPlan,
    InputDistributionRequirements, PlanProperties, ReplaceChildrenOptions,
};
use futures::{Stream, StreamExt, stream};
use sql::runtime::started_stream::plan_of_stream;

/// An operator with its inputs.
pub(super) type Plan = Arc<dyn ExecutionPlan>;

/// Another way to compute the output of an operator.
pub(super) trait Algorithm: fmt::Debug + Send + Sync + 'static {
    /// Returns the words that `EXPLAIN` appends to the operator.
    fn label(&self) -> &'static str;

    /// Returns whether the algorithm serves only one execution. Further ones use the operator itself.
    fn has_state(&self) -> bool {
        false
    }

    /// Returns the metrics of an operator that the algorithm has built, if that does the work.
    fn metrics(&self) -> Option<MetricsSet> {
        None
    }

    /// Computes one output partition of `operator`.
    fn execute(
        &self,
        operator: &Plan,
        partition: usize,
        context: Arc<TaskContext>,
        metrics: &ExecutionPlanMetricsSet,
    ) -> Result<SendableRecordBatchStream>;
}

/// Makes `operator` use `algorithm`.
pub(super) fn substitute(operator: Plan, algorithm: Arc<dyn Algorithm>) -> Plan {
    Arc::new(SubstituteExec {
        operator,
        algorithm,
        metrics: ExecutionPlanMetricsSet::new(),
    })
}

/// Runs `operator` on `buffered` and then on `rest`, instead of on one partition of its input. The
/// rows must have the input's ordering if the operator uses it.
pub(super) fn resume_with(
    operator: &Plan,
    buffered: Vec<RecordBatch>,
    rest: impl Stream<Item = Result<RecordBatch>> + Send + 'static,
    context: Arc<TaskContext>,
) -> Result<SendableRecordBatchStream> {
    let schema = operator.children()[0].schema();
    let rows = stream::iter(buffered.into_iter().map(Ok)).chain(rest);
    let input = plan_of_stream(Box::pin(RecordBatchStreamAdapter::new(schema, rows)))?;
    let options = ReplaceChildrenOptions::new(ChildrenPropertiesMode::Keep);
    operator
        .clone()
        .replace_children(vec![input], options)?
        .execute(0, context)
}

#[derive(Debug)]
struct SubstituteExec {
    operator: Plan,
    algorithm: Arc<dyn Algorithm>,
    metrics: ExecutionPlanMetricsSet,
}

impl DisplayAs for SubstituteExec {
    fn fmt_as(&self, kind: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.operator.fmt_as(kind, f)?;
        match kind {
            DisplayFormatType::Default | DisplayFormatType::Verbose => {
                write!(f, ", {}", self.algorithm.label())
            }
            DisplayFormatType::TreeRender => Ok(()),
        }
    }
}

impl ExecutionPlan for SubstituteExec {
    fn name(&self) -> &str {
        self.operator.name()
    }

    fn downcast_delegate(&self) -> Option<&dyn ExecutionPlan> {
        Some(self.operator.as_ref())
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        self.operator.properties()
    }

    fn children(&self) -> Vec<&Plan> {
        self.operator.children()
    }

    fn input_distribution_requirements(&self) -> InputDistributionRequirements {
        self.operator.input_distribution_requirements()
    }

    fn required_input_ordering(&self) -> Vec<Option<OrderingRequirements>> {
        self.operator.required_input_ordering()
    }

    fn cardinality_effect(&self) -> CardinalityEffect {
        self.operator.cardinality_effect()
    }

    fn apply_expressions(
        &self,
        f: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        self.operator.apply_expressions(f)
    }

    fn replace_children(
        self: Arc<Self>,
        children: Vec<Plan>,
        options: ReplaceChildrenOptions,
    ) -> Result<Plan> {
        let operator = self.operator.clone().replace_children(children, options)?;
        Ok(substitute(operator, self.algorithm.clone()))
    }

    #[allow(deprecated)] // The trait still requires it; DataFusion calls `replace_children`.
    fn with_new_children(self: Arc<Self>, children: Vec<Plan>) -> Result<Plan> {
        self.replace_children(
            children,
            ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute),
        )
    }

    fn reset_state(self: Arc<Self>) -> Result<Plan> {
        if self.algorithm.has_state() {
            return self.operator.clone().reset_state();
        }
        let children = self.children().into_iter().cloned().collect();
        self.replace_children(
            children,
            ReplaceChildrenOptions::new(ChildrenPropertiesMode::Keep),
        )
    }

    /// Returns the metrics of the algorithm, or else those of the operator.
    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
            .filter(|metrics| metrics.iter().next().is_some())
            .or_else(|| self.algorithm.metrics())
            .or_else(|| self.operator.metrics())
    }

    fn execute(
        &self,
        partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        self.algorithm
            .execute(&self.operator, partition, context, &self.metrics)
    }
}
