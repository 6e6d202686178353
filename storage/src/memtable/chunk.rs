//! A chunk of a memtable: rows of one table in columnar form, in arrival order.

use std::ops::Range;

use model::{Bitmap, ColumnId, FieldColumn, PointBatch, Values};

/// Maximum number of rows per chunk. A row address is a chunk index plus 13 bits. The limit is
/// slightly below 2^13 because, with allocator overhead, a full column would just exceed 64 KiB and
/// occupy an 80 KiB block.
pub(super) const CHUNK_ROWS: usize = (1 << ROW_BITS) - 64;
/// Copy-on-write threshold. If a reader holds the last chunk, the writer copies it if it has fewer
/// rows than this, and otherwise starts a new chunk.
pub(super) const COPY_ON_WRITE_ROWS: usize = 512;

/// Maximum number of chunks per table.
pub(super) const MAX_CHUNKS: usize = 1 << (32 - ROW_BITS);

const ROW_BITS: u32 = 13;

/// Null padding allowed in a chunk: a fixed allowance, plus an allowance per non-null value.
const BASE_PADDING: usize = 4_096;
const PADDING_PER_VALUE: usize = 16;

/// The location of a row: chunk index and row index within the chunk. Its number is the row's
/// [position](crate::row_set).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RowAddress(pub(super) u32);

impl RowAddress {
    pub(super) fn new(chunk: usize, row: usize) -> RowAddress {
        debug_assert!(row < CHUNK_ROWS && chunk < MAX_CHUNKS);
        RowAddress((chunk as u32) << ROW_BITS | row as u32)
    }

    #[inline]
    pub(super) fn chunk(self) -> usize {
        (self.0 >> ROW_BITS) as usize
    }

    #[inline]
    pub(super) fn row(self) -> usize {
        self.0 as usize & ((1 << ROW_BITS) - 1)
    }
}

/// Rows in columnar form. A column may be shorter than the chunk, in which case the remaining rows
/// are null. A widened field holds floats in the chunks that have received one, and integers in the
/// others.
#[derive(Clone, Debug)]
pub(super) struct Chunk {
    series: Vec<u32>,
    times: Vec<i64>,
    columns: Vec<FieldColumn>,
    min_time: i64,
    max_time: i64,
    bytes: usize,
    /// Approximate number of non-null values.
    values: usize,
    /// Number of nulls added to pad columns that some batches did not have.
    padding: usize,
}

impl Default for Chunk {
    fn default() -> Chunk {
        Chunk {
            series: Vec::new(),
            times: Vec::new(),
            columns: Vec::new(),
            min_time: i64::MAX,
            max_time: i64::MIN,
            bytes: 0,
            values: 0,
            padding: 0,
        }
    }
}

impl Chunk {
    /// Creates the successor of a full chunk. Columns that covered most of its rows are
    /// preallocated, so that the new chunk grows without reallocating.
    pub(super) fn successor_of(full: &Chunk) -> Chunk {
        let column = |c: &FieldColumn| {
            let mut values = Values::with_capacity(c.values.kind(), CHUNK_ROWS);
            if let (Values::Str(strings), Values::Str(full)) = (&mut values, &c.values) {
                strings.bytes.reserve(full.bytes.len());
            }
            FieldColumn {
                id: c.id,
                values,
                valid: None,
            }
        };

        Chunk {
            series: Vec::with_capacity(CHUNK_ROWS),
            times: Vec::with_capacity(CHUNK_ROWS),
            columns: full
                .columns
                .iter()
                .filter(|c| c.values.len() > CHUNK_ROWS / 2)
                .map(column)
                .collect(),
            ..Chunk::default()
        }
    }

    /// Returns the ids of the fields that have a column in this chunk.
    pub(super) fn fields(&self) -> impl Iterator<Item = ColumnId> {
        self.columns.iter().map(|column| column.id)
    }

    /// Returns the ids of the fields for which `row` has a value.
    pub(super) fn fields_of(&self, row: usize) -> impl Iterator<Item = ColumnId> {
        self.columns
            .iter()
            .filter(move |column| row < column.values.len() && column.is_valid(row))
            .map(|column| column.id)
    }

    /// Returns whether `row` has a value of `field`.
    pub(super) fn has_field(&self, field: ColumnId, row: usize) -> bool {
        self.column(field)
            .is_some_and(|column| row < column.values.len() && column.is_valid(row))
    }

    /// Returns the positions of the rows, given the index of the chunk.
    pub(super) fn positions(&self, index: usize) -> Range<usize> {
        let start = RowAddress::new(index, 0).0 as usize;
        start..start + self.rows()
    }

    /// Returns whether appending `values` values from `batch` keeps null padding within its
    /// allowance.
    pub(super) fn stays_dense_with(&self, batch: &PointBatch, values: usize) -> bool {
        let allowed = (BASE_PADDING + PADDING_PER_VALUE * (self.values + values))
            .saturating_sub(self.padding);
        let missing_rows = |from: &FieldColumn| {
            self.rows() - self.column(from.id).map_or(0, |column| column.values.len())
        };
        self.rows() * batch.columns.len() <= allowed
            || batch.columns.iter().map(missing_rows).sum::<usize>() <= allowed
    }

    /// Appends the rows `start..end` of `batch`, which contain about `values` values. `series_ids`
    /// maps the batch's series indexes to the table's series ids.
    pub(super) fn append(
        &mut self,
        batch: &PointBatch,
        series_ids: &[u32],
        Range { start, end }: Range<usize>,
        values: usize,
    ) {
        let rows_before = self.rows();
        self.values += values;
        self.series.extend(
            batch.row_series[start..end]
                .iter()
                .map(|&s| series_ids[s as usize]),
        );

        let times = &batch.times[start..end];
        self.times.extend_from_slice(times);
        (self.min_time, self.max_time) = times
            .iter()
            .fold((self.min_time, self.max_time), |(min, max), &t| {
                (min.min(t), max.max(t))
            });
        self.bytes += (end - start) * (size_of::<u32>() + size_of::<i64>());

        for (i, from) in batch.columns.iter().enumerate() {
            // Batches of one table usually have the same columns in the same order.
            let index = match self.columns.get(i) {
                Some(column) if column.id == from.id => i,
                _ => self
                    .columns
                    .iter()
                    .position(|c| c.id == from.id)
                    .unwrap_or_else(|| {
                        self.columns.push(FieldColumn {
                            id: from.id,
                            values: Values::new(from.values.kind()),
                            valid: None,
                        });
                        self.bytes += size_of::<FieldColumn>();
                        self.columns.len() - 1
                    }),
            };

            let column = &mut self.columns[index];
            self.padding += rows_before - column.values.len();
            self.bytes += pad(column, rows_before);
            self.bytes += column.values.extend_range(&from.values, start, end);
            match (&mut column.valid, &from.valid) {
                (Some(valid), Some(from)) => valid.extend_range(from, start, end),
                (Some(valid), None) => valid.extend(end - start, true),
                (None, Some(from)) => {
                    let mut valid = Bitmap::filled(rows_before, true);
                    valid.extend_range(from, start, end);
                    column.valid = Some(valid);
                }
                (None, None) => {}
            }
        }
    }

    pub(super) fn rows(&self) -> usize {
        self.times.len()
    }

    /// Returns the series id of each row.
    pub(super) fn series(&self) -> &[u32] {
        &self.series
    }

    pub(super) fn times(&self) -> &[i64] {
        &self.times
    }

    pub(super) fn min_time(&self) -> i64 {
        self.min_time
    }

    pub(super) fn max_time(&self) -> i64 {
        self.max_time
    }

    /// Returns the approximate memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn column(&self, id: ColumnId) -> Option<&FieldColumn> {
        self.column_index(id).map(|index| self.column_at(index))
    }

    /// Returns the index of a field's column.
    pub(super) fn column_index(&self, id: ColumnId) -> Option<u16> {
        // Columns are in the order of their arrival, which is usually that of their ids.
        let found = self.columns.binary_search_by_key(&id, |c| c.id).ok();
        found
            .or_else(|| self.columns.iter().position(|c| c.id == id))
            .map(|index| index as u16)
    }

    pub(super) fn column_at(&self, index: u16) -> &FieldColumn {
        &self.columns[usize::from(index)]
    }
}

/// Pads a column with nulls to `rows` rows and returns the number of bytes added.
fn pad(column: &mut FieldColumn, rows: usize) -> usize {
    let len = column.values.len();
    if len >= rows {
        return 0;
    }
    column
        .valid
        .get_or_insert_with(|| Bitmap::filled(len, true))
        .extend(rows - len, false);
    column.values.extend_empty(rows - len);
    let value_bytes = match column.values {
        Values::F64(_) | Values::I64(_) | Values::U64(_) => 8,
        Values::Bool(_) => 1,
        Values::Str(_) => 4,
    };
    (rows - len) * value_bytes
}
