//! The rows that a function uses, after `FILTER`, `DISTINCT` and the removal of NULL.
//!
//! A kernel receives only the selected values, and its frames are translated to positions among
//! those. No kernel therefore tests for NULL or searches for the next value.

use datafusion::arrow::array::{ArrayRef, BooleanBufferBuilder};
use datafusion::arrow::buffer::BooleanBuffer;
use datafusion::common::Result;
use hashbrown::HashSet;

use super::buffers::ValueBuffer;
use crate::arrays::row_format::{EncodedRow, RowFormat, allocated_bytes};

/// Translates the positions of rows to positions among the selected rows.
#[derive(Debug, Default)]
pub(super) struct Selection {
    rows: usize,
    selected: usize,
    /// The number of selected rows before each position, from the first skipped row on.
    counts: Option<ValueBuffer<usize>>,
    /// The number of skipped rows before the start of the last frame. A growing frame keeps that
    /// start after `counts` has dropped it.
    skipped_before_start: usize,
}

impl Selection {
    /// Adds `rows` rows. Without `mask`, all are selected.
    pub(super) fn push(&mut self, rows: usize, mask: Option<&BooleanBuffer>) {
        let mut selected = self.selected;
        match (mask, &mut self.counts) {
            (Some(mask), counts) => {
                let counts = counts.get_or_insert_with(|| {
                    let mut counts = ValueBuffer::starting_at(self.rows);
                    counts.extend([selected]);
                    counts
                });
                counts.extend((0..rows).map(|row| {
                    selected += usize::from(mask.value(row));
                    selected
                }));
            }
            (None, counts) => {
                if let Some(counts) = counts {
                    counts.extend(selected + 1..selected + rows + 1);
                }
                selected += rows;
            }
        }
        self.rows += rows;
        self.selected = selected;
    }

    /// Returns the number of selected rows from `position` on.
    pub(super) fn count_from(&self, position: usize) -> usize {
        self.selected - self.count_before(position.min(self.rows))
    }

    fn count_before(&self, position: usize) -> usize {
        match &self.counts {
            Some(counts) if position >= counts.first() => counts.held()[position - counts.first()],
            _ => position - self.skipped_before_start,
        }
    }

    /// Translates the next frames. Later ones use no position before `needed_from`, except for the
    /// last of `starts`.
    pub(super) fn translate(
        &mut self,
        starts: &mut [usize],
        ends: &mut [usize],
        needed_from: usize,
    ) {
        if self.counts.is_none() {
            return;
        }
        let last_start = starts[starts.len() - 1];
        for positions in [&mut *starts, ends] {
            for position in positions {
                *position = self.count_before(*position);
            }
        }
        self.skipped_before_start = last_start - starts[starts.len() - 1];
        if let Some(counts) = &mut self.counts {
            counts.discard_before(needed_from);
        }
    }

    pub(super) fn size(&self) -> usize {
        self.counts.as_ref().map_or(0, ValueBuffer::size)
    }
}

/// Selects the first occurrence of each value in a partition. That is `DISTINCT` for any frame that
/// starts with the partition.
#[derive(Debug)]
pub(super) struct FirstOccurrences {
    format: RowFormat,
    seen: HashSet<EncodedRow>,
    heap_bytes: usize,
}

impl FirstOccurrences {
    pub(super) fn new(format: RowFormat) -> FirstOccurrences {
        FirstOccurrences {
            format,
            seen: HashSet::new(),
            heap_bytes: 0,
        }
    }

    /// Returns the first occurrences among the rows that `mask` selects.
    pub(super) fn select(
        &mut self,
        columns: &[ArrayRef],
        mask: Option<&BooleanBuffer>,
        partition_starts: &[usize],
    ) -> Result<BooleanBuffer> {
        let keys = self.format.encode(columns)?;
        let mut starts = partition_starts.iter().peekable();
        let mut selected = BooleanBufferBuilder::new(keys.num_rows());
        for (row, key) in keys.iter().enumerate() {
            if starts.next_if_eq(&&row).is_some() {
                // Clearing takes time in proportion to the capacity.
                let count = self.seen.len();
                self.seen.clear();
                self.seen.shrink_to(4 * count + 64);
                self.heap_bytes = 0;
            }
            let is_first =
                mask.is_none_or(|mask| mask.value(row)) && !self.seen.contains(key.data());
            if is_first {
                let key = EncodedRow::from(key.data());
                self.heap_bytes += allocated_bytes(&key);
                self.seen.insert(key);
            }
            selected.append(is_first);
        }
        Ok(selected.finish())
    }

    /// Returns the allocated bytes, including those of the next growth.
    pub(super) fn size(&self) -> usize {
        2 * self.seen.allocation_size() + self.heap_bytes
    }
}
