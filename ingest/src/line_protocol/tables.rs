//! The tables that the lines of one database have named: what the schema says of them, and their rows of the body.

use std::sync::Arc;

use hashbrown::HashMap;
use model::{ColumnId, ColumnKind, ColumnType, DatabaseSchema, TableSchema};

use super::columns::{Builder, PlainCell};
use super::numbers::{low_bytes, word};
use super::{CELLS_PER_BYTE, ParsedBatch};

/// Tables that a parser keeps between bodies; beyond, it forgets them all.
const MAX_TABLES_KEPT: usize = 16_384;
/// Bytes of memory that the builders of a parser keep for their next batches; one that would take them beyond keeps none.
const MAX_BYTES_KEPT: usize = 8 << 20;
/// Shards whose parts a table finds without a search.
const OWNERS_AT_HAND: usize = 64;

/// Values, absent ones too, that a batch may have for each one that is there: as many as a body may become for the four bytes
/// that a value has at least. And some that any batch may have, so that each has rows enough to be worth its columns.
const CELLS_PER_VALUE: usize = 4 * CELLS_PER_BYTE;
const CELLS_OF_ANY_BATCH: usize = 4_096;

/// A tag or field column as the schema has it.
pub(super) struct Column {
    pub(super) id: ColumnId,
    pub(super) kind: ColumnKind,
    /// The last line that named it: tells a tag that stands twice.
    pub(super) named_by: u64,
}

/// How the fast path knows a field: the bytes `name=`, and which field followed last time.
pub(super) struct Key {
    words: [u64; 3],
    /// Which bits of these are of `name=`.
    masks: [u64; 3],
    /// Bytes of `name=`; 0 where the fast path cannot know it: a tag, a name with escapes or a very long one.
    pub(super) len: u8,
    /// Its type.
    pub(super) kind: ColumnType,
    /// The column of the field that followed it last time.
    pub(super) next: u32,
}

impl Key {
    fn new(column: &model::Column, next: u32) -> Key {
        // No bytes are like these where no bit counts.
        let mut words = [u64::MAX; 3];
        let (mut len, mut kind) = (0, ColumnType::F64);
        let name = column.name.as_bytes();
        if let ColumnKind::Field(field) = column.kind
            && name.len() < 24
            && !name.iter().any(|b| matches!(b, b',' | b'=' | b' ' | b'\\' | b'\n'))
        {
            let text = [name, b"="].concat();
            words = [word(&text, 0), word(&text, 8), word(&text, 16)];
            (len, kind) = (text.len() as u8, field);
        }
        let masks = [0, 8, 16].map(|before| low_bytes(usize::from(len).saturating_sub(before)));
        Key { words, masks, len, kind, next }
    }

    /// Whether `name=` stands at `at`.
    #[inline]
    pub(super) fn matches(&self, bytes: &[u8], at: usize) -> bool {
        let found = match bytes.get(at..).and_then(<[u8]>::first_chunk::<24>) {
            Some(bytes) => [word(bytes, 0), word(bytes, 8), word(bytes, 16)],
            None => [word(bytes, at), word(bytes, at + 8), word(bytes, at + 16)],
        };
        let differs = |i: usize| (found[i] & self.masks[i]) ^ self.words[i];
        differs(0) | differs(1) | differs(2) == 0
    }
}

/// A table's rows of the body at hand that go to one shard.
pub(super) struct Part {
    /// The shard's position in the map.
    pub(super) owner: u32,
    /// Where each of the table's columns stands in the builder, or [`Part::NOWHERE`].
    places: Vec<u32>,
    pub(super) builder: Builder,
    /// Bytes that the builder held after its last batch.
    kept_bytes: usize,
}

impl Part {
    /// Not in the builder.
    const NOWHERE: u32 = u32::MAX;

    /// Where column `i`, a field, stands in the builder.
    #[inline]
    pub(super) fn place(&mut self, columns: &[Column], i: usize) -> usize {
        match self.places[i] {
            Part::NOWHERE => self.new_place(columns, i),
            place => place as usize,
        }
    }

    #[inline]
    fn new_place(&mut self, columns: &[Column], i: usize) -> usize {
        let Column { id, kind: ColumnKind::Field(kind), .. } = columns[i] else { unreachable!("only fields have values") };
        let place = self.builder.add_column(id, kind);
        self.places[i] = place as u32;
        place
    }

    /// Whether column `i` has values in the builder.
    #[inline]
    pub(super) fn has(&self, i: usize) -> bool {
        self.places[i] != Part::NOWHERE
    }
}

/// One table.
pub(super) struct Table {
    pub(super) schema: Arc<TableSchema>,
    pub(super) columns: Vec<Column>,
    /// How many of them are fields.
    fields: usize,
    /// What the fast path compares; one for each of `columns`.
    pub(super) keys: Vec<Key>,
    /// The first field of the last line.
    pub(super) first: u32,
    by_name: HashMap<Arc<str>, u32>,
    /// The rows of the body at hand, shard by shard; behind the first `used` are parts that wait to be used again.
    pub(super) parts: Vec<Part>,
    used: usize,
    /// Where the part of an owner was put last, by the low bits of its position: in a search each line would end at another place.
    part_at: [u8; OWNERS_AT_HAND],
}

impl Table {
    fn new(schema: Arc<TableSchema>) -> Table {
        let (columns, keys, by_name) = (Vec::new(), Vec::new(), HashMap::new());
        let mut table = Table { schema, columns, fields: 0, keys, first: 0, by_name, parts: Vec::new(), used: 0, part_at: [0; _] };
        table.bind();
        table
    }

    fn bind(&mut self) {
        self.fields = self.schema.columns().len() - self.schema.tags().len();
        self.columns.clear();
        self.keys.clear();
        self.by_name.clear();
        for (i, column) in self.schema.columns().iter().enumerate() {
            let (id, kind) = (column.id, column.kind);
            self.by_name.insert(column.name.clone(), i as u32);
            self.keys.push(Key::new(column, i as u32 + 1));
            self.columns.push(Column { id, kind, named_by: 0 });
        }
    }

    /// The column of this name.
    pub(super) fn column(&self, name: &str) -> Option<usize> {
        self.by_name.get(name).map(|&i| i as usize)
    }

    /// The rows that go to `owner`, if there are any yet.
    #[inline]
    pub(super) fn part_of(&self, owner: u32) -> Option<usize> {
        let (parts, last) = (&self.parts[..self.used], usize::from(self.part_at[owner as usize % OWNERS_AT_HAND]));
        match parts.get(last) {
            Some(part) if part.owner == owner => Some(last),
            _ => parts.iter().position(|part| part.owner == owner),
        }
    }

    /// Begins the rows that go to `owner`. Gives them, and whether they are the table's first.
    pub(super) fn begin_part(&mut self, owner: u32) -> (usize, bool) {
        if self.used == self.parts.len() {
            self.parts.push(Part { owner, places: Vec::new(), builder: Builder::default(), kept_bytes: 0 });
        }
        let part = &mut self.parts[self.used];
        part.owner = owner;
        part.places.clear();
        part.places.resize(self.columns.len(), Part::NOWHERE);
        self.part_at[owner as usize % OWNERS_AT_HAND] = self.used as u8;
        self.used += 1;
        (self.used - 1, self.used == 1)
    }

    /// How many values, absent ones too, one more row of `values` will add to a part (`None`: one that has not begun) if `fresh`
    /// of its columns are not in it yet. `None`: too few of the part's would be there, so the row belongs into a new batch.
    #[inline]
    pub(super) fn cells_of_row(&self, part: Option<usize>, fresh: usize, values: usize) -> Option<usize> {
        let Some(part) = part else { return Some(fresh) };
        let builder = &self.parts[part].builder;
        let (rows, columns) = (builder.rows(), builder.columns());
        let most = CELLS_OF_ANY_BATCH + CELLS_PER_VALUE * (builder.values() + values);
        ((rows + 1) * (columns + fresh) <= most).then_some(columns + fresh * (rows + 1))
    }

    /// How many of these fields are not in a part yet (`None`: one that has not begun).
    #[inline]
    pub(super) fn fresh(&self, part: Option<usize>, cells: &[PlainCell]) -> usize {
        match part.map(|part| &self.parts[part]) {
            None => cells.len(),
            Some(part) if part.builder.columns() == self.fields => 0,
            Some(part) => cells.iter().filter(|cell| !part.has(cell.column as usize)).count(),
        }
    }
}

/// All tables of one database that lines have named.
#[derive(Default)]
pub(super) struct Tables {
    schema: Option<Arc<DatabaseSchema>>,
    all: Vec<Table>,
    /// Of all their parts.
    kept_bytes: usize,
    /// Whether a builder could not keep its memory for that of others.
    is_crowded: bool,
    by_name: HashMap<Arc<str>, u32>,
}

impl Tables {
    /// Turns to `schema`. `false` if series and numbers given before mean nothing any more: the database is another, a table was
    /// dropped, or the schema is an older one that lacks columns.
    pub(super) fn turn_to(&mut self, schema: Option<&Arc<DatabaseSchema>>) -> bool {
        let kept = match (&self.schema, schema) {
            (Some(old), Some(new)) if Arc::ptr_eq(old, new) => return true,
            (Some(old), Some(new)) if old.id == new.id && self.all.len() <= MAX_TABLES_KEPT => {
                self.all.iter_mut().all(|table| match new.tables.get(&table.schema.name) {
                    Some(now) if Arc::ptr_eq(now, &table.schema) => true,
                    Some(now) if now.id == table.schema.id && now.columns().starts_with(table.schema.columns()) => {
                        table.schema = now.clone();
                        table.bind();
                        true
                    }
                    _ => false,
                })
            }
            _ => false,
        };
        if !kept {
            self.all.clear();
            self.kept_bytes = 0;
            self.by_name.clear();
        }
        self.schema = schema.cloned();
        kept
    }

    /// The table of this name, if the schema has it.
    pub(super) fn find(&mut self, name: &str) -> Option<usize> {
        if let Some(&i) = self.by_name.get(name) {
            return Some(i as usize);
        }
        let schema = self.schema.as_ref()?.tables.get(name)?;
        self.by_name.insert(schema.name.clone(), self.all.len() as u32);
        self.all.push(Table::new(schema.clone()));
        Some(self.all.len() - 1)
    }

    /// Moves the rows of table `i` to `batches`, a batch a part, and tells how many they are.
    pub(super) fn take(&mut self, i: usize, batches: &mut Vec<ParsedBatch>) -> usize {
        let Table { schema, parts, used, .. } = &mut self.all[i];
        let mut rows = 0;
        for Part { owner, builder, kept_bytes, .. } in &mut parts[..std::mem::take(used)] {
            rows += builder.rows();
            batches.extend(builder.take(schema.id, schema.version).map(|batch| ParsedBatch { batch, owner: *owner }));
            self.kept_bytes -= std::mem::replace(kept_bytes, builder.bytes());
            if self.kept_bytes + *kept_bytes > MAX_BYTES_KEPT {
                (*builder, *kept_bytes) = (Builder::default(), 0);
                self.is_crowded = true;
            }
            self.kept_bytes += *kept_bytes;
        }
        rows
    }

    /// Between bodies: where memory is short all give up theirs, so that it goes to the tables that are written now.
    pub(super) fn bound(&mut self) {
        if std::mem::take(&mut self.is_crowded) {
            self.all.iter_mut().for_each(|table| table.parts = Vec::new());
            self.kept_bytes = 0;
        }
    }

    /// How many tables the schema has.
    pub(super) fn in_schema(&self) -> usize {
        self.schema.as_ref().map_or(0, |s| s.tables.len())
    }

    /// The table with this number.
    #[inline]
    pub(super) fn get(&mut self, i: usize) -> &mut Table {
        &mut self.all[i]
    }
}

#[cfg(test)]
mod tests {
    use super::super::Parser;
    use super::super::tests::Database;
    use super::*;

    #[test]
    fn memory_for_the_next_batches_is_bounded_and_goes_to_the_table_that_is_written() {
        let (mut database, mut parser) = (Database::default(), Parser::new());
        let held = |table: &Table| table.parts.iter().map(|part| part.builder.bytes()).sum::<usize>();
        for table in 0..24 {
            let body = format!("t{table},device_id={} v=1 1", "d".repeat(MAX_BYTES_KEPT / 20));
            for _ in 0..2 {
                assert_eq!(database.parse(&mut parser, body.as_bytes()).rows, 1);
                assert!(parser.tables.all.iter().map(held).sum::<usize>() <= MAX_BYTES_KEPT);
            }
            assert!(held(parser.tables.all.last().unwrap()) > 0, "table {table}");
        }
    }
}
