//! The operator for window functions, which replaces both of DataFusion's.
//!
//! It requires rows that are sorted by `PARTITION BY` and `ORDER BY`, and streams them through
//! [`sql::window`]. `optimizer::windows` puts it into a plan, and `optimizer::device_order` removes
//! the sort and the repartition below it where a scan can return whole devices.
//!
//! | Module | Contents |
//! |---|---|
//! | `stream` | execution of one partition of the plan |
//! | `changes` | the rows at which sorted keys change |
//! | `codec` | serialization for another node |

pub(crate) mod changes;
pub(crate) mod codec;
mod stream;

use std::fmt;
use std::sync::Arc;

use datafusion::arrow::datatypes::Schema;
use datafusion::common::stats::Precision;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{ColumnStatistics, Result, Statistics};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::window::WindowExpr;
use datafusion::physical_expr::{
    Distribution, EquivalenceProperties, LexRequirement, OrderingRequirements, PhysicalExpr,
    PhysicalSortRequirement,
};
use datafusion::physical_plan::execution_plan::CardinalityEffect;
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricsSet};
use datafusion::physical_plan::statistics::{ChildStats, StatisticsArgs};
use datafusion::physical_plan::{
    ChildrenPropertiesMode, DisplayAs, DisplayFormatType, ExecutionPlan, ExecutionPlanProperties,
    InputDistributionRequirements, PlanProperties, ReplaceChildrenOptions, apply_expression_roots,
};

type Plan = Arc<dyn ExecutionPlan>;

/// Appends one column per window function to the rows of its input, and keeps their order.
#[derive(Clone, Debug)]
pub(crate) struct WindowExec {
    input: Plan,
    /// At least one. All have the same `PARTITION BY` and `ORDER BY`.
    functions: Vec<Arc<dyn WindowExpr>>,
    /// The order that the input must have, if any.
    input_order: Vec<PhysicalSortRequirement>,
    distribution: WindowDistribution,
    properties: Arc<PlanProperties>,
    metrics: ExecutionPlanMetricsSet,
}

/// The way in which the rows of each window partition come to be in one partition of the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WindowDistribution {
    /// The input has one partition.
    Single,
    /// The input is hashed by `PARTITION BY`.
    Hashed,
    /// The input comes from a scan whose partitions have whole devices.
    ByDevice,
}

impl WindowExec {
    pub(crate) fn try_new(
        input: Plan,
        functions: Vec<Arc<dyn WindowExpr>>,
        input_order: Vec<PhysicalSortRequirement>,
        distribution: WindowDistribution,
    ) -> Result<WindowExec> {
        assert!(!functions.is_empty(), "a window has a function");
        let input_schema = input.schema();
        let mut fields = input_schema.fields().to_vec();
        for function in &functions {
            fields.push(function.field()?);
        }
        let schema = Schema::new_with_metadata(fields, input_schema.metadata().clone());

        let properties = PlanProperties::new(
            EquivalenceProperties::new(Arc::new(schema))
                .extend(input.equivalence_properties().clone())?,
            input.output_partitioning().clone(),
            input.pipeline_behavior(),
            input.boundedness(),
        );
        Ok(WindowExec {
            input,
            functions,
            input_order,
            distribution,
            properties: Arc::new(properties),
            metrics: ExecutionPlanMetricsSet::new(),
        })
    }

    /// Returns the same window over another input with the same columns.
    pub(crate) fn with_input(
        &self,
        input: Plan,
        distribution: WindowDistribution,
    ) -> Result<WindowExec> {
        let functions = self.functions.clone();
        WindowExec::try_new(input, functions, self.input_order.clone(), distribution)
    }

    pub(crate) fn input(&self) -> &Plan {
        &self.input
    }

    pub(crate) fn functions(&self) -> &[Arc<dyn WindowExpr>] {
        &self.functions
    }

    pub(crate) fn partition_by(&self) -> &[Arc<dyn PhysicalExpr>] {
        self.functions[0].partition_by()
    }

    pub(crate) fn is_by_device(&self) -> bool {
        self.distribution == WindowDistribution::ByDevice
    }
}

impl DisplayAs for WindowExec {
    fn fmt_as(&self, _kind: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.functions.iter().map(|call| call.name()).collect();
        write!(f, "WindowExec: functions=[{}]", names.join(", "))?;
        if self.is_by_device() {
            write!(f, ", by device")?;
        }
        Ok(())
    }
}

impl ExecutionPlan for WindowExec {
    fn name(&self) -> &str {
        "WindowExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Plan> {
        vec![&self.input]
    }

    fn required_input_ordering(&self) -> Vec<Option<OrderingRequirements>> {
        vec![LexRequirement::new(self.input_order.clone()).map(OrderingRequirements::new)]
    }

    fn input_distribution_requirements(&self) -> InputDistributionRequirements {
        InputDistributionRequirements::new(vec![match self.distribution {
            WindowDistribution::Single => Distribution::SinglePartition,
            WindowDistribution::Hashed => {
                Distribution::KeyPartitioned(self.partition_by().to_vec())
            }
            WindowDistribution::ByDevice => Distribution::UnspecifiedDistribution,
        }])
    }

    /// The properties declare the order that the rows keep. If this did too, DataFusion would move
    /// sorts and their limits below the window.
    fn maintains_input_order(&self) -> Vec<bool> {
        vec![false]
    }

    fn cardinality_effect(&self) -> CardinalityEffect {
        CardinalityEffect::Equal
    }

    fn apply_expressions(
        &self,
        f: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        let expressions = self.functions.iter().flat_map(|function| {
            let all = function.all_expressions();
            [all.args, all.partition_by_exprs, all.order_by_exprs].concat()
        });
        apply_expression_roots(expressions, f)
    }

    fn replace_children(
        self: Arc<Self>,
        mut children: Vec<Plan>,
        options: ReplaceChildrenOptions,
    ) -> Result<Plan> {
        let input = children.swap_remove(0);
        Ok(Arc::new(match options.children_properties {
            ChildrenPropertiesMode::Keep => WindowExec {
                input,
                metrics: ExecutionPlanMetricsSet::new(),
                ..WindowExec::clone(&self)
            },
            ChildrenPropertiesMode::Recompute => self.with_input(input, self.distribution)?,
        }))
    }

    #[allow(deprecated)] // The trait still requires it; DataFusion calls `replace_children`.
    fn with_new_children(self: Arc<Self>, children: Vec<Plan>) -> Result<Plan> {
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
        let mut statistics = Statistics::clone(&inputs[0]);
        statistics.total_byte_size = Precision::Absent;
        statistics.column_statistics.resize(
            self.schema().fields().len(),
            ColumnStatistics::new_unknown(),
        );
        Ok(Arc::new(statistics))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }

    fn execute(
        &self,
        partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        stream::execute(self, partition, context)
    }
}
