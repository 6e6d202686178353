//! Background maintenance for one shard: memtable sealing, flush, log purge and compaction. None of
//! it runs on the write path.
//!
//! Only the leader seals, flushes and compacts. Followers fetch its files
//! (`replica::file_transfer`), apply its edits and purge their own logs.
//!
//! Each shard has a flush thread (`flush`) and a compaction thread (`compaction`), so that a long
//! compaction never delays the flush that frees memory. Neither runs on the Raft runtime, and
//! `limiter` caps how many run at once on a node. Both threads only propose edits, which every
//! replica applies.
//!
//! A flush that runs out of space or hits an I/O error is retried with exponential backoff. A
//! corrupt file is skipped until it is repaired (`repair`). Any other corruption stops this shard,
//! while the others keep running.
//!
//! Retention cutoffs are determined per database in `controller::retention`.

mod backoff;
mod compaction;
mod flush;
mod limiter;
mod repair;

use std::cell::Cell;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use model::{Catalog, TableId};
use storage::log_entry::{ApplyOutcome, Entry};
use storage::manifest::ManifestEdit;
use storage::thread_priority::ThreadPriority;
use tokio::runtime::Handle;
use tokio::sync::{SemaphorePermit, oneshot, watch};
use tokio::time::Instant;

use self::backoff::Backoff;
pub(crate) use self::backoff::RetryDelays;
use self::flush::FlushWorker;
pub(crate) use self::limiter::JobLimiter;
use crate::config::{ClusterOptions, DEFAULT_RETAINED_LOG_BYTES};
use crate::metadata::MetadataClient;
use crate::replica::{Replica, file_transfer};
use crate::rpc::PeerClient;
use crate::{Error, Result};

/// A log of this many times `flush_bytes` triggers a seal even if the memtable is small, as with
/// many duplicate writes or retention entries.
const SEAL_LOG_FACTOR: u64 = 4;
/// Interval at which a thread checks for work without being woken.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of queued requests per thread.
const MAX_QUEUED_REQUESTS: usize = 1_000;
/// Time for which the threads may still wait for other nodes during shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// A kind of maintenance job that a shard's leader runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MaintenanceJob {
    /// Writes memtables to files.
    Flush,
    /// Merges files into fewer files.
    Compact,
}

impl MaintenanceJob {
    /// Returns the job's name in RPC paths and log messages.
    pub(crate) fn name(self) -> &'static str {
        match self {
            MaintenanceJob::Flush => "flush",
            MaintenanceJob::Compact => "compact",
        }
    }
}

/// A request to a maintenance thread.
#[derive(Debug)]
pub(crate) enum MaintenanceRequest {
    /// Check whether there is work to do.
    Poll,
    /// Run the job now for one table, or for all, and send the result.
    Run(Option<TableId>, oneshot::Sender<Result<()>>),
    /// Exit the thread.
    Stop,
}

/// The handle to a shard's flush and compaction threads.
#[derive(Clone, Debug)]
pub(crate) struct ShardMaintenance {
    flush: Arc<Worker>,
    compact: Arc<Worker>,
    stopping: Arc<watch::Sender<Option<Instant>>>,
    cancelled: Arc<AtomicBool>,
}

#[derive(Debug)]
struct Worker {
    requests: Sender<MaintenanceRequest>,
    thread: parking_lot::Mutex<Option<JoinHandle<()>>>,
}

impl Worker {
    fn start(
        name: String,
        priority: ThreadPriority,
        run: impl FnOnce(Receiver<MaintenanceRequest>) + Send + 'static,
    ) -> Worker {
        let (requests, receiver) = bounded(MAX_QUEUED_REQUESTS);
        let run = move || {
            priority.apply();
            run(receiver)
        };
        let thread = std::thread::Builder::new()
            .name(name)
            .spawn(run)
            .expect("failed to spawn maintenance thread");
        Worker {
            requests,
            thread: parking_lot::Mutex::new(Some(thread)),
        }
    }

    async fn run_now(&self, table: Option<TableId>) -> Result<()> {
        let (result_tx, result_rx) = oneshot::channel();
        match self
            .requests
            .try_send(MaintenanceRequest::Run(table, result_tx))
        {
            Ok(()) => result_rx.await.unwrap_or(Err(Error::ShuttingDown)),
            Err(error) if error.is_full() => Err(Error::Busy {
                resource: "the flush and compaction queue".to_owned(),
                limit: MAX_QUEUED_REQUESTS,
            }),
            Err(_) => Err(Error::ShuttingDown),
        }
    }

    fn join(&self) {
        if let Some(thread) = self.thread.lock().take()
            && thread.join().is_err()
        {
            tracing::error!("maintenance thread panicked");
        }
    }
}

impl ShardMaintenance {
    /// Starts the shard's threads.
    pub(crate) fn start(
        replica: Arc<Replica>,
        metadata: Arc<MetadataClient>,
        runtime: Handle,
        peers: Option<Arc<PeerClient>>,
        limiter: Arc<JobLimiter>,
        options: &ClusterOptions,
    ) -> ShardMaintenance {
        let shard = replica.shard();
        let retained_log_bytes = options
            .peers
            .as_ref()
            .map_or(DEFAULT_RETAINED_LOG_BYTES, |peer_options| {
                peer_options.retained_log_bytes
            });
        let (stop, stopping) = watch::channel(None);
        let cancelled = replica.store().closing().clone();
        let context = MaintenanceContext {
            stopping,
            cancelled: cancelled.clone(),
            replica,
            metadata,
            runtime,
            peers,
            limiter,
            seal_log_bytes: (SEAL_LOG_FACTOR * options.flush_bytes as u64).max(retained_log_bytes),
            made_progress: Cell::new(false),
        };
        let compaction_context = context.clone();
        let compact = Worker::start(
            format!("compact-{shard}"),
            ThreadPriority::Background,
            move |requests| compaction_context.run_compaction_loop(&requests),
        );
        let compaction_tx = compact.requests.clone();
        let flush = Worker::start(
            format!("flush-{shard}"),
            ThreadPriority::Normal,
            move |requests| FlushWorker::new(context).run(&requests, &compaction_tx),
        );
        ShardMaintenance {
            flush: Arc::new(flush),
            compact: Arc::new(compact),
            stopping: Arc::new(stop),
            cancelled,
        }
    }

    /// Returns the function with which the state machine wakes the flush thread.
    pub(crate) fn flush_waker(&self) -> Box<dyn Fn() + Send + Sync> {
        let requests = self.flush.requests.clone();
        Box::new(move || {
            // Any queued request already wakes the thread. Leave the remaining capacity for
            // explicit flush requests.
            if requests.is_empty() {
                let _ = requests.try_send(MaintenanceRequest::Poll);
            }
        })
    }

    /// Returns the flag that cancels the threads and any other long read of the shard's files.
    pub(crate) fn cancelled(&self) -> &Arc<AtomicBool> {
        &self.cancelled
    }

    /// Waits until everything applied before the call is flushed.
    pub(crate) async fn flush(&self, table: Option<TableId>) -> Result<()> {
        self.flush.run_now(table).await
    }

    /// Waits until every row that was in files before the call is stored only once.
    pub(crate) async fn compact(&self, table: Option<TableId>) -> Result<()> {
        self.compact.run_now(table).await
    }

    /// Signals the threads to exit, without waiting for them.
    pub(crate) fn request_stop(&self) {
        self.stopping
            .send_replace(Some(Instant::now() + SHUTDOWN_TIMEOUT));
        self.cancelled.store(true, Ordering::Relaxed);
        for worker in [&self.flush, &self.compact] {
            // If the queue is full, the thread wakes up anyway.
            let _ = worker.requests.try_send(MaintenanceRequest::Stop);
        }
    }

    /// Stops the threads of all given shards and blocks until they exit. A running flush completes,
    /// and a running compaction is aborted.
    pub(crate) fn stop(all: &[ShardMaintenance]) {
        all.iter().for_each(ShardMaintenance::request_stop);
        for maintenance in all {
            maintenance.flush.join();
            maintenance.compact.join();
        }
    }
}

/// The state and dependencies of a maintenance thread.
#[derive(Clone)]
struct MaintenanceContext {
    /// Set at shutdown to the deadline for waiting on other nodes.
    stopping: watch::Receiver<Option<Instant>>,
    /// Cancels long-running file reads.
    cancelled: Arc<AtomicBool>,
    replica: Arc<Replica>,
    metadata: Arc<MetadataClient>,
    runtime: Handle,
    peers: Option<Arc<PeerClient>>,
    limiter: Arc<JobLimiter>,
    seal_log_bytes: u64,
    /// Whether this thread has applied an edit since its last failure, which resets the backoff.
    made_progress: Cell<bool>,
}

/// An edit whose files were written but that could not be replicated to a quorum or proposed yet.
type PendingEdit = Option<ManifestEdit>;
type ResultSender = oneshot::Sender<Result<()>>;

impl MaintenanceContext {
    fn catalog(&self) -> Arc<Catalog> {
        self.metadata.state().catalog.clone()
    }

    /// Returns the pending edit from an earlier attempt, or builds a new one. Reusing it avoids
    /// writing and storing the files twice.
    fn reuse_or_build_edit(
        &self,
        pending_edit: &mut PendingEdit,
        build: impl FnOnce() -> storage::Result<Option<ManifestEdit>>,
    ) -> storage::Result<Option<ManifestEdit>> {
        // The files may have been deleted because of later changes to their rows.
        match pending_edit
            .take()
            .filter(|edit| self.replica.store().missing_files(edit.files()).is_empty())
        {
            Some(edit) => Ok(Some(edit)),
            None => build(),
        }
    }

    /// Replicates an edit's files and proposes the edit.
    ///
    /// On failure the edit and its files are retained for the next attempt, since new files on
    /// every attempt would pile up. If the failed proposal was committed after all, the repeat has
    /// no effect.
    fn propose_edit(
        &self,
        edit: ManifestEdit,
        pending_edit: &mut PendingEdit,
    ) -> Result<ApplyOutcome> {
        let proposed = self.wait_for(async {
            loop {
                let voters = self.replica.voters();
                file_transfer::replicate_files(
                    &self.replica,
                    self.peers.as_ref(),
                    &voters,
                    edit.files(),
                )
                .await?;
                // A replica that has the files may have left meanwhile. The lock prevents further
                // membership changes until the edit is applied.
                let _reconfig_guard = self.replica.reconfig_lock().lock().await;
                if self.replica.voters() == voters {
                    return self.replica.propose(Entry::Manifest(edit.clone())).await;
                }
            }
        });
        match proposed {
            Ok(_) => self.made_progress.set(true),
            Err(_) => *pending_edit = Some(edit),
        }
        proposed
    }

    fn propose(&self, entry: Entry) -> Result<ApplyOutcome> {
        self.wait_for(self.replica.propose(entry))
    }

    /// Blocks on a future that depends on other nodes. During shutdown the wait is limited, because
    /// a partitioned leader would wait forever.
    fn wait_for<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        let mut stopping = self.stopping.clone();
        self.runtime.block_on(async {
            let shutdown_timeout = async {
                let deadline = stopping
                    .wait_for(Option::is_some)
                    .await
                    .ok()
                    .and_then(|deadline| *deadline);
                tokio::time::sleep_until(deadline.unwrap_or_else(Instant::now)).await;
            };
            tokio::select! {
                biased;
                result = future => result,
                () = shutdown_timeout => Err(Error::ShuttingDown),
            }
        })
    }

    /// Blocks until the node's limiter allows this job to run.
    fn acquire_permit(&self, job: MaintenanceJob) -> Result<SemaphorePermit<'_>> {
        self.wait_for(async { Ok(self.limiter.acquire(job).await) })
    }

    fn is_stopping(&self) -> bool {
        self.stopping.borrow().is_some()
    }

    /// Waits up to `timeout` for work and returns the callers that expect a result, or `None` if
    /// the thread must exit.
    fn wait_for_requests(
        &self,
        requests: &Receiver<MaintenanceRequest>,
        timeout: Duration,
    ) -> Option<Vec<(Option<TableId>, ResultSender)>> {
        let first = match requests.recv_timeout(timeout) {
            Ok(request) => Some(request),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return None,
        };
        let mut waiters = Vec::new();
        for request in first.into_iter().chain(requests.try_iter()) {
            match request {
                MaintenanceRequest::Poll => {}
                MaintenanceRequest::Run(table, result_tx) => waiters.push((table, result_tx)),
                MaintenanceRequest::Stop => return None,
            }
        }
        (!self.is_stopping()).then_some(waiters)
    }

    /// Records a failure and returns the new backoff state. `previous` is the state after the last
    /// attempt, if that failed too.
    fn record_failure(
        &self,
        job: MaintenanceJob,
        error: &Error,
        previous: Option<Backoff>,
    ) -> Backoff {
        if matches!(
            error,
            Error::ShuttingDown | Error::Storage(storage::Error::Splitting { .. })
        ) {
            return Backoff::after_failure(error, None, Instant::now());
        }
        match job {
            MaintenanceJob::Flush => self.replica.metrics().flush_failures.inc(),
            MaintenanceJob::Compact => self.replica.metrics().compaction_failures.inc(),
        };
        let previous = if self.made_progress.take() {
            None
        } else {
            previous
        };
        let mut backoff = Backoff::after_failure(error, previous, Instant::now());
        if backoff.is_fatal(error, self.replica.log().is_sole_voter(), Instant::now()) {
            self.replica
                .health()
                .stop(self.replica.name(), error.to_string());
            backoff.saturate();
            return backoff;
        }
        tracing::warn!(
            group = self.replica.name(),
            %error,
            delay = ?backoff.delay,
            "{} failed; will retry",
            job.name()
        );
        backoff
    }
}

/// Returns the total rows and bytes of the files that an edit adds.
fn edit_size(edit: &ManifestEdit) -> (u64, u64) {
    edit.files().iter().fold((0, 0), |(rows, bytes), file| {
        (rows + file.rows, bytes + file.bytes)
    })
}

/// Sends the result to all waiters.
fn notify_waiters(waiters: Vec<(Option<TableId>, ResultSender)>, result: &Result<()>) {
    for (_, result_tx) in waiters {
        let _ = result_tx.send(match result {
            Ok(()) => Ok(()),
            Err(error) => Err(error.duplicate()),
        });
    }
}
