//! Memory accounting for window functions that return large values or buffer all rows.
//!
//! `BoundedWindowAggExec` streams its output. However, the results of `array_agg` and `string_agg`
//! grow with every row, `first_value` and defaults are copied for each row, and all peer rows are
//! emitted at once. [`StreamingWindowState`] admits few rows at a time and reserves memory for the
//! pending ones.
//!
//! `WindowAggExec` buffers all rows and emits them in one batch without consulting the memory pool.
//! [`BufferedWindowInput`] reserves that memory.

use std::collections::{HashSet, VecDeque};
use std::slice;
use std::sync::Arc;
use std::task::Poll;

use datafusion::arrow::array::{ArrayRef, BooleanArray, RecordBatch};
use datafusion::arrow::compute::{filter, partition};
use datafusion::arrow::row::{RowConverter, SortField};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::SendableRecordBatchStream;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryPool, MemoryReservation};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_expr::window::{
    PlainAggregateWindowExpr, SlidingAggregateWindowExpr, StandardWindowExpr, WindowExpr,
};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec, WindowUDFExpr};
use datafusion::physical_plan::{ExecutionPlan, ExecutionPlanProperties, InputOrderMode};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use sql::arrays::row_size::{CopySize, is_copied_type, retained_bytes};

use super::aggregates::SplitLargeBatches;
use super::inspect_exec::{
    BatchInspector, PartitionExecution, inspect_inputs, inspect_output, map_batches, slice_batch,
};
use super::window_strings::{DetachStrings, ReattachStrings, StringBypass};
use super::{TARGET_BATCH_BYTES, check_row_size};

/// Applies the limits if the operator evaluates window functions.
pub(crate) fn limit_operator(
    operator: Arc<dyn ExecutionPlan>,
    pool: &Arc<dyn MemoryPool>,
) -> Result<Arc<dyn ExecutionPlan>> {
    if let Some(window) = operator.downcast_ref::<WindowAggExec>() {
        let reservation = Arc::new(MemoryConsumer::new("WindowAggExec").register(pool));
        let inspector = BufferedWindowInput {
            reservation: reservation.clone(),
            keys: window.partition_keys(),
            large_functions: LargeWindowFunction::find_all(window.window_expr())?,
        };
        return Ok(inspect_output(
            inspect_inputs(operator, inspector)?,
            HoldReservation(reservation),
        ));
    }

    let Some(window) = operator.downcast_ref::<BoundedWindowAggExec>() else {
        return Ok(operator);
    };
    let large_functions = LargeWindowFunction::find_all(window.window_expr())?;
    let is_sorted = window.input_order_mode == InputOrderMode::Sorted;
    let bypass = StringBypass::for_partitions(window);

    let mut operator = operator;
    if let Some(bypass) = &bypass {
        operator = inspect_inputs(operator, DetachStrings(bypass.clone()))?;
    }
    operator = inspect_inputs(operator, SplitLargeBatches)?;

    if !large_functions.is_empty() {
        let partitions = operator.output_partitioning().partition_count();
        let states: Arc<[StreamingWindowState]> = (0..partitions)
            .map(|_| StreamingWindowState::new(large_functions.clone(), is_sorted, pool))
            .collect();
        operator = inspect_output(
            inspect_inputs(operator, StreamingWindowInput(states.clone()))?,
            StreamingWindowOutput(states),
        );
    }

    Ok(match bypass {
        Some(bypass) => inspect_output(operator, ReattachStrings(bypass)),
        None => operator,
    })
}

/// Returns the default argument, if any, of `lead` or `lag`. Returns `None` for other functions,
/// and for calls with `IGNORE NULLS`, which repeat values.
fn lead_lag_default(function: &Arc<dyn WindowExpr>) -> Option<Vec<Arc<dyn PhysicalExpr>>> {
    let call = function
        .as_any()
        .downcast_ref::<StandardWindowExpr>()?
        .get_standard_func_expr()
        .as_any()
        .downcast_ref::<WindowUDFExpr>()?;
    let is_shift = matches!(call.fun().name(), "lead" | "lag") && function.uses_bounded_memory();
    is_shift.then(|| call.args().iter().skip(2).cloned().collect())
}

/// Returns the aggregate of a window function that collects all its input values.
fn collecting_aggregate(function: &Arc<dyn WindowExpr>) -> Option<&AggregateFunctionExpr> {
    window_aggregate(function)
        .filter(|aggregate| matches!(aggregate.fun().name(), "array_agg" | "string_agg"))
}

/// Returns the aggregate of an aggregate window function.
pub(crate) fn window_aggregate(function: &Arc<dyn WindowExpr>) -> Option<&AggregateFunctionExpr> {
    let function = function.as_any();
    match function.downcast_ref::<PlainAggregateWindowExpr>() {
        Some(plain) => Some(plain.get_aggregate_expr()),
        None => function
            .downcast_ref::<SlidingAggregateWindowExpr>()
            .map(SlidingAggregateWindowExpr::get_aggregate_expr),
    }
}

/// A window function whose results may be large.
#[derive(Clone, Debug)]
struct LargeWindowFunction {
    arguments: Vec<Arc<dyn PhysicalExpr>>,
    /// Expressions whose value may be copied to many output rows.
    repeated: Vec<Arc<dyn PhysicalExpr>>,
    /// Whether a result contains all argument values of the partition rather than one.
    collects: bool,
    /// Whether the collected values are deduplicated.
    is_distinct: bool,
    /// Whether the result is a string.
    returns_string: bool,
}

impl LargeWindowFunction {
    /// Returns the functions whose results may be large.
    fn find_all(functions: &[Arc<dyn WindowExpr>]) -> Result<Vec<LargeWindowFunction>> {
        let mut large_functions = Vec::new();
        for function in functions {
            let result_field = function.field()?;
            let collecting = collecting_aggregate(function);
            // String views are handled in `cancellation`, where the functions check for
            // cancellation as they copy.
            if is_copied_type(result_field.data_type()) {
                let repeated = match collecting {
                    Some(_) => Vec::new(),
                    None => lead_lag_default(function).unwrap_or_else(|| function.expressions()),
                };
                large_functions.push(LargeWindowFunction {
                    arguments: function.expressions(),
                    repeated,
                    collects: collecting.is_some(),
                    is_distinct: collecting.is_some_and(AggregateFunctionExpr::is_distinct),
                    returns_string: result_field.data_type().is_string(),
                });
            }
        }
        Ok(large_functions)
    }

    /// Returns the size of the largest value in `batch` that the function may repeat.
    fn max_repeated_size(&self, batch: &RecordBatch) -> Result<usize> {
        let evaluate = |value: &Arc<dyn PhysicalExpr>| value.evaluate(batch)?.into_array(1);
        Ok(CopySize::materialized(
            self.repeated
                .iter()
                .map(evaluate)
                .collect::<Result<Vec<_>>>()?
                .iter(),
        )
        .max_row)
    }

    /// Returns the size of the function's arguments in `batch`.
    fn argument_size(&self, batch: &RecordBatch) -> Result<CopySize> {
        Ok(self.copy_size(&evaluate_all(&self.arguments, batch)?))
    }

    /// Like [`Self::argument_size`], but without duplicates if the function is `DISTINCT`. Not
    /// suitable for [`BufferedWindowInput`], which estimates from the average size per row,
    /// although every row of a partition receives values that only the first may have contributed.
    fn distinct_argument_size(&self, batch: &RecordBatch) -> Result<CopySize> {
        let mut arguments = evaluate_all(&self.arguments, batch)?;
        if self.is_distinct {
            let is_new = first_occurrences(&arguments[0])?;
            for argument in &mut arguments {
                *argument = filter(argument, &is_new)?;
            }
        }
        Ok(self.copy_size(&arguments))
    }

    fn copy_size(&self, arguments: &[ArrayRef]) -> CopySize {
        if self.returns_string {
            CopySize::materialized(arguments.iter())
        } else {
            CopySize::of_columns(arguments.iter())
        }
    }
}

/// Returns a mask of the first occurrence of each value.
fn first_occurrences(column: &ArrayRef) -> Result<BooleanArray> {
    let converter = RowConverter::new(vec![SortField::new(column.data_type().clone())])?;
    let rows = converter.convert_columns(slice::from_ref(column))?;
    let mut seen = HashSet::new();
    let is_new: Vec<bool> = rows.iter().map(|row| seen.insert(row)).collect();
    Ok(BooleanArray::from(is_new))
}

/// Slices and accounts for the input of a streaming window operator.
#[derive(Debug)]
struct StreamingWindowInput(Arc<[StreamingWindowState]>);

impl BatchInspector for StreamingWindowInput {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        let partition = execution.partition;
        let batch_rows = execution.batch_rows();
        let states = self.0.clone();
        let shared_states = self.0.clone();
        let rows = execution.execute_with(move |batch| {
            Ok(slice_batch(
                &batch,
                batch_rows.min(states[partition].admissible_rows(&batch)?),
            ))
        })?;
        Ok(map_batches(rows, move |chunk| {
            shared_states[partition]
                .record_input(&chunk)
                .map(|()| chunk)
        }))
    }
}

/// Checks and accounts for the output of a streaming window operator, whose rows may be repeated
/// downstream.
#[derive(Debug)]
struct StreamingWindowOutput(Arc<[StreamingWindowState]>);

impl BatchInspector for StreamingWindowOutput {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        let partition = execution.partition;
        let batch_rows = execution.batch_rows();
        let states = self.0.clone();
        let shared_states = self.0.clone();
        let rows = execution.execute_with(move |batch| {
            check_row_size(CopySize::of_batch(&batch).max_row, batch_rows)?;
            states[partition].record_output(&batch);
            Ok(slice_batch(&batch, batch_rows))
        })?;
        // All rows have been emitted, and a consumer that polls again has finished with them.
        let end = stream::poll_fn(move |_| {
            shared_states[partition].reservation.free();
            Poll::Ready(None)
        });
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            rows.schema(),
            rows.chain(end),
        )))
    }
}

/// Memory accounting for one output partition of a streaming window operator.
#[derive(Debug)]
struct StreamingWindowState {
    functions: Vec<LargeWindowFunction>,
    /// Whether the rows of each window partition are contiguous.
    is_sorted: bool,
    reservation: MemoryReservation,
    pending: Mutex<PendingRows>,
}

/// Rows that the operator has received but not yet emitted.
#[derive(Debug, Default)]
struct PendingRows {
    /// Row count and collected bytes of each input chunk.
    chunks: VecDeque<(usize, usize)>,
    /// Size of an emitted row. The next row is at most this large plus the pending collected bytes.
    max_row_bytes: usize,
    /// Size of the largest values so far that the functions may repeat.
    repeated: usize,
    /// Total rows of all chunks; `collected_bytes` is their total size.
    rows: usize,
    collected_bytes: usize,
}

impl StreamingWindowState {
    fn new(
        functions: Vec<LargeWindowFunction>,
        is_sorted: bool,
        pool: &Arc<dyn MemoryPool>,
    ) -> StreamingWindowState {
        let reservation = MemoryConsumer::new("BoundedWindowAggExec").register(pool);
        StreamingWindowState {
            functions,
            is_sorted,
            reservation,
            pending: Mutex::default(),
        }
    }

    /// Returns the number of bytes that the functions collect from `batch`.
    fn collected_size(&self, batch: &RecordBatch) -> Result<usize> {
        self.functions
            .iter()
            .filter(|function| function.collects)
            .map(|function| {
                function
                    .distinct_argument_size(batch)
                    .map(|bytes| bytes.total)
            })
            .sum()
    }

    /// Returns the number of rows of `batch` that may be admitted at once.
    fn admissible_rows(&self, batch: &RecordBatch) -> Result<usize> {
        let repeated = self
            .functions
            .iter()
            .map(|function| function.max_repeated_size(batch))
            .sum::<Result<usize>>()?;
        let collected_bytes = self.collected_size(batch)?;
        let mut pending = self.pending.lock();
        pending.repeated = pending.repeated.max(repeated);
        Ok((TARGET_BATCH_BYTES
            / (pending.max_row_bytes + pending.repeated + collected_bytes).max(1))
        .max(1))
    }

    /// Records an input chunk. If the pending output exceeds the target batch size, reserves twice
    /// its size: for the individual values and for the array built from them.
    fn record_input(&self, chunk: &RecordBatch) -> Result<()> {
        let collected_bytes = self.collected_size(chunk)?;
        let mut pending = self.pending.lock();
        pending
            .chunks
            .push_back((chunk.num_rows(), collected_bytes));
        pending.rows += chunk.num_rows();
        pending.collected_bytes += collected_bytes;
        let output_bytes = pending
            .rows
            .saturating_mul(pending.max_row_bytes + pending.repeated + pending.collected_bytes);
        self.reservation
            .try_resize(if output_bytes > TARGET_BATCH_BYTES {
                output_bytes.saturating_mul(2)
            } else {
                0
            })
    }

    /// Records emitted rows, which leave in input order.
    fn record_output(&self, batch: &RecordBatch) {
        let pending = &mut *self.pending.lock();
        let mut remaining = batch.num_rows();
        while let Some((rows, collected_bytes)) = pending.chunks.front_mut()
            && remaining > 0
        {
            let consumed = remaining.min(*rows);
            (remaining, *rows, pending.rows) = (
                remaining - consumed,
                *rows - consumed,
                pending.rows - consumed,
            );
            if *rows == 0 {
                pending.collected_bytes -= *collected_bytes;
                pending.chunks.pop_front();
            }
        }

        if self.functions.iter().any(|function| function.collects) {
            let max_row_bytes = CopySize::of_batch(batch).max_row;
            pending.max_row_bytes = if self.is_sorted {
                max_row_bytes
            } else {
                max_row_bytes.max(pending.max_row_bytes)
            };
        }
    }
}

/// Reserves memory for the rows that `WindowAggExec` buffers and for the results that it will
/// compute.
#[derive(Clone, Debug)]
struct BufferedWindowInput {
    reservation: Arc<MemoryReservation>,
    /// The `PARTITION BY` expressions. The rows of each partition are contiguous.
    keys: Vec<Arc<dyn PhysicalExpr>>,
    large_functions: Vec<LargeWindowFunction>,
}

/// The most recent window partition.
#[derive(Default)]
struct CurrentPartition {
    key: Vec<ScalarValue>,
    rows: usize,
    /// Size of the largest values in this partition that the functions may repeat.
    repeated: usize,
}

impl BatchInspector for BufferedWindowInput {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        let inspector = self.clone();
        let mut last = CurrentPartition::default();
        let batch_rows = execution.batch_rows();
        execution.execute_with(move |batch| {
            inspector.reserve(&batch, &mut last)?;
            Ok(slice_batch(&batch, batch_rows))
        })
    }
}

impl BufferedWindowInput {
    fn reserve(&self, batch: &RecordBatch, last: &mut CurrentPartition) -> Result<()> {
        // The rows are held twice: as input batches and concatenated.
        let mut bytes = 2 * retained_bytes(batch);
        if !self.large_functions.is_empty() && batch.num_rows() > 0 {
            let repeated = self
                .large_functions
                .iter()
                .map(|function| function.max_repeated_size(batch))
                .sum::<Result<usize>>()?;
            let (pairs, copies) = self.growth(batch, repeated, last)?;
            bytes = bytes.saturating_add(copies);
            for function in &self.large_functions {
                let argument_bytes = function.argument_size(batch)?.total;
                bytes = bytes.saturating_add(if function.collects {
                    pairs.saturating_mul(argument_bytes / batch.num_rows())
                } else {
                    argument_bytes
                });
            }
        }
        self.reservation.try_grow(bytes)
    }

    /// Returns how much `batch` increases two sums over all partitions. The first is the sum of
    /// squared row counts, since each row may collect a value from every row of its partition. The
    /// second is the size of the copies, since each row may receive the largest value, which in
    /// this batch takes `repeated` bytes.
    fn growth(
        &self,
        batch: &RecordBatch,
        repeated: usize,
        last: &mut CurrentPartition,
    ) -> Result<(usize, usize)> {
        let keys = evaluate_all(&self.keys, batch)?;
        let all_rows = 0..batch.num_rows();
        let partitions = if keys.is_empty() {
            Vec::from([all_rows])
        } else {
            partition(&keys)?.ranges()
        };

        let mut pairs = 0;
        let mut copies = 0;
        for rows in partitions {
            let key = keys
                .iter()
                .map(|column| ScalarValue::try_from_array(column, rows.start))
                .collect::<Result<Vec<_>>>()?;
            if key != last.key {
                *last = CurrentPartition {
                    key,
                    ..CurrentPartition::default()
                };
            }

            let before = last.rows * last.repeated;
            pairs += rows.len() * (2 * last.rows + rows.len());
            (last.rows, last.repeated) = (last.rows + rows.len(), last.repeated.max(repeated));
            copies += last.rows * last.repeated - before;
        }

        Ok((pairs, copies))
    }
}

/// Keeps the reservation alive for as long as the output stream of `WindowAggExec`.
#[derive(Debug)]
struct HoldReservation(Arc<MemoryReservation>);

impl BatchInspector for HoldReservation {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        let reservation = self.0.clone();
        let batch_rows = execution.batch_rows();
        execution.execute_with(move |batch| {
            tracing::trace!(bytes = reservation.size(), "window evaluation finished");
            Ok(slice_batch(&batch, batch_rows))
        })
    }
}

fn evaluate_all(
    expressions: &[Arc<dyn PhysicalExpr>],
    batch: &RecordBatch,
) -> Result<Vec<ArrayRef>> {
    expressions
        .iter()
        .map(|expression| expression.evaluate(batch)?.into_array(batch.num_rows()))
        .collect()
}
