//! The step of a shard's compaction task that moves old files to the object store.
//!
//! It has its own backoff and never reports a failure to the task, so an outage of the store neither
//! delays the compaction of local files nor stops the replica.

use std::time::Duration;

use storage::file_meta::FileMeta;
use storage::log_entry::ApplyOutcome;
use storage::thread_priority::ThreadPriority;
use tokio::time::Instant;

use super::{MaintenanceContext, RetryDelays};
use crate::Result;
use crate::data_dir::blocking::run_with_priority;

/// Minimum and maximum delay after a failure. Each attempt may upload an entire file.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The state of a series of failed attempts.
pub(super) struct TieringBackoff {
    delays: RetryDelays,
    next_attempt: Instant,
}

impl TieringBackoff {
    /// Returns whether the delay after the last failure has passed.
    pub(super) fn has_elapsed(&self) -> bool {
        Instant::now() >= self.next_attempt
    }
}

impl MaintenanceContext {
    /// Moves files until none is ready, or until `should_continue` returns `false` after one.
    /// Returns the new backoff state, given the `previous` one.
    pub(super) async fn tier_files(
        &self,
        previous: Option<TieringBackoff>,
        should_continue: impl Fn() -> bool,
    ) -> Option<TieringBackoff> {
        let error = self.tier_ready_files(should_continue).await.err()?;

        let mut delays = previous.map_or_else(
            || RetryDelays::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY),
            |previous| previous.delays,
        );
        let delay = delays.next_delay();
        if !self.is_stopping() {
            tracing::warn!(
                group = self.replica.name(),
                %error,
                ?delay,
                "failed to move file to object store; will retry"
            );
        }

        Some(TieringBackoff {
            delays,
            next_attempt: Instant::now() + delay,
        })
    }

    async fn tier_ready_files(&self, should_continue: impl Fn() -> bool) -> Result<()> {
        let next_file = || self.replica.store().next_file_to_tier(&self.catalog());
        let Some(object_store) = self.object_store.as_ref().filter(|_| next_file().is_some())
        else {
            return Ok(());
        };

        self.replica.ensure_running()?;
        self.wait_for(object_store.claim()).await?;
        while let Some(file) = next_file() {
            let has_moved = self.tier_file(file).await?;
            if !has_moved || !should_continue() || object_store.conflict().is_some() {
                break;
            }
        }

        // A copy that was taken meanwhile has the first claim, but does not know all the objects.
        self.wait_for(object_store.claim()).await
    }

    /// Uploads one file and proposes its edit. Returns `false` if the file has left the manifest
    /// meanwhile.
    async fn tier_file(&self, file: FileMeta) -> Result<bool> {
        self.replica.ensure_running()?;

        let store = self.replica.store().clone();
        let path = file.path.clone();
        let bytes = file.bytes;
        let upload = self
            .wait_for(async {
                let _permit = self.limiter.acquire_upload().await;
                let name = format!("tier-{}", self.replica.shard());
                let upload = move || Ok(store.upload_to_tier(&file)?);
                run_with_priority(name, ThreadPriority::Background, upload).await
            })
            .await?;

        // An edit that fails is not proposed again, because a sweep may delete its object.
        let outcome = self.propose_edit(upload.edit().clone(), &mut None).await?;
        drop(upload);
        if outcome != ApplyOutcome::Applied {
            return Ok(false);
        }

        let group = self.replica.name();
        tracing::info!(group, path, bytes, "moved file to object store");
        self.with_store(storage::Shard::checkpoint).await?;
        Ok(true)
    }
}
