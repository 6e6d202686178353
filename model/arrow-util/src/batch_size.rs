//! Size estimates for record batches, based on column types and string lengths.
//!
//! Batches of a few thousand rows are fine while rows are small, but a string field can hold
//! megabytes, so everything that buffers batches also has a byte limit. Strings that share a buffer
//! are counted individually, so the limit holds however the batch was built. Unreferenced parts of
//! the buffers are not counted; [`compact_batch`] releases them.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use arrow::buffer::Buffer;
use arrow::datatypes::DataType;

/// Target size in bytes of a batch produced by a scan source. A merge holds one or two batches per
/// source.
pub const BATCH_BYTES: usize = 4 << 20;
/// Bytes counted for every value, regardless of its type. A string adds its length.
pub const VALUE_BYTES: usize = 8;

/// Returns the approximate size of the batch's rows in bytes.
pub fn estimate_batch_bytes(batch: &RecordBatch) -> usize {
    let columns = batch
        .columns()
        .iter()
        .map(|column| match column.data_type() {
            // The low 32 bits of a view are the string length.
            DataType::Utf8View => column
                .as_string_view()
                .views()
                .iter()
                .map(|&view| VALUE_BYTES + view as u32 as usize)
                .sum(),
            _ => column.len() * VALUE_BYTES,
        });
    columns.sum()
}

/// Returns how many of the `rows` rows starting at `start` fit in `max_bytes`. The result is at
/// least one, and at least about half of the maximum that would fit.
pub fn rows_within(batch: &RecordBatch, start: usize, rows: usize, max_bytes: usize) -> usize {
    let mut rows = rows;
    while rows > 1 && estimate_batch_bytes(&batch.slice(start, rows)) > max_bytes {
        rows /= 2;
    }
    rows
}

/// Returns the batch size in rows for rows of `row_bytes` each, limited by [`BATCH_BYTES`] and
/// `max_rows`. The result is at least one.
pub fn rows_per_batch(row_bytes: u64, max_rows: usize) -> usize {
    usize::try_from(BATCH_BYTES as u64 / row_bytes.max(1))
        .unwrap_or(max_rows)
        .clamp(1, max_rows.max(1))
}

/// Copies the batch's strings into new buffers. The old buffers may pin the pages of an entire
/// file, or the strings of rows that were filtered out.
pub fn copy_strings(batch: &RecordBatch) -> RecordBatch {
    let columns = batch
        .columns()
        .iter()
        .map(|column| match column.as_string_view_opt() {
            Some(strings) => Arc::new(strings.gc()) as ArrayRef,
            None => column.clone(),
        });
    RecordBatch::try_new(batch.schema(), columns.collect())
        .expect("copying strings does not change the schema")
}

/// Copies the batch's strings into new buffers if the current ones retain more than twice the bytes
/// in use.
pub fn compact_batch(batch: RecordBatch) -> RecordBatch {
    let strings = || {
        batch
            .columns()
            .iter()
            .filter_map(|column| column.as_string_view_opt())
    };
    let retained_bytes: usize = strings()
        .flat_map(|strings| strings.data_buffers())
        .map(Buffer::capacity)
        .sum();
    if retained_bytes == 0 {
        return batch;
    }
    let used_bytes: usize = strings()
        .map(|strings| strings.total_buffer_bytes_used())
        .sum();
    if retained_bytes > 2 * used_bytes {
        copy_strings(&batch)
    } else {
        batch
    }
}

/// Like [`compact_batch`], for one column. Buffers that are small compared with the views stay, so
/// that equal strings keep identical views.
pub fn compact_strings(column: ArrayRef) -> ArrayRef {
    let Some(strings) = column.as_string_view_opt() else {
        return column;
    };
    let retained_bytes: usize = strings.data_buffers().iter().map(Buffer::capacity).sum();
    let is_wasteful = retained_bytes > 2 * strings.len() * size_of::<u128>()
        && retained_bytes > 2 * strings.total_buffer_bytes_used();
    if is_wasteful {
        Arc::new(strings.gc())
    } else {
        column
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::{Int64Array, StringViewArray};

    use super::*;

    #[test]
    fn size_counts_values_and_string_lengths() {
        let strings = ["", "eight by", &"x".repeat(1_000), "y"];
        let columns: [(&str, ArrayRef); 2] = [
            ("a", Arc::new(Int64Array::from(vec![1; 4]))),
            ("b", Arc::new(StringViewArray::from_iter_values(strings))),
        ];
        let batch = RecordBatch::try_from_iter(columns).unwrap();
        assert_eq!(estimate_batch_bytes(&batch), 8 * VALUE_BYTES + 1_009);
        assert_eq!(
            estimate_batch_bytes(&batch.slice(1, 1)),
            2 * VALUE_BYTES + 8
        );
        /// Start row, row count, byte limit, expected rows.
        type Case = (usize, usize, usize, usize);
        let cases: [Case; 5] = [
            (0, 4, 2_000, 4),
            (0, 4, 1_000, 2),
            (2, 2, 1_000, 1),
            (2, 1, 10, 1),
            (0, 2, 0, 1),
        ];
        for (start, rows, bytes, expected) in cases {
            assert_eq!(
                rows_within(&batch, start, rows, bytes),
                expected,
                "{rows} rows from {start} in {bytes} bytes"
            );
        }
    }

    #[test]
    fn large_rows_reduce_batch_size() {
        for (row_bytes, expected) in [
            (0, 8_192),
            (100, 8_192),
            (1 << 12, 1_024),
            (1 << 30, 1),
            (u64::MAX, 1),
        ] {
            assert_eq!(
                rows_per_batch(row_bytes, 8_192),
                expected,
                "{row_bytes} bytes per row"
            );
        }
        assert_eq!(rows_per_batch(8, 0), 1);
    }

    #[test]
    fn strings_are_copied_when_buffers_are_mostly_unused() {
        let strings: ArrayRef = Arc::new(StringViewArray::from_iter_values(
            (10..20).map(|i| format!("longer than a view, {i}")),
        ));
        let batch = copy_strings(&RecordBatch::try_from_iter([("a", strings)]).unwrap());
        let buffer_ptr =
            |input: &RecordBatch| input.column(0).as_string_view().data_buffers()[0].as_ptr();
        for (rows, is_copied) in [(10, false), (6, false), (4, true)] {
            let slice = batch.slice(0, rows);
            let compacted = compact_batch(slice.clone());
            assert_eq!(compacted, slice);
            assert_eq!(
                buffer_ptr(&compacted) != buffer_ptr(&batch),
                is_copied,
                "{rows} rows"
            );
        }
    }
}
