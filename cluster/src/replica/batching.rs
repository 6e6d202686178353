//! Batching of queued items into one log entry or one message to another node.

use std::collections::VecDeque;

/// Size from which the fixed costs of a batch are small.
pub(crate) const LARGE_BATCH_BYTES: usize = 128 << 10;

/// Returns whether a queue with `waiting_bytes` may start a batch beside those `in_flight`.
///
/// Several batches in flight hide the latency of syncs and round trips. They are also smaller, and a
/// small batch costs almost as much as a large one. So only a large one does not wait for the others.
pub(crate) fn can_start_batch(
    in_flight: usize,
    max_in_flight: usize,
    waiting_bytes: usize,
) -> bool {
    in_flight == 0 || (in_flight < max_in_flight && waiting_bytes >= LARGE_BATCH_BYTES)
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

    #[test]
    fn only_large_batches_are_pipelined() {
        let allowed = |bytes| [0, 1, 2].map(|batches| can_start_batch(batches, 2, bytes));
        assert_eq!(allowed(100), [true, false, false]);
        assert_eq!(allowed(LARGE_BATCH_BYTES), [true, true, false]);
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
