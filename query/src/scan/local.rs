//! Scan of one local shard.
//!
//! All scans of a query share one read view per shard ([`QueryContext`]). Planning usually
//! acquires it, to estimate row counts. Otherwise execution does: for a cached plan, for a plan
//! from another node, and with optimizations off.
//!
//! The storage iterator blocks on disk I/O, so it is pulled on blocking threads, a few batches at a
//! time and at most one pull ahead of the consumer. No thread is held while the consumer is slow,
//! and dropping the stream stops the work after the current page. A scan does not read ahead if its
//! consumer may already have all the rows that it needs.
//!
//! An unordered scan of files is opened and pulled on the consumer's thread for as long as it finds
//! its pages in the cache, because a hand-off would cost more than slicing them.
//!
//! A small scan and a summary first try the query thread, on which the storage refuses to block.
//! They start again on a blocking thread if they need a page that is not cached.
//!
//! A scan that promises no order is read as several streams at once, each with its own pull, so
//! that it keeps all cores busy even if there are few shards. If the shard has several partitions,
//! each reads only one of the streams.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cluster::LinearizableRead;
use datafusion::arrow::array::RecordBatch;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::memory_pool::{MemoryPool, MemoryReservation};
use datafusion::physical_plan::metrics::{Gauge, Time};
use futures::future::{Either, Ready, ready};
use futures::stream::{self, FuturesUnordered, StreamExt};
use model::{Epoch, ShardId};
use sql::runtime::accounting::MemoryAccount;
use storage::materialized::Evaluator;
use storage::scan::{
    BatchIter, DeviceRows, DeviceScan, DeviceStarts, LatestRows, Neighbors, ParallelScan,
    ScanDirection,
};
use storage::{ReadView, ScanRequest, Statistic};
use tokio::task::{JoinError, JoinHandle};

use super::limiter::OutputLimiter;
use super::shared_streams::ShardStreams;
use crate::error::Error;
use crate::options::{BATCH_ROWS, Optimizations};
use crate::runtime::context::QueryContext;
use crate::runtime::memory::pool::resize_when_free;
use crate::scan::latest;
use crate::scan::series_filter::SeriesFilter;
use crate::scan::table_provider::ScanKind;
use crate::scan::time_filter::DynamicTimeFilter;

/// Number of batches read per pull on a blocking thread. The first pull reads only one, to keep
/// short queries fast.
const BATCHES_PER_PULL: usize = 4;
/// A pull stops after this many bytes. Read-ahead is reserved in the memory pool, per shard and
/// query.
const MAX_PULL_BYTES: usize = 4 << 20;
/// A batch with fewer rows is probably the last one, so the same pull checks for the end.
const SHORT_BATCH_ROWS: usize = BATCH_ROWS / 2;

/// The order in which a scan reads all rows of a shard.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadOrder {
    /// By tags and time, which merges all days.
    BySeries,
    /// By device and time. Several streams need a partition each.
    ByDevice(DeviceScan),
    /// One day after the other.
    ByDay,
    /// No order.
    Any(ParallelScan),
}

impl ReadOrder {
    /// Returns whether only rows without a device are read, and the shard has none.
    fn is_empty_in(self, view: &ReadView, request: &ScanRequest) -> bool {
        matches!(self, ReadOrder::ByDevice(options) if options.rows == DeviceRows::WithoutDevice)
            && !view.may_lack_routing_tag(request.table.id)
    }
}

/// The parameters of a local shard scan.
pub(crate) struct LocalScan {
    pub(crate) query_ctx: Arc<QueryContext>,
    pub(crate) shard: ShardId,
    /// Range version that the scan was planned with.
    pub(crate) version: Option<Epoch>,
    pub(crate) kind: ScanKind,
    pub(crate) latest_rows: Arc<LatestRows>,
    pub(crate) neighbors: Option<Arc<Neighbors>>,
    pub(crate) starts: Option<Arc<DeviceStarts>>,
    pub(crate) series_filter: Option<SeriesFilter>,
    pub(crate) order: ReadOrder,
    /// Whether the scan declares an ordering.
    pub(crate) is_sorted: bool,
    /// The streams of the shard, if other partitions read it too.
    pub(super) shared: Option<Arc<ShardStreams>>,
    /// Number of shards that the scan reads on this node, and so through one page cache.
    pub(crate) local_shards: usize,
    pub(crate) request: ScanRequest,
    /// The statistics to return in place of rows.
    pub(crate) summary: Option<Arc<[Statistic]>>,
    /// Whether the first pull is tried on the query thread.
    pub(crate) starts_inline: bool,
    /// Whether the next batches are read before the consumer requests them.
    pub(crate) reads_ahead: bool,
    /// Direction, time column index and dynamic filter of a time-ordered scan.
    pub(crate) time_order: Option<(ScanDirection, usize, DynamicTimeFilter)>,
    pub(super) limiter: OutputLimiter,
    pub(crate) lag: Gauge,
    /// Reservation for the storage iterator and the read-ahead.
    pub(crate) memory: MemoryReservation,
    pub(crate) pool: Arc<dyn MemoryPool>,
}

impl LocalScan {
    /// Acquires the read view and returns the stream of batches.
    pub(crate) async fn start(self) -> Result<impl stream::Stream<Item = Result<RecordBatch>>> {
        let shard_read = self
            .query_ctx
            .shard_read(self.shard, self.request.table.database, self.version)
            .await
            .map_err(|e| self.query_ctx.wrap_error(e))?;
        self.lag.set(self.query_ctx.lag_ms().unwrap_or(0) as usize);

        let streams = self.shared.clone().unwrap_or_default();
        let iterator_bytes = shard_read
            .as_ref()
            .map_or(0, |read| self.estimate_share_of_memory(&read.view));
        self.reserve(iterator_bytes).await?;

        let first_pull = match &shard_read {
            Some(read) => self.first_pull(read.view.clone(), &streams).await?,
            None => None,
        };
        let state = LocalScanState {
            scan: self,
            unconfirmed: shard_read,
            iterator_bytes,
            ready: VecDeque::new(),
            pending_pulls: first_pull.into_iter().collect(),
            paused: Vec::new(),
            streams,
        };
        Ok(stream::try_unfold(state, |mut state| async move {
            let batch = state.next().await?;
            Ok(batch.map(|batch| (batch, state)))
        }))
    }

    /// Opens the scan and starts to read. Returns `None` if other partitions read all its streams.
    async fn first_pull(
        &self,
        view: Arc<ReadView>,
        streams: &ShardStreams,
    ) -> Result<Option<PendingPull>> {
        let method = ScanMethod {
            kind: self.kind,
            latest_rows: self.latest_rows.clone(),
            neighbors: self.neighbors.clone(),
            starts: self.starts.clone(),
            summary: self.summary.clone(),
            series_filter: self.series_filter.clone(),
            order: self.order,
            is_sorted: self.is_sorted,
            local_shards: self.local_shards,
            time_order: self.time_order.clone(),
            optimizations: self.query_ctx.optimizations,
            evaluator: self.query_ctx.cluster.evaluator(),
        };
        let stopped = streams.stopped.clone();
        let request = ScanRequest {
            cancelled: stopped.clone(),
            ..self.request.clone()
        };
        let short_batch_rows = self.short_batch_threshold();
        let open = move || open_scan(view.clone(), method.clone(), request.clone());

        let elapsed = self.elapsed();
        // A filter on series may examine any number of them while the scan is opened.
        let opens_inline = self.can_pause()
            && self.series_filter.is_none()
            && self.limiter.remaining == usize::MAX;
        if self.shared.is_some() {
            let query_ctx = self.query_ctx.clone();
            let shard = self.shard;
            let to_error = move |e| scan_error(&query_ctx, shard, e);
            let open_time = elapsed.clone();
            let open = move || {
                let _timer = open_time.timer();
                open().map_err(&to_error)
            };
            let rows = streams.take(open, opens_inline).await?;
            return Ok(rows.map(|rows| self.pull(rows, true, &stopped)));
        }

        let pull = move |batches: usize| match open() {
            Ok(mut streams) => {
                let first = streams.pop().expect("a scan has a stream");
                PullResult {
                    other_streams: streams,
                    ..pull_batches(first, batches, short_batch_rows, &stopped)
                }
            }
            Err(e) => PullResult::new(VecDeque::new(), PullStatus::Failed(e)),
        };
        let needs_all = self.reads_ahead && self.limiter.remaining == usize::MAX;
        let batches = match (self.starts_inline, needs_all) {
            (true, true) => BATCHES_PER_PULL,
            (true, false) => 1,
            // Later pulls can pause, whereas this one would have to start again.
            (false, _) => 0,
        };
        let inline = (self.starts_inline || opens_inline).then(|| {
            let _timer = elapsed.timer();
            storage::without_blocking(|| pull(batches))
        });
        Ok(Some(match inline.flatten() {
            Some(pulled) => Either::Left(ready(Ok(pulled))),
            None => on_blocking_thread(elapsed, move || pull(1)),
        }))
    }

    /// Starts the next pull of `rows`. If that `is_only_stream` of the partition, it may run on this
    /// thread.
    fn pull(
        &self,
        rows: BatchIter,
        is_only_stream: bool,
        stopped: &Arc<AtomicBool>,
    ) -> PendingPull {
        let batches = if self.reads_ahead {
            BATCHES_PER_PULL
        } else {
            1
        };
        let short_batch_rows = self.short_batch_threshold();
        let stopped = stopped.clone();
        let pull = move |rows| pull_batches(rows, batches, short_batch_rows, &stopped);
        let elapsed = self.elapsed();

        let mut rows = rows;
        if is_only_stream && self.can_pause() {
            let _timer = elapsed.timer();
            match storage::until_blocked(|| pull(rows)) {
                PullResult {
                    batches,
                    status: PullStatus::More(paused),
                    ..
                } if batches.is_empty() => rows = paused,
                pulled => return Either::Left(ready(Ok(pulled))),
            }
        }
        on_blocking_thread(elapsed, move || pull(rows))
    }

    /// Returns whether the streams are those of [`ReadView::scan_parallel`].
    fn can_pause(&self) -> bool {
        self.kind == ScanKind::All
            && matches!(self.order, ReadOrder::Any(_))
            && self.summary.is_none()
            && self.time_order.is_none()
            && self.query_ctx.optimizations.enables("inline_scans")
    }

    /// Returns the metric of the time that opening and reading take, summed over all threads.
    fn elapsed(&self) -> Time {
        self.limiter.baseline.elapsed_compute().clone()
    }

    /// Resizes the reservation to `bytes`, waiting for memory if necessary.
    async fn reserve(&self, bytes: usize) -> Result<()> {
        resize_when_free(
            &*self.pool,
            &self.memory,
            bytes,
            self.query_ctx.cancellation.time_remaining(),
        )
        .await
        .map_err(|e| self.query_ctx.wrap_error(e.into()))
    }

    /// Returns the row count below which a batch triggers one more read in the same pull. A batch
    /// that may already satisfy the consumer does not.
    fn short_batch_threshold(&self) -> usize {
        if !self.reads_ahead {
            return 0;
        }
        SHORT_BATCH_ROWS
            .min(self.request.batch_rows / 2)
            .min(self.limiter.remaining)
    }

    /// Estimates the memory of the streams that this partition reads.
    fn estimate_share_of_memory(&self, view: &ReadView) -> usize {
        match self.order {
            ReadOrder::ByDevice(_) if self.order.is_empty_in(view, &self.request) => 0,
            ReadOrder::ByDevice(options) => {
                self.estimate_memory(view) / options.max_streams
                    + view.estimate_device_buffer_bytes(&self.request)
            }
            ReadOrder::Any(options) if self.shared.is_some() => {
                self.estimate_memory(view) / options.max_streams
            }
            _ => self.estimate_memory(view),
        }
    }

    /// Estimates the memory of the storage iterator. For a time-ordered scan, this is the maximum
    /// over its time ranges.
    fn estimate_memory(&self, view: &ReadView) -> usize {
        let scan_bytes = || match &self.time_order {
            None => view.estimate_scan_bytes(&self.request),
            Some(_) => view.estimate_time_range_bytes(&self.request),
        };

        match self.kind {
            ScanKind::All => scan_bytes(),
            ScanKind::WithExpired => view.with_expired_rows().estimate_scan_bytes(&self.request),
            ScanKind::Buckets(scope) => view.estimate_bucket_scan_bytes(&self.request, scope),
            ScanKind::Latest => view.estimate_latest_bytes(&self.request),
            ScanKind::LatestIfCached | ScanKind::Neighbors => {
                view.estimate_latest_bytes(&self.request).max(scan_bytes())
            }
        }
    }
}

/// The parameters that determine how the rows of a request are read.
#[derive(Clone)]
struct ScanMethod {
    kind: ScanKind,
    latest_rows: Arc<LatestRows>,
    neighbors: Option<Arc<Neighbors>>,
    starts: Option<Arc<DeviceStarts>>,
    summary: Option<Arc<[Statistic]>>,
    series_filter: Option<SeriesFilter>,
    order: ReadOrder,
    is_sorted: bool,
    local_shards: usize,
    time_order: Option<(ScanDirection, usize, DynamicTimeFilter)>,
    optimizations: Optimizations,
    evaluator: Evaluator,
}

/// Opens the streams of a scan, without the rows from before a resale. There is at least one.
fn open_scan(
    view: Arc<ReadView>,
    method: ScanMethod,
    mut request: ScanRequest,
) -> storage::Result<Vec<BatchIter>> {
    let starts = method.starts.as_ref();
    if let Some(statistics) = &method.summary {
        request.starts = starts.cloned();
        return Ok(vec![view.summarize(&request, statistics)?]);
    }
    if let Some(filter) = &method.series_filter
        && !method.order.is_empty_in(&view, &request)
    {
        let range = request.times.clone();
        // A series that ended before the range may have a neighbor too.
        if let Some(neighbors) = &method.neighbors {
            request.times = neighbors.reach(&range);
        }
        filter.narrow(&view, &mut request)?;
        request.times = range;
    }

    // The last-value cache does not apply the starts, so the newest rows are filtered afterwards.
    let with_keys = |request| match starts {
        Some(starts) => Cow::Owned(starts.extend_projection(request)),
        None => Cow::Borrowed(request),
    };
    let width = request.projection.len();
    let hide_earlier_rows = |rows, read: &ScanRequest| match starts {
        Some(starts) => starts.filter(rows, &read.projection, width),
        None => rows,
    };
    if method.kind == ScanKind::Latest {
        let request = with_keys(&request);
        let rows = latest::latest_rows(&view, method.optimizations, &request)?;
        return Ok(vec![hide_earlier_rows(rows, &request)]);
    }
    if method.kind == ScanKind::LatestIfCached {
        let request = with_keys(&request);
        if let Some(rows) = view.scan_latest(&request, &method.latest_rows, method.is_sorted)? {
            return Ok(vec![hide_earlier_rows(rows, &request)]);
        }
    }

    // These scans usually end early.
    let has_few_neighbors = method.neighbors.is_some() && request.selects_few_devices();
    if method.time_order.is_none() && !has_few_neighbors {
        let bytes = view
            .expected_page_bytes(&request)
            .saturating_mul(method.local_shards as u64);
        request.page_cache = request.page_cache.map(|cache| cache.for_scan_of(bytes));
    }

    if let Some(neighbors) = &method.neighbors {
        return Ok(vec![view.scan_neighbors(&request, neighbors, starts)?]);
    }
    if let ScanKind::Buckets(scope) = method.kind {
        let states = view.scan_buckets(&request, scope, starts, method.evaluator)?;
        return Ok(vec![states]);
    }

    request.starts = starts.cloned();
    let rows = match (method.kind, method.time_order, method.order) {
        (ScanKind::WithExpired, ..) => view.with_expired_rows().scan(&request),
        (_, Some((direction, time, time_filter)), _) => {
            scan_time_ranges(view, request, direction, time, time_filter)
        }
        (_, None, ReadOrder::BySeries) => view.scan(&request),
        (_, None, ReadOrder::ByDevice(options)) => return view.scan_by_device(&request, options),
        (_, None, ReadOrder::ByDay) => view.scan_by_time(&request),
        (_, None, ReadOrder::Any(options)) => return view.scan_parallel(&request, options),
    };
    Ok(vec![rows?])
}

/// Reads one time range after the other, skipping those that the dynamic filter excludes by the
/// time they are reached.
fn scan_time_ranges(
    view: Arc<ReadView>,
    request: ScanRequest,
    direction: ScanDirection,
    time: usize,
    time_filter: DynamicTimeFilter,
) -> storage::Result<BatchIter> {
    let ranges = view.time_ranges(&request, direction)?;
    let scan = move |range: RangeInclusive<i64>| {
        // A filter that cannot be evaluated prunes nothing.
        let bounds = time_filter
            .current_range(time)
            .unwrap_or(i64::MIN..=i64::MAX);
        let times = *range.start().max(bounds.start())..=*range.end().min(bounds.end());
        if times.is_empty() {
            Ok(Box::new(std::iter::empty()) as BatchIter)
        } else {
            view.scan_by_time(&ScanRequest {
                times,
                ..request.clone()
            })
        }
    };
    Ok(Box::new(ranges.flat_map(move |range| {
        scan(range).unwrap_or_else(|e| Box::new(std::iter::once(Err(e))))
    })))
}

/// Converts an error of the scan of `shard`.
fn scan_error(query_ctx: &QueryContext, shard: ShardId, error: storage::Error) -> DataFusionError {
    to_datafusion_error(error, |error| {
        query_ctx.wrap_error(Error::from_scan_error(shard, error))
    })
}

/// Returns the error that a predicate has failed with, and otherwise the result of `convert`.
pub(super) fn to_datafusion_error(
    error: storage::Error,
    convert: impl FnOnce(storage::Error) -> DataFusionError,
) -> DataFusionError {
    match error {
        storage::Error::Predicate(cause) => cause
            .downcast()
            .map_or_else(DataFusionError::External, |error| *error),
        error => convert(error),
    }
}

/// A pull that has finished on the query thread, or runs on a blocking one.
type PendingPull = Either<Ready<Result<PullResult, JoinError>>, JoinHandle<PullResult>>;

/// Runs a pull on a blocking thread. Its time is added to `elapsed`, and its memory is charged to
/// the query.
fn on_blocking_thread(
    elapsed: Time,
    work: impl FnOnce() -> PullResult + Send + 'static,
) -> PendingPull {
    let account = MemoryAccount::current();
    Either::Right(tokio::task::spawn_blocking(move || {
        let _timer = elapsed.timer();
        account.charge(work)
    }))
}

/// The result of one pull.
struct PullResult {
    batches: VecDeque<RecordBatch>,
    status: PullStatus,
    /// After the first pull, the streams of the scan that have not been read yet.
    other_streams: Vec<BatchIter>,
}

impl PullResult {
    fn new(batches: VecDeque<RecordBatch>, status: PullStatus) -> PullResult {
        PullResult {
            batches,
            status,
            other_streams: Vec::new(),
        }
    }
}

enum PullStatus {
    More(BatchIter),
    End,
    Failed(storage::Error),
}

/// Reads up to `n` batches, plus one more if the last has fewer than `short_batch_rows` rows.
/// Returns early once `stopped` is set, and when the stream pauses.
fn pull_batches(
    mut rows: BatchIter,
    n: usize,
    short_batch_rows: usize,
    stopped: &AtomicBool,
) -> PullResult {
    let mut batches: VecDeque<RecordBatch> = VecDeque::with_capacity(n + 1);
    let should_continue = |batches: &VecDeque<RecordBatch>| {
        let is_below_limit = batches
            .iter()
            .map(RecordBatch::get_array_memory_size)
            .sum::<usize>()
            < MAX_PULL_BYTES;
        (batches.len() < n && is_below_limit)
            || (batches.len() == n
                && batches
                    .back()
                    .is_some_and(|batch| batch.num_rows() < short_batch_rows))
    };
    while should_continue(&batches) && !stopped.load(Ordering::Relaxed) {
        match rows.next() {
            Some(Ok(batch)) => batches.push_back(batch),
            Some(Err(storage::Error::WouldBlock)) => break,
            Some(Err(e)) => return PullResult::new(batches, PullStatus::Failed(e)),
            None => return PullResult::new(batches, PullStatus::End),
        }
    }
    PullResult::new(batches, PullStatus::More(rows))
}

/// A local shard scan in progress.
struct LocalScanState {
    scan: LocalScan,
    /// The read view, until it is confirmed. No rows may be returned before that.
    unconfirmed: Option<LinearizableRead>,
    /// Bytes reserved for the storage iterator.
    iterator_bytes: usize,
    ready: VecDeque<RecordBatch>,
    /// One pull for each stream that has not ended.
    pending_pulls: FuturesUnordered<PendingPull>,
    /// The streams of a scan that does not read ahead, until the consumer requests more rows.
    paused: Vec<BatchIter>,
    streams: Arc<ShardStreams>,
}

impl LocalScanState {
    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        while self.scan.limiter.remaining > 0 {
            if let Some(batch) = self.ready.pop_front() {
                // If the consumer is slower than the disk, a batch is always ready and the task
                // never yields, so check for cancellation here.
                self.scan
                    .query_ctx
                    .cancellation
                    .check()
                    .map_err(|e| self.scan.query_ctx.wrap_error(e.into()))?;
                return Ok(Some(self.scan.limiter.emit(batch)));
            }

            let paused = std::mem::take(&mut self.paused);
            self.start_pulls(paused);
            let Some(pulled) = self.pending_pulls.next().await else {
                break;
            };
            let pulled = pulled.map_err(|e| DataFusionError::ExecutionJoin(Box::new(e)))?;

            let ready_bytes: usize = pulled
                .batches
                .iter()
                .map(RecordBatch::get_array_memory_size)
                .sum();
            // The other streams read about as far ahead.
            let streams = 1 + self.pending_pulls.len() + pulled.other_streams.len();
            let bytes = self.iterator_bytes + streams * ready_bytes;
            let reserved = match pulled.status {
                PullStatus::Failed(_) => Ok(()),
                // Only wait for small pulls: while waiting, the batches are in memory but not
                // reserved.
                _ if ready_bytes <= 2 * MAX_PULL_BYTES => self.scan.reserve(bytes).await,
                _ => self
                    .scan
                    .memory
                    .try_resize(bytes)
                    .map_err(|e| self.scan.query_ctx.wrap_error(e.into())),
            };

            let mut unread = pulled.other_streams;
            let failure = match pulled.status {
                _ if reserved.is_err() => reserved.err(),
                PullStatus::End => None,
                PullStatus::Failed(e) => Some(scan_error(&self.scan.query_ctx, self.scan.shard, e)),
                PullStatus::More(rows) => {
                    unread.push(rows);
                    None
                }
            };
            if !self.scan.reads_ahead {
                self.paused = unread;
            } else if failure.is_none() {
                self.start_pulls(unread);
            }
            if !self.scan.request.predicates.is_empty() && !self.pending_pulls.is_empty() {
                // A pull on this thread may have examined many more rows than it returns.
                tokio::task::yield_now().await;
            }

            if let Some(shard_read) = self.unconfirmed.take()
                && !self
                    .scan
                    .query_ctx
                    .confirm(self.scan.shard, &shard_read)
                    .await
                    .map_err(|e| self.scan.query_ctx.wrap_error(e))?
            {
                break;
            }

            self.ready = pulled.batches;
            if let Some(e) = failure {
                return Err(e);
            }
        }

        self.scan.memory.free();
        self.scan.limiter.baseline.done();
        Ok(None)
    }

    fn start_pulls(&mut self, streams: Vec<BatchIter>) {
        let is_only_stream = streams.len() == 1 && self.pending_pulls.is_empty();
        for rows in streams {
            let pull = self.scan.pull(rows, is_only_stream, &self.streams.stopped);
            self.pending_pulls.push(pull);
        }
    }
}
