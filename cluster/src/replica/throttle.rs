//! Bandwidth limits for the files that new replicas copy.
//!
//! Each limit is a token bucket, stored as the time at which the bytes admitted so far have been
//! paid for (the generic cell rate algorithm). Transfers that share it are served in turn.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Unused bandwidth is saved for this long, which makes up for disk waits and timer delays.
const BURST: Duration = Duration::from_millis(100);

/// The limits that all shard moves of a node share.
#[derive(Debug)]
pub(crate) struct MoveBandwidth {
    pub(crate) send: Throttle,
    pub(crate) receive: Throttle,
}

impl MoveBandwidth {
    /// Allows `bytes_per_second` in each direction, or any rate if it is 0.
    pub(crate) fn new(bytes_per_second: u64) -> MoveBandwidth {
        MoveBandwidth {
            send: Throttle::new(bytes_per_second),
            receive: Throttle::new(bytes_per_second),
        }
    }
}

/// A limit on bytes per second.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// 0 means unlimited.
    bytes_per_second: u64,
    paid_until: Mutex<Instant>,
}

impl Throttle {
    fn new(bytes_per_second: u64) -> Throttle {
        Throttle {
            bytes_per_second,
            paid_until: Mutex::new(Instant::now()),
        }
    }

    /// Returns the size of one burst, at most `max_bytes`. Larger chunks would make a slow transfer
    /// look stalled.
    pub(crate) fn chunk_bytes(&self, max_bytes: usize) -> usize {
        match self.bytes_per_second {
            0 => max_bytes,
            rate => ((rate as f64 * BURST.as_secs_f64()) as usize).clamp(1, max_bytes),
        }
    }

    /// Waits until `bytes` more fit within the limit.
    pub(crate) async fn acquire(&self, bytes: usize) {
        let now = Instant::now();
        let ready_at = self.reserve(bytes, now);
        if ready_at > now {
            tokio::time::sleep_until(ready_at).await;
        }
    }

    /// Admits `bytes`, and returns the time from which they may pass.
    fn reserve(&self, bytes: usize, now: Instant) -> Instant {
        if self.bytes_per_second == 0 {
            return now;
        }
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let mut paid_until = self.paid_until.lock();
        *paid_until = (*paid_until).max(now.checked_sub(BURST).unwrap_or(now)) + cost;
        *paid_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_share_the_rate_and_an_idle_period_saves_only_one_burst() {
        let throttle = Throttle::new(1_000);
        let now = Instant::now() + Duration::from_secs(3_600);
        let wait_ms = |bytes| (throttle.reserve(bytes, now) - now).as_millis();
        assert_eq!([500, 500, 2_000].map(wait_ms), [400, 900, 2_900]);
    }

    #[test]
    fn zero_means_unlimited() {
        let throttle = Throttle::new(0);
        let now = Instant::now();
        assert_eq!(throttle.reserve(usize::MAX, now), now);
        assert_eq!(throttle.chunk_bytes(1 << 20), 1 << 20);
    }
}
