//! The recent write activity of this node, for `system.ingest_history`.
//!
//! A task reads the ingest metrics at a fixed interval and keeps the differences in a ring buffer.
//! It reads them in their text format, because `prometheus-client` has no other access to the
//! buckets of a histogram. The write path does no extra work.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ingest::Ingest;
use model::Timestamp;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use query::IngestSampleRow;
use tokio::sync::watch;

/// Time between samples. Samples are taken at multiples of it, so that all nodes use the same times.
const INTERVAL_NS: i64 = 2_000_000_000;
/// Number of samples that are retained: 15 minutes.
const MAX_SAMPLES: usize = 450;

/// The most recent samples. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct IngestHistory(Arc<Mutex<VecDeque<IngestSampleRow>>>);

impl IngestHistory {
    /// Returns the samples, oldest first.
    pub(crate) fn samples(&self) -> Vec<IngestSampleRow> {
        self.0.lock().iter().cloned().collect()
    }

    /// Samples the metrics of `ingest` until `shutdown` changes or is closed.
    pub(crate) async fn record<T>(self, ingest: Arc<Ingest>, mut shutdown: watch::Receiver<T>) {
        let mut registry = Registry::default();
        ingest.metrics().register(&mut registry);
        let mut previous = Totals::read(&registry);
        let mut previous_at = Instant::now();
        let mut time = 0;

        loop {
            // Rounding to the nearest multiple tolerates a timer that fires slightly early.
            let now = ingest.now().0;
            let next = (now + INTERVAL_NS / 2) / INTERVAL_NS * INTERVAL_NS + INTERVAL_NS;
            tokio::select! {
                () = tokio::time::sleep(Duration::from_nanos((next - now).unsigned_abs())) => {}
                _ = shutdown.changed() => return,
            }

            // A clock that stands still or was set back must not produce duplicate times.
            if next <= time {
                continue;
            }
            time = next;
            let totals = Totals::read(&registry);
            let sample = totals.since(&previous, previous_at.elapsed(), Timestamp(time));
            (previous, previous_at) = (totals, Instant::now());

            let mut samples = self.0.lock();
            if samples.len() == MAX_SAMPLES {
                samples.pop_front();
            }
            samples.push_back(sample);
        }
    }
}

/// Values of the ingest counters since the node started.
#[derive(Debug, Default)]
struct Totals {
    lines: f64,
    rejected_lines: f64,
    overloaded_requests: f64,
    /// Cumulative histogram of write durations, as (upper bound in seconds, count).
    durations: Vec<(f64, f64)>,
}

impl Totals {
    fn read(registry: &Registry) -> Totals {
        let mut text = String::new();
        // Writing to a `String` cannot fail.
        let _ = prometheus_client::encoding::text::encode(&mut text, registry);

        let mut totals = Totals::default();
        let samples = text.lines().filter_map(|line| {
            let (name, value) = line.strip_prefix("alluvium_ingest_")?.rsplit_once(' ')?;
            Some((name, value.parse::<f64>().ok()?))
        });
        for (name, value) in samples {
            match name {
                "lines_total" => totals.lines = value,
                "rejected_lines_total" => totals.rejected_lines = value,
                "overloaded_requests_total" => totals.overloaded_requests = value,
                _ => {
                    let bound = name
                        .strip_prefix("write_duration_seconds_bucket{le=\"")
                        .and_then(|rest| rest.strip_suffix("\"}")?.parse::<f64>().ok());
                    totals.durations.extend(bound.map(|bound| (bound, value)));
                }
            }
        }
        totals
    }

    /// Returns the activity in the period of length `elapsed` that began with `earlier`.
    fn since(&self, earlier: &Totals, elapsed: Duration, time: Timestamp) -> IngestSampleRow {
        let rate = |total: f64, before: f64| (total - before) / elapsed.as_secs_f64();
        let durations: Vec<(f64, f64)> = self
            .durations
            .iter()
            .zip(&earlier.durations)
            .map(|((bound, count), (_, before))| (*bound, count - before))
            .collect();
        let latency_ms = |q| quantile(&durations, q).map(|seconds| seconds * 1e3);
        IngestSampleRow {
            time,
            lines_per_second: rate(self.lines, earlier.lines),
            rejected_lines_per_second: rate(self.rejected_lines, earlier.rejected_lines),
            overloaded_requests_per_second: rate(
                self.overloaded_requests,
                earlier.overloaded_requests,
            ),
            write_p50_ms: latency_ms(0.5),
            write_p99_ms: latency_ms(0.99),
        }
    }
}

/// Estimates quantile `q` of a cumulative histogram by linear interpolation within a bucket, like
/// Prometheus's `histogram_quantile`. Returns `None` if the histogram is empty.
fn quantile(buckets: &[(f64, f64)], q: f64) -> Option<f64> {
    let rank = q * buckets.last().filter(|(_, total)| *total > 0.0)?.1;
    let mut lower = 0.0;
    let mut below = 0.0;
    for &(upper, count) in buckets.iter().filter(|(upper, _)| upper.is_finite()) {
        if count >= rank {
            return Some(lower + (upper - lower) * (rank - below) / (count - below));
        }
        (lower, below) = (upper, count);
    }
    Some(lower)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantile_interpolates_within_its_bucket() {
        let buckets = [(1.0, 2.0), (2.0, 6.0), (f64::INFINITY, 8.0)];
        assert_eq!(quantile(&buckets, 0.125), Some(0.5));
        assert_eq!(quantile(&buckets, 0.5), Some(1.5));
        // The last bucket has no upper bound.
        assert_eq!(quantile(&buckets, 0.99), Some(2.0));
        assert_eq!(quantile(&[(1.0, 0.0), (f64::INFINITY, 0.0)], 0.5), None);
    }
}
