//! Aggregation of one input partition by runs.

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::Result;
use datafusion::execution::TaskContext;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::logical_expr::EmitTo;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::metrics::{BaselineMetrics, ExecutionPlanMetricsSet};
use futures::StreamExt;
use futures::stream::{self, Fuse};

use super::accumulate::Accumulators;
use super::input::{Batches, RunInput, is_enabled};
use super::keys::GroupKeys;
use crate::planning::optimizer::substitute::{Plan, resume_with};

/// Maximum number of groups that are held at once. Their numbers have 32 bits.
const MAX_GROUPS: usize = 1 << 31;

/// The aggregation state of one partition.
pub(super) struct RunAggregateStream {
    aggregate: Arc<AggregateExec>,
    context: Arc<TaskContext>,
    /// `None` after the fallback to the regular operator.
    input: Option<RunInput>,
    /// The batches of the input's source. After the fallback, the output of the regular operator.
    batches: Fuse<Batches>,
    /// Number of input rows so far, and of the groups that they have created.
    rows: usize,
    created_groups: usize,
    keys: GroupKeys,
    /// Number of complete groups that triggers an emit. It starts at one, because a `LIMIT` may
    /// need no more, and doubles up to the batch size.
    emit_threshold: usize,
    accumulators: Accumulators,
    /// Set as long as results are emitted in place of states.
    result_schema: Option<SchemaRef>,
    memory: MemoryReservation,
    /// Emitted groups that must be returned before any others.
    ready: Option<RecordBatch>,
    baseline: BaselineMetrics,
}

impl RunAggregateStream {
    /// Starts one partition of `aggregate`, which is partial and has keys.
    pub(super) fn new(
        aggregate: Arc<AggregateExec>,
        partition: usize,
        context: Arc<TaskContext>,
        metrics: &ExecutionPlanMetricsSet,
    ) -> Result<RunAggregateStream> {
        let (input, batches) = RunInput::open(&aggregate, partition, &context)?;
        let allows_counts = is_enabled(&context, "counted_percentiles");
        let memory = MemoryConsumer::new(format!("RunAggregate[{partition}]"))
            .with_can_spill(true)
            .register(context.memory_pool());
        Ok(RunAggregateStream {
            keys: GroupKeys::new(&aggregate, &input)?,
            input: Some(input),
            batches: batches.fuse(),
            rows: 0,
            created_groups: 0,
            emit_threshold: 1,
            accumulators: Accumulators::new(&aggregate, allows_counts)?,
            result_schema: None,
            memory,
            ready: None,
            baseline: BaselineMetrics::new(metrics, partition),
            aggregate,
            context,
        })
    }

    /// Makes the stream return results with `schema`, until it has to emit an incomplete group.
    pub(super) fn with_results(mut self, schema: SchemaRef) -> RunAggregateStream {
        self.result_schema = Some(schema);
        self
    }

    /// Returns whether the last batch had results. If not, it and all later ones have states.
    pub(super) fn returns_results(&self) -> bool {
        self.result_schema.is_some()
    }

    /// Returns the next batch of groups, together with the remaining stream state.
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

            let batch = self.batches.next().await.transpose()?;
            let _timer = elapsed.timer();
            match batch {
                Some(groups) if self.input.is_none() => self.ready = Some(groups),
                Some(batch) if self.is_worthwhile() => self.aggregate_batch(batch)?,
                Some(batch) => self = self.fall_back(batch)?,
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

    /// Returns whether the algorithm suits the input so far. The thresholds are those at which the
    /// regular operator stops grouping, which is the best choice if most rows are groups and a
    /// final aggregate follows.
    fn is_worthwhile(&self) -> bool {
        let options = &self.context.session_config().options().execution;
        self.returns_results()
            || self.rows < options.skip_partial_aggregation_probe_rows_threshold
            || self.created_groups as f64
                <= self.rows as f64 * options.skip_partial_aggregation_probe_ratio_threshold
    }

    /// Emits all groups, and leaves `batch` and the rest of the input to the regular operator.
    fn fall_back(mut self, batch: RecordBatch) -> Result<RunAggregateStream> {
        if !self.keys.is_empty() {
            self.emit_remaining()?;
        }
        let input = self.input.take().expect("the fallback happens once");
        let decode = input.into_decoder(self.aggregate.input().schema())?;
        let rest = stream::iter([Ok(batch)]).chain(self.batches);
        let rest = rest.map(move |batch| decode(batch?));

        let regular: Plan = self.aggregate.clone();
        let groups = resume_with(&regular, Vec::new(), rest, self.context.clone())?;
        self.batches = groups.boxed().fuse();
        Ok(self)
    }

    /// Aggregates a batch. Emits the complete groups once there are enough, or all groups if the
    /// memory reservation fails.
    fn aggregate_batch(&mut self, batch: RecordBatch) -> Result<()> {
        let input = self.input.as_mut().expect("there has been no fallback");
        let Some(batch) = input.apply_steps(batch)? else {
            return Ok(());
        };

        let known_groups = self.keys.len();
        let runs = self.keys.find_groups(&batch)?;
        self.rows += batch.rows;
        self.created_groups += runs.total_groups() - known_groups;
        self.accumulators
            .update(&runs, &mut |expr| input.evaluate(expr, &batch))?;

        let reaches_threshold =
            |done: &EmitTo| matches!(done, EmitTo::First(groups) if *groups >= self.emit_threshold);
        let has_room =
            self.keys.len() < MAX_GROUPS && self.memory.try_resize(self.memory_size()).is_ok();
        let emit_to = if has_room {
            self.keys.complete_groups().filter(reaches_threshold)
        } else {
            self.result_schema = None;
            Some(EmitTo::All)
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
        self.keys.size() + self.accumulators.size()
    }

    /// Removes groups and returns their results or states.
    fn emit(&mut self, emit_to: EmitTo) -> Result<RecordBatch> {
        let mut columns = self.keys.emit(emit_to)?;
        let (values, schema) = match &self.result_schema {
            Some(schema) => (self.accumulators.evaluate(emit_to)?, schema.clone()),
            None => (self.accumulators.state(emit_to)?, self.aggregate.schema()),
        };
        columns.extend(values);
        Ok(RecordBatch::try_new(schema, columns)?)
    }
}
