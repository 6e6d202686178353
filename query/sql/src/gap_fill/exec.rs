//! The gap-filling operator.
//!
//! Its input is already aggregated, so it holds all of it in memory. The output can be much larger,
//! and is produced one batch at a time, in the order of the keys and then of the buckets.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, Float64Array, RecordBatch, TimestampNanosecondArray, UInt32Array,
};
use datafusion::arrow::compute::{cast, concat_batches, take};
use datafusion::arrow::datatypes::{
    DataType, Float64Type, SchemaRef, TimeUnit, TimestampNanosecondType,
};
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::utils::memory::RecordBatchMemoryCounter;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::{EquivalenceProperties, PhysicalExpr, PhysicalSortExpr};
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
use crate::arrays::group_sort::{GROUP_ORDER, GroupOrder, SORT_BYTES_PER_ROW};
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

    /// Returns the order of the output.
    fn ordering(&self) -> Vec<PhysicalSortExpr> {
        let mut keys = Vec::new();
        for role in [Fill::Key, Fill::Bucket] {
            for (index, field) in self.schema.fields().iter().enumerate() {
                if self.columns[index].1 == role {
                    let column = Arc::new(Column::new(field.name(), index));
                    keys.push(PhysicalSortExpr::new(column, GROUP_ORDER));
                }
            }
        }
        keys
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
            EquivalenceProperties::new_with_orderings(config.schema.clone(), [config.ordering()]),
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

/// The input rows of one group, as positions in the sorted order.
struct Group {
    /// The first row. The rows from here to `in_range` precede the range.
    first: usize,
    in_range: Range<usize>,
}

/// One output row.
struct Slot<'a> {
    group: &'a Group,
    bucket: i64,
    /// The position of the group's first input row after this bucket.
    end: usize,
}

/// The whole input, and its order by group and bucket.
struct SortedGroups {
    config: Arc<GapFillConfig>,
    /// The start of each bucket of the range, in nanoseconds since the Unix epoch.
    bucket_starts: Vec<i64>,
    input: RecordBatch,
    /// The input row at each position, and its bucket.
    rows: Vec<u32>,
    buckets: Vec<i64>,
    groups: Vec<Group>,
    /// For each output column that is filled from its neighbors, the positions with a value.
    value_positions: Vec<Vec<usize>>,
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
            // The concatenation is a second copy.
            let bytes = 2 * counter.count_batch(&batch);
            memory.try_grow(bytes + SORT_BYTES_PER_ROW * batch.num_rows())?;
            batches.push(batch);
        }

        let input = concat_batches(&input.schema(), &batches)?;
        drop(batches);
        let buckets = cast(
            &config.columns_with_role(&input, Fill::Bucket)[0],
            &DataType::Timestamp(TimeUnit::Nanosecond, None),
        )?;
        let buckets = buckets.as_primitive::<TimestampNanosecondType>().values();
        let (rows, groups) = sort_rows(&input, buckets, &config)?;

        let value_positions = |&(index, fill): &(usize, Fill)| {
            if !matches!(fill, Fill::Previous { .. } | Fill::Linear) {
                return Vec::new();
            }
            let nulls = input.column(index).logical_nulls();
            let has_value = |position: &usize| {
                let row = rows[*position] as usize;
                nulls.as_ref().is_none_or(|nulls| nulls.is_valid(row))
            };
            (0..rows.len()).filter(has_value).collect()
        };

        Ok(SortedGroups {
            value_positions: config.columns.iter().map(value_positions).collect(),
            buckets: rows.iter().map(|row| buckets[*row as usize]).collect(),
            groups,
            rows,
            input,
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
        let slots = self.slots(positions);
        let columns = (0..self.config.columns.len())
            .map(|column| self.output_column(column, &slots))
            .collect::<Result<Vec<_>>>()?;
        Ok(RecordBatch::try_new(self.config.schema.clone(), columns)?)
    }

    fn slots(&self, positions: Range<usize>) -> Vec<Slot<'_>> {
        let starts = &self.bucket_starts;
        let mut slots = Vec::with_capacity(positions.len());
        let mut skipped = positions.start % starts.len();
        for group in &self.groups[positions.start / starts.len()..] {
            let wanted = starts[skipped..].iter().take(positions.len() - slots.len());
            if wanted.len() == 0 {
                break;
            }
            let buckets = &self.buckets[group.in_range.clone()];
            let mut passed = buckets.partition_point(|start| *start < starts[skipped]);
            for &bucket in wanted {
                while buckets.get(passed).is_some_and(|start| *start <= bucket) {
                    passed += 1;
                }
                let end = group.in_range.start + passed;
                slots.push(Slot { group, bucket, end });
            }
            skipped = 0;
        }
        slots
    }

    /// Returns the `values` at these positions.
    fn take(
        &self,
        values: &ArrayRef,
        positions: impl Iterator<Item = Option<usize>>,
    ) -> Result<ArrayRef> {
        let rows: UInt32Array = positions.map(|at| Some(self.rows[at?])).collect();
        Ok(take(values, &rows, None)?)
    }

    fn output_column(&self, column: usize, slots: &[Slot<'_>]) -> Result<ArrayRef> {
        let (index, fill) = self.config.columns[column];
        let values = self.input.column(index);
        let value_positions = &self.value_positions[column];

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
            Fill::Key => self.take(values, slots.iter().map(|slot| Some(slot.group.first))),
            Fill::Null => {
                let own = slots.iter().map(|slot| {
                    let position = (slot.group.in_range.start..slot.end).next_back()?;
                    (self.buckets[position] == slot.bucket).then_some(position)
                });
                self.take(values, own)
            }
            Fill::Previous { look_back } => {
                let neighbors = neighbors(value_positions, slots, look_back);
                self.take(values, neighbors.map(|(previous, _)| previous))
            }
            Fill::Linear => {
                let values = values.as_primitive::<Float64Type>();
                let filled: Float64Array = neighbors(value_positions, slots, false)
                    .zip(slots)
                    .map(|(neighbors, slot)| self.interpolate(values, neighbors, slot.bucket))
                    .collect();
                Ok(Arc::new(filled))
            }
        }
    }

    fn interpolate(
        &self,
        values: &Float64Array,
        (previous, next): (Option<usize>, Option<usize>),
        bucket: i64,
    ) -> Option<f64> {
        let point = |at: usize| (self.buckets[at], values.value(self.rows[at] as usize));
        let (from, low) = point(previous?);
        if from == bucket {
            return Some(low);
        }
        let (to, high) = point(next?);
        Some(low + (high - low) * bucket.abs_diff(from) as f64 / to.abs_diff(from) as f64)
    }
}

/// Returns, for each of the consecutive `slots`, the position of the group's last value up to its
/// bucket, and of the first one after it.
fn neighbors(
    value_positions: &[usize],
    slots: &[Slot<'_>],
    look_back: bool,
) -> impl Iterator<Item = (Option<usize>, Option<usize>)> {
    let first_end = slots.first().map_or(0, |slot| slot.end);
    let mut split = value_positions.partition_point(|at| *at < first_end);
    slots.iter().map(move |slot| {
        while value_positions.get(split).is_some_and(|at| *at < slot.end) {
            split += 1;
        }
        let Group { first, in_range } = slot.group;
        let first = if look_back { *first } else { in_range.start };
        let (before, after) = value_positions.split_at(split);
        (
            before.last().copied().filter(|at| *at >= first),
            after.first().copied().filter(|at| *at < in_range.end),
        )
    })
}

/// Returns the rows in the order of group and bucket, and the groups, including those whose rows
/// all precede the range. Within the first bucket, the row from before the range comes first.
/// Without keys there is always one group, as for any aggregate.
fn sort_rows(
    input: &RecordBatch,
    buckets: &[i64],
    config: &GapFillConfig,
) -> Result<(Vec<u32>, Vec<Group>)> {
    let keys = config.columns_with_role(input, Fill::Key);
    let GroupOrder { mut rows, groups } = GroupOrder::new(&keys, input.num_rows())?;

    let flags = config
        .in_range
        .map(|index| input.column(index).as_boolean());
    let is_in_range = |row: &u32| flags.is_none_or(|flags| flags.value(*row as usize));
    let groups = groups.into_iter().map(|positions| {
        let rows = &mut rows[positions.clone()];
        rows.sort_by_key(|row| (buckets[*row as usize], is_in_range(row)));
        let before_range = rows.iter().position(is_in_range).unwrap_or(rows.len());
        Group {
            first: positions.start,
            in_range: positions.start + before_range..positions.end,
        }
    });
    let groups = groups.collect();
    Ok((rows, groups))
}
