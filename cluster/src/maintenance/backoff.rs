//! Backoff for failed flushes and compactions, and the policy for when a failure stops the replica.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use model::ErrorKind;
use tokio::time::Instant;

use crate::Error;

/// Minimum and maximum delay after a failure.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(15);
/// Time for which I/O errors may persist before the replica stops, so that one with a different
/// disk takes over.
const IO_ERROR_TIMEOUT: Duration = Duration::from_secs(30);

/// An endless series of delays that double up to a limit.
#[derive(Debug)]
pub(crate) struct RetryDelays(ExponentialBackoff);

impl RetryDelays {
    /// Creates a series from `min` to `max`.
    pub(crate) fn new(min: Duration, max: Duration) -> RetryDelays {
        let builder = ExponentialBuilder::new()
            .with_min_delay(min)
            .with_max_delay(max);
        RetryDelays(builder.without_max_times().build())
    }

    /// Returns the delay before the next attempt.
    pub(crate) fn next_delay(&mut self) -> Duration {
        self.0.next().expect("the number of attempts is unlimited")
    }
}

impl Default for RetryDelays {
    fn default() -> RetryDelays {
        RetryDelays::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY)
    }
}

/// The state of a series of consecutive failures.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    /// The delay before the next attempt.
    pub(crate) delay: Duration,
    delays: RetryDelays,
    /// The time since which every attempt has failed with an I/O error other than a full disk.
    io_errors_since: Option<Instant>,
}

impl Backoff {
    /// Returns the state after another failure.
    pub(crate) fn after_failure(error: &Error, previous: Option<Backoff>, now: Instant) -> Backoff {
        let is_io_error = matches!(error, Error::Storage(storage::Error::Io { .. }));
        let mut backoff = previous.unwrap_or_default();
        backoff.delay = backoff.delays.next_delay();
        backoff.io_errors_since = is_io_error.then(|| backoff.io_errors_since.unwrap_or(now));
        backoff
    }

    /// Switches to the maximum delay.
    pub(crate) fn saturate(&mut self) {
        self.delay = MAX_RETRY_DELAY;
        self.delays = RetryDelays::new(MAX_RETRY_DELAY, MAX_RETRY_DELAY);
    }

    /// Returns whether the latest failure, `error`, must stop the replica.
    pub(crate) fn is_fatal(&self, error: &Error, is_sole_voter: bool, now: Instant) -> bool {
        // Only Parquet files are read here. Queries that need the corrupt rows fail; writes and all
        // other rows are unaffected.
        let is_file_corruption = matches!(
            error,
            Error::Storage(storage::Error::Corrupt { .. } | storage::Error::ObjectLost { .. })
        );
        // A file that failed to be written is not referenced anywhere and is simply written again.
        let may_be_transient = self
            .io_errors_since
            .is_some_and(|since| is_sole_voter || now < since + IO_ERROR_TIMEOUT);
        error.kind() == ErrorKind::Internal && !is_file_corruption && !may_be_transient
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persistent_io_errors_stop_a_replica_unless_it_is_the_sole_voter() {
        let io_error = Error::Storage(storage::Error::io(
            "write",
            "a.parquet",
            std::io::ErrorKind::Other.into(),
        ));
        let full = Error::Storage(storage::Error::DiskFull {
            path: "a.parquet".into(),
        });
        let start = Instant::now();
        let is_fatal = |attempts: &[(&Error, u64)], is_sole_voter| {
            let at = |seconds: u64| start + Duration::from_secs(seconds);
            let backoff = attempts.iter().fold(None, |previous, &(error, seconds)| {
                Some(Backoff::after_failure(error, previous, at(seconds)))
            });
            let &(error, seconds) = attempts.last().unwrap();
            backoff.unwrap().is_fatal(error, is_sole_voter, at(seconds))
        };
        assert!(!is_fatal(&[(&io_error, 0); 20], false));
        assert!(is_fatal(&[(&io_error, 0), (&io_error, 30)], false));
        assert!(!is_fatal(&[(&io_error, 0), (&io_error, 30)], true));
        assert!(!is_fatal(
            &[(&io_error, 0), (&full, 30), (&io_error, 60)],
            false
        ));
    }
}
