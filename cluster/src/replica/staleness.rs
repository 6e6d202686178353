//! Staleness tracking for follower reads (`consistency=stale`).
//!
//! Each heartbeat carries the leader's commit index, unless the leader has been out of contact with
//! a quorum long enough for another leader to exist (`controller::heartbeats`). Once the replica
//! has applied that index, its data is at least as recent as the heartbeat. The heartbeat's age is
//! measured with the local monotonic clock only.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum number of heartbeats tracked until their commit index is applied. Beyond it, every
/// second one is dropped, which can only overestimate staleness.
const MAX_HEARTBEATS: usize = 64;

/// Tracks the commit indexes in leader heartbeats and their arrival times.
#[derive(Debug, Default)]
pub(crate) struct StalenessTracker(Mutex<HeartbeatLog>);

#[derive(Debug, Default)]
struct HeartbeatLog {
    /// The arrival time and commit index of each tracked heartbeat.
    pending: VecDeque<(Instant, u64)>,
    /// The arrival time of the latest heartbeat whose commit index has been applied.
    latest_applied: Option<Instant>,
    /// The commit index of the first heartbeat.
    first_commit_index: Option<u64>,
}

impl StalenessTracker {
    /// Records a heartbeat from the leader.
    pub(crate) fn record_heartbeat(&self, committed: Option<u64>) {
        let Some(committed) = committed else { return };
        let now = Instant::now();
        let mut heartbeats = self.0.lock();
        heartbeats.first_commit_index.get_or_insert(committed);
        match heartbeats.pending.back_mut() {
            // The commit index is unchanged, so only update the time.
            Some((at, last)) if *last == committed => *at = now,
            _ => {
                if heartbeats.pending.len() >= MAX_HEARTBEATS {
                    // Thin out instead of dropping the oldest. Otherwise a replica that lags behind
                    // all tracked heartbeats would never reach one.
                    let mut keep = false;
                    heartbeats.pending.retain(|_| {
                        keep = !keep;
                        keep
                    });
                }
                heartbeats.pending.push_back((now, committed));
            }
        }
    }

    /// Returns whether `applied` has reached the commit index of the first heartbeat.
    pub(crate) fn has_caught_up(&self, applied: Option<u64>) -> bool {
        self.0
            .lock()
            .first_commit_index
            .is_some_and(|first| applied >= Some(first))
    }

    /// Returns the staleness of data that is applied up to `applied`, or `None` if it is unknown.
    pub(crate) fn age(&self, applied: Option<u64>) -> Option<Duration> {
        let mut heartbeats = self.0.lock();
        while let Some((at, committed)) = heartbeats.pending.front().copied()
            && applied.is_some_and(|applied| applied >= committed)
        {
            heartbeats.latest_applied = Some(at);
            if heartbeats.pending.len() == 1 {
                break;
            }
            heartbeats.pending.pop_front();
        }
        heartbeats.latest_applied.map(|at| at.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_is_that_of_the_latest_applied_heartbeat() {
        let tracker = StalenessTracker::default();
        assert_eq!(tracker.age(Some(9)), None);
        assert!(
            !tracker.has_caught_up(Some(9)),
            "no heartbeat was received yet"
        );
        tracker.record_heartbeat(Some(5));
        let first = Instant::now();
        tracker.record_heartbeat(Some(7));
        assert_eq!(tracker.age(Some(4)), None);
        assert!(tracker.age(Some(5)).unwrap() >= first.elapsed());
        let before = tracker.age(Some(6)).unwrap();
        tracker.record_heartbeat(Some(7));
        assert!(tracker.age(Some(7)).unwrap() <= before);
        assert!(
            tracker.age(Some(6)).is_some(),
            "an applied heartbeat stays applied"
        );
        assert_eq!(
            [None, Some(4), Some(5)].map(|applied| tracker.has_caught_up(applied)),
            [false, false, true]
        );
    }

    #[test]
    fn age_does_not_grow_without_limit_under_constant_lag() {
        let tracker = StalenessTracker::default();
        let lag = 3 * MAX_HEARTBEATS as u64;
        let mut half_way = Instant::now();
        for committed in lag..20 * lag {
            if committed == 10 * lag {
                half_way = Instant::now();
            }
            tracker.record_heartbeat(Some(committed));
            tracker.age(Some(committed - lag));
        }
        assert!(tracker.0.lock().latest_applied >= Some(half_way));
    }
}
