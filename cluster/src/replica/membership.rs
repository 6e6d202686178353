//! Who leads a shard's group and who belongs to it, as far as this member knows.

use std::time::Duration;

use model::{NodeId, Term};
use openraft::async_runtime::WatchReceiver;

use super::Replica;
use crate::Error;
use crate::group::{self, LEASE};

/// A leader that no majority has answered for so long is cut off.
pub(crate) const CUT_OFF_AFTER: Duration = Duration::from_secs(3);

impl Replica {
    /// Who leads the group, as far as this member knows; itself only while it may.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.parts.raft.metrics().borrow_watched().current_leader.map(NodeId)
    }

    /// The term that this member is in.
    pub(crate) fn term(&self) -> Term {
        Term(self.parts.raft.metrics().borrow_watched().current_term)
    }

    /// How old the rows of this member are as the leader's, if it takes itself for that.
    pub(crate) fn age_as_leader(&self) -> Option<Duration> {
        let age = group::age_as_leader(&self.parts.raft, &self.parts.log)?;
        // Within the lease no other can have been elected.
        Some(if age < LEASE { Duration::ZERO } else { age })
    }

    /// Whether it takes itself for the leader and no majority has answered it for a while.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.age_as_leader().is_some_and(|age| age > CUT_OFF_AFTER)
    }

    /// The error of one who asked this member for what only a leader does.
    pub(crate) fn not_here(&self) -> Error {
        let me = NodeId(*self.parts.raft.node_id());
        Error::NotHere { shard: self.parts.shard, leader: self.leader().filter(|leader| *leader != me) }
    }

    /// The members that vote, if that is agreed on for good.
    pub(crate) fn agreed_voters(&self) -> Vec<NodeId> {
        let metrics = self.parts.raft.metrics().borrow_watched().clone();
        let membership = &metrics.membership_config;
        match *membership.log_id() <= metrics.last_applied && membership.membership().get_joint_config().len() == 1 {
            true => membership.voter_ids().map(NodeId).collect(),
            false => Vec::new(),
        }
    }

    /// The members that vote by the newest membership in the log.
    pub(crate) fn voters(&self) -> Vec<NodeId> {
        self.parts.raft.voter_ids().map(NodeId).collect()
    }

    /// All members by the newest membership in the log.
    pub(crate) fn members(&self) -> Vec<NodeId> {
        group::membership(&self.parts.raft).nodes().map(|(id, _)| NodeId(*id)).collect()
    }

    /// Whether that membership has this replica, by its number.
    pub(crate) fn is_named(&self) -> bool {
        self.parts.log.is_named(&group::membership(&self.parts.raft))
    }
}
