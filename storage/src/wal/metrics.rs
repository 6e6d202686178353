//! WAL metrics.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

/// Metrics of all WALs that share a [`Syncer`](super::Syncer). Clones share their counters.
#[derive(Clone, Debug)]
pub struct WalMetrics {
    pub(super) sync_duration: Histogram,
    pub(super) syncs: Counter,
    pub(super) appended_bytes: Counter,
    pub(super) appended_records: Counter,
    pub(super) segments_created: Counter,
    pub(super) segments_recycled: Counter,
}

impl Default for WalMetrics {
    fn default() -> WalMetrics {
        WalMetrics {
            // From 50 µs (a device with a write cache) to 1.6 s (a failing device).
            sync_duration: Histogram::new(exponential_buckets(50e-6, 2.0, 16)),
            syncs: Counter::default(),
            appended_bytes: Counter::default(),
            appended_records: Counter::default(),
            segments_created: Counter::default(),
            segments_recycled: Counter::default(),
        }
    }
}

impl WalMetrics {
    /// Returns the number of records appended so far.
    pub fn appended_records(&self) -> u64 {
        self.appended_records.get()
    }

    /// Registers the metrics under names that start with `alluvium_wal_`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register_with_unit(
            "alluvium_wal_sync_duration",
            "Duration of a WAL sync",
            Unit::Seconds,
            self.sync_duration.clone(),
        );
        registry.register("alluvium_wal_syncs", "WAL syncs", self.syncs.clone());
        registry.register_with_unit(
            "alluvium_wal_appended",
            "Bytes appended to the WAL, including record headers",
            Unit::Bytes,
            self.appended_bytes.clone(),
        );
        registry.register(
            "alluvium_wal_appended_records",
            "Records appended to the WAL",
            self.appended_records.clone(),
        );
        registry.register(
            "alluvium_wal_segments_created",
            "WAL segments created and zero-filled",
            self.segments_created.clone(),
        );
        registry.register(
            "alluvium_wal_segments_recycled",
            "WAL segments reused after being purged",
            self.segments_recycled.clone(),
        );
    }
}
