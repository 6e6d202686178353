//! Prevents string buffers from accumulating in streaming window operators.
//!
//! `BoundedWindowAggExec` appends each batch to its buffered rows and slices off the finished ones.
//! A view column retains the buffers of everything ever appended (datafusion-physical-plan 55.2,
//! `update_partition_batch`), so four million long strings took 2.7 GB next to `row_number()`.
//!
//! The operator emits one row per input row, in order. String columns that it does not read are
//! therefore queued outside it and reattached to its output. The ones that it reads are
//! deduplicated per batch.

use std::collections::VecDeque;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, RecordBatch, StringViewArray};
use datafusion::arrow::compute::{cast, concat_batches};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Result, internal_err};
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_expr::window::WindowExpr;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::windows::BoundedWindowAggExec;
use parking_lot::Mutex;
use sql::cancellation::may_filter_by_strings;

use super::inspect_exec::{BatchInspector, PartitionExecution, map_batches};
use super::windows::window_aggregate;

/// Routes the string columns of one output partition around a window operator.
#[derive(Debug)]
pub(crate) struct StringBypass {
    /// Indices of the string columns that the window functions read; `unread` has the others.
    read: Vec<usize>,
    unread: Vec<usize>,
    /// Held while an execution starts. In a recursive query the previous execution may still be
    /// running.
    start_lock: Mutex<()>,
    /// Passes the queue of the starting execution from the operator's output side to its input
    /// side.
    handoff: Mutex<Option<StringQueue>>,
}

/// Queue of the unread string columns for the rows of one execution that have not been emitted yet.
type StringQueue = Arc<Mutex<VecDeque<RecordBatch>>>;

impl StringBypass {
    /// Creates one bypass per partition. Returns `None` if the input has no string view columns.
    pub(crate) fn for_partitions(window: &BoundedWindowAggExec) -> Option<Arc<[StringBypass]>> {
        let schema = window.input().schema();
        let strings = (0..schema.fields().len())
            .filter(|column| schema.field(*column).data_type() == &DataType::Utf8View);
        let (read, unread): (Vec<usize>, Vec<usize>) = strings.partition(|column| {
            window
                .window_expr()
                .iter()
                .any(|function| may_read(function, *column))
        });
        let new_bypass = |_| StringBypass {
            read: read.clone(),
            unread: unread.clone(),
            start_lock: Mutex::default(),
            handoff: Mutex::default(),
        };
        (read.len() + unread.len() > 0).then(|| {
            (0..window.properties().partitioning.partition_count())
                .map(new_bypass)
                .collect()
        })
    }

    /// Executes the operator and reattaches the queued strings to its output. The operator executes
    /// its input synchronously inside `execute`.
    fn reattach(
        &self,
        execute: impl FnOnce() -> Result<SendableRecordBatchStream>,
    ) -> Result<SendableRecordBatchStream> {
        let _guard = self.start_lock.lock();
        let queue = StringQueue::default();
        let unread = self.unread.clone();
        *self.handoff.lock() = Some(queue.clone());
        let rows = execute();
        // If the input comes directly from other nodes, nothing was detached.
        match self.handoff.lock().take() {
            None if !unread.is_empty() => Ok(map_batches(rows?, move |batch| {
                attach_strings(&batch, &unread, &mut queue.lock())
            })),
            _ => rows,
        }
    }

    /// Detaches the unread string columns from the input of that execution, and deduplicates the
    /// others.
    fn detach(&self, rows: SendableRecordBatchStream) -> SendableRecordBatchStream {
        let Some(queue) = self.handoff.lock().take() else {
            return rows;
        };
        let read = self.read.clone();
        let unread = self.unread.clone();
        map_batches(rows, move |batch| {
            let mut columns = batch.columns().to_vec();
            for &column in &read {
                columns[column] = deduplicate_strings(&columns[column])?;
            }
            if !unread.is_empty() {
                queue.lock().push_back(batch.project(&unread)?);
                let empty: ArrayRef = Arc::new(StringViewArray::from_iter_values(
                    std::iter::repeat_n("", batch.num_rows()),
                ));
                unread
                    .iter()
                    .for_each(|&column| columns[column] = empty.clone());
            }
            Ok(RecordBatch::try_new(batch.schema(), columns)?)
        })
    }
}

/// Detaches strings from the input of a window operator.
#[derive(Debug)]
pub(crate) struct DetachStrings(pub Arc<[StringBypass]>);

impl BatchInspector for DetachStrings {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        Ok(self.0[execution.partition].detach(execution.execute()?))
    }
}

/// Reattaches strings to the output of a window operator.
#[derive(Debug)]
pub(crate) struct ReattachStrings(pub Arc<[StringBypass]>);

impl BatchInspector for ReattachStrings {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        self.0[execution.partition].reattach(|| execution.execute())
    }
}

/// Replaces the `unread` columns of an output batch with the oldest queued strings.
fn attach_strings(
    batch: &RecordBatch,
    unread: &[usize],
    queue: &mut VecDeque<RecordBatch>,
) -> Result<RecordBatch> {
    let mut chunks = Vec::new();
    let mut remaining = batch.num_rows();
    while remaining > 0 {
        let Some(chunk) = queue.pop_front() else {
            return internal_err!("window operator emitted more rows than it received");
        };
        let rows = remaining.min(chunk.num_rows());
        if rows < chunk.num_rows() {
            queue.push_front(chunk.slice(rows, chunk.num_rows() - rows));
        }
        chunks.push(chunk.slice(0, rows));
        remaining -= rows;
    }
    let strings = concat_batches(&Arc::new(batch.schema().project(unread)?), &chunks)?;
    let mut columns = batch.columns().to_vec();
    unread
        .iter()
        .zip(strings.columns())
        .for_each(|(&column, strings)| columns[column] = strings.clone());
    Ok(RecordBatch::try_new(batch.schema(), columns)?)
}

/// Returns whether a window function may read a column in its arguments, `PARTITION BY`, `ORDER BY`
/// or `FILTER`.
fn may_read(function: &Arc<dyn WindowExpr>, column: usize) -> bool {
    let all = function.all_expressions();
    let mut expressions = all
        .args
        .iter()
        .chain(&all.partition_by_exprs)
        .chain(&all.order_by_exprs);
    expressions.any(|expression| {
        collect_columns(expression)
            .iter()
            .any(|read| read.index() == column)
    }) || window_aggregate(function).is_some_and(|aggregate| may_filter_by_strings(aggregate.fun()))
}

/// Rebuilds a view array so that its buffer holds only its own strings, each once.
fn deduplicate_strings(strings: &ArrayRef) -> Result<ArrayRef> {
    if strings.as_string_view().data_buffers().is_empty() {
        return Ok(strings.clone());
    }
    let dictionary = cast(
        strings,
        &DataType::Dictionary(Box::new(DataType::UInt32), Box::new(DataType::Utf8)),
    )?;
    Ok(cast(&dictionary, strings.data_type())?)
}
