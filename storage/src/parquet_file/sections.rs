//! Cuts a file into the sections that are decoded with batches of one length.
//!
//! A batch has as many rows as its largest ones allow, and a decoder has one length of batch. With one decoder for the whole file, a
//! few texts of a megabyte would make all its batches four rows long. From the offset index alone; no IO here.

use std::ops::Range;

use parquet::file::metadata::ParquetMetaData;

use crate::batch_bytes::batch_rows;

/// Another decoder takes about as long as so many more batches.
const BATCHES_PER_DECODER: usize = 16;

/// Rows of one row group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Section {
    pub(super) rows: Range<usize>,
    pub(super) batch_rows: usize,
}

impl Section {
    fn batches(&self) -> usize {
        self.rows.len().div_ceil(self.batch_rows)
    }
}

/// The first row of each page of a leaf in a row group, and the bytes of its texts a row; nothing where the leaf has no texts.
fn text_pages(metadata: &ParquetMetaData, group: usize, leaf: usize) -> Vec<(usize, u64)> {
    let Some(index) = metadata.offset_index().and_then(|groups| groups.get(group)?.get(leaf)) else { return Vec::new() };
    let starts = index.page_locations().iter().map(|page| page.first_row_index);
    let ends = starts.clone().skip(1).chain([metadata.row_group(group).num_rows()]);
    let texts = index.unencoded_byte_array_data_bytes().map_or(&[] as &[i64], Vec::as_slice);
    let of_a_row = |bytes: i64, rows: i64| bytes.max(0).unsigned_abs().div_ceil(rows.max(1).unsigned_abs());
    starts.zip(ends).zip(texts).map(|((start, end), &bytes)| (start as usize, of_a_row(bytes, end - start))).collect()
}

/// Bytes of a leaf's texts a row, in the page of the file where that is the most.
pub(super) fn largest_texts(metadata: &ParquetMetaData, leaf: usize) -> u64 {
    let pages = (0..metadata.num_row_groups()).flat_map(|group| text_pages(metadata, group, leaf));
    pages.map(|(_, bytes)| bytes).max().unwrap_or(0)
}

/// The sections of a row group, for a reader of these leaves whose rows take `other_bytes` besides their texts.
pub(super) fn of_group(metadata: &ParquetMetaData, group: usize, leaves: &[usize], other_bytes: u64, max_rows: usize) -> Vec<Section> {
    let leaves: Vec<Vec<(usize, u64)>> = leaves.iter().map(|&leaf| text_pages(metadata, group, leaf)).collect();
    cut(&leaves, metadata.row_group(group).num_rows() as usize, other_bytes, max_rows)
}

/// The same, of each leaf's [`text_pages`].
fn cut(leaves: &[Vec<(usize, u64)>], rows: usize, other_bytes: u64, max_rows: usize) -> Vec<Section> {
    let mut bounds: Vec<usize> = leaves.iter().flatten().map(|&(start, _)| start).chain([0, rows]).collect();
    bounds.sort_unstable();
    bounds.dedup();
    let mut sections: Vec<Section> = Vec::new();
    for &[start, end] in bounds.array_windows() {
        let texts = leaves.iter().filter_map(|pages| pages[..pages.partition_point(|page| page.0 <= start)].last()).map(|page| page.1);
        let next = Section { rows: start..end, batch_rows: batch_rows(other_bytes + texts.sum::<u64>(), max_rows) };
        if let Some(last) = sections.last_mut() {
            let both = Section { rows: last.rows.start..end, batch_rows: last.batch_rows.min(next.batch_rows) };
            if both.batches() <= last.batches() + next.batches() + BATCHES_PER_DECODER {
                *last = both;
                continue;
            }
        }
        sections.push(next);
    }
    sections
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn large_rows_are_a_section_of_their_own_where_many_small_ones_are_beside_them() {
        let sections = |leaves: &[Vec<(usize, u64)>]| -> Vec<(Range<usize>, usize)> {
            cut(leaves, 20_000, 0, 8_192).into_iter().map(|section| (section.rows, section.batch_rows)).collect()
        };
        assert_eq!(sections(&[vec![]]), [(0..20_000, 8_192)]);
        assert_eq!(sections(&[vec![(0, 10), (16_384, 20)]]), [(0..20_000, 8_192)]);
        let amid = vec![(0, 10), (5_000, MIB), (5_008, 10), (5_010, MIB), (5_011, 10)];
        assert_eq!(sections(std::slice::from_ref(&amid)), [(0..5_000, 8_192), (5_000..5_011, 4), (5_011..20_000, 8_192)]);
        let at_first = vec![(0, MIB), (5_001, 10)];
        assert_eq!(sections(&[amid, at_first]), [(0..5_000, 3), (5_000..5_011, 2), (5_011..20_000, 8_192)]);
    }
}
