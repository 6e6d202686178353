//! The operator that divides steps at bucket boundaries.
//!
//! Its input is sorted by series, so it holds only one batch and the summaries of one series.

use std::fmt;
use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::compute::concat_batches;
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::{
    EquivalenceProperties, LexOrdering, OrderingRequirements, PhysicalExpr, PhysicalSortExpr,
};
use datafusion::physical_plan::coop::make_cooperative;
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, Distribution, ExecutionPlan, InputDistributionRequirements,
    Partitioning, PlanProperties,
};
use futures::{StreamExt, TryStreamExt, stream};

use super::divide::Division;
use super::missing::add_missing_buckets;
use crate::arrays::row_size::retained_bytes;

/// Memory per byte of buffered input: the input, its concatenation and the decoded points.
const MEMORY_FACTOR: usize = 5;

/// Replaces the summaries of buckets with their statistics. It cannot be sent to another node.
#[derive(Debug)]
pub struct BucketStepsExec {
    input: Arc<dyn ExecutionPlan>,
    division: Arc<Division>,
    properties: Arc<PlanProperties>,
}

impl BucketStepsExec {
    pub(super) fn new(input: Arc<dyn ExecutionPlan>, division: Arc<Division>) -> BucketStepsExec {
        let input_schema = input.schema();
        let mut fields = input_schema.fields().to_vec();
        if division.grid.is_some() {
            for field in &mut fields {
                *field = Arc::new(Field::clone(field).with_nullable(true));
            }
        }
        for column in &division.summaries {
            let name = input_schema.field(column.index).name();
            fields[column.index] = Arc::new(Field::new(name, DataType::Float64, true));
        }

        let schema = Schema::new_with_metadata(fields, input_schema.metadata().clone());
        let properties = PlanProperties::new(
            EquivalenceProperties::new(Arc::new(schema)),
            Partitioning::UnknownPartitioning(1),
            EmissionType::Final,
            Boundedness::Bounded,
        );
        BucketStepsExec {
            input,
            division,
            properties: Arc::new(properties),
        }
    }
}

impl DisplayAs for BucketStepsExec {
    fn fmt_as(&self, _format: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BucketStepsExec")
    }
}

impl ExecutionPlan for BucketStepsExec {
    fn name(&self) -> &str {
        "BucketStepsExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        vec![&self.input]
    }

    fn input_distribution_requirements(&self) -> InputDistributionRequirements {
        InputDistributionRequirements::new(vec![Distribution::SinglePartition])
    }

    fn required_input_ordering(&self) -> Vec<Option<OrderingRequirements>> {
        let schema = self.input.schema();
        let keys = self.division.series.iter().map(|&index| {
            let column = Column::new(schema.field(index).name(), index);
            PhysicalSortExpr::new_default(Arc::new(column))
        });
        vec![LexOrdering::new(keys).map(OrderingRequirements::from)]
    }

    fn apply_expressions(
        &self,
        _f: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn with_new_children(
        self: Arc<Self>,
        mut children: Vec<Arc<dyn ExecutionPlan>>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let input = children.swap_remove(0);
        Ok(Arc::new(BucketStepsExec::new(input, self.division.clone())))
    }

    fn execute(
        &self,
        _partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let batch_rows = context.session_config().batch_size();
        let mut buffer = SeriesBuffer {
            division: self.division.clone(),
            output_schema: self.schema(),
            batches: Vec::new(),
            memory: MemoryConsumer::new("BucketSteps").register(context.memory_pool()),
        };

        // `None` marks the end of the input.
        let input = self.input.execute(0, context)?.map_ok(Some);
        let batches = input.chain(stream::iter([Ok(None)])).map(move |batch| {
            let output = match batch? {
                Some(batch) => buffer.push(&batch)?,
                None => buffer.flush()?,
            };
            let rows = output.num_rows();
            let slices = (0..rows)
                .step_by(batch_rows)
                .map(move |first| Ok(output.slice(first, batch_rows.min(rows - first))));
            Ok::<_, DataFusionError>(stream::iter(slices))
        });
        let batches = RecordBatchStreamAdapter::new(self.schema(), batches.try_flatten());
        Ok(make_cooperative(Box::pin(batches)))
    }
}

/// The input rows of the series that may continue in the next batch.
struct SeriesBuffer {
    division: Arc<Division>,
    output_schema: SchemaRef,
    /// None of these is empty.
    batches: Vec<RecordBatch>,
    memory: MemoryReservation,
}

impl SeriesBuffer {
    /// Adds a batch, and returns the output for the series that have ended.
    fn push(&mut self, batch: &RecordBatch) -> Result<RecordBatch> {
        let mut output = RecordBatch::new_empty(self.output_schema.clone());
        if batch.num_rows() == 0 {
            return Ok(output);
        }

        let last_series = self
            .division
            .series_ranges(batch)?
            .pop()
            .unwrap_or_default();
        if last_series.start > 0 {
            self.append(batch.slice(0, last_series.start))?;
            output = self.flush()?;
        } else if !self.is_continued_by(batch)? {
            output = self.flush()?;
        }

        self.append(batch.slice(last_series.start, last_series.len()))?;
        Ok(output)
    }

    /// Returns whether the first row of `batch` belongs to the buffered series.
    fn is_continued_by(&self, batch: &RecordBatch) -> Result<bool> {
        let Some(buffered) = self.batches.first() else {
            return Ok(false);
        };
        let rows = concat_batches(&batch.schema(), &[buffered.slice(0, 1), batch.slice(0, 1)])?;
        Ok(self.division.series_ranges(&rows)?.len() == 1)
    }

    fn append(&mut self, batch: RecordBatch) -> Result<()> {
        self.memory
            .try_grow(MEMORY_FACTOR * retained_bytes(&batch))?;
        self.batches.push(batch);
        Ok(())
    }

    /// Returns the output for all buffered rows, and removes them.
    fn flush(&mut self) -> Result<RecordBatch> {
        let Some(first) = self.batches.first() else {
            return Ok(RecordBatch::new_empty(self.output_schema.clone()));
        };
        let mut input = concat_batches(&first.schema(), &self.batches)?;
        self.batches.clear();

        if let Some(grid) = &self.division.grid {
            input = add_missing_buckets(&input, &self.division, grid, &self.memory)?;
        }
        let columns = self.division.apply(&input, &self.memory)?;
        self.memory.free();
        Ok(RecordBatch::try_new(self.output_schema.clone(), columns)?)
    }
}
