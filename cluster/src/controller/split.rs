//! Online shard splitting. Both halves remain available for writes and reads.
//!
//! A split passes through these phases:
//!
//! 1. **Requested.** The metadata group allocates the id of the child shard (`state/`).
//! 2. **Split.** Once the replicas match the placement, the shard's leader flushes and proposes the
//!    split. From that entry on, writes routed by the old range are rejected and re-routed, and no
//!    read uses the old range (`storage::hash_range`).
//! 3. **Flushed.** The leader flushes the memtable that the split sealed.
//! 4. **Bootstrapped.** Every replica creates the child shard locally from its own files.
//! 5. **Live.** The child's leader has committed an entry, so a quorum stores the child. The shard
//!    map contains both halves.
//! 6. **Done.** The parent no longer needs the child's rows, and compactions drop them.
//!
//! Each step is idempotent, is derived from the current state, and is taken by any node that can
//! take it. Nothing is rolled back. Between *split* and *live*, which takes a small flush and an
//! election, writes and queries for the shard wait and are retried by the nodes that received them.
//! The child starts with the members that the parent has at *split*. These must not change until
//! the child is *live*, or it might never reach a quorum. A replica that fails to bootstrap the
//! child receives it from the others, like any new replica.
//!
//! Unsafe recovery of the metadata group may lose splits. The parent's leader then proposes them
//! again in their original order, each with the existing id of its child.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use model::{NodeId, ShardId};
use storage::log_entry::{ApplyOutcome, Entry};
use storage::manifest::Manifest;
use storage::{HashRange, Split, SplitChild};

use crate::context::NodeContext;
use crate::data_dir::blocking::run_blocking;
use crate::data_dir::identity::load_or_create_replica_id;
use crate::error::Component;
use crate::metadata::MetadataClient;
use crate::raft::group;
use crate::raft::log_codec::{decode_membership, encode_membership};
use crate::raft::types::{GroupId, GroupMember, Membership, log_id};
use crate::replica::Replica;
use crate::replica_manager::{ReplicaManager, ReplicaSlot};
use crate::state::command::{Command, CommandResult};
use crate::state::shard_map::ShardRange;
use crate::state::{ClusterState, PendingSplit, Placement};
use crate::{Error, Result};

/// Poll intervals in the absence of metadata changes: when idle, during a split, and after a failed
/// step.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const ACTIVE_POLL_INTERVAL: Duration = Duration::from_millis(25);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Number of elections that the parent's leader triggers for the child, and the interval between
/// them.
const MAX_ELECTION_ATTEMPTS: u32 = 20;
const ELECTION_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time to wait for a step before the next poll. A flush continues in the background, and
/// the node's other splits can proceed.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns `true` if the membership of a locally led shard must not change. This is the case while
/// each member has to bootstrap a child that is not in the shard map yet. It also holds while a new
/// leader does not yet know whether its predecessor split the shard.
pub(crate) fn is_membership_frozen(replica: &Replica, state: &ClusterState) -> bool {
    let store = replica.store();
    let mapped_range = state
        .shards
        .as_ref()
        .and_then(|map| map.range_of_shard(replica.shard()));
    let is_live = mapped_range.is_some_and(|range| range.version >= store.range().version);
    group::leader_term(replica.raft()).is_none() || (store.is_splitting() && !is_live)
}

/// Campaigns for leadership of a new child shard on the parent's leader, so that it is elected as
/// soon as the other replicas exist, without waiting for an election timeout. If this fails, a
/// regular election follows.
async fn campaign(replica: Arc<Replica>, timeouts: Arc<crate::rpc::Timeouts>) {
    let raft = replica.raft();
    for _ in 0..MAX_ELECTION_ATTEMPTS {
        if raft.trigger().elect(false).await.is_err() {
            return;
        }
        let elected = raft
            .wait(Some(timeouts.scale(ELECTION_INTERVAL)))
            .metrics(|m| m.current_leader.is_some(), "child shard has a leader")
            .await;
        if elected.is_ok() {
            return;
        }
    }
}

/// Finds the first split of `original`. Returns the shard that received the upper half, and the
/// first hash of that half.
///
/// `current` is the range that the parent has now, and `parts` are the ranges of other shards, in
/// any order. Each split increments the version of both halves. A range one version after
/// `original` therefore has a weight of one half, a range two versions after it one quarter, and so
/// on. The lower half ends where the weights add up to one half.
fn find_first_split(
    original: &ShardRange,
    current: HashRange,
    parts: &[(ShardId, HashRange)],
) -> Option<(ShardId, u64)> {
    const HALF: u64 = 1 << 63;
    let weight = |part: HashRange| {
        HALF.checked_shr(u32::try_from(part.version.0.checked_sub(original.version.0 + 1)?).ok()?)
    };
    let part_after = |last: u64| {
        parts
            .iter()
            .copied()
            .find(|(_, part)| last.checked_add(1) == Some(part.start))
    };
    let mut last = current.last;
    let mut lower_weight = weight(current)?;
    while lower_weight < HALF {
        let (_, part) = part_after(last)?;
        (last, lower_weight) = (part.last, lower_weight + weight(part)?);
    }
    part_after(last)
        .filter(|_| lower_weight == HALF)
        .map(|(shard, part)| (shard, part.start))
}

/// Takes the steps of running splits that this node can take.
pub(crate) struct SplitController {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) replicas: Arc<ReplicaManager>,
}

impl SplitController {
    /// Runs until the task is aborted.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut metadata_changes = self.metadata.subscribe();
        loop {
            let delay = self.advance_splits().await;
            let _ = tokio::time::timeout(delay, metadata_changes.changed()).await;
        }
    }

    /// Takes all split steps that this node can take. Returns the delay until the next poll.
    async fn advance_splits(&self) -> Duration {
        let state = self.metadata.state().clone();
        let running = self.replicas.running();
        let splitting: Vec<&Arc<Replica>> = running
            .iter()
            .filter(|replica| replica.store().is_splitting())
            .collect();
        self.restore_lost_splits(&running, &state).await;

        let map = self.metadata.shard_map();
        let has_stale_range = |r: &Arc<Replica>| {
            map.range_of_shard(r.shard())
                .is_some_and(|range| range.version > r.store().range().version)
        };
        if state.splits.is_empty()
            && splitting.is_empty()
            && !running
                .iter()
                .any(|r| r.raft().is_leader() && has_stale_range(r))
        {
            return IDLE_POLL_INTERVAL;
        }

        let mut failed = false;
        for replica in &splitting {
            if let Some(split) = replica
                .store()
                .pending_split()
                .filter(|split| self.replicas.get(split.child).is_none())
                && let Err(error) = self.bootstrap_child(replica, &split).await
            {
                tracing::warn!(
                    shard = %split.child,
                    %error,
                    "failed to bootstrap child shard; retrying"
                );
                failed = true;
            }
        }

        let steps = running
            .iter()
            .filter(|replica| replica.raft().is_leader())
            .map(|replica| {
                let state = &state;
                async move {
                    let shard = replica.shard();
                    let step =
                        tokio::time::timeout(STEP_TIMEOUT, self.advance_split(replica, state))
                            .await;
                    match &step {
                        Ok(Ok(())) => {}
                        Ok(Err(error)) => {
                            tracing::info!(%shard, %error, "split step failed; retrying")
                        }
                        Err(_) => tracing::warn!(%shard, "split step timed out; retrying"),
                    }
                    !matches!(step, Ok(Ok(())))
                }
            });
        failed |= futures::future::join_all(steps).await.contains(&true);

        if failed {
            RETRY_DELAY
        } else {
            ACTIVE_POLL_INTERVAL
        }
    }

    /// Proposes again the splits that have taken place but are missing from the metadata.
    async fn restore_lost_splits(&self, running: &[Arc<Replica>], state: &ClusterState) {
        let map = self.metadata.shard_map();
        for replica in running
            .iter()
            .filter(|r| r.raft().is_leader() && !state.splits.contains_key(&r.shard()))
        {
            let shard = replica.shard();
            let Some(range) = map
                .range_of_shard(shard)
                .filter(|range| range.version < replica.store().range().version)
            else {
                continue;
            };
            if let Ok(Err(error)) =
                tokio::time::timeout(STEP_TIMEOUT, self.restore_lost_split(replica, range)).await
            {
                tracing::info!(%shard, %error, "failed to restore lost split; retrying");
            }
        }
    }

    async fn restore_lost_split(&self, replica: &Replica, range: &ShardRange) -> Result<()> {
        self.flush_split(replica).await?;
        let Some((child, at)) = self.find_unmapped_child(replica, range) else {
            return Ok(());
        };
        let shard = range.shard;
        let version = range.version;
        let requested_at = self.context.now();
        if let CommandResult::SplitStarted { .. } = self
            .metadata
            .propose(Command::RestoreSplit {
                shard,
                child,
                at,
                version,
                requested_at,
            })
            .await?
        {
            tracing::warn!(%shard, %child, "restoring a split that the metadata had lost");
        }
        Ok(())
    }

    /// Finds the first split of this shard that the shard map does not contain. Returns the child
    /// shard and its first hash. A child either has its own directory or is still in its parent's
    /// manifest.
    pub(crate) fn find_unmapped_child(
        &self,
        replica: &Replica,
        range: &ShardRange,
    ) -> Option<(ShardId, u64)> {
        let disk = &self.context.options.fs;
        let map = self.metadata.shard_map();
        let is_unknown = |shard: &ShardId| map.range_of_shard(*shard).is_none();

        let mut parts: Vec<(ShardId, HashRange)> = replica
            .store()
            .pending_split()
            .map(|split_off| (split_off.child, split_off.range()))
            .into_iter()
            .collect();
        for shard in self.context.known_shards().into_iter().filter(is_unknown) {
            if let Ok(Some(manifest)) =
                Manifest::load(&**disk, &self.context.shard_dir(shard).join("data"))
            {
                parts.push((shard, manifest.range));
                parts.extend(
                    manifest
                        .split
                        .map(|split_off| (split_off.child, split_off.range())),
                );
            }
        }

        parts.retain(|(shard, _)| is_unknown(shard));
        find_first_split(range, replica.store().range(), &parts)
    }

    /// Takes the next split step on the leader of a shard, which may be the parent or the child.
    async fn advance_split(&self, replica: &Arc<Replica>, state: &ClusterState) -> Result<()> {
        let shard = replica.shard();
        let store = replica.store();
        let map = self.metadata.shard_map();

        // Finish the previous split first, since the next one cannot start before that.
        if let Some(split) = store.pending_split()
            && map.range_of_shard(split.child).is_some()
        {
            replica
                .propose(Entry::SplitDone { child: split.child })
                .await?;
        }

        if let Some(range) = map.range_of_shard(shard)
            && range.version > store.range().version
        {
            // The split entry may be in the log but not applied yet.
            replica.read().await?;
            if range.version > store.range().version {
                // Unsafe recovery (`recovery/shard.rs`) chose a replica without the split entry,
                // and was interrupted before it updated the range.
                replica
                    .propose(Entry::Range(HashRange {
                        start: range.start,
                        last: range.last,
                        version: range.version,
                    }))
                    .await?;
                tracing::warn!(%shard, "restored the range of a replica that had lost a split");
            }
        }

        if let Some(pending_split) = state.splits.get(&shard) {
            return self.split_and_flush(replica, pending_split, state).await;
        }
        if map.range_of_shard(shard).is_none() {
            let Some((&parent, _)) = state
                .splits
                .iter()
                .find(|(_, pending_split)| pending_split.child == shard)
            else {
                return Ok(());
            };

            // Once this leader has committed an entry of its own, a quorum has the child's initial
            // state.
            replica.read().await?;
            let at = self.context.now();
            self.metadata
                .propose(Command::CompleteSplit {
                    shard: parent,
                    child: shard,
                    at,
                })
                .await?;
            tracing::info!(shard = %parent, child = %shard, "shard split is live");
        }
        Ok(())
    }

    async fn split_and_flush(
        &self,
        replica: &Arc<Replica>,
        pending_split: &PendingSplit,
        state: &ClusterState,
    ) -> Result<()> {
        let shard = replica.shard();
        let store = replica.store();
        if store.range().version == pending_split.version {
            let target_nodes: BTreeSet<NodeId> = state
                .placements
                .get(&shard)
                .into_iter()
                .flat_map(|p| p.replicas.iter().copied())
                .collect();

            let matches_placement = move |replica: &Replica| {
                replica
                    .committed_voters()
                    .into_iter()
                    .collect::<BTreeSet<_>>()
                    == target_nodes
            };
            if !matches_placement(replica) {
                return Ok(());
            }
            let Ok(split_guard) = replica.split_lock().clone().try_lock_owned() else {
                return Ok(());
            };

            let maintenance = self.replicas.require(shard)?.running()?.maintenance.clone();
            let PendingSplit {
                child,
                start,
                at,
                last,
                version,
            } = *pending_split;
            let split = Split {
                child,
                start,
                at,
                last,
                version,
            };

            let task_replica = replica.clone();
            // Use a separate task. If this step timed out and were cancelled, the next one would
            // flush the rows written since, and the split might never be proposed.
            let outcome = self.context.runtime.spawn(async move {
                let _split_guard = split_guard;
                // Flush now to shorten the flush during which requests are blocked.
                maintenance.flush(None).await?;
                match task_replica.reconfig_lock().try_lock() {
                    Ok(_membership_guard) if matches_placement(&task_replica) => {
                        task_replica.propose(Entry::Split(split)).await.map(Some)
                    }
                    _ => Ok(None),
                }
            });

            let Some(outcome) = outcome.await.unwrap_or(Err(Error::ShuttingDown))? else {
                return Ok(());
            };
            tracing::info!(%shard, %child, at, ?outcome, "split entry applied");
            if outcome != ApplyOutcome::Applied {
                return Ok(());
            }
        }

        self.flush_split(replica).await
    }

    /// Flushes the memtable that a split has sealed.
    async fn flush_split(&self, replica: &Replica) -> Result<()> {
        if replica.store().is_splitting() && replica.store().pending_split().is_none() {
            self.replicas
                .require(replica.shard())?
                .running()?
                .maintenance
                .clone()
                .flush(None)
                .await?;
        }
        Ok(())
    }

    /// Bootstraps the child shard from the local replica of `parent` and opens it.
    async fn bootstrap_child(&self, parent: &Arc<Replica>, split: &SplitChild) -> Result<()> {
        let _open_guard = self.replicas.open_lock.lock().await;
        let is_still_pending = parent
            .store()
            .pending_split()
            .is_some_and(|latest| latest.child == split.child);
        // If the child's directory has disappeared, it is no longer the replica that the group
        // knows. It is opened as a new replica instead.
        if !is_still_pending
            || self.replicas.get(split.child).is_some()
            || self.context.is_dir_missing(split.child)?
        {
            return Ok(());
        }

        let context = self.context.clone();
        let child = split.child;
        let store = parent.store().clone();
        let split_off = split.clone();
        let membership = self.child_membership(split)?;
        let bootstrap = run_blocking(move || {
            let disk = &context.options.fs;
            let dir = context.shard_dir(child);
            let shards = context.options.data_dir.join("shards");
            let replica = context.initial_replica_id(GroupId::Shard(child), context.local_node.id);
            store.create_child_shard(&split_off, &dir.join("data"), replica, membership)?;
            for path in [&dir, &shards] {
                disk.sync_dir(path)
                    .map_err(|e| storage::Error::io("sync", path, e))?;
            }
            // Write the replica id last: a directory that has one is not bootstrapped again.
            load_or_create_replica_id(&**disk, &dir, child, replica).map(|_| ())
        });
        bootstrap.await?;

        let opened = self
            .replicas
            .open_shard(child, Placement::default())
            .await?;
        if parent.raft().is_leader() {
            self.context.runtime.spawn(campaign(
                opened.replica.clone(),
                self.context.timeouts.clone(),
            ));
        }
        tracing::info!(shard = %parent.shard(), %child, "bootstrapped child shard");
        self.replicas.insert(ReplicaSlot {
            shard: child,
            state: Ok(opened),
        });
        Ok(())
    }

    /// Returns the encoded initial membership of the child: the parent's voters, each with a
    /// replica id for the child. The result is the same on every node.
    fn child_membership(&self, split: &SplitChild) -> Result<Vec<u8>> {
        let to_error = |e: std::io::Error| Error::Stopped {
            component: Component::Shard(split.child),
            reason: e.to_string(),
        };
        let parent_membership = decode_membership(split.membership()).map_err(to_error)?;
        let voters = parent_membership
            .membership()
            .get_joint_config()
            .last()
            .cloned()
            .unwrap_or_default();

        let group = GroupId::Shard(split.child);
        let nodes: BTreeMap<u64, GroupMember> = parent_membership
            .membership()
            .nodes()
            .filter(|(id, _)| voters.contains(id))
            .map(|(id, member)| {
                (
                    *id,
                    GroupMember {
                        replica: self.context.initial_replica_id(group, NodeId(*id)),
                        ..member.clone()
                    },
                )
            })
            .collect();

        let membership =
            Membership::new(vec![voters], nodes).map_err(|e| to_error(std::io::Error::other(e)))?;
        Ok(encode_membership(
            Some(&log_id(model::Term(0), split.index())),
            &membership,
        ))
    }
}

#[cfg(test)]
mod tests {
    use model::Epoch;

    use super::*;

    /// Shard 0 started with 0..=99. Shard 1 was split off first, and shard 2 from shard 1. Shard 3
    /// and then shard 4 were split off the lower half.
    #[test]
    fn lost_splits_are_found_in_their_original_order() {
        let original = |shard, start, last, version| ShardRange {
            shard: ShardId(shard),
            start,
            last,
            version: Epoch(version),
        };
        let part = |shard, start, last, version| {
            (
                ShardId(shard),
                HashRange {
                    start,
                    last,
                    version: Epoch(version),
                },
            )
        };

        let current = part(0, 0, 9, 10).1;
        let parts = [
            part(1, 50, 69, 9),
            part(2, 70, 99, 9),
            part(3, 30, 49, 9),
            part(4, 10, 29, 10),
        ];

        assert_eq!(
            find_first_split(&original(0, 0, 99, 7), current, &parts),
            Some((ShardId(1), 50))
        );
        assert_eq!(
            find_first_split(&original(0, 0, 49, 8), current, &parts),
            Some((ShardId(3), 30))
        );
        assert_eq!(
            find_first_split(&original(0, 0, 29, 9), current, &parts),
            Some((ShardId(4), 10))
        );
        assert_eq!(
            find_first_split(&original(1, 50, 99, 8), parts[0].1, &parts),
            Some((ShardId(2), 70))
        );

        // A manifest may predate the split of its shard, as for shard 1 and for shard 3 (the parent
        // of shard 5).
        let older = [
            part(1, 50, 99, 8),
            part(3, 30, 49, 9),
            parts[3],
            parts[1],
            part(5, 40, 49, 10),
        ];
        assert_eq!(
            find_first_split(&original(0, 0, 99, 7), current, &older),
            Some((ShardId(1), 50))
        );

        // One of the parts is only on other nodes.
        for local_parts in [&parts[1..], &parts[..3]] {
            assert_eq!(
                find_first_split(&original(0, 0, 99, 7), current, local_parts),
                None
            );
        }
    }
}
