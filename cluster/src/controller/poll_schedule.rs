//! Selects the nodes and shards that the balancer probes in each pass. Performs no I/O.
//!
//! A small cluster is probed in full every time. A large one is probed in round-robin batches,
//! which limits the cost of a pass. Shards that are being moved are probed in every pass, because
//! the next move waits for them. While the placement needs no change, only a few other shards are.

use std::collections::BTreeSet;

use model::{NodeId, ShardId};

use crate::state::ClusterState;
use crate::state::operations::{OperationKind, OperationState};

/// Maximum number of nodes, and of shard leaders, in one round-robin batch.
pub(crate) const PROBE_BATCH_SIZE: usize = 256;
/// Number of shard leaders in a batch while the placement needs no change.
pub(crate) const SETTLED_BATCH_SIZE: usize = 8;
/// Nodes that store no data are probed once in this many passes.
const POLLS_PER_STATELESS_PROBE: u64 = 10;

/// Round-robin cursors: the last node and shard that were probed.
#[derive(Default)]
pub(crate) struct PollSchedule {
    last_storage_node: Option<NodeId>,
    last_stateless_node: Option<NodeId>,
    last_shard: Option<ShardId>,
    /// Number of passes so far.
    polls: u64,
}

impl PollSchedule {
    /// Returns the nodes to probe for liveness in the next pass.
    pub(crate) fn next_nodes(&mut self, state: &ClusterState) -> Vec<NodeId> {
        self.polls += 1;
        let storage_nodes = state.replica_holders();
        let (storage_nodes, stateless_nodes): (Vec<NodeId>, Vec<NodeId>) = state
            .nodes
            .keys()
            .copied()
            .partition(|node| storage_nodes.contains(node));
        let mut selected = next_batch(
            &storage_nodes,
            &mut self.last_storage_node,
            PROBE_BATCH_SIZE,
        );
        if self.polls.is_multiple_of(POLLS_PER_STATELESS_PROBE) {
            selected.extend(next_batch(
                &stateless_nodes,
                &mut self.last_stateless_node,
                PROBE_BATCH_SIZE,
            ));
        }
        selected
    }

    /// Returns the shards whose leaders are probed for their voters: those in `moving`, those with
    /// a running move in the metadata, and the next `batch_size` shards in turn.
    pub(crate) fn next_shards(
        &mut self,
        state: &ClusterState,
        moving: impl Iterator<Item = ShardId>,
        batch_size: usize,
    ) -> Vec<ShardId> {
        let all: Vec<ShardId> = state.placements.keys().copied().collect();
        let running_moves = state.operations.operations().iter().filter(|operation| {
            operation.kind == OperationKind::Move && operation.state == OperationState::Running
        });
        let selected: BTreeSet<ShardId> = moving
            .chain(running_moves.map(|operation| operation.shard))
            .chain(next_batch(&all, &mut self.last_shard, batch_size))
            .collect();
        selected.into_iter().collect()
    }
}

/// Returns the next batch after the cursor `last`, wrapping around, and advances the cursor. `all`
/// must be sorted.
fn next_batch<T: Copy + Ord>(all: &[T], last: &mut Option<T>, size: usize) -> Vec<T> {
    let (before, after) = all.split_at(all.partition_point(|item| Some(*item) <= *last));
    let batch: Vec<T> = after.iter().chain(before).take(size).copied().collect();
    *last = batch.last().copied();
    batch
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;
    use crate::state::command::{Command, CommandResult};
    use crate::state::node_info::NodeInfo;
    use crate::state::shard_map::ShardMap;

    /// Builds a cluster with `storage` storage nodes, numbered from 1, followed by `query`
    /// query-only nodes.
    fn cluster(storage: u64, query: u64, shards: u32) -> ClusterState {
        let roles = |id| {
            if id <= storage { "storage" } else { "query" }
                .parse()
                .unwrap()
        };
        let node = |id| NodeInfo {
            roles: roles(id),
            ..NodeInfo::for_test(id)
        };
        let shards = ShardMap::even(shards);
        let nodes = (1..=storage + query).map(node).collect();
        let mut state = ClusterState::default();
        assert_eq!(
            state.apply(&Command::Bootstrap {
                version: crate::ClusterVersion::LATEST,
                cluster: 1,
                shards,
                replication: 3,
                nodes
            }),
            CommandResult::Done
        );
        state
    }

    #[test]
    fn small_cluster_is_fully_probed_in_every_pass() {
        let state = cluster(5, 2, 200);
        let mut schedule = PollSchedule::default();
        for poll in 1..=20 {
            let nodes = if poll % POLLS_PER_STATELESS_PROBE == 0 {
                7
            } else {
                5
            };
            assert_eq!(
                schedule.next_nodes(&state),
                (1..=nodes).map(NodeId).collect::<Vec<_>>()
            );
            assert_eq!(
                schedule.next_shards(&state, iter::empty(), PROBE_BATCH_SIZE),
                (0..200).map(ShardId).collect::<Vec<_>>()
            );
        }
    }

    #[test]
    #[ignore = "slow"]
    fn large_cluster_is_covered_in_bounded_batches() {
        let state = cluster(1_000, 300, 10_000);
        let mut schedule = PollSchedule::default();
        let mut nodes = BTreeSet::new();
        let mut shards = BTreeSet::new();
        for _ in 0..40 {
            let selected = schedule.next_nodes(&state);
            let leaders = schedule.next_shards(&state, iter::empty(), PROBE_BATCH_SIZE);
            assert!(selected.len() <= 2 * PROBE_BATCH_SIZE && leaders.len() == PROBE_BATCH_SIZE);
            nodes.extend(selected);
            shards.extend(leaders);
        }
        assert_eq!((nodes.len(), shards.len()), (1_300, 10_000));
    }

    #[test]
    #[ignore = "slow"]
    fn moving_shards_are_probed_in_every_pass() {
        let mut state = cluster(1_000, 0, 10_000);
        let mut schedule = PollSchedule::default();
        let placed = ShardId(9_000);
        let tracked = ShardId(5_000);
        let previous = state.placements[&placed].replicas.clone();
        let replicas = [4, 5, 6].map(NodeId).to_vec();
        assert_eq!(
            state.apply(&Command::SetPlacement {
                shard: placed,
                expected: previous,
                replicas,
                requested_at: model::Timestamp(0)
            }),
            CommandResult::Done
        );
        for _ in 0..40 {
            let selected = schedule.next_shards(&state, iter::once(tracked), SETTLED_BATCH_SIZE);
            assert!(
                selected.contains(&placed)
                    && selected.contains(&tracked)
                    && selected.len() <= SETTLED_BATCH_SIZE + 2
            );
        }
    }
}
