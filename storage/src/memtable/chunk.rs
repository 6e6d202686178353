//! Some rows of one table as columns, in order of arrival.

use std::ops::Range;

use model::{Bitmap, ColumnId, FieldColumn, PointBatch, Values};

/// Rows that a chunk may have: a row's address is its chunk's number and 13 bits. Not all that these can tell: with the few
/// bytes that an allocator adds, a column would be just beyond 64 KiB and take a block of 80.
pub(super) const CHUNK_ROWS: usize = (1 << ROW_BITS) - 64;
/// A chunk with fewer rows is copied when a reader holds it and the writer goes on; a larger one is left as it is.
pub(super) const COPY_ROWS: usize = 512;

/// Chunks that a table may have.
pub(super) const MAX_CHUNKS: usize = 1 << (32 - ROW_BITS);

const ROW_BITS: u32 = 13;

/// Absent values that any chunk may fill its columns up with, and how many more for each value that is there.
const FREE_PADDING: usize = 4_096;
const PADDING_PER_VALUE: usize = 16;

/// Where a row is: chunk and place in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RowAddress(u32);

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

/// Some rows as columns. A column may have fewer rows than the chunk: the rows after its end lack it.
#[derive(Clone, Debug)]
pub(super) struct Chunk {
    series: Vec<u32>,
    times: Vec<i64>,
    columns: Vec<FieldColumn>,
    min_time: i64,
    max_time: i64,
    bytes: usize,
    /// About how many values are there.
    values: usize,
    /// Absent values that columns were filled up with, because the rows of other batches lack them.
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
    /// A chunk that goes on after a full one: it has room for as many rows in the columns that most had, so that nothing is copied
    /// while it grows.
    pub(super) fn after(full: &Chunk) -> Chunk {
        let column = |c: &FieldColumn| {
            let mut values = Values::with_room(c.values.kind(), CHUNK_ROWS);
            if let (Values::Str(room), Values::Str(full)) = (&mut values, &c.values) {
                room.bytes.reserve(full.bytes.len());
            }
            FieldColumn { id: c.id, values, valid: None }
        };
        Chunk {
            series: Vec::with_capacity(CHUNK_ROWS),
            times: Vec::with_capacity(CHUNK_ROWS),
            columns: full.columns.iter().filter(|c| c.values.len() > CHUNK_ROWS / 2).map(column).collect(),
            ..Chunk::default()
        }
    }

    /// The fields that it has columns for.
    pub(super) fn fields(&self) -> impl Iterator<Item = ColumnId> {
        self.columns.iter().map(|column| column.id)
    }

    /// Whether so many values of a batch may join it: not where its columns would become nearly all absent values.
    pub(super) fn stays_dense_with(&self, batch: &PointBatch, values: usize) -> bool {
        let allowed = (FREE_PADDING + PADDING_PER_VALUE * (self.values + values)).saturating_sub(self.padding);
        let lacking = |from: &FieldColumn| self.rows() - self.column(from.id).map_or(0, |column| column.values.len());
        self.rows() * batch.columns.len() <= allowed || batch.columns.iter().map(lacking).sum::<usize>() <= allowed
    }

    /// Appends the rows `start..end` of a batch, which have about so many values; `numbers` are its series' numbers in the table.
    pub(super) fn append(&mut self, batch: &PointBatch, numbers: &[u32], Range { start, end }: Range<usize>, values: usize) {
        let rows_before = self.rows();
        self.values += values;
        self.series.extend(batch.row_series[start..end].iter().map(|&s| numbers[s as usize]));
        let times = &batch.times[start..end];
        self.times.extend_from_slice(times);
        (self.min_time, self.max_time) = times.iter().fold((self.min_time, self.max_time), |(min, max), &t| (min.min(t), max.max(t)));
        self.bytes += (end - start) * (size_of::<u32>() + size_of::<i64>());
        for (i, from) in batch.columns.iter().enumerate() {
            // Batches of a table mostly have the same columns in the same order.
            let place = match self.columns.get(i) {
                Some(column) if column.id == from.id => i,
                _ => self.columns.iter().position(|c| c.id == from.id).unwrap_or_else(|| {
                    self.columns.push(FieldColumn { id: from.id, values: Values::new(from.values.kind()), valid: None });
                    self.bytes += size_of::<FieldColumn>();
                    self.columns.len() - 1
                }),
            };
            let column = &mut self.columns[place];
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

    /// Each row's series number.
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

    /// About how many bytes the rows take.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn column(&self, id: ColumnId) -> Option<&FieldColumn> {
        self.columns.iter().find(|c| c.id == id)
    }

    /// Where a field stands among its columns.
    pub(super) fn place_of(&self, id: ColumnId) -> Option<u16> {
        self.columns.iter().position(|c| c.id == id).map(|place| place as u16)
    }

    pub(super) fn column_at(&self, place: u16) -> &FieldColumn {
        &self.columns[usize::from(place)]
    }
}

/// Lengthens a column to `rows` rows, which lack it; gives the bytes that this takes.
fn pad(column: &mut FieldColumn, rows: usize) -> usize {
    let len = column.values.len();
    if len >= rows {
        return 0;
    }
    column.valid.get_or_insert_with(|| Bitmap::filled(len, true)).extend(rows - len, false);
    column.values.extend_empty(rows - len);
    let value_bytes = match column.values {
        Values::F64(_) | Values::I64(_) | Values::U64(_) => 8,
        Values::Bool(_) => 1,
        Values::Str(_) => 4,
    };
    (rows - len) * value_bytes
}
