//! Queues of values that are addressed by their position since the start of the input.

use std::collections::VecDeque;
use std::ops::Range;

use datafusion::arrow::array::ArrayRef;

use crate::arrays::row_size::{CopySize, is_copied_type, view_data_bytes};

/// Number of values that a buffer may receive at once. Smaller allocations are never shrunk.
const BATCH_VALUES: usize = 32 << 10;

/// Consecutive values in one allocation.
#[derive(Debug)]
pub(super) struct ValueBuffer<T> {
    values: Vec<T>,
    first: usize,
}

impl<T> Default for ValueBuffer<T> {
    fn default() -> Self {
        ValueBuffer::starting_at(0)
    }
}

impl<T> ValueBuffer<T> {
    pub(super) fn starting_at(first: usize) -> Self {
        ValueBuffer {
            values: Vec::new(),
            first,
        }
    }

    /// Returns the position of the first value that is held.
    pub(super) fn first(&self) -> usize {
        self.first
    }

    /// Returns the position of the next value that is added.
    pub(super) fn end(&self) -> usize {
        self.first + self.values.len()
    }

    /// Returns all values from [`first`](Self::first) on.
    pub(super) fn held(&self) -> &[T] {
        &self.values
    }

    /// Returns the values at `positions`, which must be held unless there are none.
    pub(super) fn slice(&self, positions: Range<usize>) -> &[T] {
        if positions.is_empty() {
            return &[];
        }
        &self.values[positions.start - self.first..positions.end - self.first]
    }

    pub(super) fn extend(&mut self, values: impl IntoIterator<Item = T>) {
        self.values.extend(values);
    }

    /// Allows the values before `position` to be dropped. That happens once they are half of all,
    /// so that each value is moved once on average.
    pub(super) fn discard_before(&mut self, position: usize) {
        let count = position.min(self.end()).saturating_sub(self.first);
        if count == 0 || 2 * count < self.values.len() {
            return;
        }
        self.values.drain(..count);
        self.first += count;
        if self.values.capacity() > 4 * self.values.len().max(BATCH_VALUES) {
            self.values.shrink_to(2 * self.values.len());
        }
    }

    /// Returns the allocated bytes, including those of the next growth if that is near.
    pub(super) fn size(&self) -> usize {
        let capacity = self.values.capacity();
        let may_grow = capacity > BATCH_VALUES && capacity - self.values.len() < BATCH_VALUES;
        capacity * size_of::<T>() * (1 + usize::from(may_grow))
    }
}

/// Columns of any type, in the arrays in which they arrived.
#[derive(Debug, Default)]
pub(super) struct Chunks {
    chunks: VecDeque<Chunk>,
    end: usize,
    bytes: usize,
}

/// The arrays of one batch.
#[derive(Debug)]
pub(super) struct Chunk {
    pub(super) positions: Range<usize>,
    pub(super) columns: Vec<ArrayRef>,
    /// The most bytes that a copy of one row takes, or zero if its size is small and fixed.
    pub(super) max_copy_bytes: usize,
    bytes: usize,
}

impl Chunks {
    /// Adds the rows of one or more columns.
    pub(super) fn push(&mut self, columns: Vec<ArrayRef>) {
        let positions = self.end..self.end + columns[0].len();
        if positions.is_empty() {
            return;
        }

        let mut bytes = 0;
        let mut max_copy_bytes = 0;
        for column in &columns {
            let size = CopySize::of_array(column);
            let allocated = column.get_array_memory_size();
            bytes += allocated.min(size.total + view_data_bytes(column));
            if is_copied_type(column.data_type()) {
                max_copy_bytes += size.max_row;
            }
        }

        self.end = positions.end;
        self.bytes += bytes;
        self.chunks.push_back(Chunk {
            positions,
            columns,
            max_copy_bytes,
            bytes,
        });
    }

    /// Returns the chunk with `position`, which must be held.
    pub(super) fn find(&self, position: usize) -> &Chunk {
        let ends_before = |chunk: &Chunk| chunk.positions.end <= position;
        let chunk = &self.chunks[self.chunks.partition_point(ends_before)];
        assert!(chunk.positions.contains(&position));
        chunk
    }

    /// Returns the columns at `positions`, in one part for each chunk.
    pub(super) fn slices(&self, positions: Range<usize>) -> impl Iterator<Item = Vec<ArrayRef>> {
        let mut start = positions.start;
        std::iter::from_fn(move || {
            let chunk = (start < positions.end).then(|| self.find(start))?;
            let offset = start - chunk.positions.start;
            let rows = positions.end.min(chunk.positions.end) - start;
            start += rows;
            let columns = chunk.columns.iter();
            Some(columns.map(|column| column.slice(offset, rows)).collect())
        })
    }

    /// Drops the chunks before `position`, except for the one with `pinned`.
    pub(super) fn discard_before(&mut self, position: usize, pinned: Option<usize>) {
        let mut kept = None;
        while let Some(chunk) = self
            .chunks
            .pop_front_if(|chunk| chunk.positions.end <= position)
        {
            if pinned.is_some_and(|pinned| chunk.positions.contains(&pinned)) {
                kept = Some(chunk);
            } else {
                self.bytes -= chunk.bytes;
            }
        }
        if let Some(chunk) = kept {
            self.chunks.push_front(chunk);
        }
    }

    pub(super) fn size(&self) -> usize {
        self.bytes
    }
}
