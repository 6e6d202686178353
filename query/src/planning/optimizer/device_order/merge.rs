//! Merges sorted partitions that share no device. It compares devices instead of rows, and copies
//! each device in one piece.

use std::sync::Arc;

use datafusion::arrow::array::{Array, AsArray, RecordBatch, StringViewArray};
use datafusion::arrow::compute::BatchCoalescer;
use datafusion::common::Result;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::PhysicalSortExpr;
use datafusion::physical_plan::ExecutionPlanProperties;
use datafusion::physical_plan::common::spawn_buffered;
use datafusion::physical_plan::coop::make_cooperative;
use datafusion::physical_plan::metrics::{BaselineMetrics, ExecutionPlanMetricsSet};
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::{TryStreamExt, stream};
use sql::arrays::row_size::retained_bytes;

use crate::planning::optimizer::substitute::{Algorithm, Plan};

/// The algorithm. The first key of the merge is the ascending device.
#[derive(Debug)]
pub(super) struct MergeByDevice;

impl Algorithm for MergeByDevice {
    fn label(&self) -> &'static str {
        "by device"
    }

    fn execute(
        &self,
        operator: &Plan,
        partition: usize,
        context: Arc<TaskContext>,
        metrics: &ExecutionPlanMetricsSet,
    ) -> Result<SendableRecordBatchStream> {
        let merge = operator
            .downcast_ref::<SortPreservingMergeExec>()
            .expect("the algorithm is given to merges only");
        let partitions = merge.input().output_partitioning().partition_count();
        if partitions < 2 {
            return operator.execute(partition, context);
        }

        let mut waiting = Vec::with_capacity(partitions);
        for index in 0..partitions {
            let rows = merge.input().execute(index, context.clone())?;
            waiting.push(spawn_buffered(rows, 1));
        }
        let batch_rows = context.session_config().batch_size();
        let merger = DeviceMerger {
            key: merge.expr().first().clone(),
            waiting,
            cursors: Vec::new(),
            output: BatchCoalescer::new(operator.schema(), batch_rows)
                .with_biggest_coalesce_batch_size(Some(batch_rows / 2)),
            remaining: operator.fetch().unwrap_or(usize::MAX),
            memory: MemoryConsumer::new("DeviceMerge").register(context.memory_pool()),
            baseline: BaselineMetrics::new(metrics, partition),
        };
        let rows = stream::try_unfold(merger, DeviceMerger::next_batch);
        Ok(make_cooperative(Box::pin(RecordBatchStreamAdapter::new(
            operator.schema(),
            rows,
        ))))
    }
}

/// An input with the rows of its current batch that have not been merged.
struct Cursor {
    input: SendableRecordBatchStream,
    batch: RecordBatch,
    bytes: usize,
    devices: StringViewArray,
    nulls_first: bool,
    next_row: usize,
}

impl Cursor {
    /// Returns a value that ascends with the device of `row`.
    fn device(&self, row: usize) -> (bool, Option<&str>) {
        let device = self.devices.is_valid(row).then(|| self.devices.value(row));
        (device.is_some() == self.nulls_first, device)
    }

    fn next_device(&self) -> (bool, Option<&str>) {
        self.device(self.next_row)
    }

    /// Returns the end of the rows that precede those of `other`. The next row is one of them.
    fn end_before(&self, other: &Cursor) -> usize {
        let limit = other.next_device();
        let mut start = self.next_row + 1;
        let mut end = self.batch.num_rows();
        while start < end {
            let middle = start.midpoint(end);
            if self.device(middle) < limit {
                start = middle + 1;
            } else {
                end = middle;
            }
        }
        end
    }
}

struct DeviceMerger {
    key: PhysicalSortExpr,
    /// The inputs whose next batch is needed before any row can be merged.
    waiting: Vec<SendableRecordBatchStream>,
    /// The other inputs that have not ended, by descending next device.
    cursors: Vec<Cursor>,
    output: BatchCoalescer,
    /// Number of rows until the limit.
    remaining: usize,
    memory: MemoryReservation,
    baseline: BaselineMetrics,
}

impl DeviceMerger {
    /// Returns the next rows, together with the remaining state.
    async fn next_batch(mut self) -> Result<Option<(RecordBatch, DeviceMerger)>> {
        loop {
            if let Some(batch) = self.output.next_completed_batch() {
                self.baseline.record_output(batch.num_rows());
                return Ok(Some((batch, self)));
            }

            if self.remaining == 0 || (self.waiting.is_empty() && self.cursors.is_empty()) {
                if self.output.is_empty() {
                    self.baseline.done();
                    return Ok(None);
                }
                self.output.finish_buffered_batch()?;
            } else if let Some(mut input) = self.waiting.pop() {
                if let Some(batch) = input.try_next().await? {
                    self.add_batch(input, batch)?;
                }
            } else {
                self.merge()?;
            }
        }
    }

    fn add_batch(&mut self, input: SendableRecordBatchStream, batch: RecordBatch) -> Result<()> {
        let rows = batch.num_rows();
        if rows == 0 {
            self.waiting.push(input);
            return Ok(());
        }
        let devices = self.key.expr.evaluate(&batch)?.into_array(rows)?;
        self.insert(Cursor {
            input,
            bytes: retained_bytes(&batch),
            batch,
            devices: devices.as_string_view().clone(),
            nulls_first: self.key.options.nulls_first,
            next_row: 0,
        });
        let bytes: usize = self.cursors.iter().map(|cursor| cursor.bytes).sum();
        self.memory.try_resize(bytes + self.output.size())
    }

    fn insert(&mut self, cursor: Cursor) {
        let is_later = |other: &Cursor| other.next_device() > cursor.next_device();
        let position = self.cursors.partition_point(is_later);
        self.cursors.insert(position, cursor);
    }

    /// Moves rows to the output until a batch of either side ends.
    fn merge(&mut self) -> Result<()> {
        let elapsed = self.baseline.elapsed_compute().clone();
        let _timer = elapsed.timer();
        while self.remaining > 0
            && !self.output.has_completed_batch()
            && let Some(mut cursor) = self.cursors.pop()
        {
            let rows = cursor.batch.num_rows();
            let end = self
                .cursors
                .last()
                .map_or(rows, |next| cursor.end_before(next));
            let count = (end - cursor.next_row).min(self.remaining);
            self.output
                .push_batch(cursor.batch.slice(cursor.next_row, count))?;
            self.remaining -= count;
            cursor.next_row = end;

            if end == rows {
                self.waiting.push(cursor.input);
                break;
            }
            self.insert(cursor);
        }
        Ok(())
    }
}
