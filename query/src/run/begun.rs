//! An answer that has begun, on its way to who asked: until its rows end, the deadline passes, somebody kills the query, or nobody wants it.
//!
//! More rows than make one batch, or the end, are there, because until then a query can begin anew ([`super`]).

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::stream::{EmptyRecordBatchStream, RecordBatchStreamAdapter};
use futures::{StreamExt, TryStreamExt, stream};
use model::ErrorKind;
use tokio::sync::{mpsc, oneshot};

use crate::Result;
use crate::answer::{Part, overdue};
use crate::distribute::gathered;
use crate::error::Error;
use crate::panics::Until;
use crate::running::Ticket;
use crate::scope::{BATCH_ROWS, Scope};
use crate::stop::Stop;

/// Bytes that the rows may keep alive which are held back, beside two batches.
const HELD_BYTES: usize = 16 << 20;
/// An answer of so many rows and bytes at most is written by whoever asked: handing it to another thread takes longer.
const LITTLE_ROWS: usize = 100;
const LITTLE_BYTES: usize = 64 << 10;

/// Where an answer goes: its beginning, then its rows.
pub(crate) type Asker = (oneshot::Sender<Result<Begun>>, mpsc::Sender<Part>);

/// What the asker is told first.
pub(crate) struct Begun {
    pub schema: SchemaRef,
    pub scope: Arc<Scope>,
    /// Whether the answer is whole already, and a few rows.
    pub is_little: bool,
}

/// A run's scope while the run goes on. Stages that have ended may be remembered for a while, and their scope with them:
/// what it holds is let go here.
pub(crate) struct Held(pub Arc<Scope>);

impl Deref for Held {
    type Target = Arc<Scope>;

    fn deref(&self) -> &Arc<Scope> {
        &self.0
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.0.release();
    }
}

/// Rows of a run.
pub(crate) struct Rows {
    pub stream: SendableRecordBatchStream,
    /// The plan, if several nodes work on it: it knows their figures at the end.
    pub spread: Option<Arc<dyn ExecutionPlan>>,
}

impl From<SendableRecordBatchStream> for Rows {
    fn from(stream: SendableRecordBatchStream) -> Rows {
        Rows { stream, spread: None }
    }
}

/// An answer whose first rows are there.
pub(crate) struct Answering {
    scope: Held,
    rows: Rows,
    first: Option<RecordBatch>,
    /// Whether there is nothing more.
    is_over: bool,
}

impl Answering {
    /// Waits for the end of a run, or for two batches at least and more rows than are held back. Most answers are whole then, though
    /// each shard has given its few rows by itself, and one that cannot be read says so after the others.
    pub(crate) async fn begin(scope: Held, mut rows: Rows) -> Result<Answering> {
        let (mut held, mut held_rows, mut held_bytes) = (VecDeque::new(), 0, 0);
        let schema = rows.stream.schema();
        while held.len() < 2 || (held_rows <= BATCH_ROWS && held_bytes <= HELD_BYTES) {
            let Some(batch) = rows.stream.try_next().await? else {
                rows.stream = Box::pin(EmptyRecordBatchStream::new(schema.clone()));
                break;
            };
            held_rows += batch.num_rows().max(1);
            held_bytes += batch.get_array_memory_size();
            held.push_back(batch);
        }
        let (first, is_over) = (held.pop_front(), held.is_empty());
        rows.stream = Box::pin(RecordBatchStreamAdapter::new(schema, stream::iter(held).map(Ok).chain(rows.stream)));
        Ok(Answering { scope, rows, first, is_over })
    }

    /// Whether it is whole already, and a few rows.
    pub(crate) fn is_little(&self) -> bool {
        self.is_over && self.first.as_ref().is_none_or(|b| b.num_rows() <= LITTLE_ROWS && b.get_array_memory_size() <= LITTLE_BYTES)
    }

    /// Passes the rows on. Does not wait for the asker where they [are few](Answering::is_little).
    pub(crate) async fn pass_on(self, mut ticket: Ticket, (ready, parts): Asker, panics: Until) {
        let is_little = self.is_little();
        let Answering { scope, mut rows, first, .. } = self;
        let (bound, mut killed) = (Bound(ticket.stop.clone()), ticket.killed.clone());
        if ready.send(Ok(Begun { schema: rows.stream.schema(), scope: scope.0.clone(), is_little })).is_err() {
            return;
        }
        let figures = ticket.figures.clone();
        let mut next = first;
        let failed = loop {
            let Some(batch) = next else { break panics.none_since().err() };
            figures.rows_answered.fetch_add(batch.num_rows() as u64, Ordering::Relaxed);
            match bound.run(&mut ticket, parts.send(Part::Rows(batch))).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return,
                Err(e) => break Some(e),
            }
            match bound.run(&mut ticket, rows.stream.next()).await {
                Ok(batch) => match batch.transpose() {
                    Ok(batch) => next = batch,
                    Err(e) => break Some(name_shards(&scope, e.into())),
                },
                Err(e) => break Some(e),
            }
        };
        drop(rows.stream);
        if let (None, Some(plan)) = (&failed, rows.spread) {
            gathered(plan, &scope).await;
        }
        // Whoever reads the answer slowly, or not at all, holds no file and no memtable.
        scope.release();
        let last = match failed {
            None => {
                ticket.ended(Ok(()));
                Part::End
            }
            Some(e) => {
                log(&e);
                ticket.ended(Err(&e));
                Part::Failed(e)
            }
        };
        // The same: nobody may be there, or be there and not read. The answer then says by itself why it is not whole.
        tokio::select! {
            biased;
            _ = parts.send(last) => {}
            _ = overdue(&bound.0, &mut killed) => {}
        }
    }
}

/// Until when a query may run.
pub(crate) struct Bound(pub Arc<Stop>);

impl Bound {
    pub(crate) async fn run<T>(&self, ticket: &mut Ticket, work: impl Future<Output = T>) -> Result<T> {
        tokio::select! {
            biased;
            () = ticket.wait_killed() => Err(self.0.killed()),
            done = tokio::time::timeout_at(self.0.deadline().into(), work) => done.map_err(|_| self.0.overdue()),
        }
    }
}

/// Tells the log of a query that failed.
pub(crate) fn log(e: &Error) {
    match e.kind() {
        _ if matches!(e, Error::Abandoned) => tracing::debug!("query abandoned"),
        ErrorKind::YourRequest => tracing::debug!(error = %e, "query failed"),
        ErrorKind::TryAgain => tracing::info!(error = %e, "query failed"),
        ErrorKind::Broken => tracing::error!(error = %e, "query failed"),
    }
}

/// Says which shards a lost node was to read.
pub(crate) fn name_shards(scope: &Scope, e: Error) -> Error {
    let Error::Lost { node: Some(node), why } = e else { return e };
    let placement = scope.placement();
    let shards: Vec<String> = placement.nodes().iter().filter(|(_, n)| **n == node).map(|(shard, _)| shard.to_string()).collect();
    match shards.is_empty() {
        true => Error::Lost { node: Some(node), why },
        false => Error::Lost { node: None, why: format!("could not read shard {}: {why}", shards.join(", ")) },
    }
}
