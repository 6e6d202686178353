//! The write queue of a shard, which implements group commit.
//!
//! Queued writes are combined into one log entry of at most [`MAX_ENTRY_BYTES`], and the next group
//! accumulates while that entry is synced. The first queued writer forms the
//! group as soon as an in-flight slot is free and every ready task has run. An idle shard therefore
//! proposes immediately, and a busy one in larger groups. Each writer receives its own outcome from
//! the task that applied the entry.
//!
//! The queue is limited in bytes, and so are all queues of the node together. A write that exceeds
//! a limit is rejected immediately, and nothing of it is stored.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use futures::FutureExt;
use http::HeaderValue;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::ClientWriteResult;
use storage::log_entry::{Entry, MAX_ENTRY_BYTES, ShardWrite, WriteChunk, compress_rows};
use tokio::sync::oneshot;

use super::Replica;
use super::batching::{BatchItem, InFlightBatches, LARGE_BATCH_BYTES, take_batch};
use super::chunked_write::{MAX_WRITE_BYTES, WRITE_OVERHEAD_BYTES};
use crate::raft::types::{ApplyResponse, Proposal, ResponseCallback, TypeConfig};
use crate::replica::write::ApplyResult;
use crate::{Error, Result, trace};

/// A full queue still admits this fraction of its limit, so that one large write does not cause the
/// rejection of small ones.
const RESERVE_DIVISOR: usize = 32;
/// Maximum number of groups in flight per shard; see [`InFlightBatches`].
const MAX_GROUPS_IN_FLIGHT: usize = 4;
/// The same on a standalone node. All groups that arrive during a sync share the next one, so a write
/// waits for two syncs unless it must wait for a slot too.
const MAX_STANDALONE_GROUPS_IN_FLIGHT: usize = 16;
/// Number of yields before a group is formed. During the first, the ready tasks respond to the
/// writers of the previous group; by the second, some of those have sent their next write.
const YIELDS_BEFORE_GROUP: usize = 2;

#[derive(Default)]
pub(super) struct WriteQueue {
    pending: VecDeque<PendingWrite>,
    /// Bytes of queued and in-flight writes.
    bytes: usize,
    /// Bytes of cancelled writes that were dropped from the queue but not yet subtracted from the
    /// metric.
    abandoned_bytes: usize,
    /// Bytes of small writes that were admitted since the queue was last within its limits.
    reserve_used: usize,
    in_flight: InFlightBatches,
    /// Whether entries go to no other node. They are then cheap enough to pipeline small ones too.
    is_standalone: bool,
    /// The part of `bytes` that has been proposed.
    in_flight_bytes: usize,
    /// Whether a group has been dequeued but not yet submitted to Raft. The next group must not
    /// overtake it.
    is_proposing: bool,
    /// Whether a queued writer is responsible for forming the next group.
    is_forming: bool,
    closed: bool,
    /// Whether the Raft group was shut down deliberately, in which case dropped responses are not a
    /// failure.
    is_shut_down: bool,
}

pub(super) type ResultReceiver = oneshot::Receiver<Result<ApplyResult>>;

/// Held until a shard write completes. A caller that writes to several shards waits until all
/// clones are dropped.
pub(super) type CompletionGuard = Arc<oneshot::Sender<()>>;

pub(super) struct PendingWrite {
    payload: WritePayload,
    pub(super) bytes: usize,
    enqueued_at: Instant,
    trace: Option<HeaderValue>,
    result_tx: oneshot::Sender<Result<ApplyResult>>,
    /// Declared after `result_tx`, so that it is dropped after it.
    completion_guard: Option<CompletionGuard>,
}

impl PendingWrite {
    /// Creates a queue item and the receiver for its result.
    pub(super) fn new(
        payload: WritePayload,
        bytes: usize,
        completion_guard: Option<CompletionGuard>,
    ) -> (PendingWrite, ResultReceiver) {
        let (result_tx, result_rx) = oneshot::channel();
        (
            PendingWrite {
                payload,
                bytes,
                enqueued_at: Instant::now(),
                trace: trace::current(),
                result_tx,
                completion_guard,
            },
            result_rx,
        )
    }
}

/// The data of a queued write.
pub(super) enum WritePayload {
    /// A shard write, which shares an entry with others.
    Write(ShardWrite),
    /// A chunk of a large write, which has its own entry.
    Chunk(WriteChunk),
}

impl Replica {
    /// Enqueues writes of `total` bytes. The first writer after a group was formed receives the
    /// guard for forming the next one.
    pub(super) fn enqueue(
        self: &Arc<Replica>,
        pending: impl IntoIterator<Item = PendingWrite>,
        total: usize,
    ) -> Result<Option<FormGroupGuard>> {
        let is_first = {
            let mut queue = self.queue.lock();
            if queue.closed {
                return Err(Error::ShuttingDown);
            }
            // A single request may exceed the limits; it is admitted when the queue is empty.
            if queue.bytes > 0
                && let Some(error) = self.queue_overflow(queue.bytes, total)
            {
                if queue.reserve_used + total > self.parts.max_queued_bytes / RESERVE_DIVISOR {
                    self.parts.metrics.writes_rejected.inc();
                    return Err(error);
                }
                queue.reserve_used += total;
            } else {
                queue.reserve_used = 0;
            }

            queue.bytes += total;
            queue.pending.extend(pending);
            self.parts.metrics.queued_bytes.inc_by(total as i64);
            if queue.is_forming && queue.in_flight.count() > 0 && queue.has_free_slot() {
                // The waiting group has become large.
                self.slot_freed.notify_one();
            }
            !std::mem::replace(&mut queue.is_forming, true)
        };

        Ok(is_first.then(|| FormGroupGuard {
            replica: self.clone(),
        }))
    }

    /// Returns the error for adding `bytes` to this queue, which holds `queued` bytes, if that
    /// exceeds the limit of the shard or of the node.
    fn queue_overflow(&self, queued: usize, bytes: usize) -> Option<Error> {
        let node_queued = self.parts.metrics.queued_bytes.get().max(0) as usize;
        let (resource, limit) = if queued + bytes > self.parts.max_queued_bytes {
            let resource = format!("the write queue of {}", self.parts.name);
            (resource, self.parts.max_queued_bytes)
        } else if node_queued + bytes > self.parts.max_node_queued_bytes {
            let resource = "the write queue budget of the node".to_owned();
            (resource, self.parts.max_node_queued_bytes)
        } else {
            return None;
        };
        let limit = limit as u64;
        Some(Error::Overloaded { resource, limit })
    }

    /// Proposes all groups that are ready, on the calling task. Groups are submitted strictly in
    /// queue order, because the later of two lines in one request must win.
    fn propose_pending(self: &Arc<Replica>) {
        while let Some(group) = self.next_group() {
            let Some(sending) = self.propose_group(group) else {
                self.queue.lock().is_proposing = false;
                continue;
            };
            // openraft's queue is full. Wait in a separate task, since the caller may be cancelled.
            let replica = self.clone();
            self.parts.runtime.spawn(async move {
                sending.await;
                replica.queue.lock().is_proposing = false;
                replica.propose_pending();
            });
            return;
        }
    }

    fn next_group(&self) -> Option<Vec<PendingWrite>> {
        let mut queue = self.queue.lock();
        let group = if queue.is_forming {
            None
        } else {
            queue.form_group()
        };
        let abandoned_bytes = std::mem::take(&mut queue.abandoned_bytes);
        if abandoned_bytes > 0 {
            self.parts
                .metrics
                .queued_bytes
                .dec_by(abandoned_bytes as i64);
            self.write_completed.notify_waiters();
        }
        group
    }

    /// Proposes a group. If openraft does not accept it immediately, returns the future that
    /// completes the submission.
    fn propose_group(
        self: &Arc<Replica>,
        mut pending: Vec<PendingWrite>,
    ) -> Option<impl Future<Output = ()> + Send + use<>> {
        let trace = pending.iter_mut().find_map(|w| w.trace.take());
        let (mut group, entry) = self.combine_writes(pending);
        if let Err(error) = self.reserve_log_space() {
            group.reject(&error);
            return None;
        }

        let mut encoded = Vec::with_capacity(group.bytes + WRITE_OVERHEAD_BYTES);
        entry.encode_packed(&mut encoded);
        if !self.parts.is_standalone {
            encoded = compress_rows(encoded);
        }
        self.parts.metrics.group_bytes.observe(encoded.len() as f64);
        let proposal = Proposal::shard(encoded.into(), entry).with_trace(trace);
        let raft = self.parts.raft.clone();
        let callback = ResponseCallback::new(move |result: ClientWriteResult<TypeConfig>| {
            group.complete(result)
        });

        // Unconstrained, so that a caller that has exhausted its cooperative scheduling budget does
        // not delay the rest of the group.
        let mut send = Box::pin(tokio::task::unconstrained(async move {
            // An error means that the Raft group has stopped. The writers learn of it when openraft
            // drops the callback.
            let _ = raft.client_write_ff(proposal, Some(callback)).await;
        }));
        (&mut send).now_or_never().is_none().then_some(send)
    }

    /// Combines queued writes into one entry, and the group that waits for its outcome.
    fn combine_writes(self: &Arc<Replica>, pending: Vec<PendingWrite>) -> (InFlightGroup, Entry) {
        let bytes = pending.iter().map(|w| w.bytes).sum();
        let oldest = pending.first().map_or_else(Instant::now, |w| w.enqueued_at);
        self.parts
            .metrics
            .group_writes
            .observe(pending.len() as f64);

        let mut writes = Vec::with_capacity(pending.len());
        let mut senders = Vec::with_capacity(pending.len());
        let mut chunk = None;
        let mut completion_guards = Vec::new();
        for PendingWrite {
            payload,
            result_tx,
            completion_guard: guard,
            ..
        } in pending
        {
            senders.push(result_tx);
            completion_guards.extend(guard);
            match payload {
                WritePayload::Write(write) => writes.push(write),
                WritePayload::Chunk(single) => chunk = Some(single),
            }
        }

        let group = InFlightGroup {
            replica: self.clone(),
            bytes,
            senders,
            completion_guards,
            oldest,
            has_slot: true,
        };
        let entry = match chunk {
            Some(chunk) => Entry::Chunk(chunk),
            None => Entry::Write(writes),
        };
        (group, entry)
    }

    /// Reserves log space for the groups in flight, including the one that is being proposed.
    /// Inside openraft, a full disk would be fatal.
    fn reserve_log_space(&self) -> Result<()> {
        let in_flight = self.queue.lock().bytes.min(2 * MAX_ENTRY_BYTES);
        let overhead = MAX_STANDALONE_GROUPS_IN_FLIGHT * WRITE_OVERHEAD_BYTES;
        let reserved = self.parts.log.reserve_with_slack(in_flight + overhead);
        if matches!(
            reserved,
            Err(Error::DiskFull(_) | Error::Storage(storage::Error::DiskFull { .. }))
        ) {
            self.parts.disk_space.record_disk_full();
        }
        reserved
    }

    /// Rejects new writes and waits for the accepted ones to complete.
    pub(crate) async fn drain(&self) {
        self.queue.lock().closed = true;
        self.wait_for_queued_writes().await;
    }

    /// Returns once no write is queued or in flight. The caller must keep new ones out.
    pub(super) async fn wait_for_queued_writes(&self) {
        loop {
            let completed = self.write_completed.notified();
            {
                let queue = self.queue.lock();
                if queue.in_flight.count() == 0 && queue.pending.is_empty() {
                    return;
                }
            }
            completed.await;
        }
    }

    /// Shuts down the local Raft member. Pending writes fail with an unknown outcome.
    pub(crate) async fn shut_down(&self) {
        self.queue.lock().is_shut_down = true;
        if let Err(error) = self.parts.raft.shutdown().await {
            tracing::warn!(group = self.name(), %error, "group did not shut down cleanly");
        }
    }
}

impl BatchItem for PendingWrite {
    fn bytes(&self) -> usize {
        self.bytes
    }

    fn has_waiter(&self) -> bool {
        !self.result_tx.is_closed()
    }
}

impl WriteQueue {
    pub(super) fn new(is_standalone: bool) -> WriteQueue {
        WriteQueue {
            is_standalone,
            ..WriteQueue::default()
        }
    }

    /// Returns the number of groups that may be in flight. Together they have the size of at most two
    /// full entries: one is synced while the other is copied and applied.
    fn max_in_flight(&self) -> usize {
        match (self.in_flight_bytes < MAX_ENTRY_BYTES, self.is_standalone) {
            (false, _) => 2,
            (true, false) => MAX_GROUPS_IN_FLIGHT,
            (true, true) => MAX_STANDALONE_GROUPS_IN_FLIGHT,
        }
    }

    fn has_free_slot(&self) -> bool {
        if self.is_standalone {
            return self.in_flight.count() < self.max_in_flight();
        }
        self.in_flight
            .can_start(self.max_in_flight(), self.bytes - self.in_flight_bytes)
    }

    fn has_large_group(&self) -> bool {
        self.bytes - self.in_flight_bytes >= LARGE_BATCH_BYTES
    }

    /// Dequeues the next group, which must be submitted before another is formed. Returns `None`
    /// while too many are in flight.
    fn form_group(&mut self) -> Option<Vec<PendingWrite>> {
        if !self.has_free_slot() || self.is_proposing {
            return None;
        }
        let (group, abandoned_bytes) = take_batch(&mut self.pending, MAX_WRITE_BYTES);
        self.bytes -= abandoned_bytes;
        self.abandoned_bytes += abandoned_bytes;
        if group.is_empty() {
            return None;
        }
        self.in_flight.start();
        self.in_flight_bytes += group.iter().map(BatchItem::bytes).sum::<usize>();
        self.is_proposing = true;
        Some(group)
    }
}

/// A proposed group. Dropping it releases its bytes and its in-flight slot. Writers that have no
/// result by then see a closed channel and report an unknown outcome.
struct InFlightGroup {
    replica: Arc<Replica>,
    bytes: usize,
    senders: Vec<oneshot::Sender<Result<ApplyResult>>>,
    /// Declared after `senders`, so that they are dropped after them.
    completion_guards: Vec<CompletionGuard>,
    oldest: Instant,
    has_slot: bool,
}

impl InFlightGroup {
    /// Releases the group's bytes and its in-flight slot, unless that has been done.
    fn release_slot(&mut self) {
        if std::mem::take(&mut self.has_slot) {
            self.replica
                .parts
                .metrics
                .queued_bytes
                .dec_by(self.bytes as i64);
            let mut queue = self.replica.queue.lock();
            queue.bytes -= self.bytes;
            queue.in_flight_bytes -= self.bytes;
            queue.in_flight.finish();
        }
    }

    /// Fails every write with `error`. Nothing was proposed.
    fn reject(mut self, error: &Error) {
        for result_tx in std::mem::take(&mut self.senders) {
            let _ = result_tx.send(Err(error.duplicate()));
        }
    }

    fn complete(&mut self, result: ClientWriteResult<TypeConfig>) {
        // A writer's next write must not wait for the slot of its previous one.
        self.release_slot();

        let senders = std::mem::take(&mut self.senders);
        self.replica
            .parts
            .metrics
            .propose_seconds
            .observe(self.oldest.elapsed().as_secs_f64());

        match result {
            Ok(response) => match response.data {
                ApplyResponse::Shard(outcomes) => {
                    assert_eq!(outcomes.len(), senders.len(), "one outcome per write");
                    for (result_tx, outcome) in senders.into_iter().zip(outcomes) {
                        // The writer may have been cancelled.
                        let _ = result_tx.send(Ok(ApplyResult { outcome }));
                    }
                }
                other => unreachable!("unexpected response to a shard entry: {other:?}"),
            },
            Err(error) => {
                for result_tx in senders {
                    let _ = result_tx.send(Err(self.replica.map_write_error(&error)));
                }
            }
        }

        // Wake the callers before the next group is proposed, which takes time.
        self.completion_guards.clear();
    }
}

impl Drop for InFlightGroup {
    fn drop(&mut self) {
        self.release_slot();
        let replica = &self.replica;
        if !self.senders.is_empty() && !replica.queue.lock().is_shut_down {
            // openraft dropped the callback without calling it, so its core has stopped.
            let reason = replica
                .parts
                .raft
                .metrics()
                .borrow_watched()
                .running_state
                .as_ref()
                .err()
                .map(ToString::to_string);
            let reason = reason.unwrap_or_else(|| "the Raft core has stopped".to_owned());
            replica.parts.health.stop(&replica.parts.name, reason);
        }

        let is_forming = {
            let mut queue = replica.queue.lock();

            if queue.is_shut_down || replica.stop_reason().is_some() {
                // These writes were never proposed. Dropping their senders notifies the writers.
                let dropped: Vec<PendingWrite> = queue.pending.drain(..).collect();
                let bytes: usize = dropped.iter().map(|w| w.bytes).sum();
                queue.bytes -= bytes;
                replica.parts.metrics.queued_bytes.dec_by(bytes as i64);
            }
            queue.is_forming
        };

        if is_forming {
            replica.slot_freed.notify_one()
        } else {
            replica.propose_pending()
        }
        replica.write_completed.notify_waiters();
    }
}

/// A writer's obligation to form the next group. The group is formed on drop, so a cancelled writer
/// leaves no other write stranded.
pub(super) struct FormGroupGuard {
    replica: Arc<Replica>,
}

impl Drop for FormGroupGuard {
    fn drop(&mut self) {
        self.replica.queue.lock().is_forming = false;
        self.replica.propose_pending();
    }
}

/// Forms the next group once an in-flight slot is free and the currently ready tasks have run. They
/// may add writes of their own, and a small group costs the same with one write as with thirty.
pub(super) async fn form_group_when_ready(guard: Option<FormGroupGuard>) {
    let Some(guard) = guard else { return };
    loop {
        let replica = &guard.replica;
        let slot_freed = replica.slot_freed.notified();
        let due = {
            let queue = replica.queue.lock();
            if queue.has_free_slot() {
                break;
            }
            queue.in_flight.due_at(queue.max_in_flight())
        };
        match due {
            Some(due) => _ = tokio::time::timeout_at(due, slot_freed).await,
            None => slot_freed.await,
        }
    }
    // The ready tasks can parse their bodies while a large group is applied.
    for _ in 0..YIELDS_BEFORE_GROUP {
        if guard.replica.queue.lock().has_large_group() {
            break;
        }
        tokio::task::yield_now().await;
    }
}
