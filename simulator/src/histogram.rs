//! Fixed-size latency histogram with a relative error below 1%. It is cheap enough to record every
//! request.

use hdrhistogram::Histogram;

/// Highest latency that is resolved: one day. Higher ones are counted in the last bucket.
const MAX_RESOLVED_US: u64 = 86_400_000_000;

/// HDR histogram of latencies in microseconds, with their exact maximum.
#[derive(Clone, Debug)]
pub struct LatencyHistogram {
    histogram: Histogram<u64>,
    max_us: u64,
}

impl Default for LatencyHistogram {
    fn default() -> LatencyHistogram {
        LatencyHistogram {
            histogram: Histogram::new_with_max(MAX_RESOLVED_US, 2).expect("the bounds are valid"),
            max_us: 0,
        }
    }
}

impl LatencyHistogram {
    /// Records one latency in microseconds.
    pub fn record(&mut self, us: u64) {
        self.histogram.saturating_record(us);
        self.max_us = self.max_us.max(us);
    }

    /// Adds all samples of `other`.
    pub fn merge(&mut self, other: &LatencyHistogram) {
        self.histogram
            .add(&other.histogram)
            .expect("both histograms have the same bounds");
        self.max_us = self.max_us.max(other.max_us);
    }

    /// Returns the number of samples.
    pub fn count(&self) -> u64 {
        self.histogram.len()
    }

    /// Returns the latency in microseconds at `quantile` (in `0.0..=1.0`), or 0 if there are no
    /// samples.
    pub fn quantile_us(&self, quantile: f64) -> u64 {
        self.histogram.value_at_quantile(quantile).min(self.max_us)
    }

    /// Returns the maximum latency in microseconds.
    pub fn max_us(&self) -> u64 {
        self.max_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_within_one_percent() {
        let mut histogram = LatencyHistogram::default();
        for us in 1..=100_000u64 {
            histogram.record(us);
        }
        for quantile in [0.01, 0.5, 0.99, 1.0] {
            let exact = quantile * 100_000.0;
            let actual = histogram.quantile_us(quantile) as f64;
            assert!(
                (actual - exact).abs() <= 0.01 * exact + 1.0,
                "{quantile}: {actual} for {exact}"
            );
        }
        assert_eq!(histogram.max_us(), 100_000);
        assert_eq!(LatencyHistogram::default().quantile_us(0.5), 0);
    }

    #[test]
    fn every_latency_has_a_bucket() {
        let mut histogram = LatencyHistogram::default();
        for us in [0, 15, 16, 17, u64::from(u32::MAX), u64::MAX] {
            histogram.record(us);
        }
        assert_eq!(histogram.count(), 6);
    }
}
