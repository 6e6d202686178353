//! Limits the number of concurrent flushes and compactions on a node.
//!
//! Each job holds tens of megabytes, and running more jobs than there are cores only delays all of
//! them. Shards receive similar load, so they tend to need a job at the same time. Permits are
//! granted in FIFO order, and a flush never waits for a compaction.

use tokio::sync::{Semaphore, SemaphorePermit};

use super::MaintenanceJob;

/// Minimum concurrency, so that one job can run while another waits for the disk.
const MIN_CONCURRENCY: usize = 2;

/// The concurrency limits shared by all shards of a node.
#[derive(Debug)]
pub(crate) struct JobLimiter {
    flushes: Semaphore,
    compactions: Semaphore,
    uploads: Semaphore,
}

impl JobLimiter {
    /// Creates limits for a machine with `cores` CPU cores.
    pub(crate) fn new(cores: usize) -> JobLimiter {
        let concurrency = cores.max(MIN_CONCURRENCY);
        JobLimiter {
            flushes: Semaphore::new(concurrency),
            compactions: Semaphore::new(concurrency),
            uploads: Semaphore::new(concurrency),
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
        let limiter = JobLimiter::new(1);
        let acquire = |job| limiter.acquire(job).now_or_never();
        let (first, _second) = (
            acquire(MaintenanceJob::Compact).unwrap(),
            acquire(MaintenanceJob::Compact).unwrap(),
        );
        assert!(
            acquire(MaintenanceJob::Compact).is_none() && acquire(MaintenanceJob::Flush).is_some()
        );
        drop(first);
        assert!(acquire(MaintenanceJob::Compact).is_some());
    }
}
