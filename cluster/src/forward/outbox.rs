//! Writes on their way to the node that leads their shard.
//!
//! Parts that wait for the same leader on this node travel together: while one message is on its way the next forms. A
//! leader that was cut off from the others keeps what it is given without settling it. Once another leads, what waits to
//! be sent to it goes to that one, and what was sent to it has an unknown outcome.
//!
//! ```text
//! POST /peer/v1/shards/N/write    | length u32 | entry with one part | …     -> JSON array of PartAnswer, one per part
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::HeaderValue;
use model::{Epoch, NodeId, ShardId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use storage::entry::{Entry, Outcome};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::LEADER_TIMEOUT;
use crate::node::Cluster;
use crate::peer::Lane;
use crate::peer::refusal::Refusal;
use crate::replica::together::{Waits, take_together};
use crate::{Error, Result, trace};

/// A node that has not answered for so long may lead no more: the others are asked who does.
const LOOK_ROUND: Duration = Duration::from_secs(1);
/// Messages with writes on their way to one leader at once.
const MESSAGES_IN_FLIGHT: usize = 4;
/// Bytes of parts in one message, unless one alone is larger.
const MESSAGE_BYTES: usize = 4 << 20;

/// What became of one part that was handed on.
#[derive(Serialize, Deserialize)]
enum PartAnswer {
    Stored { rows: u32 },
    WrongRange { current: Epoch },
    Dropped,
    Refused(Refusal),
}

/// What waits for one leader.
#[derive(Default)]
pub(crate) struct Outbox {
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    bytes: usize,
    messages: usize,
}

struct Waiting {
    entry: Bytes,
    trace: Option<HeaderValue>,
    answer: oneshot::Sender<Result<Outcome>>,
}

impl Cluster {
    /// Hands a part to the node that leads its shard, together with others that wait for it.
    pub(crate) async fn hand_on(self: &Arc<Self>, shard: ShardId, node: NodeId, entry: Bytes) -> Result<Outcome> {
        let outbox = self.forwards.outboxes.lock().entry((shard, node)).or_default().clone();
        let (answer, outcome) = oneshot::channel();
        let message = {
            let mut queue = outbox.queue.lock();
            if queue.bytes > 0 && queue.bytes + entry.len() > self.max_waiting_bytes {
                self.metrics.refused.inc();
                let what = format!("the queue of writes to shard {shard}");
                return Err(Error::Overloaded { what, limit: self.max_waiting_bytes as u64 });
            }
            queue.bytes += entry.len();
            queue.waiting.push_back(Waiting { entry, trace: trace::current(), answer });
            queue.form()
        };
        if let Some(message) = message {
            self.spawn(self.clone().send(shard, node, outbox, message));
        }
        outcome.await.unwrap_or(Err(Error::ShuttingDown))
    }

    /// Sends a message, gives each part its answer, and goes on with what has come to wait meanwhile.
    async fn send(self: Arc<Self>, shard: ShardId, node: NodeId, outbox: Arc<Outbox>, first: Vec<Waiting>) {
        let mut next = Some(first);
        let path = format!("/peer/v1/shards/{shard}/write");
        while let Some(message) = next {
            let bytes: usize = message.iter().map(|waiting| waiting.entry.len()).sum();
            let mut body = BytesMut::with_capacity(bytes + 4 * message.len());
            for waiting in &message {
                body.put_u32_le(waiting.entry.len() as u32);
                body.extend_from_slice(&waiting.entry);
            }
            let peers = self.peers.as_ref().expect("only a node with peers hands on");
            let traced = message.iter().find_map(|waiting| waiting.trace.clone());
            let mut deposed = None;
            let answered = tokio::select! {
                biased;
                answered = trace::within(traced, peers.call(node, Lane::Asks, &path, body.freeze())) => answered,
                leader = self.other_leader(shard, node) => {
                    deposed = leader;
                    Err(Error::PeerFailed { node: node.to_string(), why: "it took the writes and does not settle them".to_owned() })
                }
            };
            let answers = answered.and_then(|body| {
                let answers: Vec<PartAnswer> = serde_json::from_slice(&body)
                    .map_err(|e| Error::PeerFailed { node: node.to_string(), why: format!("its answer is none: {e}") })?;
                match answers.len() == message.len() {
                    true => Ok(answers),
                    false => Err(Error::PeerFailed { node: node.to_string(), why: "it answered another number of parts".to_owned() }),
                }
            });
            match answers {
                Ok(answers) => {
                    for (waiting, answer) in message.into_iter().zip(answers) {
                        let _ = waiting.answer.send(match answer {
                            PartAnswer::Stored { rows } => Ok(Outcome::Stored { rows }),
                            PartAnswer::WrongRange { current } => Ok(Outcome::WrongRange { current }),
                            PartAnswer::Dropped => Ok(Outcome::Dropped),
                            PartAnswer::Refused(refusal) => Err(refusal.into()),
                        });
                    }
                }
                Err(error) => {
                    for waiting in message {
                        let _ = waiting.answer.send(Err(error.again()));
                    }
                }
            }
            let mut queue = outbox.queue.lock();
            queue.bytes -= bytes;
            queue.messages -= 1;
            if let Some(leader) = deposed {
                queue.turn_away(shard, leader);
            }
            next = queue.form();
        }
    }

    /// Returns once another node leads the shard than this one that does not answer, or when that has taken too long.
    async fn other_leader(&self, shard: ShardId, node: NodeId) -> Option<NodeId> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        while Instant::now() + LOOK_ROUND < deadline {
            tokio::time::sleep(LOOK_ROUND).await;
            if let Some(leader) = self.ask_who_leads(shard).await.filter(|leader| *leader != node) {
                return Some(leader);
            }
        }
        None
    }

    /// Takes parts that another node hands on.
    pub(crate) async fn write_for_peer(&self, shard: ShardId, mut body: Bytes) -> Result<Bytes> {
        let slot = self.residents.served(shard)?;
        let replica = slot.replica()?;
        let unreadable = |what: &str| Error::PeerFailed { node: "a peer".to_owned(), why: format!("its parts cannot be read: {what}") };
        let catalog = self.catalog();
        let mut parts = Vec::new();
        while body.has_remaining() {
            if body.remaining() < 4 {
                return Err(unreadable("they are cut off"));
            }
            let length = body.get_u32_le() as usize;
            if body.remaining() < length {
                return Err(unreadable("they are cut off"));
            }
            match Entry::decode(&body.split_to(length)).map_err(|e| unreadable(&e.to_string()))? {
                Entry::Write(more) if more.len() == 1 => {
                    // Rows that do not fit their table would end the shard on every replica, and again at each start.
                    for batch in more.iter().flat_map(|part| &part.batches) {
                        let known = catalog.table(batch.table);
                        known.map_or(Ok(()), |(_, table)| batch.check(table)).map_err(|e| unreadable(&e.to_string()))?;
                    }
                    parts.extend(more);
                }
                _ => return Err(unreadable("an entry that is no part")),
            }
        }
        self.drop_forgotten(replica, &parts).await?;
        let answers = futures::future::join_all(parts.into_iter().map(|part| replica.write(part))).await;
        let answers: Vec<PartAnswer> = answers
            .into_iter()
            .map(|answer| match answer.map(|applied| applied.outcome) {
                Ok(Outcome::Stored { rows }) => PartAnswer::Stored { rows },
                Ok(Outcome::WrongRange { current }) => PartAnswer::WrongRange { current },
                Ok(Outcome::Dropped) => PartAnswer::Dropped,
                Ok(other) => unreachable!("a write is stored, or nothing of it is, not {other:?}"),
                Err(error) => PartAnswer::Refused(Refusal::from(&error)),
            })
            .collect();
        Ok(serde_json::to_vec(&answers).expect("writing to memory").into())
    }
}

impl Waits for Waiting {
    fn bytes(&self) -> usize {
        self.entry.len()
    }

    fn is_wanted(&self) -> bool {
        !self.answer.is_closed()
    }
}

impl Queue {
    /// The next message, if it may go.
    fn form(&mut self) -> Option<Vec<Waiting>> {
        if self.messages >= MESSAGES_IN_FLIGHT {
            return None;
        }
        let (message, abandoned) = take_together(&mut self.waiting, MESSAGE_BYTES);
        self.bytes -= abandoned;
        if message.is_empty() {
            return None;
        }
        self.messages += 1;
        Some(message)
    }

    /// Nothing of what waits was sent: it goes to the one who leads now.
    fn turn_away(&mut self, shard: ShardId, leader: NodeId) {
        for waiting in self.waiting.drain(..) {
            self.bytes -= waiting.entry.len();
            let _ = waiting.answer.send(Err(Error::NotHere { shard, leader: Some(leader) }));
        }
    }
}
