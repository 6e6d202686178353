//! The operator that divides steps at bucket boundaries.
//!
//! It sorts its inputs by series, and then divides one batch of whole series at a time.

use std::fmt;
use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::compute::concat_batches;
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{DataFusionError, Result, ScalarValue, internal_err};
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::{ColumnarValue, Operator};
use datafusion::physical_expr::{EquivalenceProperties, PhysicalExpr};
use datafusion::physical_plan::coop::make_cooperative;
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, Distribution, ExecutionPlan, InputDistributionRequirements,
    Partitioning, PlanProperties,
};
use futures::{StreamExt, TryStreamExt, stream};

use super::divide::Division;
use super::grids::Grid;
use super::missing::add_missing_buckets;
use super::neighbor_rows::NeighborSource;
use super::series_sort::sort_by_series;
use crate::arrays::row_size::retained_bytes;
use crate::gap_fill::BucketRange;

/// Memory per byte of buffered input: the input, its concatenation and the decoded points.
const MEMORY_FACTOR: usize = 5;

/// The constants that are evaluated when the operator starts, because they may be slots.
#[derive(Clone, Debug)]
pub(super) struct RangeConstants {
    /// The bounds at which the steps from beyond the range are divided.
    pub(super) bounds: Vec<(Operator, Arc<dyn PhysicalExpr>)>,
    pub(super) filled: Option<BucketRange>,
}

impl RangeConstants {
    /// Returns `division` with the range and the buckets of gap filling.
    fn apply_to(&self, mut division: Division) -> Result<Division> {
        let no_rows = RecordBatch::new_empty(Arc::new(Schema::empty()));
        let range = &mut division.range;
        for (op, bound) in &self.bounds {
            let ColumnarValue::Scalar(ScalarValue::TimestampNanosecond(Some(time), _)) =
                bound.evaluate(&no_rows)?
            else {
                return internal_err!("the bound {bound} is not a constant time");
            };
            if matches!(op, Operator::Gt | Operator::GtEq | Operator::Eq) {
                range.start = range.start.max(Some(time));
            }
            if matches!(op, Operator::Lt | Operator::LtEq | Operator::Eq) {
                range.end = Some(range.end.map_or(time, |end| end.min(time)));
            }
        }
        if let Some(filled) = &self.filled {
            division.grid = Some(Grid::Filled(filled.evaluate()?));
        }
        Ok(division)
    }
}

/// Replaces the summaries of buckets with their statistics. It cannot be sent to another node.
#[derive(Debug)]
pub struct BucketStepsExec {
    input: Arc<dyn ExecutionPlan>,
    neighbors: Option<NeighborSource>,
    division: Arc<Division>,
    constants: RangeConstants,
    properties: Arc<PlanProperties>,
}

impl BucketStepsExec {
    pub(super) fn new(
        input: Arc<dyn ExecutionPlan>,
        neighbors: Option<NeighborSource>,
        division: Arc<Division>,
        constants: RangeConstants,
    ) -> BucketStepsExec {
        let input_schema = input.schema();
        let mut fields = input_schema.fields().to_vec();
        if division.grid.is_some() || constants.filled.is_some() || neighbors.is_some() {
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
            neighbors,
            division,
            constants,
            properties: Arc::new(properties),
        }
    }

    /// Returns whether the operator is valid for a later execution. A state holds until `now()`.
    pub fn is_reusable(&self) -> bool {
        self.division.states.is_none()
    }

    /// Returns the operator with other expressions for its time range and its buckets.
    ///
    /// # Errors
    ///
    /// Returns the error of `replace`.
    pub fn map_constants(
        &self,
        replace: impl Fn(&Arc<dyn PhysicalExpr>) -> Result<Arc<dyn PhysicalExpr>>,
    ) -> Result<BucketStepsExec> {
        let mut constants = self.constants.clone();
        let bounds = constants.bounds.iter_mut().map(|(_, bound)| bound);
        let filled = constants.filled.iter_mut().flat_map(|f| &mut f.constants);
        for constant in bounds.chain(filled) {
            *constant = replace(constant)?;
        }
        Ok(BucketStepsExec {
            input: self.input.clone(),
            neighbors: self.neighbors.clone(),
            division: self.division.clone(),
            constants,
            properties: self.properties.clone(),
        })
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
        let neighbors = self.neighbors.iter().map(|neighbors| &neighbors.input);
        [&self.input].into_iter().chain(neighbors).collect()
    }

    fn input_distribution_requirements(&self) -> InputDistributionRequirements {
        InputDistributionRequirements::new(vec![
            Distribution::SinglePartition;
            self.children().len()
        ])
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
        let neighbors = self.neighbors.as_ref().zip(children.pop());
        let neighbors = neighbors.map(|(neighbors, input)| NeighborSource {
            input,
            columns: neighbors.columns.clone(),
        });
        let division = self.division.clone();
        Ok(Arc::new(BucketStepsExec::new(
            input,
            neighbors,
            division,
            self.constants.clone(),
        )))
    }

    fn execute(
        &self,
        _partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let batch_rows = context.session_config().batch_size();
        let mut buffer = SeriesBuffer {
            division: self.constants.apply_to(Division::clone(&self.division))?,
            output_schema: self.schema(),
            batches: Vec::new(),
            memory: MemoryConsumer::new("BucketSteps").register(context.memory_pool()),
        };

        let mut input = self.input.execute(0, context.clone())?;
        if let Some(neighbors) = &self.neighbors {
            input = neighbors.append_to(input, context.clone())?;
        }
        let input = sort_by_series(input, &self.division.series, context);

        // `None` marks the end of the input.
        let input = input.map_ok(Some);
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
    division: Division,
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
        let input = concat_batches(&first.schema(), &self.batches)?;
        self.batches.clear();

        let mut input = self.division.without_absent_series(input)?;
        if input.num_rows() == 0 {
            self.memory.free();
            return Ok(RecordBatch::new_empty(self.output_schema.clone()));
        }
        if let Some(grid) = &self.division.grid {
            input = add_missing_buckets(&input, &self.division, grid, &self.memory)?;
        }
        let columns = self.division.apply(&input, &self.memory)?;
        self.memory.free();
        Ok(RecordBatch::try_new(self.output_schema.clone(), columns)?)
    }
}
