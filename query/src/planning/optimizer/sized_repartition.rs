//! Repartitions that use only as many partitions as their rows are worth.
//!
//! DataFusion's repartition has a cost for each pair of an input and an output, however few rows it
//! moves. Partial aggregates often leave few. So their states are read ahead, up to a limit, and the
//! repartition is built once their size is known, as in Spark's adaptive query execution. The other
//! outputs stay empty.
//!
//! Equal keys still meet in one partition, but not in the one that a join would expect. The pass
//! therefore only applies below an operator that gathers all partitions.

use std::any::Any;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use datafusion::arrow::array::RecordBatch;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::execution_plan::replace_children_if_necessary;
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricsSet};
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::union::UnionExec;
use datafusion::physical_plan::{EmptyRecordBatchStream, ExecutionPlanProperties, Partitioning};
use datafusion_distributed::NetworkBoundaryExt;
use futures::future::{BoxFuture, Shared};
use futures::stream::{self, SelectAll};
use futures::{FutureExt, TryStreamExt};
use sql::arrays::row_size::view_data_bytes;
use sql::runtime::started_stream::plan_of_streams;

use super::read_ahead::{Budget, Prefix, Rows, read_ahead, run_as_task};
use super::substitute::{Algorithm, Plan, substitute};
use crate::options::Optimizations;

/// A repartition with fewer outputs costs too little to be worth the read-ahead.
const MIN_OUTPUTS: usize = 8;
/// Number of rows that are worth a partition.
const ROWS_PER_PARTITION: usize = 1024;
/// Large states count as one row for this many bytes.
const BYTES_PER_ROW: usize = 256;

type SharedPlan = Shared<BoxFuture<'static, Result<Plan, Arc<DataFusionError>>>>;

/// Sizes the repartitions of final aggregates when they run. The caller must gather all partitions
/// of the result, which serves one execution.
pub(crate) fn size_repartitions(plan: Plan, optimizations: Optimizations) -> Result<Plan> {
    if optimizations.enables("sized_repartitions") {
        rewrite(&plan, true)
    } else {
        Ok(plan)
    }
}

/// `is_gathered` is set if no operator above relies on which partition of `operator` has a key.
fn rewrite(operator: &Plan, is_gathered: bool) -> Result<Plan> {
    let inputs = operator.children();
    if inputs.is_empty() || operator.is_network_boundary() {
        return Ok(operator.clone());
    }

    let is_gathered = operator.is::<CoalescePartitionsExec>()
        || operator.is::<SortPreservingMergeExec>()
        || (is_gathered && (inputs.len() == 1 || operator.is::<UnionExec>()));
    // Without an ordering, a final aggregate waits for all its input anyway.
    let is_final = operator
        .downcast_ref::<AggregateExec>()
        .is_some_and(|aggregate| *aggregate.mode() == AggregateMode::FinalPartitioned);

    let mut rewritten = Vec::with_capacity(inputs.len());
    for input in inputs {
        let input = rewrite(input, is_gathered)?;
        let algorithm = (is_gathered && is_final).then(|| SizedRepartition::of(&input));
        rewritten.push(match algorithm.flatten() {
            Some(algorithm) => substitute(input, Arc::new(algorithm)),
            None => input,
        });
    }
    replace_children_if_necessary(operator.clone(), rewritten)
}

/// Computes a repartition by hash with one that may have fewer inputs and outputs.
#[derive(Debug)]
struct SizedRepartition {
    keys: Vec<Arc<dyn PhysicalExpr>>,
    /// The repartition that all outputs read. The first one that is polled starts to build it.
    sized: OnceLock<SharedPlan>,
}

impl SizedRepartition {
    /// Returns the algorithm, if `operator` is a wide, unordered repartition that has no other one.
    fn of(operator: &Plan) -> Option<SizedRepartition> {
        // Unlike the downcast of a plan, this one does not look through a substitute.
        let repartition = (operator.as_ref() as &dyn Any).downcast_ref::<RepartitionExec>()?;
        let Partitioning::Hash(keys, outputs) = repartition.partitioning() else {
            return None;
        };
        let is_eligible = *outputs >= MIN_OUTPUTS && operator.output_ordering().is_none();
        is_eligible.then(|| SizedRepartition {
            keys: keys.clone(),
            sized: OnceLock::new(),
        })
    }
}

impl Algorithm for SizedRepartition {
    fn label(&self) -> &'static str {
        "sized by its input"
    }

    fn has_state(&self) -> bool {
        true
    }

    fn metrics(&self) -> Option<MetricsSet> {
        self.sized.get()?.peek()?.as_ref().ok()?.metrics()
    }

    fn execute(
        &self,
        operator: &Plan,
        partition: usize,
        context: Arc<TaskContext>,
        _metrics: &ExecutionPlanMetricsSet,
    ) -> Result<SendableRecordBatchStream> {
        let start = || {
            let sized = build(operator.clone(), self.keys.clone(), context.clone());
            // With its own task, the end of an input does not wake all outputs.
            let sized = async move { run_as_task(sized).await.map_err(Arc::new) };
            sized.boxed().shared()
        };
        let sized = self.sized.get_or_init(start).clone();

        let rows = sized.map(move |sized| -> Result<SendableRecordBatchStream> {
            let sized = sized.map_err(DataFusionError::Shared)?;
            if partition < sized.output_partitioning().partition_count() {
                sized.execute(partition, context)
            } else {
                Ok(Box::pin(EmptyRecordBatchStream::new(sized.schema())))
            }
        });
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            operator.schema(),
            stream::once(rows).try_flatten(),
        )))
    }
}

/// Reads all inputs of `operator` ahead, and returns a repartition of their rows by `keys`.
fn build(
    operator: Plan,
    keys: Vec<Arc<dyn PhysicalExpr>>,
    context: Arc<TaskContext>,
) -> BoxFuture<'static, Result<Plan>> {
    Box::pin(async move {
        let input = operator.children()[0].clone();
        let size = Arc::new(InputSize {
            rows: AtomicUsize::new(0),
            max_outputs: operator.output_partitioning().partition_count(),
        });
        let prefixes = read_ahead(input.clone(), context, size.clone()).await?;
        let is_complete = prefixes.iter().all(Prefix::is_complete);
        let streams: Vec<Rows> = prefixes.into_iter().map(Prefix::into_rows).collect();

        // Inputs that have not ended keep a task each.
        let outputs = size.outputs();
        let inputs = if is_complete {
            streams.len().min(outputs)
        } else {
            streams.len()
        };
        let input = combine(&input, streams, inputs)?;
        let repartition = RepartitionExec::try_new(input, Partitioning::Hash(keys, outputs))?;
        Ok(Arc::new(repartition) as Plan)
    })
}

/// Returns a plan that has the `streams` of `input` in `partitions` partitions.
fn combine(input: &Plan, streams: Vec<Rows>, partitions: usize) -> Result<Plan> {
    let mut combined: Vec<SelectAll<Rows>> = (0..partitions).map(|_| SelectAll::new()).collect();
    for (index, rows) in streams.into_iter().enumerate() {
        combined[index % partitions].push(rows);
    }
    let adapt = |rows: SelectAll<Rows>| -> SendableRecordBatchStream {
        Box::pin(RecordBatchStreamAdapter::new(input.schema(), rows))
    };
    plan_of_streams(input.schema(), combined.into_iter().map(adapt).collect())
}

/// The size of the batches that all inputs have read ahead.
struct InputSize {
    rows: AtomicUsize,
    max_outputs: usize,
}

impl Budget for InputSize {
    /// The read-ahead ends once the rows are worth all outputs. That limits its memory.
    fn add(&self, batch: &RecordBatch) -> bool {
        // The repartition copies a shared string for each row.
        let columns = batch.columns().iter();
        let strings: usize = columns.map(|column| view_data_bytes(column)).sum();
        let bytes = batch.get_array_memory_size() + strings;
        let rows = batch.num_rows().max(bytes / BYTES_PER_ROW);
        self.rows.fetch_add(rows, Ordering::Relaxed);
        self.outputs() < self.max_outputs
    }
}

impl InputSize {
    /// Returns the number of outputs that the rows are worth.
    fn outputs(&self) -> usize {
        let rows = self.rows.load(Ordering::Relaxed);
        rows.div_ceil(ROWS_PER_PARTITION).clamp(1, self.max_outputs)
    }
}
