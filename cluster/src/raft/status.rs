//! The status of a replica as reported to other nodes, and predicates on replication progress.

use std::collections::BTreeSet;

use model::{Epoch, LogIndex, NodeId, ReplicaId, Term};
use openraft::RaftMetrics;
use serde::{Deserialize, Serialize};

use super::types::TypeConfig;

/// Maximum lag, in log entries, at which a member may be promoted to voter or become the leader.
const MAX_LAG_ENTRIES: u64 = 64;
/// A recovered shard continues at a multiple of this term. Elections never reach it: at one per
/// second they would take 30 years.
pub(crate) const TERMS_PER_GENERATION: u64 = 1_000_000_000;

/// The status of a Raft group as seen by one node's replica.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ReplicaStatus {
    pub(crate) leader: Option<NodeId>,
    pub(crate) term: Term,
    /// The id of this node's replica, if it has one.
    pub(crate) replica: Option<ReplicaId>,
    /// The voters; empty during a membership change.
    pub(crate) voters: Vec<NodeId>,
    /// The voter sets of the latest membership in the log. During a change there are two, and a
    /// quorum of each is required.
    pub(crate) voter_sets: Vec<BTreeSet<NodeId>>,
    /// All nodes in that membership, including learners.
    pub(crate) members: Vec<NodeId>,
    /// Whether that membership contains this node's replica id.
    pub(crate) is_in_membership: bool,
    /// Term and index of the last entry in this node's log, if any.
    pub(crate) last_log_id: Option<(Term, LogIndex)>,
    /// Catch-up progress of this node's replica.
    pub(crate) progress: Option<ReplicaProgress>,
    /// The reason why this node's replica has stopped, if it has.
    pub(crate) stop_reason: Option<String>,
    /// The state of the replica's hash range.
    pub(crate) range: Option<RangeStatus>,
    /// Whether this node had a replica whose directory is now missing.
    pub(crate) is_dir_missing: bool,
}

/// The state of a replica's hash range.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct RangeStatus {
    pub(crate) version: Epoch,
    /// Whether the replica still holds the half that was split off.
    pub(crate) retains_half: bool,
}

/// Catch-up progress of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaProgress {
    /// The last applied index, provided that all files referenced up to that index are present.
    pub(crate) complete_index: Option<LogIndex>,
    /// Bytes of files received since the replica was opened.
    pub(crate) received_bytes: u64,
}

impl ReplicaProgress {
    /// Returns the field-wise maximum.
    pub(crate) fn field_max(self, other: ReplicaProgress) -> ReplicaProgress {
        ReplicaProgress {
            complete_index: self.complete_index.max(other.complete_index),
            received_bytes: self.received_bytes.max(other.received_bytes),
        }
    }
}

/// Returns `true` if member `id` lags the leader by at most `MAX_LAG_ENTRIES`.
pub(crate) fn is_caught_up(metrics: &RaftMetrics<TypeConfig>, id: u64) -> bool {
    let Some(replication) = &metrics.replication else {
        return false;
    };
    let last = metrics.last_log_index.unwrap_or(0);
    match replication.get(&id) {
        Some(Some(matched)) => matched.index + MAX_LAG_ENTRIES >= last,
        _ => false,
    }
}

/// Returns `true` if a log that ends in `last_term` predates the recovery of its shard, whose
/// leader is now in `leader_term`. Such a replica may have applied entries that the recovery
/// discarded, so its log cannot be continued.
pub(crate) fn is_superseded(last_term: u64, leader_term: u64) -> bool {
    last_term / TERMS_PER_GENERATION < leader_term / TERMS_PER_GENERATION
}
