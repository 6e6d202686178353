//! Leader leases under node heartbeats (decision 0041).
//!
//! A shard's group sends no heartbeats of its own. Each node sends one message for all the shards
//! that it leads (`controller::heartbeats`), and the receiver answers without waking their Raft
//! tasks (`rpc_server::heartbeats`). [`NodeLease`] records these exchanges for one group. It takes
//! over what openraft's lease does: members reject candidates while it is valid, and it bounds the
//! staleness of a leader's data. Raft's safety and linearizable reads depend on neither lease.
//!
//! openraft's own lease expires on an idle shard, and its leader then rejects proposals. Call
//! [`renew`] before proposing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::{ReplicaId, ShardId};
use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftStateMachine;
use openraft::{Raft, RaftMetrics, ReadPolicy};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::group::{HEARTBEAT_INTERVAL, LEADER_LEASE, LogId, TypeConfig, Vote};

/// Age at which openraft's lease is renewed before a proposal. The rest of the lease is the time
/// that the proposal has to reach the Raft task.
const RENEWAL_AGE: Duration = Duration::from_millis(400);
/// Heartbeat intervals after which a renewal fails. A longer wait would let a lease expire that the
/// replication of the waiting proposals could have renewed.
const RENEWAL_ATTEMPTS: usize = 4;
/// Length of the alternating periods in which a leader that cannot renew its lease sends and
/// withholds heartbeats. It exceeds the lease plus the election timeout.
const SILENCE_PERIOD: Duration = Duration::from_secs(3);

/// The part of a node heartbeat that concerns one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ShardHeartbeat {
    pub(crate) shard: ShardId,
    /// The receiver's replica according to the membership.
    pub(crate) replica: ReplicaId,
    /// The term in which the sender leads the shard.
    pub(crate) term: u64,
    /// The last entry that the receiver has acknowledged.
    pub(crate) matched: Option<LogId>,
    pub(crate) commit: Option<LogId>,
    /// Whether no entry after `commit` can be committed anywhere (`replica::staleness`).
    pub(crate) is_commit_current: bool,
}

/// The node heartbeats that one group's local member has exchanged.
#[derive(Debug, Default)]
pub(crate) struct NodeLease(Mutex<LeaseState>);

#[derive(Debug, Default)]
struct LeaseState {
    /// The vote of the leader that this member last confirmed, and the end of its lease.
    granted: Option<(Vote, Instant)>,
    last_arrival: Option<Instant>,
    /// The arrival of the first heartbeat after the last long gap.
    resumed_at: Option<Instant>,
    /// The term that `confirmations` belong to.
    term: u64,
    /// The send time of the last heartbeat that each member confirmed.
    confirmations: BTreeMap<u64, Instant>,
    /// The last term in which this member started a leadership transfer.
    transferred_term: Option<u64>,
    /// The last log index seen by [`NodeLease::idle_time`], and since when.
    log_end: Option<(Option<u64>, Instant)>,
    /// The time since which this leader has needed openraft's lease without having it.
    lease_missing_since: Option<Instant>,
}

impl NodeLease {
    /// Records that this member has confirmed a heartbeat of the leader with `vote`.
    pub(crate) fn grant(&self, vote: Vote, now: Instant) {
        self.0.lock().granted = Some((vote, now + LEADER_LEASE));
    }

    /// Ends the lease of the leader with `vote`, which has given up its leadership.
    pub(crate) fn revoke(&self, vote: Vote, now: Instant) {
        let mut state = self.0.lock();
        if let Some((_, end)) = state.granted.as_mut().filter(|(leader, _)| *leader == vote) {
            *end = now.min(*end);
        }
    }

    /// Returns the end of the lease that this member has granted to the leader of its current
    /// `vote`.
    pub(crate) fn granted_until(&self, vote: Option<Vote>) -> Option<Instant> {
        let (leader, end) = self.0.lock().granted?;
        (Some(leader) == vote).then_some(end)
    }

    /// Returns whether the leader of this member's current `vote` holds a lease from it.
    pub(crate) fn is_granted(&self, vote: Option<Vote>) -> bool {
        self.granted_until(vote)
            .is_some_and(|end| Instant::now() < end)
    }

    /// Records the arrival of any heartbeat, and returns whether it can be taken as recent. Those
    /// that end a long gap may have waited in a socket while this process was paused.
    pub(crate) fn record_arrival(&self, now: Instant) -> bool {
        let mut state = self.0.lock();
        if (state.last_arrival.replace(now)).is_some_and(|last| now - last > LEADER_LEASE) {
            state.resumed_at = Some(now);
        }
        state
            .resumed_at
            .is_none_or(|at| now - at >= HEARTBEAT_INTERVAL)
    }

    /// Records that `member` has confirmed a heartbeat of `term` that was sent at `sent_at`.
    pub(crate) fn record_confirmation(&self, term: u64, member: u64, sent_at: Instant) {
        let mut state = self.0.lock();
        if term > state.term {
            state.term = term;
            state.confirmations.clear();
        }
        if term == state.term {
            let latest = state.confirmations.entry(member).or_insert(sent_at);
            *latest = sent_at.max(*latest);
        }
    }

    /// Returns the send time of the last heartbeat of `term` that `member` confirmed.
    pub(crate) fn confirmed_at(&self, term: u64, member: u64) -> Option<Instant> {
        let state = self.0.lock();
        state
            .confirmations
            .get(&member)
            .copied()
            .filter(|_| state.term == term)
    }

    /// Returns the time since a quorum last acknowledged the local member as the leader, through
    /// node heartbeats or through openraft.
    pub(crate) fn quorum_ack_age(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<Duration> {
        if !metrics.state.is_leader() {
            return None;
        }
        let voter_sets = metrics.membership_config.get_joint_config();
        let confirmed_at = self.quorum_confirmed_at(metrics.current_term, metrics.id, voter_sets);
        let ages = confirmed_at.map(|at| at.elapsed()).into_iter();
        ages.chain(raft_ack_age(metrics)).min()
    }

    /// Records whether the local member is a leader that needs openraft's lease and lacks it.
    pub(crate) fn record_lease_missing(&self, is_missing: bool, now: Instant) {
        let since = &mut self.0.lock().lease_missing_since;
        *since = is_missing.then(|| since.unwrap_or(now));
    }

    /// Returns whether the local leader must withhold its heartbeats, so that its followers can
    /// replace it. They may still receive them although no response returns in time (CheckQuorum;
    /// Ongaro's dissertation, section 6.2). It resumes periodically, in case the election fails.
    pub(crate) fn should_stay_silent(&self) -> bool {
        let since = self.0.lock().lease_missing_since;
        since.is_some_and(|at| at.elapsed().as_millis() / SILENCE_PERIOD.as_millis() % 2 == 1)
    }

    /// Returns the latest time since which `leader` and the members that confirmed it form a quorum
    /// of every voter set.
    fn quorum_confirmed_at(
        &self,
        term: u64,
        leader: u64,
        voter_sets: &[BTreeSet<u64>],
    ) -> Option<Instant> {
        let state = self.0.lock();
        let has_quorum = |since: &Instant| {
            let has_confirmed =
                |voter: &&u64| **voter == leader || state.confirmations.get(*voter) >= Some(since);
            voter_sets
                .iter()
                .all(|voters| voters.iter().filter(has_confirmed).count() * 2 > voters.len())
        };
        let latest = state
            .confirmations
            .values()
            .copied()
            .filter(has_quorum)
            .max();
        latest.filter(|_| state.term == term)
    }

    /// Records that this member has started to transfer its leadership of `term`. openraft accepts
    /// no further proposals in that term, so its followers must elect a leader if the transfer
    /// fails.
    pub(crate) fn record_transfer(&self, term: u64) {
        let mut state = self.0.lock();
        state.transferred_term = state.transferred_term.max(Some(term));
    }

    pub(crate) fn has_transferred(&self, term: u64) -> bool {
        self.0.lock().transferred_term == Some(term)
    }

    /// Restarts the [idle time](Self::idle_time), because something waits for openraft's heartbeats.
    pub(crate) fn mark_active(&self) {
        self.0.lock().log_end = None;
    }

    /// Returns the time for which calls have seen the log end at `last_index`.
    pub(crate) fn idle_time(&self, last_index: Option<u64>, now: Instant) -> Duration {
        let mut state = self.0.lock();
        state.log_end.take_if(|(index, _)| *index != last_index);
        now - state.log_end.get_or_insert((last_index, now)).1
    }
}

/// Returns the age of openraft's own lease, if the member is a leader and has had one.
pub(crate) fn raft_ack_age(metrics: &RaftMetrics<TypeConfig>) -> Option<Duration> {
    let acknowledged = metrics.last_quorum_acked?;
    Some(openraft::Instant::elapsed(&acknowledged.into_inner()))
}

/// Returns whether the member is a leader that may reject a proposal for lack of a lease.
pub(crate) fn needs_renewal<SM: RaftStateMachine<TypeConfig>>(raft: &Raft<TypeConfig, SM>) -> bool {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    metrics.state.is_leader() && raft_ack_age(&metrics).is_none_or(|age| age >= RENEWAL_AGE)
}

/// Renews openraft's lease with a round of heartbeats if that is needed. Returns `false` if it
/// fails; the proposal that follows then reports the cause.
pub(crate) async fn renew<SM: RaftStateMachine<TypeConfig>>(raft: &Raft<TypeConfig, SM>) -> bool {
    for _ in 0..RENEWAL_ATTEMPTS {
        if !needs_renewal(raft) {
            return true;
        }
        let confirmation = raft.get_read_linearizer(ReadPolicy::ReadIndex);
        if let Ok(confirmed) = tokio::time::timeout(HEARTBEAT_INTERVAL, confirmation).await {
            return confirmed.is_ok();
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_is_confirmed_since_the_oldest_heartbeat_that_a_quorum_needs() {
        let lease = NodeLease::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let confirmed_at = |term, sets: &[&[u64]]| {
            let sets: Vec<BTreeSet<u64>> = sets
                .iter()
                .map(|voters| voters.iter().copied().collect())
                .collect();
            lease.quorum_confirmed_at(term, 1, &sets)
        };
        for (member, ms) in [(2, 30), (3, 20), (4, 10), (9, 50), (2, 5)] {
            lease.record_confirmation(7, member, at(ms));
        }
        assert_eq!(confirmed_at(7, &[&[1, 2, 3]]), Some(at(30)));
        assert_eq!(confirmed_at(7, &[&[1, 2, 3, 4, 5]]), Some(at(20)));
        assert_eq!(confirmed_at(7, &[&[1, 2, 3], &[1, 4, 5]]), Some(at(10)));
        assert_eq!(confirmed_at(7, &[&[1, 5, 6]]), None);
        assert_eq!(confirmed_at(8, &[&[1, 2, 3]]), None);

        lease.record_confirmation(8, 3, at(60));
        lease.record_confirmation(7, 2, at(70));
        assert_eq!(confirmed_at(8, &[&[1, 2, 3]]), Some(at(60)));
        assert_eq!(confirmed_at(8, &[&[1, 2]]), None);
    }

    #[test]
    fn backlog_of_heartbeats_after_a_pause_is_not_recent() {
        let lease = NodeLease::default();
        let start = Instant::now();
        let is_recent = |ms| lease.record_arrival(start + Duration::from_millis(ms));
        assert_eq!(
            [0, 100, 9_000, 9_001, 9_100].map(is_recent),
            [true, true, false, false, true]
        );
    }

    #[test]
    fn granted_lease_ends_with_a_new_vote_or_a_transfer() {
        let lease = NodeLease::default();
        let now = Instant::now();
        let leader = Vote::new_committed(3, 1);
        let successor = Vote::new(4, 2);
        lease.grant(leader, now);
        lease.revoke(successor, now);
        assert_eq!(lease.granted_until(Some(leader)), Some(now + LEADER_LEASE));
        assert_eq!(lease.granted_until(Some(successor)), None);
        lease.revoke(leader, now);
        assert!(!lease.is_granted(Some(leader)));
    }
}
