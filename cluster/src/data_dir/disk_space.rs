//! Free disk space monitoring. Space is checked before a write is proposed, because a failed log
//! append is fatal to a Raft group.
//!
//! Writes are rejected when free space falls below the reserve. The reserve is left for flushes,
//! which free space by allowing the WAL to be purged. Space is checked again before each batch of
//! writes, so writes resume automatically.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use storage::fs::FileSystem;
use tokio::time::Instant;

use crate::{Error, Result};

/// Time for which a free space reading is cached.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time for which a disk is considered unreliable after it rejected a write despite reporting free
/// space.
const UNRELIABLE_PERIOD: Duration = Duration::from_secs(60);

/// Allowance for data written in addition to a requested size, such as the vote and the log tail.
const SLACK_BYTES: u64 = 1 << 20;

/// Tracks the free space on the data directory's disk.
#[derive(Debug)]
pub(crate) struct DiskSpaceMonitor {
    disk: Arc<dyn FileSystem>,
    dir: PathBuf,
    reserve_bytes: u64,
    started: Instant,
    last_poll_ms: AtomicU64,
    /// Free bytes at the last check.
    cached_free_bytes: AtomicU64,
    /// Time of the last write failure that free space did not explain.
    last_write_failure: Mutex<Option<Instant>>,
}

impl DiskSpaceMonitor {
    pub(crate) fn new(
        disk: Arc<dyn FileSystem>,
        dir: PathBuf,
        reserve_bytes: u64,
    ) -> DiskSpaceMonitor {
        DiskSpaceMonitor {
            disk,
            dir,
            reserve_bytes,
            started: Instant::now(),
            last_poll_ms: AtomicU64::new(u64::MAX),
            cached_free_bytes: AtomicU64::new(u64::MAX),
            last_write_failure: Mutex::default(),
        }
    }

    /// Returns an error if free space is below the reserve, in which case the log must not grow.
    pub(crate) fn ensure_reserve(&self) -> Result<()> {
        if self.free_bytes() >= self.reserve_bytes {
            Ok(())
        } else {
            Err(self.disk_full_error())
        }
    }

    /// Returns `true` if free space is at least twice the reserve. A node with less should not
    /// become a leader, because it would soon have to step down.
    pub(crate) fn has_ample_space(&self) -> bool {
        self.is_ample(self.free_bytes())
    }

    /// Like [`has_ample_space`](Self::has_ample_space), for a disk with `free_bytes`.
    pub(crate) fn is_ample(&self, free_bytes: u64) -> bool {
        free_bytes >= 2 * self.reserve_bytes
    }

    /// Records a disk-full error. The disk is marked unreliable if it reports ample free space,
    /// since free bytes do not reflect inodes or quotas.
    pub(crate) fn record_disk_full(&self) {
        if self
            .disk
            .free_bytes(&self.dir)
            .is_ok_and(|free| free >= 2 * self.reserve_bytes)
        {
            self.mark_unreliable();
        }
    }

    /// Marks the disk unreliable regardless of free space. Called when a file that readers need
    /// could not be written.
    pub(crate) fn mark_unreliable(&self) {
        *self.last_write_failure.lock() = Some(Instant::now());
    }

    /// Returns `true` if the disk recently rejected a write that its free space does not explain.
    pub(crate) fn is_unreliable(&self) -> bool {
        self.last_write_failure
            .lock()
            .is_some_and(|at| at.elapsed() < UNRELIABLE_PERIOD)
    }

    /// Returns the free bytes, cached for up to `POLL_INTERVAL`.
    pub(crate) fn free_bytes(&self) -> u64 {
        let now = self.started.elapsed().as_millis() as u64;
        let last_poll = self.last_poll_ms.load(Ordering::Relaxed);
        if last_poll == u64::MAX
            || now.saturating_sub(last_poll) >= POLL_INTERVAL.as_millis() as u64
        {
            self.last_poll_ms.store(now, Ordering::Relaxed);
            // If the file system cannot report free space, assume there is enough. The WAL detects
            // a full disk itself.
            let free = self.disk.free_bytes(&self.dir).unwrap_or(u64::MAX);
            let has_reserve = free >= self.reserve_bytes;
            if (self.cached_free_bytes.swap(free, Ordering::Relaxed) >= self.reserve_bytes)
                != has_reserve
            {
                if has_reserve {
                    tracing::info!(free, "disk space recovered; accepting writes again")
                } else {
                    tracing::warn!(
                        free,
                        reserve = self.reserve_bytes,
                        "disk is full; rejecting writes, reads are unaffected"
                    )
                }
            }
        }

        self.cached_free_bytes.load(Ordering::Relaxed)
    }

    /// Returns an error if `bytes` plus some slack do not fit on the disk. The reserve is ignored.
    pub(crate) fn ensure_space_for(&self, bytes: u64) -> Result<()> {
        if self
            .disk
            .free_bytes(&self.dir)
            .is_ok_and(|free| free < bytes + SLACK_BYTES)
        {
            Err(self.disk_full_error())
        } else {
            Ok(())
        }
    }

    /// Returns the disk-full error for this directory.
    pub(crate) fn disk_full_error(&self) -> Error {
        Error::DiskFull(
            storage::Error::DiskFull {
                path: self.dir.clone(),
            }
            .to_string(),
        )
    }
}

#[cfg(test)]
mod tests {
    use storage::fs::FaultInjectionFileSystem;

    use super::*;

    #[test]
    fn nearly_full_disk_accepts_writes_but_not_leadership() {
        let disk = FaultInjectionFileSystem::new(1);
        let check_with_free = |free| {
            disk.set_capacity(free);
            let monitor = DiskSpaceMonitor::new(Arc::new(disk.clone()), PathBuf::new(), 100);
            (monitor.ensure_reserve().is_ok(), monitor.has_ample_space())
        };
        assert_eq!(
            [99, 100, 199, 200].map(check_with_free),
            [(false, false), (true, false), (true, false), (true, true)]
        );
    }

    #[test]
    fn disk_full_error_with_ample_space_marks_disk_unreliable() {
        let is_unreliable = |free| {
            let disk = FaultInjectionFileSystem::new(1);
            disk.set_capacity(free);
            let monitor = DiskSpaceMonitor::new(Arc::new(disk), PathBuf::new(), 100);
            assert!(!monitor.is_unreliable());
            monitor.record_disk_full();
            monitor.is_unreliable()
        };
        assert_eq!([199, 200].map(is_unreliable), [false, true]);
    }

    #[test]
    fn size_check_ignores_the_reserve() {
        let disk = FaultInjectionFileSystem::new(1);
        disk.set_capacity(SLACK_BYTES + 100);
        let monitor = DiskSpaceMonitor::new(Arc::new(disk.clone()), PathBuf::new(), 0);
        assert!(monitor.ensure_space_for(100).is_ok());
        assert!(matches!(
            monitor.ensure_space_for(101),
            Err(Error::DiskFull(_))
        ));
        disk.set_capacity(u64::MAX);
        assert!(monitor.ensure_space_for(u64::MAX / 4).is_ok());
    }
}
