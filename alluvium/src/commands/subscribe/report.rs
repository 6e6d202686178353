//! Status lines on standard error.

use std::io;
use std::time::{Duration, Instant};

use server::telemetry::log_limiter::LogLimiter;

use crate::commands::print_line;
use crate::output::table::escape_control_chars;

/// The window of the limiters for lines that can recur at a high rate.
pub(super) const LOG_WINDOW: Duration = Duration::from_secs(10);

/// Prints a status line unless `limiter` suppresses it.
pub(super) fn report_limited(limiter: &LogLimiter, line: &str) {
    match limiter.try_acquire(Instant::now()) {
        None => {}
        Some(0) => report(line),
        Some(suppressed) => report(&format!("{line} ({suppressed} earlier lines suppressed)")),
    }
}

/// Prints a status line, which may quote a topic or a payload.
pub(super) fn report(line: &str) {
    // Messages are stored even if stderr is closed.
    let _ = print_line(io::stderr(), &escape_control_chars(line));
}
