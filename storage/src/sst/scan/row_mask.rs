//! The rows of a row group that have passed the filters so far, as one bit for each.
//!
//! Arrow's kernels filter one array at a time. These read any range of rows into a shared output,
//! so that a batch is copied once, however many pages and ranges it has.

use std::ops::Range;

use arrow::buffer::{BooleanBuffer, Buffer};
use arrow_util::simd::vectorized;

const WORD_BITS: usize = u64::BITS as usize;

/// A set of rows of a row group.
pub(super) struct RowMask {
    words: Vec<u64>,
}

impl RowMask {
    /// Returns the mask of `rows` rows in which those of `ranges` are selected.
    pub(super) fn new(rows: usize, ranges: &[Range<usize>]) -> RowMask {
        let words = vec![0; rows.div_ceil(WORD_BITS)];
        let mut mask = RowMask { words };
        for rows in ranges {
            mask.fill(rows.clone(), u64::MAX);
        }
        mask
    }

    /// Sets the bits of `rows` to those of `bits`, which are all equal.
    #[inline(always)]
    fn fill(&mut self, rows: Range<usize>, bits: u64) {
        let whole = rows.start.div_ceil(WORD_BITS)..rows.end / WORD_BITS;
        let edges = if whole.is_empty() {
            [rows, 0..0]
        } else {
            self.words[whole.clone()].fill(bits);
            [
                rows.start..whole.start * WORD_BITS,
                whole.end * WORD_BITS..rows.end,
            ]
        };
        for (row, len) in edges.into_iter().flat_map(split_at_words) {
            let edge = low_bits(len) << (row % WORD_BITS);
            let word = &mut self.words[row / WORD_BITS];
            *word = (*word & !edge) | (bits & edge);
        }
    }

    /// Returns the bits of `len` rows from `row`, which are in one word.
    #[inline(always)]
    fn word(&self, row: usize, len: usize) -> u64 {
        self.words[row / WORD_BITS] >> (row % WORD_BITS) & low_bits(len)
    }

    #[inline(always)]
    fn clear_bits(&mut self, row: usize, bits: u64) {
        self.words[row / WORD_BITS] &= !(bits << (row % WORD_BITS));
    }

    /// Returns the parts of `rows` that have selected rows, each as its first row and its bits.
    #[inline(always)]
    fn words(&self, mut rows: Range<usize>) -> impl Iterator<Item = (usize, u64)> {
        std::iter::from_fn(
            #[inline(always)]
            move || self.take_word(&mut rows),
        )
    }

    /// Returns the first of the [words](RowMask::words) of `rows`, and moves their start past it.
    #[inline(always)]
    fn take_word(&self, rows: &mut Range<usize>) -> Option<(usize, u64)> {
        loop {
            let (row, len) = split_at_words(rows.clone()).next()?;
            rows.start += len;
            let word = self.word(row, len);
            if word != 0 {
                return Some((row, word));
            }
            let whole = &self.words[rows.start / WORD_BITS..rows.end / WORD_BITS];
            rows.start += WORD_BITS * whole.iter().take_while(|word| **word == 0).count();
        }
    }

    /// Returns the number of selected `rows`.
    pub(super) fn count(&self, rows: Range<usize>) -> usize {
        vectorized(
            #[inline(always)]
            || self.count_inline(rows),
        )
    }

    /// Like [`count`](RowMask::count), within a [`vectorized`] kernel.
    #[inline(always)]
    pub(super) fn count_inline(&self, rows: Range<usize>) -> usize {
        if rows.is_empty() {
            return 0;
        }
        let words = &self.words[rows.start / WORD_BITS..rows.end.div_ceil(WORD_BITS)];
        let mut count = 0;
        for word in words {
            count += count_ones(*word);
        }
        let before = words[0] & !(u64::MAX << (rows.start % WORD_BITS));
        let after = words[words.len() - 1] & !low_bits((rows.end - 1) % WORD_BITS + 1);
        count - count_ones(before) - count_ones(after)
    }

    /// Returns the first of `rows` that is selected.
    pub(super) fn first(&self, rows: Range<usize>) -> Option<usize> {
        let (row, word) = self.words(rows).next()?;
        Some(row + word.trailing_zeros() as usize)
    }

    /// Returns the last of `rows` that is selected.
    pub(super) fn last(&self, rows: Range<usize>) -> Option<usize> {
        let mut end = rows.end;
        while rows.start < end {
            let start = rows.start.max((end - 1) / WORD_BITS * WORD_BITS);
            if let Some(bit) = self.word(start, end - start).checked_ilog2() {
                return Some(start + bit as usize);
            }
            end = start;
        }
        None
    }

    /// Returns the end of the first `max` selected `rows`, and their number, which may be smaller.
    pub(super) fn advance(&self, rows: Range<usize>, max: usize) -> (usize, usize) {
        vectorized(
            #[inline(always)]
            || {
                let mut end = rows.start;
                let mut count = 0;
                for (row, mut word) in self.words(rows) {
                    let available = count_ones(word);
                    let taken = available.min(max - count);
                    for _ in taken..available {
                        word ^= 1 << word.ilog2();
                    }
                    end = row + word.ilog2() as usize + 1;
                    count += taken;
                    if count == max {
                        break;
                    }
                }
                (end, count)
            },
        )
    }

    /// Returns the selected ones of `rows`, as ranges that may be adjacent.
    pub(super) fn ranges(&self, rows: Range<usize>) -> impl Iterator<Item = Range<usize>> {
        self.words(rows).flat_map(|(row, word)| {
            runs_of_ones(word).map(move |(start, len)| row + start..row + start + len)
        })
    }

    /// Deselects `rows`.
    pub(super) fn clear(&mut self, rows: Range<usize>) {
        self.fill(rows, 0);
    }

    /// Deselects `rows`, except for their ascending parts that are `passing`.
    pub(super) fn keep(&mut self, rows: Range<usize>, passing: impl Iterator<Item = Range<usize>>) {
        let mut start = rows.start;
        for part in passing {
            self.clear(start..part.start);
            start = part.end;
        }
        self.clear(start..rows.end);
    }

    /// Deselects the rows that fail. `passes` has a bit for each row from `start`.
    pub(super) fn intersect(&mut self, start: usize, passes: &BooleanBuffer) {
        for (row, len) in split_at_words(start..start + passes.len()) {
            self.clear_bits(row, !read_word(passes, row - start) & low_bits(len));
        }
    }

    /// Deselects the rows that fail. `passes` has a bit for each selected row of `ranges`.
    pub(super) fn retain(&mut self, ranges: &[Range<usize>], passes: &BooleanBuffer) {
        vectorized(
            #[inline(always)]
            || {
                let mut position = 0;
                for mut rows in ranges.iter().cloned() {
                    while let Some((row, word)) = self.take_word(&mut rows) {
                        let count = count_ones(word);
                        let fails = !read_word(passes, position) & low_bits(count);
                        position += count;
                        if fails == low_bits(count) {
                            self.clear_bits(row, word);
                        } else if fails != 0 {
                            self.clear_bits(row, deposit_bits(fails, word));
                        }
                    }
                }
                assert_eq!(position, passes.len(), "each row has one result");
            },
        )
    }

    /// Appends the selected ones of `values`, which belong to the rows from `start`.
    pub(super) fn select_values(&self, start: usize, values: &[u64], output: &mut Vec<u64>) {
        vectorized(
            #[inline(always)]
            || {
                // Consecutive rows are copied together.
                let mut pending = 0..0;
                let mut buffer = [0; WORD_BITS];
                for (row, mut word) in self.words(start..start + values.len()) {
                    let offset = row - start;
                    let first = offset + word.trailing_zeros() as usize;
                    let run = word >> word.trailing_zeros();
                    let is_one_run = run & run.wrapping_add(1) == 0;
                    if first != pending.end || !is_one_run {
                        output.extend_from_slice(&values[pending]);
                        pending = first..first;
                    }
                    if is_one_run {
                        pending.end += run.trailing_ones() as usize;
                        continue;
                    }

                    let values = &values[offset..];
                    let selected = &mut buffer[..count_ones(word)];
                    for value in &mut *selected {
                        *value = values[word.trailing_zeros() as usize];
                        word &= word - 1;
                    }
                    output.extend_from_slice(selected);
                }
                output.extend_from_slice(&values[pending]);
            },
        )
    }

    /// Appends the bits of the selected `rows`. Those of `bits` belong to the rows from `start`, and
    /// `None` stands for set bits.
    pub(super) fn select_bits(
        &self,
        rows: Range<usize>,
        start: usize,
        bits: Option<&BooleanBuffer>,
        output: &mut BitWriter,
    ) {
        vectorized(
            #[inline(always)]
            || {
                for (row, word) in self.words(rows) {
                    let source = bits.map_or(u64::MAX, |bits| read_word(bits, row - start));
                    let selected = match source & word {
                        0 => 0,
                        set if set == word => u64::MAX,
                        _ => extract_bits(source, word),
                    };
                    output.push(selected, count_ones(word));
                }
            },
        )
    }
}

/// Collects bits, up to a word at a time.
pub(super) struct BitWriter {
    words: Vec<u64>,
    len: usize,
}

impl BitWriter {
    /// Creates a writer for exactly `len` bits.
    pub(super) fn new(len: usize) -> BitWriter {
        BitWriter {
            words: vec![0; len / WORD_BITS + 2],
            len: 0,
        }
    }

    /// Appends the `count` low bits of `word`.
    #[inline(always)]
    fn push(&mut self, word: u64, count: usize) {
        let shifted = u128::from(word & low_bits(count)) << (self.len % WORD_BITS);
        self.words[self.len / WORD_BITS] |= (shifted as u64).to_le();
        self.words[self.len / WORD_BITS + 1] = ((shifted >> WORD_BITS) as u64).to_le();
        self.len += count;
    }

    pub(super) fn finish(self) -> BooleanBuffer {
        BooleanBuffer::new(Buffer::from_vec(self.words), 0, self.len)
    }
}

/// Cuts `rows` at the boundaries of words. Returns the first row and the length of each part.
#[inline(always)]
fn split_at_words(rows: Range<usize>) -> impl Iterator<Item = (usize, usize)> {
    let Range { mut start, end } = rows;
    std::iter::from_fn(move || {
        (start < end).then(|| {
            let part = (start, (WORD_BITS - start % WORD_BITS).min(end - start));
            start += part.1;
            part
        })
    })
}

/// Returns a word with from 1 to 64 low bits set.
#[inline(always)]
fn low_bits(count: usize) -> u64 {
    u64::MAX >> (WORD_BITS - count)
}

#[inline(always)]
fn count_ones(word: u64) -> usize {
    word.count_ones() as usize
}

/// Returns the position and the length of each run of set bits.
#[inline(always)]
fn runs_of_ones(mut word: u64) -> impl Iterator<Item = (usize, usize)> {
    std::iter::from_fn(move || {
        (word != 0).then(|| {
            let start = word.trailing_zeros() as usize;
            let len = (word >> start).trailing_ones() as usize;
            word &= !(low_bits(len) << start);
            (start, len)
        })
    })
}

/// Packs the bits of `source` at the set bits of `mask` into the low bits, like `pext`.
#[inline(always)]
fn extract_bits(source: u64, mask: u64) -> u64 {
    let mut packed = 0;
    let mut filled = 0;
    for (start, len) in runs_of_ones(mask) {
        packed |= (source >> start & low_bits(len)) << filled;
        filled += len;
    }
    packed
}

/// Spreads the low bits of `packed` over the set bits of `mask`, like `pdep`.
#[inline(always)]
fn deposit_bits(packed: u64, mask: u64) -> u64 {
    let mut spread = 0;
    let mut used = 0;
    for (start, len) in runs_of_ones(mask) {
        spread |= (packed >> used & low_bits(len)) << start;
        used += len;
    }
    spread
}

/// Returns the 64 bits from `position`. Those after the end of `bits` have any value.
#[inline(always)]
fn read_word(bits: &BooleanBuffer, position: usize) -> u64 {
    let position = bits.offset() + position;
    let bytes = &bits.values()[position / 8..];
    let window = bytes.first_chunk().copied().unwrap_or_else(|| {
        let mut padded = [0; 16];
        padded[..bytes.len()].copy_from_slice(bytes);
        padded
    });
    (u128::from_le_bytes(window) >> (position % 8)) as u64
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ROWS: usize = 400;

    /// Returns a bit for each row, in runs of any length.
    fn any_bits() -> impl Strategy<Value = Vec<bool>> {
        let run = (any::<bool>(), prop_oneof![1..4_usize, 1..150_usize]);
        prop::collection::vec(run, 1..200).prop_map(|runs| {
            let bits = runs.iter().flat_map(|(bit, len)| vec![*bit; *len]);
            bits.cycle().take(ROWS).collect()
        })
    }

    fn mask_of(bits: &[bool]) -> RowMask {
        let mut mask = RowMask::new(ROWS, &[0..ROWS]);
        mask.intersect(0, &bits.into());
        mask
    }

    proptest! {
        #[test]
        fn operations_agree_with_a_list_of_rows(
            selected in any_bits(),
            other in any_bits(),
            ends in (0..=ROWS, 0..=ROWS),
            max in 1..ROWS,
        ) {
            let rows = ends.0.min(ends.1)..ends.0.max(ends.1);
            let expected = Vec::from_iter(rows.clone().filter(|row| selected[*row]));
            let mut mask = mask_of(&selected);
            prop_assert_eq!(mask.count(rows.clone()), expected.len());
            prop_assert_eq!(mask.first(rows.clone()), expected.first().copied());
            prop_assert_eq!(mask.last(rows.clone()), expected.last().copied());
            let mut kept = RowMask::new(ROWS, std::slice::from_ref(&rows));
            kept.keep(rows.clone(), mask.ranges(rows.clone()));
            prop_assert!(kept.ranges(0..ROWS).flatten().eq(expected.iter().copied()));
            prop_assert!(mask.ranges(rows.clone()).flatten().eq(expected.iter().copied()));
            let head = &expected[..max.min(expected.len())];
            let end = head.last().map_or(rows.start, |last| last + 1);
            prop_assert_eq!(mask.advance(rows.clone(), max), (end, head.len()));

            let mut values = Vec::new();
            let numbers = Vec::from_iter(rows.clone().map(|row| row as u64));
            mask.select_values(rows.start, &numbers, &mut values);
            prop_assert!(values.iter().map(|value| *value as usize).eq(expected.iter().copied()));

            let source = BooleanBuffer::from(other.clone()).slice(rows.start, rows.len());
            let mut bits = BitWriter::new(expected.len());
            mask.select_bits(rows.clone(), rows.start, Some(&source), &mut bits);
            let bits = bits.finish();
            prop_assert!(bits.iter().eq(expected.iter().map(|row| other[*row])));

            mask.retain(std::slice::from_ref(&rows), &bits);
            let passes = |row: &usize| selected[*row] && (!rows.contains(row) || other[*row]);
            prop_assert!(mask.ranges(0..ROWS).flatten().eq((0..ROWS).filter(passes)));
            mask.clear(rows.clone());
            prop_assert_eq!(mask.count(rows), 0);
        }
    }
}
