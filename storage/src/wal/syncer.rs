//! Per-disk WAL threads: a few that sync all WALs on the disk, and one that preallocates and
//! recycles segments.
//!
//! Each WAL is assigned to one sync thread. The thread takes all queued requests, syncs each WAL
//! once up to its newest record, and runs that WAL's callbacks. New requests accumulate during the
//! sync, which provides group commit without a timer. Two threads let two shards sync concurrently;
//! more would only wait for the disk. A WAL that is idle for [`IDLE_MARK_DELAY`] after a sync gets
//! a mark (see [`record`](super::record)).
//!
//! Both queues are bounded. A full request queue blocks `sync_async`. If the job queue is full,
//! preallocation is skipped and the appender creates the segment itself, while recycling runs on
//! the thread that purges. The request queue uses a mutex and two condition variables, because a
//! channel receiver yields several times before it sleeps, which cost a sixteenth of all CPU time
//! at 2,000 syncs per second.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam::channel::{Sender, TrySendError, bounded};
use model::LogIndex;
use parking_lot::{Condvar, Mutex};

use super::SyncReceipt;
use super::metrics::WalMetrics;
use super::writer::WalInner;
use crate::Error;

/// The callback invoked when a sync completes.
pub type SyncCallback = Box<dyn FnOnce(std::result::Result<SyncReceipt, Arc<Error>>) + Send>;

/// Maximum number of concurrent syncs per disk.
const SYNC_THREADS: usize = 2;
/// Maximum number of queued requests per sync thread.
const MAX_QUEUED_REQUESTS: usize = 1024;
/// Maximum number of queued background jobs.
const MAX_QUEUED_JOBS: usize = 64;
/// Idle time after a sync before a mark is appended.
const IDLE_MARK_DELAY: Duration = Duration::from_millis(100);

/// The sync threads for all WALs on one disk. Clones share the threads, which exit when the last
/// clone is dropped.
#[derive(Clone, Debug)]
pub struct Syncer {
    metrics: WalMetrics,
    threads: Option<SyncerThreads>,
}

#[derive(Clone, Debug)]
struct SyncerThreads {
    queues: Arc<SyncQueues>,
    jobs: Sender<SegmentJob>,
    /// Number of WALs so far, for round-robin assignment to threads.
    wal_count: Arc<AtomicUsize>,
}

/// The queues of the sync threads. Dropping this stops the threads.
#[derive(Debug)]
struct SyncQueues([Arc<SyncQueue>; SYNC_THREADS]);

impl Drop for SyncQueues {
    fn drop(&mut self) {
        self.0.iter().for_each(|queue| queue.close());
    }
}

/// The request queue of one sync thread.
#[derive(Debug, Default)]
struct SyncQueue {
    state: Mutex<QueueState>,
    not_empty: Condvar,
    not_full: Condvar,
}

#[derive(Debug, Default)]
struct QueueState {
    requests: Vec<SyncRequest>,
    closed: bool,
}

impl SyncQueue {
    /// Enqueues a request, blocking while the queue is full. Returns the request if the queue is
    /// closed.
    fn push(&self, request: SyncRequest) -> std::result::Result<(), SyncRequest> {
        let mut state = self.state.lock();
        while state.requests.len() >= MAX_QUEUED_REQUESTS && !state.closed {
            self.not_full.wait(&mut state);
        }
        if state.closed {
            return Err(request);
        }
        state.requests.push(request);
        drop(state);
        self.not_empty.notify_one();
        Ok(())
    }

    /// Moves all queued requests to `batch`, waiting for one until `deadline`. Returns `false` once
    /// the queue is closed and drained.
    fn drain_into(&self, deadline: Option<Instant>, batch: &mut Vec<SyncRequest>) -> bool {
        let mut state = self.state.lock();
        while state.requests.is_empty() && !state.closed {
            match deadline {
                None => self.not_empty.wait(&mut state),
                Some(deadline) if self.not_empty.wait_until(&mut state, deadline).timed_out() => {
                    break;
                }
                Some(_) => {}
            }
        }
        batch.append(&mut state.requests);
        let open = !state.closed;
        drop(state);
        self.not_full.notify_all();
        open || !batch.is_empty()
    }

    fn close(&self) {
        self.state.lock().closed = true;
        self.not_empty.notify_all();
        self.not_full.notify_all();
    }
}

pub(super) struct SyncRequest {
    pub(super) log: Arc<WalInner>,
    pub(super) upto: LogIndex,
    pub(super) done: SyncCallback,
}

#[derive(Debug)]
pub(super) enum SegmentJob {
    /// Preallocates a segment of this length.
    Preallocate(Arc<WalInner>, u64),
    /// Recycles purged segments.
    Recycle(Arc<WalInner>),
}

impl Syncer {
    /// Starts the threads.
    ///
    /// # Panics
    /// If a thread cannot be spawned.
    pub fn start() -> Syncer {
        let metrics = WalMetrics::default();
        let (jobs, job_receiver) = bounded(MAX_QUEUED_JOBS);
        let spawn = |name: &str, work: Box<dyn FnOnce() + Send>| {
            thread::Builder::new()
                .name(name.to_owned())
                .spawn(work)
                .expect("failed to spawn a WAL thread");
        };
        let queues = std::array::from_fn(|number| {
            let queue = Arc::new(SyncQueue::default());
            let thread_queue = queue.clone();
            spawn(
                &format!("wal-sync-{number}"),
                Box::new(move || sync_until_closed(&thread_queue)),
            );
            queue
        });
        spawn(
            "wal-background",
            Box::new(move || job_receiver.iter().for_each(SegmentJob::run)),
        );
        Syncer {
            metrics,
            threads: Some(SyncerThreads {
                queues: Arc::new(SyncQueues(queues)),
                jobs,
                wal_count: Arc::default(),
            }),
        }
    }

    /// Creates a syncer for deterministic tests. It syncs on the calling thread before `sync_async`
    /// returns, and writes no idle marks.
    pub fn inline() -> Syncer {
        Syncer {
            metrics: WalMetrics::default(),
            threads: None,
        }
    }

    /// Returns the metrics of this syncer's WALs.
    pub fn metrics(&self) -> &WalMetrics {
        &self.metrics
    }

    /// Assigns a new WAL to a sync queue.
    pub(super) fn assign_queue(&self) -> usize {
        self.threads.as_ref().map_or(0, |threads| {
            threads.wal_count.fetch_add(1, Ordering::Relaxed) % SYNC_THREADS
        })
    }

    pub(super) fn request_sync(&self, request: SyncRequest) {
        let result = match &self.threads {
            None => return sync_and_notify(request.log.clone(), vec![request]),
            Some(threads) => threads.queues.0[request.log.sync_queue].push(request),
        };
        if let Err(request) = result {
            let reason = "its sync thread has exited".to_owned();
            (request.done)(Err(Arc::new(Error::Stopped {
                resource: request.log.name(),
                reason,
            })));
        }
    }

    pub(super) fn submit_job(&self, job: SegmentJob) {
        match &self.threads {
            None => job.run(),
            Some(threads) => {
                // Recycle inline: no later job may come, and a full disk needs the space.
                if let Err(TrySendError::Full(recycle @ SegmentJob::Recycle(_))) =
                    threads.jobs.try_send(job)
                {
                    recycle.run();
                }
            }
        }
    }
}

impl SegmentJob {
    fn run(self) {
        match self {
            SegmentJob::Preallocate(log, len) => log.preallocate(len),
            SegmentJob::Recycle(log) => log.recycle_purged(),
        }
    }
}

impl fmt::Debug for SyncRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SyncRequest")
            .field("log", &self.log.dir)
            .field("upto", &self.upto)
            .finish_non_exhaustive()
    }
}

/// Closes the queue and drops its pending requests when the thread exits.
struct CloseOnDrop<'a>(&'a SyncQueue);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.close();
        let pending = std::mem::take(&mut self.0.state.lock().requests);
        drop(pending);
    }
}

/// Completes all `requests` of one WAL with a single sync.
fn sync_and_notify(log: Arc<WalInner>, requests: Vec<SyncRequest>) {
    let result = log.sync();
    for request in requests {
        (request.done)(result.clone().map(|()| SyncReceipt { last: request.upto }));
    }
}

fn sync_until_closed(queue: &SyncQueue) {
    // Close the queue on any exit, including a panic, so that no caller waits forever.
    let _close_guard = CloseOnDrop(queue);
    let mut pending: Vec<SyncRequest> = Vec::new();
    // WALs that were synced but have no mark yet, longest idle first.
    let mut idle: Vec<(Instant, Weak<WalInner>)> = Vec::new();
    while queue.drain_into(
        idle.first().map(|(since, _)| *since + IDLE_MARK_DELAY),
        &mut pending,
    ) {
        while let Some(first) = pending.first() {
            let log = first.log.clone();
            let requests = pending
                .extract_if(.., |request| Arc::ptr_eq(&request.log, &log))
                .collect();
            idle.retain(|(_, other)| !std::ptr::eq(other.as_ptr(), Arc::as_ptr(&log)));
            idle.push((Instant::now(), Arc::downgrade(&log)));
            sync_and_notify(log, requests);
        }
        let due = idle.partition_point(|(since, _)| since.elapsed() >= IDLE_MARK_DELAY);
        for (_, log) in idle.drain(..due) {
            if let Some(log) = log.upgrade()
                && let Err(error) = log.write_mark()
            {
                // The owner gets the error on its next append, unless the replica has been removed.
                match &*error {
                    Error::Closed { .. } | Error::Stopped { .. } => {
                        tracing::debug!(log = %log.name(), %error, "skipped WAL mark")
                    }
                    _ => tracing::error!(log = %log.name(), %error, "failed to write WAL mark"),
                }
            }
        }
    }
}
