//! Columns under construction: rows are appended, a [`PointBatch`] comes out.
//!
//! They grow in memory that is used again for each batch, and all types alike as 64 bits: so a value costs one store, and a batch is
//! allocated once, as large as it is.

use std::ops::Range;

use model::batch::Numbers;
use model::schema::ColumnType;
use model::{Bitmap, ColumnId, FieldColumn, PointBatch, Strings, TableId, Values};

/// Values, absent ones too, beyond which a batch's columns are given up one by one as they are copied: they never all stand twice.
const MAX_CELLS_KEPT: usize = 256 << 10;

/// One table's rows of the body at hand.
#[derive(Default)]
pub(super) struct Builder {
    keys: Vec<u8>,
    key_ends: Vec<u32>,
    row_series: Vec<u32>,
    times: Vec<i64>,
    /// Behind the first `used` are columns that wait to be used again.
    columns: Vec<Column>,
    used: usize,
    values: usize,
}

/// One field. The rows after its end lack it.
struct Column {
    id: ColumnId,
    kind: ColumnType,
    /// A row each; of a string, where it ends in `texts`.
    bits: Vec<u64>,
    texts: Vec<u8>,
    /// Rows that lack it, in order.
    absent: Vec<Range<u32>>,
}

/// A value on its way into a column of its type.
#[derive(Clone, Copy)]
pub(super) enum Cell<'a> {
    /// Of a number; a boolean is 0 or 1.
    Bits(u64),
    Str(&'a str),
}

/// A value as bits and the column it is for; a string is its place in the body and its length, 32 bits each.
#[derive(Clone, Copy)]
pub(super) struct PlainCell {
    pub(super) column: u32,
    pub(super) bits: u64,
}

impl Builder {
    /// Rows so far.
    #[inline]
    pub(super) fn rows(&self) -> usize {
        self.times.len()
    }

    /// Field columns so far.
    #[inline]
    pub(super) fn columns(&self) -> usize {
        self.used
    }

    /// Values so far, without the absent ones.
    #[inline]
    pub(super) fn values(&self) -> usize {
        self.values
    }

    /// Adds a series that is not there yet.
    #[inline]
    pub(super) fn push_series(&mut self, key: &[u8]) -> u32 {
        self.keys.extend_from_slice(key);
        self.key_ends.push(u32::try_from(self.keys.len()).expect("the keys of one batch are far below 4 GiB"));
        (self.key_ends.len() - 1) as u32
    }

    /// Adds a field column that is not there yet; gives its place.
    #[inline]
    pub(super) fn add_column(&mut self, id: ColumnId, kind: ColumnType) -> usize {
        match self.columns.get_mut(self.used) {
            Some(waiting) => (waiting.id, waiting.kind) = (id, kind),
            None => self.columns.push(Column::new(id, kind)),
        }
        self.used += 1;
        self.used - 1
    }

    /// Gives the row at hand a value in the column at `place`; a second one for the same row replaces the first.
    #[inline]
    pub(super) fn put(&mut self, place: usize, cell: Cell<'_>) {
        let (row, column) = (self.rows(), &mut self.columns[place]);
        if column.bits.len() != row {
            column.resize(row);
        }
        let bits = match cell {
            Cell::Bits(bits) => bits,
            Cell::Str(text) => {
                column.texts.extend_from_slice(text.as_bytes());
                column.texts.len() as u64
            }
        };
        column.bits.push(bits);
    }

    /// [`put`](Builder::put) for the bits of a [`PlainCell`].
    #[inline]
    pub(super) fn put_plain(&mut self, place: usize, bits: u64, body: &str) {
        match self.columns[place].kind {
            ColumnType::Str => self.put(place, Cell::Str(&body[(bits >> 32) as usize..][..bits as u32 as usize])),
            _ => self.put(place, Cell::Bits(bits)),
        }
    }

    /// Ends the row at hand, which was given so many values.
    #[inline]
    pub(super) fn end_row(&mut self, series: u32, time: i64, values: usize) {
        self.values += values;
        self.row_series.push(series);
        self.times.push(time);
    }

    /// What was built; then it is empty. `None` if there is no row.
    pub(super) fn take(&mut self, table: TableId, schema_version: u32) -> Option<PointBatch> {
        let (rows, used) = (self.rows(), std::mem::take(&mut self.used));
        let take = |column: &mut Column| {
            let taken = column.take(rows);
            if rows * used > MAX_CELLS_KEPT {
                *column = Column::new(column.id, column.kind);
            }
            taken
        };
        let batch = (rows > 0).then(|| PointBatch {
            table,
            schema_version,
            keys: self.keys.clone(),
            key_ends: numbers(&self.key_ends, |end| end),
            row_series: numbers(&self.row_series, |series| series),
            times: numbers(&self.times, |time| time),
            columns: self.columns[..used].iter_mut().map(take).collect(),
        });
        self.keys.clear();
        self.key_ends.clear();
        self.row_series.clear();
        self.times.clear();
        self.values = 0;
        batch
    }

    /// Bytes of memory that it holds, with rows or without.
    pub(super) fn bytes(&self) -> usize {
        let columns: usize = self.columns.iter().map(|column| room(&column.bits) + room(&column.texts) + room(&column.absent)).sum();
        room(&self.keys) + room(&self.key_ends) + room(&self.row_series) + room(&self.times) + room(&self.columns) + columns
    }
}

impl Column {
    fn new(id: ColumnId, kind: ColumnType) -> Column {
        Column { id, kind, bits: Vec::new(), texts: Vec::new(), absent: Vec::new() }
    }

    /// Takes its last value back, or adds rows that lack it.
    #[inline(never)]
    fn resize(&mut self, rows: usize) {
        if self.bits.len() < rows {
            self.absent.push(self.bits.len() as u32..rows as u32);
        }
        // 0, false or the empty text.
        self.bits.resize(rows, self.texts.len() as u64);
        if self.kind == ColumnType::Str {
            self.texts.truncate(self.bits.last().map_or(0, |&end| end as usize));
        }
    }

    /// Its values of so many rows; then it is empty.
    #[inline]
    fn take(&mut self, rows: usize) -> FieldColumn {
        if self.bits.len() != rows {
            self.resize(rows);
        }
        let bits = &self.bits;
        let values = match self.kind {
            ColumnType::F64 => Values::F64(numbers(bits, f64::from_bits)),
            ColumnType::I64 => Values::I64(numbers(bits, u64::cast_signed)),
            ColumnType::U64 => Values::U64(numbers(bits, |bits| bits)),
            ColumnType::Bool => Values::Bool(Bitmap::of(bits, |&bit| bit == 1)),
            ColumnType::Str => {
                Values::Str(Strings { bytes: std::mem::take(&mut self.texts), ends: bits.iter().map(|&end| end as u32).collect() })
            }
        };
        let valid = (!self.absent.is_empty()).then(|| {
            let mut valid = Bitmap::filled(rows, true);
            self.absent.drain(..).flatten().for_each(|row| valid.set(row as usize, false));
            valid
        });
        self.bits.clear();
        FieldColumn { id: self.id, values, valid }
    }
}

/// A number for each of these. Many are collected as a `Vec`, which copies several at a time.
#[inline]
fn numbers<A: Copy, T: Copy + Default>(from: &[A], number: impl Fn(A) -> T) -> Numbers<T> {
    let mut few = [T::default(); _];
    if from.len() > few.len() {
        return Numbers::from_vec(from.iter().copied().map(number).collect());
    }
    few.iter_mut().zip(from).for_each(|(to, &from)| *to = number(from));
    Numbers::from_buf_and_len(few, from.len())
}

fn room<T>(values: &Vec<T>) -> usize {
    values.capacity() * size_of::<T>()
}
