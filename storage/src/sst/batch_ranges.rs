//! Splits a row group into ranges that are each returned with one batch size.
//!
//! The largest rows determine the batch size. With one size per file, a few megabyte-sized strings
//! would shrink every batch to four rows. Uses only the offset index and performs no I/O.

use std::ops::Range;

use arrow_util::batch_size::rows_per_batch;
use parquet::file::metadata::ParquetMetaData;

/// Adjacent ranges are joined if that adds at most this many batches.
const MAX_ADDED_BATCHES: usize = 16;

/// A range of rows in a row group and its batch size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BatchRange {
    pub(super) rows: Range<usize>,
    pub(super) batch_rows: usize,
}

impl BatchRange {
    fn batches(&self) -> usize {
        self.rows.len().div_ceil(self.batch_rows)
    }
}

/// Returns the first row and the average string bytes per row of each page of a column chunk. Empty
/// for non-string columns.
fn string_pages(metadata: &ParquetMetaData, group: usize, leaf: usize) -> Vec<(usize, u64)> {
    let Some(index) = metadata
        .offset_index()
        .and_then(|groups| groups.get(group)?.get(leaf))
    else {
        return Vec::new();
    };

    let starts = index
        .page_locations()
        .iter()
        .map(|page| page.first_row_index);
    let ends = starts
        .clone()
        .skip(1)
        .chain([metadata.row_group(group).num_rows()]);
    let string_bytes = index
        .unencoded_byte_array_data_bytes()
        .map_or(&[] as &[i64], Vec::as_slice);

    let per_row = |bytes: i64, rows: i64| {
        bytes
            .max(0)
            .unsigned_abs()
            .div_ceil(rows.max(1).unsigned_abs())
    };
    starts
        .zip(ends)
        .zip(string_bytes)
        .map(|((start, end), &bytes)| (start as usize, per_row(bytes, end - start)))
        .collect()
}

/// Splits a row group for a reader of `leaves`. Each row takes `fixed_bytes` in addition to its
/// strings.
pub(super) fn split_row_group(
    metadata: &ParquetMetaData,
    group: usize,
    leaves: &[usize],
    fixed_bytes: u64,
    max_rows: usize,
) -> Vec<BatchRange> {
    let leaves: Vec<Vec<(usize, u64)>> = leaves
        .iter()
        .map(|&leaf| string_pages(metadata, group, leaf))
        .collect();
    split_rows(
        &leaves,
        metadata.row_group(group).num_rows() as usize,
        fixed_bytes,
        max_rows,
    )
}

/// Splits `rows` rows, given the [`string_pages`] of each leaf.
fn split_rows(
    leaves: &[Vec<(usize, u64)>],
    rows: usize,
    fixed_bytes: u64,
    max_rows: usize,
) -> Vec<BatchRange> {
    let mut bounds: Vec<usize> = leaves
        .iter()
        .flatten()
        .map(|&(start, _)| start)
        .chain([0, rows])
        .collect();
    bounds.sort_unstable();
    bounds.dedup();

    let mut ranges: Vec<BatchRange> = Vec::new();
    for &[start, end] in bounds.array_windows() {
        let string_bytes = leaves
            .iter()
            .filter_map(|pages| pages[..pages.partition_point(|page| page.0 <= start)].last())
            .map(|page| page.1);
        let next = BatchRange {
            rows: start..end,
            batch_rows: rows_per_batch(fixed_bytes + string_bytes.sum::<u64>(), max_rows),
        };

        if let Some(last) = ranges.last_mut() {
            let merged = BatchRange {
                rows: last.rows.start..end,
                batch_rows: last.batch_rows.min(next.batch_rows),
            };
            if merged.batches() <= last.batches() + next.batches() + MAX_ADDED_BATCHES {
                *last = merged;
                continue;
            }
        }
        ranges.push(next);
    }

    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn large_rows_among_many_small_ones_get_their_own_range() {
        let ranges = |leaves: &[Vec<(usize, u64)>]| -> Vec<(Range<usize>, usize)> {
            split_rows(leaves, 20_000, 0, 8_192)
                .into_iter()
                .map(|range| (range.rows, range.batch_rows))
                .collect()
        };
        assert_eq!(ranges(&[vec![]]), [(0..20_000, 8_192)]);
        assert_eq!(ranges(&[vec![(0, 10), (16_384, 20)]]), [(0..20_000, 8_192)]);
        let large_in_middle = vec![
            (0, 10),
            (5_000, MIB),
            (5_008, 10),
            (5_010, MIB),
            (5_011, 10),
        ];
        assert_eq!(
            ranges(std::slice::from_ref(&large_in_middle)),
            [(0..5_000, 8_192), (5_000..5_011, 4), (5_011..20_000, 8_192)]
        );
        let large_at_start = vec![(0, MIB), (5_001, 10)];
        assert_eq!(
            ranges(&[large_in_middle, large_at_start]),
            [(0..5_000, 3), (5_000..5_011, 2), (5_011..20_000, 8_192)]
        );
    }
}
