//! Assigns unique timestamps to points that have none.
//!
//! The first such point of a body gets its arrival time, rounded up to a whole microsecond, which is
//! all that PostgreSQL's clients can read and send back. Each further line adds a nanosecond, so a
//! long body extends past its arrival time. The next body starts after that range, because two points
//! of one series with the same timestamp would merge into one row. Nodes do not coordinate their
//! ranges.

use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use model::Timestamp;

/// Maximum lead of assigned timestamps over the clock. No realistic write rate reaches it, so a
/// larger lead means that the clock was set back.
const MAX_LEAD_NS: i64 = 10_000_000_000;

/// A microsecond in nanoseconds.
pub const MICROSECOND: usize = 1_000;

/// Returns the first time from `earliest` on at which line `first_line` of a body gets a whole
/// microsecond, if it is the body's base timestamp.
pub fn align_base(earliest: Timestamp, first_line: usize) -> Timestamp {
    let time = earliest.0.saturating_add(first_line as i64);
    let padding = time.wrapping_neg().rem_euclid(MICROSECOND as i64);
    Timestamp(earliest.0.saturating_add(padding))
}

/// Allocates non-overlapping ranges of nanosecond timestamps on this node.
#[derive(Debug, Default)]
pub struct TimestampAllocator {
    last: AtomicI64,
}

impl TimestampAllocator {
    /// Reserves the `count` nanoseconds that follow the returned timestamp, which is the later of
    /// `now` and the end of the previous range, [aligned](align_base) for `first_line`.
    pub fn allocate(&self, now: Timestamp, first_line: usize, count: usize) -> Timestamp {
        let range_start = |last: i64| {
            let is_ahead = (now.0..now.0.saturating_add(MAX_LEAD_NS)).contains(&last);
            align_base(if is_ahead { Timestamp(last) } else { now }, first_line).0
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
        // Returns the time of the first line.
        let allocate = |now, count| allocator.allocate(Timestamp(now), 1, count).0 + 1;
        let start = 1_700_000_000_000_000_000;
        assert_eq!(allocate(start - 1, 1_001), start);
        assert_eq!(allocate(start + 10, 5), start + 2_000);
        assert_eq!(allocate(start - 1_000_000_000, 5), start + 3_000);
        assert_eq!(allocate(start + 7_001, 5), start + 8_000);
        assert_eq!(allocate(start - MAX_LEAD_NS - 1, 5), start - MAX_LEAD_NS);
    }
}
