//! The memtable: applied points that have not been flushed to a file yet.
//!
//! A single writer appends. A reader takes a [snapshot](Memtable::snapshot) in constant time and
//! reads it, sorted or in arrival order, while the writer continues. A snapshot is immutable: the
//! writer either copies the last chunk, if it is small, or starts a new one. Rows are stored in
//! arrival order. Duplicate rows are resolved on read, where the later write wins field by field.
//!
//! ```text
//! memtable ── table ── series keys   in blocks; a series id is the key's position
//!                  └── chunks        columns of up to 8,128 rows: series id, time, fields
//! ```
//!
//! Rows whose fields differ greatly from those of earlier rows start a new chunk, so memory is
//! proportional to the number of values, not to rows times columns.
//!
//! The memtable is independent of the WAL, files and idempotency. It tracks its size; the caller
//! bounds that by sealing it.

mod chunk;
mod overlap;
mod series_index;
mod sorted;
mod tag_columns;
mod unsorted;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use hashbrown::HashMap;
use model::{Bitmap, ColumnId, PointBatch, TableId, Timestamp, Values};

use self::chunk::{CHUNK_ROWS, COPY_ON_WRITE_ROWS, Chunk, MAX_CHUNKS};
use self::overlap::OverlapChecks;
use self::series_index::{KeyBlock, LookupResult, SeriesIndex};
pub(crate) use self::sorted::SortedRows;
pub(crate) use self::unsorted::UnsortedScan;
use crate::row_set::{RowSet, push_range};

/// Fixed overhead in bytes charged per table.
const TABLE_OVERHEAD_BYTES: usize = 1024;
/// Overhead in bytes charged per series, in addition to its key.
const SERIES_OVERHEAD_BYTES: usize = 24;

/// An immutable point-in-time view of the rows of all tables.
/// The order of the tables is fixed, so that a simulation flushes them in the same order each time.
pub(crate) type MemtableSnapshot = Arc<BTreeMap<TableId, Arc<TableRows>>>;

/// The rows of all tables written since the last seal.
#[derive(Debug, Default)]
pub(crate) struct Memtable {
    tables: MemtableSnapshot,
    /// Per-table index from series key to series id. Used only by the writer.
    series: HashMap<TableId, SeriesIndex>,
    /// Scratch buffer: the id of each series in the batches being inserted, if it already exists.
    existing_ids: Vec<LookupResult>,
    /// Scratch buffer: the ids of all series of one batch.
    series_ids: Vec<u32>,
    rows: usize,
    bytes: usize,
}

/// The rows of one table, in arrival order.
#[derive(Clone, Debug)]
pub(crate) struct TableRows {
    chunks: Vec<Arc<Chunk>>,
    keys: Vec<Arc<KeyBlock>>,
    series: usize,
    rows: usize,
    bytes: usize,
    /// The highest schema version that any row was written with.
    schema_version: u32,
    /// Whether some series has no routing tag.
    lacks_routing_tag: bool,
    checks: Arc<OverlapChecks>,
}

impl Memtable {
    /// Appends the rows of `batches` in order. Passing many small batches in one call is faster
    /// than inserting them separately.
    pub(crate) fn insert(&mut self, batches: &[&PointBatch]) {
        let lookups = batches.iter().flat_map(|batch| {
            let table = self
                .series
                .get(&batch.table)
                .zip(self.tables.get(&batch.table).map(|rows| &rows.keys[..]));
            (0..batch.series()).map(move |i| (batch.key(i), table))
        });
        self.existing_ids.clear();
        series_index::lookup_many(lookups, &mut self.existing_ids);

        let tables = Arc::make_mut(&mut self.tables);
        let mut existing_ids = self.existing_ids.iter();
        for batch in batches {
            let table = tables.entry(batch.table).or_insert_with(|| {
                self.bytes += TABLE_OVERHEAD_BYTES;
                Arc::new(TableRows::new())
            });
            let table = Arc::make_mut(table);
            let before = table.bytes;

            let index = self.series.entry(batch.table).or_default();
            self.series_ids.clear();
            let keys = (0..batch.series()).map(|i| batch.key(i));
            let series = keys.zip(existing_ids.by_ref().copied());
            for key in index.assign_ids(&mut table.keys, series, &mut self.series_ids) {
                table.count_new_series(key);
            }

            debug_assert_eq!(self.series_ids.len(), batch.series());
            debug_assert!(
                self.series_ids
                    .iter()
                    .all(|&id| (id as usize) < table.series),
                "a row refers to a series without a key"
            );
            table.append(batch, &self.series_ids);
            self.rows += batch.rows();
            self.bytes += table.bytes - before;
        }
    }

    /// Returns an empty memtable whose series indexes will not have to grow if the same series
    /// are written again.
    pub(crate) fn successor(&self) -> Memtable {
        let indexes = self.series.iter();
        Memtable {
            series: indexes
                .filter_map(|(&table, index)| Some((table, index.successor()?)))
                .collect(),
            ..Memtable::default()
        }
    }

    /// Panics unless the counts that trigger a seal and size a flush match the chunks.
    pub(crate) fn assert_counts(&self) {
        let chunks = self.tables.values().flat_map(|table| &table.chunks);
        let rows: usize = chunks.map(|chunk| chunk.rows()).sum();
        let bytes: usize = self.tables.values().map(|table| table.bytes).sum();
        assert_eq!((self.rows, self.bytes), (rows, bytes));
    }

    /// Removes all rows of a table.
    pub(crate) fn drop_table(&mut self, table: TableId) {
        if self.tables.contains_key(&table)
            && let Some(removed) = Arc::make_mut(&mut self.tables).remove(&table)
        {
            self.series.remove(&table);
            self.rows -= removed.rows;
            self.bytes -= removed.bytes;
        }
    }

    /// Returns the number of tables that have rows.
    pub(crate) fn tables(&self) -> usize {
        self.tables.len()
    }

    /// Returns a snapshot of the current contents.
    pub(crate) fn snapshot(&self) -> MemtableSnapshot {
        self.tables.clone()
    }

    /// Returns the number of rows in all tables, including duplicates.
    pub(crate) fn rows(&self) -> usize {
        self.rows
    }

    /// Returns the approximate memory usage in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl TableRows {
    fn new() -> TableRows {
        TableRows {
            chunks: Vec::new(),
            keys: Vec::new(),
            series: 0,
            rows: 0,
            bytes: TABLE_OVERHEAD_BYTES,
            schema_version: 0,
            lacks_routing_tag: false,
            checks: Arc::default(),
        }
    }

    fn count_new_series(&mut self, key: &[u8]) {
        self.series += 1;
        self.lacks_routing_tag |= key.first() != Some(&1);
        self.bytes += key.len() + SERIES_OVERHEAD_BYTES;
    }

    fn append(&mut self, batch: &PointBatch, series_ids: &[u32]) {
        self.schema_version = self.schema_version.max(batch.schema_version);
        let values: usize = batch
            .columns
            .iter()
            .map(|column| column.valid.as_ref().map_or(batch.rows(), Bitmap::count))
            .sum();
        let values_per_row = values.div_ceil(batch.rows().max(1));

        let mut start = 0;
        while start < batch.rows() {
            let chunk = self.open_chunk(batch, batch.rows() - start, values_per_row);
            let end = batch.rows().min(start + CHUNK_ROWS - chunk.rows());
            let before = chunk.bytes();
            chunk.append(
                batch,
                series_ids,
                start..end,
                (end - start) * values_per_row,
            );

            self.bytes += chunk.bytes() - before;
            self.rows += end - start;
            start = end;
        }
    }

    /// Returns the chunk to append up to `rows` rows of `batch` to: the last chunk if it has
    /// capacity and is writable, otherwise a new one.
    fn open_chunk(&mut self, batch: &PointBatch, rows: usize, values_per_row: usize) -> &mut Chunk {
        let near_chunk_limit = self.chunks.len() >= MAX_CHUNKS / 2;
        let usable = self.chunks.last_mut().is_some_and(|last| {
            let free_rows = CHUNK_ROWS - last.rows();
            let fits = free_rows > 0
                && (near_chunk_limit
                    || last.stays_dense_with(batch, rows.min(free_rows) * values_per_row));
            // If a reader holds the chunk, copy it only if it is small.
            fits && (last.rows() < COPY_ON_WRITE_ROWS || Arc::get_mut(last).is_some())
        });
        if !usable {
            let next = match self.chunks.last() {
                Some(full) if full.rows() == CHUNK_ROWS => Chunk::successor_of(full),
                _ => Chunk::default(),
            };
            self.chunks.push(Arc::new(next));
        }
        Arc::make_mut(
            self.chunks
                .last_mut()
                .expect("the table has at least one chunk"),
        )
    }

    /// Returns the number of rows, including duplicates.
    pub(crate) fn rows(&self) -> usize {
        self.rows
    }

    /// Returns the positions of the rows with these `numbers` in arrival order. Unlike positions,
    /// numbers are the same on every replica.
    pub(crate) fn positions(&self, numbers: Range<usize>) -> RowSet {
        let mut ranges = Vec::new();
        let mut first = 0;
        for (index, chunk) in self.chunks.iter().enumerate() {
            let start = chunk.positions(index).start;
            let position = |number: usize| start + number.saturating_sub(first).min(chunk.rows());
            push_range(&mut ranges, position(numbers.start)..position(numbers.end));
            first += chunk.rows();
        }
        RowSet::from(ranges)
    }

    /// Returns the approximate memory usage in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of series.
    pub(crate) fn series(&self) -> usize {
        self.series
    }

    /// Returns the key of every `step`th series, in arrival order.
    pub(crate) fn series_keys(&self, step: usize) -> impl Iterator<Item = &[u8]> {
        let ids = (0..self.series as u32).step_by(step);
        ids.map(|id| series_index::key(&self.keys, id))
    }

    /// Returns the highest schema version that any row was written with.
    pub(crate) fn schema_version(&self) -> u32 {
        self.schema_version
    }

    /// Returns whether some series has no routing tag.
    pub(crate) fn lacks_routing_tag(&self) -> bool {
        self.lacks_routing_tag
    }

    /// Returns the fields that may be non-null in some row.
    pub(crate) fn fields(&self) -> BTreeSet<ColumnId> {
        self.chunks
            .iter()
            .flat_map(|chunk| chunk.fields())
            .collect()
    }

    /// Returns whether some rows store `column` as floats.
    fn has_floats(&self, column: ColumnId) -> bool {
        let mut stored = self.chunks.iter().filter_map(|chunk| chunk.column(column));
        stored.any(|stored| matches!(stored.values, Values::F64(_)))
    }

    /// Returns the minimum and maximum timestamps.
    pub(crate) fn time_range(&self) -> (i64, i64) {
        self.chunks
            .iter()
            .fold((i64::MAX, i64::MIN), |(min, max), c| {
                (min.min(c.min_time()), max.max(c.max_time()))
            })
    }

    /// Returns the time range and the number of rows of each chunk, in arrival order.
    pub(crate) fn chunk_extents(&self) -> impl Iterator<Item = (RangeInclusive<i64>, usize)> {
        self.chunks
            .iter()
            .map(|chunk| (chunk.min_time()..=chunk.max_time(), chunk.rows()))
    }

    /// Returns the range from the first to the last timestamp of each UTC day that has rows.
    pub(crate) fn time_range_per_day(&self) -> Vec<RangeInclusive<i64>> {
        let mut days: BTreeMap<i32, (i64, i64)> = BTreeMap::new();
        let mut include = |time: i64| {
            let (min, max) = days.entry(Timestamp(time).day()).or_insert((time, time));
            (*min, *max) = (time.min(*min), time.max(*max));
        };
        for chunk in &self.chunks {
            let min = chunk.min_time();
            let max = chunk.max_time();
            if Timestamp(min).day() == Timestamp(max).day() {
                [min, max].into_iter().for_each(&mut include)
            } else {
                chunk.times().iter().copied().for_each(&mut include)
            }
        }
        days.into_values().map(|(min, max)| min..=max).collect()
    }

    /// Returns the number of rows per UTC day, including duplicates.
    pub(crate) fn rows_per_day(&self) -> BTreeMap<i32, u64> {
        let mut rows_per_day = BTreeMap::new();
        for chunk in &self.chunks {
            let first = Timestamp(chunk.min_time()).day();
            if first == Timestamp(chunk.max_time()).day() {
                *rows_per_day.entry(first).or_default() += chunk.rows() as u64;
            } else {
                chunk
                    .times()
                    .iter()
                    .for_each(|&t| *rows_per_day.entry(Timestamp(t).day()).or_default() += 1);
            }
        }
        rows_per_day
    }
}

#[cfg(test)]
mod tests;
