//! Proposes entries to every shard, including those that a concurrent split creates.

use std::collections::BTreeSet;

use futures::future::{join_all, try_join_all};
use storage::Entry;

use super::ShardRouter;
use super::delete::SPLIT_TIMEOUT;
use crate::{Error, Result};

/// Number of entries proposed to a shard concurrently, so that they share a sync.
const PROPOSAL_BATCH_SIZE: usize = 32;

impl ShardRouter {
    /// Returns once every shard has applied `entries`, in any order. Applying one twice must have no
    /// further effect.
    ///
    /// # Errors
    ///
    /// Fails if a shard is unavailable or a split takes too long. The other shards have the entries
    /// nevertheless.
    pub(crate) async fn broadcast(&self, entries: &[Entry]) -> Result<()> {
        if entries.is_empty() {
            return Ok(());
        }

        let mut reached = BTreeSet::new();
        loop {
            let mut shards = self.metadata.shards();
            shards.retain(|shard| reached.insert(*shard));
            let proposals = shards.into_iter().map(|shard| async move {
                // Wait for a leaderless shard only once, and without delaying other shards.
                for batch in entries.chunks(PROPOSAL_BATCH_SIZE) {
                    try_join_all(batch.iter().map(|entry| self.propose(shard, entry.clone())))
                        .await?;
                }
                Ok(())
            });
            join_all(proposals)
                .await
                .into_iter()
                .collect::<Result<()>>()?;

            // A split that starts from now on passes the entries on to its child. An earlier one may
            // not have.
            self.metadata.refresh().await?;
            let state = self.metadata.state().clone();
            let parents: Vec<_> = state
                .shards
                .iter()
                .flat_map(|map| &map.ranges)
                .filter(|range| state.splits.contains_key(&range.shard))
                .cloned()
                .collect();
            if let Some(parent) = parents.first()
                && !self
                    .metadata
                    .wait_for_range_change(&parents, SPLIT_TIMEOUT)
                    .await
            {
                let shard = parent.shard;
                return Err(Error::RangeChanged { shard });
            }

            if self
                .metadata
                .shards()
                .iter()
                .all(|shard| reached.contains(shard))
            {
                return Ok(());
            }
        }
    }
}
