//! Fast path for lines that resemble earlier lines.
//!
//! A line qualifies if its series text is cached byte for byte, its fields are existing columns
//! without escapes, and each value is a simple literal of its column's type. The tags are then not
//! parsed, each field name is compared with the one that followed last time, and numbers are read
//! eight bytes at a time. Any other line, valid or not, is left to the general parser. Nothing is
//! appended until the whole line has been read.
//!
//! A series text that is not cached qualifies too, if `series_text` can parse it.

use model::Timestamp;
use model::batch::MAX_ROWS;
use model::schema::{ColumnType, MAX_EXACT_INTEGER};

use crate::rows::column_builder::RawCell;
use crate::rows::numbers::{self, load_word, low_bytes_mask};
use crate::rows::series_cache::{Lookahead, LookaheadLine};
use crate::rows::table_cache::{CachedTable, FieldMatcher};
use crate::rows::{ParseOptions, Parser};

/// Number of lines whose series are looked up together.
const LOOKAHEAD_LINES: usize = 32;

impl Parser {
    /// Tries to parse and append the line at `start`. Returns its end (the offset of its newline or
    /// the end of the text), or `None` if the general parser must handle it.
    #[inline]
    pub(super) fn try_fast_path(
        &mut self,
        text: &str,
        start: usize,
        line_number: usize,
        options: &ParseOptions<'_>,
    ) -> Option<usize> {
        let bytes = text.as_bytes();
        let line = self.lookahead_line(bytes, start)?;
        let series_end = line.series_end;
        let (series, table_index, routing_hash) = match line.series {
            LookaheadLine::UNKNOWN => {
                let (series, table) = self.resolve_uncached_series(text, &line)?;
                (series, table, self.series.routing_hash(series))
            }
            series => (series, line.table, line.routing_hash),
        };
        if let Some(appender) = options.appender
            && !self.may_append(appender, series, table_index)
        {
            return None;
        }

        let table = self.tables.get(table_index);
        let shard_index = options.shard_index(routing_hash);
        let buffer = table.buffer_of(shard_index);
        let mut at = scan_fields(table, text, series_end + 1, &mut self.raw_cells)?;

        let mut explicit_time = None;
        if bytes.get(at) == Some(&b' ') {
            let (digits, raw) = numbers::scan_digits(bytes, at + 1, 0);
            if digits == 0 || digits > 19 {
                return None;
            }
            at += 1 + digits;
            let raw = i64::try_from(raw).ok()?;
            let precision = options.precision;
            if precision
                .detect_coarser_unit(raw, options.arrival)
                .is_some()
            {
                return None;
            }
            explicit_time = Some(precision.to_timestamp(raw)?);
        }

        let end = match bytes.get(at) {
            None | Some(b'\n') => at,
            Some(b'\r') if matches!(bytes.get(at + 1), None | Some(b'\n')) => at + 1,
            _ => return None,
        };

        let cells = table.cells_for_row(
            buffer,
            table.count_new_columns(buffer, self.raw_cells.iter().map(|cell| cell.column)),
            self.raw_cells.len(),
        )?;
        let cutoff = options.cutoff_of(Some(&table.schema));
        if end - start > options.limits.line_bytes || table.schema.is_attribute_table {
            return None;
        }

        let time = match explicit_time {
            Some(time) => time,
            None => self.default_time(line_number, options).ok()?,
        };
        if cutoff.is_some_and(|cutoff| time < cutoff) || options.exceeds_future_limit(time) {
            return None;
        }
        if !self.is_unblocked(series, time, options) {
            return None;
        }

        if !self.consume_cells(cells, options) {
            return None;
        }
        let slot = match buffer.filter(|&buffer| {
            self.tables.get(table_index).buffers[buffer].builder.rows() < MAX_ROWS
        }) {
            Some(buffer) => self
                .series
                .slot(series, self.batch_epoch)
                .unwrap_or_else(|| self.add_series_to(buffer, series, table_index, options)),
            None => self.series_slot(series, table_index, options),
        };

        append(
            self.tables.get(table_index),
            slot,
            time,
            &self.raw_cells,
            text,
        );
        self.last_shard_index = Some(shard_index);
        Some(end)
    }

    /// Returns the lookahead entry of the line at `start`, if that line has a series text.
    #[inline]
    fn lookahead_line(&mut self, bytes: &[u8], start: usize) -> Option<LookaheadLine> {
        if start >= self.lookahead.scanned_until {
            self.fill_lookahead(bytes, start);
        }
        let Lookahead { lines, next, .. } = &mut self.lookahead;
        while lines.get(*next)?.start < start {
            *next += 1;
        }
        lines.get(*next).filter(|line| line.start == start).copied()
    }

    /// Looks up the series of the lines from `start` onwards. Every newline is assumed to start a
    /// line. Entries that turn out to be inside a string are never consumed.
    #[inline(never)]
    fn fill_lookahead(&mut self, bytes: &[u8], start: usize) {
        let Lookahead {
            lines,
            next,
            scanned_until,
        } = &mut self.lookahead;
        lines.clear();
        (*next, *scanned_until) = (0, start);

        for _ in 0..LOOKAHEAD_LINES {
            let line = *scanned_until;
            // Skip the line if it has no space, if its first space is escaped, or if it starts with
            // a blank.
            let Some(len) = memchr::memchr2(b' ', b'\n', &bytes[line..]) else {
                *scanned_until = bytes.len();
                break;
            };

            let series_end = line + len;
            if len > 0 && bytes[series_end] == b' ' && bytes[series_end - 1] != b'\\' {
                lines.push(LookaheadLine::new(line, series_end));
            }
            *scanned_until = memchr::memchr(b'\n', &bytes[series_end..])
                .map_or(bytes.len(), |rest| series_end + rest + 1);
        }

        self.series.find_all(bytes, lines);
    }
}

/// Appends a row to a shard buffer, for the series with the given index in that batch.
#[inline(never)]
fn append(
    table: &mut CachedTable,
    (buffer, series_index): (usize, u32),
    time: Timestamp,
    cells: &[RawCell],
    text: &str,
) {
    let buffer = &mut table.buffers[buffer];
    for &RawCell { column, bits } in cells {
        let slot = buffer.slot(&table.columns, column as usize);
        buffer.builder.put_raw(slot, bits, text);
    }
    buffer.builder.end_row(series_index, time.0, cells.len());
}

/// Parses the fields at `at` into `cells` and returns their end offset. Not inlined, so that the
/// loop fits in registers.
#[inline(never)]
fn scan_fields(
    table: &mut CachedTable,
    text: &str,
    mut at: usize,
    cells: &mut Vec<RawCell>,
) -> Option<usize> {
    let bytes = text.as_bytes();
    let mut column = table.first_field;
    cells.clear();

    loop {
        let matcher = match table.matchers.get(column as usize) {
            Some(matcher) if matcher.matches(bytes, at) => matcher,
            _ => {
                column = look_up_field(
                    table,
                    text,
                    at,
                    cells.last().map(|previous| previous.column),
                )?;
                &table.matchers[column as usize]
            }
        };

        let (bits, end) = scan_value(bytes, at + usize::from(matcher.len), matcher)?;
        cells.push(RawCell { column, bits });
        if bytes.get(end) != Some(&b',') {
            return Some(end);
        }
        (column, at) = (matcher.next, end + 1);
    }
}

/// Looks up a mispredicted field by name and records it as the successor of `previous`.
#[cold]
fn look_up_field(
    table: &mut CachedTable,
    text: &str,
    at: usize,
    previous: Option<u32>,
) -> Option<u32> {
    let end = at
        + text.as_bytes()[at..]
            .iter()
            .position(|b| matches!(b, b'=' | b',' | b' ' | b'\\' | b'\n'))?;
    let column = table
        .column(&text[at..end])
        .filter(|&column| table.matchers[column].matches(text.as_bytes(), at))?
        as u32;
    match previous {
        None => table.first_field = column,
        Some(previous) => table.matchers[previous as usize].next = column,
    }
    Some(column)
}

/// Parses the value at `at` if it is a simple literal that `field` takes as it is. Returns its bits
/// and end offset.
#[inline]
fn scan_value(bytes: &[u8], at: usize, field: &FieldMatcher) -> Option<(u64, usize)> {
    let is_allowed = |magnitude: u64| magnitude <= MAX_EXACT_INTEGER || !field.can_widen;
    match field.kind {
        ColumnType::F64 => {
            let (value, end) = numbers::scan_float(bytes, at)?;
            Some((value.to_bits(), end))
        }
        ColumnType::I64 => {
            let (value, end) = numbers::scan_integer(bytes, at)?;
            is_allowed(value.unsigned_abs()).then_some((value as u64, end))
        }
        ColumnType::U64 => {
            let (count, value) = numbers::scan_digits(bytes, at, 0);
            ((1..=19).contains(&count) && bytes.get(at + count) == Some(&b'u') && is_allowed(value))
                .then_some((value, at + count + 1))
        }
        ColumnType::Bool => {
            let token = load_word(bytes, at);
            // Handle single letters without branching on the value, which is unpredictable.
            let letter = token as u8 | 0x20;
            if ((letter == b't') | (letter == b'f')) & ((token >> 8) as u8 <= b',') {
                return Some((u64::from(letter == b't'), at + 1));
            }

            let is_token = |name: &[u8]| token & low_bytes_mask(name.len()) == load_word(name, 0);
            let (value, len) = match token as u8 {
                b't' if is_token(b"true") => (1, 4),
                b'f' if is_token(b"false") => (0, 5),
                b'T' if is_token(b"TRUE") || is_token(b"True") => (1, 4),
                b'F' if is_token(b"FALSE") || is_token(b"False") => (0, 5),
                _ => return None,
            };
            Some((value, at + len))
        }
        ColumnType::Str => {
            if bytes.get(at) != Some(&b'"') {
                return None;
            }
            let len = bytes[at + 1..]
                .iter()
                .position(|b| matches!(b, b'"' | b'\\' | b'\n'))?;
            let start = at + 1;
            (bytes[start + len] == b'"')
                .then_some(((start as u64) << 32 | len as u64, start + len + 1))
        }
    }
}
