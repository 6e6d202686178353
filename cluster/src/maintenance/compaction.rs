//! A shard's compaction thread, which also scrubs files for corruption.

use std::time::Duration;

use crossbeam::channel::Receiver;
use model::{LogIndex, TableId};
use storage::Scrubber;
use storage::compaction::CompactionMode;
use storage::log_entry::ApplyOutcome;
use tokio::time::Instant;

use super::{
    Backoff, MaintenanceContext, MaintenanceJob, MaintenanceRequest, POLL_INTERVAL, PendingEdit,
    edit_size, notify_waiters,
};
use crate::{Error, Result};

/// A day partition that has received no file for this long, or up to twice as long, is idle. An
/// active one receives a file every ten minutes.
const IDLE_AFTER: Duration = Duration::from_secs(3600);

/// Tracks the flushed index of a while ago. Wall-clock time is not used, because devices may write
/// to any day at any time.
struct IdleTracker {
    checkpoint: (Instant, LogIndex),
    idle_index: Option<LogIndex>,
}

impl IdleTracker {
    /// Returns the mode for background compactions, given the current flushed index.
    fn compaction_mode(&mut self, now: Instant, flushed: LogIndex) -> CompactionMode {
        if now >= self.checkpoint.0 + IDLE_AFTER {
            self.idle_index = Some(std::mem::replace(&mut self.checkpoint, (now, flushed)).1);
        }
        self.idle_index
            .map_or(CompactionMode::Incremental, |since| {
                CompactionMode::IncludeIdleDays { since }
            })
    }
}

impl MaintenanceContext {
    /// Runs the compaction loop until it is stopped.
    pub(crate) fn run_compaction_loop(&self, requests: &Receiver<MaintenanceRequest>) {
        let mut backoff: Option<Backoff> = None;
        let (mut scrub, mut last_scrub) = (Scrubber::default(), Instant::now());
        let mut pending_edit = None;
        let flushed = || {
            self.replica
                .store()
                .flushed()
                .0
                .map_or(LogIndex(0), |(_, index)| index)
        };
        let mut idle_tracker = IdleTracker {
            checkpoint: (Instant::now(), flushed()),
            idle_index: None,
        };
        while let Some(waiters) = self.wait_for_requests(
            requests,
            backoff
                .as_ref()
                .map_or(POLL_INTERVAL * 12, |backoff| backoff.delay),
        ) {
            let elapsed = std::mem::replace(&mut last_scrub, Instant::now()).elapsed();
            self.replica
                .metrics()
                .scrubbed_bytes
                .inc_by(scrub.step(self.replica.store(), elapsed));
            let mut has_failed = false;
            if !self.replica.raft().is_leader() {
                pending_edit = None;
                notify_waiters(waiters, &Err(self.replica.not_leader_error()));
                backoff = None;
                continue;
            }
            for (table, result_tx) in waiters {
                let upto = flushed();
                // Refresh first: the files of a table that this node does not know yet would be
                // skipped.
                let result = self.wait_for(self.metadata.refresh()).and_then(|()| {
                    self.compact(
                        table,
                        CompactionMode::Full { up_to: upto },
                        &mut pending_edit,
                        || !result_tx.is_closed(),
                    )
                });
                if let Err(error) = &result {
                    backoff = Some(self.record_failure(MaintenanceJob::Compact, error, backoff));
                    has_failed = true;
                }
                let _ = result_tx.send(result);
            }
            // Interrupt background compaction as soon as a request arrives.
            if let Err(error) = self.compact(
                None,
                idle_tracker.compaction_mode(Instant::now(), flushed()),
                &mut pending_edit,
                || requests.is_empty(),
            ) {
                backoff = Some(self.record_failure(MaintenanceJob::Compact, &error, backoff));
            } else if !has_failed {
                backoff = None;
            }
        }
    }

    /// Compacts until there is nothing left to do, or until `should_continue` returns `false` after
    /// a step.
    fn compact(
        &self,
        table: Option<TableId>,
        mode: CompactionMode,
        pending_edit: &mut PendingEdit,
        should_continue: impl Fn() -> bool,
    ) -> Result<()> {
        loop {
            self.replica.ensure_running()?;
            let permit = self.acquire_permit(MaintenanceJob::Compact)?;
            self.replica
                .store()
                .load_last_cache(&self.catalog(), &self.cancelled);
            if self.is_stopping() {
                return Err(Error::ShuttingDown);
            }
            let started = Instant::now();
            let edit = self.reuse_or_build_edit(pending_edit, || {
                self.replica.store().compact(&self.catalog(), table, mode)
            });
            drop(permit);
            let edit = edit.map_err(|error| {
                if self.is_stopping() {
                    Error::ShuttingDown
                } else {
                    error.into()
                }
            })?;
            let Some(edit) = edit else { return Ok(()) };
            let (rows, bytes) = edit_size(&edit);
            if self.propose_edit(edit, pending_edit)? == ApplyOutcome::Ignored {
                tracing::debug!(
                    group = self.replica.name(),
                    "discarding compaction: an input file was removed"
                );
            }
            let metrics = self.replica.metrics();
            metrics
                .compaction_seconds
                .observe(started.elapsed().as_secs_f64());
            metrics.compaction_rows.inc_by(rows);
            metrics.compaction_bytes.inc_by(bytes);
            if !should_continue() {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_data_flushed_an_hour_ago_is_idle() {
        let start = Instant::now();
        let mut idle_tracker = IdleTracker {
            checkpoint: (start, LogIndex(0)),
            idle_index: None,
        };
        let mut after = |minutes| {
            idle_tracker
                .compaction_mode(start + Duration::from_secs(60 * minutes), LogIndex(minutes))
        };
        assert_eq!(after(59), CompactionMode::Incremental);
        assert_eq!(
            [60, 119, 120].map(after),
            [0, 0, 60].map(|since| CompactionMode::IncludeIdleDays {
                since: LogIndex(since)
            })
        );
    }
}
