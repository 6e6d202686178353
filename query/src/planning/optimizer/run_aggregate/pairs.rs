//! Consecutive numbers for pairs of small numbers, such as those of a device and of an hour.

use datafusion::common::HashMap;

/// The matrix may have this many cells for each pair, or [`MIN_CELLS`] in all.
const MAX_CELLS_PER_PAIR: usize = 16;
const MIN_CELLS: usize = 1 << 16;
/// The content of a cell whose pair has not occurred.
const VACANT: u32 = u32::MAX;

/// The pairs that have occurred, numbered in that order.
#[derive(Default)]
pub(super) struct PairTable {
    pairs: Vec<[u32; 2]>,
    index: Index,
}

/// Maps a pair to its number.
enum Index {
    /// A row of `width` cells for each left number.
    Matrix { width: usize, cells: Vec<u32> },
    /// Replaces the matrix once that would be sparse.
    Hash(HashMap<u64, u32>),
}

impl Default for Index {
    fn default() -> Index {
        Index::Matrix {
            width: 0,
            cells: Vec::new(),
        }
    }
}

impl PairTable {
    pub(super) fn len(&self) -> usize {
        self.pairs.len()
    }

    /// Returns the allocated bytes.
    pub(super) fn size(&self) -> usize {
        let index = match &self.index {
            Index::Matrix { cells, .. } => cells.capacity() * size_of::<u32>(),
            Index::Hash(numbers) => numbers.allocation_size(),
        };
        index + self.pairs.capacity() * size_of::<[u32; 2]>()
    }

    /// Returns the number of each pair of `left` and `right`, and adds the new ones. The numbers on
    /// each side are less than its entry of `limits`, which never decrease.
    pub(super) fn intern(&mut self, left: &[u32], right: &[u32], limits: [usize; 2]) -> Vec<u32> {
        self.grow(limits, left.len());

        let known = &mut self.pairs;
        let mut add = |pair: [u32; 2]| {
            known.push(pair);
            known.len() as u32 - 1
        };
        let pairs = left.iter().zip(right).map(|(left, right)| [*left, *right]);
        match &mut self.index {
            Index::Matrix { width, cells } => {
                let width = *width;
                let cells = &mut cells[..];
                let number = |pair: [u32; 2]| {
                    let cell = &mut cells[cell_of(pair, width)];
                    if *cell == VACANT {
                        *cell = add(pair);
                    }
                    *cell
                };
                pairs.map(number).collect()
            }
            Index::Hash(numbers) => pairs
                .map(|pair| *numbers.entry(key_of(pair)).or_insert_with(|| add(pair)))
                .collect(),
        }
    }

    /// Makes room in the index for numbers below `limits`, before `added` pairs are looked up.
    fn grow(&mut self, [rows, columns]: [usize; 2], added: usize) {
        let Index::Matrix { width, cells } = &mut self.index else {
            return;
        };
        let new_width = columns.next_power_of_two();
        let count = rows.saturating_mul(new_width);
        let known = self.pairs.iter().copied().zip(0_u32..);

        if count > cells.len().max(MIN_CELLS)
            && count > MAX_CELLS_PER_PAIR * (self.pairs.len() + added)
        {
            let numbers = known.map(|(pair, number)| (key_of(pair), number));
            self.index = Index::Hash(numbers.collect());
        } else if new_width == *width {
            cells.resize(count, VACANT);
        } else {
            *width = new_width;
            *cells = vec![VACANT; count];
            for (pair, number) in known {
                cells[cell_of(pair, new_width)] = number;
            }
        }
    }

    /// Returns the pairs in the order of their numbers.
    pub(super) fn into_pairs(self) -> Vec<[u32; 2]> {
        self.pairs
    }
}

fn cell_of([left, right]: [u32; 2], width: usize) -> usize {
    debug_assert!((right as usize) < width);
    left as usize * width + right as usize
}

fn key_of([left, right]: [u32; 2]) -> u64 {
    u64::from(left) << 32 | u64::from(right)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_survive_a_wider_matrix_and_the_change_to_hashing() {
        let mut table = PairTable::default();
        assert_eq!(table.intern(&[0, 1, 0], &[1, 0, 1], [2, 2]), [0, 1, 0]);
        assert_eq!(table.intern(&[2, 1], &[1, 0], [3, 2]), [2, 1]);
        assert_eq!(table.intern(&[1, 1, 2], &[8, 0, 1], [3, 9]), [3, 1, 2]);
        assert!(matches!(table.index, Index::Matrix { .. }));

        assert_eq!(table.intern(&[999, 1], &[999, 8], [1_000, 1_000]), [4, 3]);
        assert!(matches!(table.index, Index::Hash(_)));
        assert_eq!(
            table.into_pairs(),
            [[0, 1], [1, 0], [2, 1], [1, 8], [999, 999]]
        );
    }
}
