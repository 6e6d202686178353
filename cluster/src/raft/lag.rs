//! The leader's view of its voters: how far each lags, and when it last responded.

use std::collections::BTreeMap;
use std::time::Duration;

use model::NodeId;
use openraft::RaftMetrics;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::types::TypeConfig;
use crate::raft::lease::NodeLease;

/// A voter is unhealthy if it has not responded for this long, or has not reached the index at
/// which the leader's log ended this long ago.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);

/// The replication state of one voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VoterLag {
    pub(crate) node: NodeId,
    /// Entries in the leader's log that the voter has not acknowledged.
    pub(crate) entries: u64,
    /// Time since its last response, or since the leader was elected if there was none.
    pub(crate) last_contact: Duration,
    pub(crate) is_unresponsive: bool,
    pub(crate) is_lagging: bool,
}

/// Tracks the voters of one group while this node leads it.
#[derive(Default)]
pub(crate) struct LagTracker(Mutex<(u64, BTreeMap<u64, VoterRecord>)>);

struct VoterRecord {
    last_contact: Instant,
    /// The end of the leader's log at `target_set_at`. It advances when the voter reaches it.
    target: u64,
    target_set_at: Instant,
}

impl LagTracker {
    /// Returns the state of every voter, or `None` if this node is not the leader. Lag is noticed
    /// only between calls, so the leader calls this periodically.
    pub(crate) fn observe(
        &self,
        metrics: &RaftMetrics<TypeConfig>,
        lease: &NodeLease,
    ) -> Option<Vec<VoterLag>> {
        let replication = metrics.replication.as_ref()?;
        let heartbeats = metrics.heartbeat.as_ref()?;
        let now = Instant::now();
        let last = metrics.last_log_index.unwrap_or(0);

        let (term, records) = &mut *self.0.lock();
        let voters: Vec<u64> = metrics.membership_config.voter_ids().collect();
        records.retain(|voter, _| *term == metrics.current_term && voters.contains(voter));
        *term = metrics.current_term;

        let observe_voter = |voter: u64| {
            let record = records.entry(voter).or_insert(VoterRecord {
                last_contact: now,
                target: last,
                target_set_at: now,
            });
            let matched = replication
                .get(&voter)
                .copied()
                .flatten()
                .map_or(0, |id| id.index);
            if matched >= record.target {
                (record.target, record.target_set_at) = (last, now);
            }

            let responded_at = match heartbeats.get(&voter).copied().flatten() {
                _ if voter == metrics.id => Some(now),
                at => {
                    at.and_then(|at| now.checked_sub(openraft::Instant::elapsed(&at.into_inner())))
                }
            };
            let responded_at = responded_at.max(lease.confirmed_at(metrics.current_term, voter));
            record.last_contact = record
                .last_contact
                .max(responded_at.unwrap_or(record.last_contact));

            let last_contact = now.saturating_duration_since(record.last_contact);
            VoterLag {
                node: NodeId(voter),
                entries: last.saturating_sub(matched),
                last_contact,
                is_unresponsive: last_contact > HEALTH_TIMEOUT,
                is_lagging: now - record.target_set_at > HEALTH_TIMEOUT,
            }
        };

        Some(voters.into_iter().map(observe_voter).collect())
    }
}
