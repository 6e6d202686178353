//! History of shard operations: replica moves and splits. This is pure state, replicated by the
//! metadata group.
//!
//! An operation is recorded when it is committed and stays in the history after it finishes. The
//! oldest finished operations are evicted first.

use std::fmt;

use model::{NodeId, ShardId, Timestamp};
use serde::{Deserialize, Serialize};

/// Maximum number of operations in the history. Running operations are never evicted.
const MAX_OPERATIONS: usize = 200;

/// Type of a shard operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OperationKind {
    /// The shard's replica set or preferred leader changes.
    Move,
    /// The shard's hash range is split in two.
    Split,
}

/// Progress of a shard operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OperationState {
    /// The operation is in progress.
    Running,
    /// The operation has completed.
    Done,
    /// Another operation on the same shard superseded this one before it completed.
    Replaced,
}

impl fmt::Display for OperationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            OperationKind::Move => "move",
            OperationKind::Split => "split",
        })
    }
}

impl fmt::Display for OperationState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            OperationState::Running => "running",
            OperationState::Done => "done",
            OperationState::Replaced => "replaced",
        })
    }
}

/// A replica move or a shard split. Corresponds to one row of `system.moves`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardOperation {
    /// Monotonically increasing id.
    pub id: u64,
    /// Type of the operation.
    pub kind: OperationKind,
    /// The shard that is moved or split.
    pub shard: ShardId,
    /// The new shard, for a split.
    pub child: Option<ShardId>,
    /// The nodes that held the replicas before the operation.
    pub from: Vec<NodeId>,
    /// The target nodes. For a split, these are the nodes of the new shard.
    pub to: Vec<NodeId>,
    /// Progress of the operation.
    pub state: OperationState,
    /// Start time, by the clock of the proposing node.
    pub started: Option<Timestamp>,
    /// Completion time, by the clock of the node that observed it.
    pub finished: Option<Timestamp>,
}

/// Running and recently finished operations, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OperationHistory {
    next_id: u64,
    operations: Vec<ShardOperation>,
}

impl OperationHistory {
    pub(crate) fn operations(&self) -> &[ShardOperation] {
        &self.operations
    }

    /// Returns the running operation of the given kind on `shard`.
    pub(crate) fn running(&self, kind: OperationKind, shard: ShardId) -> Option<&ShardOperation> {
        self.operations.iter().rev().find(|operation| {
            operation.kind == kind
                && operation.shard == shard
                && operation.state == OperationState::Running
        })
    }

    /// Returns the nodes that may still hold replicas of `shard` besides its target nodes: the
    /// sources of every move since the last completed one.
    pub(crate) fn possible_holders(&self, shard: ShardId) -> impl Iterator<Item = NodeId> {
        let changes = self.operations.iter().rev().filter(move |operation| {
            operation.kind == OperationKind::Move && operation.shard == shard
        });
        changes
            .take_while(|operation| operation.state != OperationState::Done)
            .flat_map(|operation| operation.from.iter().copied())
    }

    /// Returns the number of operations ever started, including evicted ones.
    pub(crate) fn total_started(&self) -> u64 {
        self.next_id
    }

    /// Returns the id of the most recent operation on `shard`.
    pub(crate) fn last_id(&self, shard: ShardId) -> Option<u64> {
        self.operations
            .iter()
            .rev()
            .find(|operation| operation.shard == shard)
            .map(|operation| operation.id)
    }

    /// Records a new operation. It supersedes a running operation of the same kind on the same
    /// shard.
    pub(crate) fn start(&mut self, mut operation: ShardOperation) {
        for other in self.operations.iter_mut().filter(|op| {
            op.kind == operation.kind
                && op.shard == operation.shard
                && op.state == OperationState::Running
        }) {
            other.state = OperationState::Replaced;
            other.finished = operation.started;
        }
        operation.id = self.next_id;
        self.next_id += 1;
        self.operations.push(operation);
        if self.operations.len() > MAX_OPERATIONS
            && let Some(oldest) = self
                .operations
                .iter()
                .position(|operation| operation.state != OperationState::Running)
        {
            self.operations.remove(oldest);
        }
    }

    /// Marks the running operation of the given kind on `shard` as done.
    pub(crate) fn finish(&mut self, kind: OperationKind, shard: ShardId, at: Timestamp) {
        for operation in self.operations.iter_mut().filter(|op| {
            op.kind == kind && op.shard == shard && op.state == OperationState::Running
        }) {
            operation.state = OperationState::Done;
            operation.finished = Some(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(shard: u32, at: i64) -> ShardOperation {
        ShardOperation {
            id: 0,
            kind: OperationKind::Move,
            shard: ShardId(shard),
            child: None,
            from: vec![NodeId(1)],
            to: vec![NodeId(2)],
            state: OperationState::Running,
            started: Some(Timestamp(at)),
            finished: None,
        }
    }

    #[test]
    fn oldest_finished_operations_are_evicted_first() {
        let mut history = OperationHistory::default();
        history.start(operation(7, 0));
        for shard in 0..MAX_OPERATIONS as u32 + 50 {
            history.start(operation(100 + shard, 1));
            history.finish(OperationKind::Move, ShardId(100 + shard), Timestamp(2));
        }
        assert_eq!(history.operations().len(), MAX_OPERATIONS);
        assert_eq!(
            history
                .running(OperationKind::Move, ShardId(7))
                .map(|operation| operation.id),
            Some(0),
            "running operations are not evicted"
        );
        assert_eq!(history.running(OperationKind::Split, ShardId(7)), None);
        let mut history = OperationHistory::default();
        history.start(operation(7, 0));
        history.start(operation(7, 5));
        let states: Vec<_> = history
            .operations()
            .iter()
            .map(|op| (op.state, op.finished))
            .collect();
        assert_eq!(
            states,
            [
                (OperationState::Replaced, Some(Timestamp(5))),
                (OperationState::Running, None)
            ]
        );
    }

    #[test]
    fn source_nodes_may_hold_a_shard_until_a_move_completes() {
        let moved = |from, to| ShardOperation {
            from: vec![NodeId(from)],
            to: vec![NodeId(to)],
            ..operation(7, 0)
        };
        let holders =
            |history: &OperationHistory| history.possible_holders(ShardId(7)).collect::<Vec<_>>();
        let mut history = OperationHistory::default();
        history.start(moved(1, 2));
        history.finish(OperationKind::Move, ShardId(7), Timestamp(1));
        assert_eq!(holders(&history), []);
        history.start(moved(2, 3));
        history.start(operation(8, 0));
        history.start(moved(3, 4));
        assert_eq!(holders(&history), [NodeId(3), NodeId(2)]);
    }
}
