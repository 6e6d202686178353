//! When a flush or a compaction that has failed is tried again, and when it is the end of its replica.

use std::time::Duration;

use model::ErrorKind;
use tokio::time::Instant;

use crate::Error;

/// First and longest pause after a failure.
pub(super) const RETRY_FIRST: Duration = Duration::from_millis(250);
pub(super) const RETRY_LONGEST: Duration = Duration::from_secs(15);
/// How long a disk may refuse each try before another replica, which has another disk, is to take over.
const REFUSED_FOR: Duration = Duration::from_secs(30);

/// Tries that have failed, one after the other.
#[derive(Clone, Copy, Debug)]
pub(super) struct Retry {
    /// Until the next one.
    pub(super) pause: Duration,
    /// Since when the disk has refused each of them, other than for lack of room.
    pub(super) refused_since: Option<Instant>,
}

impl Retry {
    /// With one more.
    pub(super) fn after(error: &Error, before: Option<Retry>, now: Instant) -> Retry {
        let is_refused = matches!(error, Error::Storage(storage::Error::Io { .. }));
        Retry {
            pause: before.map_or(RETRY_FIRST, |before| (before.pause * 2).min(RETRY_LONGEST)),
            refused_since: is_refused.then(|| before.and_then(|before| before.refused_since).unwrap_or(now)),
        }
    }

    /// Whether the last of them, which has met `error`, stops the replica.
    pub(super) fn gives_up(&self, error: &Error, is_sole_voter: bool, now: Instant) -> bool {
        // Only Parquet files are read here. Those that need the rows are told; writes and all other rows need not suffer.
        let is_of_a_file = matches!(error, Error::Storage(storage::Error::Corrupt { .. }));
        // Nothing names a file that was refused, and it is written anew.
        let may_pass = self.refused_since.is_some_and(|since| is_sole_voter || now < since + REFUSED_FOR);
        error.kind() == ErrorKind::Broken && !is_of_a_file && !may_pass
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_refuses_files_stops_only_a_replica_that_is_not_alone_and_only_if_that_lasts() {
        let refused = Error::Storage(storage::Error::io("write", "a.parquet", std::io::ErrorKind::Other.into()));
        let full = Error::Storage(storage::Error::DiskFull { path: "a.parquet".into() });
        let start = Instant::now();
        let gives_up = |tries: &[(&Error, u64)], is_sole_voter| {
            let at = |seconds: u64| start + Duration::from_secs(seconds);
            let retry = tries.iter().fold(None, |before, &(error, seconds)| Some(Retry::after(error, before, at(seconds))));
            let &(error, seconds) = tries.last().unwrap();
            retry.unwrap().gives_up(error, is_sole_voter, at(seconds))
        };
        assert!(!gives_up(&[(&refused, 0); 20], false));
        assert!(gives_up(&[(&refused, 0), (&refused, 30)], false));
        assert!(!gives_up(&[(&refused, 0), (&refused, 30)], true));
        assert!(!gives_up(&[(&refused, 0), (&full, 30), (&refused, 60)], false));
    }
}
