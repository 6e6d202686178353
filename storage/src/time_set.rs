//! Sets of timestamps, stored as ranges.

use std::ops::RangeInclusive;

use model::view::{bucket_last, bucket_start};

/// A set of timestamps in nanoseconds since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimeSet {
    /// Sorted, not empty, and separated by gaps.
    ranges: Vec<RangeInclusive<i64>>,
}

impl TimeSet {
    /// Returns the set of all timestamps if `is_full`, otherwise the empty set.
    pub(super) fn full_if(is_full: bool) -> TimeSet {
        TimeSet {
            ranges: Vec::from_iter(is_full.then_some(i64::MIN..=i64::MAX)),
        }
    }

    /// Returns the sorted ranges. They are not empty, and neither overlap nor touch.
    pub fn ranges(&self) -> &[RangeInclusive<i64>] {
        &self.ranges
    }

    /// Returns whether the set has no timestamp.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns whether `time` is in the set.
    pub fn contains(&self, time: i64) -> bool {
        self.covers(&(time..=time))
    }

    /// Returns whether every timestamp of the non-empty range `times` is in the set.
    pub fn covers(&self, times: &RangeInclusive<i64>) -> bool {
        self.first_reaching(*times.start())
            .is_some_and(|range| range.start() <= times.start() && times.end() <= range.end())
    }

    /// Returns whether any timestamp of the non-empty range `times` is in the set.
    pub fn overlaps(&self, times: &RangeInclusive<i64>) -> bool {
        self.first_reaching(*times.start())
            .is_some_and(|range| range.start() <= times.end())
    }

    /// Returns the first range that ends at or after `time`.
    fn first_reaching(&self, time: i64) -> Option<&RangeInclusive<i64>> {
        let position = self.ranges.partition_point(|range| *range.end() < time);
        self.ranges.get(position)
    }

    /// Returns the range from the first to the last timestamp. For the empty set, it is an empty
    /// range that starts at the maximum.
    pub(crate) fn hull(&self) -> RangeInclusive<i64> {
        let first = self.ranges.first().map_or(i64::MAX, |range| *range.start());
        first..=self.ranges.last().map_or(i64::MIN, |range| *range.end())
    }

    /// Returns the timestamps that are also in `times`.
    pub(crate) fn within(&self, times: RangeInclusive<i64>) -> TimeSet {
        let (first, last) = times.into_inner();
        self.ranges
            .iter()
            .map(|range| first.max(*range.start())..=last.min(*range.end()))
            .collect()
    }

    /// Returns the timestamps that are not in `other`.
    pub(crate) fn without(&self, other: &TimeSet) -> TimeSet {
        TimeSet::union([self.complement(), other.clone()].into_iter()).complement()
    }

    /// Returns a superset with at most `limit` ranges, by closing the smallest gaps.
    pub(crate) fn joined_to(&self, limit: usize) -> TimeSet {
        let mut gaps = self.complement().within(self.hull()).ranges;
        gaps.sort_unstable_by_key(|gap| gap.end().abs_diff(*gap.start()));
        gaps.truncate(self.ranges.len().saturating_sub(limit));
        gaps.into_iter()
            .chain(self.ranges.iter().cloned())
            .collect()
    }

    /// Returns the buckets of `width` nanoseconds that contain a timestamp of the set.
    pub(crate) fn overlapping_buckets(&self, width: i64) -> TimeSet {
        self.ranges
            .iter()
            .map(|range| bucket_start(*range.start(), width)..=bucket_last(*range.end(), width))
            .collect()
    }

    /// Returns the buckets of `width` nanoseconds that are entirely in the set.
    pub(crate) fn whole_buckets(&self, width: i64) -> TimeSet {
        self.complement().overlapping_buckets(width).complement()
    }

    pub(super) fn complement(&self) -> TimeSet {
        let mut ranges = Vec::new();
        let mut next = Some(i64::MIN);
        for range in &self.ranges {
            if let Some(start) = next.filter(|start| start < range.start()) {
                ranges.push(start..=*range.start() - 1);
            }
            next = range.end().checked_add(1);
        }
        ranges.extend(next.map(|start| start..=i64::MAX));
        TimeSet { ranges }
    }

    pub(crate) fn union(sets: impl Iterator<Item = TimeSet>) -> TimeSet {
        sets.flat_map(|set| set.ranges).collect()
    }

    /// Returns the intersection. Consumes `sets` only up to the first empty one.
    pub(super) fn intersection(sets: impl Iterator<Item = TimeSet>) -> TimeSet {
        let gaps: Option<Vec<TimeSet>> = sets
            .map(|set| (!set.is_empty()).then(|| set.complement()))
            .collect();
        gaps.map_or_else(TimeSet::default, |gaps| {
            TimeSet::union(gaps.into_iter()).complement()
        })
    }
}

impl FromIterator<RangeInclusive<i64>> for TimeSet {
    fn from_iter<I: IntoIterator<Item = RangeInclusive<i64>>>(ranges: I) -> TimeSet {
        let mut ranges: Vec<_> = ranges.into_iter().filter(|r| !r.is_empty()).collect();
        ranges.sort_unstable_by_key(|range| *range.start());
        ranges.dedup_by(|next, last| {
            let touches = *next.start() <= last.end().saturating_add(1);
            if touches {
                *last = *last.start()..=i64::max(*last.end(), *next.end());
            }
            touches
        });
        TimeSet { ranges }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TIMES: [i64; 9] = [
        i64::MIN,
        i64::MIN + 1,
        -2,
        -1,
        0,
        1,
        2,
        i64::MAX - 1,
        i64::MAX,
    ];

    fn ranges() -> impl Strategy<Value = Vec<RangeInclusive<i64>>> {
        let range = (0..TIMES.len(), 0..TIMES.len()).prop_map(|(a, b)| TIMES[a]..=TIMES[b]);
        prop::collection::vec(range, 0..4)
    }

    proptest! {
        #[test]
        fn set_operations_agree_with_membership(a in ranges(), b in ranges()) {
            let sets = [&a, &b].map(|ranges| ranges.iter().cloned().collect::<TimeSet>());
            let union = TimeSet::union(sets.iter().cloned());
            let intersection = TimeSet::intersection(sets.iter().cloned());
            for time in TIMES {
                let [in_a, in_b] = [&a, &b].map(|ranges| ranges.iter().any(|r| r.contains(&time)));
                prop_assert_eq!(sets[0].contains(time), in_a);
                prop_assert_eq!(sets[0].overlaps(&(time..=time)), in_a);
                prop_assert_eq!(sets[0].complement().contains(time), !in_a);
                prop_assert_eq!(union.contains(time), in_a || in_b);
                prop_assert_eq!(intersection.contains(time), in_a && in_b);
            }
            prop_assert_eq!(&sets[0].complement().complement(), &sets[0]);
        }
    }
}
