//! The fast path: lines that look like lines before them.
//!
//! A line is taken here if its series text is known byte for byte, its fields are known columns spelled without escapes,
//! each value is plainly of its column's type, and nothing else is unusual. Then its tags are not looked at, each field's
//! name is compared with the one that followed last time, and numbers are read eight bytes at a time. Anything else,
//! good or bad, is left untouched for the general parser: nothing is stored before the whole line has been read.
//!
//! A series text that is not known becomes so here if it has known tags and no escapes. Of a fleet of millions every line is such.

use model::batch::MAX_ROWS;
use model::point::write_key_component;
use model::schema::ColumnType;
use model::{ColumnKind, routing_hash};

use super::columns::PlainCell;
use super::general::is_blank;
use super::numbers::{self, low_bytes, word};
use super::series::Ahead;
use super::tables::Table;
use super::{MAX_SERIES_KEY_BYTES, ParseOptions, Parser, Timestamp};

/// Lines whose series are looked up together.
const LINES_AHEAD: usize = 32;

/// The next lines, with their series where these are known.
#[derive(Default)]
pub(super) struct NextLines {
    lines: Vec<Ahead>,
    /// The first that had no turn yet.
    next: usize,
    /// Where the first line starts that was not looked at.
    until: usize,
}

impl NextLines {
    /// Forgets the lines of the last body.
    pub(super) fn clear(&mut self) {
        self.lines.clear();
        (self.next, self.until) = (0, 0);
    }
}

impl Parser {
    /// Takes the line that starts at `start` and gives where it ends (its newline or the end of the text), or leaves it.
    #[inline]
    pub(super) fn take_known(&mut self, text: &str, start: usize, line_number: usize, options: &ParseOptions<'_>) -> Option<usize> {
        let bytes = text.as_bytes();
        let line = self.line_ahead(bytes, start)?;
        let series_end = line.series_end;
        let (series, table_number, routing_hash) = match line.series {
            Ahead::UNKNOWN => {
                let (series, table) = self.plain_series(&text[start..=series_end], line.hash)?;
                (series, table, self.series.routing_hash(series))
            }
            series => (series, line.table, line.routing_hash),
        };
        let table = self.tables.get(table_number);
        let owner = options.owner(routing_hash);
        let part = table.part_of(owner);
        let mut at = plain_fields(table, text, series_end + 1, &mut self.plain)?;

        let mut written_time = None;
        if bytes.get(at) == Some(&b' ') {
            let (digits, written) = numbers::digits(bytes, at + 1, 0);
            if digits == 0 || digits > 19 {
                return None;
            }
            at += 1 + digits;
            written_time = Some(options.precision.instant(i64::try_from(written).ok()?)?);
        }
        let end = match bytes.get(at) {
            None | Some(b'\n') => at,
            Some(b'\r') if matches!(bytes.get(at + 1), None | Some(b'\n')) => at + 1,
            _ => return None,
        };
        let cells = table.cells_of_row(part, table.fresh(part, &self.plain), self.plain.len())?;
        if end - start > options.limits.line_bytes {
            return None;
        }
        let time = match written_time {
            Some(time) => time,
            None => self.time_of_arrival(line_number, options),
        };
        if options.cutoff.is_some_and(|cutoff| time < cutoff) {
            return None;
        }
        self.cells = self.cells.checked_sub(cells)?;
        let place = match part.filter(|&part| self.tables.get(table_number).parts[part].builder.rows() < MAX_ROWS) {
            Some(part) => self.series.place(series, self.body).unwrap_or_else(|| self.new_place_in(part, series, table_number, options)),
            None => self.place_of(series, table_number, options),
        };
        append(self.tables.get(table_number), place, time, &self.plain, text);
        self.owner_of_row = Some(owner);
        Some(end)
    }

    /// The series and the table of a series text, with its space, that was not known when it was looked up early; only where it is plain.
    #[inline(never)]
    fn plain_series(&mut self, text: &str, hash: u64) -> Option<(usize, usize)> {
        let bytes = text.as_bytes();
        if let Some(series) = self.series.find(bytes, hash) {
            return Some((series, self.series.table(series)));
        }
        if is_blank(bytes[0]) || bytes[0] == b'#' || bytes.len() > MAX_SERIES_KEY_BYTES / 2 {
            return None;
        }
        // The text's only space is its last byte.
        let mut stops = memchr::memchr3_iter(b',', b'=', b'\\', bytes).chain([bytes.len() - 1]);
        let mut end = stops.next()?;
        let number = self.tables.find(&text[..end])?;
        let table = self.tables.get(number);
        self.plain_tags.clear();
        while bytes[end] == b',' {
            let (name, equals) = (end + 1, stops.next().filter(|&at| bytes[at] == b'=')?);
            end = stops.next().filter(|&at| at > equals + 1)?;
            let ColumnKind::Tag { position } = table.columns[table.column(&text[name..equals])?].kind else { return None };
            self.plain_tags.push((position, equals + 1..end));
        }
        if bytes[end] != b' ' {
            return None;
        }
        self.plain_tags.sort_unstable_by_key(|(position, _)| *position);
        self.key.clear();
        let mut next = 0;
        for (position, value) in &self.plain_tags {
            // Nothing for a tag that stands twice.
            self.key.resize(self.key.len() + usize::from(position.checked_sub(next)?), 0);
            write_key_component(&mut self.key, &bytes[value.clone()]);
            next = position + 1;
        }
        // A key of many absent tags is kept only for a line that is taken, and counts among its body's values then.
        (self.key.len() <= bytes.len())
            .then(|| (self.series.add(bytes, hash, number, &self.key, routing_hash(table.schema.database, &self.key)), number))
    }

    /// The line that starts at `start`, if it has a series text.
    #[inline]
    fn line_ahead(&mut self, bytes: &[u8], start: usize) -> Option<Ahead> {
        if start >= self.ahead.until {
            self.look_ahead(bytes, start);
        }
        let NextLines { lines, next, .. } = &mut self.ahead;
        while lines.get(*next)?.start < start {
            *next += 1;
        }
        lines.get(*next).filter(|line| line.start == start).copied()
    }

    /// Looks up the series of the lines from `start` on. Whatever follows a newline is taken for a line: within a text it is
    /// one whose turn never comes.
    #[inline(never)]
    fn look_ahead(&mut self, bytes: &[u8], start: usize) {
        let NextLines { lines, next, until } = &mut self.ahead;
        lines.clear();
        (*next, *until) = (0, start);
        for _ in 0..LINES_AHEAD {
            let line = *until;
            // A newline first: no space of this line. Behind a backslash the space is a letter; an empty series text is a blank.
            let Some(len) = memchr::memchr2(b' ', b'\n', &bytes[line..]) else {
                *until = bytes.len();
                break;
            };
            let series_end = line + len;
            if len > 0 && bytes[series_end] == b' ' && bytes[series_end - 1] != b'\\' {
                lines.push(Ahead::new(line, series_end));
            }
            *until = memchr::memchr(b'\n', &bytes[series_end..]).map_or(bytes.len(), |rest| series_end + rest + 1);
        }
        self.series.find_all(bytes, lines);
    }
}

/// Appends a row to a part, of the series that has this number there.
#[inline(never)]
fn append(table: &mut Table, (part, number): (usize, u32), time: Timestamp, cells: &[PlainCell], text: &str) {
    let part = &mut table.parts[part];
    for &PlainCell { column, bits } in cells {
        let place = part.place(&table.columns, column as usize);
        part.builder.put_plain(place, bits, text);
    }
    part.builder.end_row(number, time.0, cells.len());
}

/// Reads the fields from `at` on into `cells` and gives where they end. Not inlined: by itself its loop fits the registers.
#[inline(never)]
fn plain_fields(table: &mut Table, text: &str, mut at: usize, cells: &mut Vec<PlainCell>) -> Option<usize> {
    let bytes = text.as_bytes();
    let mut column = table.first;
    cells.clear();
    loop {
        let key = match table.keys.get(column as usize) {
            Some(key) if key.matches(bytes, at) => key,
            _ => {
                column = look_up(table, text, at, cells.last().map(|before| before.column))?;
                &table.keys[column as usize]
            }
        };
        let (bits, end) = plain_value(bytes, at + usize::from(key.len), key.kind)?;
        cells.push(PlainCell { column, bits });
        if bytes.get(end) != Some(&b',') {
            return Some(end);
        }
        (column, at) = (key.next, end + 1);
    }
}

/// The column of a field that did not follow `before` last time, found by its name; next time it is expected.
#[cold]
fn look_up(table: &mut Table, text: &str, at: usize, before: Option<u32>) -> Option<u32> {
    let end = at + text.as_bytes()[at..].iter().position(|b| matches!(b, b'=' | b',' | b' ' | b'\\' | b'\n'))?;
    let column = table.column(&text[at..end]).filter(|&column| table.keys[column].matches(text.as_bytes(), at))? as u32;
    match before {
        None => table.first = column,
        Some(before) => table.keys[before as usize].next = column,
    }
    Some(column)
}

/// The value at `at` as bits, and where it ends; only where it is spelled as a value of this type.
#[inline]
fn plain_value(bytes: &[u8], at: usize, kind: ColumnType) -> Option<(u64, usize)> {
    match kind {
        ColumnType::F64 => {
            let (value, end) = numbers::plain_float(bytes, at)?;
            Some((value.to_bits(), end))
        }
        ColumnType::I64 => {
            let (value, end) = numbers::plain_integer(bytes, at)?;
            Some((value as u64, end))
        }
        ColumnType::U64 => {
            let (count, value) = numbers::digits(bytes, at, 0);
            ((1..=19).contains(&count) && bytes.get(at + count) == Some(&b'u')).then_some((value, at + count + 1))
        }
        ColumnType::Bool => {
            let token = word(bytes, at);
            // One letter, without a branch on which: that cannot be foreseen.
            let letter = token as u8 | 0x20;
            if ((letter == b't') | (letter == b'f')) & ((token >> 8) as u8 <= b',') {
                return Some((u64::from(letter == b't'), at + 1));
            }
            let is = |name: &[u8]| token & low_bytes(name.len()) == word(name, 0);
            let (value, len) = match token as u8 {
                b't' if is(b"true") => (1, 4),
                b'f' if is(b"false") => (0, 5),
                b'T' if is(b"TRUE") || is(b"True") => (1, 4),
                b'F' if is(b"FALSE") || is(b"False") => (0, 5),
                _ => return None,
            };
            Some((value, at + len))
        }
        ColumnType::Str => {
            if bytes.get(at) != Some(&b'"') {
                return None;
            }
            let len = bytes[at + 1..].iter().position(|b| matches!(b, b'"' | b'\\' | b'\n'))?;
            let start = at + 1;
            (bytes[start + len] == b'"').then_some(((start as u64) << 32 | len as u64, start + len + 1))
        }
    }
}
