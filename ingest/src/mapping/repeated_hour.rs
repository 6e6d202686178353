//! Resolves the local times that occur twice when the clocks are set back.
//!
//! A series passes through the repeated hour twice, so its second pass starts where its local time
//! stops advancing. A single message is resolved by its arrival time.

use hashbrown::HashMap;
use model::Timestamp;
use model::time::MINUTE;

use super::ParsedTime;

/// Maximum time by which the clock of a device is assumed to be ahead.
const MAX_CLOCK_SKEW_NS: i64 = 10 * MINUTE;
/// Rows that arrive later than this after their time are history and not live.
const MAX_LIVE_DELAY_NS: i64 = 60 * MINUTE;
/// Repeated times that are further apart than this belong to different years.
const MAX_PASS_NS: u64 = 24 * 60 * MINUTE as u64;
/// Maximum number of series that are tracked, which take about 50 MB.
const MAX_SERIES: usize = 1 << 20;

/// The state of the rows of one file or body, which must be passed in their order.
#[derive(Debug, Default)]
pub struct RepeatedHour {
    previous: Option<Timestamp>,
    earliest: Option<Timestamp>,
    /// Number of steps forward in time, minus the number of steps back.
    direction: i64,
    passes: HashMap<u64, Pass>,
}

/// The position of one series in a repeated hour.
#[derive(Debug)]
struct Pass {
    /// The first instant of its latest row.
    latest: Timestamp,
    has_turned: bool,
}

impl RepeatedHour {
    /// Returns the instant of the next row of a file, whose rows ascend or descend in time.
    /// `series` returns a hash of its tags.
    #[inline]
    pub fn resolve_in_order(
        &mut self,
        time: ParsedTime,
        series: impl FnOnce() -> u64,
    ) -> Timestamp {
        let resolved = match time {
            ParsedTime::Unique(time) => time,
            ParsedTime::Repeated { first, second } => {
                let is_descending = self.direction < 0;
                if self.is_second_pass(series(), first) == is_descending {
                    first
                } else {
                    second
                }
            }
        };
        self.observe(resolved)
    }

    /// Returns the instant of the next row of a body that arrived at `arrival`. A live message has
    /// the latest instant that is not in the future. The order decides for a batch of history.
    #[inline]
    pub(crate) fn resolve_on_arrival(
        &mut self,
        time: ParsedTime,
        arrival: Timestamp,
        is_batch: bool,
        series: impl FnOnce() -> u64,
    ) -> Timestamp {
        let ParsedTime::Repeated { first, second } = time else {
            return self.observe(time.earliest());
        };

        let delay = arrival.0.saturating_sub(second.0);
        let has_earlier_rows = self.earliest.is_some_and(|earliest| earliest <= first);
        if delay < -MAX_CLOCK_SKEW_NS {
            self.observe(first)
        } else if has_earlier_rows || (is_batch && delay > MAX_LIVE_DELAY_NS) {
            self.resolve_in_order(time, series)
        } else {
            self.observe(second)
        }
    }

    #[inline]
    fn observe(&mut self, time: Timestamp) -> Timestamp {
        if let Some(previous) = self.previous.replace(time) {
            self.direction += time.cmp(&previous) as i64;
        }
        self.earliest = Some(self.earliest.map_or(time, |earliest| earliest.min(time)));
        time
    }

    /// Records that `series` has reached the local time of `first`, and returns whether it has been
    /// there or beyond before.
    fn is_second_pass(&mut self, series: u64, first: Timestamp) -> bool {
        if self.passes.len() >= MAX_SERIES && !self.passes.contains_key(&series) {
            self.passes.clear();
        }

        let earlier = self
            .passes
            .remove(&series)
            .filter(|pass| pass.latest.0.abs_diff(first.0) < MAX_PASS_NS);
        // Equal times are not a turn, because a file that is sorted by local time alternates.
        let is_repeated = earlier.as_ref().is_some_and(|pass| pass.latest == first);
        let has_turned = earlier.is_some_and(|pass| {
            let is_reversed = (first < pass.latest) != (self.direction < 0);
            pass.has_turned || (is_reversed && !is_repeated)
        });

        let pass = Pass {
            latest: first,
            has_turned,
        };
        self.passes.insert(series, pass);
        has_turned || is_repeated
    }
}
