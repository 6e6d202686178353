//! Limits the number of concurrent flushes and compactions on a node.
//!
//! Each job holds tens of megabytes, and running more jobs than there are cores only delays all of
//! them. Shards receive similar load, so they tend to need a job at the same time. Permits are
//! granted in FIFO order, and a flush never waits for a compaction.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use super::MaintenanceJob;

/// Minimum concurrency, so that one job can run while another waits for the disk.
const MIN_CONCURRENCY: usize = 2;
/// Typical working memory of one flush and one compaction together.
const JOB_PAIR_BYTES: usize = 64 << 20;
/// Short jobs mostly wait for the disk, so this many times as many may run.
const SHORT_JOB_FACTOR: usize = 4;
/// Minimum time between the periodic rounds of different shards.
const POLL_SPACING: Duration = Duration::from_millis(2);

/// The concurrency limits shared by all shards of a node.
#[derive(Debug)]
pub(crate) struct JobLimiter {
    flushes: Semaphore,
    compactions: Semaphore,
    uploads: Semaphore,
    short_jobs: Semaphore,
    /// The earliest time for the next periodic round.
    next_poll: Mutex<Instant>,
}

impl JobLimiter {
    /// Creates limits for a machine with `cores` CPU cores, and `memory_bytes` for its flushes and
    /// compactions.
    pub(crate) fn new(cores: usize, memory_bytes: usize) -> JobLimiter {
        let concurrency = cores.max(MIN_CONCURRENCY);
        let jobs = (memory_bytes / JOB_PAIR_BYTES).clamp(1, concurrency);
        JobLimiter {
            flushes: Semaphore::new(jobs),
            compactions: Semaphore::new(jobs),
            uploads: Semaphore::new(concurrency),
            short_jobs: Semaphore::new(SHORT_JOB_FACTOR * concurrency),
            next_poll: Mutex::new(Instant::now()),
        }
    }

    /// Waits for a permit. Hold it while writing files, but not while waiting for other nodes.
    pub(crate) async fn acquire(&self, job: MaintenanceJob) -> SemaphorePermit<'_> {
        let semaphore = match job {
            MaintenanceJob::Flush => &self.flushes,
            MaintenanceJob::Compact => &self.compactions,
        };
        semaphore
            .acquire()
            .await
            .expect("the semaphores are never closed")
    }

    /// Waits for a permit for brief disk work, such as saving a manifest.
    pub(crate) async fn acquire_short_job(&self) -> SemaphorePermit<'_> {
        let permit = self.short_jobs.acquire().await;
        permit.expect("the semaphores are never closed")
    }

    /// Delays a periodic round until it is its turn. Shards are opened together, so their timers
    /// would otherwise fire together, and each round would need a thread of its own.
    pub(crate) async fn pace_poll(&self) {
        let turn = {
            let mut next_poll = self.next_poll.lock();
            let turn = Instant::now().max(*next_poll);
            *next_poll = turn + POLL_SPACING;
            turn
        };
        if turn > Instant::now() {
            tokio::time::sleep_until(turn).await;
        }
    }

    /// Waits for a permit to upload a file. Uploads have their own limit, so that a slow object
    /// store does not delay the compactions of other shards.
    pub(crate) async fn acquire_upload(&self) -> SemaphorePermit<'_> {
        let permit = self.uploads.acquire().await;
        permit.expect("the semaphores are never closed")
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn compactions_do_not_block_flushes() {
        let limiter = JobLimiter::new(1, usize::MAX);
        let acquire = |job| limiter.acquire(job).now_or_never();
        let first = acquire(MaintenanceJob::Compact).unwrap();
        let _second = acquire(MaintenanceJob::Compact).unwrap();
        assert!(
            acquire(MaintenanceJob::Compact).is_none() && acquire(MaintenanceJob::Flush).is_some()
        );
        drop(first);
        assert!(acquire(MaintenanceJob::Compact).is_some());
    }
}
