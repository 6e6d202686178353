//! The way of a write, or of another request, to the leader of its shard: find it, send, and once more per new leader.
//!
//! A write that loses its leader may or may not be stored. It is sent again under the same origin and sequence, so the
//! shard's retry table answers it with its first outcome and nothing is stored twice (docs/rules.md#6). When the time is
//! up the outcome is unknown, and the answer says so.
//! Writes that go to another node wait for it together (`outbox.rs`); those that find no leader try in turn (`leaderless.rs`).

mod leaderless;
mod outbox;

use std::collections::{BTreeSet, HashMap};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use model::{Epoch, LogIndex, NodeId, ReplicaId, ShardId, Term};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use storage::WritePart;
use storage::entry::{Entry, encode_write};
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::leaderless::{Leaderless, TRY_AGAIN};
use self::outbox::Outbox;
use crate::directory::blocking::blocking;
use crate::group::{self, GroupId};
use crate::node::{Applied, Cluster};
use crate::peer::Lane;
use crate::replica::Replica;
use crate::replica::pieces::{PART_OVERHEAD_BYTES, bytes_of};
use crate::{Error, Result};

/// How long a request may look for a leader that takes it: a few elections.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node may take to say who leads.
const ASK_TIMEOUT: Duration = Duration::from_millis(500);
/// Once a node has said who leads, others may name a newer leader for so long.
const NEWER_WITHIN: Duration = Duration::from_millis(50);

/// Who leads a shard, as a node with a replica of it sees that.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Leading {
    pub(crate) leader: Option<NodeId>,
    pub(crate) term: Term,
    /// The number of this node's replica, if it has one.
    pub(crate) replica: Option<ReplicaId>,
    /// The members that vote; empty while that is changing.
    pub(crate) voters: Vec<NodeId>,
    /// The sets of voters by the newest membership in its log: two while they change, and a majority of each decides.
    pub(crate) voter_sets: Vec<BTreeSet<NodeId>>,
    /// All members by that membership, those that only learn included.
    #[serde(default)]
    pub(crate) members: Vec<NodeId>,
    /// Whether it has this node's replica by its number.
    #[serde(default = "is_named")]
    pub(crate) is_named: bool,
    /// Term and index of the last entry of this node's log, if it has one.
    #[serde(default)]
    pub(crate) last: Option<(u64, u64)>,
    /// What this node's replica has; older programs do not say.
    #[serde(default)]
    pub(crate) has: Option<Has>,
    /// Why this node's replica takes no part, if it has one that does not.
    #[serde(default)]
    pub(crate) stopped: Option<String>,
    /// The version of its replica's range, and whether that still keeps a half that was split off; older programs do not say.
    #[serde(default)]
    pub(crate) range: Option<(Epoch, bool)>,
    /// Whether it had a replica whose folder has gone.
    #[serde(default)]
    pub(crate) is_gone: bool,
}

/// How much of its shard a replica has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Has {
    /// The last entry applied, if all files that the entries up to there brought are here.
    pub(crate) whole: Option<LogIndex>,
    /// Bytes of files that it has received since it was opened.
    pub(crate) received: u64,
}

impl Has {
    /// The most that either has.
    pub(crate) fn most(self, other: Has) -> Has {
        Has { whole: self.whole.max(other.whole), received: self.received.max(other.received) }
    }
}

/// Older programs do not say.
fn is_named() -> bool {
    true
}

/// What waits to be handed on, and to whom.
#[derive(Default)]
pub(crate) struct Forwards {
    leaders: RwLock<HashMap<ShardId, NodeId>>,
    pub(crate) outboxes: Mutex<HashMap<(ShardId, NodeId), Arc<Outbox>>>,
    leaderless: Leaderless,
}

impl Cluster {
    /// Who leads a shard, as far as this node knows.
    pub fn leader(&self, shard: ShardId) -> Option<NodeId> {
        match self.takes_part(shard) {
            Some(replica) => replica.leader(),
            // What others said of a replica that takes no part is old.
            None => self.forwards.leaders.read().get(&shard).copied().filter(|leader| *leader != self.node_id()),
        }
    }

    /// This node's replica of a shard, if others may rely on what it says: one that has stopped remembers the leader that it had.
    pub(crate) fn takes_part(&self, shard: ShardId) -> Option<Arc<Replica>> {
        let slot = self.residents.get(shard)?;
        let replica = slot.replica().ok()?;
        (self.peers.is_none() || replica.stopped().is_none()).then(|| replica.clone())
    }

    /// Who leads a shard; asks the nodes that have replicas of it where this one does not know.
    pub async fn find_leader(&self, shard: ShardId) -> Option<NodeId> {
        match self.leader(shard) {
            Some(leader) => Some(leader),
            None => self.ask_who_leads(shard).await,
        }
    }

    /// Who leads a shard by the newest word of the other nodes that have replicas of it.
    pub(crate) async fn ask_who_leads(&self, shard: ShardId) -> Option<NodeId> {
        let peers = self.peers.as_ref()?;
        // One that moves is led where it was until the new replica has all of it.
        let mut holders: BTreeSet<NodeId> = self.replicas(shard).into_iter().collect();
        holders.extend(self.metadata.state().moves.may_still_hold(shard));
        let others = holders.into_iter().filter(|node| *node != peers.me());
        let mut asked: FuturesUnordered<_> = others.map(|node| self.leading_within(shard, node, ASK_TIMEOUT)).collect();
        let (mut newest, mut until) = (None::<Leading>, Instant::now() + ASK_TIMEOUT);
        // Nobody waits for a node that hangs once others have said who leads instead.
        while let Ok(Some(answer)) = tokio::time::timeout_at(until, asked.next()).await {
            let Some(answer) = answer.filter(|answer| answer.leader.is_some()) else { continue };
            if newest.as_ref().is_none_or(|newest| newest.term < answer.term) {
                newest = Some(answer);
            }
            until = until.min(Instant::now() + NEWER_WITHIN);
        }
        let leader = newest?.leader;
        self.led_by(shard, leader);
        leader
    }

    /// Whether requests of this node wait for a leader of a shard, and have for longer than an election takes.
    pub fn is_stalled(&self, shard: ShardId) -> bool {
        self.forwards.leaderless.is_stalled(shard, Instant::now())
    }

    /// Takes note that somebody else, or nobody, leads a shard.
    pub fn led_by(&self, shard: ShardId, leader: Option<NodeId>) {
        match leader {
            Some(node) => self.forwards.leaders.write().insert(shard, node),
            None => self.forwards.leaders.write().remove(&shard),
        };
    }

    /// What this node can say about who leads. An error while it has yet to open its replica: a node that has none says so, and the
    /// shard may be begun anew without it.
    pub(crate) async fn leading(&self, shard: ShardId) -> Result<Leading> {
        if let Some(replica) = self.takes_part(shard) {
            return Ok(Leading {
                leader: replica.leader(),
                term: replica.term(),
                replica: Some(replica.store().replica()),
                voters: replica.agreed_voters(),
                voter_sets: group::voter_sets(&group::membership(replica.raft())),
                members: replica.members(),
                is_named: replica.is_named(),
                last: replica.log().last().map(|last| (last.leader_id.term, last.index)),
                has: Some(replica.has()),
                stopped: None,
                // In this order: a split that is applied between the two shows in the second.
                range: Some((replica.store().range().version, replica.store().is_splitting())),
                is_gone: false,
            });
        }
        let stopped = self.residents.get(shard).and_then(|slot| slot.why_stopped());
        let shared = self.shared.clone();
        if stopped.is_none() && blocking(move || Ok(shared.has_replica_of(shard))).await? {
            return Err(Error::TryAgain(format!("the replica of shard {shard} is not open yet")));
        }
        Ok(Leading { stopped, is_gone: self.shared.known.get(shard).is_some(), ..Leading::default() })
    }

    /// Has a part kept: returns once it is synced by a majority, committed and applied.
    pub async fn write(self: &Arc<Self>, shard: ShardId, part: WritePart) -> Result<Applied> {
        if self.peers.is_none() {
            return self.residents.served(shard)?.replica()?.write(part).await;
        }
        // Boxed: a node without peers never needs its room.
        Box::pin(self.write_at_leader(shard, part)).await
    }

    /// Has the parts of one request kept, each as [`write`](Cluster::write) does: an answer a part, in their order. On a node without
    /// peers whoever waits is woken once, by the last answer.
    pub async fn write_all(self: &Arc<Self>, parts: Vec<(ShardId, WritePart)>) -> Vec<Result<Applied>> {
        if self.peers.is_some() {
            return join_all(parts.into_iter().map(|(shard, part)| self.write(shard, part))).await;
        }
        let (unanswered, all_answered) = oneshot::channel();
        let unanswered = Arc::new(unanswered);
        let take = |(shard, part)| {
            let unanswered = unanswered.clone();
            async move {
                let replica = self.residents.served(shard)?.replica()?.clone();
                let answered = replica.take(part, Some(unanswered)).await?;
                Ok::<_, Error>((replica, answered))
            }
        };
        let taken = join_all(parts.into_iter().map(take)).await;
        drop(unanswered);
        let _ = all_answered.await;
        let answers = taken.into_iter().map(|taken| {
            let (replica, mut answered) = taken?;
            replica.answer(answered.try_recv())
        });
        answers.collect()
    }

    async fn write_at_leader(self: &Arc<Self>, shard: ShardId, part: WritePart) -> Result<Applied> {
        let mut entry: Option<Bytes> = None;
        // A leader that was cut off from the others may never settle what it is given.
        let deadline = Instant::now() + LEADER_TIMEOUT;
        let outcome = self
            .at_leader(shard, |at| {
                let entry = match &at {
                    At::Here(_) => None,
                    At::There(_) => Some(entry.get_or_insert_with(|| encode_part(&part)).clone()),
                };
                let part = matches!(at, At::Here(_)).then(|| part.clone());
                async move {
                    let asked = async {
                        match (at, entry, part) {
                            (At::Here(replica), _, Some(part)) => {
                                self.drop_forgotten(&replica, std::slice::from_ref(&part)).await?;
                                Ok(replica.write(part).await?.outcome)
                            }
                            (At::There(node), Some(entry), _) => self.hand_on(shard, node, entry).await,
                            _ => unreachable!("one of the two was made"),
                        }
                    };
                    let late = || Err(Error::Unknown { shard, why: "its leader did not answer in time".to_owned() });
                    tokio::time::timeout_at(deadline, asked).await.unwrap_or_else(|_| late())
                }
            })
            .await;
        match outcome {
            Ok(outcome) => Ok(Applied { outcome }),
            // Some try may have stored the part: no error may say that it was not.
            Err(error @ (Error::NotHere { .. } | Error::PeerFailed { .. })) => Err(Error::Unknown { shard, why: error.to_string() }),
            Err(error) => Err(error),
        }
    }

    /// Asks the leader, and whoever leads after it, until there is an answer that is not about who leads.
    pub(crate) async fn at_leader<T, F, Fut>(&self, shard: ShardId, mut ask: F) -> Result<T>
    where
        F: FnMut(At) -> Fut,
        Fut: Future<Output = Result<T>>,
    {
        let me = self.node_id();
        let deadline = Instant::now() + LEADER_TIMEOUT;
        let (mut maybe_stored, mut queue) = (None, None);
        // A replica that has stopped gives its place up to another, if there is one.
        let has_others = self.peers.is_some() && self.replicas(shard).len() > 1;
        let may_pass = |error: &Error| {
            let stopped = matches!(error, Error::Stopped { what, .. } if *what == GroupId::Shard(shard).name());
            (about_leaders(error) && self.peers.is_some()) || (has_others && stopped)
        };
        let answer = loop {
            let error = match self.find_leader(shard).await {
                Some(node) if node == me => match self.residents.served(shard).and_then(|slot| slot.replica().cloned()) {
                    Ok(replica) => match ask(At::Here(replica)).await {
                        Err(error) if may_pass(&error) && !matches!(error, Error::ShuttingDown) => {
                            if matches!(error, Error::Stopped { .. }) {
                                self.led_by(shard, None);
                            }
                            error
                        }
                        answer => break answer,
                    },
                    Err(_) if has_others => Error::NoLeader { shard },
                    Err(error) => error,
                },
                Some(node) => match ask(At::There(node)).await {
                    Err(error) if may_pass(&error) => {
                        let next = match &error {
                            Error::NotHere { leader, .. } => leader.filter(|leader| *leader != node),
                            _ => None,
                        };
                        self.led_by(shard, next);
                        error
                    }
                    answer => break answer,
                },
                // Alone, a node knows why: its replica could not be opened, or has stopped.
                None if self.peers.is_none() => {
                    if let Some(slot) = self.residents.get(shard) {
                        slot.replica()?.refuse_if_stopped()?;
                    }
                    Error::NoLeader { shard }
                }
                None => Error::NoLeader { shard },
            };
            if matches!(error, Error::NotHere { .. } | Error::PeerFailed { .. } | Error::Unknown { .. }) {
                maybe_stored = Some(error.again());
            }
            let next_try = queue.get_or_insert_with(|| self.forwards.leaderless.join(shard)).next_try(&self.metrics.leaderless_requests);
            // After a slow try the next is due at once, and what is ready beats a time limit.
            if Instant::now() + TRY_AGAIN >= deadline || tokio::time::timeout_at(deadline - TRY_AGAIN, next_try).await.is_err() {
                return Err(maybe_stored.unwrap_or(error));
            }
        };
        if let Some(queue) = queue {
            queue.answered();
        }
        // What an earlier try has done is not undone by what this one could not.
        answer.map_err(|error| maybe_stored.unwrap_or(error))
    }

    /// Has an entry of upkeep applied by a shard, wherever it is led.
    pub(crate) async fn propose(&self, shard: ShardId, entry: Entry) -> Result<()> {
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        let bytes = Bytes::from(bytes);
        self.at_leader(shard, |at| {
            let bytes = bytes.clone();
            async move {
                let asked = async {
                    match at {
                        At::Here(replica) => {
                            let entry = Entry::decode(&bytes).expect("just encoded");
                            replica.propose(entry).await.map(|_| ())
                        }
                        At::There(node) => self.ask(node, shard, "propose", bytes).await,
                    }
                };
                let late = || Err(Error::Unknown { shard, why: "its leader did not answer in time".to_owned() });
                tokio::time::timeout(LEADER_TIMEOUT, asked).await.unwrap_or_else(|_| late())
            }
        })
        .await
    }

    /// Proposes an entry that another node hands on.
    pub(crate) async fn propose_for_peer(&self, shard: ShardId, body: Bytes) -> Result<Bytes> {
        let entry = Entry::decode(&body).map_err(|e| Error::PeerFailed { node: "a peer".to_owned(), why: e.to_string() })?;
        let slot = self.residents.served(shard)?;
        slot.replica()?.propose(entry).await.map(|_| Bytes::new())
    }

    /// Asks a node something about a shard whose answer says nothing more than that it is done.
    pub(crate) async fn ask(&self, node: NodeId, shard: ShardId, what: &str, body: Bytes) -> Result<()> {
        let peers = self.peers.as_ref().ok_or(Error::NotHere { shard, leader: None })?;
        peers.call(node, Lane::Asks, &format!("/peer/v1/shards/{shard}/{what}"), body).await.map(|_| ())
    }
}

/// Where a shard is led.
pub(crate) enum At {
    /// By this node's replica.
    Here(Arc<Replica>),
    /// By that node's.
    There(NodeId),
}

/// Whether another try, with whoever leads then, may end otherwise.
fn about_leaders(error: &Error) -> bool {
    matches!(
        error,
        Error::NotHere { .. }
            | Error::NoLeader { .. }
            | Error::Unreachable { .. }
            | Error::PeerFailed { .. }
            | Error::Unknown { .. }
            | Error::ShuttingDown
    )
}

fn encode_part(part: &WritePart) -> Bytes {
    let mut bytes = Vec::with_capacity(bytes_of(part) + PART_OVERHEAD_BYTES);
    encode_write(std::slice::from_ref(part), &mut bytes);
    bytes.into()
}
