//! A shard's compaction task, which also scrubs files for corruption and moves old ones to the
//! object store (`tiering`).

use std::collections::BTreeSet;
use std::time::Duration;

use model::Catalog;
use model::{LogIndex, TableId};
use storage::Scrubber;
use storage::Shard;
use storage::compaction::CompactionMode;
use storage::log_entry::ApplyOutcome;
use storage::sst::TilingPolicy;
use tokio::sync::mpsc::Receiver;
use tokio::time::Instant;

use super::tiering::TieringBackoff;
use super::views::RefreshSchedule;
use super::{
    Backoff, MaintenanceContext, MaintenanceJob, MaintenanceRequest, POLL_INTERVAL, PendingEdit,
    Waiter, edit_size, notify_waiters,
};
use crate::state::command::Command;
use crate::state::erasures::{Erasure, ErasureCommand};
use crate::{Error, Result};

/// A day partition that has received no file for this long, or up to twice as long, is idle. An
/// active one receives a file every ten minutes.
const IDLE_AFTER: Duration = Duration::from_secs(3600);
/// A day that has received no file for this long, although the shard was flushed, is finished.
const FINISHED_AFTER: Duration = Duration::from_secs(120);
/// A load of the last-value cache that takes this long is followed by a pause.
const SLOW_CACHE_LOAD: Duration = Duration::from_secs(2);
/// That pause, in multiples of the load's duration.
const CACHE_LOAD_PAUSE_FACTOR: u32 = 9;
const MAX_CACHE_LOAD_PAUSE: Duration = Duration::from_secs(600);

/// Tracks the flushed index of a while ago. Wall-clock time is not used, because devices may write
/// to any day at any time.
struct IdleTracker {
    /// The time at which the flushed index was `checkpoint_index`.
    checkpoint_at: Instant,
    checkpoint_index: LogIndex,
    idle_index: Option<LogIndex>,
}

impl IdleTracker {
    /// Returns the mode for background compactions, given the current flushed index.
    fn compaction_mode(&mut self, now: Instant, flushed: LogIndex) -> CompactionMode {
        if now >= self.checkpoint_at + IDLE_AFTER {
            self.idle_index = Some(self.checkpoint_index);
            self.checkpoint_at = now;
            self.checkpoint_index = flushed;
        }
        self.idle_index
            .map_or(CompactionMode::Incremental, |since| {
                CompactionMode::IncludeIdleDays { since }
            })
    }
}

/// Decides when days are compacted before they are idle: once a load has ended, or once later
/// flushes have passed them by, as during a long backfill.
struct FinishedDayTracker {
    /// The time at which the flushed index was `checkpoint_index`.
    checkpoint_at: Instant,
    checkpoint_index: LogIndex,
    /// The first log index after the last load that was compacted.
    load_start: LogIndex,
    /// The mode of the compactions that have yet to complete.
    pending: Option<CompactionMode>,
}

impl FinishedDayTracker {
    fn new(now: Instant, flushed: Option<LogIndex>) -> FinishedDayTracker {
        FinishedDayTracker {
            checkpoint_at: now,
            checkpoint_index: flushed.unwrap_or_default(),
            load_start: flushed.map_or(LogIndex(0), LogIndex::next),
            pending: None,
        }
    }

    /// Records the current flushed index. A day that is being written has a file in every flush, so
    /// it is never finished.
    fn record_flushed(&mut self, now: Instant, flushed: LogIndex) {
        if flushed > self.checkpoint_index && now >= self.checkpoint_at + FINISHED_AFTER {
            self.pending
                .get_or_insert(CompactionMode::IncludeFinishedDays {
                    since: self.checkpoint_index,
                    load_start: None,
                });
            self.checkpoint_at = now;
            self.checkpoint_index = flushed;
        }
    }

    /// Records a load that ended at the flushed index `end`. Files up to `idle_index` do not count
    /// as part of it, or a pause after weeks of writes would rewrite them all.
    fn record_load(&mut self, end: LogIndex, idle_index: Option<LogIndex>) {
        self.pending = Some(CompactionMode::IncludeFinishedDays {
            since: end,
            load_start: idle_index.max(Some(self.load_start)),
        });
    }

    /// Records that the pending mode has nothing left to compact.
    fn complete(&mut self) {
        if let Some(CompactionMode::IncludeFinishedDays {
            since,
            load_start: Some(_),
        }) = self.pending.take()
        {
            self.load_start = since.next();
        }
    }
}

impl MaintenanceContext {
    /// Runs the compaction loop until it is stopped.
    pub(crate) async fn run_compaction_loop(self, mut requests: Receiver<MaintenanceRequest>) {
        let mut backoff: Option<Backoff> = None;
        let mut scrub = Scrubber::default();
        let mut last_scrub = Instant::now();
        let mut pending_edit = None;
        let mut refresh_schedule = RefreshSchedule::default();
        let mut tiering_backoff: Option<TieringBackoff> = None;

        let flushed = || {
            self.replica
                .store()
                .flushed()
                .0
                .map_or(LogIndex(0), |(_, index)| index)
        };
        let mut idle_tracker = IdleTracker {
            checkpoint_at: Instant::now(),
            checkpoint_index: flushed(),
            idle_index: None,
        };
        let mut finished_days =
            FinishedDayTracker::new(Instant::now(), self.replica.store().stats().flushed);

        while let Some(waiters) = self
            .wait_for_requests(
                &mut requests,
                backoff
                    .as_ref()
                    .map_or_else(|| self.idle_interval(), |backoff| backoff.delay),
            )
            .await
        {
            let elapsed = std::mem::replace(&mut last_scrub, Instant::now()).elapsed();
            scrub = self.scrub(scrub, elapsed).await;

            let idle_mode = idle_tracker.compaction_mode(Instant::now(), flushed());
            let mut has_failed = false;
            if !self.replica.raft().is_leader() {
                pending_edit = None;
                finished_days.pending = None;
                notify_waiters(waiters, &Err(self.replica.not_leader_error()));
                backoff = None;
                continue;
            }

            for Waiter { table, result_tx } in waiters {
                let upto = flushed();
                // Refresh first: the files of a table that this node does not know yet would be
                // skipped.
                let mut result = self.wait_for(self.metadata.refresh()).await;
                // Views come first, because they hold back the removal of expired rows.
                if result.is_ok() {
                    result = self
                        .refresh_views(table, &mut pending_edit, || !result_tx.is_closed())
                        .await;
                }
                if result.is_ok() {
                    let mode = CompactionMode::Full { up_to: upto };
                    result = self
                        .compact(table, mode, &mut pending_edit, || !result_tx.is_closed())
                        .await;
                }

                if let Err(error) = &result {
                    backoff = Some(self.record_failure(MaintenanceJob::Compact, error, backoff));
                    has_failed = true;
                }
                if result.is_ok() {
                    let should_continue = || !result_tx.is_closed();
                    tiering_backoff = self.tier_files(tiering_backoff, should_continue).await;
                }
                let _ = result_tx.send(result);
            }

            finished_days.record_flushed(Instant::now(), flushed());
            if let Some(end) = self.load_end.lock().take() {
                finished_days.record_load(end, idle_tracker.idle_index);
            }

            // Interrupt background compaction as soon as a request arrives.
            let should_continue = || requests.is_empty();
            let compacted = async {
                self.compact(None, idle_mode, &mut pending_edit, should_continue)
                    .await?;
                if let Some(mode) = finished_days.pending.filter(|_| should_continue()) {
                    self.compact(None, mode, &mut pending_edit, should_continue)
                        .await?;
                    if should_continue() {
                        finished_days.complete();
                    }
                }
                Ok::<(), Error>(())
            };
            if let Err(error) = compacted.await {
                backoff = Some(self.record_failure(MaintenanceJob::Compact, &error, backoff));
            } else if !has_failed {
                backoff = None;
            }

            self.refresh_views_in_background(&mut refresh_schedule, &mut pending_edit)
                .await;
            if tiering_backoff
                .as_ref()
                .is_none_or(TieringBackoff::has_elapsed)
            {
                tiering_backoff = self.tier_files(tiering_backoff, should_continue).await;
            }
        }
    }

    /// Returns the time between rounds. It is short during an erasure, whose tiered files are
    /// skipped while the object store is unavailable.
    fn idle_interval(&self) -> Duration {
        let erasures = self.metadata.state().erasures.clone();
        let is_erasing = erasures.started().any(|job| job.completed_at.is_none());
        POLL_INTERVAL * if is_erasing { 1 } else { 12 }
    }

    /// Calls [`try_schedule_erasures`](Self::try_schedule_erasures). A failure is ignored, because
    /// other compactions must not depend on the metadata group.
    async fn schedule_erasures(&self) {
        if let Err(error) = self.try_schedule_erasures().await {
            tracing::debug!(group = self.replica.name(), %error, "failed to schedule erasures");
        }
    }

    /// Makes the tombstones of the erasures that have started due. If the shard has reached its
    /// threshold of tombstones, starts the deferred erasures among them in the whole cluster.
    async fn try_schedule_erasures(&self) -> Result<()> {
        let store = self.replica.store();
        let mut tombstones = store.pending_tombstones();
        tombstones.retain(|tombstone| tombstone.is_erasure());
        if tombstones.is_empty() {
            return Ok(());
        }

        // A tombstone can arrive before its request is in the local copy of the metadata.
        let mut erasures = self.metadata.state().erasures.clone();
        let newest = tombstones.last().map(|tombstone| tombstone.id);
        if !erasures
            .all()
            .any(|job| Some(job.request.request_id) == newest)
        {
            self.wait_for(self.metadata.refresh()).await?;
            erasures = self.metadata.state().erasures.clone();
        }
        let waiting = erasures.all().skip(erasures.started().count());
        let waiting: BTreeSet<u128> = waiting.map(|job| job.request.request_id).collect();

        // Compaction applies only flushed tombstones, so a batch waits for the flush of its last one.
        let flushed = store.stats().flushed;
        let last_started = tombstones.iter().rfind(|t| !waiting.contains(&t.id));
        let last_started = last_started.map(|tombstone| tombstone.index);
        let last_due = store.advance_rewrite(last_started.filter(|&index| Some(index) <= flushed));

        let last_due = tombstones.iter().rfind(|t| Some(t.index) <= last_due);
        let is_last_due = |job: &&Erasure| last_due.is_some_and(|t| t.id == job.request.request_id);
        let through = erasures.deferred().find(is_last_due).map(|job| job.id);
        if let Some(through) = through {
            let start = Command::Erasure(ErasureCommand::Start { through });
            self.wait_for(self.metadata.propose(start)).await?;
        }
        Ok(())
    }

    /// Verifies as much file data as is due after `elapsed`, and returns the advanced scrubber.
    async fn scrub(&self, mut scrubber: Scrubber, elapsed: Duration) -> Scrubber {
        let scrubbed_bytes = self.replica.metrics().scrubbed_bytes.clone();
        let scrubbed = self.with_store(move |store| {
            scrubbed_bytes.inc_by(scrubber.step(store, elapsed));
            Ok(scrubber)
        });
        scrubbed.await.unwrap_or_default()
    }

    /// Loads the missing last-value caches, unless a slow load has paused that. `COMPACT` always
    /// loads them.
    async fn load_last_cache(&self, mode: CompactionMode) -> Result<()> {
        let is_paused = Instant::now() < *self.next_cache_load.lock();
        if is_paused && !matches!(mode, CompactionMode::Full { .. }) {
            return Ok(());
        }

        let load = |store: &Shard, catalog: &Catalog| {
            let started = Instant::now();
            store.load_last_cache(catalog, store.closing());
            Ok(started.elapsed())
        };
        let elapsed = self.run_job(MaintenanceJob::Compact, load).await?;
        *self.next_cache_load.lock() = Instant::now() + pause_after_cache_load(elapsed);
        Ok(())
    }

    /// Compacts until there is nothing left to do, or until `should_continue` returns `false` after
    /// a step.
    async fn compact(
        &self,
        table: Option<TableId>,
        mode: CompactionMode,
        pending_edit: &mut PendingEdit,
        should_continue: impl Fn() -> bool,
    ) -> Result<()> {
        loop {
            self.replica.ensure_running()?;
            self.load_last_cache(mode).await?;
            if self.is_stopping() {
                return Err(Error::ShuttingDown);
            }

            self.schedule_erasures().await;
            self.replica.store().enable_last_values();
            self.replica.store().enable_field_masks();
            if !is_tiling_disabled() {
                self.replica.store().set_tiling(TilingPolicy::Auto);
            }

            let started = Instant::now();
            let build = move |store: &Shard, catalog: &Catalog| store.compact(catalog, table, mode);
            let edit = match self
                .reuse_or_build_edit(MaintenanceJob::Compact, pending_edit, build)
                .await
            {
                Err(_) if self.is_stopping() => return Err(Error::ShuttingDown),
                edit => edit?,
            };

            let Some(edit) = edit else { return Ok(()) };
            // The build may have reached the threshold, and its edit may discard the tombstones.
            self.schedule_erasures().await;
            let size = edit_size(&edit);
            if self.propose_edit(edit, pending_edit).await? == ApplyOutcome::Ignored {
                tracing::debug!(
                    group = self.replica.name(),
                    "discarding compaction: an input file was removed"
                );
            }

            let metrics = self.replica.metrics();
            metrics
                .compaction_seconds
                .observe(started.elapsed().as_secs_f64());
            metrics.compaction_rows.inc_by(size.rows);
            metrics.compaction_bytes.inc_by(size.bytes);
            if !should_continue() {
                return Ok(());
            }
        }
    }
}

/// Returns the time that is left to compactions after a load of the last-value cache.
///
/// A flush aborts a load, which then starts again. Without a pause, a load that is slower than the
/// flushes would allow one compaction per flush, and the growing number of files would slow it
/// further.
fn pause_after_cache_load(elapsed: Duration) -> Duration {
    if elapsed < SLOW_CACHE_LOAD {
        Duration::ZERO
    } else {
        (elapsed * CACHE_LOAD_PAUSE_FACTOR).min(MAX_CACHE_LOAD_PAUSE)
    }
}

/// Returns whether tiling is switched off for a measurement, like the optimizations of queries.
fn is_tiling_disabled() -> bool {
    let disabled = std::env::var("ALLUVIUM_DISABLED_OPTIMIZATIONS").unwrap_or_default();
    disabled.split(',').any(|name| name == "tiling")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finished(since: u64, load_start: Option<u64>) -> Option<CompactionMode> {
        Some(CompactionMode::IncludeFinishedDays {
            since: LogIndex(since),
            load_start: load_start.map(LogIndex),
        })
    }

    #[test]
    fn slow_cache_loads_leave_most_of_the_time_to_compactions() {
        let pause = |seconds| pause_after_cache_load(Duration::from_secs(seconds)).as_secs();
        assert_eq!([1, 10, 3_600].map(pause), [0, 90, 600]);
    }

    #[test]
    fn day_is_finished_only_after_a_later_flush() {
        let start = Instant::now();
        let mut tracker = FinishedDayTracker::new(start, Some(LogIndex(10)));
        let mut after = |minutes: u64, flushed| {
            tracker.record_flushed(start + Duration::from_secs(60 * minutes), LogIndex(flushed));
            tracker.pending.take()
        };
        assert_eq!(after(1, 20), None);
        assert_eq!(after(2, 30), finished(10, None));
        assert_eq!(after(11, 30), None);
        assert_eq!(after(12, 40), finished(30, None));
    }

    #[test]
    fn load_starts_after_the_last_compacted_load_and_the_idle_files() {
        let mut tracker = FinishedDayTracker::new(Instant::now(), None);
        tracker.record_load(LogIndex(10), None);
        tracker.record_load(LogIndex(20), None);
        assert_eq!(tracker.pending, finished(20, Some(0)));
        tracker.complete();
        tracker.record_load(LogIndex(30), Some(LogIndex(5)));
        assert_eq!(tracker.pending, finished(30, Some(21)));
        tracker.complete();
        tracker.record_load(LogIndex(90), Some(LogIndex(70)));
        assert_eq!(tracker.pending, finished(90, Some(70)));
    }

    #[test]
    fn only_data_flushed_an_hour_ago_is_idle() {
        let start = Instant::now();
        let mut idle_tracker = IdleTracker {
            checkpoint_at: start,
            checkpoint_index: LogIndex(0),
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
