//! Materializes sorted memtable rows as Arrow record batches.

use std::cell::OnceCell;
use std::sync::Arc;

use arrow::array::{
    ArrayRef, BooleanArray, PrimitiveArray, RecordBatch, RecordBatchOptions, StringViewArray,
    StringViewBuilder, TimestampNanosecondArray, UInt32Array, new_null_array,
};
use arrow::buffer::{BooleanBuffer, NullBuffer, ScalarBuffer};
use arrow::compute::take;
use arrow::datatypes::{ArrowPrimitiveType, Float64Type, Int64Type, SchemaRef, UInt64Type};
use arrow_util::batch_size::{VALUE_BYTES, rows_per_batch};
use model::{ColumnKind, ColumnType, FieldColumn, Values};

use super::SortedRows;
use super::selection::RowSelection;
use crate::Result;
use crate::memtable::chunk::RowAddress;
use crate::memtable::tag_columns::tag_columns;
use crate::scan_request::{BatchIter, ScanColumn, ScanRequest, projected_schema};
use crate::sparse::NullColumns;

/// Approximate memory in bytes for the values that a flush gathers at once.
const FLUSH_WINDOW_BYTES: usize = 16 << 20;
/// Bytes per row of a [`RowSelection`].
const SELECTION_ROW_BYTES: usize = 12;

impl SortedRows {
    /// Returns the rows as record batches with the request's projection.
    pub(crate) fn read(self, request: &ScanRequest) -> BatchIter {
        self.read_in_windows(request, 0)
    }

    /// Like [`read`](SortedRows::read), for a caller that consumes all rows and retains no batch.
    ///
    /// The rows of one batch lie so far apart in the memtable that each value costs a cache miss.
    /// Those of many batches lie close enough for a sequential read.
    pub(crate) fn read_for_flush(self, request: &ScanRequest) -> BatchIter {
        let fields = request.table.fields().count();
        let row_bytes = SELECTION_ROW_BYTES + fields * VALUE_BYTES;
        self.read_in_windows(request, FLUSH_WINDOW_BYTES / row_bytes)
    }

    /// Reads the rows, and gathers their fixed-width fields for up to `window_rows` rows at a time.
    pub(in crate::memtable) fn read_in_windows(
        self,
        request: &ScanRequest,
        window_rows: usize,
    ) -> BatchIter {
        if let Err(error) = request.ensure_not_widened(|id| self.table.has_floats(id)) {
            return Box::new(std::iter::once(Err(error)));
        }

        let schema = projected_schema(&request.table, &request.projection);
        let columns: Vec<ColumnSource> = request
            .projection
            .iter()
            .map(|c| self.column(request, *c))
            .collect();

        let mut tags: Vec<u16> = columns
            .iter()
            .filter_map(|c| {
                if let ColumnSource::Tag(position) = c {
                    Some(*position)
                } else {
                    None
                }
            })
            .collect();
        tags.sort_unstable();
        tags.dedup();

        // An absent tag or field takes no space in the memtable, but does in a record batch.
        let stored_bytes = self.table.bytes / self.table.rows.max(1);
        let row_bytes =
            stored_bytes.max(columns.len() * VALUE_BYTES) + tags.len() * size_of::<u128>();
        let batch_rows = rows_per_batch(row_bytes as u64, request.batch_rows);
        Box::new(SortedBatchIter {
            sorted: self,
            schema,
            columns,
            tags,
            merges_fields: !request.table.replaces_rows(),
            batch_rows,
            window_rows: window_rows / batch_rows * batch_rows,
            window: Vec::new(),
            position: 0,
            run: 0,
        })
    }

    fn column(&self, request: &ScanRequest, column: ScanColumn) -> ColumnSource {
        let ScanColumn::Column(id) = column else {
            return ColumnSource::Time;
        };
        match request
            .table
            .column_by_id(id)
            .expect("the projection names only columns of the request's table")
            .kind
        {
            ColumnKind::Field(kind) => ColumnSource::Field(
                self.table
                    .chunks
                    .iter()
                    .map(|chunk| chunk.column_index(id))
                    .collect(),
                kind,
            ),
            ColumnKind::Tag { position } => ColumnSource::Tag(position),
        }
    }
}

/// The source of an output column.
#[derive(Debug)]
enum ColumnSource {
    Time,
    /// A tag, by its position in the series key.
    Tag(u16),
    /// A field, by its column index in each chunk.
    Field(Vec<Option<u16>>, ColumnType),
}

/// Iterator over the record batches of one read.
struct SortedBatchIter {
    sorted: SortedRows,
    schema: SchemaRef,
    columns: Vec<ColumnSource>,
    /// Key positions of the projected tags, sorted.
    tags: Vec<u16>,
    /// Whether an older version of a row supplies the fields that the latest one lacks.
    merges_fields: bool,
    batch_rows: usize,
    /// A multiple of `batch_rows`, or 0 if every batch gathers its own values.
    window_rows: usize,
    /// The current window of each of `columns` that has one. Windows start at the multiples of
    /// `window_rows`.
    window: Vec<Option<ArrayRef>>,
    /// Index of the next distinct row.
    position: usize,
    /// Index of the series run that contains the next row.
    run: usize,
}

impl SortedBatchIter {
    /// Returns the range in `rows` that holds the versions of distinct row `i`.
    fn versions(&self, i: usize) -> std::ops::Range<usize> {
        match &self.sorted.version_ends {
            None => i..i + 1,
            Some(ends) => (if i == 0 { 0 } else { ends[i - 1] as usize })..ends[i] as usize,
        }
    }

    fn build_batch(&mut self, end: usize) -> RecordBatch {
        let start = self.position;
        let rows = end - self.position;
        let window_offset = start.checked_rem(self.window_rows);
        if window_offset == Some(0) {
            self.gather_window(start);
        }

        let first_run = self.run;
        let runs = self.run_indices(start, end);
        let tags = self.tag_values(
            first_run..first_run + runs.values().last().map_or(0, |last| *last as usize + 1),
        );

        let latest = OnceCell::new();
        let mut null_columns = NullColumns::new(rows);
        let columns: Vec<ArrayRef> = self
            .columns
            .iter()
            .enumerate()
            .map(|(index, column)| match column {
                ColumnSource::Time => {
                    let times: Vec<i64> = match &self.sorted.version_ends {
                        None => self.sorted.times[start..end].to_vec(),
                        Some(_) => (start..end)
                            .map(|i| self.sorted.times[self.versions(i).start])
                            .collect(),
                    };
                    Arc::new(TimestampNanosecondArray::new(times.into(), None)) as ArrayRef
                }
                ColumnSource::Tag(position) => {
                    let values = &tags[self
                        .tags
                        .binary_search(position)
                        .expect("every projected tag is in `tags`")];
                    take(values, &runs, None).expect("every run has a value")
                }
                ColumnSource::Field(column_indices, kind) => {
                    match (self.window.get(index), window_offset) {
                        (Some(Some(values)), Some(offset)) => values.slice(offset, rows),
                        _ => self.build_field(column_indices, *kind, start..end, &latest),
                    }
                }
            })
            .map(|column| null_columns.share(column))
            .collect();

        self.position = end;
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        RecordBatch::try_new_with_options(self.schema.clone(), columns, &options)
            .expect("the columns match the schema")
    }

    /// Returns one array per projected tag, with one value per run. Each key is decoded once for
    /// all its tags.
    fn tag_values(&self, runs: std::ops::Range<usize>) -> Vec<StringViewArray> {
        let series = self.sorted.runs[runs].iter().map(|&(series, _)| series);
        tag_columns(&self.sorted.table.keys, series, &self.tags)
    }

    /// Returns the run index of each distinct row in `start..end`, relative to the run of the
    /// first.
    fn run_indices(&mut self, start: usize, end: usize) -> UInt32Array {
        if self.tags.is_empty() {
            return UInt32Array::from(Vec::<u32>::new());
        }
        let mut runs = Vec::with_capacity(end - start);
        let first = self.run;
        let mut i = start;
        while i < end {
            let run_end = self.sorted.runs[self.run].1;
            // The first distinct row after this run.
            let until = match &self.sorted.version_ends {
                None => run_end as usize,
                Some(ends) => i + ends[i..].partition_point(|&e| e <= run_end),
            };
            let stop = until.min(end);
            runs.resize(runs.len() + stop - i, (self.run - first) as u32);
            i = stop;
            if stop == until {
                self.run += 1;
            }
        }
        UInt32Array::new(runs.into(), None)
    }

    /// Replaces the window with the one that starts at distinct row `start`. Strings are left out,
    /// because their size is not known in advance.
    fn gather_window(&mut self, start: usize) {
        // Free the previous window first, so that the new one reuses its memory.
        self.window.clear();
        let end = self.sorted.len().min(start + self.window_rows);
        let latest = OnceCell::new();
        let gather = |column: &ColumnSource| match column {
            ColumnSource::Field(column_indices, kind) if *kind != ColumnType::Str => {
                Some(self.build_field(column_indices, *kind, start..end, &latest))
            }
            _ => None,
        };
        let window = self.columns.iter().map(gather).collect();
        self.window = window;
    }

    /// Builds one field column for the distinct rows in `range`. `latest` caches the selection of
    /// their latest versions, for reuse by other fields.
    fn build_field(
        &self,
        column_indices: &[Option<u16>],
        kind: ColumnType,
        range: std::ops::Range<usize>,
        latest: &OnceCell<RowSelection>,
    ) -> ArrayRef {
        let chunks = &self.sorted.table.chunks;
        if chunks.len() > range.len() {
            return self.build_field_by_row(column_indices, kind, range);
        }

        let chunk_columns: Vec<Option<&FieldColumn>> = chunks
            .iter()
            .zip(column_indices)
            .map(|(chunk, index)| index.map(|at| chunk.column_at(at)))
            .collect();

        // Fast path: devices usually send all their fields, so no per-row null check is needed.
        let has_no_nulls = chunks.iter().zip(&chunk_columns).all(|(c, column)| {
            column.is_some_and(|p| p.valid.is_none() && p.values.len() == c.rows())
        });

        let latest_version = |i| self.sorted.rows[self.versions(i).end - 1];
        let latest_non_null_version = |i| {
            self.sorted.rows[self.versions(i)]
                .iter()
                .rev()
                .copied()
                .find(|&row| has_value(&chunk_columns, row))
        };

        let field_selection;
        let has_versions = self.merges_fields && self.sorted.version_ends.is_some();
        let selection = if has_no_nulls || !has_versions {
            latest.get_or_init(|| {
                RowSelection::new(range.map(latest_version).collect(), chunks.len())
            })
        } else {
            field_selection = RowSelection::new(
                range
                    .map(|i| latest_non_null_version(i).unwrap_or_else(|| latest_version(i)))
                    .collect(),
                chunks.len(),
            );
            &field_selection
        };
        gather_field(&chunk_columns, selection, kind, has_no_nulls)
    }

    /// Like [`build_field`](Self::build_field), without work per chunk. The batches of a wide table
    /// have few rows, and its memtable has many small chunks.
    fn build_field_by_row(
        &self,
        column_indices: &[Option<u16>],
        kind: ColumnType,
        range: std::ops::Range<usize>,
    ) -> ArrayRef {
        let chunks = &self.sorted.table.chunks;
        let value_of = |address: &RowAddress| {
            let index = column_indices[address.chunk()]?;
            let column = chunks[address.chunk()].column_at(index);
            let row = address.row();
            (row < column.values.len() && column.is_valid(row)).then_some((column, row))
        };
        let max_versions = if self.merges_fields { usize::MAX } else { 1 };

        // Each value gets a chunk number of its own. Number 0 has no column, and stands for null.
        let mut chunk_columns = vec![None];
        let mut rows = Vec::with_capacity(range.len());
        for i in range {
            let versions = self.sorted.rows[self.versions(i)].iter().rev();
            rows.push(match versions.take(max_versions).find_map(value_of) {
                Some((column, row)) => {
                    chunk_columns.push(Some(column));
                    RowAddress::new(chunk_columns.len() - 1, row)
                }
                None => RowAddress::new(0, 0),
            });
        }
        let selection = RowSelection::new(rows, chunk_columns.len());
        gather_field(&chunk_columns, &selection, kind, false)
    }
}

/// Returns the selected rows of a field, given its column in each chunk.
fn gather_field(
    chunk_columns: &[Option<&FieldColumn>],
    selection: &RowSelection,
    kind: ColumnType,
    has_no_nulls: bool,
) -> ArrayRef {
    let rows = selection.rows();
    let nulls = if has_no_nulls {
        None
    } else {
        validity(chunk_columns, rows)
    };

    let has_integers = || {
        chunk_columns
            .iter()
            .flatten()
            .any(|c| c.values.kind().is_integer())
    };
    match kind {
        ColumnType::F64 if has_integers() => widened_array(chunk_columns, rows, nulls),
        ColumnType::F64 => {
            primitive_array::<Float64Type>(chunk_columns, selection, nulls, |v| match v {
                Values::F64(v) => v,
                _ => unreachable!("column types must match"),
            })
        }
        ColumnType::I64 => {
            primitive_array::<Int64Type>(chunk_columns, selection, nulls, |v| match v {
                Values::I64(v) => v,
                _ => unreachable!("column types must match"),
            })
        }
        ColumnType::U64 => {
            primitive_array::<UInt64Type>(chunk_columns, selection, nulls, |v| match v {
                Values::U64(v) => v,
                _ => unreachable!("column types must match"),
            })
        }
        ColumnType::Bool => {
            let bits = BooleanBuffer::collect_bool(rows.len(), |i| {
                match chunk_columns[rows[i].chunk()].map(|c| &c.values) {
                    Some(Values::Bool(bits)) => {
                        rows[i].row() < bits.len() && bits.get(rows[i].row())
                    }
                    _ => false,
                }
            });
            Arc::new(BooleanArray::new(bits, nulls))
        }
        ColumnType::Str => {
            let mut out = StringViewBuilder::with_capacity(rows.len());
            for &row in rows {
                match chunk_columns[row.chunk()] {
                    Some(FieldColumn {
                        values: Values::Str(strings),
                        ..
                    }) if has_no_nulls || has_value(chunk_columns, row) => {
                        out.append_value(strings.get(row.row()))
                    }
                    _ => out.append_null(),
                }
            }
            Arc::new(out.finish())
        }
    }
}

#[inline]
fn has_value(chunk_columns: &[Option<&FieldColumn>], row: RowAddress) -> bool {
    chunk_columns[row.chunk()].is_some_and(|c| row.row() < c.values.len() && c.is_valid(row.row()))
}

/// Returns the null buffer for `rows`, or `None` if no row is null.
fn validity(chunk_columns: &[Option<&FieldColumn>], rows: &[RowAddress]) -> Option<NullBuffer> {
    let nulls = NullBuffer::new(BooleanBuffer::collect_bool(rows.len(), |i| {
        has_value(chunk_columns, rows[i])
    }));
    (nulls.null_count() > 0).then_some(nulls)
}

/// Builds a float column from chunks of which some were written before it was widened.
fn widened_array(
    chunk_columns: &[Option<&FieldColumn>],
    rows: &[RowAddress],
    nulls: Option<NullBuffer>,
) -> ArrayRef {
    let float = |row: &RowAddress| match chunk_columns[row.chunk()] {
        Some(column) if row.row() < column.values.len() => column.values.float(row.row()),
        _ => 0.0,
    };
    let values: Vec<f64> = rows.iter().map(float).collect();
    Arc::new(PrimitiveArray::<Float64Type>::new(values.into(), nulls))
}

fn primitive_array<T: ArrowPrimitiveType>(
    chunk_columns: &[Option<&FieldColumn>],
    selection: &RowSelection,
    nulls: Option<NullBuffer>,
    slice: impl Fn(&Values) -> &[T::Native],
) -> ArrayRef {
    if chunk_columns.iter().all(Option::is_none) {
        return new_null_array(&T::DATA_TYPE, selection.rows().len());
    }
    let values = selection.gather(
        chunk_columns
            .iter()
            .map(|c| c.map_or(&[] as &[T::Native], |c| slice(&c.values))),
    );
    Arc::new(PrimitiveArray::<T>::new(ScalarBuffer::from(values), nulls))
}

impl Iterator for SortedBatchIter {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        let remaining = self.sorted.len() - self.position;
        (remaining > 0)
            .then(|| Ok(self.build_batch(self.position + remaining.min(self.batch_rows))))
    }
}
