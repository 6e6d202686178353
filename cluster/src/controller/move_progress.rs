//! Stall detection for replica moves, based on the progress that the metadata leader observes at
//! each poll. Performs no I/O.
//!
//! Each new replica is tracked separately. Otherwise a replica that keeps following an active shard
//! would mask another one whose disk is full.

use std::collections::BTreeMap;
use std::time::Duration;

use model::NodeId;
use tokio::time::Instant;

use crate::raft::status::ReplicaProgress;

/// Source and destination of a move. The stall timer restarts when any field changes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MoveAttempt {
    pub(crate) voters: Vec<NodeId>,
    /// The target nodes that are not voters yet.
    pub(crate) new_nodes: Vec<NodeId>,
    /// Sum of the incarnations of `new_nodes`. It changes when one of them restarts.
    pub(crate) incarnation_sum: u64,
}

/// Progress of one replica move.
pub(crate) struct MoveProgress {
    attempt: MoveAttempt,
    /// The highest progress of each new replica, and the last time it advanced or was caught up.
    replicas: BTreeMap<NodeId, (ReplicaProgress, Instant)>,
    /// The last time any new replica advanced.
    last_progress: Instant,
}

impl MoveProgress {
    pub(crate) fn new(attempt: MoveAttempt, now: Instant) -> MoveProgress {
        MoveProgress {
            replicas: attempt
                .new_nodes
                .iter()
                .map(|&node| (node, (ReplicaProgress::default(), now)))
                .collect(),
            attempt,
            last_progress: now,
        }
    }

    pub(crate) fn tracks(&self, attempt: &MoveAttempt) -> bool {
        self.attempt == *attempt
    }

    /// Records the progress of a new replica, along with the leader's progress sampled just before.
    pub(crate) fn record(
        &mut self,
        node: NodeId,
        progress: ReplicaProgress,
        leader: ReplicaProgress,
        now: Instant,
    ) {
        let Some((best, last_progress)) = self.replicas.get_mut(&node) else {
            return;
        };
        if best.field_max(progress) != *best {
            (*best, *last_progress, self.last_progress) = (best.field_max(progress), now, now);
        } else if leader.complete_index.is_some()
            && progress.complete_index >= leader.complete_index
        {
            *last_progress = now;
        }
    }

    /// Returns the new replicas that are behind and have not advanced within `timeout`, or all new
    /// replicas if the move has made no progress at all. Returns `None` if the move is progressing.
    pub(crate) fn stalled_nodes(&self, timeout: Duration, now: Instant) -> Option<Vec<NodeId>> {
        let stalled: Vec<NodeId> = self
            .replicas
            .iter()
            .filter(|(_, (_, last_progress))| now - *last_progress >= timeout)
            .map(|(node, _)| *node)
            .collect();
        if stalled.is_empty() {
            (now - self.last_progress >= timeout).then(|| self.attempt.new_nodes.clone())
        } else {
            Some(stalled)
        }
    }
}

#[cfg(test)]
mod tests {
    use model::LogIndex;

    use super::*;

    /// Returns the stalled nodes after one minute. `progress` gives the progress of the leader and
    /// of two new replicas at each second.
    fn stalled_after_a_minute(progress: impl Fn(u64) -> [ReplicaProgress; 3]) -> Option<Vec<u64>> {
        let new_nodes = [NodeId(1), NodeId(2)];
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut tracker = MoveProgress::new(
            MoveAttempt {
                voters: vec![NodeId(9)],
                new_nodes: new_nodes.to_vec(),
                incarnation_sum: 2,
            },
            start,
        );
        for second in 0..=60 {
            let [leader, first, other] = progress(second);
            tracker.record(new_nodes[0], first, leader, at(second));
            tracker.record(new_nodes[1], other, leader, at(second));
        }
        tracker
            .stalled_nodes(Duration::from_secs(10), at(60))
            .map(|stalled| stalled.iter().map(|node| node.0).collect())
    }

    #[test]
    fn move_stalls_on_a_lagging_replica_that_makes_no_progress() {
        let complete = |index| ReplicaProgress {
            complete_index: Some(LogIndex(index)),
            received_bytes: 0,
        };
        let nothing = ReplicaProgress::default();
        let receiving = |received| ReplicaProgress {
            complete_index: None,
            received_bytes: received,
        };

        assert_eq!(
            stalled_after_a_minute(|second| [complete(second + 5), complete(second), nothing]),
            Some(vec![2]),
            "active shard"
        );
        assert_eq!(
            stalled_after_a_minute(|_| [complete(5), complete(5), nothing]),
            Some(vec![2]),
            "idle shard"
        );
        assert_eq!(
            stalled_after_a_minute(|second| [complete(5), complete(5), receiving(second)]),
            None
        );
        assert_eq!(
            stalled_after_a_minute(|second| [complete(5), complete(5), receiving(second % 7)]),
            Some(vec![2]),
            "a file transfer keeps restarting"
        );
        assert_eq!(
            stalled_after_a_minute(|_| [complete(5); 3]),
            Some(vec![1, 2]),
            "caught up but never promoted"
        );
    }
}
