//! Proposing writes and maintenance entries to a shard's log, and returning their results.
//!
//! A shard write that does not fit in one entry is split by rows into chunks of one entry each. The
//! chunks are enqueued together and are consecutive in the log. The shard stores them when it
//! applies the last one.

use std::sync::Arc;

use model::NodeId;
use openraft::errors::{ClientWriteError, Fatal, RaftError};
use storage::log_entry::{ApplyOutcome, Entry, ShardWrite};
use storage::wal::record::MAX_PAYLOAD_BYTES;
use tokio::sync::oneshot;

use super::Replica;
use super::assignments::{may_have_attributes, tables_of_write};
use super::chunked_write::{
    MAX_WRITE_BYTES, WRITE_OVERHEAD_BYTES, encoded_size, split_into_chunks,
};
use super::write_queue::{
    CompletionGuard, PendingWrite, ResultReceiver, WritePayload, form_group_when_ready,
};
use crate::error::Component;
use crate::raft::types::{ApplyResponse, Proposal, TypeConfig};
use crate::{ClusterVersion, Error, Result};

/// Proof that a write is durable on a quorum, committed and applied. Only this value can produce an
/// HTTP 204.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApplyResult {
    pub(crate) outcome: ApplyOutcome,
}

impl ApplyResult {
    /// Returns the outcome of the write.
    pub fn outcome(&self) -> &ApplyOutcome {
        &self.outcome
    }
}

/// Returns a receiver that already has `result`.
fn completed(result: ApplyResult) -> ResultReceiver {
    let (result_tx, result_rx) = oneshot::channel();
    let _ = result_tx.send(Ok(result));
    result_rx
}

impl Replica {
    /// Performs a shard write. Returns once it is durable on a quorum, committed and applied.
    pub(crate) async fn write(self: &Arc<Replica>, write: ShardWrite) -> Result<ApplyResult> {
        let result_rx = self.submit(write, None).await?;
        self.resolve_result(result_rx.await)
    }

    /// Submits a shard write and returns the receiver for its result, to be passed to
    /// [`resolve_result`](Replica::resolve_result).
    pub(crate) async fn submit(
        self: &Arc<Replica>,
        write: ShardWrite,
        completion_guard: Option<CompletionGuard>,
    ) -> Result<ResultReceiver> {
        self.ensure_running()?;
        self.wait_for_memory()
            .await
            .map_err(|error| self.error_or_redirect(error))?;
        self.ensure_quorum()?;
        let admission = match self.write_gate.try_read() {
            Ok(admission) => admission,
            // Box this cold path to keep the write future small.
            Err(_) => Box::pin(self.write_gate.read()).await,
        };

        if self.has_missed_erasure(&write) {
            let outcome = ApplyOutcome::TableDropped;
            return Ok(completed(ApplyResult { outcome }));
        }

        // Use the leader's clock. There are many routing nodes, and one of them always has a wrong
        // clock.
        let write = ShardWrite {
            arrived_at: (self.parts.clock)(),
            ..write
        };

        if write.batches.iter().any(may_have_attributes) {
            // Box this cold path to keep the write future small.
            let tables = tables_of_write(&write);
            if Box::pin(self.has_since_columns(&tables)).await? {
                let written = Box::pin(self.write_assignments(tables, write));
                return written.await.map(completed);
            }
        }

        let bytes = encoded_size(&write);
        if bytes <= MAX_WRITE_BYTES {
            let (pending, result_rx) =
                PendingWrite::new(WritePayload::Write(write), bytes, completion_guard);
            let guard = self.enqueue([pending], bytes)?;
            drop(admission);
            form_group_when_ready(guard).await;
            return Ok(result_rx);
        }

        // Box this cold path to keep the write future small.
        Box::pin(self.write_chunked(write)).await.map(completed)
    }

    /// Returns whether `write` was checked before an erasure. Apply would refuse it too, but only after
    /// the log has stored the ids in it.
    pub(super) fn has_missed_erasure(&self, write: &ShardWrite) -> bool {
        let generation = self.parts.metadata.state().erasure_memory.generation;
        write.erasure_generation < generation && self.store().has_missed_erasure(write)
    }

    /// Atomically performs a shard write of any size, in entries that it does not share.
    pub(super) async fn write_chunked(
        self: &Arc<Replica>,
        write: ShardWrite,
    ) -> Result<ApplyResult> {
        let _in_flight = self.chunked_write_lock.read().await;
        let queued = split_into_chunks(write).into_iter().map(|chunk| {
            // Count each chunk as a full entry, so that nothing is batched with it.
            let bytes = encoded_size(&chunk.write).max(MAX_WRITE_BYTES);
            PendingWrite::new(WritePayload::Chunk(chunk), bytes, None)
        });
        let (pending, receivers): (Vec<PendingWrite>, Vec<ResultReceiver>) = queued.unzip();
        let bytes = pending.iter().map(|chunk| chunk.bytes).sum();

        // Enqueue all chunks or none.
        let guard = self.enqueue(pending, bytes)?;
        form_group_when_ready(guard).await;

        for receiver in receivers {
            let applied = self.resolve_result(receiver.await)?;
            match applied.outcome {
                ApplyOutcome::Applied => {}
                ApplyOutcome::Ignored => {
                    let reason =
                        "the leader changed between the chunks of a large write".to_owned();
                    return Err(Error::OutcomeUnknown {
                        shard: self.parts.shard,
                        reason,
                    });
                }
                // This is the outcome of the last chunk, or of an earlier one that decides the
                // entire write because it is a duplicate or cannot be stored.
                _ => return Ok(applied),
            }
        }

        unreachable!("the last chunk always has a final outcome")
    }

    /// Returns `error` on the leader. A follower redirects the writer instead, since its local
    /// condition is irrelevant.
    fn error_or_redirect(&self, error: Error) -> Error {
        if self.parts.raft.is_leader() {
            error
        } else {
            self.not_leader_error()
        }
    }

    /// Converts a received result. A closed channel means that the outcome is unknown.
    pub(crate) fn resolve_result<E>(
        &self,
        received: std::result::Result<Result<ApplyResult>, E>,
    ) -> Result<ApplyResult> {
        received.unwrap_or_else(|_| {
            let reason = self
                .stop_reason()
                .unwrap_or_else(|| "the group stopped before responding".to_owned());
            Err(Error::OutcomeUnknown {
                shard: self.parts.shard,
                reason,
            })
        })
    }

    /// Proposes a maintenance entry and waits for its outcome.
    pub(crate) async fn propose(&self, entry: Entry) -> Result<ApplyOutcome> {
        self.ensure_running()?;
        self.parts
            .metadata
            .version()
            .ensure_at_least(ClusterVersion::required_by_entry(&entry))?;

        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        if bytes.len() > MAX_PAYLOAD_BYTES {
            let resource = format!(
                "an entry of {} bytes for the log of {}",
                bytes.len(),
                self.parts.name
            );
            return Err(Error::Overloaded {
                resource,
                limit: MAX_PAYLOAD_BYTES as u64,
            });
        }

        let _exclusive = if entry.aborts_chunked_write() {
            Some(self.chunked_write_lock.write().await)
        } else {
            None
        };
        self.parts
            .log
            .reserve(bytes.len() + WRITE_OVERHEAD_BYTES)
            .map_err(|error| self.error_or_redirect(error))?;
        self.ensure_quorum()?;

        let stopped_error = |reason: String| Error::Stopped {
            component: Component::Shard(self.shard()),
            reason,
        };
        match self
            .parts
            .raft
            .client_write(Proposal::shard(bytes.into(), entry))
            .await
        {
            Ok(response) => match response.data {
                ApplyResponse::Shard(outcomes) => {
                    Ok(outcomes.into_iter().next().expect("one outcome per entry"))
                }
                other => unreachable!("unexpected response to a shard entry: {other:?}"),
            },
            Err(RaftError::APIError(error)) => Err(self.map_write_error(&error)),
            Err(RaftError::Fatal(Fatal::Stopped)) if self.stop_reason().is_none() => {
                Err(Error::ShuttingDown)
            }
            Err(RaftError::Fatal(error)) => Err(stopped_error(
                self.stop_reason().unwrap_or_else(|| error.to_string()),
            )),
        }
    }

    pub(super) fn map_write_error(&self, error: &ClientWriteError<TypeConfig>) -> Error {
        match error {
            ClientWriteError::ForwardToLeader(to) => Error::NotLeader {
                shard: self.parts.shard,
                leader: to.leader_id.map(NodeId),
            },
            // The entry was appended locally, and another leader may or may not have overwritten
            // it.
            other => Error::OutcomeUnknown {
                shard: self.parts.shard,
                reason: other.to_string(),
            },
        }
    }
}
