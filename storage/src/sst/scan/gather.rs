//! Builds the array of one column of a batch from the selected rows of decoded pages.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayData, ArrayRef, BooleanArray, MutableArrayData, StringViewArray, UInt32Array,
    make_array,
};
use arrow::buffer::{BooleanBuffer, Buffer, NullBuffer};
use arrow::compute::{interleave, take};
use arrow::datatypes::DataType;
use arrow_util::batch_size::compact_strings;
use arrow_util::simd::vectorized;
use bytes::Bytes;

use super::row_mask::{BitWriter, RowMask};
use crate::merge::run_array;
use crate::page_cache::{DecodedPages, DecodedValues};
use crate::sparse::NullColumns;

/// A slice retains its pages, so it must have this many rows or half of theirs.
pub(super) const MIN_SLICE_ROWS: usize = 2_048;

/// Maximum length of a string that is stored in its view.
pub(super) const MAX_INLINE_BYTES: usize = 12;

/// The rows of a batch in one column.
pub(super) struct ColumnRows<'a> {
    /// Decoded pages, each with a range of their rows, in output order.
    pub(super) parts: Vec<(&'a Arc<DecodedPages>, Range<usize>)>,
    /// The rows of those ranges that belong to the batch.
    pub(super) mask: &'a RowMask,
    /// Their number, which is not zero.
    pub(super) rows: usize,
}

impl ColumnRows<'_> {
    /// Returns one value for each row.
    pub(super) fn values(&self, null_columns: &mut NullColumns) -> ArrayRef {
        let is_sparse = |pages: &DecodedPages| matches!(pages.values, DecodedValues::Sparse(_));
        match &self.parts[..] {
            [(pages, _), ..] if matches!(pages.values, DecodedValues::Runs(..)) => {
                self.expand_runs(null_columns)
            }
            parts if parts.iter().any(|(pages, _)| is_sparse(pages)) => {
                self.expand_sparse(null_columns)
            }
            [(pages, rows)]
                if rows.len() == self.rows
                    && (self.rows >= MIN_SLICE_ROWS || 2 * self.rows >= pages.rows.len()) =>
            {
                slice(pages, rows.clone())
            }
            _ => self.copy(),
        }
    }

    /// Returns the runs of a column of strings.
    pub(super) fn runs(&self) -> ArrayRef {
        let (ends, values) = self.select_runs();
        run_array(ends, &values)
    }

    fn copy(&self) -> ArrayRef {
        let mut pages = self.parts.iter().map(|(pages, _)| pages.plain());
        let nulls = pages.any(|data| data.null_count() > 0).then(|| {
            NullBuffer::new(self.copy_bits(|data| data.nulls().map(|nulls| nulls.inner().clone())))
        });
        let data_type = self.parts[0].0.plain().data_type();
        if *data_type == DataType::Boolean {
            let values = self.copy_bits(|data| {
                let bits = data.buffers()[0].clone();
                Some(BooleanBuffer::new(bits, data.offset(), data.len()))
            });
            return Arc::new(BooleanArray::new(values, nulls));
        }

        let mut values = Vec::with_capacity(self.rows);
        for (pages, rows) in &self.parts {
            let source = &pages.plain().buffer::<u64>(0)[pages.offsets(rows)];
            self.mask.select_values(rows.start, source, &mut values);
        }
        assert_eq!(values.len(), self.rows, "the selected rows are loaded");
        primitive_array(data_type, Buffer::from_vec(values), nulls)
    }

    fn copy_bits(&self, bits_of: impl Fn(&ArrayData) -> Option<BooleanBuffer>) -> BooleanBuffer {
        let mut output = BitWriter::new(self.rows);
        for parts in self.parts.chunk_by(|a, b| Arc::ptr_eq(a.0, b.0)) {
            let pages = parts[0].0;
            let bits = bits_of(pages.plain());
            for (_, rows) in parts {
                self.mask
                    .select_bits(rows.clone(), pages.rows.start, bits.as_ref(), &mut output);
            }
        }
        output.finish()
    }

    /// Like [`copy`](ColumnRows::copy), if some of the pages are without their nulls.
    fn expand_sparse(&self, null_columns: &mut NullColumns) -> ArrayRef {
        let is_null = |(pages, rows): &(&Arc<DecodedPages>, Range<usize>)| match &pages.values {
            DecodedValues::Sparse(column) => !column.has_values(&pages.offsets(rows)),
            _ => false,
        };
        let groups = || self.parts.chunk_by(|a, b| Arc::ptr_eq(a.0, b.0));
        let sources = groups().map(|parts| match &parts[0].0.values {
            DecodedValues::Sparse(column) => column.values(),
            _ => parts[0].0.plain(),
        });
        let sources = Vec::from_iter(sources);
        if self.parts.iter().all(is_null) {
            return null_columns.get(sources[0].data_type());
        }

        let mut output = MutableArrayData::new(sources, true, self.rows);
        for (source, parts) in groups().enumerate() {
            let pages = parts[0].0;
            let ranges = parts.iter().map(|(_, rows)| rows.clone());
            for rows in ranges.flat_map(|rows| self.mask.ranges(rows)) {
                let rows = pages.offsets(&rows);
                match &pages.values {
                    DecodedValues::Sparse(column) => column.copy_rows(rows, source, &mut output),
                    _ => output
                        .try_extend(source, rows.start, rows.end)
                        .expect("the values have a fixed width"),
                }
            }
        }
        make_array(output.freeze())
    }

    /// Returns a view for each row. The rows of a run get identical views, which lets consumers
    /// find the runs cheaply.
    fn expand_runs(&self, null_columns: &mut NullColumns) -> ArrayRef {
        let (ends, values) = self.select_runs();
        if values.null_count() == values.len() {
            return null_columns.get(values.data_type());
        }
        let values = compact_strings(values);
        if ends.len() == self.rows {
            return values;
        }

        let mut runs = Vec::with_capacity(self.rows);
        for (run, end) in (0..).zip(ends) {
            runs.resize(end as usize, run);
        }
        take(&values, &UInt32Array::from(runs), None).expect("each run has a value")
    }

    /// Returns the end and the value of each run. Adjacent ones have different values.
    fn select_runs(&self) -> (Vec<i32>, ArrayRef) {
        if let [(pages, rows)] = &self.parts[..]
            && rows.len() == self.rows
        {
            let (ends, values) = pages.runs();
            let runs = pages.run_at(rows.start)..pages.run_at(rows.end - 1) + 1;
            let values = values.slice(runs.start, runs.len());
            let end_in_batch = |end: &u32| ((*end).min(rows.end as u32) - rows.start as u32) as i32;
            return (
                ends[runs].iter().map(end_in_batch).collect(),
                Arc::new(values),
            );
        }

        let mut sources: Vec<&StringViewArray> = Vec::new();
        let mut picks: Vec<(usize, usize)> = Vec::with_capacity(self.rows / 8);
        let mut ends: Vec<i32> = Vec::with_capacity(self.rows / 8);
        let mut end = 0;
        for (pages, rows) in &self.parts {
            let (_, values) = pages.runs();
            let known = sources
                .iter()
                .rposition(|known| std::ptr::eq(*known, values));
            let source = known.unwrap_or(sources.len());
            sources.extend(known.is_none().then_some(values));

            vectorized(
                #[inline(always)]
                || {
                    for (run, rows) in pages.runs_in(rows.clone()) {
                        let count = self.mask.count_inline(rows);
                        if count == 0 {
                            continue;
                        }
                        end += count as i32;
                        if let Some(&(last_source, last_run)) = picks.last()
                            && (last_source, last_run + 1) != (source, run)
                            && is_equal(sources[last_source], last_run, values, run)
                        {
                            ends.pop();
                            picks.pop();
                        }
                        ends.push(end);
                        picks.push((source, run));
                    }
                },
            );
        }
        assert_eq!(end as usize, self.rows, "the selected rows are loaded");

        let values = if let [values] = sources[..] {
            let runs = UInt32Array::from_iter_values(picks.iter().map(|(_, run)| *run as u32));
            take(values, &runs, None)
        } else {
            let sources = Vec::from_iter(sources.iter().map(|values| *values as &dyn Array));
            interleave(&sources, &picks)
        };
        (ends, values.expect("each run has a value"))
    }
}

/// Returns whether two strings are equal, or both NULL.
#[inline]
fn is_equal(left: &StringViewArray, i: usize, right: &StringViewArray, j: usize) -> bool {
    if left.is_null(i) || right.is_null(j) {
        return left.is_null(i) == right.is_null(j);
    }
    let left_view = left.views()[i];
    let right_view = right.views()[j];
    if left_view as u32 as usize <= MAX_INLINE_BYTES {
        return left_view == right_view;
    }
    // The lower half of a view has the length and the first four bytes.
    left_view as u64 == right_view as u64 && left.value(i) == right.value(j)
}

/// A part of the values of some pages. Its buffer reports only its own size to the memory pool, and
/// keeps the pages on the account of the cache.
struct PageBytes {
    bytes: Buffer,
    _pages: Arc<DecodedPages>,
}

impl AsRef<[u8]> for PageBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns `rows` of numbers or booleans without copying them.
fn slice(pages: &Arc<DecodedPages>, rows: Range<usize>) -> ArrayRef {
    let data = pages.plain();
    let start = pages.offsets(&rows).start;
    if *data.data_type() == DataType::Boolean {
        return make_array(data.slice(start, rows.len()));
    }

    let width = size_of::<u64>();
    let bytes = PageBytes {
        bytes: data.buffers()[0]
            .slice_with_length((data.offset() + start) * width, rows.len() * width),
        _pages: pages.clone(),
    };
    let nulls = data.nulls().map(|nulls| nulls.slice(start, rows.len()));
    primitive_array(data.data_type(), Bytes::from_owner(bytes).into(), nulls)
}

fn primitive_array(data_type: &DataType, values: Buffer, nulls: Option<NullBuffer>) -> ArrayRef {
    debug_assert_eq!(data_type.primitive_width(), Some(size_of::<u64>()));
    let data = ArrayData::builder(data_type.clone())
        .len(values.len() / size_of::<u64>())
        .add_buffer(values)
        .nulls(nulls)
        .build();
    make_array(data.expect("each row has a value and a bit"))
}
