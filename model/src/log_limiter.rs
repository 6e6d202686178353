//! Rate limiter for log lines. When a shard is unavailable or a fleet is misconfigured, thousands of
//! requests fail with the same error.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Maximum number of messages logged per window.
const MAX_PER_WINDOW: u64 = 10;

/// A fixed-window log rate limiter that counts suppressed messages.
pub struct LogLimiter {
    window: Duration,
    counts: Mutex<WindowCounts>,
}

struct WindowCounts {
    window_start: Option<Instant>,
    logged: u64,
    suppressed: u64,
}

impl LogLimiter {
    /// Creates a limiter that allows ten messages in each `window`.
    pub const fn new(window: Duration) -> LogLimiter {
        let counts = Mutex::new(WindowCounts {
            window_start: None,
            logged: 0,
            suppressed: 0,
        });
        LogLimiter { window, counts }
    }

    /// Returns `None` if the message must be suppressed. Otherwise returns the number of messages
    /// suppressed since the last one that was logged.
    pub fn try_acquire(&self, now: Instant) -> Option<u64> {
        let mut counts = self.counts.lock();
        if counts
            .window_start
            .is_none_or(|window_start| now >= window_start + self.window)
        {
            (counts.window_start, counts.logged) = (Some(now), 0);
        }
        if counts.logged == MAX_PER_WINDOW {
            counts.suppressed += 1;
            return None;
        }
        counts.logged += 1;
        Some(std::mem::take(&mut counts.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_logged_message_reports_suppressed_count() {
        let window = Duration::from_secs(1);
        let limiter = LogLimiter::new(window);
        let now = Instant::now();
        assert_eq!(
            (0..1_000)
                .filter_map(|_| limiter.try_acquire(now))
                .collect::<Vec<_>>(),
            [0; 10]
        );
        assert_eq!(
            [(); 2].map(|()| limiter.try_acquire(now + window)),
            [Some(990), Some(0)]
        );
    }
}
