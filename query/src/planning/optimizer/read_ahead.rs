//! Reads the partitions of a plan ahead, so that an algorithm can choose its method by their size.

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::common::runtime::SpawnedTask;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::ExecutionPlanProperties;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt, TryStreamExt};
use tokio::sync::SetOnce;

use super::substitute::Plan;

pub(super) type Rows = BoxStream<'static, Result<RecordBatch>>;

/// The limit of what all partitions together read ahead.
pub(super) trait Budget: Send + Sync + 'static {
    /// Counts `batch`, and returns whether more may be read.
    fn add(&self, batch: &RecordBatch) -> bool;
}

/// A partition that has been read ahead.
pub(super) struct Prefix {
    pub(super) batches: Vec<RecordBatch>,
    /// `None` if the partition has ended.
    rest: Option<SendableRecordBatchStream>,
}

impl Prefix {
    pub(super) fn is_complete(&self) -> bool {
        self.rest.is_none()
    }

    /// Returns all rows of the partition.
    pub(super) fn into_rows(self) -> Rows {
        let batches = stream::iter(self.batches).map(Ok);
        match self.rest {
            Some(rest) => batches.chain(rest).boxed(),
            None => batches.boxed(),
        }
    }
}

/// Reads each partition of `input` in a task, until it ends or `budget` is spent. In the latter case
/// at least one of them is incomplete.
pub(super) async fn read_ahead(
    input: Plan,
    context: Arc<TaskContext>,
    budget: Arc<dyn Budget>,
) -> Result<Vec<Prefix>> {
    let is_spent = Arc::new(SetOnce::new());
    let tasks = FuturesUnordered::new();
    for partition in 0..input.output_partitioning().partition_count() {
        let input = input.clone();
        let context = context.clone();
        let budget = budget.clone();
        let is_spent = is_spent.clone();
        let read = async move {
            let rows = input.execute(partition, context)?;
            let prefix = read_prefix(rows, budget, is_spent).await;
            prefix.map(|prefix| (partition, prefix))
        };
        tasks.push(run_as_task(read.boxed()));
    }
    // The first error must not wait for the partitions before it.
    let mut prefixes: Vec<(usize, Prefix)> = tasks.try_collect().await?;
    prefixes.sort_unstable_by_key(|(partition, _)| *partition);
    Ok(prefixes.into_iter().map(|(_, prefix)| prefix).collect())
}

async fn read_prefix(
    mut rows: SendableRecordBatchStream,
    budget: Arc<dyn Budget>,
    is_spent: Arc<SetOnce<()>>,
) -> Result<Prefix> {
    let mut batches = Vec::new();
    let rest = loop {
        let batch = tokio::select! {
            biased;
            _ = is_spent.wait() => break Some(rows),
            batch = rows.next() => batch,
        };
        let Some(batch) = batch.transpose()? else {
            break None;
        };
        if !budget.add(&batch) {
            // Another partition may have set it.
            let _ = is_spent.set(());
        }
        batches.push(batch);
    };
    Ok(Prefix { batches, rest })
}

/// Runs `work` as a task, which is aborted if the future is dropped.
pub(super) async fn run_as_task<T: Send + 'static>(
    work: BoxFuture<'static, Result<T>>,
) -> Result<T> {
    let result = SpawnedTask::spawn(work).await;
    result.map_err(|error| DataFusionError::ExecutionJoin(Box::new(error)))?
}
