//! Detects a dead or hung leader sooner than Raft's election timeout would.
//!
//! A process that exits closes its connections, and its port rejects new ones until it restarts,
//! after which it leads nothing (`raft::group`). The connection to a hung or partitioned node
//! breaks when keep-alive pings fail (`rpc::client`).
//!
//! A broken connection is only a hint, so it triggers only a pre-vote. Voters that still receive
//! the leader's heartbeats reject it, and nothing changes. To avoid split votes, the follower with
//! the lowest id campaigns at once and the others after staggered delays.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use model::NodeId;
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftStateMachine;
use tokio::time::Instant;

use crate::metadata::MetadataClient;
use crate::raft::group::{LEADER_LEASE, TypeConfig};
use crate::raft::log_store::RaftLog;
use crate::replica_manager::ReplicaManager;
use crate::rpc::{ConnectionClass, PeerClient};

/// Interval between probes. Each probe of a suspected leader triggers a pre-vote.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The followed leaders are determined once in this many polls, because that visits every replica.
/// A new leader is probed well before its lease can expire.
const POLLS_PER_LEADER_SCAN: u64 = 4;
/// Timeout for opening a connection during a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// A leader that is reachable again and has not been replaced after this long is no longer
/// suspected: the failure was a network glitch.
const SUSPICION_TIMEOUT: Duration = Duration::from_millis(2 * LEADER_LEASE.as_millis() as u64);
/// Additional campaign delay for each follower after the first.
const CAMPAIGN_STAGGER: Duration = Duration::from_millis(150);

/// The result of probing a leader's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeResult {
    /// A connection is open. The value is its generation, which changes on reconnect.
    Connected(u64),
    /// No connection could be opened.
    Failed,
    /// The node's address is unknown.
    Unknown,
}

/// The state accumulated from earlier probes of one node.
#[derive(Debug, Default)]
struct ProbeHistory {
    connection: Option<u64>,
    /// The time at which a broken connection was first observed.
    suspected_since: Option<Instant>,
}

impl ProbeHistory {
    fn record(&mut self, result: ProbeResult, now: Instant) {
        match result {
            ProbeResult::Failed => _ = self.suspected_since.get_or_insert(now),
            ProbeResult::Connected(generation) => {
                if self
                    .connection
                    .replace(generation)
                    .is_some_and(|previous| previous != generation)
                {
                    self.suspected_since.get_or_insert(now);
                } else if self
                    .suspected_since
                    .is_some_and(|since| now - since > SUSPICION_TIMEOUT)
                {
                    self.suspected_since = None;
                }
            }
            ProbeResult::Unknown => {}
        }
    }
}

async fn probe(peers: &PeerClient, node: NodeId) -> ProbeResult {
    if peers.address(node).is_none() {
        return ProbeResult::Unknown;
    }
    match tokio::time::timeout(
        PROBE_TIMEOUT,
        peers.ensure_connected(node, ConnectionClass::Votes),
    )
    .await
    {
        Ok(Ok(connection)) => ProbeResult::Connected(connection),
        Ok(Err(_)) | Err(_) => ProbeResult::Failed,
    }
}

/// Monitors the leaders of the groups that this node follows.
pub(crate) struct FailureDetector {
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) replicas: Arc<ReplicaManager>,
    pub(crate) peers: Arc<PeerClient>,
}

impl FailureDetector {
    /// Runs until the task is aborted.
    pub(crate) async fn run(self) {
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        let mut history: BTreeMap<NodeId, ProbeHistory> = BTreeMap::new();
        let mut leaders = Vec::new();
        for poll in 0u64.. {
            ticks.tick().await;
            let peers = &*self.peers;
            if poll.is_multiple_of(POLLS_PER_LEADER_SCAN) {
                leaders = self.followed_leaders();
                history.retain(|node, _| leaders.contains(node));
            }

            let probes = leaders
                .clone()
                .into_iter()
                .map(|node| async move { (node, probe(peers, node).await) });
            for (node, result) in futures::future::join_all(probes).await {
                let history = history.entry(node).or_default();
                history.record(result, Instant::now());
                if let Some(suspected_since) = history.suspected_since {
                    self.campaign_against(node, suspected_since.elapsed()).await;
                }
            }
        }
    }

    /// Returns the leaders of the groups that this node follows.
    fn followed_leaders(&self) -> Vec<NodeId> {
        let shards = self.replicas.running();
        let leaders = shards
            .iter()
            .filter_map(|replica| followed_leader(replica.raft(), replica.log()));
        let mut leaders: Vec<NodeId> = leaders
            .chain(
                self.metadata
                    .local_replica()
                    .and_then(|local| followed_leader(&local.raft, &local.log)),
            )
            .collect();
        leaders.sort_unstable();
        leaders.dedup();
        leaders
    }

    /// Starts a pre-vote in each group led by the suspected `node`, once this node's campaign delay
    /// has passed.
    async fn campaign_against(&self, node: NodeId, suspected_for: Duration) {
        for replica in self.replicas.running() {
            start_pre_vote(replica.raft(), replica.log(), node, suspected_for).await;
        }
        if let Some(local) = self.metadata.local_replica() {
            start_pre_vote(&local.raft, &local.log, node, suspected_for).await;
        }
    }
}

/// Returns the group's leader if it is another node and the local replica is a voter.
fn followed_leader<SM: RaftStateMachine<TypeConfig>>(
    raft: &Raft<TypeConfig, SM>,
    log: &RaftLog,
) -> Option<NodeId> {
    let me = *raft.node_id();
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let leader = metrics.current_leader.filter(|leader| *leader != me)?;
    let is_voter = metrics
        .membership_config
        .voter_ids()
        .any(|voter| voter == me)
        && log.is_in_membership(metrics.membership_config.membership());
    is_voter.then_some(NodeId(leader))
}

async fn start_pre_vote<SM: RaftStateMachine<TypeConfig>>(
    raft: &Raft<TypeConfig, SM>,
    log: &RaftLog,
    dead: NodeId,
    suspected_for: Duration,
) {
    if followed_leader(raft, log) != Some(dead) || log.lease().is_granted(log.vote()) {
        return;
    }
    let me = *raft.node_id();
    let rank = raft
        .voter_ids()
        .filter(|voter| *voter < me && *voter != dead.0)
        .count();
    if suspected_for >= campaign_delay(rank as u32) {
        // A stopped group reports its failure elsewhere.
        let _ = raft.trigger().elect(true).await;
    }
}

/// Returns the campaign delay of a follower with `rank` followers ahead of it. Voters reject
/// candidates until the leader lease has expired.
fn campaign_delay(rank: u32) -> Duration {
    if rank == 0 {
        Duration::ZERO
    } else {
        LEADER_LEASE + rank * CAMPAIGN_STAGGER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_follower_campaigns_at_once_and_the_others_are_staggered() {
        assert_eq!(campaign_delay(0), Duration::ZERO);
        assert!(campaign_delay(1) >= LEADER_LEASE + 2 * POLL_INTERVAL);
        assert_eq!(campaign_delay(2) - campaign_delay(1), CAMPAIGN_STAGGER);
        assert!(
            campaign_delay(4) < SUSPICION_TIMEOUT,
            "each of five voters must get a chance to campaign"
        );
    }

    #[tokio::test]
    async fn reconnect_raises_suspicion_temporarily() {
        let mut history = ProbeHistory::default();
        let start = Instant::now();
        history.record(ProbeResult::Connected(1), start);
        history.record(ProbeResult::Unknown, start);
        history.record(ProbeResult::Connected(1), start);
        assert_eq!(history.suspected_since, None);
        history.record(ProbeResult::Connected(2), start);
        history.record(ProbeResult::Connected(2), start + SUSPICION_TIMEOUT);
        assert_eq!(history.suspected_since, Some(start));
        history.record(
            ProbeResult::Connected(2),
            start + SUSPICION_TIMEOUT + POLL_INTERVAL,
        );
        assert_eq!(history.suspected_since, None);
        history.record(ProbeResult::Failed, start + 3 * SUSPICION_TIMEOUT);
        history.record(ProbeResult::Failed, start + 9 * SUSPICION_TIMEOUT);
        assert_eq!(history.suspected_since, Some(start + 3 * SUSPICION_TIMEOUT));
    }
}
