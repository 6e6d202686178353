//! Column builders that accumulate rows and produce a [`PointBatch`].
//!
//! The buffers are reused across batches and hold every type as 64 bits. Appending a value is
//! therefore a single store, and each batch is allocated once, at its exact size.

use std::ops::Range;

use model::batch::Numbers;
use model::schema::ColumnType;
use model::{Bitmap, ColumnId, FieldColumn, PointBatch, Strings, TableId, Values};

/// Number of cells, including nulls, above which each column buffer is freed as soon as it is
/// copied into the batch. This avoids holding a large batch in memory twice.
const MAX_RETAINED_CELLS: usize = 256 << 10;
/// Number of rows whose memory is brought into the CPU cache at a time.
const PREFETCH_ROWS: usize = 256;
/// The row at which prefetching starts. Most batches of coalesced requests end before it.
const FIRST_PREFETCH_ROW: usize = 32;

/// Accumulates the rows of one table from the current body.
#[derive(Default)]
pub(crate) struct BatchBuilder {
    keys: Vec<u8>,
    key_ends: Vec<u32>,
    row_series: Vec<u32>,
    times: Vec<i64>,
    /// The first `used` columns are active. The rest are retained for reuse.
    columns: Vec<ColumnBuilder>,
    used: usize,
    values: usize,
}

/// The values of one field. Rows past the end of `bits` are null.
struct ColumnBuilder {
    id: ColumnId,
    kind: ColumnType,
    /// One entry per row. For strings it is the end offset in `string_data`.
    bits: Vec<u64>,
    string_data: Vec<u8>,
    /// The ranges of null rows, in ascending order.
    null_ranges: Vec<Range<u32>>,
}

/// A value to append to a column of the matching type.
#[derive(Clone, Copy)]
pub(crate) enum Cell<'a> {
    /// The bit pattern of a number, or 0 or 1 for a boolean.
    Bits(u64),
    Str(&'a str),
}

/// A value parsed by the fast path, with its column index. A string is encoded as its offset in the
/// body (high 32 bits) and its length (low 32 bits).
#[derive(Clone, Copy)]
pub(crate) struct RawCell {
    pub(crate) column: u32,
    pub(crate) bits: u64,
}

impl BatchBuilder {
    /// Returns the number of rows.
    #[inline]
    pub(crate) fn rows(&self) -> usize {
        self.times.len()
    }

    /// Returns the number of field columns.
    #[inline]
    pub(crate) fn columns(&self) -> usize {
        self.used
    }

    /// Returns the number of non-null values.
    #[inline]
    pub(super) fn values(&self) -> usize {
        self.values
    }

    /// Adds a series that is not yet in the batch and returns its index.
    #[inline]
    pub(super) fn push_series(&mut self, key: &[u8]) -> u32 {
        self.keys.extend_from_slice(key);
        self.key_ends.push(
            u32::try_from(self.keys.len()).expect("the keys of one batch are far below 4 GiB"),
        );
        (self.key_ends.len() - 1) as u32
    }

    /// Adds a field column that is not yet in the batch and returns its slot.
    #[inline]
    pub(super) fn add_column(&mut self, id: ColumnId, kind: ColumnType) -> usize {
        match self.columns.get_mut(self.used) {
            Some(spare) => (spare.id, spare.kind) = (id, kind),
            None => self.columns.push(ColumnBuilder::new(id, kind)),
        }
        self.used += 1;
        self.used - 1
    }

    /// Sets the value of the current row in column `slot`. A second value for the same row replaces
    /// the first.
    #[inline]
    pub(super) fn put(&mut self, slot: usize, cell: Cell<'_>) {
        let row = self.rows();
        self.columns[slot].put(row, cell);
    }

    /// Sets the values in column `slot` of the last completed rows, which have none yet. `cell_of`
    /// returns the value for each of `sources`, or `None` for a null.
    #[inline]
    pub(crate) fn put_last_rows<'a>(
        &mut self,
        slot: usize,
        sources: &[usize],
        cell_of: impl Fn(usize) -> Option<Cell<'a>>,
    ) {
        let first_row = self.rows() - sources.len();
        let column = &mut self.columns[slot];
        debug_assert!(column.bits.len() <= first_row);
        for (row, &source) in (first_row..).zip(sources) {
            if let Some(cell) = cell_of(source) {
                column.put(row, cell);
            }
        }
    }

    /// Like [`put`](BatchBuilder::put), for the bits of a [`RawCell`].
    #[inline]
    pub(crate) fn put_raw(&mut self, slot: usize, bits: u64, body: &str) {
        match self.columns[slot].kind {
            ColumnType::Str => self.put(
                slot,
                Cell::Str(&body[(bits >> 32) as usize..][..bits as u32 as usize]),
            ),
            _ => self.put(slot, Cell::Bits(bits)),
        }
    }

    /// Completes the current row, which has `values` values.
    #[inline]
    pub(crate) fn end_row(&mut self, series: u32, time: i64, values: usize) {
        self.values += values;
        self.row_series.push(series);
        self.times.push(time);
        if self.rows() % PREFETCH_ROWS == FIRST_PREFETCH_ROW {
            self.prefetch_next_rows();
        }
    }

    /// Brings the memory of the next rows into the CPU cache. The rows of a body go to more buffers
    /// than the hardware prefetcher follows, so each cache line would otherwise stall a store.
    #[inline(never)]
    fn prefetch_next_rows(&mut self) {
        let key_bytes = self.keys.len() / self.rows() * PREFETCH_ROWS;
        touch_spare_capacity(&mut self.keys, key_bytes);
        touch_spare_capacity(&mut self.key_ends, PREFETCH_ROWS);
        touch_spare_capacity(&mut self.row_series, PREFETCH_ROWS);
        touch_spare_capacity(&mut self.times, PREFETCH_ROWS);
        for column in &mut self.columns[..self.used] {
            touch_spare_capacity(&mut column.bits, PREFETCH_ROWS);
        }
    }

    /// Returns the batch and resets the builder, or `None` if it has no rows.
    pub(super) fn finish(&mut self, table: TableId, schema_version: u32) -> Option<PointBatch> {
        let rows = self.rows();
        let used = std::mem::take(&mut self.used);
        let finish_column = |column: &mut ColumnBuilder| {
            let finished = column.finish(rows);
            if rows * used > MAX_RETAINED_CELLS {
                *column = ColumnBuilder::new(column.id, column.kind);
            }
            finished
        };

        let batch = (rows > 0).then(|| PointBatch {
            table,
            schema_version,
            keys: self.keys.clone(),
            key_ends: map_numbers(&self.key_ends, |end| end),
            row_series: map_numbers(&self.row_series, |series| series),
            times: map_numbers(&self.times, |time| time),
            columns: self.columns[..used].iter_mut().map(finish_column).collect(),
        });

        self.keys.clear();
        self.key_ends.clear();
        self.row_series.clear();
        self.times.clear();
        self.values = 0;
        batch
    }

    /// Returns the allocated capacity in bytes.
    pub(super) fn allocated_bytes(&self) -> usize {
        let columns: usize = self
            .columns
            .iter()
            .map(|column| {
                capacity_bytes(&column.bits)
                    + capacity_bytes(&column.string_data)
                    + capacity_bytes(&column.null_ranges)
            })
            .sum();
        capacity_bytes(&self.keys)
            + capacity_bytes(&self.key_ends)
            + capacity_bytes(&self.row_series)
            + capacity_bytes(&self.times)
            + capacity_bytes(&self.columns)
            + columns
    }
}

impl ColumnBuilder {
    fn new(id: ColumnId, kind: ColumnType) -> ColumnBuilder {
        ColumnBuilder {
            id,
            kind,
            bits: Vec::new(),
            string_data: Vec::new(),
            null_ranges: Vec::new(),
        }
    }

    #[inline]
    fn put(&mut self, row: usize, cell: Cell<'_>) {
        if self.bits.len() != row {
            self.resize(row);
        }
        let bits = match cell {
            Cell::Bits(bits) => bits,
            Cell::Str(text) => {
                self.string_data.extend_from_slice(text.as_bytes());
                self.string_data.len() as u64
            }
        };
        self.bits.push(bits);
    }

    /// Resizes the column to `rows`, by removing its last value or by appending nulls.
    #[inline(never)]
    fn resize(&mut self, rows: usize) {
        if self.bits.len() < rows {
            self.null_ranges.push(self.bits.len() as u32..rows as u32);
        }
        // Null slots hold 0, `false` or the empty string.
        self.bits.resize(rows, self.string_data.len() as u64);
        if self.kind == ColumnType::Str {
            self.string_data
                .truncate(self.bits.last().map_or(0, |&end| end as usize));
        }
    }

    /// Returns the column, padded with nulls to `rows` rows, and resets the builder.
    #[inline]
    fn finish(&mut self, rows: usize) -> FieldColumn {
        if self.bits.len() != rows {
            self.resize(rows);
        }

        let bits = &self.bits;
        let values = match self.kind {
            ColumnType::F64 => Values::F64(map_numbers(bits, f64::from_bits)),
            ColumnType::I64 => Values::I64(map_numbers(bits, u64::cast_signed)),
            ColumnType::U64 => Values::U64(map_numbers(bits, |bits| bits)),
            ColumnType::Bool => Values::Bool(Bitmap::from_predicate(bits, |&bit| bit == 1)),
            ColumnType::Str => Values::Str(Strings {
                bytes: std::mem::take(&mut self.string_data),
                ends: bits.iter().map(|&end| end as u32).collect(),
            }),
        };

        let valid = (!self.null_ranges.is_empty()).then(|| {
            let mut valid = Bitmap::filled(rows, true);
            self.null_ranges
                .drain(..)
                .flatten()
                .for_each(|row| valid.set(row as usize, false));
            valid
        });

        self.bits.clear();
        FieldColumn {
            id: self.id,
            values,
            valid,
        }
    }
}

/// Maps `from` into `Numbers`. Input that does not fit inline is collected as a `Vec`, which
/// vectorizes the copy.
#[inline]
fn map_numbers<A: Copy, T: Copy + Default>(from: &[A], convert: impl Fn(A) -> T) -> Numbers<T> {
    let mut inline = [T::default(); 8];
    if from.len() > inline.len() {
        return Numbers::from_vec(from.iter().copied().map(convert).collect());
    }
    inline
        .iter_mut()
        .zip(from)
        .for_each(|(to, &from)| *to = convert(from));
    let mut numbers = Numbers::from(inline);
    numbers.truncate(from.len());
    numbers
}

/// Zeroes up to `count` unused elements after the end of `values`, without allocating.
fn touch_spare_capacity<T: Copy + Default>(values: &mut Vec<T>, count: usize) {
    let len = values.len();
    values.resize(values.capacity().min(len + count), T::default());
    values.truncate(len);
}

fn capacity_bytes<T>(values: &Vec<T>) -> usize {
    values.capacity() * size_of::<T>()
}
