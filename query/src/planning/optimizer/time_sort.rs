//! Sorts the rows of several partitions by time, and copies each value once.
//!
//! DataFusion copies every column three times: when it sorts a batch, merges the batches of a
//! partition, and merges the partitions. This algorithm replaces the merge together with the sort
//! below it. It sorts only the times, and gathers each output batch from the input batches. Each
//! series is in time order already, so neighboring output rows read the same cache lines.
//!
//! The regular operators, which can spill, take over if the input is too large. Rows with equal times
//! are in the order of their partitions, and then in that of their arrival.

use std::iter::repeat_n;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use datafusion::arrow::array::{Array, ArrayRef, RecordBatch, UInt32Array, new_empty_array};
use datafusion::arrow::compute::{SortOptions, concat, interleave, take};
use datafusion::arrow::datatypes::{DataType, SchemaRef};
use datafusion::common::Result;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::{Column, Literal};
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::coop::make_cooperative;
use datafusion::physical_plan::metrics::{BaselineMetrics, ExecutionPlanMetricsSet, Time};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    ChildrenPropertiesMode, ExecutionPlanProperties, ReplaceChildrenOptions,
};
use futures::{StreamExt, TryStreamExt, stream};
use sql::arrays::compact::compact_batch;
use sql::runtime::cancel::check_current;
use sql::runtime::started_stream::plan_of_streams;
use sql::walk::WalkTree;

use super::device_order::SortKeys;
use super::read_ahead::{Budget, Prefix, Rows, read_ahead};
use super::substitute::{Algorithm, Plan, resume_with, substitute};
use crate::options::BATCH_ROWS;

/// Maximum number of rows. Their sort runs on one thread and cannot be cancelled.
const MAX_ROWS: usize = 2 << 20;
/// Maximum number of input batches. Each adds to the cost of every output batch.
const MAX_BATCHES: usize = 4096;
/// Bytes per row while the times are sorted: their copy, their codes and the row numbers.
const SORT_BYTES_PER_ROW: usize = 48;

/// Returns `operator` with this algorithm, if it merges an eligible sort.
pub(super) fn sort_by_time(operator: &Plan) -> Result<Option<Plan>> {
    let Some(merge) = operator.downcast_ref::<SortPreservingMergeExec>() else {
        return Ok(None);
    };
    let (projection, sort) = operators_below(operator);
    let Some(sort) = sort.downcast_ref::<SortExec>() else {
        return Ok(None);
    };
    let key = sort.expr().first();
    let Some(column) = key.expr.downcast_ref::<Column>() else {
        return Ok(None);
    };

    let mut merge_key = merge.expr().first().clone();
    if let Some(projection) = projection.and_then(|plan| plan.downcast_ref::<ProjectionExec>()) {
        // A computation would lose its parallelism.
        let mut outputs = projection.expr().iter();
        let is_plain = outputs.all(|it| it.expr.is::<Column>() || it.expr.is::<Literal>());
        let Some(output) = merge_key.expr.downcast_ref::<Column>().filter(|_| is_plain) else {
            return Ok(None);
        };
        merge_key.expr = projection.expr()[output.index()].expr.clone();
    }

    let input = sort.input();
    let schema = input.schema();
    let is_eligible = sort.expr().len() == 1
        && merge.expr().len() == 1
 && merge_key == *key
        && sort.fetch().is_none()
        && merge.fetch().is_none()
        && sort.preserve_partitioning()
        && input.output_partitioning().partition_count() > 1
        && matches!(schema.field(column.index()).data_type(), DataType::Timestamp(..))
        && schema.fields().iter().all(|field| has_fixed_width(field.data_type()))
        && !input.equivalence_properties().ordering_satisfy([key.clone()])?
        // Groups are mostly too few to be worth the read-ahead.
        && !input.exists_dyn(|below| Ok(below.is::<AggregateExec>()))?;
    let algorithm = TimeSort {
        column: column.index(),
        options: key.options,
    };
    Ok(is_eligible.then(|| substitute(operator.clone(), Arc::new(algorithm))))
}

/// Returns the projection below `merge`, if there is one, and the next operator.
fn operators_below(merge: &Plan) -> (Option<&Plan>, &Plan) {
    let input = merge.children()[0];
    if input.is::<ProjectionExec>() {
        (Some(input), input.children()[0])
    } else {
        (None, input)
    }
}

/// Returns whether all values of this type cost the same to copy.
fn has_fixed_width(data_type: &DataType) -> bool {
    data_type.is_primitive() || is_concatenated(data_type) || *data_type == DataType::Utf8View
}

/// Returns whether the batches of such a column are joined first. Arrow's `interleave` is slow for
/// these types, and their copy is small.
fn is_concatenated(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Boolean | DataType::Null)
}

/// The algorithm, with the key of the sort.
#[derive(Clone, Copy, Debug)]
struct TimeSort {
    column: usize,
    options: SortOptions,
}

impl Algorithm for TimeSort {
    fn label(&self) -> &'static str {
        "sorts all partitions at once"
    }

    fn execute(
        &self,
        operator: &Plan,
        partition: usize,
        context: Arc<TaskContext>,
        metrics: &ExecutionPlanMetricsSet,
    ) -> Result<SendableRecordBatchStream> {
        let baseline = BaselineMetrics::new(metrics, partition);
        let sorted = self.sort(
            operator.clone(),
            context,
            baseline.elapsed_compute().clone(),
        );
        let rows = stream::once(sorted)
            .try_flatten()
            .inspect_ok(move |batch: &RecordBatch| baseline.record_output(batch.num_rows()));
        Ok(make_cooperative(Box::pin(RecordBatchStreamAdapter::new(
            operator.schema(),
            rows,
        ))))
    }
}

impl TimeSort {
    async fn sort(self, merge: Plan, context: Arc<TaskContext>, elapsed: Time) -> Result<Rows> {
        let (projection, sort) = operators_below(&merge);
        let input = sort.children()[0].clone();
        let size = Arc::new(InputSize {
            rows: AtomicUsize::new(0),
            batches: AtomicUsize::new(0),
            memory: MemoryConsumer::new("TimeSort")
                .with_can_spill(true)
                .register(context.memory_pool()),
        });
        let prefixes = read_ahead(input, context.clone(), size.clone()).await?;
        let rows = size.rows.load(Ordering::Relaxed);
        // There is little to save within one batch.
        if rows <= BATCH_ROWS || !prefixes.iter().all(Prefix::is_complete) {
            drop(size);
            return resume(&merge, prefixes, context);
        }

        let batches = prefixes.into_iter().flat_map(|prefix| prefix.batches);
        let timer = elapsed.timer();
        let mut sorted = SortedRows::new(sort.schema(), batches.collect(), self, size)?;
        timer.done();

        let batch_rows = context.session_config().batch_size();
        let batches = stream::iter((0..rows).step_by(batch_rows)).map(move |start| {
            let _timer = elapsed.timer();
            sorted.gather(start, batch_rows.min(rows - start))
        });
        Ok(match projection {
            Some(projection) => resume_with(projection, Vec::new(), batches, context)?.boxed(),
            None => batches.boxed(),
        })
    }
}

/// Runs the regular sort and merge on partitions that have been read ahead.
fn resume(merge: &Plan, prefixes: Vec<Prefix>, context: Arc<TaskContext>) -> Result<Rows> {
    let (projection, sort) = operators_below(merge);
    let schema = sort.schema();
    let adapt = |prefix: Prefix| -> SendableRecordBatchStream {
        let rows = prefix.into_rows();
        Box::pin(RecordBatchStreamAdapter::new(schema.clone(), rows))
    };
    let mut plan = plan_of_streams(schema.clone(), prefixes.into_iter().map(adapt).collect())?;
    for operator in [Some(sort), projection, Some(merge)].into_iter().flatten() {
        let options = ReplaceChildrenOptions::new(ChildrenPropertiesMode::Keep);
        plan = operator.clone().replace_children(vec![plan], options)?;
    }
    Ok(plan.execute(0, context)?.boxed())
}

/// The size of the batches that all partitions have read ahead.
struct InputSize {
    rows: AtomicUsize,
    batches: AtomicUsize,
    memory: MemoryReservation,
}

impl Budget for InputSize {
    fn add(&self, batch: &RecordBatch) -> bool {
        let rows = self.rows.fetch_add(batch.num_rows(), Ordering::Relaxed) + batch.num_rows();
        let batches = self.batches.fetch_add(1, Ordering::Relaxed) + 1;
        // The regular sort reserves twice the size of a batch, and may have to take these over.
        let bytes = 2 * batch.get_array_memory_size() + SORT_BYTES_PER_ROW * batch.num_rows();
        rows <= MAX_ROWS && batches <= MAX_BATCHES && self.memory.try_grow(bytes).is_ok()
    }
}

/// The input batches, whose rows are numbered consecutively, and their order.
struct SortedRows {
    schema: SchemaRef,
    /// The parts of each column: one per batch, unless it [`is_concatenated`].
    columns: Vec<Vec<ArrayRef>>,
    batches: Vec<InputBatch>,
    batch_of_row: Vec<u16>,
    order: UInt32Array,
    size: Arc<InputSize>,
}

struct InputBatch {
    first_row: usize,
    /// Number of rows that have not been returned. The batch is released after the last one.
    remaining: usize,
    bytes: usize,
}

impl SortedRows {
    /// Sorts `batches`, which have at least one row and are within the limits.
    fn new(
        schema: SchemaRef,
        batches: Vec<RecordBatch>,
        key: TimeSort,
        size: Arc<InputSize>,
    ) -> Result<SortedRows> {
        let mut inputs = Vec::with_capacity(batches.len());
        let mut batch_of_row = Vec::with_capacity(size.rows.load(Ordering::Relaxed));
        for (index, batch) in batches.iter().enumerate() {
            inputs.push(InputBatch {
                first_row: batch_of_row.len(),
                remaining: batch.num_rows(),
                bytes: batch.get_array_memory_size(),
            });
            batch_of_row.extend(repeat_n(index as u16, batch.num_rows()));
        }

        let mut columns: Vec<Vec<ArrayRef>> = Vec::with_capacity(schema.fields().len());
        for (index, field) in schema.fields().iter().enumerate() {
            let parts = batches.iter().map(|batch| batch.column(index).clone());
            let mut parts: Vec<ArrayRef> = parts.collect();
            if is_concatenated(field.data_type()) {
                parts = vec![concat(&as_arrays(&parts))?];
            }
            columns.push(parts);
        }

        let mut keys = SortKeys::default();
        keys.push(&concat(&as_arrays(&columns[key.column]))?, key.options)?;
        let mut order: Vec<u32> = (0..batch_of_row.len() as u32).collect();
        keys.sort(&mut order, &mut Vec::new());

        let input_bytes: usize = inputs.iter().map(|input| input.bytes).sum();
        let order_bytes = size_of_val(&order[..]) + size_of_val(&batch_of_row[..]);
        size.memory.resize(input_bytes + order_bytes);
        Ok(SortedRows {
            schema,
            columns,
            batches: inputs,
            batch_of_row,
            order: UInt32Array::from(order),
            size,
        })
    }

    /// Returns `count` sorted rows from position `start` on. Each row is returned once.
    fn gather(&mut self, start: usize, count: usize) -> Result<RecordBatch> {
        check_current()?;
        let rows = self.order.slice(start, count);
        let mut positions = Vec::with_capacity(count);
        let mut finished = Vec::new();
        for &row in rows.values() {
            let index = usize::from(self.batch_of_row[row as usize]);
            let batch = &mut self.batches[index];
            positions.push((index, row as usize - batch.first_row));
            batch.remaining -= 1;
            if batch.remaining == 0 {
                finished.push(index);
            }
        }

        let mut columns = Vec::with_capacity(self.columns.len());
        for parts in &self.columns {
            columns.push(match &parts[..] {
                [whole] => take(whole, &rows, None)?,
                _ => interleave(&as_arrays(parts), &positions)?,
            });
        }
        for index in finished {
            self.release(index);
        }
        let batch = RecordBatch::try_new(self.schema.clone(), columns)?;
        Ok(compact_batch(batch))
    }

    fn release(&mut self, batch: usize) {
        for parts in self.columns.iter_mut().filter(|parts| parts.len() > 1) {
            parts[batch] = new_empty_array(parts[batch].data_type());
        }
        self.size.memory.shrink(self.batches[batch].bytes);
    }
}

fn as_arrays(parts: &[ArrayRef]) -> Vec<&dyn Array> {
    parts.iter().map(|part| part.as_ref()).collect()
}
