//! Replica placement policy: pure functions from nodes and placements to new placements.
//!
//! The replicas of a shard are on distinct nodes, and the first one is the preferred leader.
//! Replicas and preferred leaders are both balanced: no node has two more of either than another
//! node that could take one. The policy moves as little as possible.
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

use crate::node_info::{NodeInfo, NodeState};
use crate::shard_map::ShardMap;
use crate::state::Placement;
use crate::state::operations::OperationHistory;

/// Returns the placements of a new cluster, assigned round-robin.
pub(crate) fn initial_placements(
    shards: &ShardMap,
    storage_nodes: &[NodeId],
    replication: u32,
) -> BTreeMap<ShardId, Placement> {
    if storage_nodes.is_empty() {
        return BTreeMap::new();
    }
    let count = (replication.max(1) as usize).min(storage_nodes.len());
    let place = |(i, shard): (usize, ShardId)| {
        let replicas: Vec<NodeId> = (0..count)
            .map(|r| storage_nodes[(i + r) % storage_nodes.len()])
            .collect();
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

/// Returns the next placement change, if one is needed. Each change affects one shard.
///
/// `movable` are the shards that can be moved now. `candidates` are the storage nodes that can
/// accept replicas now. A node that is not a candidate keeps its replicas unless it is draining or
/// dead. Rebalancing avoids the shards that were moved most recently according to `history`,
/// because an operator may have placed them deliberately.
pub(crate) fn next_change(
    placements: &BTreeMap<ShardId, Placement>,
    movable: &BTreeSet<ShardId>,
    nodes: &BTreeMap<NodeId, NodeInfo>,
    candidates: &[NodeId],
    replication: u32,
    history: &OperationHistory,
) -> Option<(ShardId, Vec<NodeId>)> {
    let is_departing = |node: &NodeId| is_departing(nodes, node);
    let mut replica_counts: BTreeMap<NodeId, usize> =
        candidates.iter().map(|&node| (node, 0)).collect();
    for placement in placements.values() {
        for node in &placement.replicas {
            *replica_counts.entry(*node).or_default() += 1;
        }
    }
    let least_loaded_except = |excluded: &[NodeId]| {
        candidates
            .iter()
            .filter(|n| !excluded.contains(n))
            .min_by_key(|n| (replica_counts[n], **n))
            .copied()
    };
    let target_count = (replication.max(1) as usize).min(candidates.len().max(1));
    // Count temporarily unreachable nodes, since they will accept replicas again.
    let remaining_nodes = nodes.keys().filter(|&node| !is_departing(node)).count();
    let min_replicas = (replication.max(1) as usize).min(remaining_nodes.max(1));
    // Repairs come first: a missing replica, or a replica on a departing node.
    for (&shard, placement) in placements
        .iter()
        .filter(|(shard, _)| movable.contains(shard))
    {
        if let Some(position) = placement.replicas.iter().position(is_departing) {
            let mut replicas = placement.replicas.clone();
            match least_loaded_except(&replicas) {
                Some(node) => replicas[position] = node,
                // There is no destination. Drop the replica only if enough remain.
                None if replicas.len() > min_replicas => {
                    replicas.remove(position);
                }
                None => continue,
            }
            return Some((shard, replicas));
        }
        if placement.replicas.len() < target_count
            && let Some(node) = least_loaded_except(&placement.replicas)
        {
            let mut replicas = placement.replicas.clone();
            replicas.push(node);
            return Some((shard, replicas));
        }
        if placement.replicas.len() > target_count && target_count >= replication as usize {
            let mut replicas = placement.replicas.clone();
            let busiest_index = (0..replicas.len())
                .rev()
                .max_by_key(|&i| replica_counts[&replicas[i]])
                .expect("placement has replicas");
            replicas.remove(busiest_index);
            return Some((shard, replicas));
        }
    }
    let mut least_recently_moved: Vec<_> = placements
        .iter()
        .filter(|(shard, _)| movable.contains(shard))
        .collect();
    least_recently_moved.sort_by_key(|(shard, _)| history.last_id(**shard));
    // Move one replica from the most loaded node to the least loaded.
    let most_loaded = replica_counts
        .iter()
        .filter(|(node, _)| candidates.contains(node))
        .max_by_key(|(_, count)| **count)?;
    let least_loaded = candidates.iter().min_by_key(|n| replica_counts[n])?;
    if *most_loaded.1 >= replica_counts[least_loaded] + 2 {
        let can_move = |p: &Placement| {
            p.replicas.contains(most_loaded.0) && !p.replicas.contains(least_loaded)
        };
        let (&shard, placement) = least_recently_moved
            .into_iter()
            .find(|(_, p)| can_move(p))?;
        let replicas = placement
            .replicas
            .iter()
            .map(|n| {
                if n == most_loaded.0 {
                    *least_loaded
                } else {
                    *n
                }
            })
            .collect();
        return Some((shard, replicas));
    }
    next_leader_change(placements, &least_recently_moved, candidates)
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
pub(crate) fn is_repair(
    from: &[NodeId],
    to: &[NodeId],
    nodes: &BTreeMap<NodeId, NodeInfo>,
) -> bool {
    to.len() > from.len() || from.iter().any(|node| is_departing(nodes, node))
}

/// Returns `true` if `node` must not keep any replicas. This includes a node that was restarted
/// without the storage role and still has its data.
pub(crate) fn is_departing(nodes: &BTreeMap<NodeId, NodeInfo>, node: &NodeId) -> bool {
    nodes
        .get(node)
        .is_none_or(|n| n.state != NodeState::Active || !n.roles.storage)
}

/// Chooses the voters of the metadata group: three, or five if there are at least five storage
/// nodes. Current voters stay unless they are departing, and only reachable nodes are added.
pub(crate) fn metadata_voters(
    nodes: &BTreeMap<NodeId, NodeInfo>,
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
    let additions: Vec<NodeId> = candidates
        .iter()
        .copied()
        .filter(|node| !chosen.contains(node))
        .collect();
    chosen.extend(
        additions
            .into_iter()
            .take(target_count.saturating_sub(chosen.len())),
    );
    if chosen.is_empty() {
        // All nodes are departing. Keep the current voters until a replacement is available.
        return voters.iter().copied().collect();
    }
    chosen
}

/// Returns the next change of preferred leader, if one node leads at least two more shards than
/// another node that holds a replica.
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
    for &(&shard, placement) in least_recently_moved {
        let Some(leader) = placement.replicas.first() else {
            continue;
        };
        let is_candidate = |i: &usize| candidates.contains(&placement.replicas[*i]);
        let Some(best_index) = (1..placement.replicas.len())
            .filter(is_candidate)
            .min_by_key(|&i| leader_counts[&placement.replicas[i]])
        else {
            continue;
        };
        if leader_counts[leader] >= leader_counts[&placement.replicas[best_index]] + 2 {
            let mut replicas = placement.replicas.clone();
            replicas.swap(0, best_index);
            return Some((shard, replicas));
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
        let (shard, at) = (ShardId(0), None);
        let (id, from, to) = (0, ids(&[1, 2, 3]), ids(&[2, 1, 3]));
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
        let (shard, replicas) =
            next_change(&placements, &all, &nodes, &ids(&[1, 2, 3]), 3, &history)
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
            let mut placements = initial_placements(&ShardMap::even(shards), &storage_nodes, 3);
            let (least, most) = count_range(&placements, |p| p.replicas.clone());
            assert!(most - least <= 3);
            assert!(converge(&mut placements, &nodes, &storage_nodes, 3) <= 2);
        }
    }

    #[test]
    fn growing_from_one_node_to_three_balances_leaders() {
        let storage_nodes = ids(&[1, 2, 3]);
        let nodes: BTreeMap<_, _> = (1..=3).map(|id| node(id, NodeState::Active)).collect();
        let mut placements = initial_placements(&ShardMap::even(6), &ids(&[1]), 1);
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
        let mut placements = initial_placements(&ShardMap::even(6), &ids(&[1, 2, 3]), 3);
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
            let mut placements = initial_placements(&ShardMap::even(1), &ids(&[1, 2, 3]), 3);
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
        let mut placements = initial_placements(&ShardMap::even(4), &ids(&[1, 2, 3]), 3);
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
        let placements = initial_placements(&ShardMap::even(2), &ids(&[1, 2, 3]), 3);
        let next_shard = |movable: &[u32]| {
            let movable = movable.iter().copied().map(ShardId).collect();
            next_change(
                &placements,
                &movable,
                &nodes,
                &ids(&[1, 3, 4]),
                3,
                &OperationHistory::default(),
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
        let mut placements = initial_placements(&ShardMap::even(2), &ids(&[1]), 1);
        converge(&mut placements, &nodes, &ids(&[2]), 1);
        assert!(placements.values().all(|p| p.replicas == ids(&[2])));
    }
}
