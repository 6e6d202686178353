//! How much of a node's memory the memtables of each of its replicas may take.
//!
//! Devices are spread evenly over shards, so all replicas of a node get equal shares and none waits for another's flush. A share
//! decides where the replica leads. One that follows holds what its leader has not flushed yet (docs/rules.md#3), whatever its own share is.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use prometheus_client::metrics::gauge::Gauge;

/// Memtables of one replica may hold this many times `flush_bytes`; then flushes are behind.
const MEMTABLES: u64 = 4;
/// No share is smaller: its files would be little more than their footers.
const LEAST_SHARE_BYTES: u64 = 2 << 20;

/// The memory for the memtables of all replicas of a node.
#[derive(Debug)]
pub(crate) struct Memtables {
    node_bytes: u64,
    flush_bytes: u64,
    replicas: AtomicU64,
    held: Gauge,
}

impl Memtables {
    /// `held` is kept at the bytes that all of them hold.
    pub(crate) fn new(node_bytes: u64, flush_bytes: u64, held: Gauge) -> Arc<Memtables> {
        Arc::new(Memtables { node_bytes, flush_bytes, replicas: AtomicU64::new(0), held })
    }

    /// The share of one more replica; those of the others are smaller while it lasts.
    pub(crate) fn share(self: &Arc<Memtables>) -> Share {
        self.replicas.fetch_add(1, Relaxed);
        Share { of: self.clone(), held: AtomicU64::new(0) }
    }
}

/// What the memtables of one replica may hold, and do. All in bytes, those that are being flushed included.
#[derive(Debug)]
pub(crate) struct Share {
    of: Arc<Memtables>,
    held: AtomicU64,
}

impl Share {
    /// Beyond it writes wait.
    pub(crate) fn limit(&self) -> u64 {
        let equal = self.of.node_bytes / self.of.replicas.load(Relaxed);
        equal.max(LEAST_SHARE_BYTES).min(MEMTABLES.saturating_mul(self.of.flush_bytes))
    }

    /// Where a memtable is sealed: the next one has room while it is flushed.
    pub(crate) fn seal_at(&self) -> u64 {
        self.of.flush_bytes.min(self.limit() / 2)
    }

    /// Beyond it a follower that cannot get its leader's files takes no more entries.
    pub(crate) fn limit_without_files(&self) -> u64 {
        self.limit().saturating_mul(2)
    }

    /// What was noted last.
    pub(crate) fn held(&self) -> u64 {
        self.held.load(Relaxed)
    }

    /// Takes note of what the memtables hold now. Whether that is less than before.
    pub(crate) fn note(&self, bytes: u64) -> bool {
        let before = self.held.swap(bytes, Relaxed);
        self.of.held.inc_by(bytes.cast_signed() - before.cast_signed());
        bytes < before
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.note(0);
        self.of.replicas.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn shares_shrink_as_replicas_come_and_grow_as_they_leave() {
        let memtables = Memtables::new(2_048 * MIB, 128 * MIB, Gauge::default());
        let (first, mut others) = (memtables.share(), Vec::new());
        for (replicas, seal_at, limit) in [(1, 128, 512), (4, 128, 512), (8, 128, 256), (64, 16, 32), (4_096, 1, 2), (2, 128, 512)] {
            others.resize_with(replicas - 1, || memtables.share());
            assert_eq!((first.seal_at(), first.limit()), (seal_at * MIB, limit * MIB), "{replicas} replicas");
        }
    }

    #[test]
    fn what_a_replica_held_is_not_counted_once_it_has_left() {
        let held = Gauge::default();
        let memtables = Memtables::new(MIB, MIB, held.clone());
        let (stays, leaves) = (memtables.share(), memtables.share());
        assert_eq!([stays.note(9), stays.note(5), leaves.note(7)], [false, true, false]);
        assert_eq!(held.get(), 12);
        drop(leaves);
        assert_eq!(held.get(), 5);
    }
}
