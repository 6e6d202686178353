//! Sets of rows of one file or memtable, by position.
//!
//! The position of a row of a file is its number in stored order. That of a row of a memtable is
//! its address, which is the same in every snapshot that has the row.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{BooleanArray, RecordBatch};
use arrow::buffer::BooleanBuffer;
use arrow::compute::filter_record_batch;

/// A set of row positions. Clones share it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RowSet {
    /// Sorted, disjoint and not empty.
    ranges: Arc<[Range<usize>]>,
}

impl RowSet {
    /// Returns the set of `positions`, which must be ascending.
    pub(crate) fn of(positions: impl IntoIterator<Item = u32>) -> RowSet {
        let mut ranges = Vec::new();
        for position in positions {
            push_range(&mut ranges, position as usize..position as usize + 1);
        }
        RowSet::from(ranges)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the number of positions.
    pub(crate) fn len(&self) -> usize {
        self.ranges.iter().map(Range::len).sum()
    }

    /// Returns the number of positions that are in this set or in `other`.
    pub(crate) fn union_len(&self, other: &RowSet) -> usize {
        let ranges = other.ranges.iter();
        let shared = ranges.flat_map(|rows| self.within(rows.clone()));
        self.len() + other.len() - shared.map(|rows| rows.len()).sum::<usize>()
    }

    /// Returns the positions that are in any of `sets`.
    pub(crate) fn union<'a>(sets: impl Iterator<Item = &'a RowSet>) -> RowSet {
        let mut all: Vec<Range<usize>> = sets.flat_map(|set| set.ranges.iter().cloned()).collect();
        all.sort_by_key(|rows| rows.start);

        let mut ranges: Vec<Range<usize>> = Vec::new();
        for rows in all {
            match ranges.last_mut() {
                Some(last) if rows.start <= last.end => last.end = last.end.max(rows.end),
                _ => ranges.push(rows),
            }
        }
        RowSet::from(ranges)
    }

    /// Returns the approximate memory usage in bytes.
    pub(crate) fn bytes(&self) -> usize {
        size_of_val(&*self.ranges)
    }

    /// Returns the set of all other positions.
    pub(crate) fn complement(&self) -> RowSet {
        RowSet::from(self.gaps_within(0..usize::MAX))
    }

    /// Returns the positions in `window` that are in the set, ascending.
    pub(crate) fn within(&self, window: Range<usize>) -> impl Iterator<Item = Range<usize>> {
        let Range { start, end } = window;
        let first = self.ranges.partition_point(|rows| rows.end <= start);
        self.ranges[first..]
            .iter()
            .map(move |rows| rows.start.max(start)..rows.end.min(end))
            .take_while(|rows| !rows.is_empty())
    }

    /// Returns the positions in `window` that are not in the set, ascending.
    pub(crate) fn gaps_within(&self, window: Range<usize>) -> Vec<Range<usize>> {
        let mut gaps = Vec::new();
        let mut next = window.start;
        for rows in self.within(window.clone()) {
            push_range(&mut gaps, next..rows.start);
            next = rows.end;
        }
        push_range(&mut gaps, next..window.end);
        gaps
    }
}

impl From<Vec<Range<usize>>> for RowSet {
    /// Wraps ranges that were collected with [`push_range`].
    fn from(ranges: Vec<Range<usize>>) -> RowSet {
        RowSet {
            ranges: ranges.into(),
        }
    }
}

/// Rows of one series in a file or memtable, in time order. There is at least one.
pub(crate) struct SeriesRows {
    pub(crate) key: Vec<u8>,
    pub(crate) times: Vec<i64>,
    pub(crate) positions: Vec<u32>,
}

/// Appends `rows` to sorted `ranges`, or extends the last range. `rows` must not start before it.
pub(crate) fn push_range(ranges: &mut Vec<Range<usize>>, rows: Range<usize>) {
    match ranges.last_mut() {
        _ if rows.is_empty() => {}
        Some(last) if rows.start <= last.end => last.end = last.end.max(rows.end),
        _ => ranges.push(rows),
    }
}

/// Returns the rows for which `keep` is true.
pub(crate) fn filter_rows(batch: &RecordBatch, keep: impl FnMut(usize) -> bool) -> RecordBatch {
    let keep = BooleanArray::new(BooleanBuffer::collect_bool(batch.num_rows(), keep), None);
    filter_record_batch(batch, &keep).expect("the filter is as long as the batch")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_is_divided_into_members_and_gaps() {
        let set = RowSet::of([0, 1, 1, 5, 8, 9]);
        assert_eq!(set.len(), 5);
        assert_eq!(set.union_len(&RowSet::of([1, 2, 7, 8, 9])), 7);
        assert_eq!(Vec::from_iter(set.within(1..9)), [1..2, 5..6, 8..9]);
        assert_eq!(set.gaps_within(1..12), [2..5, 6..8, 10..12]);
        assert!(set.gaps_within(8..10).is_empty());
        assert_eq!(set.complement().complement(), set);
    }
}
