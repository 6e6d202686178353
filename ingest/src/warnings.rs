//! How many refusals a second are told in the log: where a shard is lost, thousands of requests meet the same.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// So many are told
const TOLD: u64 = 10;
/// within so long.
const WITHIN: Duration = Duration::from_secs(1);

/// Counts what is told, and what is not.
pub(crate) struct Warnings(Mutex<Counts>);

struct Counts {
    since: Option<Instant>,
    told: u64,
    left_out: u64,
}

impl Warnings {
    pub(crate) const fn new() -> Warnings {
        Warnings(Mutex::new(Counts { since: None, told: 0, left_out: 0 }))
    }

    /// If one more may be told now: how many were left out since the last.
    pub(crate) fn may_tell(&self, now: Instant) -> Option<u64> {
        let mut counts = self.0.lock();
        if counts.since.is_none_or(|since| now >= since + WITHIN) {
            (counts.since, counts.told) = (Some(now), 0);
        }
        if counts.told == TOLD {
            counts.left_out += 1;
            return None;
        }
        counts.told += 1;
        Some(std::mem::take(&mut counts.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_out_is_counted_by_the_next_that_is_told() {
        let (warnings, now) = (Warnings::new(), Instant::now());
        assert_eq!((0..1_000).filter_map(|_| warnings.may_tell(now)).collect::<Vec<_>>(), [0; 10]);
        assert_eq!([(); 2].map(|()| warnings.may_tell(now + WITHIN)), [Some(990), Some(0)]);
    }
}
