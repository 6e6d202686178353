//! Optimizer rule that sorts one device after the other, for windows that are partitioned by device
//! and for `ORDER BY device_id, time`.
//!
//! A scan can return its rows by device. That rarely spares the sort altogether, because a device
//! may have several series. But only the rows of one device need to be held and sorted at a time,
//! and they are mostly in order already. DataFusion's `PartialSortExec` does the same, but it
//! neither reserves memory nor spills. Here the regular sort takes over when a device has too many
//! rows.
//!
//! The rule runs after windows are planned. DataFusion would reverse a window that needs the
//! opposite of the scan's order, and some functions then return wrong values.

use std::mem::take;
use std::sync::Arc;

use datafusion::arrow::array::{Array, AsArray, RecordBatch};
use datafusion::arrow::compute::concat_batches;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::{LexOrdering, PhysicalSortExpr};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::metrics::{BaselineMetrics, ExecutionPlanMetricsSet};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::sorts::sort::{SortExec, sort_batch_chunked};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    ChildrenPropertiesMode, ExecutionPlanProperties, Partitioning, ReplaceChildrenOptions,
};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use sql::walk::WalkTree;

use super::substitute::{Algorithm, Plan, resume_with, substitute};
use crate::scan::exec::ShardScanExec;

/// Maximum size of the rows that are sorted at once. Such a sort cannot be cancelled.
const MAX_BUFFERED_BYTES: usize = 32 << 20;
/// Number of copies of the rows during a sort: as received, concatenated and sorted.
const COPIES: usize = 3;

/// The optimizer rule; see the module documentation.
#[derive(Debug)]
pub(crate) struct DeviceSort;

impl PhysicalOptimizerRule for DeviceSort {
    fn optimize(&self, plan: Plan, _config: &ConfigOptions) -> Result<Plan> {
        let plan = plan.transform_up_dyn(|operator| {
            let Some(input) = input_by_device(&operator)? else {
                return Ok(Transformed::no(operator));
            };
            let options = ReplaceChildrenOptions::new(ChildrenPropertiesMode::Keep);
            let sort = operator.replace_children(vec![input], options)?;
            Ok(Transformed::yes(substitute(sort, Arc::new(SortByDevice))))
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "DeviceSort"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// If `operator` is a full sort, returns its input in the order of the first key with NULLs first,
/// provided that a scan can supply that order.
fn input_by_device(operator: &Plan) -> Result<Option<Plan>> {
    let Some(sort) = operator.downcast_ref::<SortExec>() else {
        return Ok(None);
    };
    let input = sort.input();
    let key = sort.expr().first();
    let constant = input.equivalence_properties().is_expr_constant(&key.expr);
    if sort.fetch().is_some()
        || key.options.descending
        || key.expr.data_type(&input.schema())? != DataType::Utf8View
        || constant.is_some()
        || !reads_scan(input)
    {
        return Ok(None);
    }
    if is_ordered_by(input, key)? {
        return Ok(Some(input.clone()));
    }
    let Some(input) = in_series_order(input)? else {
        return Ok(None);
    };
    Ok(is_ordered_by(&input, key)?.then_some(input))
}

/// Returns whether `operator` only filters, projects or repartitions the rows of a scan.
fn reads_scan(operator: &Plan) -> bool {
    let passes_rows = operator.is::<FilterExec>()
        || operator.is::<ProjectionExec>()
        || operator.is::<CooperativeExec>()
        || operator.is::<RepartitionExec>();
    operator.is::<ShardScanExec>() || (passes_rows && reads_scan(operator.children()[0]))
}

/// Returns whether `input` is ordered by `key`, but with NULLs first.
fn is_ordered_by(input: &Plan, key: &PhysicalSortExpr) -> Result<bool> {
    let mut key = key.clone();
    key.options.nulls_first = true;
    input.equivalence_properties().ordering_satisfy([key])
}

/// Rewrites an operator that [reads a scan](reads_scan) to do so in series order, and to preserve
/// it.
fn in_series_order(operator: &Plan) -> Result<Option<Plan>> {
    // The rows that pass a limit depend on their order.
    if operator.fetch().is_some() {
        return Ok(None);
    }
    if let Some(scan) = operator.downcast_ref::<ShardScanExec>() {
        return Ok(scan.with_series_order().map(|scan| Arc::new(scan) as Plan));
    }

    let Some(input) = in_series_order(operator.children()[0])? else {
        return Ok(None);
    };
    let repartition = operator.downcast_ref::<RepartitionExec>();
    let rewritten: Plan = match repartition.map(RepartitionExec::partitioning) {
        Some(hashing @ Partitioning::Hash(..)) => {
            Arc::new(RepartitionExec::try_new(input, hashing.clone())?.with_preserve_order())
        }
        Some(_) => return Ok(None),
        None => {
            let options = ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute);
            operator.clone().replace_children(vec![input], options)?
        }
    };
    Ok(Some(rewritten))
}

/// Sorts input that is ordered by the first key, a string, with NULLs first.
#[derive(Debug)]
struct SortByDevice;

impl Algorithm for SortByDevice {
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
        let sort = operator
            .downcast_ref::<SortExec>()
            .expect("the algorithm is given to sorts only");
        // Splitting the plan into stages may have changed the input.
        if !is_ordered_by(sort.input(), sort.expr().first())? {
            return operator.execute(partition, context);
        }

        let sorter = DeviceSorter {
            operator: operator.clone(),
            order: sort.expr().clone(),
            input: Some(sort.input().execute(partition, context.clone())?),
            device: None,
            pending: Vec::new(),
            deferred: Vec::new(),
            memory: MemoryConsumer::new(format!("DeviceSort[{partition}]"))
                .with_can_spill(true)
                .register(context.memory_pool()),
            context,
        };

        let baseline = BaselineMetrics::new(metrics, partition);
        let rows = stream::try_unfold(sorter, DeviceSorter::next_rows)
            .try_flatten()
            .inspect_ok(move |batch: &RecordBatch| baseline.record_output(batch.num_rows()));
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            operator.schema(),
            rows,
        )))
    }
}

type SortedRows = BoxStream<'static, Result<RecordBatch>>;

/// The state of one partition.
struct DeviceSorter {
    operator: Plan,
    order: LexOrdering,
    context: Arc<TaskContext>,
    /// `None` once it has ended, or the regular sort has taken over.
    input: Option<SendableRecordBatchStream>,
    /// The device of the last row so far, and its rows.
    device: Option<String>,
    pending: Vec<RecordBatch>,
    /// The rows without a device, if they sort last.
    deferred: Vec<RecordBatch>,
    memory: MemoryReservation,
}

impl DeviceSorter {
    /// Returns the sorted rows of the next devices, together with the remaining state.
    async fn next_rows(mut self) -> Result<Option<(SortedRows, DeviceSorter)>> {
        let Some(mut input) = self.input.take() else {
            return Ok(None);
        };
        while let Some(batch) = input.try_next().await? {
            let completed = self.push(batch)?;
            let buffered = completed.iter().chain(&self.pending).chain(&self.deferred);
            let bytes: usize = buffered.map(RecordBatch::get_array_memory_size).sum();
            if bytes > MAX_BUFFERED_BYTES || self.memory.try_resize(COPIES * bytes).is_err() {
                self.memory.free();
                let buffered = [completed, self.take_buffered()].concat();
                let rest = resume_with(&self.operator, buffered, input, self.context.clone())?;
                return Ok(Some((rest.boxed(), self)));
            }
            if !completed.is_empty() {
                self.input = Some(input);
                return Ok(Some((self.sort(&completed)?, self)));
            }
        }
        let last = self.take_buffered();
        Ok(Some((self.sort(&last)?, self)))
    }

    /// Buffers the rows of the last device of `batch`, and returns those of the devices before it.
    fn push(&mut self, batch: RecordBatch) -> Result<Vec<RecordBatch>> {
        let key = self.order.first();
        let rows = batch.num_rows();
        let devices = key.expr.evaluate(&batch)?.into_array(rows)?;
        let devices = devices.as_string_view();

        let start = if key.options.nulls_first {
            0
        } else {
            devices.null_count()
        };
        if start > 0 {
            self.deferred.push(batch.slice(0, start));
        }
        if start == rows {
            return Ok(Vec::new());
        }

        let device_of = |row: usize| devices.is_valid(row).then(|| devices.value(row));
        let last = device_of(rows - 1);
        let boundary = (start..rows)
            .rfind(|row| device_of(*row) != last)
            .map_or(start, |row| row + 1);

        let mut completed = Vec::new();
        if last != self.device.as_deref() {
            self.device = last.map(str::to_owned);
            completed = take(&mut self.pending);
        }
        if boundary > start {
            completed.push(batch.slice(start, boundary - start));
        }
        self.pending.push(batch.slice(boundary, rows - boundary));
        Ok(completed)
    }

    fn take_buffered(&mut self) -> Vec<RecordBatch> {
        [take(&mut self.pending), take(&mut self.deferred)].concat()
    }

    fn sort(&self, batches: &[RecordBatch]) -> Result<SortedRows> {
        let rows = concat_batches(&self.operator.schema(), batches)?;
        let batch_rows = self.context.session_config().batch_size();
        let sorted = sort_batch_chunked(&rows, &self.order, batch_rows)?;
        Ok(stream::iter(sorted.into_iter().map(Ok)).boxed())
    }
}
