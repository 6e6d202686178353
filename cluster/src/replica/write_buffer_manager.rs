//! Division of a node's memtable budget among its replicas.
//!
//! Devices are spread evenly over shards, so all replicas get equal shares and none waits for
//! another's flush. The share is enforced on the leader. A follower holds everything that its
//! leader has not flushed yet (docs/design/guarantees.md#3), regardless of its own share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use prometheus_client::metrics::gauge::Gauge;

/// Maximum memtable size per replica, as a multiple of `flush_bytes`. Reaching it means
/// that flushes cannot keep up with writes.
const MAX_MEMTABLES: u64 = 4;
/// Minimum share. Smaller memtables would produce files that are mostly Parquet footer.
const MIN_SHARE_BYTES: u64 = 256 << 10;

/// The memtable budget of all replicas of a node.
#[derive(Debug)]
pub(crate) struct WriteBufferManager {
    node_bytes: u64,
    flush_bytes: u64,
    replicas: AtomicU64,
    used: Gauge,
}

impl WriteBufferManager {
    /// Creates the budget. The `used` gauge tracks the total size of all memtables.
    pub(crate) fn new(node_bytes: u64, flush_bytes: u64, used: Gauge) -> Arc<WriteBufferManager> {
        Arc::new(WriteBufferManager {
            node_bytes,
            flush_bytes,
            replicas: AtomicU64::new(0),
            used,
        })
    }

    /// Allocates a share for another replica. The other shares shrink until it is dropped.
    pub(crate) fn allocate_share(self: &Arc<WriteBufferManager>) -> WriteBufferShare {
        self.replicas.fetch_add(1, Relaxed);
        WriteBufferShare {
            manager: self.clone(),
            used: AtomicU64::new(0),
        }
    }
}

/// The memtable limit and usage of one replica, in bytes, including memtables that are being
/// flushed.
#[derive(Debug)]
pub(crate) struct WriteBufferShare {
    manager: Arc<WriteBufferManager>,
    used: AtomicU64,
}

impl WriteBufferShare {
    /// Returns the size above which writes are stalled.
    pub(crate) fn limit(&self) -> u64 {
        let equal_share = self.manager.node_bytes / self.manager.replicas.load(Relaxed);
        equal_share
            .max(MIN_SHARE_BYTES)
            .min(MAX_MEMTABLES.saturating_mul(self.manager.flush_bytes))
    }

    /// Returns the size at which a memtable is sealed, leaving capacity for the next one during the
    /// flush.
    pub(crate) fn seal_threshold(&self) -> u64 {
        self.manager.flush_bytes.min(self.limit() / 2)
    }

    /// Returns the size above which a follower that cannot fetch its leader's files rejects
    /// entries.
    pub(crate) fn limit_without_files(&self) -> u64 {
        self.limit().saturating_mul(2)
    }

    /// Returns the last recorded usage.
    pub(crate) fn used(&self) -> u64 {
        self.used.load(Relaxed)
    }

    /// Records the current usage and returns whether it has decreased.
    pub(crate) fn record_usage(&self, bytes: u64) -> bool {
        let before = self.used.swap(bytes, Relaxed);
        self.manager
            .used
            .inc_by(bytes.cast_signed() - before.cast_signed());
        bytes < before
    }
}

impl Drop for WriteBufferShare {
    fn drop(&mut self) {
        self.record_usage(0);
        self.manager.replicas.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn shares_adapt_to_the_number_of_replicas() {
        let manager = WriteBufferManager::new(2_048 * MIB, 128 * MIB, Gauge::default());
        let first = manager.allocate_share();
        let mut others = Vec::new();
        for (replicas, seal_threshold, limit) in [
            (1, 128, 512),
            (4, 128, 512),
            (8, 128, 256),
            (64, 16, 32),
            (1_024, 1, 2),
            (2, 128, 512),
        ] {
            others.resize_with(replicas - 1, || manager.allocate_share());
            assert_eq!(
                (first.seal_threshold(), first.limit()),
                (seal_threshold * MIB, limit * MIB),
                "{replicas} replicas"
            );
        }
    }

    #[test]
    fn dropping_a_share_releases_its_usage() {
        let used = Gauge::default();
        let manager = WriteBufferManager::new(MIB, MIB, used.clone());
        let remaining = manager.allocate_share();
        let dropped = manager.allocate_share();
        assert_eq!(
            [
                remaining.record_usage(9),
                remaining.record_usage(5),
                dropped.record_usage(7)
            ],
            [false, true, false]
        );
        assert_eq!(used.get(), 12);
        drop(dropped);
        assert_eq!(used.get(), 5);
    }
}
