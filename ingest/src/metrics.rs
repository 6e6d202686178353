//! Prometheus metrics of the write path.

use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use crate::admission::AdmissionController;

/// The ingest metrics. Clones share the same values.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// Lines received, excluding blank lines and comments.
    pub(crate) lines: Counter,
    /// Lines rejected because of their content.
    pub(crate) rejected_lines: Counter,
    /// Fields that were left out because they are null or a placeholder.
    pub(crate) absent_values: Counter,
    /// Bytes of write bodies received, after decompression.
    pub(crate) bytes: Counter,
    /// Requests rejected because of backpressure.
    pub(crate) overloaded: Counter,
    /// Time from receiving the complete body until the outcome is known.
    pub(crate) write_seconds: Histogram,
    /// Number of bodies per coalesced write.
    pub(crate) coalesced_bodies: Histogram,
    admission: AdmissionController,
}

impl Metrics {
    pub(crate) fn new(admission: AdmissionController) -> Metrics {
        Metrics {
            lines: Counter::default(),
            rejected_lines: Counter::default(),
            absent_values: Counter::default(),
            bytes: Counter::default(),
            overloaded: Counter::default(),
            // From 50 µs (an fsync on a fast disk) to 26 s (a stalled shard).
            write_seconds: Histogram::new(exponential_buckets(50e-6, 2.0, 20)),
            coalesced_bodies: Histogram::new(exponential_buckets(1.0, 2.0, 9)),
            admission,
        }
    }

    /// Registers all metrics with `registry`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "alluvium_ingest_lines",
            "Lines and records received, excluding blank lines and comments",
            self.lines.clone(),
        );
        registry.register(
            "alluvium_ingest_rejected_lines",
            "Lines permanently rejected as invalid",
            self.rejected_lines.clone(),
        );
        registry.register(
            "alluvium_ingest_absent_values",
            "Fields of messages that were null, NaN or a placeholder such as 'unavailable'",
            self.absent_values.clone(),
        );
        registry.register_with_unit(
            "alluvium_ingest",
            "Bytes of write bodies received, after decompression",
            Unit::Bytes,
            self.bytes.clone(),
        );

        registry.register(
            "alluvium_ingest_overloaded_requests",
            "Writes rejected because of backpressure: too many bytes in flight or queued, or a \
             full disk",
            self.overloaded.clone(),
        );
        registry.register_with_unit(
            "alluvium_ingest_write_duration",
            "Time from receiving the complete body until the outcome of the write is known",
            Unit::Seconds,
            self.write_seconds.clone(),
        );
        registry.register(
            "alluvium_ingest_coalesced_requests",
            "Number of request bodies per coalesced write",
            self.coalesced_bodies.clone(),
        );
        registry.register_collector(Box::new(InFlightCollector(self.admission.clone())));
    }

    /// Counts a write that was rejected because of backpressure.
    pub fn record_overload(&self) {
        self.overloaded.inc();
    }

    pub(crate) fn observe_write_duration(&self, elapsed: Duration) {
        self.write_seconds.observe(elapsed.as_secs_f64());
    }
}

/// Reads the bytes in flight at scrape time, so that writes do not have to update a gauge.
#[derive(Debug)]
struct InFlightCollector(AdmissionController);

impl Collector for InFlightCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let gauge = ConstGauge::new(self.0.in_flight() as i64);
        let metric = encoder.encode_descriptor(
            "alluvium_ingest_in_flight",
            "Bytes of request bodies in flight",
            Some(&Unit::Bytes),
            gauge.metric_type(),
        )?;
        gauge.encode(metric)
    }
}
