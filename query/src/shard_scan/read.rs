//! One shard of this node, read.
//!
//! The view of a shard is taken when the plan runs and is shared by all scans of the query ([`Scope`]). Storage's
//! iterator blocks on the disk, so it is pulled on blocking threads, a few batches at a time, at most one pull ahead of
//! the reader: a thread is never held while the reader is slow, and dropping the stream ends the work after the page
//! in hand. A sweep does not read ahead: what its reader has may be all it wants.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cluster::ReadPoint;
use datafusion::arrow::array::RecordBatch;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::memory_pool::{MemoryPool, MemoryReservation};
use datafusion::physical_plan::metrics::Gauge;
use futures::stream;
use model::{Epoch, ShardId};
use storage::scan::{Rows, Sweep};
use storage::{ScanRequest, View};
use tokio::task::JoinHandle;

use super::Counted;
use crate::engine::Shortcuts;
use crate::error::Error;
use crate::latest;
use crate::memory::heap::Payer;
use crate::memory::pool::resize_when_free;
use crate::scope::{BATCH_ROWS, Scope};
use crate::sweep::Wanted;
use crate::table::Which;

/// Batches that one visit to a blocking thread reads; the first visit reads one, so that a short answer is quick.
const BATCHES_PER_PULL: usize = 4;
/// Bytes after which it reads no more: all that is read ahead is counted, for each shard and each query.
const PULLED_BYTES: usize = 4 << 20;
/// After a batch of fewer rows there is most likely none: that is found out in the same visit.
const SHORT_ROWS: usize = BATCH_ROWS / 2;

/// One shard about to be read.
pub(super) struct Read {
    pub(super) scope: Arc<Scope>,
    pub(super) shard: ShardId,
    /// Of its range, as the scan was planned.
    pub(super) version: Option<Epoch>,
    pub(super) which: Which,
    /// Whether older rows may come first, whatever their series.
    pub(super) by_time: bool,
    pub(super) request: ScanRequest,
    /// From which end of time, where the time stands among the columns, which times are still wanted.
    pub(super) sweep: Option<(Sweep, usize, Wanted)>,
    pub(super) counted: Counted,
    pub(super) lag: Gauge,
    /// What storage holds for it, and what is read ahead.
    pub(super) memory: MemoryReservation,
    pub(super) pool: Arc<dyn MemoryPool>,
}

impl Read {
    /// Takes the view and gives the stream of its rows.
    pub(super) async fn begin(self) -> Result<impl stream::Stream<Item = Result<RecordBatch>>> {
        let point = self.scope.read_point(self.shard, self.version).await.map_err(|e| self.scope.fail(e))?;
        self.lag.set(self.scope.lag_ms().unwrap_or(0) as usize);
        let stopped = Arc::new(AtomicBool::new(false));
        let held = point.as_ref().map_or(0, |point| self.bytes(&point.view));
        self.hold(held).await?;
        let pull = point.as_ref().map(|point| {
            let view = point.view.clone();
            let (which, by_time, shortcuts, stopped) = (self.which, self.by_time, self.scope.shortcuts, stopped.clone());
            let request = ScanRequest { stopped: stopped.clone(), ..self.request.clone() };
            let (sweep, short) = (self.sweep.clone(), self.short_rows());
            on_blocking_thread(move || {
                let opened = match sweep {
                    None => open(&view, which, by_time, shortcuts, &request),
                    Some((sweep, time, wanted)) => spans(view, request, sweep, time, wanted),
                };
                match opened {
                    Ok(rows) => pull(rows, 1, short, &stopped),
                    Err(e) => Pulled { batches: VecDeque::new(), rest: Rest::Failed(e) },
                }
            })
        });
        let reading = Reading { read: self, unconfirmed: point, held, ready: VecDeque::new(), pull, paused: None, stopped };
        Ok(stream::try_unfold(reading, |mut reading| async move {
            let batch = reading.next().await?;
            Ok(batch.map(|batch| (batch, reading)))
        }))
    }

    /// Has so many bytes counted for it, once they are free.
    async fn hold(&self, bytes: usize) -> Result<()> {
        resize_when_free(&*self.pool, &self.memory, bytes, self.scope.stop.left()).await.map_err(|e| self.scope.fail(e.into()))
    }

    /// Of how few rows a batch must be for another to be read with it: not where it may be all that is wanted.
    fn short_rows(&self) -> usize {
        match self.sweep {
            None => SHORT_ROWS.min(self.request.batch_rows / 2).min(self.counted.left),
            Some(_) => 0,
        }
    }

    /// What storage is going to hold; of a sweep for the span that takes most.
    fn bytes(&self, view: &View) -> usize {
        match (self.which, &self.sweep) {
            (Which::Every, None) => view.scan_bytes(&self.request),
            (Which::Latest | Which::AtLeastLatest, None) => view.latest_bytes(&self.request),
            (_, Some((sweep, ..))) => {
                let spans = view.spans(&self.request, *sweep).unwrap_or_default();
                let of = |times: RangeInclusive<i64>| view.scan_bytes(&ScanRequest { times, ..self.request.clone() });
                spans.into_iter().map(of).max().unwrap_or(0)
            }
        }
    }
}

fn open(view: &View, which: Which, by_time: bool, shortcuts: Shortcuts, request: &ScanRequest) -> storage::Result<Rows> {
    let every = || if by_time { view.scan_by_time(request) } else { view.scan(request) };
    match which {
        Which::Every => every(),
        Which::Latest => latest::rows(view, shortcuts, request),
        Which::AtLeastLatest => latest::at_hand(view, request)?.map_or_else(every, Ok),
    }
}

/// The rows of one span after the other, without the spans that nobody wants by the time they are reached.
fn spans(view: Arc<View>, request: ScanRequest, sweep: Sweep, time: usize, wanted: Wanted) -> storage::Result<Rows> {
    let spans = view.spans(&request, sweep)?;
    let scan = move |span: RangeInclusive<i64>| {
        // A filter that cannot be looked at bounds nothing.
        let wanted = wanted.times(time).unwrap_or(i64::MIN..=i64::MAX);
        let times = *span.start().max(wanted.start())..=*span.end().min(wanted.end());
        match times.is_empty() {
            true => Ok(Box::new(std::iter::empty()) as Rows),
            false => view.scan_by_time(&ScanRequest { times, ..request.clone() }),
        }
    };
    Ok(Box::new(spans.into_iter().flat_map(move |span| scan(span).unwrap_or_else(|e| Box::new(std::iter::once(Err(e)))))))
}

/// Begins a visit, whose memory is the query's.
fn on_blocking_thread(visit: impl FnOnce() -> Pulled + Send + 'static) -> JoinHandle<Pulled> {
    let payer = Payer::current();
    tokio::task::spawn_blocking(move || payer.pays(visit))
}

/// What one visit to a blocking thread brought.
struct Pulled {
    batches: VecDeque<RecordBatch>,
    rest: Rest,
}

enum Rest {
    More(Rows),
    End,
    Failed(storage::Error),
}

/// Reads up to `n` batches, and another after one of fewer rows than `short`; returns early once nobody wants them.
fn pull(mut rows: Rows, n: usize, short: usize, stopped: &AtomicBool) -> Pulled {
    let mut batches: VecDeque<RecordBatch> = VecDeque::with_capacity(n + 1);
    let goes_on = |batches: &VecDeque<RecordBatch>| {
        let is_little = batches.iter().map(RecordBatch::get_array_memory_size).sum::<usize>() < PULLED_BYTES;
        (batches.len() < n && is_little) || (batches.len() == n && batches.back().is_some_and(|batch| batch.num_rows() < short))
    };
    while goes_on(&batches) && !stopped.load(Ordering::Relaxed) {
        match rows.next() {
            Some(Ok(batch)) => batches.push_back(batch),
            Some(Err(e)) => return Pulled { batches, rest: Rest::Failed(e) },
            None => return Pulled { batches, rest: Rest::End },
        }
    }
    Pulled { batches, rest: Rest::More(rows) }
}

/// One shard being read. Dropping it tells the blocking thread to stop.
struct Reading {
    read: Read,
    /// What is read, until it is known that this may be told.
    unconfirmed: Option<ReadPoint>,
    /// Bytes that storage holds.
    held: usize,
    ready: VecDeque<RecordBatch>,
    pull: Option<JoinHandle<Pulled>>,
    /// What is left of a sweep, while the steps above look at what they got: it may be all they want.
    paused: Option<Rows>,
    stopped: Arc<AtomicBool>,
}

impl Reading {
    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        while self.read.counted.left > 0 {
            if let Some(batch) = self.ready.pop_front() {
                // Where the steps above are slower than the disk the next batch is always there, and nobody would wait and be ended.
                self.read.scope.stop.check().map_err(|e| self.read.scope.fail(e))?;
                return Ok(Some(self.read.counted.give(batch)));
            }
            if let Some(rows) = self.paused.take() {
                self.pull(rows, 1);
            }
            let Some(pulling) = self.pull.take() else { break };
            let pulled = pulling.await.map_err(|e| DataFusionError::ExecutionJoin(Box::new(e)))?;
            let ready: usize = pulled.batches.iter().map(RecordBatch::get_array_memory_size).sum();
            let counted = match pulled.rest {
                Rest::Failed(_) => Ok(()),
                // While it waits it holds them, and they are not counted.
                _ if ready <= 2 * PULLED_BYTES => self.read.hold(self.held + ready).await,
                _ => self.read.memory.try_resize(self.held + ready).map_err(|e| self.read.scope.fail(e.into())),
            };
            let failed = match pulled.rest {
                _ if counted.is_err() => counted.err(),
                Rest::End => None,
                Rest::Failed(e) => Some(self.read.scope.fail(Error::of_rows(self.read.shard, e))),
                Rest::More(rows) => {
                    match self.read.sweep {
                        Some(_) => self.paused = Some(rows),
                        None => self.pull(rows, BATCHES_PER_PULL),
                    }
                    None
                }
            };
            if let Some(point) = self.unconfirmed.take()
                && !self.read.scope.confirm(self.read.shard, &point).await.map_err(|e| self.read.scope.fail(e))?
            {
                break;
            }
            self.ready = pulled.batches;
            if let Some(e) = failed {
                return Err(e);
            }
        }
        self.read.memory.free();
        self.read.counted.baseline.done();
        Ok(None)
    }

    fn pull(&mut self, rows: Rows, n: usize) {
        let (stopped, short) = (self.stopped.clone(), self.read.short_rows());
        self.pull = Some(on_blocking_thread(move || pull(rows, n, short, &stopped)));
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
    }
}
