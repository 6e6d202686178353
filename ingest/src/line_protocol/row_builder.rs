//! Converts a parsed line into a table row: resolves its timestamp, columns and series, and appends
//! its values.
//!
//! A line adds no row and leaves no schema change behind unless all of it is valid.

use model::batch::MAX_ROWS;
use model::point::write_key_component;
use model::schema::{MAX_SCHEMA_BYTES, SchemaError, TIME_COLUMN};
use model::{ColumnKind, ColumnType, Timestamp, keyed_hash, routing_hash};

use super::column_builder::Cell;
use super::line_error::{LineError, RejectionKind, validate_name};
use super::parser::Value;
use super::table_cache::CachedTable;
use super::{CELL_BYTES, CELL_RESERVATION_STEP, MAX_SERIES_KEY_BYTES, ParseOptions, Parser};
use crate::error::Error;

/// The result of resolving the columns of a line against the schema.
enum Binding {
    /// All columns exist in the table with this index.
    Ready(usize),
    /// Some columns must be created first.
    NeedsSchemaChange,
}

/// The table of the current line, as indexes into the table cache and into the pending schema
/// changes.
struct LineTable {
    existing_table: Option<usize>,
    pending: Option<usize>,
}

impl Parser {
    /// Parses one trimmed line and appends its row. `column` is the number of leading bytes that
    /// were trimmed, for error positions.
    pub(super) fn parse_and_append(
        &mut self,
        line: &str,
        column: usize,
        line_number: usize,
        options: &ParseOptions<'_>,
    ) -> Result<(), LineError> {
        self.line.parse(line).map_err(|f| {
            LineError::parse(format!("{} at column {}", f.reason, column + f.offset + 1))
        })?;
        self.check_key(line)?;
        let time = match self.line.time {
            None => self.generate_timestamp(line_number, options),
            Some(raw) => options.precision.to_timestamp(raw).ok_or_else(|| {
                LineError::parse(format!(
                    "time {raw} is out of range of nanoseconds in 64 bits"
                ))
            })?,
        };
        if let Some(cutoff) = options.cutoff.filter(|cutoff| time < *cutoff) {
            if self.line.time.is_none() {
                self.body_error.get_or_insert(Error::ClockBehind);
            }
            let reason = format!(
                "point is outside the retention period of its database: data before {} (ns since \
                 the Unix epoch) has expired",
                cutoff.0
            );
            return Err(LineError {
                kind: RejectionKind::Retention,
                reason,
                depends_on_schema: true,
            });
        }
        match self.bind(line, options)? {
            Binding::NeedsSchemaChange => Ok(()),
            Binding::Ready(table) => {
                let series = self.resolve_series(line, table);
                if self.charge_row(series, table, options) {
                    self.append(line, series, table, time, options);
                }
                Ok(())
            }
        }
    }

    /// Resolves the columns of the current line and records the missing ones as schema changes.
    ///
    /// If a field appears twice, only the type of the last value matters. Earlier values are
    /// removed on a type conflict and are overwritten otherwise.
    fn bind(&mut self, line: &str, options: &ParseOptions<'_>) -> Result<Binding, LineError> {
        match self.bind_all(line, options) {
            Err(error)
                if error.kind == RejectionKind::TypeConflict
                    && self.line.remove_overridden_fields(line) =>
            {
                self.bind_all(line, options)
            }
            binding => binding,
        }
    }

    fn bind_all(&mut self, line: &str, options: &ParseOptions<'_>) -> Result<Binding, LineError> {
        self.line_serial += 1;
        self.bound_fields.clear();
        self.tags.clear();
        let name = self.line.text(line, self.line.table);
        let mut table = LineTable {
            existing_table: self.tables.find(name),
            pending: self.schema_changes.find(name),
        };
        let pending_before = table
            .pending
            .map_or(0, |w| self.schema_changes.get(w).len());
        let mut needs_schema_change = false;
        for index in 0..self.line.tags.len() + self.line.fields.len() {
            match self.bind_column(line, index, &mut table, options) {
                Ok(exists) => needs_schema_change |= !exists,
                Err(error) => {
                    if let Some(pending) = table.pending {
                        self.schema_changes.roll_back(pending, pending_before);
                    }
                    return Err(error);
                }
            }
        }
        match table.existing_table {
            Some(existing_table) if !needs_schema_change => Ok(Binding::Ready(existing_table)),
            _ => Ok(Binding::NeedsSchemaChange),
        }
    }

    /// Resolves column `index` of the line, counting tags first and then fields. Returns whether
    /// the schema has it. If not, it is recorded as a schema change.
    fn bind_column(
        &mut self,
        line: &str,
        index: usize,
        table: &mut LineTable,
        options: &ParseOptions<'_>,
    ) -> Result<bool, LineError> {
        let tags = self.line.tags.len();
        let (name, field) = match self.line.tags.get(index) {
            Some(&(name, _)) => (name, None),
            None => {
                let (name, value) = &self.line.fields[index - tags];
                (*name, Some(value.kind()))
            }
        };
        let name = self.line.text(line, name);
        let conflict = |existing: &str| SchemaError::Conflict {
            table: self.line.text(line, self.line.table).into(),
            column: name.into(),
            existing: existing.to_owned(),
            requested: field.map_or("tag", ColumnType::name).to_owned(),
        };
        let duplicate_tag = || LineError::parse(format!("duplicate tag '{name}'"));
        if let Some(existing_table) = table.existing_table
            && let existing_table = self.tables.get(existing_table)
            && let Some(i) = existing_table.column(name)
        {
            let column = &mut existing_table.columns[i];
            match (column.kind, field) {
                (ColumnKind::Tag { .. }, None) if column.last_line == self.line_serial => {
                    return Err(duplicate_tag());
                }
                (ColumnKind::Tag { position }, None) => self.tags.push((position, index as u32)),
                (ColumnKind::Field(actual), Some(requested)) if actual == requested => {
                    self.bound_fields.push((i as u32, (index - tags) as u32))
                }
                (kind, _) => return Err(conflict(kind.name()).into()),
            }
            column.last_line = self.line_serial;
            return Ok(true);
        }
        if let Some(pending) = table.pending
            && let Some(column) = self.schema_changes.get(pending).column(name)
        {
            if column.column.field != field {
                return Err(conflict(column.column.field.map_or("tag", ColumnType::name)).into());
            }
            if field.is_none() && column.last_line == self.line_serial {
                return Err(duplicate_tag());
            }
            column.last_line = self.line_serial;
            return Ok(false);
        }
        // Copy the name, which cannot stay borrowed while the tables change. New columns are rare.
        let name = name.to_owned();
        self.add_pending_column(line, &name, field, table, options)?;
        Ok(false)
    }

    /// Records a new column as a schema change, along with its table if that is new too.
    fn add_pending_column(
        &mut self,
        line: &str,
        name: &str,
        field: Option<ColumnType>,
        table: &mut LineTable,
        options: &ParseOptions<'_>,
    ) -> Result<(), LineError> {
        validate_name("column", name)?;
        if name == TIME_COLUMN {
            return Err(LineError::parse(
                "'time' is reserved for the timestamp and cannot be a tag or field".to_owned(),
            ));
        }
        if options.limits.is_schema_full {
            return Err(SchemaError::SchemaTooLarge {
                limit: MAX_SCHEMA_BYTES,
            }
            .into());
        }
        let table_name = self.line.text(line, self.line.table);
        let pending = match table.pending {
            Some(pending) => pending,
            None => {
                if table.existing_table.is_none() {
                    validate_name("table", table_name)?;
                    let limit = options.limits.tables_per_database;
                    if self.tables.schema_table_count() + self.schema_changes.new_tables() >= limit
                    {
                        let database = options.schema.map_or_else(|| "".into(), |s| s.name.clone());
                        return Err(SchemaError::TooManyTables { database, limit }.into());
                    }
                }
                *table.pending.insert(
                    self.schema_changes
                        .add(table_name, table.existing_table.is_none()),
                )
            }
        };
        let limit = options.limits.columns_per_table;
        let existing = table
            .existing_table
            .map_or(0, |k| self.tables.get(k).columns.len());
        if existing + self.schema_changes.get(pending).len() >= limit {
            return Err(SchemaError::TooManyColumns {
                table: table_name.into(),
                limit,
            }
            .into());
        }
        self.schema_changes
            .get(pending)
            .add(name, field, self.line_serial);
        Ok(())
    }

    /// Charges the row to the cell budget of the body, and starts new batches if the table's batch
    /// has become too sparse.
    ///
    /// Every column occupies a cell in every row of its batch, so a small body with many distinct
    /// fields could otherwise exhaust memory. The return value is that of
    /// [`consume_cells`](Parser::consume_cells).
    fn charge_row(&mut self, series: usize, table: usize, options: &ParseOptions<'_>) -> bool {
        let buffer = self.buffer_of(series, table, options);
        let table = self.tables.get(table);
        let new_columns = self
            .bound_fields
            .iter()
            .filter(|(column, _)| {
                buffer.is_none_or(|p| !table.buffers[p].has_column(*column as usize))
            })
            .count();
        let values = self.bound_fields.len();
        let cells = table
            .cells_for_row(buffer, new_columns, values)
            .unwrap_or_else(|| {
                self.start_new_batches();
                values
            });
        self.consume_cells(cells, options)
    }

    /// Takes `cells` from the budget. Returns `false` if it is exhausted, which fails the whole
    /// body.
    pub(super) fn consume_cells(&mut self, cells: usize, options: &ParseOptions<'_>) -> bool {
        if cells > self.available_cells {
            self.reserve_cells(cells - self.available_cells, options);
        }
        match self.available_cells.checked_sub(cells) {
            Some(remaining) => self.available_cells = remaining,
            None => {
                // Fail the whole body: clients drop individually rejected lines, but they resend an
                // oversized body in smaller batches.
                self.body_error.get_or_insert(Error::TooSparse);
            }
        }
        self.body_error.is_none()
    }

    /// Tries to reserve at least `shortfall` more cells from admission control.
    #[cold]
    fn reserve_cells(&mut self, shortfall: usize, options: &ParseOptions<'_>) {
        let additional = shortfall
            .max(CELL_RESERVATION_STEP)
            .min(self.reservable_cells);
        let reserved = options.permit.map_or(Ok(()), |permit| {
            permit.reserve_more((additional * CELL_BYTES) as u64)
        });
        match reserved {
            Ok(()) => {
                self.available_cells += additional;
                self.reservable_cells -= additional;
            }
            Err(error) => self.body_error = Some(error),
        }
    }

    /// Rejects a line whose series key is too long, independently of the table schema. Each tag
    /// takes the length of its value plus three bytes, and one more byte per NUL.
    fn check_key(&self, line: &str) -> Result<(), LineError> {
        // A tag takes at least four bytes of text, so a key is at most twice as long as its text.
        if self.line.series_len <= MAX_SERIES_KEY_BYTES / 2 {
            return Ok(());
        }
        let values = self
            .line
            .tags
            .iter()
            .map(|&(_, value)| self.line.text(line, value).as_bytes());
        let bytes: usize = values
            .map(|value| value.len() + memchr::memchr_iter(0, value).count() + 3)
            .sum();
        match bytes <= MAX_SERIES_KEY_BYTES {
            true => Ok(()),
            false => Err(LineError::limit(format!(
                "series key of {bytes} bytes is longer than {MAX_SERIES_KEY_BYTES} bytes (limit \
                 max_series_key_bytes, fixed)"
            ))),
        }
    }

    /// Returns the series of the current line, adding it to the cache if necessary.
    fn resolve_series(&mut self, line: &str, table: usize) -> usize {
        let series_text = &line.as_bytes()[..=self.line.series_len];
        let text_hash = keyed_hash(series_text);
        if let Some(series) = self.series.find(series_text, text_hash) {
            return series;
        }
        self.key.clear();
        self.tags.sort_unstable();
        let mut position = 0;
        for &(tag, index) in &self.tags {
            self.key
                .resize(self.key.len() + usize::from(tag - position), 0);
            let (_, value) = self.line.tags[index as usize];
            write_key_component(&mut self.key, self.line.text(line, value).as_bytes());
            position = tag + 1;
        }
        let hash = routing_hash(self.tables.get(table).schema.database, &self.key);
        self.series
            .add(series_text, text_hash, table, &self.key, hash)
    }

    /// Appends the current line to the rows of its table.
    fn append(
        &mut self,
        line: &str,
        series: usize,
        table: usize,
        time: Timestamp,
        options: &ParseOptions<'_>,
    ) {
        let (buffer, series_index) = self.series_slot(series, table, options);
        let CachedTable {
            buffers: parts,
            columns,
            ..
        } = self.tables.get(table);
        let buffer = &mut parts[buffer];
        for &(column, index) in &self.bound_fields {
            let (_, value) = self.line.fields[index as usize];
            let cell = match value {
                Value::F64(v) => Cell::Bits(v.to_bits()),
                Value::I64(v) => Cell::Bits(v.cast_unsigned()),
                Value::U64(v) => Cell::Bits(v),
                Value::Bool(v) => Cell::Bits(u64::from(v)),
                Value::Str(span) => Cell::Str(self.line.text(line, span)),
            };
            let slot = buffer.slot(columns, column as usize);
            buffer.builder.put(slot, cell);
        }
        buffer
            .builder
            .end_row(series_index, time.0, self.bound_fields.len());
        self.last_shard_index = Some(buffer.shard_index);
    }

    /// Returns the shard buffer of `table` that `series` belongs to, if it has been started.
    #[inline]
    fn buffer_of(
        &mut self,
        series: usize,
        table: usize,
        options: &ParseOptions<'_>,
    ) -> Option<usize> {
        match self.series.slot(series, self.batch_epoch) {
            Some((buffer, _)) => Some(buffer),
            None => self
                .tables
                .get(table)
                .buffer_of(options.shard_index(self.series.routing_hash(series))),
        }
    }

    /// Returns the shard buffer of a series and its index in that batch. Starts the buffer if this
    /// is its first row.
    #[inline]
    pub(super) fn series_slot(
        &mut self,
        series: usize,
        table: usize,
        options: &ParseOptions<'_>,
    ) -> (usize, u32) {
        if let Some(slot) = self.series.slot(series, self.batch_epoch)
            && self.tables.get(table).buffers[slot.0].builder.rows() < MAX_ROWS
        {
            return slot;
        }
        self.add_series(series, table, options)
    }

    fn add_series(
        &mut self,
        series: usize,
        table: usize,
        options: &ParseOptions<'_>,
    ) -> (usize, u32) {
        let shard_index = options.shard_index(self.series.routing_hash(series));
        let is_full = |table: &CachedTable| {
            table
                .buffer_of(shard_index)
                .is_some_and(|buffer| table.buffers[buffer].builder.rows() == MAX_ROWS)
        };
        if is_full(self.tables.get(table)) {
            self.start_new_batches();
        }
        let rows = self.tables.get(table);
        let buffer = rows.buffer_of(shard_index).unwrap_or_else(|| {
            let (buffer, first) = rows.start_buffer(shard_index);
            if first {
                self.touched_tables.push(table as u32);
            }
            buffer
        });
        self.add_series_to(buffer, series, table, options)
    }

    /// Adds a series to a shard buffer that is already started and has capacity for another row.
    #[inline]
    pub(super) fn add_series_to(
        &mut self,
        buffer: usize,
        series: usize,
        table: usize,
        options: &ParseOptions<'_>,
    ) -> (usize, u32) {
        let key = self.series.key(series);
        let slot = (
            buffer,
            self.tables.get(table).buffers[buffer]
                .builder
                .push_series(key),
        );
        // Omitted tags take no space in the text but one byte each in the key.
        let cells = key.len() / CELL_BYTES;
        self.series.set_slot(series, self.batch_epoch, slot);
        self.consume_cells(cells, options);
        slot
    }

    /// Finishes all batches in the middle of a body. Series get new indexes in the next batches.
    #[cold]
    fn start_new_batches(&mut self) {
        self.finish_batches();
        self.batch_epoch += 1;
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
