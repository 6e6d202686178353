//! Replica placement policy: pure functions from nodes and placements to new placements.
//!
//! The replicas of a shard are on distinct nodes, and the first one is the preferred leader.
//! Replicas and preferred leaders are both balanced: no node has two more of either than another
//! node that could take one. The policy moves as little as possible.
//!
//! Zones come before balance: a shard's replicas are spread over as many zones as possible. A node
//! without a zone shares a zone with no other node.
//!
//! A dead node may return, so it loses a replica or its metadata vote only to a replacement.
//!
//! The modules in `controller/` apply the policy:
//!
//! | Module | Purpose |
//! |---|---|
//! | `balancer` | Proposes placement changes, on the metadata leader |
//! | `poll_schedule` | Selects the nodes and shards that the balancer polls |
//! | `move_progress` | Detects stalled moves |
//! | `membership` | Executes placement changes, on each shard's leader |
//! | `transfer_backoff` | Delays repeated leadership transfers |

use std::collections::{BTreeMap, BTreeSet};

use model::{NodeId, ShardId};

use super::node_info::{NodeInfo, NodeState};
use super::shard_map::ShardMap;
use crate::state::Placement;
use crate::state::move_slots::MoveSlots;
use crate::state::operations::OperationHistory;

/// All nodes by id.
type Nodes = BTreeMap<NodeId, NodeInfo>;

/// Returns how many of `members`, other than `node` itself, are in the zone of `node`.
fn zone_neighbors(nodes: &Nodes, node: NodeId, members: &[NodeId]) -> usize {
    let zone = |node: &NodeId| nodes.get(node)?.zone.as_deref();
    let is_neighbor =
        |other: &&NodeId| **other != node && zone(other).is_some() && zone(other) == zone(&node);
    members.iter().filter(is_neighbor).count()
}

fn without(members: &[NodeId], node: NodeId) -> Vec<NodeId> {
    members
        .iter()
        .copied()
        .filter(|member| *member != node)
        .collect()
}

fn replaced(members: &[NodeId], from: NodeId, to: NodeId) -> Vec<NodeId> {
    members
        .iter()
        .map(|&member| if member == from { to } else { member })
        .collect()
}

/// Returns whether `node` is dead but may still return with its data.
fn may_return(nodes: &Nodes, node: &NodeId) -> bool {
    nodes
        .get(node)
        .is_some_and(|node| node.state == NodeState::Gone && !node.is_removed)
}

/// Returns the placements of a new cluster, assigned round-robin and spread over zones.
pub(crate) fn initial_placements(
    shards: &ShardMap,
    nodes: &Nodes,
    storage_nodes: &[NodeId],
    replication: u32,
) -> BTreeMap<ShardId, Placement> {
    if storage_nodes.is_empty() {
        return BTreeMap::new();
    }

    let place = |(i, shard): (usize, ShardId)| {
        let mut order = storage_nodes.to_vec();
        order.rotate_left(i % storage_nodes.len());
        let mut replicas = Vec::new();
        fill_across_zones(nodes, &mut replicas, &order, replication.max(1) as usize);
        (
            shard,
            Placement {
                initial_voters: replicas.clone(),
                replicas,
                ..Placement::default()
            },
        )
    };

    shards
        .ranges
        .iter()
        .map(|range| range.shard)
        .enumerate()
        .map(place)
        .collect()
}

/// Adds `candidates` to `members` until there are `count`. Each addition is the first candidate in
/// a least used zone.
fn fill_across_zones(
    nodes: &Nodes,
    members: &mut Vec<NodeId>,
    candidates: &[NodeId],
    count: usize,
) {
    while members.len() < count
        && let Some(&node) = candidates
            .iter()
            .filter(|node| !members.contains(node))
            .min_by_key(|node| zone_neighbors(nodes, **node, members))
    {
        members.push(node);
    }
}

/// The state from which replica changes are chosen.
struct Planner<'a> {
    nodes: &'a Nodes,
    candidates: &'a [NodeId],
    replication: usize,
    replica_counts: &'a BTreeMap<NodeId, usize>,
    slots: &'a MoveSlots,
}

impl Planner<'_> {
    /// Returns the best node to join `replicas`, in place of `leaving` if that is set.
    fn destination(&self, replicas: &[NodeId], leaving: Option<NodeId>) -> Option<NodeId> {
        let staying = leaving.map_or_else(|| replicas.to_vec(), |node| without(replicas, node));
        let name = |node: NodeId| self.nodes.get(&node).map(|node| &node.name);
        let is_successor =
            |node: NodeId| leaving.is_some_and(|leaving| name(leaving) == name(node));
        self.candidates
            .iter()
            .copied()
            .filter(|node| !replicas.contains(node))
            .min_by_key(|&node| {
                (
                    zone_neighbors(self.nodes, node, &staying),
                    !is_successor(node),
                    !self.slots.has_free_slot(node, true),
                    self.replica_counts[&node],
                    node,
                )
            })
    }

    /// Replaces a replica on a departing node, or corrects the number of replicas.
    fn repair(&self, replicas: &[NodeId]) -> Option<Vec<NodeId>> {
        let departing = || {
            replicas
                .iter()
                .copied()
                .filter(|node| is_departing(self.nodes, node))
        };

        if let Some(from) = departing().next() {
            if let Some(to) = self.destination(replicas, Some(from)) {
                return Some(replaced(replicas, from, to));
            }
            // There is no destination. Drop a replica only if it is surplus, or if its node has
            // left for good and the remaining nodes cannot hold more.
            let may_hold =
                |node: &&NodeId| !is_departing(self.nodes, node) || may_return(self.nodes, node);
            let min_replicas = self
                .nodes
                .keys()
                .filter(may_hold)
                .count()
                .clamp(1, self.replication);

            let dropped = departing().min_by_key(|node| may_return(self.nodes, node))?;
            let is_surplus = replicas.len() > self.replication;
            let has_left = replicas.len() > min_replicas && !may_return(self.nodes, &dropped);
            return (is_surplus || has_left).then(|| without(replicas, dropped));
        }

        if replicas.len() < self.replication.min(self.candidates.len()) {
            return Some([replicas, &[self.destination(replicas, None)?]].concat());
        }
        if replicas.len() > self.replication && self.candidates.len() >= self.replication {
            let cost = |node: &&NodeId| {
                (
                    zone_neighbors(self.nodes, **node, replicas),
                    self.replica_counts[node],
                )
            };
            return Some(without(replicas, *replicas.iter().rev().max_by_key(cost)?));
        }
        None
    }

    /// Returns by how much the number of replicas that share a zone with the moved one would grow.
    fn zone_cost(&self, replicas: &[NodeId], from: NodeId, to: NodeId) -> isize {
        let staying = without(replicas, from);
        zone_neighbors(self.nodes, to, &staying) as isize
            - zone_neighbors(self.nodes, from, &staying) as isize
    }

    fn admits(&self, shard: ShardId, from: &[NodeId], to: &[NodeId]) -> bool {
        self.slots
            .admits(shard, from, to, is_repair(from, to, self.nodes))
    }

    /// Returns the change that `stage` would choose without slots. If that has to wait, returns one
    /// that can start now instead, if there is any.
    fn prefer_admitted(
        &self,
        placements: &BTreeMap<ShardId, Placement>,
        stage: impl Fn(&Planner<'_>) -> Option<(ShardId, Vec<NodeId>)>,
    ) -> Option<(ShardId, Vec<NodeId>)> {
        let slots = &MoveSlots::unlimited();
        let (shard, to) = stage(&Planner { slots, ..*self })?;
        if self.admits(shard, &placements[&shard].replicas, &to) {
            Some((shard, to))
        } else {
            stage(self).or(Some((shard, to)))
        }
    }

    /// Returns the first admissible change that `change` finds for one of `shards`.
    fn first_change(
        &self,
        shards: &[(&ShardId, &Placement)],
        change: impl Fn(&[NodeId]) -> Option<Vec<NodeId>>,
    ) -> Option<(ShardId, Vec<NodeId>)> {
        shards.iter().find_map(|&(&shard, placement)| {
            let to = change(&placement.replicas)?;
            self.admits(shard, &placement.replicas, &to)
                .then_some((shard, to))
        })
    }

    /// Moves a replica to a less used zone.
    fn spread_over_zones(&self, replicas: &[NodeId]) -> Option<Vec<NodeId>> {
        let moves = replicas
            .iter()
            .filter_map(|&from| Some((from, self.destination(replicas, Some(from))?)));
        let (from, to) = moves
            .filter(|&(from, to)| self.zone_cost(replicas, from, to) < 0)
            .max_by_key(|(from, _)| self.replica_counts[from])?;
        Some(replaced(replicas, from, to))
    }

    /// Moves a replica from the most loaded node to the least loaded one that zones allow.
    fn balance(&self, shards: &[(&ShardId, &Placement)]) -> Option<(ShardId, Vec<NodeId>)> {
        let mut by_load = self.candidates.to_vec();
        by_load.sort_by_key(|node| self.replica_counts[node]);
        let mut destinations = by_load.clone();
        destinations.retain(|node| self.slots.has_free_slot(*node, false));
        by_load.iter().rev().find_map(|&from| {
            let is_lighter =
                |to: &&NodeId| self.replica_counts[to] + 2 <= self.replica_counts[&from];
            destinations.iter().take_while(is_lighter).find_map(|&to| {
                self.first_change(shards, |replicas| {
                    let can_move = replicas.contains(&from)
                        && !replicas.contains(&to)
                        && self.zone_cost(replicas, from, to) <= 0;
                    can_move.then(|| replaced(replicas, from, to))
                })
            })
        })
    }
}

/// Returns the next placement change, if one is needed. Each change affects one shard.
///
/// `movable` are the shards that can be moved now. `candidates` are the storage nodes that can
/// accept replicas now. A node that is not a candidate keeps its replicas unless it is draining or
/// dead. Rebalancing avoids the shards that were moved most recently according to `history`,
/// because an operator may have placed them deliberately.
///
/// Repairs come first, then zones, the balance of replicas and that of leaders. Within the first
/// kind that is needed, a change that `slots` admits is preferred. If there is none, the result is
/// one that has to wait, and no other change should start before it.
pub(crate) fn next_change(
    placements: &BTreeMap<ShardId, Placement>,
    movable: &BTreeSet<ShardId>,
    nodes: &Nodes,
    candidates: &[NodeId],
    replication: u32,
    history: &OperationHistory,
    slots: &MoveSlots,
) -> Option<(ShardId, Vec<NodeId>)> {
    let mut replica_counts: BTreeMap<NodeId, usize> =
        candidates.iter().map(|&node| (node, 0)).collect();
    for placement in placements.values() {
        for node in &placement.replicas {
            *replica_counts.entry(*node).or_default() += 1;
        }
    }

    let planner = Planner {
        nodes,
        candidates,
        replication: replication.max(1) as usize,
        replica_counts: &replica_counts,
        slots,
    };
    let mut shards: Vec<_> = placements
        .iter()
        .filter(|(shard, _)| movable.contains(shard))
        .collect();

    let repair = planner.prefer_admitted(placements, |planner| {
        planner.first_change(&shards, |from| planner.repair(from))
    });
    shards.sort_by_key(|(shard, _)| history.last_id(**shard));
    repair
        .or_else(|| {
            planner.prefer_admitted(placements, |planner| {
                planner.first_change(&shards, |from| planner.spread_over_zones(from))
            })
        })
        .or_else(|| planner.prefer_admitted(placements, |planner| planner.balance(&shards)))
        .or_else(|| next_leader_change(placements, &shards, candidates))
}

/// Returns the change that `plan` finds among the `candidates` that are not `avoided`. An avoided
/// node is used only for a repair that has no other destination, and earlier entries of `avoided`
/// are preferred.
pub(crate) fn plan_avoiding<C>(
    candidates: &[NodeId],
    avoided: &[NodeId],
    plan: impl Fn(&[NodeId]) -> Option<C>,
    is_repair: impl Fn(&C) -> bool,
) -> Option<C> {
    let plan_without = |avoided: &[NodeId]| {
        plan(
            &candidates
                .iter()
                .copied()
                .filter(|node| !avoided.contains(node))
                .collect::<Vec<_>>(),
        )
    };
    plan_without(avoided).or_else(|| {
        let last_resort = plan(candidates).filter(&is_repair)?;
        (1..avoided.len())
            .find_map(|tried| plan_without(&avoided[tried..]).filter(&is_repair))
            .or(Some(last_resort))
    })
}

/// Returns `true` if the change replaces a missing replica or one on a departing node. All other
/// changes only rebalance load.
pub(crate) fn is_repair(from: &[NodeId], to: &[NodeId], nodes: &Nodes) -> bool {
    to.len() > from.len() || from.iter().any(|node| is_departing(nodes, node))
}

/// Returns `true` if `node` must not keep any replicas. This includes a node that was restarted
/// without the storage role and still has its data.
pub(crate) fn is_departing(nodes: &Nodes, node: &NodeId) -> bool {
    nodes
        .get(node)
        .is_none_or(|n| n.state != NodeState::Active || !n.roles.storage)
}

/// Chooses the voters of the metadata group: three, or five if there are at least five storage
/// nodes. Current voters stay unless they are departing or another zone can take their vote. Only
/// reachable nodes are added.
pub(crate) fn metadata_voters(
    nodes: &Nodes,
    voters: &BTreeSet<NodeId>,
    candidates: &[NodeId],
) -> Vec<NodeId> {
    let is_staying = |node: &NodeId| !is_departing(nodes, node);
    let storage_nodes = nodes.keys().filter(|&node| is_staying(node)).count();
    let target_count = match storage_nodes {
        0..=2 => storage_nodes.max(1),
        3..=4 => 3,
        _ => 5,
    };

    let mut chosen: Vec<NodeId> = voters
        .iter()
        .copied()
        .filter(is_staying)
        .take(target_count.max(voters.len().min(5)))
        .collect();
    fill_across_zones(
        nodes,
        &mut chosen,
        candidates,
        target_count.max(voters.len().min(5)),
    );

    if let Some(&crowded) = chosen
        .iter()
        .max_by_key(|node| zone_neighbors(nodes, **node, &chosen))
    {
        let staying = without(&chosen, crowded);
        let neighbors = |node: NodeId| zone_neighbors(nodes, node, &staying);
        if let Some(&to) = candidates
            .iter()
            .find(|node| !chosen.contains(node) && neighbors(**node) < neighbors(crowded))
        {
            chosen = replaced(&chosen, crowded, to);
        }
    }

    let unreplaced = voters.len().min(5).saturating_sub(chosen.len());
    chosen.extend(
        voters
            .iter()
            .filter(|node| may_return(nodes, node))
            .take(unreplaced),
    );
    if chosen.is_empty() {
        // All nodes are departing. Keep the current voters until a replacement is available.
        return voters.iter().copied().collect();
    }
    chosen
}

/// Returns the next change of preferred leader, if one node leads at least two more shards than
/// another, and a chain of changes leads from the first to the second. The result is the last change
/// of a shortest chain, so repeated calls complete it.
fn next_leader_change(
    placements: &BTreeMap<ShardId, Placement>,
    least_recently_moved: &[(&ShardId, &Placement)],
    candidates: &[NodeId],
) -> Option<(ShardId, Vec<NodeId>)> {
    let mut leader_counts: BTreeMap<NodeId, usize> =
        candidates.iter().map(|&node| (node, 0)).collect();
    for leader in placements.values().filter_map(|p| p.replicas.first()) {
        *leader_counts.entry(*leader).or_default() += 1;
    }

    let levels: BTreeSet<usize> = leader_counts.values().copied().collect();
    let fewest = *levels.first()?;
    for &level in levels.range(fewest + 2..).rev() {
        // A breadth-first search from the nodes that lead at least `level` shards.
        let mut reached: BTreeSet<NodeId> = leader_counts
            .keys()
            .copied()
            .filter(|node| leader_counts[node] >= level)
            .collect();
        let mut frontier = reached.clone();
        while !frontier.is_empty() {
            let mut next = BTreeSet::new();
            for &(&shard, Placement { replicas, .. }) in least_recently_moved {
                if !replicas
                    .first()
                    .is_some_and(|leader| frontier.contains(leader))
                {
                    continue;
                }
                let followers = (1..replicas.len()).filter(|&i| candidates.contains(&replicas[i]));
                if let Some(best) = followers
                    .clone()
                    .min_by_key(|&i| leader_counts[&replicas[i]])
                    && leader_counts[&replicas[best]] + 2 <= level
                {
                    let mut changed = replicas.clone();
                    changed.swap(0, best);
                    return Some((shard, changed));
                }
                next.extend(
                    followers
                        .map(|i| replicas[i])
                        .filter(|node| reached.insert(*node)),
                );
            }
            frontier = next;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::operations::{OperationKind, OperationState, ShardOperation};

    fn node(id: u64, state: NodeState) -> (NodeId, NodeInfo) {
        (
            NodeId(id),
            NodeInfo {
                state,
                ..NodeInfo::for_test(id)
            },
        )
    }

    fn ids(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// Applies changes until the placement is stable and returns their count.
    fn converge(
        placements: &mut BTreeMap<ShardId, Placement>,
        nodes: &BTreeMap<NodeId, NodeInfo>,
        candidates: &[NodeId],
        replication: u32,
    ) -> usize {
        for changes in 0..1_000 {
            let all = placements.keys().copied().collect();
            let Some((shard, replicas)) = next_change(
                placements,
                &all,
                nodes,
                candidates,
                replication,
                &OperationHistory::default(),
                &MoveSlots::unlimited(),
            ) else {
                return changes;
            };
            let mut distinct = replicas.clone();
            distinct.sort_unstable();
            distinct.dedup();
            assert_eq!(
                distinct.len(),
                replicas.len(),
                "replicas must be on distinct nodes"
            );
            placements.get_mut(&shard).unwrap().replicas = replicas;
        }
        panic!("placement does not converge: {placements:?}");
    }

    fn count_range(
        placements: &BTreeMap<ShardId, Placement>,
        nodes_of: impl Fn(&Placement) -> Vec<NodeId>,
    ) -> (usize, usize) {
        let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        placements
            .values()
            .flat_map(nodes_of)
            .for_each(|n| *counts.entry(n).or_default() += 1);
        (
            *counts.values().min().unwrap(),
            *counts.values().max().unwrap(),
        )
    }

    /// Starts as many moves as `limit` slots per node admit, and returns the nodes that send and
    /// receive the files of each.
    fn start_moves(
        placements: &mut BTreeMap<ShardId, Placement>,
        nodes: &Nodes,
        limit: usize,
    ) -> Vec<(NodeId, NodeId)> {
        let is_active = |node: &NodeId| !is_departing(nodes, node);
        let candidates: Vec<NodeId> = nodes.keys().copied().filter(is_active).collect();
        let leader = |replicas: &[NodeId]| replicas.iter().copied().find(is_active).unwrap();
        let mut slots = MoveSlots::new(limit);
        for (shard, placement) in placements.iter() {
            slots.set_leader(*shard, leader(&placement.replicas));
        }
        let mut movable: BTreeSet<ShardId> = placements.keys().copied().collect();
        let history = OperationHistory::default();
        let mut started = Vec::new();
        while let Some((shard, to)) = next_change(
            placements,
            &movable,
            nodes,
            &candidates,
            3,
            &history,
            &slots,
        ) {
            let from = placements[&shard].replicas.clone();
            let repairs = is_repair(&from, &to, nodes);
            if !slots.admits(shard, &from, &to, repairs) {
                break;
            }
            slots.occupy(shard, &from, &to, repairs);
            movable.remove(&shard);
            let receivers = to.iter().filter(|node| !from.contains(node));
            started.extend(receivers.map(|receiver| (leader(&from), *receiver)));
            placements.get_mut(&shard).unwrap().replicas = to;
        }
        started
    }

    #[test]
    fn lost_nodes_are_rebuilt_by_many_nodes_at_once_within_the_limit_of_each() {
        let mut nodes: Nodes = (1..=40).map(|id| node(id, NodeState::Active)).collect();
        let all: Vec<NodeId> = nodes.keys().copied().collect();
        let mut placements = initial_placements(&ShardMap::even(160), &nodes, &all, 3);
        for id in [10, 20, 30] {
            nodes.get_mut(&NodeId(id)).unwrap().state = NodeState::Gone;
        }
        let started = start_moves(&mut placements, &nodes, 2);
        assert!(started.len() > 6, "{started:?}");
        for node in all {
            let moves = started
                .iter()
                .filter(|(from, to)| *from == node || *to == node);
            assert!(moves.count() <= 2, "node {node}: {started:?}");
        }
    }

    #[test]
    fn each_joining_node_receives_its_limit_of_shards_at_once() {
        let nodes: Nodes = (1..=23).map(|id| node(id, NodeState::Active)).collect();
        let old: Vec<NodeId> = (1..=20).map(NodeId).collect();
        let mut placements = initial_placements(&ShardMap::even(80), &nodes, &old, 3);
        let started = start_moves(&mut placements, &nodes, 2);
        let mut receivers: Vec<NodeId> = started.iter().map(|(_, to)| *to).collect();
        receivers.sort_unstable();
        assert_eq!(receivers, ids(&[21, 21, 22, 22, 23, 23]));
    }

    #[test]
    fn rebalancing_keeps_a_recently_changed_leader() {
        let nodes: BTreeMap<_, _> = (1..=3).map(|id| node(id, NodeState::Active)).collect();
        let placement = |replicas: &[u64]| Placement {
            replicas: ids(replicas),
            ..Placement::default()
        };
        let placements = BTreeMap::from([
            (ShardId(0), placement(&[2, 1, 3])),
            (ShardId(1), placement(&[2, 3, 1])),
        ]);

        let mut history = OperationHistory::default();
        let shard = ShardId(0);
        let at = None;
        let id = 0;
        let from = ids(&[1, 2, 3]);
        let to = ids(&[2, 1, 3]);
        history.start(ShardOperation {
            id,
            kind: OperationKind::Move,
            shard,
            child: None,
            from,
            to,
            state: OperationState::Done,
            started: at,
            finished: at,
        });

        let all = placements.keys().copied().collect();
        let (shard, replicas) = next_change(
            &placements,
            &all,
            &nodes,
            &ids(&[1, 2, 3]),
            3,
            &history,
            &MoveSlots::unlimited(),
        )
        .expect("one node leads both");
        assert_eq!((shard, replicas[0]), (ShardId(1), NodeId(3)));
    }

    #[test]
    fn avoided_nodes_are_used_only_for_repairs_and_in_order() {
        let mut nodes: BTreeMap<_, _> = (1..=5).map(|id| node(id, NodeState::Active)).collect();
        let placement = |replicas: &[u64]| Placement {
            replicas: ids(replicas),
            ..Placement::default()
        };
        let placements = BTreeMap::from([
            (ShardId(0), placement(&[1, 2, 4])),
            (ShardId(1), placement(&[2, 3, 1])),
        ]);
        let all = placements.keys().copied().collect();

        let chosen = |nodes: &BTreeMap<_, _>, candidates: &[u64], avoided: &[u64]| {
            let plan = |candidates: &[NodeId]| {
                next_change(
                    &placements,
                    &all,
                    nodes,
                    candidates,
                    3,
                    &OperationHistory::default(),
                    &MoveSlots::unlimited(),
                )
            };
            plan_avoiding(&ids(candidates), &ids(avoided), plan, |(shard, to)| {
                is_repair(&placements[shard].replicas, to, nodes)
            })
            .map(|(_, to)| to)
        };

        assert!(chosen(&nodes, &[1, 2, 3, 4, 5], &[]).is_some_and(|to| to.contains(&NodeId(5))));
        assert_eq!(chosen(&nodes, &[1, 2, 3, 4, 5], &[5]), None);

        nodes.get_mut(&NodeId(4)).unwrap().state = NodeState::Gone;
        // Node 5 is the least loaded, so it would be retried forever unless it is avoided.
        for (avoided, to) in [
            (&[][..], 5),
            (&[5], 3),
            (&[3, 5], 3),
            (&[1, 3, 5], 3),
            (&[5, 3], 5),
        ] {
            assert_eq!(
                chosen(&nodes, &[1, 2, 3, 5], avoided),
                Some(ids(&[1, 2, to])),
                "{avoided:?}"
            );
        }
    }

    #[test]
    fn metadata_group_has_three_or_five_voters_and_replaces_departing_ones() {
        let mut nodes: BTreeMap<_, _> = (1..=4).map(|id| node(id, NodeState::Active)).collect();
        let voters = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        assert_eq!(
            metadata_voters(&nodes, &voters(&[1]), &ids(&[1, 2, 3, 4])),
            ids(&[1, 2, 3])
        );
        assert_eq!(
            metadata_voters(&nodes, &voters(&[1, 2, 3]), &ids(&[1, 2, 4])),
            ids(&[1, 2, 3])
        );
        nodes.get_mut(&NodeId(2)).unwrap().state = NodeState::Gone;
        assert_eq!(
            metadata_voters(&nodes, &voters(&[1, 2, 3]), &ids(&[1, 3, 4])),
            ids(&[1, 3, 4])
        );
        nodes.extend((5..=6).map(|id| node(id, NodeState::Active)));
        assert_eq!(
            metadata_voters(&nodes, &voters(&[1, 3, 4]), &ids(&[1, 3, 4, 5, 6])),
            ids(&[1, 3, 4, 5, 6])
        );
    }

    #[test]
    fn initial_placement_is_balanced_and_stable() {
        for (shards, count) in [(1, 1), (6, 3), (16, 5)] {
            let storage_nodes: Vec<NodeId> = (1..=count).map(NodeId).collect();
            let nodes: BTreeMap<_, _> = (1..=count).map(|id| node(id, NodeState::Active)).collect();
            let mut placements =
                initial_placements(&ShardMap::even(shards), &nodes, &storage_nodes, 3);
            let (least, most) = count_range(&placements, |p| p.replicas.clone());
            assert!(most - least <= 3);
            assert!(converge(&mut placements, &nodes, &storage_nodes, 3) <= 2);
        }
    }

    #[test]
    fn growing_from_one_node_to_three_balances_leaders() {
        let storage_nodes = ids(&[1, 2, 3]);
        let nodes: BTreeMap<_, _> = (1..=3).map(|id| node(id, NodeState::Active)).collect();
        let mut placements = initial_placements(&ShardMap::even(6), &nodes, &ids(&[1]), 1);
        converge(&mut placements, &nodes, &storage_nodes, 3);
        assert!(placements.values().all(|p| p.replicas.len() == 3));
        assert_eq!(count_range(&placements, |p| vec![p.replicas[0]]), (2, 2));
    }

    #[test]
    fn replicas_move_off_a_draining_or_dead_node() {
        let nodes: BTreeMap<_, _> = [
            (1, NodeState::Active),
            (2, NodeState::Gone),
            (3, NodeState::Active),
            (4, NodeState::Active),
        ]
        .map(|(id, state)| node(id, state))
        .into();
        let mut placements = initial_placements(&ShardMap::even(6), &nodes, &ids(&[1, 2, 3]), 3);
        converge(&mut placements, &nodes, &ids(&[1, 3, 4]), 3);
        assert!(
            placements
                .values()
                .all(|p| p.replicas.len() == 3 && !p.replicas.contains(&NodeId(2)))
        );
    }

    #[test]
    fn node_without_storage_role_loses_its_replicas_and_vote() {
        // Each case lists the nodes (of four) that lost the storage role, then the expected
        // replicas and metadata voters. Both start on nodes 1 to 3.
        let table: [(&[u64], &[u64], &[u64]); 4] = [
            (&[], &[1, 2, 3], &[1, 2, 3]),
            (&[4], &[1, 2, 3], &[1, 2, 3]),
            (&[1], &[2, 3, 4], &[2, 3, 4]),
            (&[1, 2], &[3, 4], &[3, 4]),
        ];
        for (without, replicas, expected_voters) in table {
            let mut nodes: BTreeMap<_, _> = (1..=4).map(|id| node(id, NodeState::Active)).collect();
            without
                .iter()
                .for_each(|id| nodes.get_mut(&NodeId(*id)).unwrap().roles.storage = false);
            let candidates: Vec<NodeId> = nodes
                .values()
                .filter(|node| node.roles.storage)
                .map(|node| node.id)
                .collect();
            let mut placements =
                initial_placements(&ShardMap::even(1), &nodes, &ids(&[1, 2, 3]), 3);
            converge(&mut placements, &nodes, &candidates, 3);
            let mut placed = placements[&ShardId(0)].replicas.clone();
            placed.sort_unstable();
            assert_eq!(placed, ids(replicas), "without {without:?}");
            assert_eq!(
                metadata_voters(&nodes, &ids(&[1, 2, 3]).into_iter().collect(), &candidates),
                ids(expected_voters),
                "without {without:?}"
            );
        }
    }

    #[test]
    fn replicas_stay_on_a_temporarily_unreachable_node() {
        let nodes: BTreeMap<_, _> = (1..=3).map(|id| node(id, NodeState::Active)).collect();
        let mut placements = initial_placements(&ShardMap::even(4), &nodes, &ids(&[1, 2, 3]), 3);
        let before = placements.clone();
        converge(&mut placements, &nodes, &ids(&[1, 3]), 3);
        assert!(before.iter().all(|(shard, p)| {
            p.replicas
                .iter()
                .all(|n| placements[shard].replicas.contains(n))
        }));
    }

    #[test]
    fn unmovable_shard_does_not_block_others() {
        let nodes: BTreeMap<_, _> = [
            (1, NodeState::Active),
            (2, NodeState::Gone),
            (3, NodeState::Active),
            (4, NodeState::Active),
        ]
        .map(|(id, state)| node(id, state))
        .into();
        let placements = initial_placements(&ShardMap::even(2), &nodes, &ids(&[1, 2, 3]), 3);
        let next_shard = |movable: &[u32]| {
            let movable = movable.iter().copied().map(ShardId).collect();
            next_change(
                &placements,
                &movable,
                &nodes,
                &ids(&[1, 3, 4]),
                3,
                &OperationHistory::default(),
                &MoveSlots::unlimited(),
            )
            .map(|(shard, _)| shard)
        };
        assert_eq!(
            (next_shard(&[0, 1]), next_shard(&[1]), next_shard(&[])),
            (Some(ShardId(0)), Some(ShardId(1)), None)
        );
    }

    #[test]
    fn replacing_a_replica_is_a_repair_but_rebalancing_is_not() {
        let nodes: BTreeMap<_, _> = [
            (1, NodeState::Active),
            (2, NodeState::Gone),
            (3, NodeState::Active),
            (4, NodeState::Draining),
        ]
        .map(|(id, state)| node(id, state))
        .into();
        let repairs = |from: &[u64], to: &[u64]| is_repair(&ids(from), &ids(to), &nodes);
        assert!(repairs(&[1], &[1, 3]) && repairs(&[1, 2], &[1, 3]) && repairs(&[4], &[1]));
        assert!(!repairs(&[1], &[3]) && !repairs(&[1, 3], &[3]) && !repairs(&[1, 3], &[3, 1]));
    }

    #[test]
    fn sole_replicas_of_a_draining_node_are_moved_not_dropped() {
        let nodes: BTreeMap<_, _> = [(1, NodeState::Draining), (2, NodeState::Active)]
            .map(|(id, state)| node(id, state))
            .into();
        let mut placements = initial_placements(&ShardMap::even(2), &nodes, &ids(&[1]), 1);
        converge(&mut placements, &nodes, &ids(&[2]), 1);
        assert!(placements.values().all(|p| p.replicas == ids(&[2])));
    }

    #[test]
    fn dead_node_keeps_its_replicas_and_vote_without_a_replacement() {
        let mut nodes: Nodes = (1..=3).map(|id| node(id, NodeState::Active)).collect();
        let mut placements = initial_placements(&ShardMap::even(3), &nodes, &ids(&[1, 2, 3]), 3);
        let voters = ids(&[1, 2, 3]).into_iter().collect();
        nodes.get_mut(&NodeId(2)).unwrap().state = NodeState::Gone;
        converge(&mut placements, &nodes, &ids(&[1, 3]), 3);
        assert!(placements.values().all(|p| p.replicas.len() == 3));
        assert_eq!(
            metadata_voters(&nodes, &voters, &ids(&[1, 3])),
            ids(&[1, 3, 2])
        );

        nodes.get_mut(&NodeId(2)).unwrap().is_removed = true;
        converge(&mut placements, &nodes, &ids(&[1, 3]), 3);
        assert!(placements.values().all(|p| p.replicas.len() == 2));
        assert_eq!(
            metadata_voters(&nodes, &voters, &ids(&[1, 3])),
            ids(&[1, 3])
        );
    }

    /// Returns active nodes with ids from 1, in the zones named by the letters of `zones`.
    fn nodes_in_zones(zones: &str) -> Nodes {
        let in_zone = |(id, zone): (u64, char)| {
            (
                NodeId(id),
                NodeInfo {
                    zone: Some(zone.to_string()),
                    ..NodeInfo::for_test(id)
                },
            )
        };
        (1..).zip(zones.chars()).map(in_zone).collect()
    }

    fn zone_count(nodes: &Nodes, members: &[NodeId]) -> usize {
        members
            .iter()
            .map(|node| &nodes[node].zone)
            .collect::<BTreeSet<_>>()
            .len()
    }

    #[test]
    fn replicas_are_spread_over_zones_initially_and_when_zones_are_added() {
        for (zones, expected) in [
            ("aabbcc", 3),
            ("aaaabc", 3),
            ("aaabbb", 2),
            ("aaabcd", 3),
            ("aaaa", 1),
        ] {
            let nodes = nodes_in_zones(zones);
            let all: Vec<NodeId> = nodes.keys().copied().collect();
            for initial_nodes in [&all[..], &all[..3]] {
                let mut placements =
                    initial_placements(&ShardMap::even(12), &nodes, initial_nodes, 3);
                let is_spread = |placements: &BTreeMap<ShardId, Placement>| {
                    placements
                        .values()
                        .all(|p| zone_count(&nodes, &p.replicas) == expected)
                };
                assert!(
                    initial_nodes.len() == 3 || is_spread(&placements),
                    "{zones}"
                );
                converge(&mut placements, &nodes, &all, 3);
                assert!(is_spread(&placements), "{zones}: {placements:?}");
                if zones == "aabbcc" {
                    assert_eq!(count_range(&placements, |p| p.replicas.clone()), (6, 6));
                }
            }
        }
    }

    #[test]
    fn metadata_voters_are_spread_over_zones() {
        let nodes = nodes_in_zones("aabc");
        let voters = metadata_voters(
            &nodes,
            &ids(&[1, 2, 3]).into_iter().collect(),
            &ids(&[1, 2, 3, 4]),
        );
        assert_eq!((voters.len(), zone_count(&nodes, &voters)), (3, 3));
    }

    #[test]
    fn leadership_passes_along_a_chain_to_a_node_without_any() {
        let place = |nodes: [u64; 2]| Placement {
            replicas: ids(&nodes),
            ..Placement::default()
        };
        let chain = [[1, 2], [1, 2], [2, 3], [3, 4]].map(place);
        let mut placements: BTreeMap<_, _> = (0..).map(ShardId).zip(chain).collect();

        let mut changed = Vec::new();
        while let Some((shard, replicas)) = next_leader_change(
            &placements,
            &Vec::from_iter(&placements),
            &ids(&[1, 2, 3, 4]),
        ) {
            placements.get_mut(&shard).unwrap().replicas = replicas;
            changed.push(shard.0);
        }
        assert_eq!(changed, [3, 2, 0]);
    }
}
