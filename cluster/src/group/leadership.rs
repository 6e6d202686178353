//! Whether a member still leads its group, asked of the others by itself.
//!
//! openraft answers the same with a round of heartbeats. Each passes through three raft tasks, and reads wait for it: more than
//! half a millisecond where the processors are busy. What must be known is less. Another leader needs the votes of a majority, and a
//! member saves its vote before it tells it. So if a majority, asked after the question came, has saved no later vote than the one for this
//! leader, no other had been elected when the question came, and what this one has applied is all that was acknowledged until
//! then (Ongaro, "Consensus: Bridging Theory and Practice", 6.4).
//!
//! It answers only when it is sure. Whoever is told no, or nothing in time, asks openraft, which also says why.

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

use super::network::{meant, path};
use super::{GroupId, Types, Vote, term_led};
use crate::log_store::Log;
use crate::peer::{Lane, Peers, wire};

/// A majority that has not answered by then is asked in openraft's way.
const PATIENCE: Duration = Duration::from_millis(200);
/// Only as many are asked as are needed; the others once these have not answered for so long.
const ASK_OTHERS_AFTER: Duration = Duration::from_millis(2);

/// What one member of a group asks about its own leadership.
pub(crate) struct Leadership {
    group: GroupId,
    peers: Option<Arc<Peers>>,
    rounds: Rounds,
    /// Who followed when it was last asked.
    followed: AtomicU64,
}

impl Leadership {
    pub(crate) fn new(group: GroupId, peers: Option<Arc<Peers>>) -> Leadership {
        Leadership { group, peers, rounds: Rounds::default(), followed: AtomicU64::new(0) }
    }

    /// Whether what this member has applied holds every write that was acknowledged before the call; `false`: unknown.
    pub(crate) async fn holds<SM: RaftStateMachine<Types>>(&self, raft: &Raft<Types, SM>, log: &Log) -> bool {
        match &self.peers {
            // Nobody else can have acknowledged anything.
            _ if log.sole_voter() => term_led(raft).is_some(),
            Some(peers) => self.rounds.share(|| self.ask(raft, log, peers)).await,
            None => false,
        }
    }

    async fn ask<SM: RaftStateMachine<Types>>(&self, raft: &Raft<Types, SM>, log: &Log, peers: &Peers) -> bool {
        let Some(term) = term_led(raft) else { return false };
        let me = *raft.node_id();
        let membership = raft.metrics().borrow_watched().membership_config.membership().clone();
        let configs = membership.get_joint_config();
        let ours = Vote::new_committed(term, me);
        let mut follow = BTreeSet::new();
        if log.vote().is_some_and(|vote| vote.leader_id == ours.leader_id) {
            follow.insert(me);
        }
        let others: BTreeSet<u64> = configs.iter().flatten().copied().filter(|id| *id != me).collect();
        let ask = |id| {
            let only = membership.get_node(&id).and_then(|member| meant(self.group, &membership, NodeId(id), member.replica));
            let path = path(self.group, "voted", only);
            async move {
                let answer = peers.call(NodeId(id), Lane::Votes, &path, Bytes::new()).await;
                let vote = answer.ok().and_then(|mut bytes| wire::decode_vote(&mut bytes).ok());
                (vote == Some(ours)).then_some(id)
            }
        };
        // More than one are not known to be quick, nor are new members.
        let needed = if configs.len() == 1 && configs[0].len() <= 3 { configs[0].len() / 2 + 1 - follow.len() } else { others.len() };
        let followed = self.followed.load(Ordering::Relaxed);
        let mut others: Vec<u64> = others.into_iter().collect();
        others.sort_by_key(|id| *id != followed);
        let mut later = others.split_off(needed.min(others.len()));
        let mut answers: FuturesUnordered<_> = others.into_iter().map(ask).collect();
        let asked = async {
            let mut late = std::pin::pin!(tokio::time::sleep(ASK_OTHERS_AFTER));
            while !is_majority(configs, &follow) {
                let answer = tokio::select! {
                    biased;
                    answer = answers.next() => answer,
                    () = &mut late, if !later.is_empty() => Some(None),
                };
                match answer {
                    Some(Some(id)) => {
                        self.followed.store(id, Ordering::Relaxed);
                        follow.insert(id);
                    }
                    None if later.is_empty() => return false,
                    _ => answers.extend(later.drain(..).map(ask)),
                }
            }
            true
        };
        tokio::time::timeout(PATIENCE, asked).await.unwrap_or(false)
    }
}

/// Whether these are more than half of each of the memberships in force.
fn is_majority(configs: &[BTreeSet<u64>], members: &BTreeSet<u64>) -> bool {
    configs.iter().all(|voters| voters.intersection(members).count() * 2 > voters.len())
}

/// Questions with one answer for all who came before it was asked. Who comes while it is being asked waits for the next.
#[derive(Default)]
struct Rounds {
    begun: AtomicU64,
    /// The last round that ended, and its answer.
    last: tokio::sync::Mutex<(u64, bool)>,
}

impl Rounds {
    async fn share<F: Future<Output = bool>>(&self, ask: impl FnOnce() -> F) -> bool {
        let before = self.begun.load(Ordering::Acquire);
        let mut last = self.last.lock().await;
        if last.0 <= before {
            let round = self.begun.fetch_add(1, Ordering::AcqRel) + 1;
            let answer = ask().await;
            *last = (round, answer);
        }
        last.1
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn a_majority_is_one_of_each_membership_in_force() {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
        let joint = [set(&[1, 2, 3]), set(&[3, 4, 5])];
        assert!(is_majority(&joint[..1], &set(&[1, 2])));
        assert!(!is_majority(&joint[..1], &set(&[1])));
        assert!(!is_majority(&joint, &set(&[1, 2, 3])));
        assert!(is_majority(&joint, &set(&[1, 3, 4])));
        assert!(!is_majority(&[set(&[1, 2, 3, 4])], &set(&[1, 2])), "half is no majority");
    }

    /// An answer to a question that was asked before somebody came tells nothing about what happened until then.
    #[tokio::test]
    async fn who_comes_during_a_round_is_answered_by_the_next() {
        let rounds = Arc::new(Rounds::default());
        let (answer, answered) = oneshot::channel();
        let first = rounds.clone();
        let first = tokio::spawn(async move { first.share(|| async { answered.await.unwrap() }).await });
        while rounds.begun.load(Ordering::Acquire) == 0 {
            tokio::task::yield_now().await;
        }
        let asked = AtomicU64::new(0);
        let later = || rounds.share(|| async { asked.fetch_add(1, Ordering::Relaxed) > 9 });
        let (a, b, ..) = tokio::join!(later(), later(), async { answer.send(true).unwrap() });
        assert_eq!((a, b, first.await.unwrap()), (false, false, true));
        assert_eq!(asked.into_inner(), 1, "the two who waited share one round");
    }
}
