//! The gap-filling operator.
//!
//! Its input is already aggregated, so it holds all of it in memory, sorted by group and bucket.
//! The output can be much larger, and is produced one batch at a time.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, Float64Array, RecordBatch, TimestampNanosecondArray, UInt64Array,
};
use datafusion::arrow::compute::kernels::partition::partition;
use datafusion::arrow::compute::{
    SortColumn, cast, concat_batches, lexsort_to_indices, take, take_record_batch,
};
use datafusion::arrow::datatypes::{
    DataType, Float64Type, SchemaRef, TimeUnit, TimestampNanosecondType,
};
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::utils::memory::RecordBatchMemoryCounter;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::{EquivalenceProperties, PhysicalExpr};
use datafusion::physical_plan::coop::make_cooperative;
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, Distribution, ExecutionPlan, InputDistributionRequirements,
    Partitioning, PlanProperties,
};
use futures::{TryStreamExt, stream};

use super::Fill;
use super::node::BucketRange;
use crate::runtime::cancel::check_current;

/// The configuration of a [`GapFillExec`].
#[derive(Clone, Debug)]
pub(super) struct GapFillConfig {
    pub(super) schema: SchemaRef,
    /// The input index and the role of each output column. Exactly one is the bucket.
    pub(super) columns: Vec<(usize, Fill)>,
    /// The input column that is false for rows before the range, if the input has such rows.
    pub(super) in_range: Option<usize>,
    /// The buckets, which are enumerated when the operator starts.
    pub(super) range: BucketRange,
}

impl GapFillConfig {
    /// Returns the columns of an input batch that have this role.
    fn columns_with_role(&self, batch: &RecordBatch, role: Fill) -> Vec<ArrayRef> {
        self.columns
            .iter()
            .filter(|(_, fill)| *fill == role)
            .map(|(index, _)| batch.column(*index).clone())
            .collect()
    }
}

/// Returns one row for every bucket of every group. It cannot be sent to another node.
#[derive(Debug)]
pub struct GapFillExec {
    input: Arc<dyn ExecutionPlan>,
    config: Arc<GapFillConfig>,
    properties: Arc<PlanProperties>,
}

impl GapFillExec {
    pub(super) fn new(input: Arc<dyn ExecutionPlan>, config: Arc<GapFillConfig>) -> GapFillExec {
        let properties = PlanProperties::new(
            EquivalenceProperties::new(config.schema.clone()),
            Partitioning::UnknownPartitioning(1),
            EmissionType::Final,
            Boundedness::Bounded,
        );
        GapFillExec {
            input,
            config,
            properties: Arc::new(properties),
        }
    }

    /// Returns the operator with other expressions for the bounds and the width of its buckets.
    ///
    /// # Errors
    ///
    /// Returns the error of `replace`.
    pub fn map_constants(
        &self,
        replace: impl Fn(&Arc<dyn PhysicalExpr>) -> Result<Arc<dyn PhysicalExpr>>,
    ) -> Result<GapFillExec> {
        let mut config = GapFillConfig::clone(&self.config);
        for constant in &mut config.range.constants {
            *constant = replace(constant)?;
        }
        Ok(GapFillExec::new(self.input.clone(), Arc::new(config)))
    }
}

impl DisplayAs for GapFillExec {
    fn fmt_as(&self, _format: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.config.range.evaluate() {
            Ok(grid) => write!(f, "GapFillExec: buckets={}", grid.starts.len()),
            Err(_) => write!(f, "GapFillExec"),
        }
    }
}

impl ExecutionPlan for GapFillExec {
    fn name(&self) -> &str {
        "GapFillExec"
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
        Ok(Arc::new(GapFillExec::new(input, self.config.clone())))
    }

    fn execute(
        &self,
        _partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let memory = MemoryConsumer::new("GapFill").register(context.memory_pool());
        let batch_rows = context.session_config().batch_size();
        let starts = self.config.range.evaluate()?.starts;
        let input = self.input.execute(0, context)?;
        let config = self.config.clone();
        let batches = stream::once(async move {
            let groups = SortedGroups::collect(input, config, starts, memory).await?;
            let rows = groups.output_rows();
            let batches = (0..rows)
                .step_by(batch_rows)
                .map(move |first| groups.output_batch(first..rows.min(first + batch_rows)));
            Ok::<_, DataFusionError>(stream::iter(batches))
        });
        let batches = RecordBatchStreamAdapter::new(self.schema(), batches.try_flatten());
        Ok(make_cooperative(Box::pin(batches)))
    }
}

/// The input rows of one group.
struct Group {
    /// The first row. The rows from here to `in_range` precede the range.
    first: usize,
    in_range: Range<usize>,
}

/// One output row.
struct Slot<'a> {
    group: &'a Group,
    bucket: i64,
    /// The group's first input row after this bucket.
    end: usize,
}

/// The whole input, sorted by group and bucket.
struct SortedGroups {
    config: Arc<GapFillConfig>,
    /// The start of each bucket of the range, in nanoseconds since the Unix epoch.
    bucket_starts: Vec<i64>,
    rows: RecordBatch,
    /// The bucket of each row.
    buckets: TimestampNanosecondArray,
    groups: Vec<Group>,
    /// For each output column that is filled from its neighbors, the rows with a value.
    non_null_rows: Vec<Vec<usize>>,
    _memory: MemoryReservation,
}

impl SortedGroups {
    async fn collect(
        mut input: SendableRecordBatchStream,
        config: Arc<GapFillConfig>,
        bucket_starts: Vec<i64>,
        memory: MemoryReservation,
    ) -> Result<SortedGroups> {
        let mut batches = Vec::new();
        let mut counter = RecordBatchMemoryCounter::new();
        while let Some(batch) = input.try_next().await? {
            // Concatenating and sorting each need a second copy.
            memory.try_grow(2 * counter.count_batch(&batch))?;
            batches.push(batch);
        }

        let rows = concat_batches(&input.schema(), &batches)?;
        drop(batches);
        let rows = sort_rows(&rows, &config)?;
        let buckets = cast(
            &config.columns_with_role(&rows, Fill::Bucket)[0],
            &DataType::Timestamp(TimeUnit::Nanosecond, None),
        )?;

        let non_null_rows = |&(index, fill): &(usize, Fill)| match fill {
            Fill::Previous { .. } | Fill::Linear => match rows.column(index).logical_nulls() {
                Some(nulls) => nulls.valid_indices().collect::<Vec<usize>>(),
                None => (0..rows.num_rows()).collect(),
            },
            _ => Vec::new(),
        };
        let non_null_rows = config.columns.iter().map(non_null_rows).collect();

        Ok(SortedGroups {
            buckets: buckets.as_primitive::<TimestampNanosecondType>().clone(),
            groups: find_groups(&rows, &config)?,
            non_null_rows,
            rows,
            config,
            bucket_starts,
            _memory: memory,
        })
    }

    fn output_rows(&self) -> usize {
        self.groups.len() * self.bucket_starts.len()
    }

    /// Returns the output rows at these positions.
    fn output_batch(&self, positions: Range<usize>) -> Result<RecordBatch> {
        check_current()?;
        let slots: Vec<Slot<'_>> = positions.map(|position| self.slot(position)).collect();
        let columns = (0..self.config.columns.len())
            .map(|column| self.output_column(column, &slots))
            .collect::<Result<Vec<_>>>()?;
        Ok(RecordBatch::try_new(self.config.schema.clone(), columns)?)
    }

    fn slot(&self, position: usize) -> Slot<'_> {
        let starts = &self.bucket_starts;
        let group = &self.groups[position / starts.len()];
        let bucket = starts[position % starts.len()];
        let buckets = &self.buckets.values()[group.in_range.clone()];
        let end = group.in_range.start + buckets.partition_point(|start| *start <= bucket);
        Slot { group, bucket, end }
    }

    fn output_column(&self, column: usize, slots: &[Slot<'_>]) -> Result<ArrayRef> {
        let (index, fill) = self.config.columns[column];
        let values = self.rows.column(index);
        let non_null_rows = &self.non_null_rows[column];
        let take_rows = |source_row: &dyn Fn(&Slot<'_>) -> Option<usize>| -> Result<ArrayRef> {
            let rows: UInt64Array = slots
                .iter()
                .map(|slot| source_row(slot).map(|row| row as u64))
                .collect();
            Ok(take(values, &rows, None)?)
        };

        match fill {
            Fill::Bucket => {
                let zone = match values.data_type() {
                    DataType::Timestamp(_, zone) => zone.clone(),
                    _ => None,
                };
                let starts = slots.iter().map(|slot| slot.bucket);
                let starts = TimestampNanosecondArray::from_iter_values(starts);
                Ok(cast(&starts.with_timezone_opt(zone), values.data_type())?)
            }
            Fill::Key => take_rows(&|slot| Some(slot.group.first)),
            Fill::Null => take_rows(&|slot| {
                let row = (slot.group.in_range.start..slot.end).next_back()?;
                (self.buckets.value(row) == slot.bucket).then_some(row)
            }),
            Fill::Previous { look_back } => {
                take_rows(&|slot| neighbors(non_null_rows, slot, look_back).0)
            }
            Fill::Linear => {
                let values = values.as_primitive::<Float64Type>();
                let filled: Float64Array = slots
                    .iter()
                    .map(|slot| self.interpolate(values, non_null_rows, slot))
                    .collect();
                Ok(Arc::new(filled))
            }
        }
    }

    fn interpolate(
        &self,
        values: &Float64Array,
        non_null_rows: &[usize],
        slot: &Slot<'_>,
    ) -> Option<f64> {
        let point = |row: usize| (self.buckets.value(row), values.value(row));
        let (previous, next) = neighbors(non_null_rows, slot, false);
        let (from, low) = point(previous?);
        if from == slot.bucket {
            return Some(low);
        }
        let (to, high) = point(next?);
        Some(low + (high - low) * slot.bucket.abs_diff(from) as f64 / to.abs_diff(from) as f64)
    }
}

/// Returns the group's last row with a value up to the slot's bucket, and its first one after it.
fn neighbors(
    non_null_rows: &[usize],
    slot: &Slot<'_>,
    look_back: bool,
) -> (Option<usize>, Option<usize>) {
    let Group { first, in_range } = slot.group;
    let first = if look_back { *first } else { in_range.start };
    let split = non_null_rows.partition_point(|row| *row < slot.end);
    let (before, after) = non_null_rows.split_at(split);
    (
        before.last().copied().filter(|row| *row >= first),
        after.first().copied().filter(|row| *row < in_range.end),
    )
}

/// Sorts by group and bucket. Within the first bucket, the row from before the range comes first.
fn sort_rows(rows: &RecordBatch, config: &GapFillConfig) -> Result<RecordBatch> {
    let mut keys = config.columns_with_role(rows, Fill::Key);
    keys.extend(config.columns_with_role(rows, Fill::Bucket));
    keys.extend(config.in_range.map(|index| rows.column(index).clone()));
    let keys: Vec<SortColumn> = keys
        .into_iter()
        .map(|values| SortColumn {
            values,
            options: None,
        })
        .collect();
    Ok(take_record_batch(rows, &lexsort_to_indices(&keys, None)?)?)
}

/// Returns the groups of sorted rows, including those whose rows all precede the range. Without
/// keys there is always one group, as for any aggregate.
fn find_groups(rows: &RecordBatch, config: &GapFillConfig) -> Result<Vec<Group>> {
    let flags = config.in_range.map(|index| rows.column(index).as_boolean());
    let group = |run: Range<usize>| {
        let is_in_range = |row: &usize| flags.is_none_or(|flags| flags.value(*row));
        Group {
            first: run.start,
            in_range: run.clone().find(is_in_range).unwrap_or(run.end)..run.end,
        }
    };
    let keys = config.columns_with_role(rows, Fill::Key);
    if keys.is_empty() {
        return Ok(vec![group(0..rows.num_rows())]);
    }
    Ok(partition(&keys)?.ranges().into_iter().map(group).collect())
}
