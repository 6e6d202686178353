//! Membership controller: reconciles the members of each Raft group with the placement in the
//! metadata. New members are added as learners and then promoted to voters, after which the old
//! members are removed.
//!
//! The leader of each group takes one step per poll. A failed step is not rolled back; the next
//! poll determines what remains to be done. The following rules apply:
//!
//! - Leadership is transferred to the preferred leader once that node has the complete log and all
//!   files, unless it is cordoned because it is about to stop.
//! - No member is removed until a quorum of the remaining members has all files.
//! - A leader that cannot do its work steps down in favor of any member that can.
//!
//! The placement itself is chosen in `controller/balancer.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::{NodeId, ShardId};
use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftStateMachine;
use openraft::{ChangeMembers, Raft};
use tokio::time::Instant;

use super::transfer_backoff::TransferBackoff;
use crate::context::NodeContext;
use crate::controller::node_health::NodeHealth;
use crate::controller::split::is_membership_frozen;
use crate::error::Component;
use crate::metadata::{self, MetadataClient};
use crate::raft::group;
use crate::raft::status::{is_caught_up, is_superseded};
use crate::raft::types::{GroupId, GroupMember, Membership, TypeConfig};
use crate::replica::Replica;
use crate::replica_manager::ReplicaManager;
use crate::routing::probe::PeerProbe;
use crate::state::command::Command;
use crate::state::node_info::{NodeInfo, NodeState};
use crate::state::{ClusterState, placement_policy};
use crate::{Error, Result};

/// Interval between reconciliation passes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between warnings about the same shard.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum time that one group's step may delay the other groups. A change that has started
/// continues in the background.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// The replica ids of voters are verified once in this many polls.
const POLLS_PER_REPLICA_ID_CHECK: u64 = 20;

/// State that the membership controller carries between polls.
#[derive(Default)]
struct MembershipState {
    /// Time at which this node became the leader of each shard.
    leader_since: BTreeMap<ShardId, Instant>,
    transfer_backoff: TransferBackoff,
    /// Time of the last warning about each shard's membership.
    last_warned: BTreeMap<ShardId, Instant>,
    /// Number of polls so far.
    polls: u64,
}

/// Changes the members and transfers the leadership of the groups that this node leads.
pub(crate) struct MembershipController {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) replicas: Arc<ReplicaManager>,
    pub(crate) probe: Arc<PeerProbe>,
    pub(crate) node_health: Arc<NodeHealth>,
}

impl MembershipController {
    /// Reconciles the groups that this node leads, until the task is aborted.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut ticker = tokio::time::interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut controller_state = MembershipState::default();

        loop {
            ticker.tick().await;
            if self.metadata.state().is_removed(self.context.node_id()) {
                // The node was removed while it was unreachable. Any group that it still leads
                // consists of other removed nodes.
                self.context.health.stop(metadata::removed_node_message(
                    &self.context.local_node.name,
                ));
            }
            if self.metadata.state().is_replaced(self.context.node_id()) {
                self.context.health.stop(format!(
        "another node took the name {} while this one was unreachable: to use this data \
                     directory again, stop that node first", self.context.local_node.name));
            }

            self.track_lag();
            self.reconcile_shards(&mut controller_state).await;
            self.update_registration().await;
            // The leader saves snapshots when it proposes, but a follower's log grows too.
            self.metadata.maybe_snapshot().await;
        }
    }

    /// Transfers the leadership of all groups to other nodes where possible, in preparation for
    /// shutdown. The node is cordoned for a while, so that leadership does not move back.
    pub(crate) async fn transfer_leadership(&self) {
        if self.context.peers.is_none() {
            return;
        }
        self.node_health.cordon();
        if self.replicas.led_groups().is_empty() {
            return;
        }

        let candidates: BTreeSet<u64> = self
            .probe
            .eligible_leaders()
            .await
            .into_iter()
            .map(|node| node.0)
            .collect();

        let timeouts = &*self.context.timeouts;
        let shards = self.replicas.running().into_iter().map(|replica| {
            let candidates = &candidates;
            async move { group::transfer_leadership(replica.raft(), candidates, timeouts).await }
        });
        let metadata = async {
            if let Some(local) = self.metadata.local_replica() {
                group::transfer_leadership(&local.raft, &candidates, timeouts).await;
            }
        };
        futures::future::join(join_all(shards), metadata).await;
    }

    /// Samples the progress of the voters, so that lag shows as soon as the status is requested.
    fn track_lag(&self) {
        self.metadata.voter_lags();
        for replica in self.replicas.running() {
            replica.voter_lags();
        }
    }

    async fn reconcile_shards(&self, controller_state: &mut MembershipState) {
        let state = self.metadata.state().clone();
        controller_state.polls += 1;
        let storage_nodes = state
            .nodes
            .keys()
            .filter(|node| !placement_policy::is_departing(&state.nodes, node))
            .count();
        self.context
            .watchdog
            .set_dispensable(storage_nodes.min(state.replication as usize) >= 3);

        // Probe all nodes once, concurrently. Otherwise an unresponsive node would delay every
        // shard.
        let should_step_down = self.node_health.should_step_down();
        let eligible = if should_step_down {
            self.probe.eligible_leaders().await
        } else {
            BTreeSet::new()
        };

        for slot in self.replicas.all() {
            let Ok(running) = &slot.state else { continue };
            let shard = slot.shard;
            let replica = &running.replica;
            if !replica.raft().is_leader() {
                controller_state.leader_since.remove(&shard);
                controller_state
                    .transfer_backoff
                    .record_leader(shard, replica.leader());
                continue;
            }

            // A stopped replica serves no requests, and while it is the leader its followers cannot
            // either.
            if replica.stop_reason().is_some() || !replica.is_in_membership() {
                if replica.stop_reason().is_some() {
                    replica.log().election_timer().abstain();
                }
                let timeouts = &self.context.timeouts;
                group::transfer_leadership(replica.raft(), &BTreeSet::new(), timeouts).await;
                continue;
            }

            let check_all = controller_state
                .polls
                .is_multiple_of(POLLS_PER_REPLICA_ID_CHECK)
                || !controller_state.leader_since.contains_key(&shard);
            let leader_since = *controller_state
                .leader_since
                .entry(shard)
                .or_insert_with(Instant::now);
            let Some(placement) = state.placements.get(&shard) else {
                continue;
            };

            let raft = replica.raft();
            let group = GroupId::Shard(shard);
            let step = async {
                // A replica with missing files cannot flush until it has fetched them.
                if should_step_down || replica.store().stats().edits_behind > 0 {
                    let candidates: Vec<NodeId> = placement
                        .replicas
                        .iter()
                        .copied()
                        .filter(|node| !should_step_down || eligible.contains(node))
                        .collect();
                    if self
                        .transfer_to_first_eligible(raft, group, &candidates)
                        .await?
                        .is_some()
                    {
                        return Ok(());
                    }
                }

                let Ok(_membership_guard) = replica.reconfig_lock().try_lock() else {
                    return Ok(());
                };
                if is_membership_frozen(replica, &state)
                    || self
                        .remove_mismatched_replica(replica, &placement.replicas, check_all)
                        .await?
                {
                    return Ok(());
                }

                let preferred_leader = placement.replicas.first().filter(|preferred_leader| {
                    leader_since.elapsed()
                        >= controller_state
                            .transfer_backoff
                            .delay(shard, **preferred_leader)
                });
                if let Some(to) = self
                    .reconcile_group(
                        raft,
                        group,
                        &placement.replicas,
                        preferred_leader.copied(),
                        &state,
                    )
                    .await?
                {
                    controller_state.transfer_backoff.record_transfer(shard, to);
                    controller_state.leader_since.remove(&shard);
                }
                Ok(())
            };

            let timed_out = || Err(Error::NoLeader { shard });
            let step = tokio::time::timeout(self.context.timeouts.for_request(STEP_TIMEOUT), step)
                .await
                .unwrap_or_else(|_| timed_out());
            if let Err(error) = step {
                if controller_state
                    .last_warned
                    .get(&shard)
                    .is_none_or(|last_warned| last_warned.elapsed() >= WARN_INTERVAL)
                {
                    controller_state.last_warned.insert(shard, Instant::now());
                    tracing::warn!(%shard, %error, "membership change failed; retrying");
                } else {
                    tracing::debug!(%shard, %error, "membership change failed");
                }
            }
        }
    }

    /// Removes a member whose replica id differs from the id in the membership. The next poll adds
    /// it again under its actual id. Returns `true` if a member was removed.
    ///
    /// Until then, such a replica receives nothing in a group of three. In a group of two it
    /// follows and votes (see `raft::network`). The id is never updated in place, because the
    /// entries that the member is believed to have acknowledged may have been acknowledged by an
    /// earlier replica on its node.
    async fn remove_mismatched_replica(
        &self,
        replica: &Replica,
        target_nodes: &[NodeId],
        check_all: bool,
    ) -> Result<bool> {
        let raft = replica.raft();
        let group = GroupId::Shard(replica.shard());
        let local_id = self.context.node_id();
        let metrics = raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership().clone();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        if membership.get_joint_config().len() > 1 {
            return Ok(false);
        }

        for &node in target_nodes
            .iter()
            .filter(|node| **node != local_id && (check_all || !voters.contains(&node.0)))
        {
            let Some(member) = membership.get_node(&node.0) else {
                continue;
            };

            // Only the expected replica confirms node heartbeats.
            let confirmed_at = replica
                .log()
                .lease()
                .confirmed_at(metrics.current_term, node.0);
            if confirmed_at.is_some_and(|at| at.elapsed() < POLL_INTERVAL) {
                continue;
            }

            // An unreachable member may still have the expected replica.
            let Some(replica_id) = self.probe_replica_id(group, node).await else {
                continue;
            };
            if replica_id == member.replica {
                continue;
            }

            let remaining_voters: BTreeSet<u64> =
                voters.iter().copied().filter(|id| *id != node.0).collect();
            if !remaining_voters
                .iter()
                .all(|id| *id == local_id.0 || is_caught_up(&metrics, *id))
            {
                continue;
            }

            // The remaining voters must commit this change and all later entries.
            let reachable = join_all(
                remaining_voters
                    .iter()
                    .map(|id| self.probe.is_reachable(NodeId(*id))),
            )
            .await;
            if reachable.contains(&false) {
                continue;
            }

            tracing::warn!(
                %group,
                node = member.name,
                "replica id does not match the membership; re-adding the member"
            );
            let change = if voters.contains(&node.0) {
                ChangeMembers::ReplaceAllVoters(remaining_voters)
            } else {
                ChangeMembers::RemoveNodes(BTreeSet::from([node.0]))
            };

            let to_error = |reason: String| Error::Stopped {
                component: Component::Other(format!("membership change of group {group}")),
                reason,
            };
            self.ensure_quorum(raft, group).await?;
            raft.change_membership(change, false)
                .await
                .map_err(|e| to_error(e.to_string()))?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Takes one step that brings a group's membership closer to `target_nodes` and its leadership
    /// to `preferred_leader`. Returns the new leader if the step was a leadership transfer.
    pub(crate) async fn reconcile_group<SM>(
        &self,
        raft: &Raft<TypeConfig, SM>,
        group: GroupId,
        target_nodes: &[NodeId],
        preferred_leader: Option<NodeId>,
        state: &ClusterState,
    ) -> Result<Option<NodeId>>
    where
        SM: RaftStateMachine<TypeConfig>,
    {
        let local_id = self.context.node_id();
        let to_error = |component: &str, reason: String| Error::Stopped {
            component: Component::Other(format!("{component} of group {group}")),
            reason,
        };

        let metrics = raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership().clone();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let members: BTreeSet<u64> = membership.nodes().map(|(id, _)| *id).collect();
        let target_ids: BTreeSet<u64> = target_nodes.iter().map(|node| node.0).collect();
        let is_joint = membership.get_joint_config().len() > 1;

        // Complete an earlier change that stopped in joint consensus. In that state no voters are
        // reported, so a stalled move would never be reverted.
        if is_joint && !target_ids.is_subset(&voters) {
            let finish_joint_change = ChangeMembers::AddVoterIds(BTreeSet::from([local_id.0]));
            self.ensure_quorum(raft, group).await?;
            return raft
                .change_membership(finish_joint_change, false)
                .await
                .map(|_| None)
                .map_err(|e| to_error("membership change", e.to_string()));
        }

        if let Some(&new_node) = target_nodes.iter().find(|node| !members.contains(&node.0)) {
            let Some(info) = state.nodes.get(&new_node) else {
                return Ok(None);
            };
            // The node must have opened its replica, because the membership stores the replica id.
            let Some(replica) = self
                .probe_joinable_replica(group, info, metrics.current_term)
                .await?
            else {
                return Ok(None);
            };

            let member = GroupMember {
                name: info.name.clone(),
                replica,
                rpc: info.rpc.clone(),
            };
            tracing::info!(%group, node = info.name, "adding learner");
            self.ensure_quorum(raft, group).await?;
            raft.add_learner(new_node.0, member, false)
                .await
                .map_err(|e| to_error("learner addition", e.to_string()))?;
            return Ok(None);
        }

        // The leader remains a voter until it has transferred leadership.
        let next_voters: BTreeSet<u64> = target_ids
            .iter()
            .copied()
            .chain((!target_ids.contains(&local_id.0)).then_some(local_id.0))
            .collect();
        if voters != next_voters || is_joint {
            let complete = self.members_with_all_files(group, &target_ids).await;
            let ready = target_ids.iter().all(|id| {
                voters.contains(id) || (is_caught_up(&metrics, *id) && complete.contains(id))
            });
            // Files that exist only on departing members would be lost with them.
            let can_remove_voters =
                voters.is_subset(&next_voters) || complete.len() > target_ids.len() / 2;
            // A wiped replica counts as a voter only in a group of two. It must be re-added before
            // the group grows, or nothing could be committed.
            let grows_from_two = group != GroupId::Metadata
                && !is_joint
                && voters.len() == 2
                && next_voters.len() > 2;

            if ready
                && can_remove_voters
                && (!grows_from_two || self.voters_have_expected_replicas(group, &membership).await)
            {
                let change = ChangeMembers::ReplaceAllVoters(next_voters.clone());
                self.ensure_quorum(raft, group).await?;
                raft.change_membership(change, false)
                    .await
                    .map_err(|e| to_error("membership change", e.to_string()))?;
                tracing::info!(%group, ?next_voters, "voters changed");
                return Ok(None);
            }
        }

        // Skip this in joint consensus: any change would end it, possibly removing the leader.
        if let Some(obsolete_member) = members
            .iter()
            .find(|id| !is_joint && !next_voters.contains(id) && !voters.contains(id))
        {
            self.ensure_quorum(raft, group).await?;
            raft.change_membership(
                ChangeMembers::RemoveNodes(BTreeSet::from([*obsolete_member])),
                false,
            )
            .await
            .map_err(|e| to_error("member removal", e.to_string()))?;
            return Ok(None);
        }

        // A departing leader transfers to any target node, even if the preferred leader is not
        // eligible.
        self.transfer_to_first_eligible(
            raft,
            group,
            if target_ids.contains(&local_id.0) {
                preferred_leader.as_slice()
            } else {
                target_nodes
            },
        )
        .await
    }

    /// Transfers leadership to the first of `nodes` that can take over immediately, and returns
    /// that node.
    pub(crate) async fn transfer_to_first_eligible<SM>(
        &self,
        raft: &Raft<TypeConfig, SM>,
        group: GroupId,
        nodes: &[NodeId],
    ) -> Result<Option<NodeId>>
    where
        SM: RaftStateMachine<TypeConfig>,
    {
        let metrics = raft.metrics().borrow_watched().clone();
        let is_voter = |node: NodeId| {
            metrics
                .membership_config
                .voter_ids()
                .any(|voter| voter == node.0)
        };

        for &to in nodes.iter().filter(|node| {
            **node != self.context.node_id() && is_voter(**node) && is_caught_up(&metrics, node.0)
        }) {
            if self.probe.is_leader_eligible(to).await
                && self
                    .members_with_all_files(group, &BTreeSet::from([to.0]))
                    .await
                    .contains(&to.0)
            {
                // This node may have transferred leadership already without having learned of its
                // successor.
                if !group::confirm_leadership(raft, &self.context.timeouts).await {
                    break;
                }

                // After a transfer this node is no longer the leader, even if no successor is
                // elected.
                if self.node_health.cannot_vote()
                    && !self
                        .others_have_quorum(metrics.membership_config.membership())
                        .await
                {
                    break;
                }

                tracing::info!(%group, node = %to, "transferring leadership");
                let to_error = |reason: String| Error::Stopped {
                    component: Component::Other(format!("leadership transfer of group {group}")),
                    reason,
                };
                return raft
                    .trigger()
                    .transfer_leader(to.0)
                    .await
                    .map(|()| Some(to))
                    .map_err(|e| to_error(e.to_string()));
            }
        }
        Ok(None)
    }

    /// Fails unless a quorum confirms this leader. Without one, a change of membership would stay in
    /// its log uncommitted.
    async fn ensure_quorum<SM: RaftStateMachine<TypeConfig>>(
        &self,
        raft: &Raft<TypeConfig, SM>,
        group: GroupId,
    ) -> Result<()> {
        if group::confirm_leadership(raft, &self.context.timeouts).await {
            return Ok(());
        }
        Err(Error::Unavailable(format!(
            "no quorum confirms the leader of {}",
            group.name()
        )))
    }

    /// Returns `true` if the other reachable voters form a quorum.
    async fn others_have_quorum(&self, membership: &Membership) -> bool {
        let others = membership
            .voter_ids()
            .filter(|id| *id != self.context.node_id().0);
        let probes =
            others.map(|id| async move { self.probe.is_reachable(NodeId(id)).await.then_some(id) });
        let reachable: BTreeSet<u64> = join_all(probes).await.into_iter().flatten().collect();
        membership
            .get_joint_config()
            .iter()
            .all(|voters| voters.intersection(&reachable).count() > voters.len() / 2)
    }

    /// Returns `true` if every voter is reachable and has the replica recorded in the membership.
    async fn voters_have_expected_replicas(&self, group: GroupId, membership: &Membership) -> bool {
        let voters = membership
            .voter_ids()
            .filter_map(|id| Some((NodeId(id), membership.get_node(&id)?.replica)));
        let probes = voters.map(|(node, replica)| async move {
            self.probe_replica_id(group, node).await == Some(replica)
        });
        join_all(probes).await.into_iter().all(|matches| matches)
    }

    /// Returns the subset of `members` that have all data files of the shard. A complete log does
    /// not imply this, because a member that fails to fetch a file continues without it.
    async fn members_with_all_files(
        &self,
        group: GroupId,
        members: &BTreeSet<u64>,
    ) -> BTreeSet<u64> {
        let GroupId::Shard(shard) = group else {
            return members.clone();
        };
        let latest_files_index = self
            .replicas
            .get(shard)
            .and_then(|slot| slot.replica().ok()?.last_manifest_index());
        let Some(latest_files_index) = latest_files_index else {
            return BTreeSet::new();
        };
        let probes = members.iter().map(|&id| async move {
            let status = self.probe.replica_status(shard, NodeId(id)).await?;
            (status.replica.is_some()
                && status
                    .progress
                    .is_none_or(|progress| progress.complete_index >= Some(latest_files_index)))
            .then_some(id)
        });
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Like [`probe_replica_id`](Self::probe_replica_id), for a group whose leader is in `term`.
    /// Fails if the replica predates an unsafe recovery and must be rebuilt first.
    async fn probe_joinable_replica(
        &self,
        group: GroupId,
        node: &NodeInfo,
        term: u64,
    ) -> Result<Option<model::ReplicaId>> {
        let GroupId::Shard(shard) = group else {
            return Ok(self.probe_replica_id(group, node.id).await);
        };
        let Some(status) = self.probe.replica_status(shard, node.id).await else {
            return Ok(None);
        };
        if status
            .last_log_id
            .is_some_and(|(last_term, _)| is_superseded(last_term.0, term))
        {
            let reason = "its replica predates the recovery of the shard; if it is not rebuilt \
                 automatically, move the shard to another node";
            return Err(Error::peer_failed(&node.name, reason));
        }
        Ok(status.replica)
    }

    /// Returns the id of the replica on `node`, or `None` if it is not open there.
    async fn probe_replica_id(&self, group: GroupId, node: NodeId) -> Option<model::ReplicaId> {
        match group {
            GroupId::Metadata => Some(self.context.initial_replica_id(group, node)),
            GroupId::Shard(shard) => self.probe.replica_status(shard, node).await?.replica,
        }
    }

    /// Registers this node again if its record is missing or has another zone.
    ///
    /// A node without replicas loses its record when it is unreachable for too long. It stays
    /// unregistered if another node has taken its name in the meantime. Metadata recovery may
    /// restore a record with an earlier zone.
    async fn update_registration(&self) {
        let state = self.metadata.state().clone();
        let local_node = self.context.local_node.clone();
        let is_needed = match state.nodes.get(&local_node.id) {
            Some(record) => record.state != NodeState::Gone && record.zone != local_node.zone,
            None => !state
                .nodes
                .values()
                .any(|node| node.name == local_node.name && node.state != NodeState::Gone),
        };
        if !is_needed {
            return;
        }
        if let Err(error) = self.metadata.propose(Command::Register(local_node)).await {
            tracing::debug!(%error, "failed to re-register this node; retrying");
        }
    }
}
