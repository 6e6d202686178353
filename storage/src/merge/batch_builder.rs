//! Builds the output batches of a merge from row ranges of source batches.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayData, ArrayRef, MutableArrayData, RecordBatch, RecordBatchOptions, make_array,
};
use arrow::compute::interleave;
use arrow::datatypes::{DataType, SchemaRef};
use arrow_util::batch_size::estimate_batch_bytes;

use super::{TagRuns, TagRunsBuilder};
use crate::sparse::NullColumns;

/// Minimum average range length at which copying ranges is faster than gathering individual rows.
const MIN_COPY_RANGE_ROWS: usize = 8;

/// A range of rows of one source batch, or one row merged from several sources.
#[derive(Clone, Debug)]
struct SourceRange {
    /// Index into `batches`.
    batch_index: u32,
    start: u32,
    len: u32,
    /// Range in `versions` of the row's older versions, newest first. Empty for a plain row range.
    older: Range<u32>,
}

/// Builder for the next output batch. A tag can be returned as runs only if it is in the sources.
pub(crate) struct MergeBatchBuilder {
    schema: SchemaRef,
    /// Index in the source batches of each output column.
    column_indices: Vec<usize>,
    /// Index of the first column in the sources that an older version can supply. The newest version
    /// supplies the earlier ones.
    first_merged_column: usize,
    batch_rows: usize,
    batches: Vec<Arc<RecordBatch>>,
    /// Bytes of source batches that only this builder keeps alive.
    retained_bytes: usize,
    /// Limit on `retained_bytes` at which the batch is finished early.
    max_retained_bytes: usize,
    ranges: Vec<SourceRange>,
    versions: Vec<(u32, u32)>,
    /// For each row that is in several sources, its index in the output and in `ranges`.
    merged_rows: Vec<(usize, usize)>,
    rows: usize,
}

impl MergeBatchBuilder {
    pub(crate) fn new(
        schema: SchemaRef,
        column_indices: Vec<usize>,
        first_merged_column: usize,
        batch_rows: usize,
        max_retained_bytes: usize,
    ) -> MergeBatchBuilder {
        MergeBatchBuilder {
            schema,
            column_indices,
            first_merged_column,
            batch_rows,
            batches: Vec::new(),
            retained_bytes: 0,
            max_retained_bytes,
            ranges: Vec::new(),
            versions: Vec::new(),
            merged_rows: Vec::new(),
            rows: 0,
        }
    }

    /// Returns the number of rows that can still be appended.
    pub(crate) fn remaining_rows(&self) -> usize {
        if self.retained_bytes >= self.max_retained_bytes {
            0
        } else {
            self.batch_rows - self.rows
        }
    }

    /// Appends `len` rows of a batch.
    pub(crate) fn push(&mut self, batch: &Arc<RecordBatch>, start: usize, len: usize) {
        debug_assert!(len > 0 && len <= self.remaining_rows());
        let batch_index = self.register_batch(batch);
        self.rows += len;
        if let Some(last) = self.ranges.last_mut()
            && last.batch_index == batch_index
            && last.older.is_empty()
            && (last.start + last.len) as usize == start
        {
            last.len += len as u32;
            return;
        }
        let versions_end = self.versions.len() as u32;
        self.ranges.push(SourceRange {
            batch_index,
            start: start as u32,
            len: len as u32,
            older: versions_end..versions_end,
        });
    }

    /// Starts a row that is in several sources. Follow with
    /// [`push_version`](MergeBatchBuilder::push_version) for each version, newest first.
    pub(super) fn begin_merged(&mut self) {
        debug_assert!(self.remaining_rows() > 0);
        self.merged_rows.push((self.rows, self.ranges.len()));
        let versions_end = self.versions.len() as u32;
        self.ranges.push(SourceRange {
            batch_index: u32::MAX,
            start: 0,
            len: 1,
            older: versions_end..versions_end,
        });
        self.rows += 1;
    }

    pub(super) fn push_version(&mut self, batch: &Arc<RecordBatch>, row: usize) {
        let batch_index = self.register_batch(batch);
        let range = self.ranges.last_mut().expect("begin_merged was called");
        if range.batch_index == u32::MAX {
            (range.batch_index, range.start) = (batch_index, row as u32);
        } else {
            self.versions.push((batch_index, row as u32));
            range.older.end += 1;
        }
    }

    /// Records that the source has moved past `batch`, so only this builder keeps it alive.
    pub(crate) fn note_retained(&mut self, batch: &RecordBatch) {
        self.retained_bytes += estimate_batch_bytes(batch);
    }

    fn register_batch(&mut self, batch: &Arc<RecordBatch>) -> u32 {
        // Sources alternate, so the batch is almost always among the last few.
        let existing = self
            .batches
            .iter()
            .rposition(|other| Arc::ptr_eq(other, batch));
        existing.unwrap_or_else(|| {
            self.batches.push(batch.clone());
            self.batches.len() - 1
        }) as u32
    }

    /// Returns the accumulated batch, or `None` if it is empty, and resets the builder.
    pub(crate) fn finish_batch(&mut self) -> Option<RecordBatch> {
        if self.rows == 0 {
            return None;
        }

        let mut null_columns = NullColumns::new(self.rows);
        // The position of each row, for the columns that are gathered.
        let mut positions = Vec::new();
        let columns = self.column_indices.iter().zip(self.schema.fields());
        let columns = columns.map(|(&index, field)| {
            if let Some(runs) = self.tag_runs(index) {
                return match field.data_type() {
                    DataType::RunEndEncoded(..) => runs.encode(),
                    _ => runs.expand(),
                };
            }
            if let Some(nulls) = self.null_column(index, &mut null_columns) {
                return nulls;
            }
            match &self.ranges[..] {
                [range] if range.older.is_empty() => self.batches[range.batch_index as usize]
                    .column(index)
                    .slice(range.start as usize, range.len as usize),
                _ if self.rows >= self.ranges.len() * MIN_COPY_RANGE_ROWS => {
                    self.copy_column(index)
                }
                _ => self.gather_column(index, &mut positions),
            }
        });
        let columns: Vec<ArrayRef> = columns.collect();

        let rows = RecordBatchOptions::new().with_row_count(Some(self.rows));
        let batch = RecordBatch::try_new_with_options(self.schema.clone(), columns, &rows)
            .expect("all sources have the layout's columns");

        self.batches.clear();
        self.retained_bytes = 0;
        self.ranges.clear();
        self.versions.clear();
        self.merged_rows.clear();
        self.rows = 0;
        Some(batch)
    }

    /// Returns the runs of `column`, if the sources have it as runs.
    fn tag_runs(&self, column: usize) -> Option<TagRunsBuilder<'_>> {
        let sources = self.batches.iter();
        let sources = sources.map(|batch| TagRuns::of(batch.column(column).as_ref()));
        let sources: Vec<TagRuns<'_>> = sources.collect::<Option<_>>()?;
        let mut last_runs = vec![0; sources.len()];
        let mut runs = TagRunsBuilder::default();
        for range in &self.ranges {
            let rows = range.start as usize..(range.start + range.len) as usize;
            let source = range.batch_index as usize;
            runs.extend(sources[source], rows, &mut last_runs[source]);
        }
        Some(runs)
    }

    /// Returns a column of nulls if no source batch has a value in `column`.
    fn null_column(&self, column: usize, null_columns: &mut NullColumns) -> Option<ArrayRef> {
        let mut arrays = self.batches.iter().map(|batch| batch.column(column));
        arrays
            .all(|array| array.null_count() == array.len())
            .then(|| null_columns.get(self.batches[0].column(column).data_type()))
    }

    /// Builds one column by copying ranges.
    fn copy_column(&self, column: usize) -> ArrayRef {
        let arrays: Vec<ArrayData> = self
            .batches
            .iter()
            .map(|b| b.column(column).to_data())
            .collect();
        let mut out = MutableArrayData::new(arrays.iter().collect(), false, self.rows);
        for range in &self.ranges {
            let (batch_index, row) = self.winning_version(range, column);
            out.try_extend(
                batch_index as usize,
                row as usize,
                (row + range.len) as usize,
            )
            .expect("a batch has less than 2 GiB of string data");
        }
        make_array(out.freeze())
    }

    /// Builds one column by gathering individual rows. `positions` is empty for the first column of a
    /// batch, and is reused for the others.
    fn gather_column(&self, column: usize, positions: &mut Vec<(usize, usize)>) -> ArrayRef {
        if positions.is_empty() {
            positions.reserve(self.rows);
            for range in &self.ranges {
                let rows = range.start..range.start + range.len;
                positions.extend(rows.map(|row| (range.batch_index as usize, row as usize)));
            }
        }
        for &(position, range) in &self.merged_rows {
            let (batch_index, row) = self.winning_version(&self.ranges[range], column);
            positions[position] = (batch_index as usize, row as usize);
        }

        let arrays = Vec::from_iter(self.batches.iter().map(|b| b.column(column).as_ref()));
        interleave(&arrays, positions).expect("a column has the same type in all sources")
    }

    /// Returns the version of a range that supplies `column`: the newest one that is non-null.
    fn winning_version(&self, range: &SourceRange, column: usize) -> (u32, u32) {
        let newest = (range.batch_index, range.start);
        if range.older.is_empty() || column < self.first_merged_column {
            return newest;
        }
        let has_value = |&(batch_index, row): &(u32, u32)| {
            self.batches[batch_index as usize]
                .column(column)
                .is_valid(row as usize)
        };
        let older = &self.versions[range.older.start as usize..range.older.end as usize];
        std::iter::once(newest)
            .chain(older.iter().copied())
            .find(has_value)
            .unwrap_or(newest)
    }
}
