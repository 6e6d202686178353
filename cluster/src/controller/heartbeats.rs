//! Node heartbeats: one message per follower node for all the shards that this node leads
//! (`raft::lease`, decision 0041).
//!
//! This task also switches each group's openraft timers, which would wake it several times a second.
//! They are off on a leader, and on a follower that receives its leader's heartbeats.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use model::{NodeId, ShardId};
use openraft::async_runtime::WatchReceiver;
use openraft::{Raft, RaftMetrics};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::raft::codec;
use crate::raft::group::{
    ELECTION_MAX_MS, ELECTION_MIN_MS, GroupId, HEARTBEAT_INTERVAL, LEADER_LEASE, TypeConfig,
};
use crate::raft::lease::{ShardHeartbeat, raft_ack_age};
use crate::raft::log_store::RaftLog;
use crate::replica::state_machine::ShardStateMachine;
use crate::replica_manager::groups::{GroupHandle, GroupRegistry};
use crate::rpc::{ConnectionClass, PeerClient};

/// For this long after a shard's last entry, openraft's lease is renewed in the background, so that
/// the next write does not wait for that.
const ACTIVE_PERIOD: Duration = Duration::from_secs(3);
/// Age of openraft's lease at which it is renewed in the background. Frequent writes keep it
/// younger.
const REFRESH_AGE: Duration = Duration::from_millis(250);

type ShardRaft = Raft<TypeConfig, ShardStateMachine>;
/// The heartbeats of one round, by receiving node.
type Messages = BTreeMap<NodeId, Vec<ShardHeartbeat>>;

/// Sends this node's heartbeats.
#[derive(Clone)]
pub(crate) struct HeartbeatSender {
    pub(crate) groups: Arc<GroupRegistry>,
    pub(crate) peers: Arc<PeerClient>,
}

impl HeartbeatSender {
    /// Runs until the task is aborted.
    pub(crate) async fn run(self) {
        let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut exchanges = JoinSet::new();
        loop {
            ticks.tick().await;
            while exchanges.try_join_next().is_some() {}
            let mut messages = Messages::new();
            let now = Instant::now();
            self.groups.for_each_shard(|shard, raft, log| {
                let needs_timers = self.poll_group(shard, raft, log, now, &mut messages);
                raft.runtime_config().tick(needs_timers);
            });
            for (node, heartbeats) in messages {
                exchanges.spawn(self.clone().exchange(node, heartbeats, now));
            }
        }
    }

    /// Adds a group's heartbeats to `messages`, and returns whether it needs its own timers.
    fn poll_group(
        &self,
        shard: ShardId,
        raft: &ShardRaft,
        log: &RaftLog,
        now: Instant,
        messages: &mut Messages,
    ) -> bool {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        evict_replicated_entries(&metrics, log);

        let needs_refresh =
            metrics.state.is_leader() && should_refresh_raft_lease(&metrics, log, now);
        let has_expired = raft_ack_age(&metrics).is_none_or(|age| age >= LEADER_LEASE);
        (log.lease()).record_lease_missing(needs_refresh && has_expired, now);

        if metrics.running_state.is_err() || log.is_stopped() {
            return true;
        }
        if !metrics.state.is_leader() {
            let lease_end = log.lease().granted_until(log.vote());
            return lease_end.is_none_or(|end| now >= end + election_timeout(shard, metrics.id));
        }

        // A leader that cannot do its work stays silent, so that it is replaced.
        if !log.is_busy()
            && !log.lease().has_transferred(metrics.current_term)
            && !log.lease().should_stay_silent()
        {
            add_heartbeats(shard, &metrics, log, messages);
            if needs_refresh {
                trigger_raft_heartbeat(raft);
            }
        }
        false
    }

    /// Sends one node its heartbeats, which were collected at `sent_at`, and records the response.
    async fn exchange(self, node: NodeId, heartbeats: Vec<ShardHeartbeat>, sent_at: Instant) {
        let body = codec::encode_heartbeats(&heartbeats);
        let call =
            (self.peers).call_batched(node, ConnectionClass::Votes, "/peer/v1/heartbeats", body);
        // The lag of the voters reports a node that does not respond.
        let Ok(Ok(confirmations)) = tokio::time::timeout(LEADER_LEASE, call).await else {
            return;
        };
        for (heartbeat, confirmation) in heartbeats.iter().zip(confirmations) {
            let Some(member) = self.groups.get(GroupId::Shard(heartbeat.shard)) else {
                continue;
            };
            if confirmation == 1 {
                member
                    .log
                    .lease()
                    .record_confirmation(heartbeat.term, node.0, sent_at);
            } else if let GroupHandle::Shard(raft) = &member.handle {
                trigger_raft_heartbeat(raft);
            }
        }
    }
}

/// Adds a heartbeat for each other member of a group that this node leads.
fn add_heartbeats(
    shard: ShardId,
    metrics: &RaftMetrics<TypeConfig>,
    log: &RaftLog,
    messages: &mut Messages,
) {
    let term = metrics.current_term;
    let commit = metrics.cluster_committed;
    // A leader knows the full commit index only once it has committed an entry of its own term.
    let is_commit_current = commit.is_some_and(|commit| commit.leader_id.term == term)
        && log
            .lease()
            .quorum_ack_age(metrics)
            .is_some_and(|age| age < LEADER_LEASE);

    for (node, matched) in metrics.replication.iter().flatten() {
        if *node != metrics.id
            && let Some(member) = metrics.membership_config.get_node(node)
        {
            messages
                .entry(NodeId(*node))
                .or_default()
                .push(ShardHeartbeat {
                    shard,
                    replica: member.replica,
                    term,
                    matched: *matched,
                    commit,
                    is_commit_current,
                });
        }
    }
}

/// Returns whether a leader is likely to propose soon, and openraft's lease is about to run out.
fn should_refresh_raft_lease(
    metrics: &RaftMetrics<TypeConfig>,
    log: &RaftLog,
    now: Instant,
) -> bool {
    let is_active = log.lease().idle_time(metrics.last_log_index, now) < ACTIVE_PERIOD
        || metrics.last_applied.map(|id| id.index) < metrics.last_log_index;
    is_active && !log.is_sole_voter() && raft_ack_age(metrics).is_none_or(|age| age >= REFRESH_AGE)
}

/// Makes openraft send one round of its own heartbeats.
fn trigger_raft_heartbeat(raft: &ShardRaft) {
    let raft = raft.clone();
    tokio::spawn(async move {
        // A stopped group reports its failure elsewhere.
        let _ = raft.trigger().heartbeat().await;
    });
}

/// Frees the cached entries that this member has applied and, if it leads, all others have received.
fn evict_replicated_entries(metrics: &RaftMetrics<TypeConfig>, log: &RaftLog) {
    let matched = metrics
        .replication
        .iter()
        .flatten()
        .map(|(_, matched)| *matched);
    let indexes = matched
        .chain([metrics.last_applied])
        .map(|id| id.map(|id| id.index));
    if let Some(index) = indexes.min().flatten() {
        log.evict_through(index);
    }
}

/// Returns the time from the end of the lease until a follower campaigns. It differs between the
/// members of a group, so that they do not split the vote.
fn election_timeout(shard: ShardId, node: u64) -> Duration {
    let hash = xxh3_64_with_seed(&shard.0.to_le_bytes(), node);
    Duration::from_millis(ELECTION_MIN_MS + hash % (ELECTION_MAX_MS - ELECTION_MIN_MS))
}
