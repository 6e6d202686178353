//! Prometheus metrics of the object-store tier.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

/// The metrics of a node's tier. Clones share the same values.
#[derive(Clone, Debug, Default)]
pub struct TierMetrics {
    pub(super) uploaded_bytes: Counter,
    pub(super) fetched_bytes: Counter,
    pub(super) reads: Counter,
    pub(super) cache_hits: Counter,
    pub(super) cache_bytes: Gauge,
    /// Number of failed requests.
    pub failures: Counter,
    /// Number of objects that sweeps have deleted.
    pub deleted_objects: Counter,
}

impl TierMetrics {
    /// Registers all metrics with `registry`.
    pub fn register(&self, registry: &mut Registry) {
        let counters = [
            (
                "alluvium_tier_uploaded_bytes",
                "Bytes written to the object store",
                &self.uploaded_bytes,
            ),
            (
                "alluvium_tier_fetched_bytes",
                "Bytes read from the object store",
                &self.fetched_bytes,
            ),
            (
                "alluvium_tier_reads",
                "Read requests that the object store answered",
                &self.reads,
            ),
            (
                "alluvium_tier_cache_hits",
                "Pages of tiered files that were read from the local cache",
                &self.cache_hits,
            ),
            (
                "alluvium_tier_failures",
                "Failed requests to the object store",
                &self.failures,
            ),
            (
                "alluvium_tier_deleted_objects",
                "Objects deleted because no shard references them",
                &self.deleted_objects,
            ),
        ];
        for (name, help, counter) in counters {
            registry.register(name, help, counter.clone());
        }
        registry.register_with_unit(
            "alluvium_tier_cache",
            "Disk space used by the cache of tiered files",
            Unit::Bytes,
            self.cache_bytes.clone(),
        );
    }
}
