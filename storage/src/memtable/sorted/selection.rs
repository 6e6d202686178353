//! The rows selected for one batch, with a cache-friendly order for gathering their values.
//!
//! Adjacent rows of a sorted batch arrived at different times and lie in different chunks.
//! Gathering in batch order touches a different memory page for each value, and those misses are a
//! tenth of the total cost of a written row. Values are therefore read chunk by chunk and scattered
//! to their output positions.

use crate::memtable::chunk::RowAddress;

/// Maps each row of a batch to a row of the table.
pub(super) struct RowSelection {
    rows: Vec<RowAddress>,
    /// The rows grouped by chunk, as (index in the chunk, index in the batch).
    by_chunk: Vec<(u32, u32)>,
    /// End offset of each chunk's entries in `by_chunk`.
    ends: Vec<u32>,
}

impl RowSelection {
    /// Creates a selection of `rows` from a table that has `chunks` chunks.
    pub(super) fn new(rows: Vec<RowAddress>, chunks: usize) -> RowSelection {
        let mut next = vec![0u32; chunks];
        rows.iter().for_each(|row| next[row.chunk()] += 1);
        let mut start = 0;
        for next in &mut next {
            start += std::mem::replace(next, start);
        }
        let mut by_chunk = vec![(0, 0); rows.len()];
        for (position, row) in (0..).zip(&rows) {
            let next = &mut next[row.chunk()];
            by_chunk[*next as usize] = (row.row() as u32, position);
            *next += 1;
        }
        RowSelection {
            rows,
            by_chunk,
            ends: next,
        }
    }

    /// Returns the rows in batch order.
    pub(super) fn rows(&self) -> &[RowAddress] {
        &self.rows
    }

    /// Gathers the selected values from a column, given as one slice per chunk. Rows that a slice
    /// does not cover get the default value.
    pub(super) fn gather<'a, T: Copy + Default + 'a>(
        &self,
        column: impl Iterator<Item = &'a [T]>,
    ) -> Vec<T> {
        let mut values = vec![T::default(); self.rows.len()];
        let mut start = 0;
        for (chunk, &end) in column.zip(&self.ends) {
            for &(row, position) in &self.by_chunk[start..end as usize] {
                if let Some(&value) = chunk.get(row as usize) {
                    values[position as usize] = value;
                }
            }
            start = end as usize;
        }
        values
    }
}
