//! Background maintenance for one shard: memtable sealing, flush, log purge and compaction. None of
//! it runs on the write path.
//!
//! Only the leader seals, flushes and compacts. Followers fetch its files
//! (`replica::file_transfer`), apply its edits and purge their own logs.
//!
//! Each shard has a flush task (`flush`) and a compaction task (`compaction`), so that a long
//! compaction never delays the flush that frees memory. The tasks run on the Raft runtime and hand
//! their disk work to other threads, so an idle shard occupies no thread. `limiter` caps how many
//! jobs run at once on a node, `idle` skips disk work that has nothing to do, and `load` brings both
//! jobs forward when a load has ended. Both tasks only propose edits, which every replica applies.
//!
//! A flush that runs out of space or hits an I/O error is retried with exponential backoff. A
//! corrupt file is skipped until it is repaired (`repair`). Any other corruption stops this shard,
//! while the others keep running.
//!
//! Retention cutoffs are determined per database in `controller::retention`.

mod backoff;
pub(crate) mod claimed_store;
mod compaction;
mod flush;
mod idle;
mod limiter;
mod load;
mod repair;
mod tiering;
mod views;

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use model::{Catalog, LogIndex, TableId};
use parking_lot::Mutex;
use storage::Shard;
use storage::log_entry::{ApplyOutcome, Entry};
use storage::manifest::ManifestEdit;
use storage::materialized::Evaluator;
use storage::thread_priority::ThreadPriority;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use self::backoff::Backoff;
pub(crate) use self::backoff::RetryDelays;
use self::claimed_store::ClaimedStore;
use self::flush::FlushAndRepairWorker;
pub(crate) use self::limiter::JobLimiter;
use crate::config::{ClusterOptions, DEFAULT_RETAINED_LOG_BYTES};
use crate::data_dir::blocking::{run_blocking, run_with_priority};
use crate::metadata::MetadataClient;
use crate::replica::{Replica, file_transfer};
use crate::rpc::PeerClient;
use crate::{Error, Result};

/// A log of this many times `flush_bytes` triggers a seal even if the memtable is small, as with
/// many duplicate writes or retention entries.
const SEAL_LOG_FACTOR: u64 = 4;
/// Interval at which a task checks for work without being woken.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of queued requests per thread.
const MAX_QUEUED_REQUESTS: usize = 1_000;
/// Time for which the tasks may still wait for other nodes during shutdown.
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

/// A request to a maintenance task.
#[derive(Debug)]
pub(crate) enum MaintenanceRequest {
    /// Check whether there is work to do.
    Poll,
    /// Run the job now for one table, or for all, and send the result.
    Run(Option<TableId>, oneshot::Sender<Result<()>>),
}

/// A caller that waits for the result of a job.
struct Waiter {
    /// The requested table, or `None` for all.
    table: Option<TableId>,
    result_tx: oneshot::Sender<Result<()>>,
}

/// The handle to a shard's flush and compaction tasks.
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
    task: Shared<BoxFuture<'static, ()>>,
}

impl Worker {
    /// Spawns the task that `run` returns. If it panics, the replica stops.
    fn start<F: Future<Output = ()> + Send + 'static>(
        replica: &Arc<Replica>,
        run: impl FnOnce(Receiver<MaintenanceRequest>) -> F,
    ) -> Worker {
        let (requests, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let work = AssertUnwindSafe(run(receiver));
        let owner = replica.clone();
        let task = replica.runtime().spawn(async move {
            if work.catch_unwind().await.is_err() {
                let reason = "a maintenance task panicked; restart the node".to_owned();
                owner.health().stop(owner.name(), reason);
            }
        });
        Worker {
            requests,
            task: task.map(drop).boxed().shared(),
        }
    }

    async fn run_now(&self, table: Option<TableId>) -> Result<()> {
        let (result_tx, result_rx) = oneshot::channel();
        match self
            .requests
            .try_send(MaintenanceRequest::Run(table, result_tx))
        {
            Ok(()) => result_rx.await.unwrap_or(Err(Error::ShuttingDown)),
            Err(TrySendError::Full(_)) => Err(Error::Busy {
                resource: "the flush and compaction queue".to_owned(),
                limit: MAX_QUEUED_REQUESTS,
            }),
            Err(TrySendError::Closed(_)) => Err(Error::ShuttingDown),
        }
    }
}

impl ShardMaintenance {
    /// Starts the shard's tasks.
    pub(crate) fn start(
        replica: Arc<Replica>,
        metadata: Arc<MetadataClient>,
        peers: Option<Arc<PeerClient>>,
        limiter: Arc<JobLimiter>,
        object_store: Option<Arc<ClaimedStore>>,
        options: &ClusterOptions,
    ) -> ShardMaintenance {
        let retained_log_bytes = options
            .peers
            .as_ref()
            .map_or(DEFAULT_RETAINED_LOG_BYTES, |peer_options| {
                peer_options.retained_log_bytes
            });

        let (stop, stopping) = watch::channel(None);
        let cancelled = replica.store().closing().clone();
        let load_end = Arc::<Mutex<Option<LogIndex>>>::default();
        let context = || MaintenanceContext {
            stopping: stopping.clone(),
            replica: replica.clone(),
            metadata: metadata.clone(),
            peers: peers.clone(),
            limiter: limiter.clone(),
            object_store: object_store.clone(),
            seal_log_bytes: (SEAL_LOG_FACTOR * options.flush_bytes as u64).max(retained_log_bytes),
            evaluator: options.evaluator,
            load_end: load_end.clone(),
            next_cache_load: Mutex::new(Instant::now()),
            made_progress: AtomicBool::new(false),
        };

        let compact = Worker::start(&replica, |requests| context().run_compaction_loop(requests));
        let flush = Worker::start(&replica, |requests| {
            FlushAndRepairWorker::new(context(), compact.requests.clone()).run(requests)
        });
        ShardMaintenance {
            flush: Arc::new(flush),
            compact: Arc::new(compact),
            stopping: Arc::new(stop),
            cancelled,
        }
    }

    /// Returns the function with which the state machine wakes the flush task.
    pub(crate) fn flush_waker(&self) -> Box<dyn Fn() + Send + Sync> {
        let requests = self.flush.requests.clone();
        Box::new(move || {
            // Any queued request already wakes the task. Leave the remaining capacity for
            // explicit flush requests.
            if requests.capacity() == requests.max_capacity() {
                let _ = requests.try_send(MaintenanceRequest::Poll);
            }
        })
    }

    /// Makes the compaction task check for work.
    pub(crate) fn wake_compaction(&self) {
        let _ = self.compact.requests.try_send(MaintenanceRequest::Poll);
    }

    /// Returns the flag that cancels the tasks and any other long read of the shard's files.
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

    /// Signals the tasks to exit, without waiting for them.
    pub(crate) fn request_stop(&self) {
        self.stopping
            .send_replace(Some(Instant::now() + SHUTDOWN_TIMEOUT));
        self.cancelled.store(true, Ordering::Relaxed);
    }

    /// Stops the tasks of all given shards and waits until they exit. A running flush completes,
    /// and a running compaction is aborted.
    pub(crate) async fn stop(all: &[ShardMaintenance]) {
        all.iter().for_each(ShardMaintenance::request_stop);
        for maintenance in all {
            maintenance.flush.task.clone().await;
            maintenance.compact.task.clone().await;
        }
    }
}

/// The state and dependencies of a maintenance task.
struct MaintenanceContext {
    /// Set at shutdown to the deadline for waiting on other nodes.
    stopping: watch::Receiver<Option<Instant>>,

    replica: Arc<Replica>,
    metadata: Arc<MetadataClient>,

    peers: Option<Arc<PeerClient>>,
    limiter: Arc<JobLimiter>,
    object_store: Option<Arc<ClaimedStore>>,
    seal_log_bytes: u64,
    evaluator: Evaluator,
    /// The flushed index at the end of a load. The flush task sets it, and the compaction task takes
    /// it.
    load_end: Arc<Mutex<Option<LogIndex>>>,
    /// The earliest time for the next background load of the last-value cache.
    next_cache_load: Mutex<Instant>,
    /// Whether this task has applied an edit since its last failure, which resets the backoff.
    made_progress: AtomicBool,
}

/// An edit whose files were written but that could not be replicated to a quorum or proposed yet.
type PendingEdit = Option<ManifestEdit>;

impl MaintenanceContext {
    fn catalog(&self) -> Arc<Catalog> {
        self.metadata.state().catalog.clone()
    }

    /// Runs a short blocking operation on the shard's storage.
    async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Shard) -> storage::Result<T> + Send + 'static,
    ) -> Result<T> {
        let _permit = self.limiter.acquire_short_job().await;
        let store = self.replica.store().clone();
        run_blocking(move || Ok(work(&store)?)).await
    }

    /// Runs the part of `job` that reads or writes files, once the node's limiter allows it.
    async fn run_job<T: Send + 'static>(
        &self,
        job: MaintenanceJob,
        work: impl FnOnce(&Shard, &Catalog) -> storage::Result<T> + Send + 'static,
    ) -> Result<T> {
        let _permit = self.wait_for(self.limiter.acquire(job).map(Ok)).await?;
        let priority = match job {
            MaintenanceJob::Flush => ThreadPriority::Normal,
            MaintenanceJob::Compact => ThreadPriority::Background,
        };
        let name = format!("{}-{}", job.name(), self.replica.shard());
        let store = self.replica.store().clone();
        let catalog = self.catalog();
        run_with_priority(name, priority, move || Ok(work(&store, &catalog)?)).await
    }

    /// Returns the pending edit from an earlier attempt, or builds a new one. Reusing it avoids
    /// writing and storing the files twice.
    async fn reuse_or_build_edit(
        &self,
        job: MaintenanceJob,
        pending_edit: &mut PendingEdit,
        build: impl Fn(&Shard, &Catalog) -> storage::Result<PendingEdit> + Copy + Send + 'static,
    ) -> Result<PendingEdit> {
        self.replica.store().enable_packed_columns();

        let pending = pending_edit.take();
        let built = self.run_job(job, move |store, catalog| {
            // The files may have been deleted because of later changes to their rows.
            match pending.filter(|edit| store.missing_files(edit.files()).is_empty()) {
                Some(edit) => Ok(Some(edit)),
                None => build(store, catalog),
            }
        });
        match built.await {
            // The rows use a table or column that another node has just committed.
            Err(Error::Storage(storage::Error::StaleSchema { .. })) => {
                self.wait_for(self.metadata.refresh()).await?;
                self.run_job(job, build).await
            }
            built => built,
        }
    }

    /// Replicates an edit's files and proposes the edit.
    ///
    /// On failure the edit and its files are retained for the next attempt, since new files on
    /// every attempt would pile up. If the failed proposal was committed after all, the repeat has
    /// no effect.
    async fn propose_edit(
        &self,
        edit: ManifestEdit,
        pending_edit: &mut PendingEdit,
    ) -> Result<ApplyOutcome> {
        let _in_flight = self.replica.edit_lock().read().await;
        let proposed = self
            .wait_for(async {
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
            })
            .await;

        match proposed {
            Ok(_) => self.made_progress.store(true, Ordering::Relaxed),
            Err(_) => *pending_edit = Some(edit),
        }
        proposed
    }

    async fn propose(&self, entry: Entry) -> Result<ApplyOutcome> {
        self.wait_for(self.replica.propose(entry)).await
    }

    /// Waits for a future that depends on other nodes. During shutdown the wait is limited, because
    /// a partitioned leader would wait forever.
    async fn wait_for<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        let mut stopping = self.stopping.clone();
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
    }

    fn is_stopping(&self) -> bool {
        self.stopping.borrow().is_some()
    }

    /// Waits up to `timeout` for work and returns the callers that expect a result, or `None` if
    /// the task must exit.
    async fn wait_for_requests(
        &self,
        requests: &mut Receiver<MaintenanceRequest>,
        timeout: Duration,
    ) -> Option<Vec<Waiter>> {
        let mut stopping = self.stopping.clone();
        let mut received = Vec::new();
        let next_poll = async {
            tokio::time::sleep(timeout).await;
            self.limiter.pace_poll().await;
        };
        tokio::select! {
            biased;
            _ = stopping.wait_for(Option::is_some) => return None,
            _ = requests.recv_many(&mut received, MAX_QUEUED_REQUESTS) => {}
            () = next_poll => {}
        }
        let waiters = received.into_iter().filter_map(|request| match request {
            MaintenanceRequest::Poll => None,
            MaintenanceRequest::Run(table, result_tx) => Some(Waiter { table, result_tx }),
        });
        Some(waiters.collect())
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
            Error::ShuttingDown
                | Error::NotLeader { .. }
                | Error::Storage(storage::Error::Splitting { .. })
        ) {
            return Backoff::after_failure(error, None, Instant::now());
        }

        match job {
            MaintenanceJob::Flush => self.replica.metrics().flush_failures.inc(),
            MaintenanceJob::Compact => self.replica.metrics().compaction_failures.inc(),
        };

        let previous = if self.made_progress.swap(false, Ordering::Relaxed) {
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

/// The total size of the files that an edit adds.
struct EditSize {
    rows: u64,
    bytes: u64,
}

fn edit_size(edit: &ManifestEdit) -> EditSize {
    EditSize {
        rows: edit.files().iter().map(|file| file.rows).sum(),
        bytes: edit.files().iter().map(|file| file.bytes).sum(),
    }
}

/// Sends the result to all waiters.
fn notify_waiters(waiters: Vec<Waiter>, result: &Result<()>) {
    for Waiter { result_tx, .. } in waiters {
        let _ = result_tx.send(match result {
            Ok(()) => Ok(()),
            Err(error) => Err(error.duplicate()),
        });
    }
}
