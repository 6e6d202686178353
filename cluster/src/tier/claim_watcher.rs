//! The task of a storage node that renews the claim on the store and reports conflicts.
//!
//! A copy of the data is recognized as behind only if a claim was made after it was taken. Besides
//! uploads and deletions, every start and stop of a node therefore makes one, and the metadata
//! leader makes one every minute.

use std::time::Duration;

use tokio::time::Instant;

use super::ObjectSweeper;
use crate::Result;
use crate::maintenance::claimed_store::{CLAIM_POLL_INTERVAL, ClaimedStore, StoreConflict};
use crate::metadata::MetadataClient;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// Watches the claims in the store.
pub(super) struct ClaimWatcher<'a> {
    store: &'a ClaimedStore,
    metadata: &'a MetadataClient,
    sweeper: &'a ObjectSweeper,
    /// The time of the last periodic check that found no conflict.
    checked_at: Option<Instant>,
}

impl<'a> ClaimWatcher<'a> {
    pub(super) fn new(
        store: &'a ClaimedStore,
        metadata: &'a MetadataClient,
        sweeper: &'a ObjectSweeper,
    ) -> ClaimWatcher<'a> {
        ClaimWatcher {
            store,
            metadata,
            sweeper,
            checked_at: None,
        }
    }

    /// Runs until the task is aborted.
    pub(super) async fn run(mut self) {
        loop {
            if let Err(error) = self.poll().await {
                tracing::debug!(%error, "failed to check the claims in the object store");
            }
            tokio::time::sleep(CLAIM_POLL_INTERVAL).await;
        }
    }

    async fn poll(&mut self) -> Result<()> {
        let store = self.store;
        let is_due = self
            .checked_at
            .is_none_or(|at| at.elapsed() >= RENEWAL_INTERVAL);
        let needs_listing = is_due || store.conflict().is_some() || store.may_be_contested();
        if !needs_listing && store.has_latest_claim().await? {
            return Ok(());
        }

        if let Some(conflict) = store.find_conflict().await? {
            return self.handle_conflict(conflict).await;
        }
        store.report(None);

        let has_used_store = self.metadata.state().claims.has_used_store();
        let is_starting = self.checked_at.is_none();
        if has_used_store && (is_starting || (is_due && self.metadata.is_leader())) {
            store.claim().await?;
        } else {
            store.verify().await?;
        }
        if is_due {
            self.checked_at = Some(Instant::now());
        }
        Ok(())
    }

    async fn handle_conflict(&self, conflict: StoreConflict) -> Result<()> {
        let store = self.store;
        let may_be_own = self.metadata.state().claims.may_be_incomplete;
        if !may_be_own {
            store.report(Some(conflict.clone()));
            return store.contest(&conflict).await;
        }

        // Unsafe recovery may have lost the claims of this very history. They are harmless unless
        // that part of it has also left objects that no shard knows.
        if store.conflict().is_none() && !self.sweeper.has_unreferenced_objects(store).await? {
            return store.take_over(&conflict).await;
        }
        store.report(Some(conflict));
        Ok(())
    }
}
