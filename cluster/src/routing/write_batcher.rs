//! Batching of writes that are forwarded to a remote leader.
//!
//! Shard writes for the same leader are sent together: the next message accumulates while the
//! previous ones are in flight. A partitioned leader accepts writes but never completes them. Once
//! another node leads, queued writes are redirected to it, and writes that were already sent have
//! an unknown outcome. The messages of all shards for one node share a link (`rpc::link`).
//!
//! ```text
//! POST /peer/v1/shards/N/write    | length u32 | entry with one shard write | …
//!                                 -> JSON array of ForwardedWriteResult, one per write
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::HeaderValue;
use model::{Catalog, Epoch, NodeId, ShardId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use storage::log_entry::{ApplyOutcome, Entry, ShardWrite};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::ShardRouter;
use crate::replica::batching::{BatchItem, InFlightBatches, take_batch};
use crate::rpc::call::{PeerCall, peer_calls};
use crate::rpc::error_codec::RpcError;
use crate::{Error, Result, trace};

peer_calls! {
    ForwardWrites(ShardId): "shards/N/write" on Requests, Bytes => Bytes;
}

/// Interval at which the other nodes are polled for a new leader while a message is outstanding.
const LEADER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of write messages in flight to one leader; see [`InFlightBatches`].
const MAX_MESSAGES_IN_FLIGHT: usize = 4;
/// Maximum bytes of writes per message. A single larger write is sent by itself.
const MAX_MESSAGE_BYTES: usize = 4 << 20;

/// The result of one forwarded shard write.
#[derive(Serialize, Deserialize)]
enum ForwardedWriteResult {
    Stored { rows: u32 },
    WrongRange { current: Epoch },
    Dropped,
    Rejected(RpcError),
}

/// The queue of writes for one shard and leader.
#[derive(Default)]
pub(crate) struct WriteBatcher {
    queue: Mutex<ForwardQueue>,
}

#[derive(Default)]
struct ForwardQueue {
    pending: VecDeque<PendingForward>,
    bytes: usize,
    in_flight: InFlightBatches,
    /// The part of `bytes` that has been sent.
    in_flight_bytes: usize,
}

struct PendingForward {
    entry: Bytes,
    /// The size of the write once it is decoded, by which the leader limits its own queue too.
    bytes: usize,
    trace: Option<HeaderValue>,
    result_tx: oneshot::Sender<Result<ApplyOutcome>>,
}

impl ShardRouter {
    /// Forwards an encoded shard write to the leader `node`, batched with other queued writes.
    /// `bytes` is its size in memory.
    pub(crate) async fn forward_write(
        self: &Arc<Self>,
        shard: ShardId,
        node: NodeId,
        entry: Bytes,
        bytes: usize,
    ) -> Result<ApplyOutcome> {
        let batcher = self
            .batchers
            .lock()
            .entry((shard, node))
            .or_default()
            .clone();

        let (result_tx, mut outcome) = oneshot::channel();
        let (mut message, due) = {
            let mut queue = batcher.queue.lock();
            if queue.bytes > 0 && queue.bytes + bytes > self.context.options.max_queued_bytes {
                self.context.metrics.writes_rejected.inc();
                let resource = format!("the write queue of shard {shard}");
                return Err(Error::Overloaded {
                    resource,
                    limit: self.context.options.max_queued_bytes as u64,
                });
            }

            queue.bytes += bytes;
            queue.pending.push_back(PendingForward {
                entry,
                bytes,
                trace: trace::current(),
                result_tx,
            });
            let message = queue.next_message();
            let due = queue.in_flight.due_at(MAX_MESSAGES_IN_FLIGHT);
            (message, due.filter(|_| queue.pending.len() == 1))
        };

        // The first writer that waits sends the next message, unless a response does so earlier.
        if let (None, Some(due)) = (&message, due) {
            if let Ok(outcome) = tokio::time::timeout_at(due, &mut outcome).await {
                return outcome.unwrap_or(Err(Error::ShuttingDown));
            }
            message = batcher.queue.lock().next_message();
        }
        if let Some(message) = message {
            self.context.runtime.spawn(
                self.clone()
                    .send_write_batches(shard, node, batcher, message),
            );
        }

        outcome.await.unwrap_or(Err(Error::ShuttingDown))
    }

    /// Sends a message, delivers each write's result, and repeats with the writes queued meanwhile.
    async fn send_write_batches(
        self: Arc<Self>,
        shard: ShardId,
        node: NodeId,
        batcher: Arc<WriteBatcher>,
        first: Vec<PendingForward>,
    ) {
        let mut next = Some(first);
        while let Some(message) = next {
            let bytes: usize = message.iter().map(|pending| pending.bytes).sum();
            let (response, new_leader) = self.send_message(shard, node, &message).await;
            let results = response.and_then(|body| decode_results(node, &body, message.len()));
            deliver_results(message, results);
            let mut queue = batcher.queue.lock();
            queue.bytes -= bytes;
            queue.in_flight.finish();
            queue.in_flight_bytes -= bytes;
            if let Some(leader) = new_leader {
                queue.redirect_pending(shard, leader);
            }
            next = queue.next_message();
        }
    }

    /// Sends one message and waits for the response. If `node` is unresponsive and has been
    /// replaced as leader, also returns its successor.
    async fn send_message(
        &self,
        shard: ShardId,
        node: NodeId,
        message: &[PendingForward],
    ) -> (Result<Bytes>, Option<NodeId>) {
        let peers = self
            .context
            .peers
            .as_ref()
            .expect("a standalone node never forwards writes");
        let path = ForwardWrites(shard).path();
        let call = peers.call_batched(
            node,
            ForwardWrites::CLASS,
            Some(shard),
            &path,
            encode_message(message),
        );
        let traceparent = message.iter().find_map(|pending| pending.trace.clone());
        tokio::select! {
            biased;
            response = trace::with_trace(traceparent, call) => (response, None),
            leader = self.wait_for_new_leader(shard, node) => {
                let reason = "it accepted the writes but did not complete them";
                (Err(Error::peer_failed(node, reason)), leader)
            }
        }
    }

    /// Polls until a node other than the unresponsive `node` leads the shard. Returns `None` on
    /// timeout.
    async fn wait_for_new_leader(&self, shard: ShardId, node: NodeId) -> Option<NodeId> {
        let deadline = self.leader_deadline();
        while Instant::now() + LEADER_POLL_INTERVAL < deadline {
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            if let Some(leader) = self
                .discover_leader(shard)
                .await
                .filter(|leader| *leader != node)
            {
                return Some(leader);
            }
        }
        None
    }

    /// Executes shard writes that another node has forwarded.
    pub(crate) async fn handle_write(&self, shard: ShardId, body: Bytes) -> Result<Bytes> {
        let slot = self.replicas.require(shard)?;
        let replica = slot.replica()?;
        let writes = decode_message(body, &self.metadata.catalog())?;
        self.apply_missed_drops(replica, &writes).await?;
        let results: Vec<ForwardedWriteResult> =
            futures::future::join_all(writes.into_iter().map(|write| replica.write(write)))
                .await
                .into_iter()
                .map(|result| match result.map(|applied| applied.outcome) {
                    Ok(ApplyOutcome::Stored { rows }) => ForwardedWriteResult::Stored { rows },
                    Ok(ApplyOutcome::WrongRange { current }) => {
                        ForwardedWriteResult::WrongRange { current }
                    }
                    Ok(ApplyOutcome::TableDropped) => ForwardedWriteResult::Dropped,
                    Ok(other) => unreachable!("unexpected outcome for a write: {other:?}"),
                    Err(error) => ForwardedWriteResult::Rejected(RpcError::from(&error)),
                })
                .collect();
        Ok(serde_json::to_vec(&results)
            .expect("serializing to memory cannot fail")
            .into())
    }
}

fn encode_message(message: &[PendingForward]) -> Bytes {
    let bytes = message.iter().map(|pending| 4 + pending.entry.len()).sum();
    let mut body = BytesMut::with_capacity(bytes);
    for pending in message {
        body.put_u32_le(pending.entry.len() as u32);
        body.extend_from_slice(&pending.entry);
    }
    body.freeze()
}

/// Decodes the shard writes of a message and validates them against `catalog`.
fn decode_message(mut body: Bytes, catalog: &Catalog) -> Result<Vec<ShardWrite>> {
    let invalid =
        |detail: &str| Error::peer_failed("a peer", format!("invalid forwarded write: {detail}"));

    let mut writes = Vec::new();
    while body.has_remaining() {
        if body.remaining() < 4 {
            return Err(invalid("truncated message"));
        }
        let length = body.get_u32_le() as usize;
        if body.remaining() < length {
            return Err(invalid("truncated message"));
        }

        match Entry::decode(&body.split_to(length)).map_err(|e| invalid(&e.to_string()))? {
            Entry::Write(decoded) if decoded.len() == 1 => {
                // Rows that do not match their table's schema would stop the shard on every
                // replica, and again on every restart.
                for batch in decoded.iter().flat_map(|write| &write.batches) {
                    let schema = catalog.table(batch.table);
                    schema
                        .map_or(Ok(()), |(_, table)| batch.validate(table))
                        .map_err(|e| invalid(&e.to_string()))?;
                }
                writes.extend(decoded);
            }
            _ => return Err(invalid("entry is not a single shard write")),
        }
    }

    Ok(writes)
}

/// Decodes the response of `node` to a message of `count` writes.
fn decode_results(node: NodeId, body: &[u8], count: usize) -> Result<Vec<ForwardedWriteResult>> {
    let results: Vec<ForwardedWriteResult> = serde_json::from_slice(body)
        .map_err(|e| Error::peer_failed(node, format!("invalid response: {e}")))?;
    if results.len() != count {
        return Err(Error::peer_failed(
            node,
            "response has the wrong number of results",
        ));
    }
    Ok(results)
}

/// Sends each writer its own result, or the error of the entire message.
fn deliver_results(message: Vec<PendingForward>, results: Result<Vec<ForwardedWriteResult>>) {
    match results {
        Ok(results) => {
            for (pending, result) in message.into_iter().zip(results) {
                let _ = pending.result_tx.send(match result {
                    ForwardedWriteResult::Stored { rows } => Ok(ApplyOutcome::Stored { rows }),
                    ForwardedWriteResult::WrongRange { current } => {
                        Ok(ApplyOutcome::WrongRange { current })
                    }
                    ForwardedWriteResult::Dropped => Ok(ApplyOutcome::TableDropped),
                    ForwardedWriteResult::Rejected(error) => Err(error.into()),
                });
            }
        }
        Err(error) => {
            for pending in message {
                let _ = pending.result_tx.send(Err(error.duplicate()));
            }
        }
    }
}

impl BatchItem for PendingForward {
    fn bytes(&self) -> usize {
        self.bytes
    }

    fn has_waiter(&self) -> bool {
        !self.result_tx.is_closed()
    }
}

impl ForwardQueue {
    /// Takes the next message off the queue, unless too many are in flight.
    fn next_message(&mut self) -> Option<Vec<PendingForward>> {
        let waiting_bytes = self.bytes - self.in_flight_bytes;
        if !self
            .in_flight
            .can_start(MAX_MESSAGES_IN_FLIGHT, waiting_bytes)
        {
            return None;
        }
        let (message, abandoned) = take_batch(&mut self.pending, MAX_MESSAGE_BYTES);
        self.bytes -= abandoned;
        if message.is_empty() {
            return None;
        }
        self.in_flight.start();
        self.in_flight_bytes += message.iter().map(BatchItem::bytes).sum::<usize>();
        Some(message)
    }

    /// Fails all queued writes with a redirect to `leader`. None of them has been sent.
    fn redirect_pending(&mut self, shard: ShardId, leader: NodeId) {
        for pending in self.pending.drain(..) {
            self.bytes -= pending.entry.len();
            let _ = pending.result_tx.send(Err(Error::NotLeader {
                shard,
                leader: Some(leader),
            }));
        }
    }
}
