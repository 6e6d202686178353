//! Assigns unique timestamps to points that have none.
//!
//! Such a point gets the arrival time of its body plus its line number in nanoseconds, so a long
//! body extends past its arrival time. The next body starts after that range, because two points of
//! one series with the same timestamp would merge into one row. Nodes do not coordinate their
//! ranges.

use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use model::Timestamp;

/// Maximum lead of assigned timestamps over the clock. No realistic write rate reaches it, so a
/// larger lead means that the clock was set back.
const MAX_LEAD_NS: i64 = 10_000_000_000;

/// Allocates non-overlapping ranges of nanosecond timestamps on this node.
#[derive(Debug, Default)]
pub struct TimestampAllocator {
    last: AtomicI64,
}

impl TimestampAllocator {
    /// Reserves the `count` nanoseconds that follow the returned timestamp, which is the later of
    /// `now` and the end of the previous range.
    pub fn allocate(&self, now: Timestamp, count: usize) -> Timestamp {
        let range_start = |last: i64| {
            if (now.0..now.0.saturating_add(MAX_LEAD_NS)).contains(&last) {
                last
            } else {
                now.0
            }
        };
        let mut last = self.last.load(Relaxed);
        while let Err(newer) = self.last.compare_exchange_weak(
            last,
            range_start(last).saturating_add(count as i64),
            Relaxed,
            Relaxed,
        ) {
            last = newer;
        }
        Timestamp(range_start(last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_do_not_overlap_unless_the_clock_jumps_far_back() {
        let allocator = TimestampAllocator::default();
        let allocate = |now, count| allocator.allocate(Timestamp(now), count).0;
        let start = 1_700_000_000_000_000_000;
        assert_eq!(allocate(start, 1_000), start);
        assert_eq!(allocate(start + 10, 5), start + 1_000);
        assert_eq!(allocate(start - 1_000_000_000, 5), start + 1_005);
        assert_eq!(allocate(start + 2_000, 5), start + 2_000);
        assert_eq!(allocate(start - MAX_LEAD_NS, 5), start - MAX_LEAD_NS);
    }
}
