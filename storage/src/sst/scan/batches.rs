//! Cuts the selected rows of a row group into batches.

use std::collections::VecDeque;
use std::ops::Range;

use super::gather::MIN_SLICE_ROWS;
use super::row_mask::RowMask;
use crate::sst::batch_ranges::BatchRange;

/// The rows of one batch: those within `ranges` that the row group's mask selects.
#[derive(Default)]
pub(super) struct Selection {
    /// The ranges in output order.
    pub(super) ranges: Vec<Range<usize>>,
    /// The number of selected rows.
    pub(super) rows: usize,
}

/// The rows of a row group that remain to be read.
pub(super) struct Batches {
    /// The ranges in output order.
    pub(super) ranges: VecDeque<Range<usize>>,
    pub(super) sizes: Vec<BatchRange>,
    /// See [`ScanContext::span_rows`](super::ScanContext::span_rows).
    pub(super) span_rows: Option<usize>,
}

impl Batches {
    /// Removes the rows of the next batch. Many consecutive rows of one span are a batch of their
    /// own, which needs no copy.
    pub(super) fn take(&mut self, mask: &RowMask) -> Option<Selection> {
        let mut batch = Selection::default();
        let mut max_rows = usize::MAX;
        while let Some(range) = self.ranges.front_mut() {
            let Some(start) = mask.first(range.clone()) else {
                self.ranges.pop_front();
                continue;
            };
            range.start = start;
            let size = &self.sizes[self.sizes.partition_point(|size| size.rows.end <= start)];
            max_rows = max_rows.min(size.batch_rows);
            if batch.rows >= max_rows {
                break;
            }

            let span_end = self
                .span_rows
                .map(|rows| (start + 1).next_multiple_of(rows));
            let limit = range
                .end
                .min(size.rows.end)
                .min(span_end.unwrap_or(usize::MAX));
            let head = start..limit.min(start + max_rows);
            let is_slice = span_end.is_some()
                && head.len() >= MIN_SLICE_ROWS.max(max_rows / 2)
                && mask.count(head.clone()) == head.len();
            if is_slice && batch.rows > 0 {
                break;
            }

            let (end, rows) = if is_slice {
                (head.end, head.len())
            } else {
                mask.advance(start..limit, max_rows - batch.rows)
            };
            batch.ranges.push(start..end);
            batch.rows += rows;
            range.start = end;
            if is_slice {
                break;
            }
        }
        (batch.rows > 0).then_some(batch)
    }

    /// Undoes the last [`take`](Batches::take).
    pub(super) fn put_back(&mut self, batch: Selection) {
        for range in batch.ranges.into_iter().rev() {
            self.ranges.push_front(range);
        }
    }

    /// Returns a row at or before the first one of the next batch.
    pub(super) fn next_row(&self) -> usize {
        let next = self.ranges.iter().find(|range| !range.is_empty());
        next.map_or(usize::MAX, |range| range.start)
    }
}
