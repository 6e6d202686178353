//! A multiset that finds a value by its rank in logarithmic time.
//!
//! It is a list of blocks for ascending ranges of values, with a Fenwick tree over their lengths. Only
//! a block that is read is split and sorted, so the values far from a percentile are just appended.
//! The frame of a moving median usually fits in one block.

use super::multiset::{HeapSize, Multiset};

/// Number of values from which a block is no longer kept in order, and is split when it is read.
const BLOCK_VALUES: usize = 512;

/// Values in ascending order.
pub(super) struct SortedValues<T> {
    /// There is always a block. It is only empty if there is no other.
    blocks: Vec<Block<T>>,
    /// The end of the range of each block but the last.
    ends: Vec<RangeEnd<T>>,
    /// Entry `i` is the length of the blocks from `i & (i + 1)` to `i`.
    lengths: Vec<usize>,
    len: usize,
    /// The total length of [`Block::removed`].
    removed: usize,
    heap_bytes: usize,
}

struct RangeEnd<T> {
    value: T,
    is_inclusive: bool,
}

impl<T: Ord> RangeEnd<T> {
    fn precedes(&self, value: &T) -> bool {
        if self.is_inclusive {
            self.value < *value
        } else {
            self.value <= *value
        }
    }
}

struct Block<T> {
    values: Vec<T>,
    /// Those of `values` that have left while the block was not sorted.
    removed: Vec<T>,
    is_sorted: bool,
}

impl<T: Ord + Clone> Block<T> {
    fn len(&self) -> usize {
        self.values.len() - self.removed.len()
    }

    /// Returns the position after all occurrences of `value`, if the block stays sorted. It does not
    /// if very many values could move.
    fn find_end(&mut self, value: &T) -> Option<usize> {
        if self.is_sorted && self.values.len() < BLOCK_VALUES {
            return Some(self.values.partition_point(|other| other <= value));
        }
        self.is_sorted &= self.values.first() == Some(value) && self.values.last() == Some(value);
        self.is_sorted.then_some(self.values.len())
    }

    fn sort(&mut self) {
        self.values.sort_unstable();
        self.removed.sort_unstable();
        let mut removed = std::mem::take(&mut self.removed).into_iter().peekable();
        self.values
            .retain(|value| removed.next_if_eq(value).is_none());
        debug_assert!(removed.next().is_none(), "each removed value was inserted");
        self.is_sorted = true;
    }

    /// Splits off the upper half and returns it, unless the values are few or all equal.
    fn split(&mut self) -> Option<(RangeEnd<T>, Block<T>)> {
        if self.values.len() < BLOCK_VALUES {
            return None;
        }
        let middle = self.values.len() / 2;
        let (lower, pivot, upper) = self.values.select_nth_unstable(middle);
        let is_inclusive = upper.iter().any(|value| value > pivot);
        if !is_inclusive && lower.iter().all(|value| value == pivot) {
            return None;
        }

        let end = RangeEnd {
            value: pivot.clone(),
            is_inclusive,
        };
        let split_off = |values: &mut Vec<T>| {
            let upper = Vec::from_iter(values.extract_if(.., |value| end.precedes(value)));
            values.shrink_to(BLOCK_VALUES);
            upper
        };
        let upper = Block {
            values: split_off(&mut self.values),
            removed: split_off(&mut self.removed),
            is_sorted: false,
        };
        Some((end, upper))
    }
}

impl<T> Default for SortedValues<T> {
    fn default() -> Self {
        SortedValues {
            blocks: vec![Block {
                values: Vec::new(),
                removed: Vec::new(),
                is_sorted: true,
            }],
            ends: Vec::new(),
            lengths: vec![0],
            len: 0,
            removed: 0,
            heap_bytes: 0,
        }
    }
}

impl<T: Ord + Clone> SortedValues<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the value that has `rank` values before it.
    pub(super) fn get(&mut self, rank: usize) -> &T {
        loop {
            let (index, position) = self.locate(rank);
            if self.blocks[index].is_sorted {
                return &self.blocks[index].values[position];
            }
            let Some((end, upper)) = self.blocks[index].split() else {
                self.sort_block(index);
                continue;
            };
            self.ends.insert(index, end);
            self.blocks.insert(index + 1, upper);
            self.drop_if_empty(index + 1);
            self.drop_if_empty(index);
            self.rebuild_lengths();
        }
    }

    /// Returns the index of the block that has the value of `rank`, and its rank in that block.
    fn locate(&self, mut rank: usize) -> (usize, usize) {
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
        (block, rank)
    }

    /// Returns the first value with at least `fraction` of all values up to it.
    pub(super) fn percentile(&mut self, fraction: f64) -> Option<&T> {
        let last = self.len.checked_sub(1)?;
        let number = (fraction * self.len as f64).ceil() as usize;
        Some(self.get(last.min(number.saturating_sub(1))))
    }

    fn block_of(&self, value: &T) -> usize {
        self.ends.partition_point(|end| end.precedes(value))
    }

    fn sort_block(&mut self, index: usize) {
        self.removed -= self.blocks[index].removed.len();
        self.blocks[index].sort();
    }

    /// Gives the range of an empty block to a neighbor, and returns whether it did. The lengths must
    /// then be rebuilt.
    fn drop_if_empty(&mut self, index: usize) -> bool {
        let is_dropped = self.blocks[index].len() == 0 && self.blocks.len() > 1;
        if is_dropped {
            self.removed -= self.blocks.remove(index).removed.len();
            self.ends.remove(index.min(self.ends.len() - 1));
        }
        is_dropped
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
        self.lengths.extend(self.blocks.iter().map(Block::len));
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
        let block = &mut self.blocks[0];
        block.values.clear();
        block.values.shrink_to(BLOCK_VALUES);
        block.removed = Vec::new();
        block.is_sorted = true;
        self.ends.clear();
        self.rebuild_lengths();
        self.len = 0;
        self.removed = 0;
        self.heap_bytes = 0;
    }

    fn insert(&mut self, value: &T) {
        let index = self.block_of(value);
        let block = &mut self.blocks[index];
        match block.find_end(value) {
            Some(end) => block.values.insert(end, value.clone()),
            None => block.values.push(value.clone()),
        }
        self.heap_bytes += value.heap_bytes();
        self.change_length(index, 1);
    }

    fn remove(&mut self, value: &T) {
        let index = self.block_of(value);
        let block = &mut self.blocks[index];
        if let Some(end) = block.find_end(value) {
            let removed = block.values.remove(end - 1);
            debug_assert!(removed == *value);
        } else {
            block.removed.push(value.clone());
            self.removed += 1;
            if block.removed.len() > block.len() {
                self.sort_block(index);
            }
        }
        self.heap_bytes -= value.heap_bytes();
        self.change_length(index, -1);

        if self.drop_if_empty(index) {
            self.rebuild_lengths();
        }
    }

    /// Assumes that each vector has twice the capacity that it needs.
    fn size(&self) -> usize {
        let values = self.blocks.len() * BLOCK_VALUES / 2 + 2 * (self.len + 2 * self.removed);
        values * size_of::<T>() + self.heap_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_match_a_sorted_vector_across_blocks() {
        // The values are few or many, and stay in one range or drift. The rank jumps or is the median.
        let shapes = [(1, 0), (2, 0), (100, 0), (100, 1), (1_000_003, 0), (3, -5)];
        for ((distinct, drift), jumps) in shapes.into_iter().flat_map(|s| [(s, true), (s, false)]) {
            let value_at = |index: usize| (index * 7_919 % distinct) as i64 + drift * index as i64;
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
                let rank = if jumps { index * 31 } else { sorted.len() / 2 };
                if let Some(rank) = rank.checked_rem(sorted.len()) {
                    assert_eq!(
                        *values.get(rank),
                        sorted[rank],
                        "{distinct}, {drift}, {index}"
                    );
                }
            }
        }
    }
}
