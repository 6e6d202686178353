//! Whom the leader of the metadata group asks at one look at nodes and places: a pure choice.
//!
//! In a small cluster that is everybody, each time. In a large one some have their turn at each look, and the next ones at the next, so
//! that a look costs others no more than before. What is on its way is asked about every time: the next move waits for it.

use std::collections::BTreeSet;

use model::{NodeId, ShardId};

use crate::metadata::State;
use crate::moves::{MoveKind, MoveState};

/// So many nodes, and leaders of so many shards, have their turn at one look.
pub(crate) const ASKED_AT_ONCE: usize = 256;
/// Nodes that keep nothing are asked at every Nth look.
const LOOKS_PER_ROLL_CALL: u64 = 10;

/// Who had the last turn.
#[derive(Default)]
pub(crate) struct Turns {
    keeper: Option<NodeId>,
    other: Option<NodeId>,
    shard: Option<ShardId>,
    /// Looks so far.
    looks: u64,
}

impl Turns {
    /// The nodes that are asked at the next look whether they are there.
    pub(crate) fn nodes(&mut self, state: &State) -> Vec<NodeId> {
        self.looks += 1;
        let keepers = state.keepers();
        let (keepers, others): (Vec<NodeId>, Vec<NodeId>) = state.nodes.keys().copied().partition(|node| keepers.contains(node));
        let mut asked = next(&keepers, &mut self.keeper);
        if self.looks.is_multiple_of(LOOKS_PER_ROLL_CALL) {
            asked.extend(next(&others, &mut self.other));
        }
        asked
    }

    /// The shards whose leaders are asked who votes: those of `moving`, those that were given other places, and whose turn it is.
    pub(crate) fn shards(&mut self, state: &State, moving: impl Iterator<Item = ShardId>) -> Vec<ShardId> {
        let all: Vec<ShardId> = state.placements.keys().copied().collect();
        let placed = state.moves.lines().iter().filter(|line| line.kind == MoveKind::Move && line.state == MoveState::Running);
        let asked: BTreeSet<ShardId> = moving.chain(placed.map(|line| line.shard)).chain(next(&all, &mut self.shard)).collect();
        asked.into_iter().collect()
    }
}

/// Those after the one that had the last turn, and round to the first again. `all` are in order.
fn next<T: Copy + Ord>(all: &[T], last: &mut Option<T>) -> Vec<T> {
    let (before, after) = all.split_at(all.partition_point(|one| Some(*one) <= *last));
    let next: Vec<T> = after.iter().chain(before).take(ASKED_AT_ONCE).copied().collect();
    *last = next.last().copied();
    next
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;
    use crate::metadata::command::{Command, Decided};
    use crate::nodes::NodeInfo;
    use crate::shard_map::ShardMap;

    /// Storage nodes from number 1 on, then those that only answer queries.
    fn cluster(storage: u64, query: u64, shards: u32) -> State {
        let roles = |id| if id <= storage { "storage" } else { "query" }.parse().unwrap();
        let node = |id| NodeInfo { roles: roles(id), ..NodeInfo::numbered(id) };
        let (shards, nodes) = (ShardMap::even(shards), (1..=storage + query).map(node).collect());
        let mut state = State::default();
        assert_eq!(state.apply(&Command::Found { cluster: 1, shards, replication: 3, nodes }), Decided::Done);
        state
    }

    #[test]
    fn a_small_cluster_is_asked_whole_at_every_look() {
        let (state, mut turns) = (cluster(5, 2, 200), Turns::default());
        for look in 1..=20 {
            let nodes = if look % LOOKS_PER_ROLL_CALL == 0 { 7 } else { 5 };
            assert_eq!(turns.nodes(&state), (1..=nodes).map(NodeId).collect::<Vec<_>>());
            assert_eq!(turns.shards(&state, iter::empty()), (0..200).map(ShardId).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_look_asks_no_more_in_a_large_cluster_and_all_have_their_turn() {
        let (state, mut turns) = (cluster(1_000, 300, 10_000), Turns::default());
        let (mut nodes, mut shards) = (BTreeSet::new(), BTreeSet::new());
        for _ in 0..40 {
            let (asked, leaders) = (turns.nodes(&state), turns.shards(&state, iter::empty()));
            assert!(asked.len() <= 2 * ASKED_AT_ONCE && leaders.len() == ASKED_AT_ONCE);
            nodes.extend(asked);
            shards.extend(leaders);
        }
        assert_eq!((nodes.len(), shards.len()), (1_300, 10_000));
    }

    #[test]
    fn what_is_on_its_way_is_asked_about_at_every_look() {
        let (mut state, mut turns) = (cluster(1_000, 0, 10_000), Turns::default());
        let (placed, seen) = (ShardId(9_000), ShardId(5_000));
        let were = state.placements[&placed].replicas.clone();
        let replicas = [4, 5, 6].map(NodeId).to_vec();
        assert_eq!(state.apply(&Command::Place { shard: placed, were, replicas, asked: None }), Decided::Done);
        for _ in 0..40 {
            let asked = turns.shards(&state, iter::once(seen));
            assert!(asked.contains(&placed) && asked.contains(&seen) && asked.len() <= ASKED_AT_ONCE + 2);
        }
    }
}
