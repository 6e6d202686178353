//! Aggregation of one input partition by runs.

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::TaskContext;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};
use datafusion::physical_expr::GroupsAccumulatorAdapter;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::aggregates::group_values::{GroupValues, new_group_values};
use datafusion::physical_plan::aggregates::order::GroupOrdering;
use datafusion::physical_plan::coop::{CooperativeExec, cooperative};
use datafusion::physical_plan::metrics::{BaselineMetrics, ExecutionPlanMetricsSet};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::stream::{self, BoxStream, Fuse};
use futures::{StreamExt, TryStreamExt};
use sql::workarounds::aggregate::exact_percentiles::counting_accumulator;

use super::accumulate::Runs;
use super::encoded_runs::{accepted_runs, expand_runs};
use super::keys::RunKeys;
use crate::planning::batch_limits::split_batch;
use crate::planning::optimizer::substitute::{Plan, resume_with};
use crate::runtime::context::QueryContext;
use crate::scan::exec::ShardScanExec;

/// The aggregation state of one partition.
pub(super) struct RunAggregateStream {
    aggregate: Arc<AggregateExec>,
    context: Arc<TaskContext>,
    /// The input. After the fallback, the output of the regular operator instead.
    input: Fuse<BoxStream<'static, Result<RecordBatch>>>,
    has_fallen_back: bool,
    /// Number of input rows so far, and of the lookups in `keys` for them.
    rows: usize,
    lookups: usize,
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
        let key_schema = aggregate
            .group_expr()
            .group_schema(&aggregate.input().schema())?;
        let keys = new_group_values(key_schema, &order)?;

        let counts_values = is_enabled(&context, "counted_percentiles");
        let accumulators = aggregate
            .aggr_expr()
            .iter()
            .map(|call| create_accumulator(call, counts_values))
            .collect::<Result<Vec<_>>>()?;

        let memory = MemoryConsumer::new(format!("RunAggregate[{partition}]"))
            .with_can_spill(true)
            .register(context.memory_pool());
        Ok(RunAggregateStream {
            input: open_input(&aggregate, partition, &context)?.fuse(),
            has_fallen_back: false,
            rows: 0,
            lookups: 0,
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
                Some(batch) if batch.num_rows() == 0 => {}
                Some(batch) if self.saves_lookups() => self.aggregate_batch(&batch)?,
                Some(batch) => {
                    if !self.keys.is_empty() {
                        self.emit_remaining()?;
                    }
                    let regular: Plan = self.aggregate.clone();
                    let schema = self.aggregate.input().schema();
                    let rest = stream::iter([Ok(batch)]).chain(self.input);
                    let rest = rest.map(move |batch| expand_runs(batch?, &schema));
                    let groups = resume_with(&regular, Vec::new(), rest, self.context.clone())?;
                    self.input = groups.boxed().fuse();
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
        let schema = self.aggregate.input().schema();
        let expressions = self.aggregate.group_expr().expr();
        let RunKeys { bounds, keys } = RunKeys::new(expressions, batch, &schema)?;

        let previous_total = self.keys.len();
        let mut groups = Vec::new();
        self.keys.intern(&keys, &mut groups)?;
        if self.keys.len() > previous_total {
            self.order.new_groups(&keys, &groups, self.keys.len())?;
        }

        self.rows += batch.num_rows();
        self.lookups += groups.len();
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

/// Returns the input of `aggregate`. If that is a scan, some of its columns may be runs.
fn open_input(
    aggregate: &AggregateExec,
    partition: usize,
    context: &Arc<TaskContext>,
) -> Result<BoxStream<'static, Result<RecordBatch>>> {
    let mut input = aggregate.input();
    if input.is::<CooperativeExec>() {
        input = input.children()[0];
    }

    match input.downcast_ref::<ShardScanExec>() {
        Some(scan) if scan.config().summary.is_none() && is_enabled(context, "encoded_runs") => {
            let runs = accepted_runs(aggregate, &scan.config().request);
            // This bypasses the wrapper that limits the input of an aggregate.
            let rows = scan
                .scan_partition(partition, context, runs)?
                .map_ok(|batch| {
                    stream::iter(split_batch(batch).into_iter().map(Ok::<_, DataFusionError>))
                })
                .try_flatten();
            Ok(cooperative(RecordBatchStreamAdapter::new(scan.schema(), rows)).boxed())
        }
        _ => Ok(aggregate
            .input()
            .execute(partition, context.clone())?
            .boxed()),
    }
}

/// Returns the accumulator of `call`. With `counts_values`, the state of a percentile has counts.
pub(super) fn create_accumulator(
    call: &Arc<AggregateFunctionExpr>,
    counts_values: bool,
) -> Result<Box<dyn GroupsAccumulator>> {
    if call.fun().name() == "percentile_cont" && counts_values {
        return Ok(counting_accumulator());
    }
    if call.groups_accumulator_supported() {
        return call.create_groups_accumulator();
    }
    let call = call.clone();
    let per_group = GroupsAccumulatorAdapter::new(move || call.create_accumulator());
    Ok(Box::new(per_group))
}

fn is_enabled(context: &TaskContext, optimization: &str) -> bool {
    QueryContext::from_config(context.session_config())
        .is_ok_and(|query_ctx| query_ctx.optimizations.enables(optimization))
}
