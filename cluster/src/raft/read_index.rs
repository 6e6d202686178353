//! Fast leadership confirmation for read-index reads.
//!
//! openraft confirms leadership with a round of heartbeats. Each heartbeat passes through three
//! Raft tasks, which delays reads by more than half a millisecond under CPU load. A weaker check is
//! enough. A new leader needs the votes of a quorum, and a member persists its vote before it
//! responds. So if a quorum, queried after the read arrived, has persisted no vote later than the
//! one for this leader, then no other leader had been elected when the read arrived, and this
//! leader has applied every write acknowledged until then (Ongaro, "Consensus: Bridging Theory and
//! Practice", section 6.4).
//!
//! The check succeeds only when it is certain. On failure or timeout the caller falls back to
//! openraft, which also reports the cause.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use model::NodeId;
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftStateMachine;

use super::group::leader_term;
use super::network::{required_replica, rpc_path};
use super::types::{GroupId, TypeConfig, Vote, is_quorum};
use crate::raft::codec;
use crate::raft::log_store::RaftLog;
use crate::raft::method::RaftMethod;
use crate::rpc::{ConnectionClass, PeerClient};

/// Time to wait for a quorum before falling back to openraft.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(200);
/// Only as many voters as a quorum needs are queried at first. The others are queried after this
/// delay.
const HEDGE_DELAY: Duration = Duration::from_millis(2);

/// Confirms that the local member still leads its group.
pub(crate) struct LeadershipChecker {
    group: GroupId,
    peers: Option<Arc<PeerClient>>,
    rounds: SharedRounds,
    /// The voter that confirmed most recently. It is queried first next time.
    last_responder: AtomicU64,
}

impl LeadershipChecker {
    pub(crate) fn new(group: GroupId, peers: Option<Arc<PeerClient>>) -> LeadershipChecker {
        LeadershipChecker {
            group,
            peers,
            rounds: SharedRounds::default(),
            last_responder: AtomicU64::new(0),
        }
    }

    /// Returns `true` if this member has applied every write acknowledged before the call, and
    /// `false` if that could not be confirmed.
    pub(crate) async fn confirm<SM: RaftStateMachine<TypeConfig>>(
        &self,
        raft: &Raft<TypeConfig, SM>,
        log: &RaftLog,
    ) -> bool {
        #[cfg(feature = "planted-bugs")]
        if storage::planted_bugs::Bug::ReadFromDeposedLeader.is_planted() {
            return leader_term(raft).is_some();
        }
        match &self.peers {
            // No other member can have acknowledged a write.
            _ if log.is_sole_voter() => leader_term(raft).is_some(),
            Some(peers) => {
                self.rounds
                    .join_round(|| self.poll_voters(raft, log, peers))
                    .await
            }
            None => false,
        }
    }

    async fn poll_voters<SM: RaftStateMachine<TypeConfig>>(
        &self,
        raft: &Raft<TypeConfig, SM>,
        log: &RaftLog,
        peers: &Arc<PeerClient>,
    ) -> bool {
        let Some(term) = leader_term(raft) else {
            return false;
        };

        let me = *raft.node_id();
        let membership = raft
            .metrics()
            .borrow_watched()
            .membership_config
            .membership()
            .clone();
        let configs = membership.get_joint_config();

        let leader_vote = Vote::new_committed(term, me);
        let mut confirmed = BTreeSet::new();
        if log
            .vote()
            .is_some_and(|vote| vote.leader_id == leader_vote.leader_id)
        {
            confirmed.insert(me);
        }

        let others: BTreeSet<u64> = configs
            .iter()
            .flatten()
            .copied()
            .filter(|id| *id != me)
            .collect();

        let query_vote = |id| {
            let replica = membership.get_node(&id).and_then(|member| {
                required_replica(self.group, &membership, NodeId(id), member.replica)
            });
            let path = rpc_path(self.group, RaftMethod::CurrentVote, replica);
            async move {
                let response = peers
                    .call_batched(
                        NodeId(id),
                        ConnectionClass::Votes,
                        None,
                        &path,
                        Bytes::new(),
                    )
                    .await;
                let vote = response
                    .ok()
                    .and_then(|mut bytes| codec::decode_vote(&mut bytes).ok());
                (vote == Some(leader_vote)).then_some(id)
            }
        };

        // Only one voter is known to respond quickly, so query all of them in a larger group or
        // during a membership change.
        let needed = if configs.len() == 1 && configs[0].len() <= 3 {
            configs[0].len() / 2 + 1 - confirmed.len()
        } else {
            others.len()
        };

        let last_responder = self.last_responder.load(Ordering::Relaxed);
        let mut others: Vec<u64> = others.into_iter().collect();
        others.sort_by_key(|id| *id != last_responder);
        let mut deferred = others.split_off(needed.min(others.len()));
        let mut responses: FuturesUnordered<_> = others.into_iter().map(query_vote).collect();

        let wait_for_quorum = async {
            let mut hedge_timer = std::pin::pin!(tokio::time::sleep(HEDGE_DELAY));
            while !is_quorum(configs, &confirmed) {
                let response = tokio::select! {
                    biased;
                    response = responses.next() => response,
                    () = &mut hedge_timer, if !deferred.is_empty() => Some(None),
                };
                match response {
                    Some(Some(id)) => {
                        self.last_responder.store(id, Ordering::Relaxed);
                        confirmed.insert(id);
                    }
                    None if deferred.is_empty() => return false,
                    _ => responses.extend(deferred.drain(..).map(query_vote)),
                }
            }
            true
        };

        let confirmed = peers.timeouts().run(CONFIRM_TIMEOUT, wait_for_quorum);
        confirmed.await.unwrap_or(false)
    }
}

/// Shares one confirmation round among all callers that arrived before it started. Callers that
/// arrive during a round wait for the next.
#[derive(Default)]
struct SharedRounds {
    started: AtomicU64,
    last: tokio::sync::Mutex<CompletedRound>,
}

/// The outcome of a confirmation round.
#[derive(Default)]
struct CompletedRound {
    number: u64,
    is_confirmed: bool,
}

impl SharedRounds {
    async fn join_round<F: Future<Output = bool>>(&self, run_round: impl FnOnce() -> F) -> bool {
        let before = self.started.load(Ordering::Acquire);
        let mut last = self.last.lock().await;
        if last.number <= before {
            let number = self.started.fetch_add(1, Ordering::AcqRel) + 1;
            let is_confirmed = run_round().await;
            *last = CompletedRound {
                number,
                is_confirmed,
            };
        }
        last.is_confirmed
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn joint_membership_needs_a_quorum_of_each_voter_set() {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
        let joint = [set(&[1, 2, 3]), set(&[3, 4, 5])];
        assert!(is_quorum(&joint[..1], &set(&[1, 2])));
        assert!(!is_quorum(&joint[..1], &set(&[1])));
        assert!(!is_quorum(&joint, &set(&[1, 2, 3])));
        assert!(is_quorum(&joint, &set(&[1, 3, 4])));
        assert!(
            !is_quorum(&[set(&[1, 2, 3, 4])], &set(&[1, 2])),
            "half is not a quorum"
        );
    }

    /// A round that started before a caller arrived proves nothing about the time of its arrival.
    #[tokio::test]
    async fn caller_that_arrives_during_a_round_waits_for_the_next() {
        let rounds = Arc::new(SharedRounds::default());
        let (result_tx, result_rx) = oneshot::channel();
        let first = rounds.clone();
        let first = tokio::spawn(async move {
            first
                .join_round(|| async { result_rx.await.unwrap() })
                .await
        });
        while rounds.started.load(Ordering::Acquire) == 0 {
            tokio::task::yield_now().await;
        }
        let round_count = AtomicU64::new(0);
        let later =
            || rounds.join_round(|| async { round_count.fetch_add(1, Ordering::Relaxed) > 9 });
        let (a, b, ..) = tokio::join!(later(), later(), async { result_tx.send(true).unwrap() });
        assert_eq!((a, b, first.await.unwrap()), (false, false, true));
        assert_eq!(
            round_count.into_inner(),
            1,
            "both waiters must share one round"
        );
    }
}
