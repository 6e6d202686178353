//! Aggregation without `GROUP BY`, in which each batch is one run.
//!
//! DataFusion would filter all columns for each `FILTER`, and would not use the accumulators and the
//! evaluation of arguments that runs have.

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::common::Result;
use datafusion::execution::memory_pool::MemoryConsumer;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::EmitTo;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::metrics::{BaselineMetrics, ExecutionPlanMetricsSet};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::{TryStreamExt, stream};
use sql::runs::Runs;

use super::accumulate::Accumulators;
use super::input::{RunInput, is_enabled};
use crate::planning::optimizer::substitute::{Plan, resume_with};

/// Computes one partition of `aggregate`, which is `operator`.
pub(super) fn aggregate_all(
    operator: &Plan,
    aggregate: &AggregateExec,
    partition: usize,
    context: Arc<TaskContext>,
    metrics: &ExecutionPlanMetricsSet,
) -> Result<SendableRecordBatchStream> {
    let allows_counts = is_enabled(&context, "counted_percentiles");
    let mut accumulators = Accumulators::new(aggregate, allows_counts)?;
    if !accumulators.all_take_runs() {
        return operator.execute(partition, context);
    }

    let (mut input, mut batches) = RunInput::open(aggregate, partition, &context)?;
    let memory =
        MemoryConsumer::new(format!("RunAggregate[{partition}]")).register(context.memory_pool());
    let baseline = BaselineMetrics::new(metrics, partition);
    let is_partial = *aggregate.mode() == AggregateMode::Partial;
    let operator = operator.clone();
    let row = async move {
        let mut has_rows = false;
        while let Some(batch) = batches.try_next().await? {
            let _timer = baseline.elapsed_compute().timer();
            if let Some(batch) = input.apply_steps(batch)? {
                has_rows = true;
                let run = Runs::single(batch.rows);
                accumulators.update(&run, &mut |expr| input.evaluate(expr, &batch))?;
                memory.try_resize(accumulators.size())?;
            }
        }

        baseline.record_output(1);
        if !has_rows {
            // The accumulators have no group without a row.
            let mut row = resume_with(&operator, Vec::new(), stream::empty(), context)?;
            return row.try_next().await;
        }
        let columns = if is_partial {
            accumulators.state(EmitTo::All)?
        } else {
            accumulators.evaluate(EmitTo::All)?
        };
        Ok(Some(RecordBatch::try_new(operator.schema(), columns)?))
    };
    let rows = stream::once(row).try_filter_map(|row| std::future::ready(Ok(row)));
    Ok(Box::pin(RecordBatchStreamAdapter::new(
        aggregate.schema(),
        rows,
    )))
}
