//! Where replicas should be: pure choices, nodes and placements in, placements out.
//!
//! A shard's replicas are on different nodes; the first of them should lead. Both are spread evenly: no node has two more
//! replicas, or two more first places, than another that could take one. As little moves as possible.
//!
//! | file | does with these choices |
//! |---|---|
//! | `places`, `turns`, `moving` | the metadata's leader decides; whom it asks; whether a shard on its way gets further |
//! | `members`, `handed` | each shard's leader makes it so; when it tries again to hand the shard over |

mod handed;
pub(crate) mod members;
mod moving;
pub(crate) mod places;
mod turns;

use std::collections::{BTreeMap, BTreeSet};

use model::{NodeId, ShardId};

use crate::metadata::Placement;
use crate::moves::Moves;
use crate::nodes::{NodeInfo, NodeState};
use crate::shard_map::ShardMap;

/// The placements of a cluster that comes into being: round the nodes.
pub(crate) fn found(shards: &ShardMap, storage: &[NodeId], replication: u32) -> BTreeMap<ShardId, Placement> {
    if storage.is_empty() {
        return BTreeMap::new();
    }
    let count = (replication.max(1) as usize).min(storage.len());
    let place = |(i, shard): (usize, ShardId)| {
        let replicas: Vec<NodeId> = (0..count).map(|r| storage[(i + r) % storage.len()]).collect();
        (shard, Placement { founders: replicas.clone(), replicas, ..Placement::default() })
    };
    shards.ranges.iter().map(|range| range.shard).enumerate().map(place).collect()
}

/// The next change that brings the placements nearer to what they should be, if any: one shard at a time.
///
/// `may_move` are the shards that a leader can move now. `may_hold` are the storage nodes that can take replicas now; a node
/// that is not among them but has replicas keeps them, unless it is draining or gone. Where the load is spread, shards that `moves` have had
/// last stay: somebody may have wanted them where they are.
pub(crate) fn next(
    placements: &BTreeMap<ShardId, Placement>,
    may_move: &BTreeSet<ShardId>,
    nodes: &BTreeMap<NodeId, NodeInfo>,
    may_hold: &[NodeId],
    replication: u32,
    moves: &Moves,
) -> Option<(ShardId, Vec<NodeId>)> {
    let leaves = |node: &NodeId| leaves(nodes, node);
    let mut held: BTreeMap<NodeId, usize> = may_hold.iter().map(|&node| (node, 0)).collect();
    for placement in placements.values() {
        for node in &placement.replicas {
            *held.entry(*node).or_default() += 1;
        }
    }
    let least = |without: &[NodeId]| may_hold.iter().filter(|n| !without.contains(n)).min_by_key(|n| (held[n], **n)).copied();
    let wanted = (replication.max(1) as usize).min(may_hold.len().max(1));
    // Nodes that are only out of reach for a moment will take replicas too.
    let there = nodes.keys().filter(|&node| !leaves(node)).count();
    let enough = (replication.max(1) as usize).min(there.max(1));
    // A replica too few, or on a node that leaves.
    for (&shard, placement) in placements.iter().filter(|(shard, _)| may_move.contains(shard)) {
        if let Some(at) = placement.replicas.iter().position(leaves) {
            let mut replicas = placement.replicas.clone();
            match least(&replicas) {
                Some(node) => replicas[at] = node,
                // Nowhere to go: fewer replicas only where enough are left.
                None if replicas.len() > enough => {
                    replicas.remove(at);
                }
                None => continue,
            }
            return Some((shard, replicas));
        }
        if placement.replicas.len() < wanted
            && let Some(node) = least(&placement.replicas)
        {
            let mut replicas = placement.replicas.clone();
            replicas.push(node);
            return Some((shard, replicas));
        }
        if placement.replicas.len() > wanted && wanted >= replication as usize {
            let mut replicas = placement.replicas.clone();
            let most = (0..replicas.len()).rev().max_by_key(|&i| held[&replicas[i]]).expect("it has replicas");
            replicas.remove(most);
            return Some((shard, replicas));
        }
    }
    let mut longest_settled: Vec<_> = placements.iter().filter(|(shard, _)| may_move.contains(shard)).collect();
    longest_settled.sort_by_key(|(shard, _)| moves.last(**shard));
    // The fullest node gives one to the emptiest.
    let fullest = held.iter().filter(|(node, _)| may_hold.contains(node)).max_by_key(|(_, count)| **count)?;
    let emptiest = may_hold.iter().min_by_key(|n| held[n])?;
    if *fullest.1 >= held[emptiest] + 2 {
        let gives = |p: &Placement| p.replicas.contains(fullest.0) && !p.replicas.contains(emptiest);
        let (&shard, placement) = longest_settled.into_iter().find(|(_, p)| gives(p))?;
        let replicas = placement.replicas.iter().map(|n| if n == fullest.0 { *emptiest } else { *n }).collect();
        return Some((shard, replicas));
    }
    next_order(placements, &longest_settled, may_hold)
}

/// The change that `next` finds among the nodes that may hold replicas and are not `avoided`. Those get one only where it is missing and has
/// no other place, the first of them before the later ones.
pub(crate) fn avoiding<C>(
    may_hold: &[NodeId],
    avoided: &[NodeId],
    next: impl Fn(&[NodeId]) -> Option<C>,
    is_repair: impl Fn(&C) -> bool,
) -> Option<C> {
    let without = |avoided: &[NodeId]| next(&may_hold.iter().copied().filter(|node| !avoided.contains(node)).collect::<Vec<_>>());
    without(avoided).or_else(|| {
        let last_resort = next(may_hold).filter(&is_repair)?;
        (1..avoided.len()).find_map(|tried| without(&avoided[tried..]).filter(&is_repair)).or(Some(last_resort))
    })
}

/// Whether a change makes up for a replica that is missing or on a node that leaves; others only spread the load.
pub(crate) fn is_repair(from: &[NodeId], to: &[NodeId], nodes: &BTreeMap<NodeId, NodeInfo>) -> bool {
    to.len() > from.len() || from.iter().any(|node| leaves(nodes, node))
}

/// Whether a node is to keep nothing. One that was started again without the role of storage still has what it had.
pub(crate) fn leaves(nodes: &BTreeMap<NodeId, NodeInfo>, node: &NodeId) -> bool {
    nodes.get(node).is_none_or(|n| n.state != NodeState::Active || !n.roles.storage)
}

/// Which nodes should vote in the metadata group: three, or five where there are five; those that vote already stay
/// unless they leave, and nobody new is taken in who cannot be reached.
pub(crate) fn metadata_voters(nodes: &BTreeMap<NodeId, NodeInfo>, voters: &BTreeSet<NodeId>, may_hold: &[NodeId]) -> Vec<NodeId> {
    let stays = |node: &NodeId| !leaves(nodes, node);
    let storage = nodes.keys().filter(|&node| stays(node)).count();
    let wanted = match storage {
        0..=2 => storage.max(1),
        3..=4 => 3,
        _ => 5,
    };
    let mut chosen: Vec<NodeId> = voters.iter().copied().filter(stays).take(wanted.max(voters.len().min(5))).collect();
    let new: Vec<NodeId> = may_hold.iter().copied().filter(|node| !chosen.contains(node)).collect();
    chosen.extend(new.into_iter().take(wanted.saturating_sub(chosen.len())));
    if chosen.is_empty() {
        // Everybody leaves: those who vote go on until somebody else can.
        return voters.iter().copied().collect();
    }
    chosen
}

/// The next change of who should lead a shard, if one node should lead two more than another that holds a replica.
fn next_order(
    placements: &BTreeMap<ShardId, Placement>,
    longest_settled: &[(&ShardId, &Placement)],
    may_hold: &[NodeId],
) -> Option<(ShardId, Vec<NodeId>)> {
    let mut leads: BTreeMap<NodeId, usize> = may_hold.iter().map(|&node| (node, 0)).collect();
    for first in placements.values().filter_map(|p| p.replicas.first()) {
        *leads.entry(*first).or_default() += 1;
    }
    for &(&shard, placement) in longest_settled {
        let Some(first) = placement.replicas.first() else { continue };
        let able = |i: &usize| may_hold.contains(&placement.replicas[*i]);
        let Some(least) = (1..placement.replicas.len()).filter(able).min_by_key(|&i| leads[&placement.replicas[i]]) else { continue };
        if leads[first] >= leads[&placement.replicas[least]] + 2 {
            let mut replicas = placement.replicas.clone();
            replicas.swap(0, least);
            return Some((shard, replicas));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::moves::{Move, MoveKind, MoveState};

    fn node(id: u64, state: NodeState) -> (NodeId, NodeInfo) {
        (NodeId(id), NodeInfo { state, ..NodeInfo::numbered(id) })
    }

    fn ids(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// Applies changes until there is none; how many there were.
    fn settle(
        placements: &mut BTreeMap<ShardId, Placement>,
        nodes: &BTreeMap<NodeId, NodeInfo>,
        may_hold: &[NodeId],
        replication: u32,
    ) -> usize {
        for changes in 0..1_000 {
            let all = placements.keys().copied().collect();
            let Some((shard, replicas)) = next(placements, &all, nodes, may_hold, replication, &Moves::default()) else { return changes };
            let mut distinct = replicas.clone();
            distinct.sort_unstable();
            distinct.dedup();
            assert_eq!(distinct.len(), replicas.len(), "replicas are on different nodes");
            placements.get_mut(&shard).unwrap().replicas = replicas;
        }
        panic!("it never settles: {placements:?}");
    }

    fn spread(placements: &BTreeMap<ShardId, Placement>, of: impl Fn(&Placement) -> Vec<NodeId>) -> (usize, usize) {
        let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        placements.values().flat_map(of).for_each(|n| *counts.entry(n).or_default() += 1);
        (*counts.values().min().unwrap(), *counts.values().max().unwrap())
    }

    #[test]
    fn a_shard_that_was_given_another_leader_keeps_it_while_the_load_is_spread() {
        let nodes: BTreeMap<_, _> = (1..=3).map(|id| node(id, NodeState::Active)).collect();
        let placement = |replicas: &[u64]| Placement { replicas: ids(replicas), ..Placement::default() };
        let placements = BTreeMap::from([(ShardId(0), placement(&[2, 1, 3])), (ShardId(1), placement(&[2, 3, 1]))]);
        let mut moves = Moves::default();
        let (shard, at) = (ShardId(0), None);
        let (id, from, to) = (0, ids(&[1, 2, 3]), ids(&[2, 1, 3]));
        moves.begin(Move { id, kind: MoveKind::Move, shard, child: None, from, to, state: MoveState::Done, started: at, finished: at });
        let all = placements.keys().copied().collect();
        let (shard, replicas) = next(&placements, &all, &nodes, &ids(&[1, 2, 3]), 3, &moves).expect("one node leads both");
        assert_eq!((shard, replicas[0]), (ShardId(1), NodeId(3)));
    }

    #[test]
    fn a_lost_replica_goes_to_the_first_of_the_avoided_nodes_that_can_have_it_and_load_to_none() {
        let mut nodes: BTreeMap<_, _> = (1..=5).map(|id| node(id, NodeState::Active)).collect();
        let placement = |replicas: &[u64]| Placement { replicas: ids(replicas), ..Placement::default() };
        let placements = BTreeMap::from([(ShardId(0), placement(&[1, 2, 4])), (ShardId(1), placement(&[2, 3, 1]))]);
        let all = placements.keys().copied().collect();
        let chosen = |nodes: &BTreeMap<_, _>, may_hold: &[u64], avoided: &[u64]| {
            let next = |may_hold: &[NodeId]| next(&placements, &all, nodes, may_hold, 3, &Moves::default());
            avoiding(&ids(may_hold), &ids(avoided), next, |(shard, to)| is_repair(&placements[shard].replicas, to, nodes)).map(|(_, to)| to)
        };
        assert!(chosen(&nodes, &[1, 2, 3, 4, 5], &[]).is_some_and(|to| to.contains(&NodeId(5))));
        assert_eq!(chosen(&nodes, &[1, 2, 3, 4, 5], &[5]), None);
        nodes.get_mut(&NodeId(4)).unwrap().state = NodeState::Gone;
        // Node 5 is the emptiest: it would be tried for ever.
        for (avoided, to) in [(&[][..], 5), (&[5], 3), (&[3, 5], 3), (&[1, 3, 5], 3), (&[5, 3], 5)] {
            assert_eq!(chosen(&nodes, &[1, 2, 3, 5], avoided), Some(ids(&[1, 2, to])), "{avoided:?}");
        }
    }

    #[test]
    fn the_metadata_group_has_three_voters_or_five_and_replaces_those_that_leave() {
        let mut nodes: BTreeMap<_, _> = (1..=4).map(|id| node(id, NodeState::Active)).collect();
        let voters = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        assert_eq!(metadata_voters(&nodes, &voters(&[1]), &ids(&[1, 2, 3, 4])), ids(&[1, 2, 3]));
        assert_eq!(metadata_voters(&nodes, &voters(&[1, 2, 3]), &ids(&[1, 2, 4])), ids(&[1, 2, 3]));
        nodes.get_mut(&NodeId(2)).unwrap().state = NodeState::Gone;
        assert_eq!(metadata_voters(&nodes, &voters(&[1, 2, 3]), &ids(&[1, 3, 4])), ids(&[1, 3, 4]));
        nodes.extend((5..=6).map(|id| node(id, NodeState::Active)));
        assert_eq!(metadata_voters(&nodes, &voters(&[1, 3, 4]), &ids(&[1, 3, 4, 5, 6])), ids(&[1, 3, 4, 5, 6]));
    }

    #[test]
    fn a_new_cluster_is_spread_and_stays_as_it_is() {
        for (shards, count) in [(1, 1), (6, 3), (16, 5)] {
            let storage: Vec<NodeId> = (1..=count).map(NodeId).collect();
            let nodes: BTreeMap<_, _> = (1..=count).map(|id| node(id, NodeState::Active)).collect();
            let mut placements = found(&ShardMap::even(shards), &storage, 3);
            let (least, most) = spread(&placements, |p| p.replicas.clone());
            assert!(most - least <= 3);
            assert!(settle(&mut placements, &nodes, &storage, 3) <= 2);
        }
    }

    #[test]
    fn one_node_grows_into_three_and_each_leads_its_share() {
        let storage = ids(&[1, 2, 3]);
        let nodes: BTreeMap<_, _> = (1..=3).map(|id| node(id, NodeState::Active)).collect();
        let mut placements = found(&ShardMap::even(6), &ids(&[1]), 1);
        settle(&mut placements, &nodes, &storage, 3);
        assert!(placements.values().all(|p| p.replicas.len() == 3));
        assert_eq!(spread(&placements, |p| vec![p.replicas[0]]), (2, 2));
    }

    #[test]
    fn a_draining_or_lost_node_gives_all_its_replicas_to_others() {
        let nodes: BTreeMap<_, _> = [(1, NodeState::Active), (2, NodeState::Gone), (3, NodeState::Active), (4, NodeState::Active)]
            .map(|(id, state)| node(id, state))
            .into();
        let mut placements = found(&ShardMap::even(6), &ids(&[1, 2, 3]), 3);
        settle(&mut placements, &nodes, &ids(&[1, 3, 4]), 3);
        assert!(placements.values().all(|p| p.replicas.len() == 3 && !p.replicas.contains(&NodeId(2))));
    }

    #[test]
    fn a_node_without_the_role_of_storage_gives_away_its_replicas_and_its_vote() {
        // Which of four nodes have lost the role; where the replicas and the votes of the first three are then.
        let table: [(&[u64], &[u64], &[u64]); 4] =
            [(&[], &[1, 2, 3], &[1, 2, 3]), (&[4], &[1, 2, 3], &[1, 2, 3]), (&[1], &[2, 3, 4], &[2, 3, 4]), (&[1, 2], &[3, 4], &[3, 4])];
        for (without, replicas, votes) in table {
            let mut nodes: BTreeMap<_, _> = (1..=4).map(|id| node(id, NodeState::Active)).collect();
            without.iter().for_each(|id| nodes.get_mut(&NodeId(*id)).unwrap().roles.storage = false);
            let may_hold: Vec<NodeId> = nodes.values().filter(|node| node.roles.storage).map(|node| node.id).collect();
            let mut placements = found(&ShardMap::even(1), &ids(&[1, 2, 3]), 3);
            settle(&mut placements, &nodes, &may_hold, 3);
            let mut placed = placements[&ShardId(0)].replicas.clone();
            placed.sort_unstable();
            assert_eq!(placed, ids(replicas), "without {without:?}");
            assert_eq!(metadata_voters(&nodes, &ids(&[1, 2, 3]).into_iter().collect(), &may_hold), ids(votes), "without {without:?}");
        }
    }

    #[test]
    fn nothing_moves_off_a_node_that_is_only_out_of_reach() {
        let nodes: BTreeMap<_, _> = (1..=3).map(|id| node(id, NodeState::Active)).collect();
        let mut placements = found(&ShardMap::even(4), &ids(&[1, 2, 3]), 3);
        let before = placements.clone();
        settle(&mut placements, &nodes, &ids(&[1, 3]), 3);
        assert!(before.iter().all(|(shard, p)| p.replicas.iter().all(|n| placements[shard].replicas.contains(n))));
    }

    #[test]
    fn a_shard_that_cannot_move_holds_up_no_other() {
        let nodes: BTreeMap<_, _> = [(1, NodeState::Active), (2, NodeState::Gone), (3, NodeState::Active), (4, NodeState::Active)]
            .map(|(id, state)| node(id, state))
            .into();
        let placements = found(&ShardMap::even(2), &ids(&[1, 2, 3]), 3);
        let next = |may_move: &[u32]| {
            let may_move = may_move.iter().copied().map(ShardId).collect();
            next(&placements, &may_move, &nodes, &ids(&[1, 3, 4]), 3, &Moves::default()).map(|(shard, _)| shard)
        };
        assert_eq!((next(&[0, 1]), next(&[1]), next(&[])), (Some(ShardId(0)), Some(ShardId(1)), None));
    }

    #[test]
    fn a_replica_that_is_missing_or_leaves_is_a_repair_and_a_lighter_load_is_none() {
        let nodes: BTreeMap<_, _> = [(1, NodeState::Active), (2, NodeState::Gone), (3, NodeState::Active), (4, NodeState::Draining)]
            .map(|(id, state)| node(id, state))
            .into();
        let of = |from: &[u64], to: &[u64]| is_repair(&ids(from), &ids(to), &nodes);
        assert!(of(&[1], &[1, 3]) && of(&[1, 2], &[1, 3]) && of(&[4], &[1]));
        assert!(!of(&[1], &[3]) && !of(&[1, 3], &[3]) && !of(&[1, 3], &[3, 1]));
    }

    #[test]
    fn with_nowhere_to_go_a_draining_node_keeps_what_nobody_else_has() {
        let nodes: BTreeMap<_, _> = [(1, NodeState::Draining), (2, NodeState::Active)].map(|(id, state)| node(id, state)).into();
        let mut placements = found(&ShardMap::even(2), &ids(&[1]), 1);
        settle(&mut placements, &nodes, &ids(&[2]), 1);
        assert!(placements.values().all(|p| p.replicas == ids(&[2])));
    }
}
