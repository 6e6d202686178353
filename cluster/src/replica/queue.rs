//! What waits for its place in a shard's log, and goes there together: group commit.
//!
//! Writes that wait together become one entry of the log, of at most [`MAX_ENTRY_BYTES`]; while it is synced the next
//! one forms. There is no timer: the first that waits forms the group, as soon as there is a place for it and every task
//! that is ready has had its turn. So an idle shard proposes at once, a busy one in larger groups. Each writer gets its own
//! outcome, from the task that applied it.
//!
//! What waits is bounded in bytes; beyond the bound a write is refused at once and nothing of it is stored.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use futures::FutureExt;
use http::HeaderValue;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::ClientWriteResult;
use storage::entry::{Entry, MAX_ENTRY_BYTES, Piece, WritePart};
use tokio::sync::oneshot;

use super::pieces::{MAX_PART_BYTES, PART_OVERHEAD_BYTES};
use super::together::{Waits, take_together};
use super::{LOG_SLACK_BYTES, Replica};
use crate::group::{Answer, Proposal, Reply, Types};
use crate::node::Applied;
use crate::{Error, Result, trace};

/// Groups of one shard on their way at once: one syncs while the other is copied and applied.
const GROUPS_IN_FLIGHT: usize = 2;
/// Times that all tasks which are ready get their turn before a group is formed. In the first they answer those that the last group
/// had; some of these have sent their next write by the second.
const TURNS: usize = 2;

#[derive(Default)]
pub(super) struct Queue {
    waiting: VecDeque<Waiting>,
    /// Of what waits and what is in flight.
    bytes: usize,
    /// Of what nobody waited for any more when its turn came, and which is not yet taken off the metric.
    abandoned: usize,
    groups: usize,
    /// Whether a group was taken out and is not yet in raft's queue: the next must not get there before it.
    is_proposing: bool,
    /// Whether one of the writers that wait will form the next group.
    is_forming: bool,
    closed: bool,
    /// Whether the group was ended on purpose: what it then leaves unanswered is no failure of it.
    is_shut_down: bool,
}

pub(super) type Answered = oneshot::Receiver<Result<Applied>>;

/// Held until a part has its answer: a writer with parts in several shards waits until nobody holds it.
pub(super) type Unanswered = Arc<oneshot::Sender<()>>;

pub(super) struct Waiting {
    points: Points,
    pub(super) bytes: usize,
    since: Instant,
    trace: Option<HeaderValue>,
    answer: oneshot::Sender<Result<Applied>>,
    /// Behind `answer`, so that it is let go of after it.
    unanswered: Option<Unanswered>,
}

impl Waiting {
    /// Points as the queue has them, and where their answer will come.
    pub(super) fn new(points: Points, bytes: usize, unanswered: Option<Unanswered>) -> (Waiting, Answered) {
        let (answer, answered) = oneshot::channel();
        (Waiting { points, bytes, since: Instant::now(), trace: trace::current(), answer, unanswered }, answered)
    }
}

/// What waits for its place in the log.
pub(super) enum Points {
    /// Shares an entry with others.
    Part(WritePart),
    /// Has an entry of its own.
    Piece(Piece),
}

impl Replica {
    /// Puts points of `total` bytes into the queue. The first to come after a group was formed has to form the next one.
    pub(super) fn enqueue(self: &Arc<Replica>, waiting: impl IntoIterator<Item = Waiting>, total: usize) -> Result<Option<Forming>> {
        let is_first = {
            let mut queue = self.queue.lock();
            if queue.closed {
                return Err(Error::ShuttingDown);
            }
            // One request may be larger than the whole bound: it is let in when nothing else waits.
            if queue.bytes > 0 && queue.bytes + total > self.parts.max_waiting_bytes {
                self.parts.metrics.refused.inc();
                let what = format!("the queue of {}", self.parts.name);
                return Err(Error::Overloaded { what, limit: self.parts.max_waiting_bytes as u64 });
            }
            queue.bytes += total;
            queue.waiting.extend(waiting);
            self.parts.metrics.waiting_bytes.inc_by(total as i64);
            !std::mem::replace(&mut queue.is_forming, true)
        };
        Ok(is_first.then(|| Forming { replica: self.clone() }))
    }

    /// Proposes what may be proposed now, on the task that found that it may; one group after the other, in the order in which
    /// they were taken out: of two lines of one request the later one wins.
    fn propose_waiting(self: &Arc<Replica>) {
        while let Some(group) = self.next_group() {
            let Some(sending) = self.propose_group(group) else {
                self.queue.lock().is_proposing = false;
                continue;
            };
            // openraft's queue is full. The caller may be cancelled while it waits, so it is not the caller who waits.
            let replica = self.clone();
            self.parts.runtime.spawn(async move {
                sending.await;
                replica.queue.lock().is_proposing = false;
                replica.propose_waiting();
            });
            return;
        }
    }

    fn next_group(&self) -> Option<Vec<Waiting>> {
        let mut queue = self.queue.lock();
        let group = if queue.is_forming { None } else { queue.form_group() };
        let abandoned = std::mem::take(&mut queue.abandoned);
        if abandoned > 0 {
            self.parts.metrics.waiting_bytes.dec_by(abandoned as i64);
            self.settled.notify_waiters();
        }
        group
    }

    /// Proposes what waited together; what is left to do if openraft did not take it at once.
    fn propose_group(self: &Arc<Replica>, mut waiting: Vec<Waiting>) -> Option<impl Future<Output = ()> + Send + use<>> {
        let trace = waiting.iter_mut().find_map(|w| w.trace.take());
        let bytes = waiting.iter().map(|w| w.bytes).sum();
        let oldest = waiting.first().map_or_else(Instant::now, |w| w.since);
        self.parts.metrics.group_parts.observe(waiting.len() as f64);
        let (mut parts, mut answers) = (Vec::with_capacity(waiting.len()), Vec::with_capacity(waiting.len()));
        let (mut piece, mut unanswered) = (None, Vec::new());
        for Waiting { points, answer, unanswered: held, .. } in waiting {
            answers.push(answer);
            unanswered.extend(held);
            match points {
                Points::Part(part) => parts.push(part),
                Points::Piece(alone) => piece = Some(alone),
            }
        }
        let mut group = InFlight { replica: self.clone(), bytes, answers, unanswered, oldest };
        if let Err(error) = self.parts.log.reserve(GROUPS_IN_FLIGHT * (MAX_ENTRY_BYTES + PART_OVERHEAD_BYTES) + bytes + LOG_SLACK_BYTES) {
            if matches!(error, Error::DiskFull(_) | Error::Storage(storage::Error::DiskFull { .. })) {
                self.parts.room.note_refusal();
            }
            group.refuse(&error);
            return None;
        }
        let entry = match piece {
            Some(piece) => Entry::Piece(piece),
            None => Entry::Write(parts),
        };
        let mut encoded = Vec::with_capacity(bytes + PART_OVERHEAD_BYTES);
        entry.encode(&mut encoded);
        self.parts.metrics.group_bytes.observe(encoded.len() as f64);
        let proposal = Proposal::shard(encoded.into(), entry).traced(trace);
        let raft = self.parts.raft.clone();
        let reply = Reply::new(move |result: ClientWriteResult<Types>| group.settle(result));
        // Unconstrained: a caller that has used up its share of its thread must not hold up the others of the group.
        let mut send = Box::pin(tokio::task::unconstrained(async move {
            // An error is the group's end; it reaches the writers by the reply, which openraft drops.
            let _ = raft.client_write_ff(proposal, Some(reply)).await;
        }));
        (&mut send).now_or_never().is_none().then_some(send)
    }

    /// Takes no more writes and waits for those that it has taken.
    pub(crate) async fn drain(&self) {
        self.queue.lock().closed = true;
        loop {
            let settled = self.settled.notified();
            {
                let queue = self.queue.lock();
                if queue.groups == 0 && queue.waiting.is_empty() {
                    return;
                }
            }
            settled.await;
        }
    }

    /// Ends its part in the group. Who still waits for a write learns that the outcome is unknown.
    pub(crate) async fn shut_down(&self) {
        self.queue.lock().is_shut_down = true;
        if let Err(error) = self.parts.raft.shutdown().await {
            tracing::warn!(group = self.name(), %error, "a group did not stop cleanly");
        }
    }
}

impl Waits for Waiting {
    fn bytes(&self) -> usize {
        self.bytes
    }

    fn is_wanted(&self) -> bool {
        !self.answer.is_closed()
    }
}

impl Queue {
    /// What may be proposed now, and must be before the next: nothing while enough is in flight.
    fn form_group(&mut self) -> Option<Vec<Waiting>> {
        if self.groups >= GROUPS_IN_FLIGHT || self.is_proposing {
            return None;
        }
        let (group, abandoned) = take_together(&mut self.waiting, MAX_PART_BYTES);
        self.bytes -= abandoned;
        self.abandoned += abandoned;
        if group.is_empty() {
            return None;
        }
        self.groups += 1;
        self.is_proposing = true;
        Some(group)
    }
}

/// A group that was proposed. However it ends, its bytes and its place come free; who has no answer then learns that
/// the outcome is unknown, because the sender is gone.
struct InFlight {
    replica: Arc<Replica>,
    bytes: usize,
    answers: Vec<oneshot::Sender<Result<Applied>>>,
    /// Behind `answers`, so that they are let go of after them.
    unanswered: Vec<Unanswered>,
    oldest: Instant,
}

impl InFlight {
    /// Nothing of it was proposed, and each writer is told why.
    fn refuse(mut self, error: &Error) {
        for answer in std::mem::take(&mut self.answers) {
            let _ = answer.send(Err(error.again()));
        }
    }

    fn settle(&mut self, result: ClientWriteResult<Types>) {
        let answers = std::mem::take(&mut self.answers);
        self.replica.parts.metrics.propose_seconds.observe(self.oldest.elapsed().as_secs_f64());
        match result {
            Ok(response) => match response.data {
                Answer::Shard(outcomes) => {
                    assert_eq!(outcomes.len(), answers.len(), "one outcome per part");
                    for (answer, outcome) in answers.into_iter().zip(outcomes) {
                        // A writer that went away does not need its answer.
                        let _ = answer.send(Ok(Applied { outcome }));
                    }
                }
                other => unreachable!("a shard answers its entries with outcomes, not {other:?}"),
            },
            Err(error) => {
                for answer in answers {
                    let _ = answer.send(Err(self.replica.not_written(&error)));
                }
            }
        }
        // Before the next group is proposed: that takes its time.
        self.unanswered.clear();
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let replica = &self.replica;
        if !self.answers.is_empty() && !replica.queue.lock().is_shut_down {
            // openraft let go of it without a word: its core has ended.
            let why = replica.parts.raft.metrics().borrow_watched().running_state.as_ref().err().map(ToString::to_string);
            let why = why.unwrap_or_else(|| "its raft core has ended".to_owned());
            replica.parts.health.stop(&replica.parts.name, why);
        }
        replica.parts.metrics.waiting_bytes.dec_by(self.bytes as i64);
        let is_forming = {
            let mut queue = replica.queue.lock();
            queue.bytes -= self.bytes;
            queue.groups -= 1;
            if queue.is_shut_down || replica.stopped().is_some() {
                // Nothing of these was proposed; each is told so by its dropped sender.
                let left: Vec<Waiting> = queue.waiting.drain(..).collect();
                let bytes: usize = left.iter().map(|w| w.bytes).sum();
                queue.bytes -= bytes;
                replica.parts.metrics.waiting_bytes.dec_by(bytes as i64);
            }
            queue.is_forming
        };
        match is_forming {
            true => replica.place.notify_one(),
            false => replica.propose_waiting(),
        }
        replica.settled.notify_waiters();
    }
}

/// A writer's duty to form the next group. It is done when this is dropped, so a writer that goes away leaves nobody waiting.
pub(super) struct Forming {
    replica: Arc<Replica>,
}

impl Drop for Forming {
    fn drop(&mut self) {
        self.replica.queue.lock().is_forming = false;
        self.replica.propose_waiting();
    }
}

/// Forms the next group when there is a place for it, and after the tasks that are ready now: they may be about to bring writes of
/// their own, and a group costs the same whether one waits in it or thirty.
pub(super) async fn form_in_time(forming: Option<Forming>) {
    let Some(forming) = forming else { return };
    loop {
        let place = forming.replica.place.notified();
        if forming.replica.queue.lock().groups < GROUPS_IN_FLIGHT {
            break;
        }
        place.await;
    }
    for _ in 0..TURNS {
        tokio::task::yield_now().await;
    }
}
