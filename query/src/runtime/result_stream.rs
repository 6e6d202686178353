//! The stream of result batches that a query returns to its client.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use model::ShardId;
use sql::runtime::cancel::{AbandonOnDrop, AbortOnDrop, QueryCancellation};
use tokio::sync::{mpsc, watch};

use crate::Result;
use crate::error::Error;
use crate::runtime::context::{Lag, QueryContext};
use crate::runtime::memory::results::BatchMemory;

/// Number of batches buffered for a slow client.
pub const RESULT_CHANNEL_CAPACITY: usize = 4;

/// The key in the metadata of a result's schema that holds the effect of a previewed statement.
pub(crate) const EFFECT_KEY: &str = "alluvium.irreversible";
/// Those that hold the id of a statement's saved rows, and its notice.
pub(crate) const UNDO_ID_KEY: &str = "alluvium.undo_id";
pub(crate) const NOTICE_KEY: &str = "alluvium.notice";

/// Time that a killed or timed-out query has to report its own error before the result stream
/// reports it instead.
const CANCELLATION_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// A message from the executing query to its [`ResultStream`]. The result is incomplete unless
/// `End` arrives.
pub(crate) enum ResultMessage {
    /// Only a small result has no reservation.
    Rows(RecordBatch, Option<BatchMemory>),
    End,
    Failed(Error),
}

/// The result of one query, as a stream of batches. Dropping it cancels the query.
pub struct ResultStream {
    pub(crate) id: u64,
    pub(crate) schema: SchemaRef,
    /// Whether the result is already complete and has only a few rows.
    pub(crate) is_small: bool,
    pub(crate) receiver: mpsc::Receiver<ResultMessage>,
    /// The memory of the batch that was returned last.
    pub(crate) current: Option<BatchMemory>,
    pub(crate) query_ctx: Arc<QueryContext>,
    pub(crate) killed: watch::Receiver<bool>,
    pub(crate) started: Instant,
    pub(crate) finished: bool,
    pub(crate) _abandon_guard: AbandonOnDrop,
    /// The task that drives the query; `None` if the result is already complete.
    pub(crate) _driver: Option<AbortOnDrop<()>>,
}

/// Statistics of a query. They are final once the result stream has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuerySummary {
    /// Number of rows returned.
    pub rows: u64,
    /// Number of rows read from shards.
    pub rows_scanned: u64,
    /// Number of shards read.
    pub shards: u64,
    /// Shards that were skipped under `partial=allow`.
    pub missing_shards: Vec<ShardId>,
    /// Staleness of the oldest data read. Only set with `consistency=stale`.
    pub lag: Option<Lag>,
    /// Time since the query was admitted.
    pub elapsed: Duration,
}

impl ResultStream {
    /// Returns the query id, as listed in `system.queries`.
    pub fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn query_ctx(&self) -> &Arc<QueryContext> {
        &self.query_ctx
    }

    /// Returns the schema of the result.
    pub fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    /// Returns a sentence in ASCII about what the statement would remove, if it has not run because
    /// of [`RunOptions::previews_irreversible`](crate::RunOptions::previews_irreversible).
    pub fn irreversible_effect(&self) -> Option<&str> {
        self.schema.metadata().get(EFFECT_KEY).map(String::as_str)
    }

    /// Returns the id with which `UNDROP` undoes the statement, if it has saved rows.
    pub fn undo_id(&self) -> Option<u64> {
        self.schema.metadata().get(UNDO_ID_KEY)?.parse().ok()
    }

    /// Returns a remark in ASCII on a `DELETE` or an `UPDATE`, such as the way to undo it.
    pub fn notice(&self) -> Option<&str> {
        self.schema.metadata().get(NOTICE_KEY).map(String::as_str)
    }

    /// Returns the next batch, or `None` once the result is complete. The stream ends after an
    /// error. The batch counts towards the memory of queries until the next call.
    pub async fn next(&mut self) -> Option<Result<RecordBatch>> {
        self.current = None;
        if self.finished {
            return None;
        }

        let message = tokio::select! {
            biased;
            message = self.receiver.recv() => message,
            e = wait_for_cancellation(&self.query_ctx.cancellation, &mut self.killed) => Some(ResultMessage::Failed(e)),
        };
        match message {
            Some(ResultMessage::Rows(batch, memory)) => {
                self.current = memory;
                return Some(Ok(batch));
            }
            Some(ResultMessage::End) => {
                self.finished = true;
                return None;
            }
            Some(ResultMessage::Failed(e)) => {
                self.finished = true;
                return Some(Err(e));
            }
            None => {}
        }

        self.finished = true;
        let cancellation = &self.query_ctx.cancellation;
        Some(Err(if *self.killed.borrow() {
            cancellation.killed_error().into()
        } else if cancellation.time_remaining().is_zero() {
            cancellation.deadline_error().into()
        } else {
            Error::Internal {
                message: "the query ended before its result was complete".to_owned(),
            }
        }))
    }

    /// Collects all remaining batches.
    ///
    /// # Errors
    ///
    /// Returns the error that ended the query.
    pub async fn collect(mut self) -> Result<Vec<RecordBatch>> {
        let mut batches = Vec::new();
        while let Some(batch) = self.next().await {
            batches.push(batch?);
        }
        Ok(batches)
    }

    /// Returns the remaining batches as a stream.
    pub fn into_batches(self) -> BoxStream<'static, Result<RecordBatch>> {
        stream::unfold(self, |mut results| async move {
            let batch = results.next().await?;
            Some((batch, results))
        })
        .boxed()
    }

    /// Returns the statistics collected so far.
    pub fn summary(&self) -> QuerySummary {
        let stats = &self.query_ctx.stats;
        QuerySummary {
            rows: stats.rows_returned.load(Ordering::Relaxed),
            rows_scanned: stats.rows_scanned.load(Ordering::Relaxed),
            shards: stats.shards.load(Ordering::Relaxed),
            missing_shards: self.query_ctx.missing_shards(),
            lag: self.query_ctx.lag(),
            elapsed: self.started.elapsed(),
        }
    }
}

/// Resolves [`CANCELLATION_GRACE_PERIOD`] after the query was killed or passed its deadline, with
/// the corresponding error.
pub(crate) async fn wait_for_cancellation(
    cancellation: &QueryCancellation,
    killed: &mut watch::Receiver<bool>,
) -> Error {
    let was_killed = async {
        if killed.wait_for(|killed| *killed).await.is_err() {
            std::future::pending::<()>().await;
        }
    };
    let e = tokio::select! {
        () = was_killed => cancellation.killed_error(),
        () = tokio::time::sleep_until(cancellation.deadline().into()) => cancellation.deadline_error(),
    };
    tokio::time::sleep(CANCELLATION_GRACE_PERIOD).await;
    e.into()
}
