//! Batch size and send schedule of a rate-limited run.

use std::time::Duration;

use crate::sender::SendOptions;

/// With a rate limit, a batch covers at most this many seconds. This keeps the rate steady rather
/// than only correct on average.
const BATCH_SECONDS: f64 = 0.1;
/// Upper limit of a computed delay, in seconds.
const MAX_DELAY_SECONDS: f64 = 1e9;

/// Computes the size and send time of each batch.
pub(crate) struct RateLimiter {
    pub(crate) batch_lines: usize,
    rate: Option<f64>,
    pub(crate) duration: Option<Duration>,
}

impl RateLimiter {
    pub(crate) fn from_options(options: &SendOptions) -> RateLimiter {
        let max_lines = options
            .rate
            .map_or(usize::MAX, |rate| (rate * BATCH_SECONDS) as usize);
        RateLimiter {
            batch_lines: options.batch_lines.min(max_lines).max(1),
            rate: options.rate,
            duration: options.duration,
        }
    }

    /// Returns the time after the start at which the next batch is due, given the number of lines
    /// already sent.
    pub(crate) fn next_batch_due(&self, lines_sent: u64) -> Duration {
        self.rate.map_or(Duration::ZERO, |rate| {
            Duration::from_secs_f64((lines_sent as f64 / rate).min(MAX_DELAY_SECONDS))
        })
    }

    /// Returns `true` if the run's duration has expired after `elapsed`.
    pub(crate) fn is_expired(&self, elapsed: Duration) -> bool {
        self.duration.is_some_and(|duration| elapsed >= duration)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sender::tests::options;

    #[test]
    fn rate_limit_uses_small_batches_and_respects_the_duration() {
        let limiter = |batch_lines, rate| {
            RateLimiter::from_options(&SendOptions {
                batch_lines,
                rate,
                duration: Some(Duration::from_secs(2)),
                ..options()
            })
        };

        for (batch, rate, lines) in [
            (5_000, None, 5_000),
            (5_000, Some(100.0), 10),
            (5, Some(100.0), 5),
            (5_000, Some(0.5), 1),
            (5_000, Some(1e6), 5_000),
            (0, None, 1),
        ] {
            assert_eq!(limiter(batch, rate).batch_lines, lines, "{batch} {rate:?}");
        }

        let slow = limiter(5_000, Some(100.0));
        assert_eq!(
            (
                slow.next_batch_due(0),
                slow.next_batch_due(10),
                slow.next_batch_due(200)
            ),
            (
                Duration::ZERO,
                Duration::from_millis(100),
                Duration::from_secs(2)
            )
        );
        assert!(
            !slow.is_expired(slow.next_batch_due(190)) && slow.is_expired(slow.next_batch_due(200))
        );

        assert_eq!(
            limiter(5_000, None).next_batch_due(1_000_000),
            Duration::ZERO
        );
        assert_eq!(
            limiter(1, Some(f64::MIN_POSITIVE)).next_batch_due(1),
            Duration::from_secs_f64(MAX_DELAY_SECONDS)
        );
    }
}
