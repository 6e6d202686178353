//! Execution of one partition of a [`WindowExec`]: finds the window partitions in each batch, and
//! passes it to the evaluator.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, RecordBatch, make_comparator};
use datafusion::arrow::compute::SortOptions;
use datafusion::common::Result;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::coop::make_cooperative;
use datafusion::physical_plan::metrics::BaselineMetrics;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::{TryStreamExt, stream};
use sql::runtime::cancel::check_current;
use sql::window::WindowEvaluator;

use super::WindowExec;
use super::changes::{evaluate_keys, run_starts};

pub(super) fn execute(
    window: &WindowExec,
    partition: usize,
    context: Arc<TaskContext>,
) -> Result<SendableRecordBatchStream> {
    let state = WindowStream {
        evaluator: WindowEvaluator::try_new(
            &window.functions,
            window.input.schema(),
            window.schema(),
            context.session_config().batch_size(),
        )?,
        partition_by: window.partition_by().to_vec(),
        last_keys: Vec::new(),
        memory: MemoryConsumer::new(format!("WindowExec[{partition}]"))
            .register(context.memory_pool()),
        baseline: BaselineMetrics::new(&window.metrics, partition),
        input: Some(window.input.execute(partition, context)?),
    };
    let rows = stream::try_unfold(Box::new(state), WindowStream::next_batch);
    // The end of a large window partition releases many batches without any input.
    Ok(make_cooperative(Box::pin(RecordBatchStreamAdapter::new(
        window.schema(),
        rows,
    ))))
}

struct WindowStream {
    /// `None` once it has ended.
    input: Option<SendableRecordBatchStream>,
    evaluator: WindowEvaluator,
    partition_by: Vec<Arc<dyn PhysicalExpr>>,
    /// The values of `partition_by` in the last row so far.
    last_keys: Vec<ArrayRef>,
    memory: MemoryReservation,
    baseline: BaselineMetrics,
}

impl WindowStream {
    /// Returns the next rows with their results, together with the remaining state.
    async fn next_batch(mut self: Box<Self>) -> Result<Option<(RecordBatch, Box<WindowStream>)>> {
        let elapsed = self.baseline.elapsed_compute().clone();
        loop {
            check_current()?;
            let timer = elapsed.timer();
            if let Some(batch) = self.evaluator.next_batch(&self.memory)? {
                self.baseline.record_output(batch.num_rows());
                return Ok(Some((batch, self)));
            }
            timer.done();

            let Some(input) = &mut self.input else {
                self.baseline.done();
                return Ok(None);
            };
            let batch = input.try_next().await?;
            let _timer = elapsed.timer();
            match batch {
                Some(batch) if batch.num_rows() == 0 => {}
                Some(batch) => {
                    let starts = self.partition_starts(&batch)?;
                    self.evaluator.push(batch, &starts)?;
                }
                None => {
                    self.input = None;
                    self.evaluator.finish();
                }
            }
        }
    }

    /// Returns the rows of the next batch that begin a window partition.
    fn partition_starts(&mut self, batch: &RecordBatch) -> Result<Vec<usize>> {
        let rows = batch.num_rows();
        let keys = evaluate_keys(&self.partition_by, batch)?;
        let mut starts = run_starts(&keys, rows)?;

        let mut continues = true;
        for (last, key) in self.last_keys.iter().zip(&keys) {
            continues &= make_comparator(last, key, SortOptions::default())?(0, 0).is_eq();
        }
        if continues {
            starts.remove(0);
        }
        self.last_keys = keys.iter().map(|key| key.slice(rows - 1, 1)).collect();
        Ok(starts)
    }
}
