//! A multiset that finds a value by its rank in logarithmic time.
//!
//! It is a list of short sorted vectors, with a Fenwick tree over their lengths. The frame of a
//! moving median usually fits in one.

use super::multiset::{HeapSize, Multiset};

/// Number of values at which a block is split.
const BLOCK_VALUES: usize = 512;

/// Values in ascending order.
pub(super) struct SortedValues<T> {
    /// There is always a block. It is only empty if there is no other.
    blocks: Vec<Vec<T>>,
    /// For each block but the last, a value that is at least its last and at most the next one.
    separators: Vec<T>,
    /// Entry `i` is the length of the blocks from `i & (i + 1)` to `i`.
    lengths: Vec<usize>,
    len: usize,
    heap_bytes: usize,
}

impl<T> Default for SortedValues<T> {
    fn default() -> Self {
        SortedValues {
            blocks: vec![Vec::new()],
            separators: Vec::new(),
            lengths: vec![0],
            len: 0,
            heap_bytes: 0,
        }
    }
}

impl<T> SortedValues<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the value that has `rank` values before it.
    pub(super) fn get(&self, mut rank: usize) -> &T {
        let mut block = 0;
        let mut step = self.blocks.len().next_power_of_two() / 2;
        while step > 0 {
            if let Some(&length) = self.lengths.get(block + step - 1)
                && length <= rank
            {
                rank -= length;
                block += step;
            }
            step /= 2;
        }
        &self.blocks[block][rank]
    }

    /// Returns the first value with at least `fraction` of all values up to it.
    pub(super) fn percentile(&self, fraction: f64) -> Option<&T> {
        let last = self.len.checked_sub(1)?;
        let number = (fraction * self.len as f64).ceil() as usize;
        Some(self.get(last.min(number.saturating_sub(1))))
    }

    fn change_length(&mut self, mut block: usize, change: isize) {
        self.len = self.len.wrapping_add_signed(change);
        while let Some(length) = self.lengths.get_mut(block) {
            *length = length.wrapping_add_signed(change);
            block |= block + 1;
        }
    }

    fn rebuild_lengths(&mut self) {
        self.lengths.clear();
        self.lengths.extend(self.blocks.iter().map(Vec::len));
        for block in 0..self.lengths.len() {
            let length = self.lengths[block];
            if let Some(parent) = self.lengths.get_mut(block | (block + 1)) {
                *parent += length;
            }
        }
    }
}

impl<T: Ord + HeapSize> Multiset for SortedValues<T> {
    type Value = T;

    fn clear(&mut self) {
        self.blocks.truncate(1);
        self.blocks[0].clear();
        self.separators.clear();
        self.rebuild_lengths();
        self.len = 0;
        self.heap_bytes = 0;
    }

    fn insert(&mut self, value: &T) {
        let index = self.separators.partition_point(|last| last < value);
        let block = &mut self.blocks[index];
        block.insert(block.partition_point(|other| other <= value), value.clone());
        self.heap_bytes += value.heap_bytes();
        self.change_length(index, 1);

        let block = &mut self.blocks[index];
        if block.len() == BLOCK_VALUES {
            let upper = block.split_off(BLOCK_VALUES / 2);
            let separator = block[BLOCK_VALUES / 2 - 1].clone();
            self.separators.insert(index, separator);
            self.blocks.insert(index + 1, upper);
            self.rebuild_lengths();
        }
    }

    fn remove(&mut self, value: &T) {
        let mut index = self.separators.partition_point(|last| last < value);
        // The separator can outlast its value in this block, while the next has an equal one.
        if self.blocks[index].last().is_some_and(|last| last < value) {
            index += 1;
        }
        let block = &mut self.blocks[index];
        let removed = block.remove(block.partition_point(|other| other <= value) - 1);
        debug_assert!(removed == *value);
        self.heap_bytes -= value.heap_bytes();
        self.change_length(index, -1);

        if self.blocks[index].is_empty() && self.blocks.len() > 1 {
            self.blocks.remove(index);
            self.separators.remove(index.min(self.separators.len() - 1));
            self.rebuild_lengths();
        }
    }

    fn size(&self) -> usize {
        self.blocks.len() * BLOCK_VALUES * size_of::<T>() + self.heap_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_match_a_sorted_vector_across_blocks() {
        for distinct in [2, 100, 1_000_003] {
            let value_at = |index: usize| (index * 7_919 % distinct) as i64;
            let mut values = SortedValues::default();
            let mut sorted = Vec::new();
            // The frame grows to 2,000 values, slides, and shrinks to none.
            for index in 0..7_000 {
                if index < 5_000 {
                    let value = value_at(index);
                    values.insert(&value);
                    sorted.insert(sorted.partition_point(|other| *other < value), value);
                }
                if let Some(value) = index.checked_sub(2_000).map(value_at) {
                    values.remove(&value);
                    sorted.remove(sorted.partition_point(|other| *other < value));
                }

                assert_eq!(values.len(), sorted.len());
                if let Some(rank) = (index * 31).checked_rem(sorted.len()) {
                    assert_eq!(*values.get(rank), sorted[rank], "{distinct}, {index}");
                }
            }
        }
    }
}
