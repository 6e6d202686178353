//! Table cache: the schema, fast-path state and row buffers of each table that a parser has seen in
//! its database.

use std::sync::Arc;

use hashbrown::HashMap;
use model::{ColumnId, ColumnKind, ColumnType, DatabaseSchema, DeclaredType, TableSchema};

use super::column_builder::BatchBuilder;
use super::numbers::{load_word, low_bytes_mask};
use super::{CELLS_PER_BYTE, COLUMN_CELLS, ParsedBatch, ROW_CELLS};

/// Maximum number of cached tables. Above it, the cache is cleared at the next schema change.
const MAX_CACHED_TABLES: usize = 16_384;
/// Maximum total capacity in bytes that the builders of a parser retain for reuse. A builder that
/// would exceed it frees its memory.
const MAX_RETAINED_BYTES: usize = 8 << 20;

/// Maximum number of cells, including nulls, per non-null value in a batch. It matches the budget
/// of a body, since a value takes at least four bytes of text. Every batch also gets
/// `BASE_CELLS_PER_BATCH`, so that it has enough rows to amortize its columns.
const CELLS_PER_VALUE: usize = 4 * CELLS_PER_BYTE;
const BASE_CELLS_PER_BATCH: usize = 4_096;

/// A tag or field column of the schema.
pub(crate) struct CachedColumn {
    pub(super) id: ColumnId,
    pub(crate) kind: ColumnKind,
    /// Serial number of the last line that used this column. Detects duplicate tags.
    pub(super) last_line: u64,
    /// See [`model::Column::can_widen`].
    pub(crate) can_widen: bool,
}

/// Fast-path matcher for a field: the bytes `name=` and a prediction of the next field.
pub(crate) struct FieldMatcher {
    words: [u64; 3],
    /// The bits of `words` that belong to `name=`.
    masks: [u64; 3],
    /// Length of `name=`, or 0 if the fast path cannot match the column: a tag, a name that needs
    /// escapes, a long name, or a date, whose range must be checked.
    pub(crate) len: u8,
    /// The field type.
    pub(crate) kind: ColumnType,
    /// Whether an integer beyond 2^53 needs a schema change.
    pub(crate) can_widen: bool,
    /// Column index of the field that followed this one most recently.
    pub(crate) next: u32,
}

impl FieldMatcher {
    fn new(column: &model::Column, next: u32) -> FieldMatcher {
        // With all-zero masks, these words match no input.
        let mut words = [u64::MAX; 3];
        let mut len = 0;
        let mut kind = ColumnType::F64;
        let name = column.name.as_bytes();

        if let ColumnKind::Field(field) = column.kind
            && column.declared != Some(DeclaredType::Date)
            && name.len() < 24
            && !name
                .iter()
                .any(|b| matches!(b, b',' | b'=' | b' ' | b'\\' | b'\n'))
        {
            let text = [name, b"="].concat();
            words = [
                load_word(&text, 0),
                load_word(&text, 8),
                load_word(&text, 16),
            ];
            (len, kind) = (text.len() as u8, field);
        }

        let masks =
            [0, 8, 16].map(|before| low_bytes_mask(usize::from(len).saturating_sub(before)));
        FieldMatcher {
            words,
            masks,
            len,
            kind,
            can_widen: column.can_widen(),
            next,
        }
    }

    /// Returns whether `bytes` contains `name=` at offset `at`.
    #[inline]
    pub(crate) fn matches(&self, bytes: &[u8], at: usize) -> bool {
        let input = match bytes.get(at..).and_then(<[u8]>::first_chunk::<24>) {
            Some(bytes) => [
                load_word(bytes, 0),
                load_word(bytes, 8),
                load_word(bytes, 16),
            ],
            None => [
                load_word(bytes, at),
                load_word(bytes, at + 8),
                load_word(bytes, at + 16),
            ],
        };
        let differs = |i: usize| (input[i] & self.masks[i]) ^ self.words[i];
        differs(0) | differs(1) | differs(2) == 0
    }
}

/// The rows of the current body for one table and one shard.
pub(crate) struct ShardBuffer {
    /// Index of the shard in the shard map.
    pub(crate) shard_index: u32,
    /// The builder slot of each table column, or [`ShardBuffer::NO_SLOT`].
    slots: Vec<u32>,
    pub(crate) builder: BatchBuilder,
    /// Capacity in bytes that the builder retained after its last batch.
    retained_bytes: usize,
}

impl ShardBuffer {
    /// Marks a column that is not in the builder.
    const NO_SLOT: u32 = u32::MAX;

    /// Returns the builder slot of field column `i`, adding the column if necessary.
    #[inline(always)]
    pub(crate) fn slot(&mut self, columns: &[CachedColumn], i: usize) -> usize {
        match self.slots[i] {
            ShardBuffer::NO_SLOT => self.add_slot(columns, i),
            slot => slot as usize,
        }
    }

    #[cold]
    fn add_slot(&mut self, columns: &[CachedColumn], i: usize) -> usize {
        let CachedColumn {
            id,
            kind: ColumnKind::Field(kind),
            ..
        } = columns[i]
        else {
            unreachable!("only fields have values")
        };
        let slot = self.builder.add_column(id, kind);
        self.slots[i] = slot as u32;
        slot
    }

    /// Returns whether column `i` is in the builder.
    #[inline]
    pub(crate) fn has_column(&self, i: usize) -> bool {
        self.slots[i] != ShardBuffer::NO_SLOT
    }
}

/// The cached state of one table.
pub(crate) struct CachedTable {
    pub(crate) schema: Arc<TableSchema>,
    pub(crate) columns: Vec<CachedColumn>,
    /// Number of field columns.
    fields: usize,
    /// Whether a field is a `TIMESTAMP` or a `DATE`.
    pub(crate) has_temporal_fields: bool,
    /// One fast-path matcher per entry of `columns`.
    pub(crate) matchers: Vec<FieldMatcher>,
    /// Column index of the first field of the previous line.
    pub(crate) first_field: u32,
    /// The tags of the last uncached series text, in its order.
    pub(crate) tag_predictions: Vec<TagPrediction>,
    by_name: HashMap<Arc<str>, u32>,
    /// The rows of the current body, by shard. The first `used` buffers are active. The rest are
    /// retained for reuse.
    pub(crate) buffers: Vec<ShardBuffer>,
    used: usize,
    /// The buffer that each shard index had last. It may since have been given to another shard.
    buffer_of_shard: Vec<u32>,
}

impl CachedTable {
    fn new(schema: Arc<TableSchema>) -> CachedTable {
        let columns = Vec::new();
        let matchers = Vec::new();
        let by_name = HashMap::new();
        let mut table = CachedTable {
            schema,
            columns,
            fields: 0,
            has_temporal_fields: false,
            matchers,
            first_field: 0,
            tag_predictions: Vec::new(),
            by_name,
            buffers: Vec::new(),
            used: 0,
            buffer_of_shard: Vec::new(),
        };
        table.rebuild_columns();
        table
    }

    fn rebuild_columns(&mut self) {
        self.fields = self.schema.columns().len() - self.schema.tags().len();
        self.has_temporal_fields = self.schema.fields().any(model::Column::is_temporal);
        self.columns.clear();
        self.matchers.clear();
        self.by_name.clear();
        for (i, column) in self.schema.columns().iter().enumerate() {
            let id = column.id;
            let kind = column.kind;
            self.by_name.insert(column.name.clone(), i as u32);
            self.matchers.push(FieldMatcher::new(column, i as u32 + 1));
            self.columns.push(CachedColumn {
                id,
                kind,
                last_line: 0,
                can_widen: column.can_widen(),
            });
        }
    }

    /// Returns the index of the column called `name`.
    pub(crate) fn column(&self, name: &str) -> Option<usize> {
        self.by_name.get(name).map(|&i| i as usize)
    }

    /// Returns the buffer for `shard_index`, if it has been started.
    #[inline]
    pub(crate) fn buffer_of(&self, shard_index: u32) -> Option<usize> {
        let last = *self.buffer_of_shard.get(shard_index as usize)? as usize;
        (self.buffers[..self.used].get(last)?.shard_index == shard_index).then_some(last)
    }

    /// Starts a buffer for `shard_index`. Returns its index, which is 0 for the table's first one.
    pub(super) fn start_buffer(&mut self, shard_index: u32) -> usize {
        if self.used == self.buffers.len() {
            self.buffers.push(ShardBuffer {
                shard_index,
                slots: Vec::new(),
                builder: BatchBuilder::default(),
                retained_bytes: 0,
            });
        }
        let buffer = &mut self.buffers[self.used];
        buffer.shard_index = shard_index;
        buffer.slots.clear();
        buffer
            .slots
            .resize(self.columns.len(), ShardBuffer::NO_SLOT);

        let shard_index = shard_index as usize;
        if self.buffer_of_shard.len() <= shard_index {
            self.buffer_of_shard.resize(shard_index + 1, 0);
        }
        self.buffer_of_shard[shard_index] = self.used as u32;
        self.used += 1;
        self.used - 1
    }

    /// Returns the number of cells, including nulls, that a row with `values` values adds to
    /// `buffer` (`None` if not started), given that `new_columns` of its columns are not in the
    /// buffer yet.
    ///
    /// Returns `None` if the batch would become too sparse, so that the row belongs in a new batch.
    #[inline]
    pub(crate) fn cells_for_row(
        &self,
        buffer: Option<usize>,
        new_columns: usize,
        values: usize,
    ) -> Option<usize> {
        let Some(buffer) = buffer else {
            return Some(cells_for_first_row(new_columns));
        };
        let builder = &self.buffers[buffer].builder;
        let rows = builder.rows();
        let columns = builder.columns();
        let max_cells = BASE_CELLS_PER_BATCH + CELLS_PER_VALUE * (builder.values() + values);
        ((rows + 1) * (columns + new_columns) <= max_cells)
            .then_some(ROW_CELLS + columns + new_columns * (COLUMN_CELLS + rows + 1))
    }

    /// Counts the field `columns` that are not yet in `buffer` (`None` if not started).
    #[inline]
    pub(crate) fn count_new_columns(
        &self,
        buffer: Option<usize>,
        columns: impl ExactSizeIterator<Item = u32>,
    ) -> usize {
        match buffer.map(|buffer| &self.buffers[buffer]) {
            None => columns.len(),
            Some(buffer) if buffer.builder.columns() == self.fields => 0,
            Some(buffer) => columns
                .filter(|column| !buffer.has_column(*column as usize))
                .count(),
        }
    }
}

/// Returns the number of cells of a batch that has one row with `values` values.
#[inline]
pub(super) fn cells_for_first_row(values: usize) -> usize {
    ROW_CELLS + values * (COLUMN_CELLS + 1)
}

/// The tables of one database that a parser has seen.
#[derive(Default)]
pub(crate) struct TableCache {
    schema: Option<Arc<DatabaseSchema>>,
    tables: Vec<CachedTable>,
    /// Total capacity in bytes retained by all shard buffers.
    retained_bytes: usize,
    /// Whether a builder had to free its memory because others used up the limit.
    hit_memory_limit: bool,
    by_name: HashMap<Arc<str>, u32>,
}

impl TableCache {
    /// Switches to `schema`. Returns `false` if this invalidates cached series and table indexes:
    /// the database is different, its options differ, a table was dropped, a column was altered, or
    /// the schema is an older one with fewer columns.
    pub(super) fn switch_schema(&mut self, schema: Option<&Arc<DatabaseSchema>>) -> bool {
        let is_compatible = match (&self.schema, schema) {
            (Some(old), Some(new)) if Arc::ptr_eq(old, new) => return true,
            (Some(old), Some(new))
                if old.id == new.id
                    && old.options == new.options
                    && self.tables.len() <= MAX_CACHED_TABLES =>
            {
                self.tables
                    .iter_mut()
                    .all(|table| match new.tables.get(&table.schema.name) {
                        Some(current) if Arc::ptr_eq(current, &table.schema) => true,
                        Some(current)
                            if current.id == table.schema.id
                                && current.columns().starts_with(table.schema.columns()) =>
                        {
                            table.schema = current.clone();
                            table.rebuild_columns();
                            true
                        }
                        _ => false,
                    })
            }
            _ => false,
        };

        if !is_compatible {
            self.tables.clear();
            self.retained_bytes = 0;
            self.by_name.clear();
        }
        self.schema = schema.cloned();
        is_compatible
    }

    /// Returns the index of the table called `name`, if it is in the schema.
    pub(crate) fn find(&mut self, name: &str) -> Option<usize> {
        if let Some(&i) = self.by_name.get(name) {
            return Some(i as usize);
        }
        let schema = self.schema.as_ref()?.tables.get(name)?;
        self.by_name
            .insert(schema.name.clone(), self.tables.len() as u32);
        self.tables.push(CachedTable::new(schema.clone()));
        Some(self.tables.len() - 1)
    }

    /// Moves the rows of table `i` into `batches`, one batch per shard, and returns the row count.
    pub(super) fn drain_batches(&mut self, i: usize, batches: &mut Vec<ParsedBatch>) -> usize {
        let CachedTable {
            schema,
            buffers,
            used,
            ..
        } = &mut self.tables[i];

        let mut rows = 0;
        for ShardBuffer {
            shard_index,
            builder,
            retained_bytes,
            ..
        } in &mut buffers[..std::mem::take(used)]
        {
            rows += builder.rows();
            batches.extend(
                builder
                    .finish(schema.id, schema.version)
                    .map(|batch| ParsedBatch {
                        batch,
                        shard_index: *shard_index,
                    }),
            );

            self.retained_bytes -= std::mem::replace(retained_bytes, builder.allocated_bytes());
            if self.retained_bytes + *retained_bytes > MAX_RETAINED_BYTES {
                (*builder, *retained_bytes) = (BatchBuilder::default(), 0);
                self.hit_memory_limit = true;
            }
            self.retained_bytes += *retained_bytes;
        }

        rows
    }

    /// Frees all buffers if the memory limit was hit, so that the memory goes to the tables that
    /// are currently written. Called between bodies.
    pub(super) fn enforce_limits(&mut self) {
        if std::mem::take(&mut self.hit_memory_limit) {
            self.tables
                .iter_mut()
                .for_each(|table| table.buffers = Vec::new());
            self.retained_bytes = 0;
        }
    }

    /// Returns the capacity in bytes that the shard buffers retain.
    pub(super) fn retained_bytes(&self) -> usize {
        self.retained_bytes
    }

    /// Returns the number of tables in the schema.
    pub(super) fn schema_table_count(&self) -> usize {
        self.schema.as_ref().map_or(0, |s| s.tables.len())
    }

    /// Returns the table with index `i`.
    #[inline]
    pub(crate) fn get(&mut self, i: usize) -> &mut CachedTable {
        &mut self.tables[i]
    }
}

/// A tag that a series text is expected to have next.
pub(crate) struct TagPrediction {
    /// The bytes `,name=`.
    pub(crate) prefix: Box<[u8]>,
    /// The position of the tag in the series key.
    pub(crate) position: u16,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::Parser;
    use crate::rows::tests::TestDatabase;

    #[test]
    fn retained_memory_is_bounded_and_favors_the_active_table() {
        let mut database = TestDatabase::default();
        let mut parser = Parser::new();
        let retained = |table: &CachedTable| {
            table
                .buffers
                .iter()
                .map(|buffer| buffer.builder.allocated_bytes())
                .sum::<usize>()
        };
        for table in 0..24 {
            let body = format!(
                "t{table},device_id={} v=1 1",
                "d".repeat(MAX_RETAINED_BYTES / 20)
            );
            for _ in 0..2 {
                assert_eq!(database.parse(&mut parser, body.as_bytes()).rows, 1);
                assert!(
                    parser.tables.tables.iter().map(retained).sum::<usize>() <= MAX_RETAINED_BYTES
                );
            }
            assert!(
                retained(parser.tables.tables.last().unwrap()) > 0,
                "table {table}"
            );
        }
    }
}
