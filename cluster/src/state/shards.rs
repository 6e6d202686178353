//! Shard placement, moves and splits in the cluster state.

use std::sync::Arc;

use model::{Epoch, NodeId, ShardId, Timestamp};
use serde::{Deserialize, Serialize};

use super::ClusterState;
use crate::state::command::CommandResult;
use crate::state::operations::{OperationKind, OperationState, ShardOperation};
use crate::state::shard_map::ShardRange;

/// The desired placement of a shard's replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Placement {
    /// The group's initial voters, excluding those that have since left. Only they may bootstrap
    /// the group, and their replicas have the well-known bootstrap ids.
    pub(crate) initial_voters: Vec<NodeId>,
    /// The nodes that should hold replicas. The first is the preferred leader.
    pub(crate) replicas: Vec<NodeId>,
    /// Whether the shard has ever moved. If so, its group exists and must not be bootstrapped
    /// again.
    pub(crate) has_moved: bool,
    /// The parent shard and this shard's first range version, if a split created it. Such a group
    /// is never bootstrapped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) split_from: Option<(ShardId, Epoch)>,
}

/// A split in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingSplit {
    /// The child shard.
    pub(crate) child: ShardId,
    /// First hash of the range.
    pub(crate) start: u64,
    /// First hash of the child shard.
    pub(crate) at: u64,
    /// Last hash of the range, inclusive.
    pub(crate) last: u64,
    /// The version of the range being split.
    pub(crate) version: Epoch,
}

impl ClusterState {
    /// Returns the ranges of all shards. There are none before the cluster is initialized.
    pub(crate) fn ranges(&self) -> &[ShardRange] {
        self.shards.as_ref().map_or(&[], |map| &map.ranges)
    }

    /// Returns a shard id that has never been used.
    pub(super) fn next_shard_id(&self) -> u32 {
        let used = self
            .shards
            .iter()
            .flat_map(|map| map.ranges.iter().map(|r| r.shard))
            .chain(self.splits.values().map(|s| s.child));
        used.map(|shard| shard.0 + 1)
            .max()
            .unwrap_or(0)
            .max(self.next_shard)
    }

    pub(super) fn set_placement(
        &mut self,
        shard: ShardId,
        expected: &[NodeId],
        replicas: &[NodeId],
        requested_at: Timestamp,
    ) -> CommandResult {
        match Arc::make_mut(&mut self.placements).get_mut(&shard) {
            // A retry after a lost response.
            Some(placement) if placement.replicas == replicas => return CommandResult::Done,
            Some(placement) if placement.replicas == expected && !replicas.is_empty() => {
                if !replicas.iter().all(|node| expected.contains(node))
                    || replicas.len() != expected.len()
                {
                    // A node that returns later starts empty and must not bootstrap the group.
                    placement
                        .initial_voters
                        .retain(|voter| replicas.contains(voter));
                    placement.has_moved = true;
                }
                placement.replicas = replicas.to_vec();
            }
            _ => return CommandResult::PreconditionFailed,
        }

        let added = replicas.iter().filter(|node| !expected.contains(node));
        self.reset_erasure_confirmations(added.copied());
        let from = expected.to_vec();
        let to = replicas.to_vec();
        self.start_operation(ShardOperation {
            id: 0,
            kind: OperationKind::Move,
            shard,
            child: None,
            from,
            to,
            state: OperationState::Running,
            started: Some(requested_at),
            finished: None,
        });
        CommandResult::Done
    }

    fn start_operation(&mut self, operation: ShardOperation) {
        Arc::make_mut(&mut self.operations).start(operation);
    }

    pub(super) fn has_shard(&self, shard: ShardId) -> bool {
        self.shards
            .as_ref()
            .is_some_and(|map| map.range_of_shard(shard).is_some())
            || self.splits.values().any(|pending| pending.child == shard)
    }

    /// Starts a split, allocating the child's id unless one is given. The shard map is unchanged
    /// until the split completes.
    pub(super) fn start_split(
        &mut self,
        shard: ShardId,
        child: Option<ShardId>,
        at: u64,
        version: Epoch,
        requested_at: Timestamp,
    ) -> CommandResult {
        let Some(range) = self
            .shards
            .as_ref()
            .and_then(|map| map.range_of_shard(shard))
        else {
            return CommandResult::PreconditionFailed;
        };
        if let Some(pending) = self.splits.get(&shard) {
            return if pending.at == at {
                CommandResult::SplitStarted {
                    child: pending.child,
                }
            } else {
                CommandResult::PreconditionFailed
            };
        }
        if range.version != version || at <= range.start || at > range.last {
            return CommandResult::PreconditionFailed;
        }

        let start = range.start;
        let last = range.last;
        let child = child.unwrap_or_else(|| ShardId(self.next_shard_id()));
        Arc::make_mut(&mut self.splits).insert(
            shard,
            PendingSplit {
                child,
                start,
                at,
                last,
                version,
            },
        );

        let to = self
            .placements
            .get(&shard)
            .map(|placement| placement.replicas.clone())
            .unwrap_or_default();
        let kind = OperationKind::Split;
        let from = to.clone();
        let state = OperationState::Running;
        self.start_operation(ShardOperation {
            id: 0,
            kind,
            shard,
            child: Some(child),
            from,
            to,
            state,
            started: Some(requested_at),
            finished: None,
        });
        CommandResult::SplitStarted { child }
    }

    pub(super) fn complete_split(
        &mut self,
        shard: ShardId,
        child: ShardId,
        at: Timestamp,
    ) -> CommandResult {
        let Some(pending) = self
            .splits
            .get(&shard)
            .copied()
            .filter(|pending| pending.child == child)
        else {
            return CommandResult::Done;
        };

        Arc::make_mut(&mut self.splits).remove(&shard);
        let map = self
            .shards
            .as_mut()
            .expect("the parent shard is in the shard map");
        Arc::make_mut(map).split(shard, child, pending.at);

        let mut replicas = self
            .placements
            .get(&shard)
            .map(|placement| placement.replicas.clone())
            .unwrap_or_default();
        if !replicas.is_empty() {
            // Prefer a different leader for the child, so that the split spreads the load.
            replicas.rotate_left(1);
        }

        // The parent is being moved, so both halves stay on the old nodes until the new replicas
        // have caught up.
        let old_holders: Vec<NodeId> = self.operations.possible_holders(shard).collect();
        if !old_holders.is_empty() {
            let kind = OperationKind::Move;
            let to = replicas.clone();
            let state = OperationState::Running;
            self.start_operation(ShardOperation {
                id: 0,
                kind,
                shard: child,
                child: None,
                from: old_holders,
                to,
                state,
                started: Some(at),
                finished: None,
            });
        }

        let split_from = Some((shard, Epoch(pending.version.0 + 1)));
        Arc::make_mut(&mut self.placements).insert(
            child,
            Placement {
                initial_voters: replicas.clone(),
                replicas,
                split_from,
                has_moved: false,
            },
        );
        Arc::make_mut(&mut self.operations).finish(OperationKind::Split, shard, at);
        CommandResult::Done
    }
}
