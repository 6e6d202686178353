//! Aggregation of one input partition by runs.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, RecordBatch, UInt32Array};
use datafusion::arrow::compute::kernels::partition::partition;
use datafusion::arrow::compute::take_arrays;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::Result;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};
use datafusion::physical_plan::aggregates::group_values::{GroupValues, new_group_values};
use datafusion::physical_plan::aggregates::order::GroupOrdering;
use datafusion::physical_plan::aggregates::{AggregateExec, evaluate_group_by};
use datafusion::physical_plan::metrics::{BaselineMetrics, ExecutionPlanMetricsSet};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::streaming::{PartitionStream, StreamingTableExec};
use datafusion::physical_plan::{ChildrenPropertiesMode, ExecutionPlan, ReplaceChildrenOptions};
use futures::StreamExt;
use futures::stream::{self, Fuse};
use parking_lot::Mutex;

use super::accumulate::Runs;

/// Minimum average run length. Detecting shorter runs costs more than it saves.
const MIN_AVG_RUN_ROWS: usize = 4;
/// Number of input rows after which the average run length is trusted.
const SAMPLE_ROWS: usize = 4_096;

/// The aggregation state of one partition.
pub(super) struct RunAggregateStream {
    aggregate: Arc<AggregateExec>,
    context: Arc<TaskContext>,
    /// The input. After the fallback, the output of the regular operator instead.
    input: Fuse<SendableRecordBatchStream>,
    has_fallen_back: bool,
    /// Number of input rows and runs so far.
    rows: usize,
    runs: usize,
    keys: Box<dyn GroupValues>,
    /// Tracks which groups are complete, based on the input ordering.
    order: GroupOrdering,
    /// Number of complete groups that triggers an emit. It starts at one, because a `LIMIT` may
    /// need no more, and doubles up to the batch size.
    emit_threshold: usize,
    accumulators: Vec<Box<dyn GroupsAccumulator>>,
    memory: MemoryReservation,
    /// Emitted groups that must be returned before any others.
    ready: Option<RecordBatch>,
    baseline: BaselineMetrics,
}

impl RunAggregateStream {
    pub(super) fn new(
        aggregate: Arc<AggregateExec>,
        partition: usize,
        context: Arc<TaskContext>,
        metrics: &ExecutionPlanMetricsSet,
    ) -> Result<RunAggregateStream> {
        let order = GroupOrdering::try_new(aggregate.input_order_mode())?;
        let keys = new_group_values(
            aggregate
                .group_expr()
                .group_schema(&aggregate.input().schema())?,
            &order,
        )?;
        let accumulators = aggregate
            .aggr_expr()
            .iter()
            .map(|call| call.create_groups_accumulator())
            .collect::<Result<Vec<_>>>()?;
        let memory = MemoryConsumer::new(format!("RunAggregate[{partition}]"))
            .with_can_spill(true)
            .register(context.memory_pool());
        Ok(RunAggregateStream {
            input: aggregate
                .input()
                .execute(partition, context.clone())?
                .fuse(),
            has_fallen_back: false,
            rows: 0,
            runs: 0,
            keys,
            order,
            emit_threshold: 1,
            accumulators,
            memory,
            ready: None,
            baseline: BaselineMetrics::new(metrics, partition),
            aggregate,
            context,
        })
    }

    /// Returns the next batch of partial states, together with the remaining stream state.
    pub(super) async fn next_batch(mut self) -> Result<Option<(RecordBatch, RunAggregateStream)>> {
        let elapsed = self.baseline.elapsed_compute().clone();
        loop {
            if let Some(ready) = self.ready.take() {
                let output = ready.slice(0, ready.num_rows().min(self.batch_rows()));
                match ready.num_rows() - output.num_rows() {
                    0 => self.memory.resize(self.memory_size()),
                    remaining => self.ready = Some(ready.slice(output.num_rows(), remaining)),
                }
                self.baseline.record_output(output.num_rows());
                return Ok(Some((output, self)));
            }
            let batch = self.input.next().await.transpose()?;
            let _timer = elapsed.timer();
            match batch {
                Some(groups) if self.has_fallen_back => self.ready = Some(groups),
                Some(batch) => {
                    let keys =
                        evaluate_group_by(self.aggregate.group_expr(), &batch)?.swap_remove(0);
                    let runs = partition(&keys)?.ranges();
                    self.rows += batch.num_rows();
                    self.runs += runs.len();
                    if self.rows < SAMPLE_ROWS || self.rows >= MIN_AVG_RUN_ROWS * self.runs {
                        self.aggregate_batch(&batch, &keys, runs)?;
                        continue;
                    }
                    if !self.keys.is_empty() {
                        self.emit_remaining()?;
                    }
                    self.input =
                        fall_back(&self.aggregate, batch, self.input, self.context.clone())?.fuse();
                    self.has_fallen_back = true;
                }
                None if self.keys.is_empty() => {
                    self.baseline.done();
                    return Ok(None);
                }
                None => self.emit_remaining()?,
            }
        }
    }

    fn batch_rows(&self) -> usize {
        self.context.session_config().batch_size()
    }

    /// Aggregates a batch. Emits the complete groups once there are enough, or all groups if the
    /// memory reservation fails.
    fn aggregate_batch(
        &mut self,
        batch: &RecordBatch,
        keys: &[ArrayRef],
        rows: Vec<Range<usize>>,
    ) -> Result<()> {
        let run_starts = UInt32Array::from_iter_values(rows.iter().map(|rows| rows.start as u32));
        let keys = take_arrays(keys, &run_starts, None)?;
        let (previous_total, mut groups) = (self.keys.len(), Vec::with_capacity(rows.len()));
        self.keys.intern(&keys, &mut groups)?;
        let total = self.keys.len();
        if total > previous_total {
            self.order.new_groups(&keys, &groups, total)?;
        }
        let runs = Runs {
            rows,
            groups,
            total_groups: total,
        };
        for (call, accumulator) in self
            .aggregate
            .aggr_expr()
            .iter()
            .zip(&mut self.accumulators)
        {
            runs.accumulate(batch, call, accumulator.as_mut())?;
        }
        let reaches_threshold =
            |done: &EmitTo| matches!(done, EmitTo::First(groups) if *groups >= self.emit_threshold);
        let emit_to = match self.memory.try_resize(self.memory_size()) {
            Ok(()) => self.order.emit_to().filter(reaches_threshold),
            Err(_) => Some(EmitTo::All),
        };
        if let Some(emit_to) = emit_to {
            self.emit_threshold = (2 * self.emit_threshold).min(self.batch_rows());
            self.ready = Some(self.emit(emit_to)?);
            self.memory.try_resize(self.memory_size())?;
        }
        Ok(())
    }

    /// Emits all groups once no more will be created.
    ///
    /// They may span many batches and stay reserved until the last is returned. The reservation is
    /// resized unconditionally, because the memory is already allocated.
    fn emit_remaining(&mut self) -> Result<()> {
        let groups = self.emit(EmitTo::All)?;
        self.memory.resize(groups.get_array_memory_size());
        self.ready = Some(groups);
        Ok(())
    }

    fn memory_size(&self) -> usize {
        self.keys.size()
            + self
                .accumulators
                .iter()
                .map(|accumulator| accumulator.size())
                .sum::<usize>()
    }

    /// Removes groups and returns them as partial states.
    fn emit(&mut self, emit_to: EmitTo) -> Result<RecordBatch> {
        let mut columns = self.keys.emit(emit_to)?;
        for accumulator in &mut self.accumulators {
            columns.extend(accumulator.state(emit_to)?);
        }
        match emit_to {
            EmitTo::First(groups) => self.order.remove_groups(groups),
            EmitTo::All => {
                self.keys.clear_shrink(0);
                self.order.reset();
            }
        }
        Ok(RecordBatch::try_new(self.aggregate.schema(), columns)?)
    }
}

/// Runs the regular operator on `batch` and the rest of `input`.
fn fall_back(
    aggregate: &Arc<AggregateExec>,
    batch: RecordBatch,
    input: Fuse<SendableRecordBatchStream>,
    context: Arc<TaskContext>,
) -> Result<SendableRecordBatchStream> {
    let schema = aggregate.input().schema();
    let rows = stream::iter([Ok(batch)]).chain(input);
    let rows: SendableRecordBatchStream =
        Box::pin(RecordBatchStreamAdapter::new(schema.clone(), rows));
    let rest: Arc<dyn PartitionStream> = Arc::new(RemainingInput {
        schema: schema.clone(),
        rows: Mutex::new(Some(rows)),
    });
    let rest = StreamingTableExec::try_new(schema, vec![rest], None, None, false, None)?;
    // The remaining rows keep the input's ordering.
    let options = ReplaceChildrenOptions::new(ChildrenPropertiesMode::Keep);
    aggregate
        .clone()
        .replace_children(vec![Arc::new(rest)], options)?
        .execute(0, context)
}

/// Exposes a stream that has already started as the input of an operator.
struct RemainingInput {
    schema: SchemaRef,
    rows: Mutex<Option<SendableRecordBatchStream>>,
}

impl PartitionStream for RemainingInput {
    fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    fn execute(&self, _context: Arc<TaskContext>) -> SendableRecordBatchStream {
        self.rows
            .lock()
            .take()
            .expect("an operator executes its input only once")
    }
}

impl fmt::Debug for RemainingInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RemainingInput")
    }
}
