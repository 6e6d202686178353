//! Converts the current record into a table row: resolves its timestamp, columns and series, and
//! appends its values.
//!
//! A record adds no row unless all of it is valid, or its error is of the kind `OmittedFields`.

use model::batch::MAX_ROWS;
use model::point::write_key_component;
use model::schema::{ATTRIBUTE_TIME, sql_name};
use model::time::CoarserUnit;
use model::view::MaterializedView;
use model::{TableSchema, Timestamp, keyed_hash, routing_hash};

use super::append::wrong_owner;
use super::column_builder::Cell;
use super::line_error::{LineError, RejectionKind};
use super::record::Value;
use super::table_cache::{CachedTable, cells_for_first_row};
use super::{
    CELL_BYTES, CELL_RESERVATION_STEP, MAX_SERIES_KEY_BYTES, ParseOptions, Parser, SERIES_CELLS,
};
use crate::error::Error;

impl Parser {
    /// Appends the row of the current record, whose spans refer to `source`. `series_text` is the
    /// text under which its series may be cached, including the trailing space.
    pub(crate) fn append_record(
        &mut self,
        source: &str,
        mut series_text: Option<&[u8]>,
        number: usize,
        options: &ParseOptions<'_>,
    ) -> Result<(), LineError> {
        if let Some(appender) = options.appender {
            self.omission = None;
            let table = self.record.text(source, self.record.table);
            for tag in options.default_tags(table).into_iter().flatten() {
                if self.record.add_missing_tag(source, tag) {
                    // From another sender, the same text is another series.
                    series_text = None;
                }
            }
            self.check_append_target(appender, source, options)?;
            self.limit_appended_text();
        }
        self.check_key(source)?;
        let Some(time) = self.resolve_time(source, number, options)? else {
            return Ok(());
        };
        if let Some(table) = self.bind(source, options)? {
            let series = self.resolve_series(source, series_text, table);
            if let Some(appender) = options.appender
                && !self.may_append(appender, series, table)
            {
                return Err(wrong_owner(
                    appender,
                    "write to a table whose rows have no device tag",
                ));
            }
            if self.charge_row(series, table, options) {
                self.append(source, series, table, time, options);
                self.record_series = Some(series);
            }
            if options.appender.is_some()
                && let Some(omission) = self.omission.take()
            {
                return Err(omission);
            }
        }
        Ok(())
    }

    /// Appends another row of the current record, with its new time and with `value` in its only
    /// field. Appends nothing if the record waits for a schema change.
    pub(super) fn repeat_record(
        &mut self,
        source: &str,
        value: f64,
        number: usize,
        options: &ParseOptions<'_>,
    ) -> Result<(), LineError> {
        let time = self.resolve_time(source, number, options)?;
        let Some((time, series)) = time.zip(self.record_series) else {
            return Ok(());
        };
        let [(_, Value::F64(field))] = &mut self.bound_fields[..] else {
            // The column takes only whole numbers.
            self.record.fields[0].1 = Value::F64(value);
            return self.append_record(source, None, number, options);
        };
        *field = value;

        let table = self.series.table(series);
        if self.charge_row(series, table, options) {
            self.append(source, series, table, time, options);
        }
        Ok(())
    }

    /// Returns the timestamp of the current record, if the database accepts it. Returns `None` if
    /// the record is left out without an error.
    fn resolve_time(
        &mut self,
        source: &str,
        number: usize,
        options: &ParseOptions<'_>,
    ) -> Result<Option<Timestamp>, LineError> {
        if self.has_attribute_rows {
            let is_admitted = self.admit_record(source, None, options)?;
            return Ok(is_admitted.then_some(ATTRIBUTE_TIME));
        }

        let time = match self.record.time {
            None => self.default_time(number, options)?,
            Some((raw, precision)) => precision.to_timestamp(raw).ok_or_else(|| {
                LineError::parse(format!(
                    "time {raw} is out of range of nanoseconds in 64 bits"
                ))
            })?,
        };
        // This precedes the other checks, whose errors would record the line.
        if !self.admit_record(source, Some(time), options)? {
            return Ok(None);
        }

        if let Some((raw, precision)) = self.record.time
            && let Some(unit) = precision.detect_coarser_unit(raw, options.arrival)
        {
            return Err(missing_precision(raw, unit));
        }

        let is_from_clock = self.record.time.is_none() && self.origin.is_none();
        let find_table = || {
            let name = self.record.text(source, self.record.table);
            options.schema?.tables.get(name).map(|table| &**table)
        };
        let table = options.table_cutoffs.and_then(|_| find_table());
        if let Some(cutoff) = options.cutoff_of(table).filter(|cutoff| time < *cutoff) {
            if is_from_clock {
                self.body_error.get_or_insert(Error::ClockBehind);
            }
            return Err(LineError {
                kind: RejectionKind::Retention,
                reason: describe_expiry(time, cutoff, find_table(), options),
                depends_on_schema: true,
            });
        }

        if !is_from_clock && options.exceeds_future_limit(time) {
            let limit = match options.appender {
                Some(_) => "more than a day ahead, or beyond",
                None => "beyond",
            };
            let reason = format!(
                "time {} (ns since the Unix epoch) is {limit} the future_limit of its database: \
                 check the sender's clock and the precision",
                time.0
            );
            return Err(LineError {
                depends_on_schema: true,
                ..LineError::limit(reason)
            });
        }

        Ok(Some(time))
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
        let columns = self.bound_fields.iter().map(|(column, _)| *column);
        let new_columns = table.count_new_columns(buffer, columns);
        let values = self.bound_fields.len();
        let cells = table
            .cells_for_row(buffer, new_columns, values)
            .unwrap_or_else(|| {
                self.start_new_batches();
                cells_for_first_row(values)
            });
        self.consume_cells(cells, options)
    }

    /// Takes `cells` from the budget. Returns `false` if it is exhausted, which fails the whole
    /// body.
    #[inline]
    pub(crate) fn consume_cells(&mut self, cells: usize, options: &ParseOptions<'_>) -> bool {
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
    fn check_key(&self, source: &str) -> Result<(), LineError> {
        let tags = &self.record.tags;
        let upper_bound: usize = tags.iter().map(|(_, value)| 2 * value.bytes() + 3).sum();
        if upper_bound <= MAX_SERIES_KEY_BYTES {
            return Ok(());
        }
        let values = tags
            .iter()
            .map(|&(_, value)| self.record.text(source, value).as_bytes());
        let bytes: usize = values
            .map(|value| value.len() + memchr::memchr_iter(0, value).count() + 3)
            .sum();
        if bytes <= MAX_SERIES_KEY_BYTES {
            Ok(())
        } else {
            Err(LineError::limit(format!(
                "series key of {bytes} bytes is longer than {MAX_SERIES_KEY_BYTES} bytes (limit \
                 max_series_key_bytes, fixed)"
            )))
        }
    }

    /// Returns the series of the current record, adding it to the cache if necessary.
    fn resolve_series(&mut self, source: &str, series_text: Option<&[u8]>, table: usize) -> usize {
        let hashed_text = series_text.map(|text| (text, keyed_hash(text)));
        if let Some(series) = hashed_text.and_then(|(text, hash)| self.series.find(text, hash)) {
            return series;
        }

        self.key.clear();
        self.tags.sort_unstable_by_key(|(position, _)| *position);
        let mut position = 0;
        for &(tag, value) in &self.tags {
            self.key
                .resize(self.key.len() + usize::from(tag - position), 0);
            write_key_component(&mut self.key, self.record.text(source, value).as_bytes());
            position = tag + 1;
        }

        let database = self.tables.get(table).schema.database;
        match hashed_text {
            Some((text, hash)) => self.series.add(
                text,
                hash,
                table,
                &self.key,
                routing_hash(database, &self.key),
            ),
            None => self
                .series
                .find_or_add_key(table, &self.key, || routing_hash(database, &self.key)),
        }
    }

    /// Appends the current record to the rows of its table.
    fn append(
        &mut self,
        source: &str,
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

        for &(column, value) in &self.bound_fields {
            let cell = match value {
                Value::F64(v) => Cell::Bits(v.to_bits()),
                Value::I64(v) => Cell::Bits(v.cast_unsigned()),
                Value::U64(v) => Cell::Bits(v),
                Value::Bool(v) => Cell::Bits(u64::from(v)),
                Value::Str(span) => Cell::Str(self.record.text(source, span)),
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
    pub(crate) fn series_slot(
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
            let buffer = rows.start_buffer(shard_index);
            if buffer == 0 {
                self.touched_tables.push(table as u32);
            }
            buffer
        });
        self.add_series_to(buffer, series, table, options)
    }

    /// Adds a series to a shard buffer that is already started and has capacity for another row.
    #[inline]
    pub(crate) fn add_series_to(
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
        let cells = SERIES_CELLS + key.len() / CELL_BYTES;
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

/// Returns the error for the time `raw`, which is in `unit` although its request does not say so.
#[cold]
fn missing_precision(raw: i64, unit: CoarserUnit) -> LineError {
    LineError::parse(format!(
        "{}: add that parameter to the URL, or --precision {} to alluvium write; if 1970 is \
         meant, use precision=ns",
        unit.describe(raw),
        unit.precision()
    ))
}

/// Explains why a point of `table` at `time`, which is before `cutoff`, is rejected.
#[cold]
fn describe_expiry(
    time: Timestamp,
    cutoff: Timestamp,
    table: Option<&TableSchema>,
    options: &ParseOptions<'_>,
) -> String {
    let cutoff = cutoff.0;
    let age = options.arrival.0.saturating_sub(time.0);
    let view = table.and_then(|table| table.visible_views().chain(&table.views).next());
    let load = |view: &MaterializedView| {
        format!(
            "write it to another table, and run ALTER MATERIALIZED VIEW {} LOAD FROM that table",
            sql_name(&view.definition.name)
        )
    };
    if let (Some(database), Some(table), Some(view)) = (options.schema, table, view)
        && database
            .retention_of(table)
            .is_none_or(|period| age <= period)
    {
        let name = &view.definition.name;
        let remedy = if view.is_hidden {
            "write it to another table, or purge the view with PURGE DROPPED and its id in \
             system.dropped, which loses the view's history"
                .to_owned()
        } else {
            load(view)
        };
        return format!(
            "point is in a frozen bucket of the materialized view '{name}', whose rows before \
             {cutoff} (ns since the Unix epoch) were removed by an earlier retention: {remedy}"
        );
    }

    let has_own = table.is_some_and(|table| table.retention.is_some());
    let owner = if has_own { "table" } else { "database" };
    let message = format!(
        "point is outside the retention period of its {owner}: data before {cutoff} (ns since the \
         Unix epoch) has expired"
    );
    match view.filter(|view| !view.is_hidden) {
        Some(view) => format!(
            "{message}; to add it to a materialized view, {}",
            load(view)
        ),
        None => message,
    }
}
