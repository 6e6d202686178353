//! Detection of flush rounds that have no disk work. Performs no I/O.
//!
//! Disk work needs another thread. If every round of every shard did some, an idle node's CPU time
//! and thread count would grow with its shards.

use std::time::Duration;

use storage::ShardStats;
use tokio::time::Instant;

/// Longest time between rounds with disk work, which delete files whose grace period has ended. It
/// is also the time after a change of files in which no round is idle, because the replaced files
/// are deleted only once their readers have finished.
const DISK_ROUND_INTERVAL: Duration = Duration::from_secs(60);

/// The state of a replica at the start of a round.
#[derive(PartialEq, Eq)]
struct ReplicaSample {
    stats: ShardStats,
    is_leader: bool,
}

/// Tracks the changes of one replica between the rounds of its flush task.
pub(super) struct IdleDetector {
    last_seen: Option<ReplicaSample>,
    changed_at: Instant,
    /// The time before which no round is idle.
    busy_until: Instant,
    last_disk_round: Instant,
}

impl IdleDetector {
    pub(super) fn new(now: Instant) -> IdleDetector {
        IdleDetector {
            last_seen: None,
            changed_at: now,
            busy_until: now,
            last_disk_round: now,
        }
    }

    /// Starts a round, and returns whether it may skip its disk work.
    pub(super) fn start_round(&mut self, stats: ShardStats, is_leader: bool, now: Instant) -> bool {
        let files = |stats: &ShardStats| (stats.flushed, stats.files, stats.file_bytes);
        if self
            .last_seen
            .as_ref()
            .is_some_and(|last| files(&last.stats) != files(&stats))
        {
            self.busy_until = now + DISK_ROUND_INTERVAL;
        }
        let seen = Some(ReplicaSample { stats, is_leader });
        let has_changed = self.last_seen != seen;
        if has_changed {
            self.last_seen = seen;
            self.changed_at = now;
        }
        let is_idle = !has_changed
            && now >= self.busy_until
            && now < self.last_disk_round + DISK_ROUND_INTERVAL;
        if !is_idle {
            self.last_disk_round = now;
        }
        is_idle
    }

    /// Returns the time since a round last saw a change.
    pub(super) fn unchanged_for(&self) -> Duration {
        self.changed_at.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use model::LogIndex;

    use super::*;

    #[test]
    fn rounds_do_disk_work_after_changes_and_once_a_minute() {
        let start = Instant::now();
        let mut detector = IdleDetector::new(start);
        let busy_rounds: Vec<u64> = (0..60)
            .filter(|&round| {
                let stats = ShardStats {
                    applied: Some(LogIndex(u64::from(round >= 20))),
                    files: u64::from(round >= 40),
                    ..ShardStats::default()
                };
                !detector.start_round(stats, round >= 3, start + Duration::from_secs(5 * round))
            })
            .collect();
        let expected: Vec<u64> = [0, 3, 15, 20, 32].into_iter().chain(40..52).collect();
        assert_eq!(busy_rounds, expected);
    }
}
