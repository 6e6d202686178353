//! How a write, or an entry of the shard's own upkeep, gets into the log, and what its sender is told.
//!
//! A part that does not fit an entry is cut by rows into pieces, an entry each, which wait together and follow each other in the
//! log; the shard stores them when it has the last one.

use std::sync::Arc;

use model::NodeId;
use openraft::errors::{ClientWriteError, Fatal, RaftError};
use storage::entry::{Entry, Outcome, WritePart};
use storage::wal::record::MAX_PAYLOAD_BYTES;
use tokio::sync::oneshot;

use super::Replica;
use super::pieces::{MAX_PART_BYTES, PART_OVERHEAD_BYTES, bytes_of, cut};
use super::queue::{Answered, Points, Unanswered, Waiting, form_in_time};
use crate::group::{Answer, Proposal, Types};
use crate::node::Applied;
use crate::{Error, Result};

impl Replica {
    /// Has a part kept: synced by a majority, committed, applied.
    pub(crate) async fn write(self: &Arc<Replica>, part: WritePart) -> Result<Applied> {
        let answered = self.take(part, None).await?;
        self.answer(answered.await)
    }

    /// Takes a part in; gives where its [answer](Replica::answer) will come.
    pub(crate) async fn take(self: &Arc<Replica>, part: WritePart, unanswered: Option<Unanswered>) -> Result<Answered> {
        self.refuse_if_stopped()?;
        self.wait_for_memory().await.map_err(|error| self.as_leader(error))?;
        // The leader's clock, not that of whoever routes: of those there are many, and one is always wrong.
        let part = WritePart { arrived: (self.parts.clock)(), ..part };
        let bytes = bytes_of(&part);
        if bytes <= MAX_PART_BYTES {
            let (waiting, answered) = Waiting::new(Points::Part(part), bytes, unanswered);
            let forming = self.enqueue([waiting], bytes)?;
            form_in_time(forming).await;
            return Ok(answered);
        }
        // Boxed: it is rare, and every write would hold its room.
        let applied = Box::pin(self.write_in_pieces(part)).await?;
        let (answer, answered) = oneshot::channel();
        let _ = answer.send(Ok(applied));
        Ok(answered)
    }

    /// Has a part kept that does not fit an entry: all of it or nothing.
    async fn write_in_pieces(self: &Arc<Replica>, part: WritePart) -> Result<Applied> {
        let _on_their_way = self.pieces.read().await;
        let queued = cut(part).into_iter().map(|piece| {
            // Each counts as a full entry, so that nothing else goes into it.
            let bytes = bytes_of(&piece.part).max(MAX_PART_BYTES);
            Waiting::new(Points::Piece(piece), bytes, None)
        });
        let (waiting, answers): (Vec<Waiting>, Vec<Answered>) = queued.unzip();
        let bytes = waiting.iter().map(|piece| piece.bytes).sum();
        // All of them or none enter the queue.
        let forming = self.enqueue(waiting, bytes)?;
        form_in_time(forming).await;
        for answer in answers {
            let applied = self.answer(answer.await)?;
            match applied.outcome {
                Outcome::Done => {}
                Outcome::Ignored => {
                    let why = "another leader came between the pieces of a large write".to_owned();
                    return Err(Error::Unknown { shard: self.parts.shard, why });
                }
                // Of the last piece, or of one that speaks for the whole part before: it is known, or cannot be stored.
                _ => return Ok(applied),
            }
        }
        unreachable!("the last piece is not answered as one that waits for the next")
    }

    /// What this member lacks is of no interest to a writer who is to ask another one.
    fn as_leader(&self, error: Error) -> Error {
        if self.parts.raft.is_leader() { error } else { self.not_here() }
    }

    /// What a writer was told; if it was told nothing, that this is unknown.
    pub(crate) fn answer<E>(&self, told: std::result::Result<Result<Applied>, E>) -> Result<Applied> {
        told.unwrap_or_else(|_| {
            let why = self.stopped().unwrap_or_else(|| "its group stopped before it answered".to_owned());
            Err(Error::Unknown { shard: self.parts.shard, why })
        })
    }

    /// Proposes an entry of the shard's own upkeep and waits for its outcome.
    pub(crate) async fn propose(&self, entry: Entry) -> Result<Outcome> {
        self.refuse_if_stopped()?;
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        if bytes.len() > MAX_PAYLOAD_BYTES {
            let what = format!("an entry of {} bytes for the log of {}", bytes.len(), self.parts.name);
            return Err(Error::Overloaded { what, limit: MAX_PAYLOAD_BYTES as u64 });
        }
        let _between_writes = if entry.ends_pieces() { Some(self.pieces.write().await) } else { None };
        self.parts.log.reserve(bytes.len() + PART_OVERHEAD_BYTES).map_err(|error| self.as_leader(error))?;
        let stopped = |why: String| Error::Stopped { what: self.parts.name.clone(), why };
        match self.parts.raft.client_write(Proposal::shard(bytes.into(), entry)).await {
            Ok(response) => match response.data {
                Answer::Shard(outcomes) => Ok(outcomes.into_iter().next().expect("one entry, one outcome")),
                other => unreachable!("a shard answers its entries with outcomes, not {other:?}"),
            },
            Err(RaftError::APIError(error)) => Err(self.not_written(&error)),
            Err(RaftError::Fatal(Fatal::Stopped)) if self.stopped().is_none() => Err(Error::ShuttingDown),
            Err(RaftError::Fatal(error)) => Err(stopped(self.stopped().unwrap_or_else(|| error.to_string()))),
        }
    }

    pub(super) fn not_written(&self, error: &ClientWriteError<Types>) -> Error {
        match error {
            ClientWriteError::ForwardToLeader(to) => Error::NotHere { shard: self.parts.shard, leader: to.leader_id.map(NodeId) },
            // Appended here, then perhaps replaced by another leader's entry, perhaps not.
            other => Error::Unknown { shard: self.parts.shard, why: other.to_string() },
        }
    }
}
