//! Balancer, run by the metadata leader. It marks nodes as dead, chooses the voters of the metadata
//! group and starts replica moves, a few per node at a time. The policy is in
//! `state/placement_policy.rs`. Each group's leader executes the moves
//! (`controller/membership.rs`). When nodes join, splits come first (`controller/growth.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::{NodeId, ShardId};
use tokio::time::Instant;

use super::auto_split::AutoSplitController;
use super::growth::Growth;
use super::membership::{MembershipController, STEP_TIMEOUT};
use super::move_progress::{MoveAttempt, MoveProgress};
use super::poll_schedule::{PROBE_BATCH_SIZE, PollSchedule, SETTLED_BATCH_SIZE};
use crate::config::DEFAULT_DEAD_NODE_TIMEOUT;
use crate::context::NodeContext;
use crate::controller::node_health::NodeHealth;
use crate::metadata::MetadataClient;
use crate::raft::status::ReplicaProgress;
use crate::raft::types::GroupId;
use crate::routing::ShardRouter;
use crate::routing::probe::{PROBE_TIMEOUT, PeerProbe};
use crate::rpc::alive::Liveness;
use crate::state::command::{Command, CommandResult};
use crate::state::move_slots::MoveSlots;
use crate::state::node_info::NodeState;
use crate::state::operations::OperationKind;
use crate::state::{ClusterState, placement_policy};
use crate::{Error, Result};

/// Interval between balancer passes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of moves that start in one pass, which limits the time that it spends planning.
const MAX_STARTS_PER_PASS: usize = 16;
/// Lower limit of the stall timeout, which otherwise equals the dead-node timeout. A move that
/// makes no progress for that long is reverted.
const MIN_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A node that was reachable within this period is expected to return.
const UNREACHABLE_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// At most this much of the time between two probe rounds counts as a node's downtime, because this
/// process may have been paused.
const MAX_DOWNTIME_PER_ROUND: Duration = Duration::from_secs(10);
/// Time for which a node is avoided as a destination after a move to it has stalled.
const AVOID_PERIOD: Duration = Duration::from_secs(3_600);

/// State that the balancer carries between polls.
#[derive(Default)]
struct BalancerState {
    /// Time of the last probe round.
    last_probe_round: Option<Instant>,
    /// Time at which each node was last reachable, or first probed if it never was. Shifted forward
    /// by periods in which no probes were sent.
    last_reachable: BTreeMap<NodeId, Instant>,
    /// Nodes that did not respond to their last probe.
    unreachable: BTreeSet<NodeId>,
    /// Nodes that reported being cordoned at their last probe: the disk is nearly full or stalled,
    /// or the node is about to stop.
    cordoned: BTreeSet<NodeId>,
    /// The shards whose files each node had at its last probe, without being assigned them.
    spare_shards: BTreeMap<NodeId, Vec<ShardId>>,
    /// Moves in progress.
    moves: BTreeMap<ShardId, MoveProgress>,
    /// Time at which a move last stalled on each node.
    last_stalled: BTreeMap<NodeId, Instant>,
    /// Selects the nodes and shards for each poll.
    schedule: PollSchedule,
    growth: Growth,
}

impl BalancerState {
    /// Records a probe round at time `at`.
    fn record_probe_round(&mut self, at: Instant) {
        let unobserved = self
            .last_probe_round
            .replace(at)
            .map_or(Duration::ZERO, |before| {
                (at - before).saturating_sub(MAX_DOWNTIME_PER_ROUND)
            });
        self.last_reachable
            .values_mut()
            .for_each(|last_reachable| *last_reachable += unobserved);
    }

    /// Returns the subset of `nodes` that should not receive replicas, best candidate first:
    /// ordered by the time of the last stall, with cordoned nodes last.
    fn avoided_nodes(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let stalled_at = |node: &NodeId| {
            self.last_stalled
                .get(node)
                .filter(|at| at.elapsed() < AVOID_PERIOD)
        };
        let mut avoided: Vec<NodeId> = nodes
            .iter()
            .copied()
            .filter(|node| self.cordoned.contains(node) || stalled_at(node).is_some())
            .collect();
        avoided.sort_by_key(|node| (self.cordoned.contains(node), stalled_at(node)));
        avoided
    }
}

/// Node liveness after one probe round. Nodes that were not probed in this round keep their
/// previous status.
struct NodeLiveness {
    at: Instant,
    /// All nodes except those that failed their last probe. Includes nodes that were never probed.
    reachable: BTreeSet<NodeId>,
    /// The storage nodes that responded and can accept replicas.
    candidates: Vec<NodeId>,
}

/// Summary of the moves in progress. It limits concurrency: a new move starts only when earlier
/// ones on its nodes have reached their target membership.
struct ActiveMoves {
    /// Shards whose placement can be changed now.
    movable: BTreeSet<ShardId>,
    slots: MoveSlots,
}

/// Status of a shard as reported by its leader.
struct LeaderReport {
    shard: ShardId,
    leader: NodeId,
    voters: Vec<NodeId>,
    /// Progress of the leader's own replica.
    progress: ReplicaProgress,
}

/// Decides where replicas are placed, while this node leads the metadata group.
pub(crate) struct Balancer {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) router: Arc<ShardRouter>,
    pub(crate) probe: Arc<PeerProbe>,
    pub(crate) node_health: Arc<NodeHealth>,
    pub(crate) membership: Arc<MembershipController>,
    pub(crate) splits: AutoSplitController,
}

impl Balancer {
    /// Runs until the task is aborted.
    pub(crate) async fn run(self) {
        let mut ticker = tokio::time::interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut balancer_state = BalancerState::default();
        loop {
            ticker.tick().await;
            if !self.metadata.is_leader() {
                // Observations from an earlier term as leader may be stale.
                balancer_state.last_reachable.clear();
                balancer_state.unreachable.clear();
                balancer_state.moves.clear();
                balancer_state.growth = Growth::default();
            } else if let Err(error) = self.run_balancer_pass(&mut balancer_state).await {
                tracing::debug!(%error, "balancer pass failed; retrying");
            }
        }
    }

    fn dead_node_timeout(&self) -> Duration {
        self.context
            .options
            .peers
            .as_ref()
            .map_or(DEFAULT_DEAD_NODE_TIMEOUT, |peer_options| {
                peer_options.dead_node_timeout
            })
    }

    /// Returns the nodes among `new_nodes` that block a shard's move, or `None` if the move has not
    /// stalled.
    async fn find_stalled_nodes(
        &self,
        balancer_state: &mut BalancerState,
        liveness: &NodeLiveness,
        report: &LeaderReport,
        new_nodes: &[NodeId],
    ) -> Option<Vec<NodeId>> {
        let reachable_nodes = new_nodes
            .iter()
            .filter(|node| liveness.reachable.contains(node));
        let responses = join_all(reachable_nodes.map(|&node| async move {
            Some((
                node,
                self.probe
                    .replica_status(report.shard, node)
                    .await?
                    .progress?,
            ))
        }))
        .await;

        let incarnation_sum = new_nodes
            .iter()
            .filter_map(|node| self.metadata.node(*node))
            .map(|node| node.incarnation)
            .sum();
        let attempt = MoveAttempt {
            voters: report.voters.clone(),
            new_nodes: new_nodes.to_vec(),
            incarnation_sum,
        };

        let now = Instant::now();
        let before = balancer_state
            .moves
            .remove(&report.shard)
            .filter(|before| before.tracks(&attempt));
        let tracker = balancer_state
            .moves
            .entry(report.shard)
            .or_insert(before.unwrap_or_else(|| MoveProgress::new(attempt, now)));

        for (node, progress) in responses.into_iter().flatten() {
            tracker.record(node, progress, report.progress, now);
        }
        tracker.stalled_nodes(self.dead_node_timeout().max(MIN_STALL_TIMEOUT), now)
    }

    /// Runs one balancer pass on the metadata leader.
    async fn run_balancer_pass(&self, balancer_state: &mut BalancerState) -> Result<()> {
        let state = self.metadata.state().clone();
        if let Some(member) = self
            .metadata
            .local_replica()
            .filter(|_| self.node_health.should_step_down())
        {
            let staying_voters: Vec<NodeId> = member
                .raft
                .voter_ids()
                .map(NodeId)
                .filter(|node| !placement_policy::is_departing(&state.nodes, node))
                .collect();
            if self
                .membership
                .transfer_to_first_eligible(&member.raft, GroupId::Metadata, &staying_voters)
                .await?
                .is_some()
            {
                return Ok(());
            }
        }

        let Some(liveness) = self.probe_nodes(&state, balancer_state).await? else {
            return Ok(());
        };

        if let Some(member) = self.metadata.local_replica() {
            let voters: BTreeSet<NodeId> = member.raft.voter_ids().map(NodeId).collect();
            let mut candidates = liveness.candidates.clone();
            candidates.sort_by_key(|node| balancer_state.cordoned.contains(node));
            let target_voters =
                placement_policy::metadata_voters(&state.nodes, &voters, &candidates);
            let step = tokio::time::timeout(
                STEP_TIMEOUT,
                self.membership.reconcile_group(
                    &member.raft,
                    GroupId::Metadata,
                    &target_voters,
                    None,
                    &state,
                ),
            );
            step.await.unwrap_or_else(|_| {
                Err(Error::NoMetadataLeader {
                    reason: "membership change timed out".to_owned(),
                })
            })?;
        }

        let Some(mut active_moves) = self.check_moves(&state, balancer_state, &liveness).await?
        else {
            return Ok(());
        };

        let held = balancer_state
            .growth
            .advance(&self.splits, &state, &liveness.candidates)
            .await?;
        let needs_repair = |replicas: &[NodeId]| {
            replicas.len() < state.replication as usize
                || placement_policy::is_repair(replicas, replicas, &state.nodes)
        };
        active_moves.movable.retain(|shard| {
            !held.contains(shard) || needs_repair(&state.placements[shard].replicas)
        });

        self.start_moves(&state, balancer_state, &liveness, active_moves)
            .await
    }

    /// Returns the liveness of `node`, or `None` if it is unreachable.
    async fn probe_node(&self, node: NodeId) -> Option<Liveness> {
        if node == self.context.node_id() {
            Some(Liveness {
                is_cordoned: self.node_health.is_cordoned(),
                max_cluster_version: self.context.local_node.max_cluster_version,
                spare_shards: self.probe.replicas.spare_shards(),
            })
        } else {
            self.probe.liveness(node, PROBE_TIMEOUT).await
        }
    }

    /// Probes the liveness of nodes. Returns `None` if the state of a node was changed, in which
    /// case the next pass continues with the new metadata.
    async fn probe_nodes(
        &self,
        state: &ClusterState,
        balancer_state: &mut BalancerState,
    ) -> Result<Option<NodeLiveness>> {
        let nodes = balancer_state.schedule.next_nodes(state);
        let responses = join_all(
            nodes
                .into_iter()
                .map(|node| async move { (node, self.probe_node(node).await) }),
        )
        .await;

        let record_spares = |(node, liveness): (NodeId, Option<Liveness>)| {
            let (cordoned, spare_shards) =
                liveness.map(|l| (l.is_cordoned, l.spare_shards)).unzip();
            balancer_state
                .spare_shards
                .insert(node, spare_shards.unwrap_or_default());
            (node, cordoned)
        };
        let responses: Vec<_> = responses.into_iter().map(record_spares).collect();

        let at = Instant::now();
        balancer_state.record_probe_round(at);
        for &(node, cordoned) in &responses {
            match cordoned {
                Some(true) => balancer_state.cordoned.insert(node),
                _ => balancer_state.cordoned.remove(&node),
            };
            if cordoned.is_some() {
                balancer_state.unreachable.remove(&node);
                balancer_state.last_reachable.insert(node, at);
            } else {
                balancer_state.unreachable.insert(node);
                balancer_state.last_reachable.entry(node).or_insert(at);
            }
        }

        let mut state_changed = false;
        // Update all probed nodes now. In a large cluster, their next probe is a long time away.
        for (node, cordoned) in responses {
            let info = &state.nodes[&node];
            let is_reachable = cordoned.is_some();
            let state = if is_reachable
                && info.state == NodeState::Gone
                && !info.is_removed
                && !state.is_replaced(node)
            {
                tracing::info!(node = info.name, "dead node is reachable again");
                NodeState::Active
            } else if !is_reachable
                && info.state != NodeState::Gone
                && at - balancer_state.last_reachable[&node] >= self.dead_node_timeout()
            {
                tracing::warn!(
                    node = info.name,
                    roles = %info.roles,
                    "node unreachable for too long; marking it dead"
                );
                NodeState::Gone
            } else {
                continue;
            };

            self.metadata
                .propose(Command::SetNodeState {
                    node,
                    state,
                    expected_draining: None,
                })
                .await?;
            state_changed = true;
        }
        if state_changed {
            return Ok(None);
        }

        let reachable: BTreeSet<NodeId> = state
            .nodes
            .keys()
            .copied()
            .filter(|node| !balancer_state.unreachable.contains(node))
            .collect();
        let candidates = state
            .nodes
            .values()
            .filter(|info| info.roles.storage && info.state == NodeState::Active)
            .map(|info| info.id)
            .filter(|node| {
                reachable.contains(node) && balancer_state.last_reachable.contains_key(node)
            })
            .collect();

        Ok(Some(NodeLiveness {
            at,
            reachable,
            candidates,
        }))
    }

    /// Collects the status of `shards` from their leaders. Leaders on unreachable nodes are
    /// skipped, so they cause no delay.
    async fn collect_leader_reports(
        &self,
        shards: &[ShardId],
        liveness: &NodeLiveness,
    ) -> Vec<LeaderReport> {
        let mut reports = Vec::with_capacity(shards.len());
        for chunk in shards.chunks(PROBE_BATCH_SIZE) {
            reports.extend(
                join_all(
                    chunk
                        .iter()
                        .map(|shard| self.fetch_leader_report(*shard, liveness)),
                )
                .await
                .into_iter()
                .flatten(),
            );
        }
        reports
    }

    async fn fetch_leader_report(
        &self,
        shard: ShardId,
        liveness: &NodeLiveness,
    ) -> Option<LeaderReport> {
        let leader = self.router.find_leader(shard).await?;
        let status = if liveness.reachable.contains(&leader) {
            self.probe.replica_status(shard, leader).await
        } else {
            None
        };
        let Some(status) = status.filter(|status| status.leader == Some(leader)) else {
            // The cached leader is stale, and no write through this node has invalidated it.
            self.router.set_cached_leader(shard, None);
            return None;
        };
        Some(LeaderReport {
            shard,
            leader,
            voters: status.voters,
            progress: status.progress.unwrap_or_default(),
        })
    }

    /// Checks the progress of running moves. Returns `None` if a stalled move was reverted.
    async fn check_moves(
        &self,
        state: &ClusterState,
        balancer_state: &mut BalancerState,
        liveness: &NodeLiveness,
    ) -> Result<Option<ActiveMoves>> {
        let mut active_moves = ActiveMoves {
            movable: state.placements.keys().copied().collect(),
            slots: MoveSlots::new(self.context.options.moves.max_per_node),
        };

        // A shard moves only after a probe. Those are wasted if no shard would move anyway.
        let batch_size = match Self::plan_move(state, balancer_state, liveness, &active_moves) {
            Some(_) => PROBE_BATCH_SIZE,
            None => SETTLED_BATCH_SIZE,
        };
        active_moves.movable.clear();
        let moving = balancer_state.moves.keys().copied();
        let shards = balancer_state
            .schedule
            .next_shards(state, moving, batch_size);

        for report in self.collect_leader_reports(&shards, liveness).await {
            let shard = report.shard;
            let voters = &report.voters;
            let placement = &state.placements[&shard];
            active_moves.slots.set_leader(shard, report.leader);

            // A shard without a reachable quorum cannot move and must not block other shards.
            if !voters.is_empty()
                && voters
                    .iter()
                    .filter(|node| liveness.reachable.contains(node))
                    .count()
                    <= voters.len() / 2
            {
                continue;
            }

            if voters.iter().collect::<BTreeSet<_>>() == placement.replicas.iter().collect() {
                balancer_state.moves.remove(&shard);
                active_moves.movable.insert(shard);
                if state
                    .operations
                    .running(OperationKind::Move, shard)
                    .is_some()
                {
                    let replicas = placement.replicas.clone();
                    let at = self.context.now();
                    self.metadata
                        .propose(Command::CompleteMove {
                            shard,
                            replicas,
                            at,
                        })
                        .await?;
                }
                continue;
            }

            let new_nodes: Vec<NodeId> = placement
                .replicas
                .iter()
                .copied()
                .filter(|node| !voters.contains(node))
                .collect();
            let is_departing = |node: &NodeId| placement_policy::is_departing(&state.nodes, node);
            let is_repair = placement_policy::is_repair(voters, &placement.replicas, &state.nodes);
            if !new_nodes.iter().any(is_departing) {
                active_moves
                    .slots
                    .occupy(shard, voters, &placement.replicas, is_repair);
            }

            if placement.replicas.iter().any(is_departing) {
                // One of the target nodes has to be replaced as well.
                active_moves.movable.insert(shard);
                continue;
            }

            let Some(stalled_nodes) = self
                .find_stalled_nodes(balancer_state, liveness, &report, &new_nodes)
                .await
            else {
                continue;
            };

            // Probe the leader again, since the move may have just completed.
            if !voters.is_empty()
                && !stalled_nodes.is_empty()
                && self
                    .fetch_leader_report(shard, liveness)
                    .await
                    .is_some_and(|latest| latest.voters == *voters)
            {
                tracing::warn!(
                    %shard,
                    ?stalled_nodes,
                    "replica move stalled; reverting placement and avoiding the stalled nodes"
                );

                balancer_state.moves.remove(&shard);
                balancer_state
                    .last_stalled
                    .extend(stalled_nodes.into_iter().map(|node| (node, liveness.at)));
                let mut replicas = voters.clone();
                replicas.sort_by_key(|node| *node != report.leader);
                self.metadata
                    .set_placement(
                        shard,
                        placement.replicas.clone(),
                        replicas,
                        self.context.now(),
                    )
                    .await?;
                return Ok(None);
            }
        }

        Ok(Some(active_moves))
    }

    /// Starts the moves that improve the placement, as far as their nodes have free slots.
    async fn start_moves(
        &self,
        state: &ClusterState,
        balancer_state: &BalancerState,
        liveness: &NodeLiveness,
        mut active_moves: ActiveMoves,
    ) -> Result<()> {
        let mut state = state.clone();
        for _ in 0..MAX_STARTS_PER_PASS {
            let Some((shard, to)) =
                Self::plan_move(&state, balancer_state, liveness, &active_moves)
            else {
                break;
            };

            let from = state.placements[&shard].replicas.clone();
            let is_repair = placement_policy::is_repair(&from, &to, &state.nodes);
            if !active_moves.slots.admits(shard, &from, &to, is_repair) {
                break;
            }

            tracing::info!(%shard, replicas = ?to, "moving replicas");
            active_moves.slots.occupy(shard, &from, &to, is_repair);
            active_moves.movable.remove(&shard);
            let adds_replica = to.iter().any(|node| !from.contains(node));

            let command = Command::SetPlacement {
                shard,
                expected: from,
                replicas: to,
                requested_at: self.context.now(),
            };
            // No slot limits changes of leader, which interrupt queries, so start one per pass.
            if self.metadata.propose(command.clone()).await? != CommandResult::Done || !adds_replica
            {
                break;
            }
            state.apply(&command);
        }
        Ok(())
    }

    /// Returns the next placement change, which may have to wait for a slot.
    fn plan_move(
        state: &ClusterState,
        balancer_state: &BalancerState,
        liveness: &NodeLiveness,
        active_moves: &ActiveMoves,
    ) -> Option<(ShardId, Vec<NodeId>)> {
        let is_repair = |(shard, to): &(ShardId, Vec<NodeId>)| {
            placement_policy::is_repair(&state.placements[shard].replicas, to, &state.nodes)
        };
        let plan_among = |movable: &BTreeSet<ShardId>, candidates: &[NodeId]| {
            placement_policy::next_change(
                &state.placements,
                movable,
                &state.nodes,
                candidates,
                state.replication,
                &state.operations,
                &active_moves.slots,
            )
        };

        let plan = |candidates: &[NodeId]| {
            let change = plan_among(&active_moves.movable, candidates)?;
            // When rebalancing, prefer a shard whose files the destination still has.
            let reusing_files = balancer_state
                .spare_shards
                .iter()
                .filter(|(_, shards)| !shards.is_empty())
                .find_map(|(node, shards)| {
                    let shards = shards
                        .iter()
                        .copied()
                        .filter(|shard| active_moves.movable.contains(shard));
                    plan_among(&shards.collect(), candidates)
                        .filter(|(_, replicas)| replicas.contains(node))
                });
            reusing_files
                .filter(|_| !is_repair(&change))
                .or(Some(change))
        };

        // Prefer waiting for a node that just missed a probe over using an avoided node, where an
        // attempt takes minutes.
        let is_recently_unreachable = |node: &NodeId| {
            !placement_policy::is_departing(&state.nodes, node)
                && balancer_state
                    .last_reachable
                    .get(node)
                    .is_some_and(|at| at.elapsed() < UNREACHABLE_GRACE_PERIOD)
        };
        let node_may_return = balancer_state
            .unreachable
            .iter()
            .any(is_recently_unreachable);
        let is_urgent = |change: &(ShardId, Vec<NodeId>)| is_repair(change) && !node_may_return;

        placement_policy::plan_avoiding(
            &liveness.candidates,
            &balancer_state.avoided_nodes(&liveness.candidates),
            plan,
            is_urgent,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_process_pause_does_not_count_as_peer_downtime() {
        let node = NodeId(1);
        let start = Instant::now();
        let mut balancer_state = BalancerState {
            last_probe_round: Some(start),
            last_reachable: BTreeMap::from([(node, start)]),
            ..BalancerState::default()
        };
        let mut downtime_at = |seconds| {
            let at = start + Duration::from_secs(seconds);
            balancer_state.record_probe_round(at);
            (at - balancer_state.last_reachable[&node]).as_secs()
        };
        assert_eq!([1, 2, 3_602, 3_603].map(&mut downtime_at), [1, 2, 12, 13]);
    }
}
