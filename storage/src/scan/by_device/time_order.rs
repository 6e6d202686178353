//! Orders the buffered rows of one device by time.
//!
//! The rows form a few ascending stretches, typically one for each day or series. A heap merges
//! those, and takes as many rows of a stretch at once as it can.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Range;

use super::cursor::Slice;
use crate::merge::count_before;

/// Some rows of a slice, counted from its start.
#[derive(Clone)]
pub(super) struct SliceRows {
    pub(super) slice: usize,
    pub(super) rows: Range<usize>,
}

/// The order of some slices. It keeps its allocations from one device to the next.
#[derive(Default)]
pub(super) struct TimeOrder {
    /// The rows that remain to be returned, in ascending time.
    pub(super) ranges: VecDeque<SliceRows>,
    stretches: Vec<SliceRows>,
    /// The next time and the index of each stretch that has rows left.
    heap: BinaryHeap<Reverse<(i64, usize)>>,
}

impl TimeOrder {
    /// Appends all rows of `slices` to `ranges`. Rows with equal times keep their order.
    pub(super) fn sort(&mut self, slices: &[Slice]) {
        if is_ascending(slices) {
            let whole = |(slice, rows): (usize, &Slice)| SliceRows {
                slice,
                rows: 0..rows.rows.len(),
            };
            return self.ranges.extend(slices.iter().enumerate().map(whole));
        }

        self.stretches.clear();
        for (slice, times) in slices.iter().map(Slice::times).enumerate() {
            let mut start = 0;
            for stretch in times.chunk_by(|a, b| a <= b) {
                self.heap.push(Reverse((stretch[0], self.stretches.len())));
                let rows = start..start + stretch.len();
                start = rows.end;
                self.stretches.push(SliceRows { slice, rows });
            }
        }

        while let Some(Reverse((_, index))) = self.heap.pop() {
            let SliceRows { slice, rows } = &mut self.stretches[index];
            let times = &slices[*slice].times()[rows.clone()];
            let count = match self.heap.peek() {
                Some(&Reverse(next)) if next < (times[times.len() - 1], index) => {
                    // An earlier stretch also has its rows at the time of the next one.
                    count_before(times, next.0 + i64::from(index < next.1))
                }
                _ => times.len(),
            };

            self.ranges.push_back(SliceRows {
                slice: *slice,
                rows: rows.start..rows.start + count,
            });
            rows.start += count;
            if let Some(&time) = times.get(count) {
                self.heap.push(Reverse((time, index)));
            }
        }
    }
}

fn is_ascending(slices: &[Slice]) -> bool {
    let mut previous = i64::MIN;
    slices.iter().map(Slice::times).all(|times| {
        // Without a branch per row, because nearly all devices pass.
        let pairs = times.iter().zip(&times[1..]);
        let ascends = pairs.fold(previous <= times[0], |all, (a, b)| all & (a <= b));
        previous = times[times.len() - 1];
        ascends
    })
}
