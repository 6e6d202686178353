//! Fast path for rows whose columns the table already has, with the same types.
//!
//! The series and the time of such a row are appended at once. Its fields follow later, one column at
//! a time for a whole run of rows. Any other row, valid or not, ends the run and becomes a record.

use arrow::array::{Array, Int64Array};
use model::batch::MAX_ROWS;
use model::point::write_key_component;
use model::schema::MAX_EXACT_INTEGER;
use model::{ColumnKind, DatabaseId, Timestamp, routing_hash};

use super::cells::Cells;
use super::checks::RowChecks;
use super::{Layout, Role, Slice};
use crate::rows::column_builder::Cell;
use crate::rows::record::Span;
use crate::rows::{CELL_BYTES, MAX_SERIES_KEY_BYTES, Parser, Precision, RecordSink};

/// Minimum number of rows for which binding the columns pays off.
const MIN_ROWS: usize = 16;

struct TagColumn<'a> {
    name: Span,
    /// The position in the series key.
    position: u16,
    is_device: bool,
    cells: &'a Cells,
}

struct FieldColumn<'a> {
    /// The index in the table.
    column: usize,
    cells: &'a Cells,
}

/// The totals of the fields of one row.
#[derive(Clone, Copy, Default)]
struct RowTotals {
    values: usize,
    text_bytes: usize,
    /// Whether a value must be rejected, or needs a schema change.
    has_odd_value: bool,
}

/// The part of the current run that belongs to one shard buffer.
#[derive(Default)]
struct PendingRows {
    /// The rows whose fields have not been appended.
    rows: Vec<usize>,
    /// The fields that the buffer has no column for. `None` until the run reaches the buffer.
    missing_fields: Option<Vec<usize>>,
}

/// The columns of one slice, bound to those of their table.
pub(super) struct FastPath<'a> {
    layout: &'a Layout,
    table: usize,
    database: DatabaseId,
    cutoff: Option<Timestamp>,
    /// Maximum total length of the tags and strings of a row.
    max_text_bytes: usize,
    times: &'a Int64Array,
    unit: Precision,
    /// The tags in the order of the series key.
    tags: Vec<TagColumn<'a>>,
    fields: Vec<FieldColumn<'a>>,
    totals: Vec<RowTotals>,
    previous_series: Option<usize>,
    /// The current run, by the index of the shard buffer.
    pending: Vec<PendingRows>,
    /// The buffers that the run has reached.
    reached_buffers: Vec<usize>,
}

impl<'a> FastPath<'a> {
    /// Binds the columns of `slice`. Returns `None` if all its rows must become records.
    pub(super) fn bind(
        layout: &'a Layout,
        slice: &'a Slice,
        sink: &mut RecordSink<'_>,
    ) -> Option<FastPath<'a>> {
        let options = sink.options();
        let table_name = layout.name(layout.table);
        let device_tag = sink.device_tag(table_name);
        let parser = sink.parser();
        if slice.rows < MIN_ROWS
            || parser.general_only
            || parser.has_attribute_rows
            || options.appender.is_some()
        {
            return None;
        }
        let table_index = parser.tables.find(table_name)?;
        let table = &*parser.tables.get(table_index);
        if table.schema.is_attribute_table || table.has_temporal_fields {
            return None;
        }

        let mut time = None;
        let mut tags = Vec::new();
        let mut fields = Vec::new();
        let mut is_bound = vec![false; table.columns.len()];
        for source in &slice.columns {
            let cells = &source.cells;
            if let Role::Time(unit) = source.role {
                time = Some((cells, unit));
                continue;
            }

            let column = usize::from(source.name.column?);
            if std::mem::replace(&mut is_bound[column], true) {
                return None;
            }
            match (source.role, table.columns[column].kind) {
                (Role::Tag, ColumnKind::Tag { position }) => tags.push(TagColumn {
                    name: source.name,
                    position,
                    is_device: Some(layout.name(source.name)) == device_tag,
                    cells,
                }),
                (Role::Field, ColumnKind::Field(kind)) if kind == cells.kind() => {
                    fields.push(FieldColumn { column, cells });
                }
                _ => return None,
            }
        }
        let Some((Cells::I64(times), unit)) = time else {
            return None;
        };
        tags.sort_unstable_by_key(|tag| tag.position);

        let mut totals = vec![RowTotals::default(); slice.rows];
        for field in &fields {
            add_to_totals(
                &mut totals,
                field.cells,
                table.columns[field.column].can_widen,
            );
        }

        Some(FastPath {
            layout,
            table: table_index,
            database: table.schema.database,
            cutoff: options.cutoff_of(Some(&table.schema)),
            // A byte of a tag takes at most five in the series key.
            max_text_bytes: options.limits.line_bytes.min(MAX_SERIES_KEY_BYTES / 5),
            times,
            unit,
            tags,
            fields,
            totals,
            previous_series: None,
            pending: Vec::new(),
            reached_buffers: Vec::new(),
        })
    }

    /// Adds `row`, which is row `number` of the stream, to the run. Returns `None` if it must become
    /// a record, after the run has [ended](Self::end_run).
    #[inline]
    pub(super) fn try_append(
        &mut self,
        row: usize,
        number: usize,
        checks: Option<&mut RowChecks<'_>>,
        sink: &mut RecordSink<'_>,
    ) -> Option<()> {
        let options = sink.options();
        let totals = self.totals[row];
        if totals.values == 0 || totals.has_odd_value || self.times.is_null(row) {
            return None;
        }
        let raw = self.times.value(row);
        let time = self.unit.to_timestamp(raw)?;
        if self.cutoff.is_some_and(|cutoff| time < cutoff)
            || options.exceeds_future_limit(time)
            || self
                .unit
                .detect_coarser_unit(raw, options.arrival)
                .is_some()
        {
            return None;
        }

        let max_tag_bytes = self.max_text_bytes.checked_sub(totals.text_bytes)?;
        let (tag_bytes, has_device) = self.write_key(row, max_tag_bytes, &mut sink.parser().key)?;
        let needs_record =
            |checks: &RowChecks<'_>| checks.needs_record(has_device, tag_bytes > 0, sink);
        if (self.layout.device_tag.is_some() && !has_device)
            || checks.as_deref().is_some_and(needs_record)
        {
            return None;
        }

        let parser = sink.parser();
        let series = self.find_series(parser);
        if !parser.is_unblocked(series, time, options) {
            return None;
        }
        let shard_index = options.shard_index(parser.series.routing_hash(series));
        let (buffer, row_cells) = self.find_buffer(row, shard_index, parser)?;

        if let Some(checks) = checks {
            if checks.compares_rows() {
                self.start_record(row, sink);
            }
            checks.accept_unique(self.layout, time, number, sink)?;
        }

        let parser = sink.parser();
        parser.last_shard_index = None;
        let text_cells = (tag_bytes + totals.text_bytes) / CELL_BYTES;
        if parser.consume_cells(row_cells + text_cells, options) {
            let slot = parser.series.slot(series, parser.batch_epoch);
            let (_, series_index) =
                slot.unwrap_or_else(|| parser.add_series_to(buffer, series, self.table, options));
            let builder = &mut parser.tables.get(self.table).buffers[buffer].builder;
            builder.end_row(series_index, time.0, totals.values);
            self.pending[buffer].rows.push(row);
            parser.last_shard_index = Some(shard_index);
        }
        sink.track_row();
        Some(())
    }

    /// Appends the fields of the rows of the run.
    pub(super) fn end_run(&mut self, sink: &mut RecordSink<'_>) {
        let table = sink.parser().tables.get(self.table);
        for index in self.reached_buffers.drain(..) {
            let pending = &mut self.pending[index];
            let buffer = &mut table.buffers[index];
            for field in &self.fields {
                if !buffer.has_column(field.column) {
                    continue;
                }

                let slot = buffer.slot(&table.columns, field.column);
                let builder = &mut buffer.builder;
                let rows = &pending.rows;
                match field.cells {
                    Cells::F64(array) => builder.put_last_rows(slot, rows, |row| {
                        bits_at(array, row, array.value(row).to_bits())
                    }),
                    Cells::I64(array) => builder.put_last_rows(slot, rows, |row| {
                        bits_at(array, row, array.value(row).cast_unsigned())
                    }),
                    Cells::U64(array) => builder
                        .put_last_rows(slot, rows, |row| bits_at(array, row, array.value(row))),
                    Cells::Bool(array) => builder.put_last_rows(slot, rows, |row| {
                        bits_at(array, row, array.value(row).into())
                    }),
                    texts => {
                        builder.put_last_rows(slot, rows, |row| texts.text_at(row).map(Cell::Str))
                    }
                }
            }
            pending.rows.clear();
            pending.missing_fields = None;
        }
    }

    /// Replaces `key` by the series key of `row`. Returns the total length of its tags, and whether
    /// it has the device tag. Returns `None` if that length exceeds `max_bytes`.
    #[inline]
    fn write_key(&self, row: usize, max_bytes: usize, key: &mut Vec<u8>) -> Option<(usize, bool)> {
        key.clear();
        let mut bytes = 0;
        let mut has_device = false;
        let mut next_position = 0;
        for (tag, value) in self.tags_of(row) {
            bytes += value.len();
            if bytes > max_bytes {
                return None;
            }
            has_device |= tag.is_device;
            key.resize(key.len() + usize::from(tag.position - next_position), 0);
            write_key_component(key, value.as_bytes());
            next_position = tag.position + 1;
        }
        Some((bytes, has_device))
    }

    /// Starts a record with only the tags of `row`.
    #[inline]
    fn start_record(&self, row: usize, sink: &mut RecordSink<'_>) {
        let record = sink.begin_record();
        for (tag, value) in self.tags_of(row) {
            let value = record.copy(value);
            record.tags.push((tag.name, value));
        }
    }

    #[inline]
    fn tags_of(&self, row: usize) -> impl Iterator<Item = (&TagColumn<'a>, &'a str)> {
        self.tags.iter().filter_map(move |tag| {
            let value = tag.cells.text_at(row)?;
            (!value.is_empty()).then_some((tag, value))
        })
    }

    /// Returns the series of the parser's key. Streams are often ordered by series.
    #[inline]
    fn find_series(&mut self, parser: &mut Parser) -> usize {
        let key = &parser.key[..];
        let series = match self.previous_series {
            Some(previous) if parser.series.key(previous) == key => previous,
            _ => parser
                .series
                .find_or_add_key(self.table, key, || routing_hash(self.database, key)),
        };
        self.previous_series = Some(series);
        series
    }

    /// Returns the buffer of a shard, and the cells that `row` takes in it. Returns `None` if the row
    /// would start a batch or a column.
    #[inline]
    fn find_buffer(
        &mut self,
        row: usize,
        shard_index: u32,
        parser: &mut Parser,
    ) -> Option<(usize, usize)> {
        let table = &*parser.tables.get(self.table);
        let index = table.buffer_of(shard_index)?;
        let buffer = &table.buffers[index];
        if self.pending.len() <= index {
            self.pending.resize_with(index + 1, PendingRows::default);
        }

        let fields = &self.fields;
        let missing = self.pending[index].missing_fields.get_or_insert_with(|| {
            self.reached_buffers.push(index);
            (0..fields.len())
                .filter(|field| !buffer.has_column(fields[*field].column))
                .collect()
        });
        let starts_column = missing
            .iter()
            .any(|field| !fields[*field].cells.is_null(row));
        if starts_column || buffer.builder.rows() == MAX_ROWS {
            return None;
        }
        let cells = table.cells_for_row(Some(index), 0, self.totals[row].values)?;
        Some((index, cells))
    }
}

/// Returns the cell for `bits`, unless `row` of `array` is null.
#[inline]
fn bits_at(array: &impl Array, row: usize, bits: u64) -> Option<Cell<'static>> {
    array.is_valid(row).then_some(Cell::Bits(bits))
}

/// Adds a field to the totals of each row. `can_widen` is that of its column.
fn add_to_totals(totals: &mut [RowTotals], cells: &Cells, can_widen: bool) {
    /// `is_odd` has an item for each row, which is `None` if its value is null.
    fn add(totals: &mut [RowTotals], is_odd: impl Iterator<Item = Option<bool>>) {
        for (row, is_odd) in totals.iter_mut().zip(is_odd) {
            row.values += usize::from(is_odd.is_some());
            row.has_odd_value |= is_odd == Some(true);
        }
    }

    let is_large = |magnitude: u64| can_widen && magnitude > MAX_EXACT_INTEGER;
    match cells {
        Cells::F64(array) => add(totals, array.iter().map(|value| Some(!value?.is_finite()))),
        Cells::I64(array) => {
            let magnitudes = array.iter().map(|value| value.map(i64::unsigned_abs));
            add(totals, magnitudes.map(|value| value.map(is_large)));
        }
        Cells::U64(array) => add(totals, array.iter().map(|value| value.map(is_large))),
        Cells::Bool(array) => add(totals, array.iter().map(|value| value.and(Some(false)))),
        Cells::Str(_) | Cells::View(_) | Cells::Dictionary(_) => {
            for (row, totals) in totals.iter_mut().enumerate() {
                if let Some(text) = cells.text_at(row) {
                    totals.values += 1;
                    totals.text_bytes += text.len();
                }
            }
        }
    }
}
