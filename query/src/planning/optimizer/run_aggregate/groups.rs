//! Aggregation of one input partition by runs.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, RecordBatch, UInt32Array};
use datafusion::arrow::compute::take_arrays;
use datafusion::common::Result;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::aggregates::group_values::{GroupValues, new_group_values};
use datafusion::physical_plan::aggregates::order::GroupOrdering;
use datafusion::physical_plan::metrics::{BaselineMetrics, ExecutionPlanMetricsSet};
use futures::StreamExt;
use futures::stream::Fuse;
use sql::workarounds::aggregate::exact_percentiles::counting_accumulator;

use super::accumulate::Runs;
use super::group_cache::GroupCache;
use super::keys::{evaluate_date_bin, run_bounds};
use crate::options::Optimizations;
use crate::planning::optimizer::substitute::{Plan, resume_with};
use crate::runtime::context::QueryContext;

/// Average run length from which one lookup by value per run costs too little to be cached.
const LONG_RUN_ROWS: usize = 32;

/// The aggregation state of one partition.
pub(super) struct RunAggregateStream {
    aggregate: Arc<AggregateExec>,
    context: Arc<TaskContext>,
    /// The input. After the fallback, the output of the regular operator instead.
    input: Fuse<SendableRecordBatchStream>,
    has_fallen_back: bool,
    /// Number of input rows so far, and of the lookups in `keys` for them.
    rows: usize,
    lookups: usize,
    keys: Box<dyn GroupValues>,
    /// Whether time buckets and the groups of short runs are found with integers only.
    uses_key_codes: bool,
    /// `None` if a key has no code, or if `order` must see every key.
    cache: Option<GroupCache>,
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
        let key_schema = aggregate
            .group_expr()
            .group_schema(&aggregate.input().schema())?;
        let uses_key_codes = Optimizations::On.enables("key_codes");
        let has_cache = uses_key_codes
            && matches!(order, GroupOrdering::None)
            && GroupCache::supports(&key_schema);
        let keys = new_group_values(key_schema, &order)?;

        let counts_values = can_count_values(&context);
        let accumulators = aggregate
            .aggr_expr()
            .iter()
            .map(|call| match call.fun().name() {
                "percentile_cont" if counts_values => Ok(counting_accumulator()),
                _ => call.create_groups_accumulator(),
            })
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
            lookups: 0,
            keys,
            uses_key_codes,
            cache: has_cache.then(GroupCache::default),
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
                Some(batch) if batch.num_rows() == 0 => {}
                Some(batch) if self.saves_lookups() => self.aggregate_batch(&batch)?,
                Some(batch) => {
                    if !self.keys.is_empty() {
                        self.emit_remaining()?;
                    }
                    let regular: Plan = self.aggregate.clone();
                    self.input =
                        resume_with(&regular, vec![batch], self.input, self.context.clone())?
                            .fuse();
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

    /// Returns whether the algorithm suits the input so far. The thresholds are those at which the
    /// regular operator stops grouping, which is the best choice if most rows are groups.
    fn saves_lookups(&self) -> bool {
        let options = &self.context.session_config().options().execution;
        self.rows < options.skip_partial_aggregation_probe_rows_threshold
            || self.lookups as f64
                <= self.rows as f64 * options.skip_partial_aggregation_probe_ratio_threshold
    }

    /// Splits a batch into runs and finds or creates their groups.
    fn find_runs(&mut self, batch: &RecordBatch) -> Result<Runs> {
        let mut keys: Vec<ArrayRef> = Vec::new();
        for (key, _) in self.aggregate.group_expr().expr() {
            let buckets = self.uses_key_codes.then(|| evaluate_date_bin(key, batch));
            keys.push(match buckets.flatten() {
                Some(buckets) => buckets,
                None => key.evaluate(batch)?.into_array(batch.num_rows())?,
            });
        }

        let bounds = run_bounds(&keys)?;
        let starts = &bounds[..bounds.len() - 1];
        let (groups, lookups) = match &mut self.cache {
            Some(cache) if batch.num_rows() < LONG_RUN_ROWS * starts.len() => {
                cache.find_groups(&keys, starts, self.keys.as_mut())?
            }
            _ => {
                if starts.len() < batch.num_rows() {
                    keys = take_arrays(&keys, &UInt32Array::from(starts.to_vec()), None)?;
                }
                let previous_total = self.keys.len();
                let mut groups = Vec::new();
                self.keys.intern(&keys, &mut groups)?;
                if self.keys.len() > previous_total {
                    self.order.new_groups(&keys, &groups, self.keys.len())?;
                }
                (groups, starts.len())
            }
        };

        self.rows += batch.num_rows();
        self.lookups += lookups;
        Ok(Runs::new(bounds, groups, self.keys.len()))
    }

    /// Aggregates a batch. Emits the complete groups once there are enough, or all groups if the
    /// memory reservation fails.
    fn aggregate_batch(&mut self, batch: &RecordBatch) -> Result<()> {
        let runs = self.find_runs(batch)?;
        let calls = self.aggregate.aggr_expr().iter();
        for ((call, filter), accumulator) in calls
            .zip(self.aggregate.filter_expr())
            .zip(&mut self.accumulators)
        {
            runs.accumulate(batch, call, filter.as_ref(), accumulator.as_mut())?;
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
            + self.cache.as_ref().map_or(0, GroupCache::size)
            + self
                .accumulators
                .iter()
                .map(|accumulator| accumulator.size())
                .sum::<usize>()
    }

    /// Removes groups and returns them as partial states.
    fn emit(&mut self, emit_to: EmitTo) -> Result<RecordBatch> {
        if let Some(cache) = &mut self.cache {
            *cache = GroupCache::default();
        }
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

/// Returns whether the state of a percentile may have counts.
fn can_count_values(context: &TaskContext) -> bool {
    QueryContext::from_config(context.session_config())
        .is_ok_and(|query_ctx| query_ctx.optimizations.enables("counted_percentiles"))
}
