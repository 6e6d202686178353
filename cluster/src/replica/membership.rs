//! Leadership and membership of a shard's group, as seen by the local replica.

use std::time::Duration;

use model::{NodeId, Term};
use openraft::async_runtime::WatchReceiver;

use super::Replica;
use crate::raft::group;
use crate::{Error, Result};

/// A leader that no quorum has acknowledged for this long is considered partitioned.
const PARTITION_TIMEOUT: Duration = Duration::from_secs(3);

impl Replica {
    /// Returns the group's leader, as far as this replica knows.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.parts
            .raft
            .metrics()
            .borrow_watched()
            .current_leader
            .map(NodeId)
    }

    /// Returns the replica's current term.
    pub(crate) fn term(&self) -> Term {
        Term(self.parts.raft.metrics().borrow_watched().current_term)
    }

    /// Returns the staleness of this replica's data if it considers itself the leader.
    pub(crate) fn leader_staleness(&self) -> Option<Duration> {
        let age = group::quorum_ack_age(&self.parts.raft, &self.parts.log)?;
        // No other leader can have been elected within the lease.
        Some(if age < self.parts.timeouts.min_election() {
            Duration::ZERO
        } else {
            age
        })
    }

    /// Fails on a leader that has lost its quorum, so that its writers look for another at once.
    pub(super) fn ensure_quorum(&self) -> Result<()> {
        if self.log().lease().admit_request() {
            Ok(())
        } else {
            Err(self.not_leader_error())
        }
    }

    /// Returns whether this replica considers itself the leader but has lost contact with a quorum.
    pub(crate) fn is_partitioned(&self) -> bool {
        self.leader_staleness()
            .is_some_and(|age| age > self.parts.timeouts.scale(PARTITION_TIMEOUT))
    }

    /// Returns the error for a request that only the leader can serve.
    pub(crate) fn not_leader_error(&self) -> Error {
        let me = NodeId(*self.parts.raft.node_id());
        Error::NotLeader {
            shard: self.parts.shard,
            leader: self.leader().filter(|leader| *leader != me),
        }
    }

    /// Returns the voters if the latest membership is applied and not joint; otherwise an empty
    /// list.
    pub(crate) fn committed_voters(&self) -> Vec<NodeId> {
        let metrics = self.parts.raft.metrics().borrow_watched().clone();
        let membership = &metrics.membership_config;
        if *membership.log_id() <= metrics.last_applied
            && membership.membership().get_joint_config().len() == 1
        {
            membership.voter_ids().map(NodeId).collect()
        } else {
            Vec::new()
        }
    }

    /// Returns the voters of the latest membership in the log.
    pub(crate) fn voters(&self) -> Vec<NodeId> {
        self.parts.raft.voter_ids().map(NodeId).collect()
    }

    /// Returns all members of the latest membership in the log.
    pub(crate) fn members(&self) -> Vec<NodeId> {
        group::membership(&self.parts.raft)
            .nodes()
            .map(|(id, _)| NodeId(*id))
            .collect()
    }

    /// Returns whether this replica is a voter in the latest membership.
    pub(crate) fn is_voter(&self) -> bool {
        self.is_in_membership() && self.voters().contains(&NodeId(*self.parts.raft.node_id()))
    }

    /// Returns whether the latest membership contains this replica's id.
    pub(crate) fn is_in_membership(&self) -> bool {
        self.parts
            .log
            .is_in_membership(&group::membership(&self.parts.raft))
    }
}
