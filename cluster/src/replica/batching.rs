//! Batching of queued items into one log entry or one message to another node.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// Size from which the fixed costs of a batch are small.
pub(crate) const LARGE_BATCH_BYTES: usize = 128 << 10;

/// Time after which a batch in flight no longer holds back a small one. It is then waiting for a disk
/// or a network, and not for a core.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(1);

/// The batches of one queue that are in flight.
///
/// Several batches in flight hide the latency of syncs and round trips. They are also smaller, and a
/// small batch costs almost as much as a large one. So a small one waits briefly for the others.
#[derive(Default)]
pub(crate) struct InFlightBatches {
    count: usize,
    /// The time from which a small batch may follow the latest one.
    next_due: Option<Instant>,
}

impl InFlightBatches {
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Returns whether a queue with `waiting_bytes` may start a batch, if it may have `max` in flight.
    pub(crate) fn can_start(&self, max: usize, waiting_bytes: usize) -> bool {
        let is_due = || self.next_due.is_none_or(|due| due <= Instant::now());
        self.count == 0 || (self.count < max && (waiting_bytes >= LARGE_BATCH_BYTES || is_due()))
    }

    /// Returns the time at which [`can_start`](Self::can_start) holds at the latest, unless it needs a
    /// batch to finish.
    pub(crate) fn due_at(&self, max: usize) -> Option<Instant> {
        self.next_due.filter(|_| self.count < max)
    }

    pub(crate) fn start(&mut self) {
        self.count += 1;
        self.next_due = Some(Instant::now() + MAX_BATCH_DELAY);
    }

    pub(crate) fn finish(&mut self) {
        self.count -= 1;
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

    #[test]
    fn small_batch_waits_only_briefly_for_the_others() {
        let mut batches = InFlightBatches::default();
        assert!(batches.can_start(2, 100));
        batches.start();
        std::thread::sleep(MAX_BATCH_DELAY);
        assert!(batches.can_start(2, 100));

        batches.next_due = Some(Instant::now() + Duration::from_hours(1));
        assert!(!batches.can_start(2, 100) && batches.can_start(2, LARGE_BATCH_BYTES));

        batches.start();
        assert!(!batches.can_start(2, LARGE_BATCH_BYTES) && batches.due_at(2).is_none());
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
