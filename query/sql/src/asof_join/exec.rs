//! The `ASOF JOIN` operator. It indexes the right input once, and streams each partition of the
//! left input past that index.

use std::fmt;
use std::sync::{Arc, OnceLock};

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::memory_pool::MemoryConsumer;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::{EquivalenceProperties, PhysicalExpr};
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, Distribution, ExecutionPlan, ExecutionPlanProperties,
    InputDistributionRequirements, Partitioning, PlanProperties,
};
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};

use super::index::{JoinCondition, RightIndex};

/// The index that all partitions wait for.
type SharedIndex = Shared<BoxFuture<'static, Result<Arc<RightIndex>, Arc<DataFusionError>>>>;

/// Returns each left row with the columns of the nearest right row. The right input must fit in
/// memory. The operator cannot be sent to another node.
pub struct AsOfJoinExec {
    left: Arc<dyn ExecutionPlan>,
    right: Arc<dyn ExecutionPlan>,
    condition: Arc<JoinCondition>,
    index: OnceLock<SharedIndex>,
    properties: Arc<PlanProperties>,
}

impl AsOfJoinExec {
    /// `schema` has the columns of `left`, followed by those of `right`.
    pub(super) fn new(
        left: Arc<dyn ExecutionPlan>,
        right: Arc<dyn ExecutionPlan>,
        condition: Arc<JoinCondition>,
        schema: SchemaRef,
    ) -> AsOfJoinExec {
        let properties = PlanProperties::new(
            EquivalenceProperties::new(schema),
            Partitioning::UnknownPartitioning(left.output_partitioning().partition_count()),
            EmissionType::Incremental,
            Boundedness::Bounded,
        );
        AsOfJoinExec {
            left,
            right,
            condition,
            index: OnceLock::new(),
            properties: Arc::new(properties),
        }
    }

    fn build_index(&self, context: Arc<TaskContext>) -> SharedIndex {
        let right = self.right.clone();
        let condition = self.condition.clone();
        let memory = MemoryConsumer::new("AsOfJoin").register(context.memory_pool());
        let index = async move {
            let input = right.execute(0, context)?;
            RightIndex::build(input, condition, memory).await
        };
        index
            .map(|index: Result<RightIndex>| index.map(Arc::new).map_err(Arc::new))
            .boxed()
            .shared()
    }
}

impl DisplayAs for AsOfJoinExec {
    fn fmt_as(&self, _format: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let JoinCondition {
            left, right, op, ..
        } = self.condition.as_ref();
        write!(f, "AsOfJoinExec: {} {op} {}", left.position, right.position)?;
        let mut keys = left.keys.iter().zip(&right.keys);
        keys.try_for_each(|(left, right)| write!(f, ", {left} = {right}"))
    }
}

impl fmt::Debug for AsOfJoinExec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fmt_as(DisplayFormatType::Default, f)
    }
}

impl ExecutionPlan for AsOfJoinExec {
    fn name(&self) -> &str {
        "AsOfJoinExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        vec![&self.left, &self.right]
    }

    fn input_distribution_requirements(&self) -> InputDistributionRequirements {
        InputDistributionRequirements::new(vec![
            Distribution::UnspecifiedDistribution,
            Distribution::SinglePartition,
        ])
    }

    fn apply_expressions(
        &self,
        f: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        for side in [&self.condition.left, &self.condition.right] {
            for expr in side.keys.iter().chain([&side.position]) {
                if f(expr)? == TreeNodeRecursion::Stop {
                    return Ok(TreeNodeRecursion::Stop);
                }
            }
        }
        Ok(TreeNodeRecursion::Continue)
    }

    fn with_new_children(
        self: Arc<Self>,
        mut children: Vec<Arc<dyn ExecutionPlan>>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let right = children.swap_remove(1);
        let left = children.swap_remove(0);
        let join = AsOfJoinExec::new(left, right, self.condition.clone(), self.schema());
        Ok(Arc::new(join))
    }

    fn execute(
        &self,
        partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let index = self
            .index
            .get_or_init(|| self.build_index(context.clone()))
            .clone();
        let schema = self.schema();
        let left = self.left.execute(partition, context)?;
        let batches = stream::once(async move {
            let index = index.await.map_err(DataFusionError::Shared)?;
            let join = move |batch: Result<RecordBatch>| -> Result<RecordBatch> {
                let batch = batch?;
                let mut columns = batch.columns().to_vec();
                columns.extend(index.probe(&batch)?);
                Ok(RecordBatch::try_new(schema.clone(), columns)?)
            };
            Ok::<_, DataFusionError>(left.map(join))
        });
        let batches = RecordBatchStreamAdapter::new(self.schema(), batches.try_flatten());
        Ok(Box::pin(batches))
    }
}
