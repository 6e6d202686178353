//! Line protocol: the text of a body to [`PointBatch`]es, plus the lines refused and why.
//!
//! [`Parser::parse`] promises: every line of the body is either a row of exactly one batch, or refused with its number and
//! reason, or empty or a comment; or the schema has to grow first, and then [`Parsed::needs`] says by what. One bad line
//! harms no other. The answer depends on the body and the options alone, not on what the parser has seen before.
//!
//! Two ways lead to it: `template.rs` reads the lines that look like lines before them, in place and without looking at
//! their tags; `general.rs` knows the whole grammar and takes every other line apart for `row.rs`. Both agree on every
//! input. The grammar, sentence by sentence, is in `docs/line-protocol.md`.
//!
//! Small bodies are cheaper together: `bundle.rs`.
//!
//! It has no clock, does no IO, and agrees on nothing: that is its caller's business.

#[cfg(test)]
mod agreement;
mod bundle;
mod columns;
mod general;
mod numbers;
#[cfg(test)]
mod oracle;
mod precision;
mod refused;
mod row;
mod series;
mod tables;
mod template;
#[cfg(test)]
mod tests;
mod wanted;

use std::ops::Range;
use std::sync::Arc;

use cluster::ShardMap;
use model::schema::NewColumn;
use model::{DatabaseSchema, PointBatch, Timestamp};

pub use self::bundle::{Body, ParsedBundle, Taken};
pub use self::precision::Precision;
pub use self::refused::{MAX_ORIGINAL_LINE_BYTES, RefusedKind, RefusedLine};

use crate::admission::Admitted;
use crate::error::Error;
use crate::instants::Instants;

use self::columns::PlainCell;
use self::general::{Line, is_blank, line_end, lines_taken};
use self::refused::Refusal;
use self::series::Series;
use self::tables::Tables;
use self::template::NextLines;
use self::wanted::Wanted;

/// What some editors begin a text with; no part of its first line.
pub(crate) const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Refused lines that are told one by one; of the others only the count is kept.
pub const MAX_REFUSED_TOLD: usize = 1_000;
/// Bytes of one body: offsets into it are 32 bits wide. The door refuses long before.
pub const MAX_BODY_BYTES: usize = 1 << 30;

/// Values, absent ones too, that the batches of one body may hold (1 GiB), and their share by the body's size: a dense
/// body has one for every four bytes or more, a sparse one of this share still fits in a large multiple of its text. Eight
/// bytes of a series key count as one.
const MAX_CELLS: usize = 1 << 27;
/// Of these so many are free (8 MiB); the bytes of all others count among what is in flight.
const FREE_CELLS: usize = 1 << 20;
const CELLS_PER_BYTE: usize = 16;
const CELL_BYTES: usize = 8;
/// Values whose bytes are asked for at a time.
const CELLS_AT_ONCE: usize = 1 << 16;

/// Bytes of one series key, absent tags not counted; limit `max_series_key_bytes`, fixed. A key stands whole in every record
/// of the log, and in memory, that has its series.
pub const MAX_SERIES_KEY_BYTES: usize = 1 << 20;
/// Bytes of one line where nothing else is set.
pub const MAX_LINE_BYTES: usize = 1 << 20;

/// What a body may not exceed; each with the name that its error tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LineLimits {
    /// Bytes of one line; setting `max_line_bytes`.
    pub line_bytes: usize,
    /// Columns of one table; limit `max_columns_per_table`.
    pub columns_per_table: usize,
    /// Tables of one database; limit `max_tables_per_database`.
    pub tables_per_database: usize,
    /// Whether there may be no new tables and columns at all; limit `max_schema_bytes`.
    pub full_schema: bool,
}

impl Default for LineLimits {
    fn default() -> LineLimits {
        LineLimits {
            line_bytes: MAX_LINE_BYTES,
            columns_per_table: model::schema::MAX_COLUMNS_PER_TABLE,
            tables_per_database: model::schema::MAX_TABLES_PER_DATABASE,
            full_schema: false,
        }
    }
}

/// All that a body's meaning depends on besides its bytes.
#[derive(Clone, Copy, Debug)]
pub struct ParseOptions<'a> {
    /// The unit of written times.
    pub precision: Precision,
    /// When the body arrived; a line without time gets this plus its line number in nanoseconds.
    pub arrival: Timestamp,
    /// What hands out the nanoseconds of such lines, so that no other body has the same; with `None` they follow `arrival`.
    pub instants: Option<&'a Instants>,
    /// The database as this node knows it, or `None` if there is no such database yet.
    pub schema: Option<&'a Arc<DatabaseSchema>>,
    /// Lines before this instant are refused.
    pub cutoff: Option<Timestamp>,
    /// What a body may not exceed.
    pub limits: LineLimits,
    /// To which shard each device belongs, so that rows need not be told apart later; with `None` all go together.
    pub map: Option<&'a ShardMap>,
    /// The body's share of what may be in flight, where that is bounded: its values count too.
    pub admitted: Option<&'a Admitted>,
}

impl ParseOptions<'_> {
    /// The position of the shard that a routing hash belongs to.
    #[inline]
    fn owner(&self, hash: u64) -> u32 {
        self.map.map_or(0, |map| map.position(hash) as u32)
    }
}

/// What a body says.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Parsed {
    /// The rows, a batch a table and shard; several, in order, where one would hold too many absent values or rows. Empty where
    /// `needs` is not.
    pub batches: Vec<ParsedBatch>,
    /// Rows of all batches.
    pub rows: usize,
    /// The first [`MAX_REFUSED_TOLD`] lines that were refused, in order.
    pub refused: Vec<RefusedLine>,
    /// How many lines were refused.
    pub refused_lines: usize,
    /// Whether any was refused because of the schema: a newer one may take it.
    pub schema_refuses: bool,
    /// What the times of lines that bring none were counted from, if there are any.
    pub counted_from: Option<Timestamp>,
    /// Tables and columns that well-formed lines use and the schema lacks. If there are any: agree on them, then parse
    /// the body again with the new schema.
    pub needs: Vec<(Arc<str>, Vec<NewColumn>)>,
}

/// The rows of one table that go to one shard.
#[derive(Clone, Debug, PartialEq)]
pub struct ParsedBatch {
    /// The rows.
    pub batch: PointBatch,
    /// The shard's position in the map that the body was parsed with.
    pub owner: u32,
}

/// Reads bodies; keeps between them what makes the next one cheap, within bounds.
///
/// It remembers one database: turning to another forgets what was remembered, so keep parsers by database.
#[derive(Default)]
pub struct Parser {
    tables: Tables,
    series: Series,
    wanted: Wanted,
    line: Line,
    /// Numbers bodies, to tell this one's marks from older ones.
    body: u64,
    /// Numbers lines over all bodies, likewise.
    serial: u64,
    /// Tables with rows in this body, in order of their first.
    touched: Vec<u32>,
    /// The fields of the line at hand: column of the table, place in the line.
    bound: Vec<(u32, u32)>,
    /// The tags of the line at hand: position in the key, place in the line.
    tags: Vec<(u16, u32)>,
    key: Vec<u8>,
    /// How many more values, absent ones too, the batches of this body may hold.
    cells: usize,
    /// How many more may be asked for after these.
    cells_to_ask_for: usize,
    /// Why nothing of this body is taken, once that is so.
    refusal: Option<Error>,
    /// Bytes of this body.
    body_bytes: usize,
    /// The values of the line at hand on the fast path.
    plain: Vec<PlainCell>,
    /// Its tags, where its series is new: position in the key, place of the value in the line.
    plain_tags: Vec<(u16, Range<usize>)>,
    /// The series of the next lines, looked up early.
    ahead: NextLines,
    /// The position of the shard that the last row goes to.
    owner_of_row: Option<u32>,
    parsed: Parsed,
    /// Whether every line goes the general way.
    general_only: bool,
}

impl Parser {
    /// A parser that remembers nothing yet.
    pub fn new() -> Parser {
        Parser::default()
    }

    /// A parser that reads every line the general way: slow, and the measure of the other.
    pub fn without_fast_path() -> Parser {
        Parser { general_only: true, ..Parser::default() }
    }

    /// Reads a body. An error: its values are more than any body may become, or than may be in flight now.
    ///
    /// # Panics
    ///
    /// If the body is larger than [`MAX_BODY_BYTES`].
    pub fn parse(&mut self, body: &[u8], options: &ParseOptions<'_>) -> Result<Parsed, Error> {
        assert!(body.len() <= MAX_BODY_BYTES, "a body of {} bytes should have been refused at the door", body.len());
        self.begin(body.len(), options);
        let text = std::str::from_utf8(body).ok();
        let known = text.filter(|_| !self.general_only);
        let mut at = if body.starts_with(BYTE_ORDER_MARK) { BYTE_ORDER_MARK.len() } else { 0 };
        let mut line_number = 1;
        while at < body.len() && self.refusal.is_none() {
            if let Some(text) = known
                && let Some(end) = self.take_known(text, at, line_number, options)
            {
                line_number += 1;
                at = end + 1;
                continue;
            }
            let end = line_end(body, at);
            self.line(body, text, at, end, line_number, options);
            line_number += 1 + memchr::memchr_iter(b'\n', &body[at..end]).count();
            at = end + 1;
        }
        let parsed = self.finish();
        self.refusal.take().map_or(Ok(parsed), Err)
    }

    fn begin(&mut self, body_bytes: usize, options: &ParseOptions<'_>) {
        if let Some(admitted) = options.admitted {
            // An earlier parse of the same body has left its values.
            admitted.give_back_beyond(body_bytes as u64);
        }
        if !self.tables.turn_to(options.schema) {
            self.series.clear();
        }
        self.ahead.clear();
        self.body += 1;
        self.cells = FREE_CELLS;
        self.cells_to_ask_for = MAX_CELLS.min(FREE_CELLS + CELLS_PER_BYTE * body_bytes) - FREE_CELLS;
        self.body_bytes = body_bytes;
    }

    fn finish(&mut self) -> Parsed {
        self.end_batches();
        self.series.bound();
        self.tables.bound();
        let mut parsed = std::mem::take(&mut self.parsed);
        parsed.needs = self.wanted.take();
        if !parsed.needs.is_empty() {
            parsed.batches.clear();
            parsed.rows = 0;
        }
        parsed
    }

    /// The time of a line that brings none. The first one takes room for all: a body has no more lines than bytes.
    fn time_of_arrival(&mut self, line_number: usize, options: &ParseOptions<'_>) -> Timestamp {
        let counted_from = self.parsed.counted_from.get_or_insert_with(|| match options.instants {
            Some(instants) => instants.take(options.arrival, self.body_bytes),
            None => options.arrival,
        });
        Timestamp(counted_from.0.saturating_add(line_number as i64))
    }

    /// Moves all tables' rows out.
    fn end_batches(&mut self) {
        for table in self.touched.drain(..) {
            self.parsed.rows += self.tables.take(table as usize, &mut self.parsed.batches);
        }
    }

    /// Reads the line `start..end` of the body the general way, whatever it is. Whether it holds a point or was meant to.
    fn line(&mut self, body: &[u8], text: Option<&str>, start: usize, end: usize, line_number: usize, options: &ParseOptions<'_>) -> bool {
        let raw = &body[start..end];
        let raw = raw.strip_suffix(b"\r").unwrap_or(raw);
        let blanks = raw.iter().take_while(|&&b| is_blank(b)).count();
        if matches!(raw.get(blanks), None | Some(b'#')) {
            return false;
        }
        let trailing = raw.iter().rev().take_while(|&&b| is_blank(b)).count();
        let trimmed = start + blanks..start + raw.len() - trailing;
        let taken = if raw.len() > options.limits.line_bytes {
            let limit = options.limits.line_bytes;
            let (bytes, taken) = (raw.len(), lines_taken(raw));
            Err(Refusal::limit(format!("line of {bytes} bytes{taken} is longer than {limit} bytes (setting max_line_bytes)")))
        } else {
            match text.map_or_else(|| std::str::from_utf8(&body[trimmed.clone()]), |text| Ok(&text[trimmed.clone()])) {
                Ok(line) => self.take(line, blanks, line_number, options),
                Err(error) => Err(Refusal::parse(format!("invalid UTF-8 at column {}", blanks + error.valid_up_to() + 1))),
            }
        };
        if let Err(refusal) = taken {
            self.refuse(raw, line_number, refusal);
        }
        true
    }

    fn refuse(&mut self, raw: &[u8], line_number: usize, refusal: Refusal) {
        self.parsed.refused_lines += 1;
        self.parsed.schema_refuses |= refusal.is_of_schema;
        if self.parsed.refused.len() == MAX_REFUSED_TOLD {
            return;
        }
        let mut cut = raw.len().min(MAX_ORIGINAL_LINE_BYTES);
        while cut < raw.len() && cut > 0 && raw[cut] & 0xc0 == 0x80 {
            cut -= 1;
        }
        let original_line = String::from_utf8_lossy(&raw[..cut]).into_owned();
        let Refusal { kind, mut reason, .. } = refusal;
        // A string that lacks its closing quote ends at the next one, however many lines on that is.
        let taken = lines_taken(raw);
        if kind == RefusedKind::Parse && !reason.contains(&taken) {
            reason.push_str(&taken);
        }
        self.parsed.refused.push(RefusedLine { line_number, original_line, reason, kind });
    }
}
