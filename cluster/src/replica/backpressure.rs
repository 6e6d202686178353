//! Memory backpressure for client writes, which wait briefly for a flush, and for entries
//! replicated from the leader.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Replica;
use crate::raft::types::LogId;
use crate::{Error, Result};

/// Maximum time for which a write waits for a flush before it is rejected.
const MEMORY_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why entries from the leader were rejected. It applies until the end of the log
/// changes.
pub(super) struct AppendRejection {
    log_end: Option<LogId>,
    reason: String,
}

impl Replica {
    /// Returns whether the memtable is full.
    pub(crate) fn should_seal(&self) -> bool {
        self.parts
            .store
            .should_seal(self.parts.progress.memory.seal_threshold())
    }

    /// Waits briefly if flushes are behind, so that a burst is throttled before it is rejected.
    pub(super) async fn wait_for_memory(&self) -> Result<()> {
        self.parts.disk_space.ensure_reserve()?;

        let limit = self.parts.progress.memory.limit();
        let is_full = || self.memtables_exceed(limit);
        if !is_full() {
            return Ok(());
        }

        // Since the last entry, the replica's share may have shrunk or it may have become leader. A
        // failed flush still observes its backoff.
        if self.should_seal() {
            self.parts.progress.wake_maintenance();
        }

        let freed = async {
            loop {
                let freed = self.parts.progress.memory_freed.notified();
                if !is_full() {
                    return;
                }
                freed.await;
            }
        };

        // Waiting does not help if flushes fail because the disk is full.
        self.ensure_flushes_have_space()?;
        // Fetching missed files can also free memory, without a notification.
        if tokio::time::timeout(MEMORY_WAIT_TIMEOUT, freed)
            .await
            .is_ok()
            || !is_full()
        {
            return Ok(());
        }

        self.parts.metrics.writes_rejected.inc();
        self.ensure_flushes_have_space()?;
        Err(Error::Overloaded {
            resource: format!("the memtable budget of {}", self.parts.name),
            limit,
        })
    }

    /// Records whether the last flush had enough disk space.
    pub(crate) fn record_flush(&self, had_space: bool) {
        self.flush_out_of_space.store(!had_space, Ordering::Relaxed);
        if !had_space {
            self.parts.disk_space.record_disk_full();
        }
    }

    /// Fails if flushes are running out of disk space, which is then the real cause of full
    /// memtables.
    pub(crate) fn ensure_flushes_have_space(&self) -> Result<()> {
        if self.flush_out_of_space.load(Ordering::Relaxed) {
            Err(self.parts.disk_space.disk_full_error())
        } else {
            Ok(())
        }
    }

    /// Checks that this follower can accept `bytes` of entries. An error makes the leader retry
    /// shortly, instead of stopping the group here.
    ///
    /// Memory is checked too, because a follower that cannot fetch files would otherwise grow its
    /// memtables without limit.
    pub(crate) fn admit_entries(&self, bytes: usize) -> Result<()> {
        self.reserve_for_entries(bytes).inspect_err(|error| {
            *self.last_rejection.lock() = Some(AppendRejection {
                log_end: self.parts.log.last(),
                reason: error.to_string(),
            })
        })
    }

    /// Returns the reason why this replica cannot accept writes, if any: its disk is full, or it
    /// rejects entries. The condition clears with its cause.
    pub(crate) fn stall_reason(&self) -> Option<String> {
        let log_end = self.parts.log.last();
        let rejection_reason = || {
            self.last_rejection
                .lock()
                .as_ref()
                .filter(|rejection| rejection.log_end == log_end)
                .map(|rejection| rejection.reason.clone())
        };
        self.parts
            .disk_space
            .ensure_reserve()
            .err()
            .map(|error| error.to_string())
            .or_else(rejection_reason)
    }

    fn reserve_for_entries(&self, bytes: usize) -> Result<()> {
        self.parts.log.reserve_with_slack(bytes)?;
        let limit = self.parts.progress.memory.limit_without_files();
        if self.is_missing_files.load(Ordering::Relaxed) && self.memtables_exceed(limit) {
            return Err(Error::Overloaded {
                resource: format!(
                    "the memtable budget of {} (waiting for missing files)",
                    self.parts.name
                ),
                limit,
            });
        }
        Ok(())
    }

    /// Returns whether the memtables exceed `bytes`. The usage recorded at the last entry may be
    /// too high if missed files have arrived since, so the store is checked as well.
    fn memtables_exceed(&self, bytes: u64) -> bool {
        self.parts.progress.memory.used() > bytes && self.parts.store.memtable_bytes() > bytes
    }

    /// Records whether the last attempt to fetch missing files failed.
    pub(crate) fn set_missing_files(&self, is_missing_files: bool) {
        self.is_missing_files
            .store(is_missing_files, Ordering::Relaxed);
    }
}
