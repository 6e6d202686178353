//! Finds a time range among cached times without reading most of them.
//!
//! A page of a sorted file spans the file's whole time range, but the times of each series ascend.
//! Devices report at nearly regular intervals, so an interpolation search reads about one cache line
//! for each series.

use std::hint::black_box;
use std::ops::{Range, RangeInclusive};

/// Times are indexed only if they ascend for this many rows on average. Otherwise it is as fast to
/// compare them all.
const MIN_SEGMENT_ROWS: usize = 128;

/// The ascending segments of an array of times, which cover it in order.
#[derive(Debug)]
pub(super) struct TimeIndex {
    segments: Box<[Segment]>,
}

/// Consecutive times that do not descend.
#[derive(Debug)]
struct Segment {
    offsets: Range<usize>,
    first: i64,
    last: i64,
}

impl TimeIndex {
    /// Returns the maximum size of the index of `rows` times.
    pub(super) fn max_bytes(rows: usize) -> usize {
        rows / MIN_SEGMENT_ROWS * size_of::<Segment>()
    }

    /// Returns the index of `times`, unless they descend too often.
    pub(super) fn new(times: &[i64]) -> Option<TimeIndex> {
        let mut segments = Vec::new();
        let mut start = 0;
        for ascending in times.chunk_by(|a, b| a <= b) {
            if segments.len() == times.len() / MIN_SEGMENT_ROWS {
                return None;
            }
            segments.push(Segment {
                offsets: start..start + ascending.len(),
                first: ascending[0],
                last: ascending[ascending.len() - 1],
            });
            start += ascending.len();
        }
        let segments = segments.into_boxed_slice();
        Some(TimeIndex { segments })
    }

    /// Returns the ascending parts of `offsets` at which the indexed `times` are within `range`.
    pub(super) fn find(
        &self,
        times: &[i64],
        offsets: Range<usize>,
        range: RangeInclusive<i64>,
    ) -> impl Iterator<Item = Range<usize>> {
        let segments = &self.segments[..];
        let from = segments.partition_point(|segment| segment.offsets.end <= offsets.start);
        let segments = &segments[from..];
        let segments = &segments[..segments.partition_point(|s| s.offsets.start < offsets.end)];
        let start = *range.start();
        let stop = range.end().checked_add(1);

        // These loads do not depend on each other, so their cache misses overlap.
        for segment in segments {
            for bound in [start, stop.unwrap_or(i64::MIN)] {
                black_box(segment.interpolate(bound).map(|offset| times[offset]));
            }
        }

        segments.iter().filter_map(move |segment| {
            let end = stop.map_or(segment.offsets.end, |stop| segment.seek(times, stop));
            let found = segment.seek(times, start).max(offsets.start)..end.min(offsets.end);
            (!found.is_empty()).then_some(found)
        })
    }
}

impl Segment {
    /// Returns the offset that `bound` would have among evenly spaced times, if it divides them.
    fn interpolate(&self, bound: i64) -> Option<usize> {
        (self.first < bound && bound <= self.last).then(|| {
            let share = bound.abs_diff(self.first) as f64 / self.last.abs_diff(self.first) as f64;
            self.offsets.start + (share * (self.offsets.len() - 1) as f64) as usize
        })
    }

    /// Returns the offset of the first time at or after `bound`, or the end of the segment.
    fn seek(&self, times: &[i64], bound: i64) -> usize {
        let Range { start, end } = self.offsets;
        let Some(guess) = self.interpolate(bound) else {
            return if bound <= self.first { start } else { end };
        };
        // The widest window is the segment, whose first and last times enclose the bound.
        let mut radius = 2;
        loop {
            let low = guess.saturating_sub(radius).max(start);
            let high = (guess + radius).min(end - 1);
            if times[low] < bound && bound <= times[high] {
                return low + times[low..high].partition_point(|time| *time < bound);
            }
            radius *= 4;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the times of some series, with repeats and gaps, and with the extremes at the end.
    fn any_times() -> impl Strategy<Value = Vec<i64>> {
        let steps = prop::collection::vec(prop_oneof![50 => 0..4_i64, 1 => 0..500_i64], 256..400);
        prop::collection::vec((-500..500_i64, steps), 1..4).prop_map(|series| {
            let mut times = Vec::new();
            for (mut time, steps) in series {
                for step in steps {
                    time += step;
                    times.push(time);
                }
            }
            times.extend([i64::MIN, 0, i64::MAX]);
            times
        })
    }

    fn any_bound() -> impl Strategy<Value = i64> {
        prop_oneof![8 => -600..2_500_i64, 1 => Just(i64::MIN), 1 => Just(i64::MAX)]
    }

    proptest! {
        #[test]
        fn search_agrees_with_comparing_every_time(
            times in any_times(),
            bounds in (any_bound(), any_bound()),
            ends in (0..1_300_usize, 0..1_300_usize),
        ) {
            let range = bounds.0.min(bounds.1)..=bounds.0.max(bounds.1);
            let end = ends.0.max(ends.1).min(times.len());
            let offsets = ends.0.min(ends.1).min(end)..end;
            let index = TimeIndex::new(&times).unwrap();
            let found = index.find(&times, offsets.clone(), range.clone()).flatten();
            prop_assert!(found.eq(offsets.filter(|offset| range.contains(&times[*offset]))));
        }
    }

    #[test]
    fn short_series_are_not_indexed() {
        let times = Vec::from_iter((0..10_000).map(|row| row % 100));
        assert!(TimeIndex::new(&times).is_none());
    }
}
