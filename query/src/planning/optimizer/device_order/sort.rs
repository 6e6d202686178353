//! Sorts rows that are already ordered by device, the first key.
//!
//! Only the rows of one device need to be held at a time. DataFusion's `PartialSortExec` does the
//! same, but it neither reserves memory nor spills. Here the regular sort takes over when a device
//! has too many rows.

use std::future::ready;
use std::mem::{replace, take};
use std::slice;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, RecordBatch, UInt32Array};
use datafusion::arrow::compute::{concat_batches, take_record_batch};
use datafusion::common::Result;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::{LexOrdering, PhysicalSortExpr};
use datafusion::physical_plan::metrics::{BaselineMetrics, ExecutionPlanMetricsSet, Time};
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};

use super::keys::{SortKeys, ranges_from};
use super::top_rows::TopRows;
use crate::planning::optimizer::substitute::{Algorithm, Plan, resume_with};
use crate::window::changes::run_starts;

/// Maximum size of the rows that are sorted at once. Such a sort cannot be cancelled.
const MAX_BUFFERED_BYTES: usize = 32 << 20;
/// Number of copies of the rows during a sort: as received, concatenated, as codes and sorted.
const COPIES: usize = 4;

/// The algorithm; see the module documentation.
#[derive(Debug)]
pub(super) struct SortByDevice {
    /// Set if the other rows may be omitted.
    pub(super) top_rows: Option<TopRows>,
}

impl Algorithm for SortByDevice {
    fn label(&self) -> &'static str {
        match self.top_rows {
            Some(_) => "by device, only the top rows",
            None => "by device",
        }
    }

    fn execute(
        &self,
        operator: &Plan,
        partition: usize,
        context: Arc<TaskContext>,
        metrics: &ExecutionPlanMetricsSet,
    ) -> Result<SendableRecordBatchStream> {
        let sort = operator
            .downcast_ref::<SortExec>()
            .expect("the algorithm is given to sorts only");
        let baseline = BaselineMetrics::new(metrics, partition);
        let elapsed = baseline.elapsed_compute().clone();

        let mut input = sort.input().execute(partition, context.clone())?;
        if let Some(top_rows) = &self.top_rows {
            input = top_rows.filter(input, elapsed.clone());
        }
        let input = input.try_filter(|batch| ready(batch.num_rows() > 0));

        let sorter = DeviceSorter {
            operator: operator.clone(),
            order: sort.expr().clone(),
            input: Some(input.boxed()),
            device: None,
            pending: Vec::new(),
            memory: MemoryConsumer::new(format!("DeviceSort[{partition}]"))
                .with_can_spill(true)
                .register(context.memory_pool()),
            context,
            elapsed,
        };
        let rows = stream::try_unfold(sorter, DeviceSorter::next_rows)
            .try_flatten()
            .inspect_ok(move |batch: &RecordBatch| baseline.record_output(batch.num_rows()));
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            operator.schema(),
            rows,
        )))
    }
}

type Rows = BoxStream<'static, Result<RecordBatch>>;

/// The state of one partition.
struct DeviceSorter {
    operator: Plan,
    order: LexOrdering,
    context: Arc<TaskContext>,
    /// Batches that have rows. `None` once it has ended, or the regular sort has taken over.
    input: Option<Rows>,
    /// The device of the last row so far, and its rows.
    device: Option<String>,
    pending: Vec<RecordBatch>,
    memory: MemoryReservation,
    elapsed: Time,
}

impl DeviceSorter {
    /// Returns the sorted rows of the next devices, together with the remaining state.
    async fn next_rows(mut self) -> Result<Option<(Rows, DeviceSorter)>> {
        let Some(mut input) = self.input.take() else {
            return Ok(None);
        };
        while let Some(batch) = input.try_next().await? {
            let completed = self.push(batch)?;
            let buffered = completed.iter().chain(&self.pending);
            let bytes: usize = buffered.map(RecordBatch::get_array_memory_size).sum();
            if bytes > MAX_BUFFERED_BYTES || self.memory.try_resize(COPIES * bytes).is_err() {
                self.memory.free();
                let buffered = [completed, take(&mut self.pending)].concat();
                let rest = resume_with(&self.operator, buffered, input, self.context.clone())?;
                return Ok(Some((rest.boxed(), self)));
            }
            if !completed.is_empty() {
                self.input = Some(input);
                return Ok(Some((self.sort(&completed)?, self)));
            }
        }

        let last = take(&mut self.pending);
        if last.is_empty() {
            return Ok(None);
        }
        Ok(Some((self.sort(&last)?, self)))
    }

    /// Buffers the rows of the last device of `batch`, and returns those of the devices before it.
    fn push(&mut self, batch: RecordBatch) -> Result<Vec<RecordBatch>> {
        let rows = batch.num_rows();
        let devices = evaluate(self.order.first(), &batch)?;
        let starts = run_starts(slice::from_ref(&devices), rows)?;
        let boundary = starts[starts.len() - 1];
        let last = devices.as_string_view().iter().next_back().flatten();

        let tail = batch.slice(boundary, rows - boundary);
        if boundary == 0 && last == self.device.as_deref() {
            self.pending.push(tail);
            return Ok(Vec::new());
        }
        self.device = last.map(str::to_owned);
        let mut completed = replace(&mut self.pending, vec![tail]);
        completed.extend((boundary > 0).then(|| batch.slice(0, boundary)));
        Ok(completed)
    }

    /// Sorts whole devices, and returns them in batches of about equal size.
    fn sort(&self, batches: &[RecordBatch]) -> Result<Rows> {
        let _timer = self.elapsed.timer();
        let batch = concat_batches(&self.operator.schema(), batches)?;
        let rows = batch.num_rows();

        let mut keys = SortKeys::default();
        for key in &self.order[1..] {
            keys.push(&evaluate(key, &batch)?, key.options)?;
        }
        let starts = run_starts(&[evaluate(self.order.first(), &batch)?], rows)?;
        let mut order: Vec<u32> = (0..rows as u32).collect();
        let mut scratch = Vec::new();
        for device in ranges_from(&starts, rows) {
            keys.sort(&mut order[device], &mut scratch);
        }

        let was_sorted = order.is_sorted();
        let order = UInt32Array::from(order);
        let chunks = rows.div_ceil(self.context.session_config().batch_size());
        let chunk_rows = rows.div_ceil(chunks);
        let chunk = |start: usize| -> Result<RecordBatch> {
            let count = chunk_rows.min(rows - start);
            Ok(if was_sorted {
                batch.slice(start, count)
            } else {
                take_record_batch(&batch, &order.slice(start, count))?
            })
        };
        let sorted: Vec<_> = (0..rows).step_by(chunk_rows).map(chunk).collect();
        Ok(stream::iter(sorted).boxed())
    }
}

fn evaluate(key: &PhysicalSortExpr, batch: &RecordBatch) -> Result<ArrayRef> {
    key.expr.evaluate(batch)?.into_array(batch.num_rows())
}
