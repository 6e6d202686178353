//! Streams a query's output to the client until the rows end, the deadline passes, the query is
//! killed or the client disconnects.
//!
//! Streaming starts only after more than one batch of rows, or the end, is available, because until
//! then the query can be retried (see [`super`]).

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::compute::concat_batches;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::execution::memory_pool::MemoryPool;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::stream::{EmptyRecordBatchStream, RecordBatchStreamAdapter};
use futures::{StreamExt, TryStreamExt, stream};
use model::ErrorKind;
use sql::arrays::row_size::retained_bytes;
use sql::runtime::cancel::QueryCancellation;
use tokio::sync::{mpsc, oneshot};

use crate::Result;
use crate::distributed::collect_remote_stats;
use crate::error::Error;
use crate::execution::outcome::CommandOutcome;
use crate::options::BATCH_ROWS;
use crate::runtime::context::QueryContext;
use crate::runtime::memory::results::{ResultMemory, detach};
use crate::runtime::panic_guard::PanicGuard;
use crate::runtime::registry::QueryPermit;
use crate::runtime::result_stream::{ResultMessage, wait_for_cancellation};

/// Maximum memory retained by the batches buffered before streaming starts, beyond the first two.
const MAX_BUFFERED_BYTES: usize = 16 << 20;
/// A result within these limits on values and bytes is encoded on the caller's thread, which is
/// faster than a hand-off. The limit on bytes also applies to the column names of all rows, which
/// JSON repeats.
const SMALL_RESULT_VALUES: usize = 4_096;
const SMALL_RESULT_BYTES: usize = 64 << 10;

/// The channels to the client: one for the result header and one for the rows.
pub(crate) type ResultSenders = (
    oneshot::Sender<Result<ResultHeader>>,
    mpsc::Sender<ResultMessage>,
);

/// The first message to the client.
pub(crate) struct ResultHeader {
    pub schema: SchemaRef,
    pub query_ctx: Arc<QueryContext>,
    /// Whether the result is already complete and has only a few rows.
    pub is_small: bool,
}

/// Releases a query context's read views when its attempt ends. Finished stages may be cached for a
/// while and keep the context itself alive.
pub(crate) struct ContextGuard(pub Arc<QueryContext>);

impl Deref for ContextGuard {
    type Target = Arc<QueryContext>;

    fn deref(&self) -> &Arc<QueryContext> {
        &self.0
    }
}

impl Drop for ContextGuard {
    fn drop(&mut self) {
        self.0.release();
    }
}

/// The output of one attempt.
pub(crate) struct PlanOutput {
    pub stream: SendableRecordBatchStream,
    /// The plan, if it is distributed. The remote statistics are collected from it at the end.
    pub distributed_plan: Option<Arc<dyn ExecutionPlan>>,
}

impl From<SendableRecordBatchStream> for PlanOutput {
    fn from(stream: SendableRecordBatchStream) -> PlanOutput {
        PlanOutput {
            stream,
            distributed_plan: None,
        }
    }
}

impl From<CommandOutcome> for PlanOutput {
    fn from(outcome: CommandOutcome) -> PlanOutput {
        outcome.to_batch().into()
    }
}

impl From<RecordBatch> for PlanOutput {
    fn from(rows: RecordBatch) -> PlanOutput {
        let stream: SendableRecordBatchStream = Box::pin(RecordBatchStreamAdapter::new(
            rows.schema(),
            stream::iter([Ok(rows)]),
        ));
        stream.into()
    }
}

/// A query whose first rows are available.
pub(crate) struct StartedQuery {
    query_ctx: ContextGuard,
    output: PlanOutput,
    first: Option<RecordBatch>,
    /// Whether no batch follows `first`.
    is_complete: bool,
    /// The size of the batches that are in memory, including `first`.
    buffered_bytes: usize,
}

impl StartedQuery {
    /// Buffers output until the stream ends, or until at least two batches are buffered and they
    /// exceed the row or byte limit.
    ///
    /// Most results are complete by then, even if each shard returns its few rows as a separate
    /// batch and an unreadable shard fails after the others.
    pub(crate) async fn buffer_first_rows(
        query_ctx: ContextGuard,
        mut output: PlanOutput,
    ) -> Result<StartedQuery> {
        let mut buffered = VecDeque::new();
        let mut buffered_rows = 0;
        let mut buffered_bytes = 0;
        let schema = output.stream.schema();
        let detached = output.stream.map(|batch| detach(batch?));
        output.stream = Box::pin(RecordBatchStreamAdapter::new(schema.clone(), detached));

        while buffered.len() < 2
            || (buffered_rows <= BATCH_ROWS && buffered_bytes <= MAX_BUFFERED_BYTES)
        {
            let Some(batch) = output.stream.try_next().await? else {
                output.stream = Box::pin(EmptyRecordBatchStream::new(schema.clone()));
                if buffered.len() > 1
                    && fits_small_result(&schema, buffered_rows, buffered_bytes)
                    && let Ok(whole) = concat_batches(&schema, &buffered)
                {
                    buffered = VecDeque::from([whole]);
                }
                break;
            };
            buffered_rows += batch.num_rows().max(1);
            buffered_bytes += batch.get_array_memory_size();
            buffered.push_back(batch);
        }

        let buffered_bytes = buffered.iter().map(retained_bytes).sum();
        let first = buffered.pop_front();
        let is_complete = buffered.is_empty();
        output.stream = Box::pin(RecordBatchStreamAdapter::new(
            schema,
            stream::iter(buffered).map(Ok).chain(output.stream),
        ));

        Ok(StartedQuery {
            query_ctx,
            output,
            first,
            is_complete,
            buffered_bytes,
        })
    }

    /// Returns whether the result is already complete and has only a few rows.
    pub(crate) fn is_small(&self) -> bool {
        self.is_complete
            && self.first.as_ref().is_none_or(|b| {
                fits_small_result(b.schema_ref(), b.num_rows(), b.get_array_memory_size())
            })
    }

    /// Sends the result to the client. Does not wait for the client if the result [is
    /// small](StartedQuery::is_small).
    pub(crate) async fn send_results(
        self,
        mut permit: QueryPermit,
        (header_sender, sender): ResultSenders,
        panic_guard: PanicGuard,
        pool: Arc<dyn MemoryPool>,
    ) {
        let is_small = self.is_small();
        let StartedQuery {
            query_ctx,
            mut output,
            first,
            buffered_bytes,
            ..
        } = self;

        let runner = CancellableRunner(permit.cancellation.clone());
        let mut memory = None;
        if !is_small {
            let reserved = ResultMemory::new(&pool, &runner.0, buffered_bytes);
            match runner.run(&mut permit, Box::pin(reserved)).await.flatten() {
                Ok(reserved) => memory = Some(reserved),
                Err(e) => return fail_before_rows(permit, header_sender, e),
            }
        }

        let mut killed = permit.killed.clone();
        let header = ResultHeader {
            schema: output.stream.schema(),
            query_ctx: query_ctx.0.clone(),
            is_small,
        };
        let send_header = move || header_sender.send(Ok(header)).is_ok();
        // A small result fits in the channel. Its header goes last, so that the client wakes once.
        let deferred_header = if is_small {
            Some(send_header)
        } else if send_header() {
            None
        } else {
            return;
        };

        let stats = permit.stats.clone();
        let mut next = first;
        let failure = loop {
            let Some(batch) = next else {
                break panic_guard.check().err();
            };
            stats
                .rows_returned
                .fetch_add(batch.num_rows() as u64, Ordering::Relaxed);

            let send = async {
                let memory = match &memory {
                    Some(memory) => Some(Box::pin(memory.admit(&batch)).await?),
                    None => None,
                };
                Ok(sender.send(ResultMessage::Rows(batch, memory)).await)
            };
            match runner.run(&mut permit, send).await.flatten() {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return,
                Err(e) => break Some(e),
            }

            match runner.run(&mut permit, output.stream.next()).await {
                Ok(batch) => match batch.transpose() {
                    Ok(batch) => next = batch,
                    Err(e) => break Some(with_affected_shards(&query_ctx, e.into())),
                },
                Err(e) => break Some(e),
            }
        };

        drop((output.stream, memory));
        if let (None, Some(plan)) = (&failure, output.distributed_plan) {
            collect_remote_stats(plan, &query_ctx).await;
        }

        // Release the read views now, so that a slow client pins no files or memtables.
        query_ctx.release();
        let last = match failure {
            None => {
                permit.finish(Ok(()));
                ResultMessage::End
            }
            Some(e) => {
                log_failure(&e);
                permit.finish(Err(&e));
                ResultMessage::Failed(e)
            }
        };

        // The client may have disconnected or stopped reading. In that case its result stream
        // reports the error by itself.
        tokio::select! {
            biased;
            _ = sender.send(last) => {}
            _ = wait_for_cancellation(&runner.0, &mut killed) => {}
        }
        if let Some(send_header) = deferred_header {
            send_header();
        }
    }
}

/// Ends a query that has failed before it returned any rows.
pub(crate) fn fail_before_rows(
    permit: QueryPermit,
    header_sender: oneshot::Sender<Result<ResultHeader>>,
    e: Error,
) {
    log_failure(&e);
    permit.finish(Err(&e));
    let _ = header_sender.send(Err(e)); // The client may have disconnected.
}

fn fits_small_result(schema: &SchemaRef, rows: usize, bytes: usize) -> bool {
    let fields = schema.fields();
    let name_bytes: usize = fields.iter().map(|field| field.name().len()).sum();
    rows * fields.len() <= SMALL_RESULT_VALUES && bytes.max(rows * name_bytes) <= SMALL_RESULT_BYTES
}

/// Runs futures until the query is killed or its deadline passes.
pub(crate) struct CancellableRunner(pub Arc<QueryCancellation>);

impl CancellableRunner {
    pub(crate) async fn run<T>(
        &self,
        permit: &mut QueryPermit,
        work: impl Future<Output = T>,
    ) -> Result<T> {
        tokio::select! {
            biased;
            () = permit.wait_killed() => Err(self.0.killed_error().into()),
            result = tokio::time::timeout_at(self.0.deadline().into(), work) => result.map_err(|_| self.0.deadline_error().into()),
        }
    }
}

/// Logs a failed query at the level that matches the error's kind.
fn log_failure(e: &Error) {
    match e.kind() {
        _ if matches!(e, Error::Abandoned) => tracing::debug!("query abandoned"),
        ErrorKind::InvalidRequest => tracing::debug!(error = %e.log_text(), "query failed"),
        ErrorKind::Unavailable => tracing::info!(error = %e.log_text(), "query failed"),
        ErrorKind::Internal => tracing::error!(error = %e.log_text(), "query failed"),
    }
}

/// Extends a lost-node error with the shards that the node was to read.
pub(crate) fn with_affected_shards(query_ctx: &QueryContext, e: Error) -> Error {
    let Error::NodeLost {
        node: Some(node),
        reason,
    } = e
    else {
        return e;
    };

    let placement = query_ctx.placement();
    let shards: Vec<String> = placement
        .nodes()
        .iter()
        .filter(|(_, n)| **n == node)
        .map(|(shard, _)| shard.to_string())
        .collect();

    if shards.is_empty() {
        Error::NodeLost {
            node: Some(node),
            reason,
        }
    } else {
        Error::NodeLost {
            node: None,
            reason: format!("could not read shard {}: {reason}", shards.join(", ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::datatypes::{DataType, Field, Schema};

    use super::*;

    #[test]
    fn repeated_column_names_count_towards_a_small_result() {
        let schema_of =
            |name: &str| Arc::new(Schema::new(vec![Field::new(name, DataType::Int64, true)]));
        assert!(fits_small_result(&schema_of("value"), 4_096, 32 << 10));
        assert!(!fits_small_result(&schema_of("value"), 4_097, 32 << 10));
        assert!(!fits_small_result(&schema_of(&"v".repeat(1_000)), 100, 800));
    }
}
