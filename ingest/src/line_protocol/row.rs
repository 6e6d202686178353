//! From a line taken apart to a row of its table: time, columns, series, values.
//!
//! Nothing is stored or wanted of a line before all of it has been found good.

use model::batch::MAX_ROWS;
use model::point::write_key_component;
use model::schema::{MAX_SCHEMA_BYTES, SchemaError, TIME_COLUMN};
use model::{ColumnKind, ColumnType, Timestamp, routing_hash, secret_hash};

use super::columns::Cell;
use super::general::Value;
use super::refused::{Refusal, RefusedKind, checked_name};
use super::tables::Table;
use super::{CELL_BYTES, CELLS_AT_ONCE, MAX_SERIES_KEY_BYTES, ParseOptions, Parser};
use crate::error::Error;

/// What became of a line whose columns were looked up.
enum Bound {
    /// The table has them all.
    Ready(usize),
    /// Some are wanted.
    Waiting,
}

/// The table of the line at hand: its number among those that the schema has, and among those that lack columns.
struct LineTable {
    known: Option<usize>,
    wanted: Option<usize>,
}

impl Parser {
    /// Takes one line without blanks around it; `column` bytes of the physical line stand before it.
    pub(super) fn take(&mut self, line: &str, column: usize, line_number: usize, options: &ParseOptions<'_>) -> Result<(), Refusal> {
        self.line.read(line).map_err(|f| Refusal::parse(format!("{} at column {}", f.reason, column + f.at + 1)))?;
        self.check_key(line)?;
        let time = match self.line.time {
            None => self.time_of_arrival(line_number, options),
            Some(written) => options
                .precision
                .instant(written)
                .ok_or_else(|| Refusal::parse(format!("time {written} is out of range of nanoseconds in 64 bits")))?,
        };
        if let Some(cutoff) = options.cutoff.filter(|cutoff| time < *cutoff) {
            if self.line.time.is_none() {
                self.refusal.get_or_insert(Error::ClockBehind);
            }
            let reason =
                format!("point is older than the retention of its database, which has dropped all before {} (ns since 1970)", cutoff.0);
            return Err(Refusal { kind: RefusedKind::Retention, reason, is_of_schema: true });
        }
        match self.bind(line, options)? {
            Bound::Waiting => Ok(()),
            Bound::Ready(table) => {
                let series = self.series_of(line, table);
                if self.take_cells(series, table, options) {
                    self.append(line, series, table, time, options);
                }
                Ok(())
            }
        }
    }

    /// Looks up the columns of the line just read; wants those that the table lacks. Of a field that stands twice only the later
    /// value's type counts: the others are left out where types do not fit, and would be replaced where they do.
    fn bind(&mut self, line: &str, options: &ParseOptions<'_>) -> Result<Bound, Refusal> {
        match self.bind_all(line, options) {
            Err(refusal) if refusal.kind == RefusedKind::TypeConflict && self.line.leave_out_replaced(line) => self.bind_all(line, options),
            bound => bound,
        }
    }

    fn bind_all(&mut self, line: &str, options: &ParseOptions<'_>) -> Result<Bound, Refusal> {
        self.serial += 1;
        self.bound.clear();
        self.tags.clear();
        let name = self.line.text(line, self.line.table);
        let mut table = LineTable { known: self.tables.find(name), wanted: self.wanted.find(name) };
        let wanted_before = table.wanted.map_or(0, |w| self.wanted.get(w).len());
        let mut waiting = false;
        for place in 0..self.line.tags.len() + self.line.fields.len() {
            match self.bind_column(line, place, &mut table, options) {
                Ok(known) => waiting |= !known,
                Err(refusal) => {
                    if let Some(wanted) = table.wanted {
                        self.wanted.take_back(wanted, wanted_before);
                    }
                    return Err(refusal);
                }
            }
        }
        match table.known {
            Some(known) if !waiting => Ok(Bound::Ready(known)),
            _ => Ok(Bound::Waiting),
        }
    }

    /// Looks up one column of the line: first the tags, then the fields. Whether the schema has it; if not, it is wanted.
    fn bind_column(&mut self, line: &str, place: usize, table: &mut LineTable, options: &ParseOptions<'_>) -> Result<bool, Refusal> {
        let tags = self.line.tags.len();
        let (name, field) = match self.line.tags.get(place) {
            Some(&(name, _)) => (name, None),
            None => {
                let (name, value) = &self.line.fields[place - tags];
                (*name, Some(value.kind()))
            }
        };
        let name = self.line.text(line, name);
        let conflict = |existing: &str| SchemaError::Conflict {
            table: self.line.text(line, self.line.table).into(),
            column: name.into(),
            existing: existing.to_owned(),
            asked: field.map_or("tag", ColumnType::name).to_owned(),
        };
        let twice = || Refusal::parse(format!("tag '{name}' stands twice"));
        if let Some(known) = table.known
            && let known = self.tables.get(known)
            && let Some(i) = known.column(name)
        {
            let column = &mut known.columns[i];
            match (column.kind, field) {
                (ColumnKind::Tag { .. }, None) if column.named_by == self.serial => return Err(twice()),
                (ColumnKind::Tag { position }, None) => self.tags.push((position, place as u32)),
                (ColumnKind::Field(is), Some(asked)) if is == asked => self.bound.push((i as u32, (place - tags) as u32)),
                (kind, _) => return Err(conflict(kind.name()).into()),
            }
            column.named_by = self.serial;
            return Ok(true);
        }
        if let Some(wanted) = table.wanted
            && let Some(column) = self.wanted.get(wanted).column(name)
        {
            if column.column.field != field {
                return Err(conflict(column.column.field.map_or("tag", ColumnType::name)).into());
            }
            if field.is_none() && column.named_by == self.serial {
                return Err(twice());
            }
            column.named_by = self.serial;
            return Ok(false);
        }
        // A copy: the line's text cannot be held while the tables change. New columns are rare.
        let name = name.to_owned();
        self.want(line, &name, field, table, options)?;
        Ok(false)
    }

    /// Wants a column that nobody knows yet, and its table where that is new too.
    fn want(
        &mut self,
        line: &str,
        name: &str,
        field: Option<ColumnType>,
        table: &mut LineTable,
        options: &ParseOptions<'_>,
    ) -> Result<(), Refusal> {
        checked_name("column", name)?;
        if name == TIME_COLUMN {
            return Err(Refusal::parse("'time' is every table's time and cannot be a tag or field".to_owned()));
        }
        if options.limits.full_schema {
            return Err(SchemaError::TooManyNames { limit: MAX_SCHEMA_BYTES }.into());
        }
        let table_name = self.line.text(line, self.line.table);
        let wanted = match table.wanted {
            Some(wanted) => wanted,
            None => {
                if table.known.is_none() {
                    checked_name("table", table_name)?;
                    let limit = options.limits.tables_per_database;
                    if self.tables.in_schema() + self.wanted.new_tables() >= limit {
                        let database = options.schema.map_or_else(|| "".into(), |s| s.name.clone());
                        return Err(SchemaError::TooManyTables { database, limit }.into());
                    }
                }
                *table.wanted.insert(self.wanted.add(table_name, table.known.is_none()))
            }
        };
        let limit = options.limits.columns_per_table;
        let existing = table.known.map_or(0, |k| self.tables.get(k).columns.len());
        if existing + self.wanted.get(wanted).len() >= limit {
            return Err(SchemaError::TooManyColumns { table: table_name.into(), limit }.into());
        }
        self.wanted.get(wanted).add(name, field, self.serial);
        Ok(())
    }

    /// Takes the row's share of what the body's batches may hold: a column stands in every row of its batch, so few bytes
    /// of text with many different fields could otherwise fill any memory. Begins new batches where the table's has become too
    /// sparse. `false`: see [`take_room`](Parser::take_room).
    fn take_cells(&mut self, series: usize, table: usize, options: &ParseOptions<'_>) -> bool {
        let part = self.part_of(series, table, options);
        let table = self.tables.get(table);
        let fresh = self.bound.iter().filter(|(column, _)| part.is_none_or(|p| !table.parts[p].has(*column as usize))).count();
        let values = self.bound.len();
        let cells = table.cells_of_row(part, fresh, values).unwrap_or_else(|| {
            self.start_over();
            values
        });
        self.take_room(cells, options)
    }

    /// Takes room for so many values. `false`: there is none, and the body is refused.
    pub(super) fn take_room(&mut self, cells: usize, options: &ParseOptions<'_>) -> bool {
        if cells > self.cells {
            self.ask_for_cells(cells - self.cells, options);
        }
        match self.cells.checked_sub(cells) {
            Some(left) => self.cells = left,
            None => {
                // As a whole: a client that is told of lines throws them away, one that is told of its body sends less at a time.
                self.refusal.get_or_insert(Error::TooSparse);
            }
        }
        self.refusal.is_none()
    }

    /// Asks for room for `lacking` more values, or some more than that.
    #[cold]
    fn ask_for_cells(&mut self, lacking: usize, options: &ParseOptions<'_>) {
        let more = lacking.max(CELLS_AT_ONCE).min(self.cells_to_ask_for);
        let held = options.admitted.map_or(Ok(()), |admitted| admitted.hold_more((more * CELL_BYTES) as u64));
        match held {
            Ok(()) => {
                self.cells += more;
                self.cells_to_ask_for -= more;
            }
            Err(refusal) => self.refusal = Some(refusal),
        }
    }

    /// Refuses a line whose series key is too long, whatever its table has: each tag takes three bytes more than its value, and
    /// each NUL in it a second one.
    fn check_key(&self, line: &str) -> Result<(), Refusal> {
        // A tag takes four bytes of text at least.
        if self.line.series_len <= MAX_SERIES_KEY_BYTES / 2 {
            return Ok(());
        }
        let values = self.line.tags.iter().map(|&(_, value)| self.line.text(line, value).as_bytes());
        let bytes: usize = values.map(|value| value.len() + memchr::memchr_iter(0, value).count() + 3).sum();
        match bytes <= MAX_SERIES_KEY_BYTES {
            true => Ok(()),
            false => Err(Refusal::limit(format!(
                "series key of {bytes} bytes is longer than {MAX_SERIES_KEY_BYTES} bytes (limit max_series_key_bytes, fixed)"
            ))),
        }
    }

    /// The series of the line just bound.
    fn series_of(&mut self, line: &str, table: usize) -> usize {
        let series_text = &line.as_bytes()[..=self.line.series_len];
        let text_hash = secret_hash(series_text);
        if let Some(series) = self.series.find(series_text, text_hash) {
            return series;
        }
        self.key.clear();
        self.tags.sort_unstable();
        let mut position = 0;
        for &(tag, place) in &self.tags {
            self.key.resize(self.key.len() + usize::from(tag - position), 0);
            let (_, value) = self.line.tags[place as usize];
            write_key_component(&mut self.key, self.line.text(line, value).as_bytes());
            position = tag + 1;
        }
        let hash = routing_hash(self.tables.get(table).schema.database, &self.key);
        self.series.add(series_text, text_hash, table, &self.key, hash)
    }

    /// Appends the line just bound to its table's rows.
    fn append(&mut self, line: &str, series: usize, table: usize, time: Timestamp, options: &ParseOptions<'_>) {
        let (part, number) = self.place_of(series, table, options);
        let Table { parts, columns, .. } = self.tables.get(table);
        let part = &mut parts[part];
        for &(column, place) in &self.bound {
            let (_, value) = self.line.fields[place as usize];
            let cell = match value {
                Value::F64(v) => Cell::Bits(v.to_bits()),
                Value::I64(v) => Cell::Bits(v.cast_unsigned()),
                Value::U64(v) => Cell::Bits(v),
                Value::Bool(v) => Cell::Bits(u64::from(v)),
                Value::Str(piece) => Cell::Str(self.line.text(line, piece)),
            };
            let place = part.place(columns, column as usize);
            part.builder.put(place, cell);
        }
        part.builder.end_row(number, time.0, self.bound.len());
        self.owner_of_row = Some(part.owner);
    }

    /// The part of its table's rows that a series belongs to, if it has begun.
    #[inline]
    fn part_of(&mut self, series: usize, table: usize, options: &ParseOptions<'_>) -> Option<usize> {
        match self.series.place(series, self.body) {
            Some((part, _)) => Some(part),
            None => self.tables.get(table).part_of(options.owner(self.series.routing_hash(series))),
        }
    }

    /// A series' part of its table's rows and its number there; begins the part where this is its first row.
    #[inline]
    pub(super) fn place_of(&mut self, series: usize, table: usize, options: &ParseOptions<'_>) -> (usize, u32) {
        if let Some(place) = self.series.place(series, self.body)
            && self.tables.get(table).parts[place.0].builder.rows() < MAX_ROWS
        {
            return place;
        }
        self.new_place(series, table, options)
    }

    fn new_place(&mut self, series: usize, table: usize, options: &ParseOptions<'_>) -> (usize, u32) {
        let owner = options.owner(self.series.routing_hash(series));
        let full = |table: &Table| table.part_of(owner).is_some_and(|part| table.parts[part].builder.rows() == MAX_ROWS);
        if full(self.tables.get(table)) {
            self.start_over();
        }
        let rows = self.tables.get(table);
        let part = rows.part_of(owner).unwrap_or_else(|| {
            let (part, first) = rows.begin_part(owner);
            if first {
                self.touched.push(table as u32);
            }
            part
        });
        self.new_place_in(part, series, table, options)
    }

    /// The same where the part is known, and has room for a row.
    #[inline]
    pub(super) fn new_place_in(&mut self, part: usize, series: usize, table: usize, options: &ParseOptions<'_>) -> (usize, u32) {
        let key = self.series.key(series);
        let place = (part, self.tables.get(table).parts[part].builder.push_series(key));
        // Tags that a line leaves out have no letter in its text but a byte each in its key.
        let cells = key.len() / CELL_BYTES;
        self.series.set_place(series, self.body, place);
        self.take_room(cells, options);
        place
    }

    /// Ends all batches in the middle of a body; series get new numbers in the next.
    #[cold]
    fn start_over(&mut self) {
        self.end_batches();
        self.body += 1;
    }
}

impl Value {
    fn kind(&self) -> ColumnType {
        match self {
            Value::F64(_) => ColumnType::F64,
            Value::I64(_) => ColumnType::I64,
            Value::U64(_) => ColumnType::U64,
            Value::Bool(_) => ColumnType::Bool,
            Value::Str(_) => ColumnType::Str,
        }
    }
}
