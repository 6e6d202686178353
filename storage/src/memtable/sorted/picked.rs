//! The rows of one batch, and the order in which their values are best fetched.
//!
//! Neighbours in a sorted batch came at different times and lie in different chunks. Fetched in that order, each value is on another
//! page of memory than the one before, and waiting for these is a tenth of all that a written row costs. So values are fetched chunk
//! by chunk, and put into their places.

use crate::memtable::chunk::RowAddress;

/// Which row of the table each row of a batch is.
pub(super) struct Picked {
    rows: Vec<RowAddress>,
    /// The same, grouped by chunk: place in the chunk, place in the batch.
    by_chunk: Vec<(u32, u32)>,
    /// Where each chunk's end among these.
    ends: Vec<u32>,
}

impl Picked {
    /// These rows of a table with so many chunks.
    pub(super) fn new(rows: Vec<RowAddress>, chunks: usize) -> Picked {
        let mut next = vec![0u32; chunks];
        rows.iter().for_each(|row| next[row.chunk()] += 1);
        let mut start = 0;
        for next in &mut next {
            start += std::mem::replace(next, start);
        }
        let mut by_chunk = vec![(0, 0); rows.len()];
        for (place, row) in (0..).zip(&rows) {
            let next = &mut next[row.chunk()];
            by_chunk[*next as usize] = (row.row() as u32, place);
            *next += 1;
        }
        Picked { rows, by_chunk, ends: next }
    }

    /// In the order of the batch.
    pub(super) fn rows(&self) -> &[RowAddress] {
        &self.rows
    }

    /// Their values in a column, which is given chunk by chunk; the default where it has none.
    pub(super) fn values<'a, T: Copy + Default + 'a>(&self, column: impl Iterator<Item = &'a [T]>) -> Vec<T> {
        let mut values = vec![T::default(); self.rows.len()];
        let mut start = 0;
        for (chunk, &end) in column.zip(&self.ends) {
            for &(row, place) in &self.by_chunk[start..end as usize] {
                if let Some(&value) = chunk.get(row as usize) {
                    values[place as usize] = value;
                }
            }
            start = end as usize;
        }
        values
    }
}
