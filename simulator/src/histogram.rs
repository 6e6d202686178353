//! Fixed-size latency histogram with a relative error below 7%. It is cheap enough to record every
//! request.

/// Histogram of latencies in microseconds, with 16 buckets per power of two.
#[derive(Clone, Debug)]
pub struct LatencyHistogram {
    buckets: Vec<u64>,
    count: u64,
    max_us: u64,
}

const SUB_BUCKETS: usize = 16;

impl Default for LatencyHistogram {
    fn default() -> LatencyHistogram {
        LatencyHistogram {
            buckets: vec![0; 40 * SUB_BUCKETS],
            count: 0,
            max_us: 0,
        }
    }
}

impl LatencyHistogram {
    /// Records one latency in microseconds.
    pub fn record(&mut self, us: u64) {
        let bucket = Self::bucket(us).min(self.buckets.len() - 1);
        self.buckets[bucket] += 1;
        self.count += 1;
        self.max_us = self.max_us.max(us);
    }

    /// Adds all samples of `other`.
    pub fn merge(&mut self, other: &LatencyHistogram) {
        self.buckets
            .iter_mut()
            .zip(&other.buckets)
            .for_each(|(to, from)| *to += from);
        self.count += other.count;
        self.max_us = self.max_us.max(other.max_us);
    }

    /// Returns the number of samples.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the latency in microseconds at `quantile` (in `0.0..=1.0`), or 0 if there are no
    /// samples.
    pub fn quantile_us(&self, quantile: f64) -> u64 {
        let rank = (quantile * self.count as f64).ceil().max(1.0) as u64;
        let mut cumulative = 0;
        for (bucket, &n) in self.buckets.iter().enumerate() {
            cumulative += n;
            if cumulative >= rank && n > 0 {
                return Self::upper_bound(bucket).min(self.max_us);
            }
        }
        self.max_us
    }

    /// Returns the maximum latency in microseconds.
    pub fn max_us(&self) -> u64 {
        self.max_us
    }

    fn bucket(us: u64) -> usize {
        if us < SUB_BUCKETS as u64 {
            return us as usize;
        }
        let power = 63 - us.leading_zeros() as usize;
        let sub = (us >> (power - 4)) as usize & (SUB_BUCKETS - 1);
        (power - 3) * SUB_BUCKETS + sub
    }

    fn upper_bound(bucket: usize) -> u64 {
        if bucket < SUB_BUCKETS {
            return bucket as u64;
        }
        let (power, sub) = (bucket / SUB_BUCKETS + 3, bucket % SUB_BUCKETS);
        ((SUB_BUCKETS + sub + 1) as u64) << (power - 4)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_within_seven_percent() {
        let mut histogram = LatencyHistogram::default();
        for us in 1..=100_000u64 {
            histogram.record(us);
        }
        for quantile in [0.01, 0.5, 0.99, 1.0] {
            let exact = quantile * 100_000.0;
            let actual = histogram.quantile_us(quantile) as f64;
            assert!(
                (actual - exact).abs() <= 0.07 * exact + 1.0,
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
