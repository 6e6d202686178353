//! Unsafe recovery of a shard that has permanently lost its quorum. It runs only at an operator's
//! request.
//!
//! No protocol can do this automatically, because a dead node is indistinguishable from a
//! partitioned one. The operator asserts that the unreachable nodes are dead. The surviving replica
//! with the longest log becomes the only voter. If no replica survives, the shard restarts empty.
//! The shard is then re-replicated like any other under-replicated shard.
//!
//! Removed nodes can never return: they are marked dead, and every group rejects their messages
//! (`rpc_server/raft.rs`). Recovery therefore fails while a reachable node that may hold a replica
//! has not reported its status, since it may have just started and still be opening the replica.
//! Likewise, the child of a split does not restart empty while a replica of its parent can still
//! bootstrap it.
//!
//! [`RecoverShard`] goes to the one node whose replica survives or restarts empty. That replica is
//! given a message that appears to come from a leader of a much later term and appends a membership
//! containing only this replica. The replica then elects itself and commits its log. Every step is
//! idempotent. The term identifies any leftover replica from before the recovery: such a replica is
//! never added to the group, and it is rebuilt if the shard is placed on its node again
//! ([`is_superseded`](crate::raft::status::is_superseded)).
//!
//! The metadata group commits all these decisions. If it has lost its own quorum, it must be
//! recovered first, by the same mechanism (`recovery/metadata.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::time::Duration;

use futures::future::join_all;
use model::{Epoch, LogIndex, NodeId, ShardId, Term, Timestamp};
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftStateMachine;
use serde::{Deserialize, Serialize};
use storage::HashRange;
use storage::log_entry::Entry;

use super::pause_detector::{PAUSE_THRESHOLD, abort_on_pause};
use crate::data_dir::blocking::run_blocking;
use crate::error::Component;
use crate::raft::group;
use crate::raft::log_store::RaftLog;
use crate::raft::network::may_vote_after_wipe;
use crate::raft::status::{ReplicaStatus, TERMS_PER_GENERATION};
use crate::raft::types::{
    GroupId, GroupMember, Membership, PLACEHOLDER_NODE_ID, TypeConfig, Vote, log_id,
};
use crate::recovery::UnsafeRecovery;
use crate::replica::Replica;
use crate::rpc::call::{Json, peer_calls};
use crate::state::command::Command;
use crate::state::placement_policy;
use crate::{Error, Result};

peer_calls! {
    /// Makes the node's replica the only voter. The request is the highest known term.
    RecoverShard(ShardId): "shards/N/recover" on Requests, Json<Term> => Json<Option<RecoveredLog>>;
}

/// Time allowed for a node to open the recovered replica and become its leader.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Generous timeout, because a node that does not respond is removed permanently and a slow node
/// must not be mistaken for a dead one. A probe of a closed port fails immediately.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_ATTEMPTS: usize = 3;

/// Result of the unsafe recovery of a shard, including the data loss as far as it is known.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardRecoveryReport {
    /// Id of the recovered shard.
    pub shard: u32,
    /// First routing hash of the shard's range.
    pub hash_start: u64,
    /// Last routing hash of the shard's range, inclusive.
    pub hash_last: u64,
    /// Names of the nodes whose replicas were lost.
    pub lost: Vec<String>,
    /// Name of the node whose replica survives or restarts empty.
    pub node: String,
    /// End of the surviving replica's log. `None` if no replica survived and all rows of the shard
    /// are lost.
    #[serde(rename = "held")]
    pub log_end: Option<RecoveredLog>,
}

/// End of a surviving replica's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveredLog {
    /// Index of the last entry. All later entries are lost.
    pub index: u64,
    /// Arrival time of the last write in the log, in nanoseconds since the Unix epoch. `None` if
    /// all writes have been flushed.
    pub arrived_ns: Option<i64>,
}

impl UnsafeRecovery {
    /// Recovers a shard that has lost its quorum by permanently removing the nodes of its
    /// unreachable replicas. Acknowledged writes may be lost.
    ///
    /// # Errors
    ///
    /// Fails without removing any node if the shard still has a quorum, if a reachable node has not
    /// reported its replica, or if the metadata group has no leader.
    pub async fn recover_shard(&self, shard: ShardId) -> Result<ShardRecoveryReport> {
        // Only the latest metadata lists every node that may hold a replica, and no node opens its
        // replicas before the metadata group has a leader.
        self.metadata
            .refresh()
            .await
            .map_err(add_metadata_recovery_hint)?;
        let state = self.metadata.state().clone();
        let no_such_shard = || Error::ShardNotFound { shard };

        // The child of a running split has no placement yet. It is on the same nodes as its parent.
        let splitting = state.splits.iter().find(|(_, split)| split.child == shard);
        let placement = state
            .placements
            .get(splitting.map_or(&shard, |(parent, _)| parent))
            .ok_or_else(no_such_shard)?;

        let (hash_start, hash_last) = match splitting {
            Some((_, split)) => (split.at, split.last),
            None => self
                .metadata
                .shard_map()
                .range_of_shard(shard)
                .map(|range| (range.start, range.last))
                .ok_or_else(no_such_shard)?,
        };

        let storage_nodes = state.replica_holders();
        let possible_holders = state
            .nodes
            .values()
            .filter(|node| storage_nodes.contains(&node.id) && !node.is_removed)
            .map(|node| node.id);
        let split_from = splitting
            .map(|(parent, split)| (*parent, Epoch(split.version.0 + 1)))
            .or(placement.split_from);
        let probes = possible_holders.map(|node| async move {
            Some((
                node,
                self.probe_shard_on_node(node, shard, split_from).await?,
            ))
        });

        let mut statuses = BTreeMap::new();
        let mut pending_bootstrap = None;
        for (node, (status, parent_shard)) in join_all(probes).await.into_iter().flatten() {
            statuses.insert(node, status);
            pending_bootstrap = pending_bootstrap.or(parent_shard.map(|parent| (node, parent)));
        }

        let placed_shard = splitting.map_or(shard, |(parent, _)| *parent);
        let placed: Vec<NodeId> = placement
            .replicas
            .iter()
            .copied()
            .chain(state.operations.possible_holders(placed_shard))
            .collect();
        let assessment = assess_quorum(&statuses, &placed);
        if assessment.has_quorum {
            return Err(Error::QuorumNotLost {
                group: GroupId::Shard(shard).name(),
                reachable: assessment.surviving_voters.len(),
                total: assessment.voters.len(),
            });
        }

        // A replica that was offline may have a stale membership, so include the current placement.
        let lost: BTreeSet<NodeId> = assessment
            .voters
            .iter()
            .chain(&placed)
            .filter(|node| !statuses.contains_key(node))
            .copied()
            .collect();
        let survivor = longest_log(&statuses, &assessment);

        let name = |id: &NodeId| {
            state
                .nodes
                .get(id)
                .map_or_else(|| id.to_string(), |node| node.name.clone())
        };
        if let (Some((node, parent)), None) = (pending_bootstrap, survivor) {
            return Err(Error::SplitIncomplete {
                shard,
                parent,
                node: name(&node),
            });
        }

        let unresponsive: BTreeSet<NodeId> = state
            .nodes
            .values()
            .filter(|node| !node.is_removed && !statuses.contains_key(&node.id))
            .map(|node| node.id)
            .filter(|node| storage_nodes.contains(node) || lost.contains(node))
            .collect();

        let remove_lost_nodes = async {
            // A response may be late, and a node that is still opening its replica reports nothing.
            // Removal is permanent, so probe again.
            let reachable = join_all(unresponsive.iter().map(|&node| async move {
                self.is_reachable_with_retries(node).await.then_some(node)
            }))
            .await;
            if let Some(node) = reachable.into_iter().flatten().next() {
                let reason = "node is reachable but has not reported its replica of the shard, so no node \
                     was removed; retry, or stop the node if it never does";
                return Err(Error::peer_failed(name(&node), reason));
            }

            let node = match survivor {
                Some(node) => node,
                None => {
                    let stopped = statuses
                        .iter()
                        .find_map(|(node, status)| Some((*node, status.stop_reason.clone()?)));
                    if let Some((node, reason)) = stopped {
                        return Err(Error::OnlyReplicaStopped {
                            shard,
                            node: name(&node),
                            reason,
                        });
                    }
                    self.least_loaded_node(&statuses, &placement.replicas)
                        .ok_or(Error::NoLeader { shard })?
                }
            };

            tracing::warn!(%shard, lost = ?lost.iter().map(name).collect::<Vec<_>>(), node = name(&node), "removing lost replicas");
            for &node in unresponsive.intersection(&lost) {
                self.metadata
                    .propose(Command::RemoveNode { node })
                    .await
                    .map_err(add_metadata_recovery_hint)?;
            }
            Ok(node)
        };
        let node = abort_on_pause(PAUSE_THRESHOLD, remove_lost_nodes).await?;

        if splitting.is_none() && placement.replicas != [node] {
            self.metadata
                .set_placement(
                    shard,
                    placement.replicas.clone(),
                    vec![node],
                    self.context.now(),
                )
                .await
                .map_err(add_metadata_recovery_hint)?;
        }

        // No reachable node may know of an earlier recovery. However, a replica from that time can
        // only have been left behind by a move, and moves are counted.
        let min_term = Term(
            self.metadata
                .state()
                .operations
                .total_started()
                .saturating_mul(TERMS_PER_GENERATION),
        );
        let max_term = statuses
            .values()
            .map(|status| status.term)
            .fold(min_term, Term::max);

        let recorded = self.metadata.propose(Command::RecordLoss).await;
        recorded.map_err(add_metadata_recovery_hint)?;
        let log_end = self.recover_on_node(shard, node, max_term).await?;
        self.router.set_cached_leader(shard, Some(node));

        Ok(ShardRecoveryReport {
            shard: shard.0,
            hash_start,
            hash_last,
            lost: lost.iter().map(name).collect(),
            node: name(&node),
            log_end: log_end.filter(|_| survivor.is_some()),
        })
    }

    /// Returns the status of `shard` on `node`, or `None` if the node does not report it. Also
    /// returns the parent shard if the rows of `shard` are still in the node's replica of the
    /// parent. `split_from` holds the parent and the range version that the split assigns to both
    /// halves.
    async fn probe_shard_on_node(
        &self,
        node: NodeId,
        shard: ShardId,
        split_from: Option<(ShardId, Epoch)>,
    ) -> Option<(ReplicaStatus, Option<ShardId>)> {
        let probe = |shard| {
            with_retries(move || {
                self.probe
                    .replica_status_with_timeout(shard, node, PROBE_TIMEOUT)
            })
        };

        // Probe the parent first: the rows move from parent to child, possibly between the two
        // probes.
        let parent_has_rows = match split_from {
            Some((parent, split)) => {
                let parent_status = probe(parent).await?;
                // A newly created replica has no rows of either half.
                parent_status.last_log_id.is_some()
                    && parent_status.range.is_some_and(|range| {
                        range.version < split || (range.version == split && range.retains_half)
                    })
            }
            None => false,
        };

        let status = probe(shard).await?;
        let can_bootstrap = parent_has_rows
            && status.replica.is_none()
            && status.stop_reason.is_none()
            && !status.is_dir_missing;
        Some((
            status,
            split_from
                .filter(|_| can_bootstrap)
                .map(|(parent, _)| parent),
        ))
    }

    /// Returns `true` if `node` responds to a liveness probe within several attempts.
    pub(crate) async fn is_reachable_with_retries(&self, node: NodeId) -> bool {
        node == self.context.node_id()
            || with_retries(|| self.probe.liveness(node, PROBE_TIMEOUT))
                .await
                .is_some()
    }

    /// Chooses the node on which a shard restarts empty: the responding node with the fewest
    /// replicas. On a retry, the previously chosen node is preferred.
    fn least_loaded_node(
        &self,
        statuses: &BTreeMap<NodeId, ReplicaStatus>,
        placed: &[NodeId],
    ) -> Option<NodeId> {
        let state = self.metadata.state();
        let replica_count = |node: NodeId| {
            state
                .placements
                .values()
                .filter(|p| p.replicas.contains(&node))
                .count()
        };
        let candidates = statuses
            .keys()
            .copied()
            .filter(|node| !placement_policy::is_departing(&state.nodes, node));
        candidates.min_by_key(|node| (placed != [*node], replica_count(*node), *node))
    }

    async fn recover_on_node(
        &self,
        shard: ShardId,
        node: NodeId,
        max_term: Term,
    ) -> Result<Option<RecoveredLog>> {
        let deadline = tokio::time::Instant::now() + RECOVERY_TIMEOUT;
        loop {
            let response = match &self.context.peers {
                Some(peers) if node != self.context.node_id() => {
                    peers.request(node, RecoverShard(shard), &max_term).await
                }
                _ => self.recover_local_replica(shard, max_term).await,
            };

            match response {
                Ok(log_end) => return Ok(log_end),
                Err(error) if tokio::time::Instant::now() > deadline => return Err(error),
                // The node opens the empty replica as soon as it receives the new placement.
                Err(error) => {
                    tracing::debug!(
                        %shard,
                        %node,
                        %error,
                        "replica is not ready for recovery; retrying"
                    )
                }
            }

            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Makes the local replica the only voter of `shard`. No replica of the shard may have a term
    /// later than `max_term`.
    pub(crate) async fn recover_local_replica(
        &self,
        shard: ShardId,
        max_term: Term,
    ) -> Result<Option<RecoveredLog>> {
        let slot = self.replicas.require(shard)?;
        let replica = slot.replica()?;
        let local_node = &self.context.local_node;
        let member = GroupMember {
            name: local_node.name.clone(),
            replica: replica.store().replica(),
            rpc: local_node.rpc.clone(),
        };
        let log_end = replica.force_single_voter(member, max_term).await?;

        // Rewrite the files that no replica has any more now, since the next maintenance poll may
        // be a while away.
        if replica.read().await.is_ok() && replica.store().stats().edits_behind > 0 {
            let maintenance = slot.running()?.maintenance.clone();
            tokio::spawn(async move { maintenance.flush(None).await }); // Failures are logged and retried by the flush itself.
        }

        let map = self.metadata.shard_map();
        let local_range = replica.store().range();
        let range = map.range_of_shard(shard);

        // The split controller restores splits that the metadata has lost, provided that the other
        // half is on this node.
        let metadata_lost_split = range.is_some_and(|range| range.version < local_range.version)
            && !self.metadata.state().splits.contains_key(&shard);
        if metadata_lost_split
            && !replica.store().is_splitting()
            && range
                .and_then(|range| self.splits.find_unmapped_child(replica, range))
                .is_none()
        {
            tracing::error!(
                %shard, first = local_range.start, last = local_range.last,
                "metadata lost a split of this shard and the other half is not on this node; the \
                 shard is unavailable until a node with both halves leads it"
            );
        }

        // A split remains in effect even if this replica has lost it or restarted empty after it.
        if let Some(range) = range.filter(|range| range.version > local_range.version) {
            replica
                .propose(Entry::Range(HashRange {
                    start: range.start,
                    last: range.last,
                    version: range.version,
                }))
                .await?;
        }

        Ok(log_end)
    }
}

/// Calls `probe` up to `PROBE_ATTEMPTS` times and returns the first response.
async fn with_retries<T, F: Future<Output = Option<T>>>(probe: impl Fn() -> F) -> Option<T> {
    for _ in 1..PROBE_ATTEMPTS {
        if let Some(response) = probe().await {
            return Some(response);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    probe().await
}

/// Assessment of the surviving members of a group.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct QuorumAssessment {
    pub(crate) voters: BTreeSet<NodeId>,
    /// The voters that responded and have a replica.
    pub(crate) surviving_voters: BTreeSet<NodeId>,
    /// Whether the survivors can elect a leader. If so, nothing is lost and no recovery is needed.
    pub(crate) has_quorum: bool,
    /// The surviving voter with the longest log.
    pub(crate) survivor: Option<NodeId>,
}

pub(crate) fn assess_quorum(
    statuses: &BTreeMap<NodeId, ReplicaStatus>,
    placed: &[NodeId],
) -> QuorumAssessment {
    // A replica that never joined a group has no log entries.
    let last_log_id = |node: &NodeId| statuses.get(node).and_then(|a| a.last_log_id);

    let most_recent = statuses
        .values()
        .filter(|a| a.last_log_id.is_some() && !a.voter_sets.is_empty())
        .max_by_key(|a| a.last_log_id);
    let sets = most_recent.map_or_else(
        || vec![placed.iter().copied().collect()],
        |a| a.voter_sets.clone(),
    );

    let voters: BTreeSet<NodeId> = sets.iter().flatten().copied().collect();
    let surviving_voters: BTreeSet<NodeId> = voters
        .iter()
        .filter(|node| last_log_id(node).is_some())
        .copied()
        .collect();

    let is_named =
        |node: &NodeId| surviving_voters.contains(node) && statuses[node].is_in_membership;
    let survivor = surviving_voters
        .iter()
        .copied()
        .max_by_key(|node| (last_log_id(node), is_named(node)));

    let has_replica = |node: &NodeId| statuses.get(node).is_some_and(|a| a.replica.is_some());
    let can_vote = |node: &&NodeId| {
        is_named(node) || (has_replica(node) && may_vote_after_wipe(&sets, **node))
    };
    let is_quorum =
        |voters: &BTreeSet<NodeId>| voters.iter().filter(can_vote).count() * 2 > voters.len();
    let has_quorum = surviving_voters.iter().any(is_named) && sets.iter().all(is_quorum);

    QuorumAssessment {
        voters,
        surviving_voters,
        has_quorum,
        survivor,
    }
}

/// Returns the replica with the longest log, which may be a learner. It has every committed entry
/// that any other survivor has.
fn longest_log(
    statuses: &BTreeMap<NodeId, ReplicaStatus>,
    assessment: &QuorumAssessment,
) -> Option<NodeId> {
    let with_log = statuses
        .iter()
        .filter(|(_, status)| status.last_log_id.is_some());
    with_log
        .max_by_key(|(node, status)| (status.last_log_id, assessment.survivor == Some(**node)))
        .map(|(node, _)| *node)
}

/// Makes the local member the only voter of its group, regardless of the previous membership, and
/// waits until it is the leader. `inject_membership` must deliver the given membership as if it
/// came from the leader of the next term, or of `min_term` if that is later.
pub(crate) async fn force_single_voter<SM, F>(
    raft: &Raft<TypeConfig, SM>,
    log: &RaftLog,
    local_member: GroupMember,
    min_term: Term,
    inject_membership: impl FnOnce(Vote, Membership) -> F,
) -> Result<()>
where
    SM: RaftStateMachine<TypeConfig>,
    F: Future<Output = Result<()>>,
{
    let id = *raft.node_id();
    let to_error = |reason: String| Error::Stopped {
        component: Component::Other(log.name().to_owned()),
        reason,
    };

    if !(raft.voter_ids().eq([id]) && log.is_in_membership(&group::membership(raft))) {
        let term = min_term
            .0
            .max(raft.metrics().borrow_watched().current_term + 1);
        let single_voter = Membership::new(
            vec![BTreeSet::from([id])],
            BTreeMap::from([(id, local_member)]),
        )
        .map_err(|e| to_error(e.to_string()))?;
        inject_membership(
            Vote::new_committed(term, PLACEHOLDER_NODE_ID),
            single_voter.clone(),
        )
        .await?;
        // A snapshot delivers the membership without going through the log. It cannot have changed
        // since, because this member is not the leader yet.
        log.record_membership(&single_voter);
    }

    let campaign = raft.trigger().elect(false).await;
    campaign.map_err(|e| to_error(e.to_string()))?;
    let elected = raft
        .wait(Some(RECOVERY_TIMEOUT))
        .metrics(
            |m| m.current_leader == Some(id),
            "single voter becomes leader",
        )
        .await;
    elected.map(drop).map_err(|e| to_error(e.to_string()))
}

impl Replica {
    /// Makes this replica the only voter of its group. Returns the end of its log, if it had one.
    async fn force_single_voter(
        &self,
        member: GroupMember,
        max_term: Term,
    ) -> Result<Option<RecoveredLog>> {
        self.ensure_running()?;
        let raft = self.raft();
        let last = self.log().last();
        let log_end = last.map(|last| RecoveredLog {
            index: last.index,
            arrived_ns: self.log().last_write_arrival().map(|at: Timestamp| at.0),
        });

        let inject_membership = |vote: Vote, single_voter| async move {
            if let Some(last) = last {
                let store = self.store().clone();
                run_blocking(move || Ok(store.reset_after_log_loss(LogIndex(last.index))?)).await?;
            }
            // A new replica, or one that has not received anything, has no preceding entry.
            let id = log_id(
                Term(vote.leader_id.term),
                LogIndex(last.map_or(0, |last| last.index + 1)),
            );
            let result = group::inject_membership(raft, vote, last, id, single_voter).await;
            result.map_err(|reason| Error::Stopped {
                component: Component::Shard(self.shard()),
                reason,
            })
        };

        let generation = max_term.max(self.term()).0 / TERMS_PER_GENERATION + 1;
        force_single_voter(
            raft,
            self.log(),
            member,
            Term(generation * TERMS_PER_GENERATION),
            inject_membership,
        )
        .await?;
        Ok(log_end)
    }
}

/// Adds a hint to a missing-metadata-leader error: shard recovery needs the metadata group, so that
/// must be recovered first.
fn add_metadata_recovery_hint(error: Error) -> Error {
    match error {
        Error::NoMetadataLeader { reason } => Error::NoMetadataLeader {
            reason: format!(
                "{reason}; if the metadata group has also lost its quorum, first run: alluvium \
                 cluster recover --accept-loss metadata"
            ),
        },
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use model::ReplicaId;

    use super::*;

    fn status(last: Option<(u64, u64)>, voters: &[u64]) -> ReplicaStatus {
        ReplicaStatus {
            term: Term(3),
            voter_sets: vec![ids(voters)],
            is_in_membership: true,
            last_log_id: last.map(|(term, index)| (Term(term), LogIndex(index))),
            ..ReplicaStatus::default()
        }
    }

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    #[test]
    fn replica_with_the_longest_log_survives() {
        let placed = [NodeId(1), NodeId(2), NodeId(3)];
        let assess = |statuses: &[(u64, ReplicaStatus)]| {
            assess_quorum(
                &statuses
                    .iter()
                    .map(|(id, a)| (NodeId(*id), a.clone()))
                    .collect(),
                &placed,
            )
        };

        let none = status(None, &[]);
        assert_eq!(
            assess(&[(4, none.clone())]),
            QuorumAssessment {
                voters: ids(&[1, 2, 3]),
                surviving_voters: ids(&[]),
                has_quorum: false,
                survivor: None
            }
        );

        let one = status(Some((2, 9)), &[1, 2, 3]);
        assert_eq!(
            assess(&[(2, one.clone()), (4, none.clone())]).survivor,
            Some(NodeId(2))
        );

        let ahead = status(Some((3, 7)), &[1, 2, 3]);
        assert_eq!(
            assess(&[(2, one.clone()), (3, ahead)]).survivor,
            Some(NodeId(3))
        );

        // The membership in the log takes precedence over the placement in the metadata.
        let elsewhere = assess(&[(5, status(Some((1, 1)), &[5, 6, 7]))]);
        assert_eq!(
            elsewhere,
            QuorumAssessment {
                voters: ids(&[5, 6, 7]),
                surviving_voters: ids(&[5]),
                has_quorum: false,
                survivor: Some(NodeId(5))
            }
        );

        // A node with an empty disk is not a survivor.
        assert_eq!(assess(&[(1, none)]).surviving_voters, ids(&[]));

        // Neither follower can become the leader, because the membership records different replica
        // ids for their nodes.
        let unnamed = ReplicaStatus {
            is_in_membership: false,
            ..one
        };
        let stuck = assess(&[(2, unnamed.clone()), (3, unnamed)]);
        assert_eq!(
            (stuck.surviving_voters, stuck.has_quorum),
            (ids(&[2, 3]), false)
        );
    }

    #[test]
    fn learner_survives_if_its_log_is_longer_than_the_voters() {
        let assess = |voter, learner| {
            let statuses = BTreeMap::from([
                (NodeId(1), status(voter, &[1, 2, 3])),
                (NodeId(4), status(learner, &[1, 2, 3])),
            ]);
            longest_log(&statuses, &assess_quorum(&statuses, &[])).map(|node| node.0)
        };
        let less = Some((2, 9));
        let more = Some((3, 7));
        assert_eq!(
            [
                assess(less, more),
                assess(None, less),
                assess(more, less),
                assess(less, less),
                assess(None, None)
            ],
            [Some(4), Some(4), Some(1), Some(1), None]
        );
    }

    #[test]
    fn joint_consensus_needs_a_quorum_in_both_sets() {
        let joint = ReplicaStatus {
            voter_sets: vec![ids(&[1, 2]), ids(&[1, 2, 3])],
            ..status(Some((2, 9)), &[])
        };
        let assess = |surviving_voters: &[u64]| {
            assess_quorum(
                &surviving_voters
                    .iter()
                    .map(|id| (NodeId(*id), joint.clone()))
                    .collect(),
                &[NodeId(1), NodeId(3)],
            )
        };
        assert!(assess(&[1, 2]).has_quorum);
        let stuck = assess(&[1, 3]);
        assert_eq!(
            (stuck.voters, stuck.surviving_voters, stuck.has_quorum),
            (ids(&[1, 2, 3]), ids(&[1, 3]), false)
        );
    }

    #[test]
    fn group_of_two_keeps_its_quorum_with_one_wiped_replica() {
        let old = status(Some((2, 9)), &[1, 2]);
        let wiped = ReplicaStatus {
            is_in_membership: false,
            replica: Some(ReplicaId(7)),
            ..old.clone()
        };
        let both = assess_quorum(
            &BTreeMap::from([(NodeId(1), old.clone()), (NodeId(2), wiped.clone())]),
            &[],
        );
        assert_eq!((both.has_quorum, both.survivor), (true, Some(NodeId(1))));
        let empty = ReplicaStatus {
            last_log_id: None,
            ..wiped.clone()
        };
        assert!(
            assess_quorum(&BTreeMap::from([(NodeId(1), old), (NodeId(2), empty)]), &[]).has_quorum
        );
        assert!(
            !assess_quorum(
                &BTreeMap::from([(NodeId(1), wiped.clone()), (NodeId(2), wiped)]),
                &[]
            )
            .has_quorum
        );
    }
}
