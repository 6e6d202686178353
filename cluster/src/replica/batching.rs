//! Batching of queued items into one log entry or one message to another node.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use storage::log_entry::MAX_ENTRY_BYTES;
use tokio::runtime::Handle;

/// Number of full pipelines per thread of the Raft runtime that keep it busy.
const PIPELINES_PER_THREAD: usize = 2;

/// Limits the batches that the shards of a node have in flight.
///
/// A shard with several batches in flight hides the latency of syncs and round trips. Once other
/// shards keep the node busy, that only makes the batches smaller, and a small one costs almost as
/// much as a large one. Each shard then has a single batch in flight, unless its backlog is large.
/// The first batch of a shard never waits, so a stalled shard blocks no other.
#[derive(Debug)]
pub(crate) struct PipelineLimit {
    /// Maximum number of batches in flight per shard.
    depth: usize,
    /// Number of batches in flight at which the node is busy.
    busy_at: usize,
    in_flight: AtomicUsize,
}

impl PipelineLimit {
    /// Creates a limit of `depth` batches per shard, for a node whose Raft groups run on `runtime`.
    pub(crate) fn new(depth: usize, runtime: &Handle) -> PipelineLimit {
        PipelineLimit {
            depth,
            busy_at: depth * PIPELINES_PER_THREAD * runtime.metrics().num_workers(),
            in_flight: AtomicUsize::new(0),
        }
    }

    /// Returns whether a shard may start a batch. It has `batches` in flight, and `bytes` in flight
    /// or queued. If not, the shard must check again when one of its batches ends.
    pub(crate) fn can_start(&self, batches: usize, bytes: usize) -> bool {
        let is_worthwhile =
            batches == 0 || bytes >= MAX_ENTRY_BYTES || self.in_flight.load(Relaxed) < self.busy_at;
        is_worthwhile && batches < self.depth
    }

    pub(crate) fn record_start(&self) {
        self.in_flight.fetch_add(1, Relaxed);
    }

    pub(crate) fn record_end(&self) {
        self.in_flight.fetch_sub(1, Relaxed);
    }
}

/// An item in a batching queue.
pub(crate) trait BatchItem {
    /// Returns the item's size in bytes.
    fn bytes(&self) -> usize;

    /// Returns whether a caller is still waiting for the item's result.
    fn has_waiter(&self) -> bool;
}

/// Takes items from the front of the queue up to `max_bytes`, but at least one. Returns the batch
/// and the total size of the dropped items.
///
/// Items without a waiting caller are dropped. Their writer has already been notified that they may
/// not be stored, and may have written newer data since.
pub(crate) fn take_batch<W: BatchItem>(
    queue: &mut VecDeque<W>,
    max_bytes: usize,
) -> (Vec<W>, usize) {
    let mut batch = Vec::with_capacity(queue.len().min(32));
    let mut bytes = 0;
    let mut abandoned = 0;
    while let Some(next) = queue.pop_front() {
        let item_bytes = next.bytes();
        if !next.has_waiter() {
            abandoned += item_bytes;
        } else if batch.is_empty() || bytes + item_bytes <= max_bytes {
            bytes += item_bytes;
            batch.push(next);
        } else {
            queue.push_front(next);
            break;
        }
    }
    (batch, abandoned)
}

#[cfg(test)]
mod tests {
    use super::*;

    impl BatchItem for (usize, bool) {
        fn bytes(&self) -> usize {
            self.0
        }

        fn has_waiter(&self) -> bool {
            self.1
        }
    }

    #[tokio::test]
    async fn busy_node_pipelines_only_large_backlogs() {
        let limit = PipelineLimit::new(2, &Handle::current());
        let allowed = |bytes| [0, 1, 2].map(|batches| limit.can_start(batches, bytes));
        (0..3).for_each(|_| limit.record_start());
        assert_eq!(allowed(100), [true, true, false]);
        limit.record_start();
        assert_eq!(allowed(100), [true, false, false]);
        assert_eq!(allowed(MAX_ENTRY_BYTES), [true, true, false]);
        limit.record_end();
        assert_eq!(allowed(100), [true, true, false]);
    }

    #[test]
    fn batches_preserve_order_and_skip_abandoned_items() {
        let mut queue = VecDeque::from([
            (9, false),
            (8, true),
            (3, false),
            (2, true),
            (1, true),
            (5, true),
            (7, false),
        ]);
        assert_eq!(take_batch(&mut queue, 10), (vec![(8, true), (2, true)], 12));
        assert_eq!(take_batch(&mut queue, 5), (vec![(1, true)], 0));
        assert_eq!(
            take_batch(&mut queue, 1),
            (vec![(5, true)], 7),
            "an oversized item forms its own batch"
        );
        assert_eq!(take_batch(&mut queue, 1), (vec![], 0));
    }
}
