//! Chunked writes. Chunks are buffered until the last one is applied, then stored atomically under
//! one lock.
//!
//! The leader queues the chunks of a write together, so they are consecutive in the log and only
//! one write is buffered at a time. An aborted write is discarded when the next one starts, or at
//! the next seal. Buffered chunks do not count toward write backpressure, because no flush could
//! free them.

use super::*;

impl ShardState {
    /// Returns the outcome, and all chunks of the write if this one has completed it.
    pub(in crate::shard) fn apply_chunk(
        &mut self,
        index: LogIndex,
        chunk: &WriteChunk,
    ) -> (ApplyOutcome, Vec<Arc<ShardWrite>>) {
        self.advance_applied(index);
        // Check every chunk. Any entry that would change the result for an earlier chunk also
        // discards that chunk.
        if let Some(outcome) = self.check_write(index, &chunk.write) {
            return (outcome, Vec::new());
        }

        if chunk.index == 0 {
            self.chunks.clear();
        }
        // The arrival time distinguishes a retry from the previous attempt.
        let attempt_id = |write: &ShardWrite| (write.producer_id, write.sequence, write.arrived_at);
        let is_same_attempt = self
            .chunks
            .last()
            .is_none_or(|last| attempt_id(last) == attempt_id(&chunk.write));
        if !is_same_attempt || self.chunks.len() != chunk.index as usize {
            return (ApplyOutcome::Ignored, Vec::new());
        }

        self.chunks.push(chunk.write.clone());
        if chunk.index + 1 < chunk.count {
            return (ApplyOutcome::Applied, Vec::new());
        }

        let chunks = std::mem::take(&mut self.chunks);
        let batches: Vec<&PointBatch> = chunks.iter().flat_map(|chunk| &chunk.batches).collect();
        self.active.insert(&batches);
        let rows = batches.iter().map(|batch| batch.rows()).sum();
        (self.record_stored(&chunk.write, rows), chunks)
    }
}
