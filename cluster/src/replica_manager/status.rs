//! The status of the local replicas: availability, leadership and catch-up progress.

use std::sync::Arc;

use model::{LogIndex, ShardId, Term};

use crate::data_dir::blocking::run_blocking;
use crate::raft::group;
use crate::raft::status::{RangeStatus, ReplicaStatus};
use crate::raft::types::{GroupId, voter_sets};
use crate::replica::Replica;
use crate::replica::staleness::StalenessTracker;
use crate::replica_manager::ReplicaManager;
use crate::{Error, Result};

impl ReplicaManager {
    /// Returns all shards, except on a standalone node those whose replica has stopped.
    pub(crate) fn running_shards(&self) -> Vec<ShardId> {
        let is_stopped = |shard: &ShardId| {
            self.context.peers.is_none()
                && self.get(*shard).is_some_and(|slot| match &slot.state {
                    Ok(running) => running.replica.stop_reason().is_some(),
                    Err(_) => true,
                })
        };
        self.metadata
            .shards()
            .into_iter()
            .filter(|shard| !is_stopped(shard))
            .collect()
    }

    /// Returns the names of the groups that this node leads.
    pub(crate) fn led_groups(&self) -> Vec<String> {
        let shards = self
            .running()
            .into_iter()
            .filter(|replica| replica.raft().is_leader());
        let metadata = self.metadata.is_leader().then(|| GroupId::Metadata.name());
        shards
            .map(|replica| replica.name().to_owned())
            .chain(metadata)
            .collect()
    }

    /// Returns the status of this node's replica of a shard.
    ///
    /// Fails if the replica exists but is not open yet. Reporting no replica would allow recovery
    /// to re-create the shard without it.
    pub(crate) async fn local_replica_status(&self, shard: ShardId) -> Result<ReplicaStatus> {
        if let Some(replica) = self.running_replica(shard) {
            return Ok(ReplicaStatus {
                leader: replica.leader(),
                term: replica.term(),
                replica: Some(replica.store().replica()),
                voters: replica.committed_voters(),
                voter_sets: voter_sets(&group::membership(replica.raft())),
                members: replica.members(),
                is_in_membership: replica.is_in_membership(),
                last_log_id: replica
                    .log()
                    .last()
                    .map(|last| (Term(last.leader_id.term), LogIndex(last.index))),
                progress: Some(replica.catch_up_progress()),
                stop_reason: None,
                // Read in this order, so that a split applied between the two calls shows in the
                // second.
                range: Some(RangeStatus {
                    version: replica.store().range().version,
                    retains_half: replica.store().is_splitting(),
                }),
                is_dir_missing: false,
            });
        }

        let stop_reason = self.get(shard).and_then(|slot| slot.stop_reason());
        let context = self.context.clone();
        if stop_reason.is_none() && run_blocking(move || Ok(context.has_replica_of(shard))).await? {
            return Err(Error::Unavailable(format!(
                "the replica of shard {shard} is not open yet"
            )));
        }

        Ok(ReplicaStatus {
            stop_reason,
            is_dir_missing: self.context.known_replicas.get(shard).is_some(),
            ..ReplicaStatus::default()
        })
    }

    /// Returns the staleness tracker of the local replica of a shard.
    pub(crate) fn staleness_tracker(&self, shard: ShardId) -> Option<Arc<StalenessTracker>> {
        self.groups
            .as_ref()?
            .get(GroupId::Shard(shard))
            .map(|member| member.staleness)
    }

    /// Returns the shards that are not assigned to this node, but whose files are still here.
    pub(crate) fn spare_shards(&self) -> Vec<ShardId> {
        let mut shards: Vec<ShardId> = self.closing.lock().iter().copied().collect();
        shards.extend(self.all().iter().map(|slot| slot.shard));
        shards.retain(|shard| {
            !self
                .metadata
                .replicas(*shard)
                .contains(&self.context.node_id())
        });
        shards
    }

    /// Returns whether `replica` is the leader, or has at some time since it was opened caught up with
    /// the leader.
    pub(crate) fn has_caught_up(&self, replica: &Replica) -> bool {
        let applied = replica.store().stats().applied.map(|index| index.0);
        replica.leader_staleness().is_some()
            || self
                .staleness_tracker(replica.shard())
                .is_some_and(|tracker| tracker.has_caught_up(applied))
    }
}
