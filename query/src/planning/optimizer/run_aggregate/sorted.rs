//! Aggregation of input in which the rows of each group are consecutive.
//!
//! DataFusion streams such input too, but still puts every key into a hash table, and takes it out
//! again. For the latest rows of a fleet, that costs more than reading them.

use std::sync::Arc;

use arrow_util::batch_size::compact_strings;
use datafusion::arrow::array::{ArrayRef, RecordBatch, UInt32Array};
use datafusion::arrow::buffer::BooleanBuffer;
use datafusion::arrow::compute::{concat, take_arrays};
use datafusion::common::Result;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::EmitTo;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateInputMode, AggregateMode};
use datafusion::physical_plan::metrics::{BaselineMetrics, ExecutionPlanMetricsSet};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{ExecutionPlan, InputOrderMode};
use futures::{TryStreamExt, stream};
use sql::runs::Runs;
use sql::walk::WalkTree;

use super::accumulate::Accumulators;
use super::classes::find_changes;
use super::has_supported_keys;
use crate::planning::optimizer::substitute::{Algorithm, Plan};
use crate::scan::exec::ShardScanExec;

/// Returns whether `aggregate` reads latest rows in the order of its keys, and suits [`SortedGroups`].
pub(crate) fn has_sorted_groups(aggregate: &AggregateExec) -> bool {
    let is_ordered_scan = |operator: &Plan| {
        let config = operator.downcast_ref().map(ShardScanExec::config);
        Ok(config.is_some_and(|config| config.kind.is_latest() && config.ordered))
    };
    *aggregate.input_order_mode() == InputOrderMode::Sorted
        && has_supported_keys(aggregate)
        && aggregate
            .input()
            .exists_dyn(is_ordered_scan)
            .unwrap_or(false)
}

/// The algorithm. A group ends where a key changes.
#[derive(Debug)]
pub(crate) struct SortedGroups;

impl Algorithm for SortedGroups {
    fn label(&self) -> &'static str {
        "without a hash table"
    }

    fn execute(
        &self,
        operator: &Plan,
        partition: usize,
        context: Arc<TaskContext>,
        metrics: &ExecutionPlanMetricsSet,
    ) -> Result<SendableRecordBatchStream> {
        let aggregate = operator
            .downcast_ref::<AggregateExec>()
            .expect("the algorithm is given to aggregates only");
        let groups = SortedGroupStream {
            accumulators: Accumulators::new(aggregate, false)?,
            open_group: None,
            memory: MemoryConsumer::new(format!("SortedGroups[{partition}]"))
                .register(context.memory_pool()),
            baseline: BaselineMetrics::new(metrics, partition),
            input: Some(aggregate.input().execute(partition, context)?),
            aggregate: aggregate.clone(),
        };
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            operator.schema(),
            stream::try_unfold(groups, SortedGroupStream::next_batch),
        )))
    }
}

/// The state of one partition.
struct SortedGroupStream {
    aggregate: AggregateExec,
    /// `None` once it has ended.
    input: Option<SendableRecordBatchStream>,
    accumulators: Accumulators,
    /// The keys of the last row so far. Between batches, its group is the only one in `accumulators`.
    open_group: Option<Vec<ArrayRef>>,
    memory: MemoryReservation,
    baseline: BaselineMetrics,
}

impl SortedGroupStream {
    /// Returns the next complete groups, together with the remaining stream state.
    async fn next_batch(mut self) -> Result<Option<(RecordBatch, SortedGroupStream)>> {
        let elapsed = self.baseline.elapsed_compute().clone();
        while let Some(input) = &mut self.input {
            let batch = input.try_next().await?;
            let _timer = elapsed.timer();
            let complete = match batch {
                Some(batch) if batch.num_rows() == 0 => None,
                Some(batch) => self.add(&batch)?,
                None => {
                    self.input = None;
                    self.open_group.take()
                }
            };

            if let Some(keys) = complete {
                let groups = self.emit(keys)?;
                self.baseline.record_output(groups.num_rows());
                return Ok(Some((groups, self)));
            }
        }
        self.baseline.done();
        Ok(None)
    }

    /// Accumulates a batch that has rows. Returns the keys of the groups that it completes, if any.
    fn add(&mut self, batch: &RecordBatch) -> Result<Option<Vec<ArrayRef>>> {
        // The keys of the rows follow those of the open group.
        let open_group = self.open_group.take();
        let mut keys = Vec::new();
        for (index, (key, _)) in self.aggregate.group_expr().expr().iter().enumerate() {
            let values = key.evaluate(batch)?.into_array(batch.num_rows())?;
            keys.push(match &open_group {
                Some(open) => concat(&[&open[index], &values])?,
                None => values,
            });
        }

        let rows = keys[0].len();
        let mut changes = BooleanBuffer::new_unset(rows - 1);
        for key in &keys {
            changes = &changes | &find_changes(key)?;
        }
        let mut groups = Vec::with_capacity(rows);
        groups.extend(open_group.is_none().then_some(0));
        let mut complete = 0;
        groups.extend(changes.iter().map(|is_new| {
            complete += usize::from(is_new);
            complete
        }));
        self.accumulate(batch, groups, complete + 1)?;

        // Copy the last keys, or they would retain the strings of all earlier batches.
        let last = take_arrays(&keys, &UInt32Array::from(vec![rows as u32 - 1]), None)?;
        self.open_group = Some(last.into_iter().map(compact_strings).collect());

        Ok(if complete == 0 {
            None
        } else if complete == rows - 1 {
            Some(keys.iter().map(|key| key.slice(0, complete)).collect())
        } else {
            let last_rows = UInt32Array::from_iter_values(changes.set_indices_u32());
            Some(take_arrays(&keys, &last_rows, None)?)
        })
    }

    /// Adds each row of `batch` to its entry of `groups`, which are less than `total`.
    fn accumulate(&mut self, batch: &RecordBatch, groups: Vec<usize>, total: usize) -> Result<()> {
        let aggregate = &self.aggregate;
        if aggregate.mode().input_mode() == AggregateInputMode::Raw {
            let rows = Runs::new((0..=batch.num_rows() as u32).collect(), groups, total);
            self.accumulators
                .update(&rows, &mut |expr| expr.evaluate(batch))?;
        } else {
            let states = &batch.columns()[aggregate.group_expr().expr().len()..];
            self.accumulators.merge(aggregate, states, &groups, total)?;
        }
        self.memory.try_resize(self.accumulators.size())
    }

    /// Removes the first groups, which have these `keys`, and returns them.
    fn emit(&mut self, keys: Vec<ArrayRef>) -> Result<RecordBatch> {
        let emit_to = match self.open_group {
            Some(_) => EmitTo::First(keys[0].len()),
            None => EmitTo::All,
        };
        let mut columns = keys;
        columns.extend(match self.aggregate.mode() {
            AggregateMode::Partial | AggregateMode::PartialReduce => {
                self.accumulators.state(emit_to)?
            }
            _ => self.accumulators.evaluate(emit_to)?,
        });
        Ok(RecordBatch::try_new(self.aggregate.schema(), columns)?)
    }
}
