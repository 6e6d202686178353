//! The limit on concurrent replica moves per node. Performs no I/O.
//!
//! A move occupies a slot on the shard's leader, which sends the files, and on each node that
//! receives them. Repairs count only other repairs, so they never wait for rebalancing.

use std::collections::{BTreeMap, BTreeSet};

use model::{NodeId, ShardId};

/// The moves in progress on one node.
#[derive(Clone, Copy, Debug, Default)]
struct NodeMoves {
    all: usize,
    repairs: usize,
}

/// The moves in progress, by node.
#[derive(Debug)]
pub(crate) struct MoveSlots {
    limit: usize,
    leaders: BTreeMap<ShardId, NodeId>,
    moves: BTreeMap<NodeId, NodeMoves>,
    moving_shards: BTreeSet<ShardId>,
}

impl MoveSlots {
    /// Creates `limit` free slots on every node.
    pub(crate) fn new(limit: usize) -> MoveSlots {
        MoveSlots {
            limit,
            leaders: BTreeMap::new(),
            moves: BTreeMap::new(),
            moving_shards: BTreeSet::new(),
        }
    }

    pub(crate) fn unlimited() -> MoveSlots {
        MoveSlots::new(usize::MAX)
    }

    /// Records the node that would send the files of `shard`.
    pub(crate) fn set_leader(&mut self, shard: ShardId, leader: NodeId) {
        self.leaders.insert(shard, leader);
    }

    /// Returns whether `node` can take part in one more move.
    pub(crate) fn has_free_slot(&self, node: NodeId, is_repair: bool) -> bool {
        let moves = self.moves.get(&node).copied().unwrap_or_default();
        let occupied = if is_repair { moves.repairs } else { moves.all };
        occupied < self.limit
    }

    /// Returns whether the replicas of `shard` may start to change from `from` to `to`. A running
    /// move may always be redirected, or it could wait for its own slot.
    pub(crate) fn admits(
        &self,
        shard: ShardId,
        from: &[NodeId],
        to: &[NodeId],
        is_repair: bool,
    ) -> bool {
        self.moving_shards.contains(&shard)
            || self
                .participants(shard, from, to)
                .into_iter()
                .all(|node| self.has_free_slot(node, is_repair))
    }

    /// Records that the replicas of `shard` are changing from `from` to `to`.
    pub(crate) fn occupy(
        &mut self,
        shard: ShardId,
        from: &[NodeId],
        to: &[NodeId],
        is_repair: bool,
    ) {
        for node in self.participants(shard, from, to) {
            self.moving_shards.insert(shard);
            let moves = self.moves.entry(node).or_default();
            moves.all += 1;
            moves.repairs += usize::from(is_repair);
        }
    }

    /// Returns the nodes that send or receive files; none if the change adds no replica.
    fn participants(&self, shard: ShardId, from: &[NodeId], to: &[NodeId]) -> BTreeSet<NodeId> {
        let mut nodes: BTreeSet<NodeId> = to
            .iter()
            .copied()
            .filter(|node| !from.contains(node))
            .collect();
        if !nodes.is_empty() {
            nodes.extend(self.leaders.get(&shard));
        }
        nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn move_occupies_its_sender_and_receiver_but_does_not_delay_a_repair() {
        let mut slots = MoveSlots::new(1);
        for (shard, leader) in [(0, 1), (1, 1), (2, 2)] {
            slots.set_leader(ShardId(shard), NodeId(leader));
        }
        let from = [1, 2].map(NodeId);
        slots.occupy(ShardId(0), &from, &[1, 3].map(NodeId), false);
        let admits = |shard, to: [u64; 2], is_repair| {
            slots.admits(ShardId(shard), &from, &to.map(NodeId), is_repair)
        };
        assert!(!admits(1, [1, 4], false), "the sender is busy");
        assert!(!admits(2, [2, 3], false), "the receiver is busy");
        assert!(admits(2, [2, 4], false), "other nodes");
        assert!(admits(1, [2, 1], false), "a change of leader");
        assert!(admits(1, [1, 3], true), "a repair");
        assert!(admits(0, [1, 4], false), "a new destination");
    }
}
