//! Status lines for the operator. They end up in a log, which outlives `ERASE`, so they quote no
//! message and no MQTT topic.

use std::time::{Duration, Instant};

use model::log_limiter::LogLimiter;

/// The window of the limiters for lines that can recur at a high rate.
pub(crate) const LOG_WINDOW: Duration = Duration::from_secs(10);

/// Prints status lines with a function of the caller.
#[derive(Clone, Copy)]
pub(crate) struct Reporter(pub(crate) fn(&str));

impl Reporter {
    pub(crate) fn report(self, line: &str) {
        self.0(line);
    }

    /// Prints a line unless `limiter` suppresses it.
    pub(crate) fn report_limited(self, limiter: &LogLimiter, line: &str) {
        match limiter.try_acquire(Instant::now()) {
            None => {}
            Some(0) => self.report(line),
            Some(count) => self.report(&format!("{line} ({count} earlier lines suppressed)")),
        }
    }
}
