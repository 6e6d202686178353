//! Reads of the local replica of a shard. A read is never forwarded: the caller runs its query on
//! the node that has the data.

use std::time::Duration;

use model::ShardId;
use storage::ReadView;

use crate::replica::read::LinearizableRead;
use crate::routing::ShardRouter;
use crate::{Error, Result};

impl ShardRouter {
    /// Returns a view of the local replica that contains every write acknowledged before the call
    /// (docs/design/guarantees.md#9).
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotLeader`], with the leader if it is known, when this node does not lead
    /// the shard.
    pub async fn read(&self, shard: ShardId) -> Result<ReadView> {
        self.linearizable_read(shard)
            .await?
            .into_confirmed_view()
            .await
    }

    /// Like [`read`](Self::read), but returns before leadership is confirmed. The caller must
    /// call [`LinearizableRead::confirm`] before it exposes any result.
    pub async fn linearizable_read(&self, shard: ShardId) -> Result<LinearizableRead> {
        match self.replicas.require(shard) {
            Ok(slot) => slot.replica()?.linearizable_read().await,
            Err(_) => Err(Error::NotLeader {
                shard,
                leader: self.leader(shard),
            }),
        }
    }

    /// Returns the current view of the local replica and an upper bound on its staleness.
    ///
    /// On the leader, staleness is the time since a quorum last acknowledged it. It is `None` if
    /// the replica has not yet caught up with any heartbeat.
    pub fn read_stale(&self, shard: ShardId) -> Result<(ReadView, Option<Duration>)> {
        let slot = self.replicas.require(shard)?;
        let replica = slot.replica()?;
        replica.ensure_running()?;
        let view = replica.view();
        if let Some(age) = replica.leader_staleness() {
            return Ok((view, Some(age)));
        }
        let age = self
            .replicas
            .staleness_tracker(shard)
            .and_then(|tracker| tracker.age(view.applied().map(|index| index.0)));
        Ok((view, age))
    }
}
