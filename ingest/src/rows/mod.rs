//! Parses a body into [`PointBatch`]es and a list of rejected lines. The format is line protocol,
//! unless a [`Decoder`] supplies the lines of another format as records.
//!
//! [`Parser::parse`] guarantees that each line is a row of exactly one batch, is rejected with its
//! line number and a reason, or is blank or a comment. If the schema must be extended first,
//! [`ParsedBody::schema_changes`] lists the additions. An invalid line does not affect other lines.
//! The result depends only on the body and the options, never on what the parser has cached.
//!
//! `binding`, `conflicts` and `odd_values` resolve the names of a record, and `row_builder` appends
//! it. [`timestamps`] and [`record_origin`] supply the time of a record that has none. `time_text`
//! and `time_format` read times that are written as text.
//!
//! `multi_body` parses several small bodies together, which is cheaper. `append` restricts the
//! senders that are not trusted with the schema, and `attributes` the rows of attribute tables.
//! `erased` keeps out the rows of erased devices.
//!
//! The parser reads no clock, performs no I/O and commits no schema changes. Those are left to the
//! caller.

mod append;
mod attributes;
mod binding;
pub(crate) mod column_builder;
#[cfg(test)]
mod conflict_tests;
mod conflicts;
#[cfg(test)]
mod conformance_tests;
mod decoder;
mod dry_run;
mod erased;
#[cfg(test)]
mod fast_path_tests;
pub(crate) mod line_error;
mod multi_body;
pub(crate) mod numbers;
mod odd_values;
pub(crate) mod pool;
mod precision;
pub(crate) mod record;
pub mod record_origin;
mod row_builder;
mod schema_changes;
#[cfg(test)]
mod scope_tests;
pub(crate) mod series_cache;
pub(crate) mod table_cache;
pub(crate) mod temporal;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod text_values;
pub(crate) mod time_format;
pub(crate) mod time_text;
pub mod timestamps;
mod units;

use std::ops::Range;
use std::sync::Arc;

use cluster::{Access, ErasureBlock, ShardMap};
use model::schema::{ColumnChange, NewColumn};
use model::time::DAY;
use model::{Cutoffs, DatabaseSchema, PointBatch, TableSchema, Timestamp};

pub use self::append::MAX_APPEND_BODY_BYTES;
pub use self::attributes::AttributeRows;
use self::column_builder::RawCell;
pub use self::decoder::{
    Decoder, FALLBACK_TIME_KEY, JoinedMessages, LineProtocolDecoder, RecordSink, TaggedLines,
};
use self::line_error::reported_text;
pub use self::line_error::{LineError, MAX_ORIGINAL_LINE_BYTES, RejectedLine, RejectionKind};
pub use self::multi_body::{AcceptedBody, BodyInput, ParsedBodies};
pub use self::precision::Precision;
use self::record::{Record, Span, Value};
use self::record_origin::RecordOrigin;
use self::schema_changes::SchemaChanges;
use self::series_cache::{Lookahead, SeriesCache};
use self::table_cache::TableCache;
use self::text_values::QuotedNumbers;
use self::timestamps::{MICROSECOND, TimestampAllocator};
pub use self::units::{LinesWithUnits, describe_unit_conflict};
use crate::admission::AdmissionPermit;
use crate::error::Error;

/// The UTF-8 byte order mark, which some editors prepend. It is not part of the first line.
pub const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Maximum number of rejected lines that are reported individually. Further ones are only counted.
pub const MAX_REPORTED_REJECTIONS: usize = 1_000;
/// Maximum body size in bytes, because offsets into the body are 32 bits wide. The HTTP layer
/// enforces a much lower limit.
pub const MAX_BODY_BYTES: usize = 1 << 30;

/// Maximum number of cells, including nulls, in the batches of one body (1 GiB).
///
/// The budget also scales with the body size through `CELLS_PER_BYTE`. A dense body has at most one
/// cell per four bytes, and even a sparse one stays within a fixed multiple of its text. Eight
/// bytes of a series key count as one cell.
const MAX_CELLS: usize = 1 << 27;
/// Number of cells (8 MiB) that a body may have in addition to those of `CELLS_PER_BYTE`.
const BASE_CELLS: usize = 1 << 20;
const CELLS_PER_BYTE: usize = 16;
pub(crate) const CELL_BYTES: usize = 8;
/// The charge for a body's text also covers cells of the same total size, and this many more. The
/// rest are charged as bytes in flight.
const UNMETERED_CELLS: usize = 1 << 12;
/// Minimum number of cells reserved from admission control at a time.
const CELL_RESERVATION_STEP: usize = 1 << 13;

/// Cells charged per row, for its timestamp and series index.
const ROW_CELLS: usize = 2;
/// Cells charged per series of a batch, for its entries in the series cache.
const SERIES_CELLS: usize = 12;
/// Cells charged per column of a batch, for its buffers.
const COLUMN_CELLS: usize = 16;
/// Cells charged per column that a body adds to the schema.
const NEW_COLUMN_CELLS: usize = 32;

/// Maximum size in bytes of a series key, excluding absent tags (fixed limit
/// `max_series_key_bytes`). Every WAL record and in-memory structure that contains the series
/// stores the full key.
pub const MAX_SERIES_KEY_BYTES: usize = 1 << 20;
/// Default maximum line length in bytes.
pub const MAX_LINE_BYTES: usize = 1 << 20;

/// Limits enforced while parsing. Each field gives the name that its error message uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LineLimits {
    /// Maximum line length in bytes (setting `max_line_bytes`).
    pub line_bytes: usize,
    /// Maximum number of columns per table (setting `max_columns_per_table`).
    pub columns_per_table: usize,
    /// Maximum number of tables per database (limit `max_tables_per_database`).
    pub tables_per_database: usize,
    /// Whether the catalog is full, so that no tables or columns can be added (limit
    /// `max_schema_bytes`).
    pub is_schema_full: bool,
    /// Whether the catalog takes the alterations that
    /// [record origins](model::schema::Alteration::records_origin). A body must not wait for one
    /// otherwise.
    pub records_origins: bool,
}

impl Default for LineLimits {
    fn default() -> LineLimits {
        LineLimits {
            line_bytes: MAX_LINE_BYTES,
            columns_per_table: model::schema::MAX_COLUMNS_PER_TABLE,
            tables_per_database: model::schema::MAX_TABLES_PER_DATABASE,
            is_schema_full: false,
            records_origins: true,
        }
    }
}

/// The names and values of the tags that a row gets if it lacks them: the device of its sender, and
/// the sender's scope if that has one value.
pub(crate) type DefaultTags<'a> = [Option<(&'a str, &'a str)>; 2];

/// All inputs to parsing other than the body itself.
#[derive(Clone, Copy, Debug)]
pub struct ParseOptions<'a> {
    /// The unit of timestamps.
    pub precision: Precision,
    /// Arrival time of the body. A line without a timestamp gets the base timestamp, which is at or
    /// just after this time, plus its line number in nanoseconds.
    pub arrival: Timestamp,
    /// Allocator that keeps generated timestamps unique across bodies. If `None`, they are based
    /// directly on `arrival`.
    pub timestamps: Option<&'a TimestampAllocator>,
    /// This node's view of the database schema, or `None` if the database does not exist yet.
    pub schema: Option<&'a Arc<DatabaseSchema>>,
    /// The retention cutoff of the database. Older points are rejected.
    pub cutoff: Option<Timestamp>,
    /// The cutoffs that override `cutoff` for single tables, if there are any.
    pub table_cutoffs: Option<&'a Cutoffs>,
    /// Limits on lines and on schema growth.
    pub limits: LineLimits,
    /// The shard map, used to partition rows while parsing. If `None`, all rows go to one
    /// partition.
    pub map: Option<&'a ShardMap>,
    /// The admission permit of the body, if any. Parsed values are charged to it.
    pub permit: Option<&'a AdmissionPermit>,
    /// The sender, if it has only the permission `append`.
    pub appender: Option<&'a Access>,
    /// The erasures of the database. If `None`, no device counts as erased.
    pub erasures: Option<&'a ErasureBlock>,
}

impl<'a> ParseOptions<'a> {
    /// Returns the shard map index of the shard that owns the routing hash.
    #[inline]
    pub(crate) fn shard_index(&self, hash: u64) -> u32 {
        self.map.map_or(0, |map| map.position(hash) as u32)
    }

    /// Returns the table `name`, unless it is missing or hidden from the sender.
    #[inline]
    fn table(&self, name: &str) -> Option<&'a TableSchema> {
        let database = self.schema?;
        match self.appender {
            Some(appender) => appender.find_table(database, name),
            None => database.tables.get(name).map(|table| &**table),
        }
    }

    /// Returns the tags that the sender supplies for the rows of `table`.
    #[inline]
    pub(crate) fn default_tags(&self, table: &str) -> DefaultTags<'a> {
        let Some(appender) = self.appender else {
            return [None; 2];
        };
        let device = appender.device().and_then(|token| {
            let tag = appender.device_tag_of(self.schema?, table)?;
            Some((&**tag, token.device.as_str()))
        });
        let scope = appender.scope();
        [
            device,
            scope.and_then(|scope| Some((&**scope.tag(), scope.only_value()?))),
        ]
    }

    /// Returns whether the database has the option `strict_schema`.
    #[inline]
    fn is_strict(&self) -> bool {
        self.schema
            .is_some_and(|schema| schema.options.strict_schema)
    }

    /// Returns the retention cutoff of `table`, or of a new table if it is `None`.
    #[inline]
    pub(crate) fn cutoff_of(&self, table: Option<&TableSchema>) -> Option<Timestamp> {
        match (self.table_cutoffs, table) {
            (Some(cutoffs), Some(table)) => Some(cutoffs.of(table.database, table.id)),
            _ => self.cutoff,
        }
    }

    /// Returns whether `time` is further ahead of the arrival than the database or the permission
    /// `append` allows.
    #[inline]
    pub(crate) fn exceeds_future_limit(&self, time: Timestamp) -> bool {
        let limit = self
            .schema
            .and_then(|schema| schema.options.future_limit_ns);
        let exceeds = |limit: i64| time.0 > self.arrival.0.saturating_add(limit);
        limit.is_some_and(exceeds) || (self.appender.is_some() && exceeds(DAY))
    }
}

/// The result of parsing one body.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ParsedBody {
    /// One batch per table and shard, or several in order if a single one would have too many nulls
    /// or rows. Empty if the schema must change first.
    pub batches: Vec<ParsedBatch>,
    /// Total number of rows in `batches`.
    pub rows: usize,
    /// The first [`MAX_REPORTED_REJECTIONS`] rejected lines, in order.
    pub rejected: Vec<RejectedLine>,
    /// Total number of rejected lines.
    pub rejected_count: usize,
    /// Number of rejected lines that are [also rows](RejectionKind::is_stored).
    pub incomplete_rows: usize,
    /// Number of fields that were left out because they are null or a placeholder.
    pub absent_values: usize,
    /// Number of rows that are left out because their statement began before their erasure.
    pub skipped_rows: usize,
    /// Number of rejected lines of the kind [`RejectionKind::Erased`].
    pub erased_rows: usize,
    /// The first rejected line of another kind, which `rejected` may have no room for.
    pub first_invalid: Option<RejectedLine>,
    /// Whether any line was rejected because of the schema, so that a newer schema might accept it.
    pub has_schema_rejections: bool,
    /// The reason of the first rejection of the kind [`RejectionKind::MissingTable`].
    pub missing_table: Option<String>,
    /// The base timestamp of the lines without a timestamp, if there are any.
    pub base_timestamp: Option<Timestamp>,
    /// Tables and columns that valid lines use but the schema does not have. If there are any, the
    /// caller must commit them and parse the body again with the new schema.
    pub schema_changes: Vec<(Arc<str>, Vec<NewColumn>)>,
    /// Changes to columns that valid lines need, to be committed after `schema_changes`.
    pub column_changes: Vec<ColumnChange>,
    /// Set if the table of the rows may not be as the sender expects.
    pub schema_warning: Option<SchemaWarning>,
}

/// A warning about a table: it gets rows with their own times that name no device, which merge if
/// two devices send the same time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaWarning {
    /// The remedy, with the first row that names no device.
    pub line: RejectedLine,
    /// Whether the rows are stored. A sender that cannot react to an error is never refused.
    pub is_allowed: bool,
}

impl ParsedBody {
    /// Returns whether the caller must commit changes and parse the body again.
    pub fn needs_schema_change(&self) -> bool {
        !self.schema_changes.is_empty() || !self.column_changes.is_empty()
    }
}

/// The rows of one table for one shard.
#[derive(Clone, Debug, PartialEq)]
pub struct ParsedBatch {
    /// The rows.
    pub batch: PointBatch,
    /// Index of the shard in the map that the body was parsed with.
    pub shard_index: u32,
}

/// A line protocol parser with bounded caches that persist across bodies.
///
/// The caches cover one database and are cleared on a switch to another, so keep separate parsers
/// per database.
#[derive(Default)]
pub struct Parser {
    pub(crate) tables: TableCache,
    pub(crate) series: SeriesCache,
    schema_changes: SchemaChanges,
    /// The current line or record.
    pub(crate) record: Record,
    /// The error that names the fields that were left out of the current record, if any were.
    omission: Option<LineError>,
    /// The option `quoted_numbers` of the current body, if it is JSON.
    quoted_numbers: Option<QuotedNumbers>,
    /// Bytes of the string fields so far, of senders that have only the permission `append`.
    appended_text_bytes: u64,
    /// Incremented for each new set of batches. Distinguishes current series slots from stale ones.
    pub(crate) batch_epoch: u64,
    /// Incremented for each line, across bodies. Used to detect duplicate tags.
    line_serial: u64,
    /// Tables that have rows in the current body, in order of first appearance.
    touched_tables: Vec<u32>,
    /// Fields of the current line, as (column index in the table, value of the column's type).
    bound_fields: Vec<(u32, Value)>,
    /// Tags of the current line, as (position in the series key, value).
    tags: Vec<(u16, Span)>,
    pub(crate) key: Vec<u8>,
    /// Number of cells, including nulls, that are reserved and still unused.
    available_cells: usize,
    /// Number of additional cells that the current body may reserve.
    reservable_cells: usize,
    /// Number of cells that the current body may have in total.
    max_cells: usize,
    /// The error that fails the whole body, once one has occurred.
    pub(crate) body_error: Option<Error>,
    /// Number of nanoseconds that the current body can assign to its lines.
    span_ns: usize,
    /// Whether the current body has rows of attribute tables, instead of points.
    pub(crate) has_attribute_rows: bool,
    /// The [tags of every line](Decoder::line_tags) of the current body.
    pub(crate) line_tags: Vec<(String, String)>,
    /// Whether the current body consists of several messages.
    is_joined: bool,
    /// The distance from the body's base timestamp to that of its current message, in nanoseconds.
    message_offset: usize,
    /// The origin of the current message, if the body is framed.
    origin: Option<RecordOrigin>,
    /// Field values of the current line on the fast path.
    pub(crate) raw_cells: Vec<RawCell>,
    /// Tags of the current fast-path line if its series is not cached, as (position in the series
    /// key, byte range of the value).
    pub(crate) raw_tags: Vec<(u16, Range<usize>)>,
    /// Series lookups for the upcoming lines.
    pub(crate) lookahead: Lookahead,
    /// Shard map index of the most recently appended row.
    pub(crate) last_shard_index: Option<u32>,
    /// The cached series of the current record, once that has become a row.
    record_series: Option<usize>,
    parsed: ParsedBody,
    /// Whether a [dry run](Parser::dry_run) lists the rows of a body that would be refused.
    lists_refused_rows: bool,
    /// Whether the fast path is disabled.
    pub(crate) general_only: bool,
}

impl Parser {
    /// Creates a parser with empty caches.
    pub fn new() -> Parser {
        Parser::default()
    }

    /// Creates a parser that never uses the fast path. It is slow and serves as the reference in
    /// tests.
    pub fn without_fast_path() -> Parser {
        Parser {
            general_only: true,
            ..Parser::default()
        }
    }

    /// Parses a body of InfluxDB's line protocol. See [`decode`](Parser::decode).
    pub fn parse(&mut self, body: &[u8], options: &ParseOptions<'_>) -> Result<ParsedBody, Error> {
        self.decode(&LineProtocolDecoder::Influx, body, options)
    }

    /// Parses a body in the format of `decoder`.
    ///
    /// # Errors
    ///
    /// Fails if the decoder does, if the parsed values exceed the cell budget of the body or the
    /// admission limit, or if a point without a timestamp would fall before the retention cutoff.
    /// Invalid lines are not errors and are reported in the result.
    ///
    /// # Panics
    ///
    /// Panics if the body is larger than [`MAX_BODY_BYTES`].
    pub fn decode(
        &mut self,
        decoder: &dyn Decoder,
        body: &[u8],
        options: &ParseOptions<'_>,
    ) -> Result<ParsedBody, Error> {
        assert!(
            body.len() <= MAX_BODY_BYTES,
            "a body of {} bytes should have been rejected by the HTTP layer",
            body.len()
        );
        self.begin(body.len(), options);
        self.has_attribute_rows = decoder.has_attribute_rows();
        let decoded = self.for_each_message(decoder, 0..body.len(), |parser, range| {
            let message = &body[range];
            let message = message.strip_prefix(BYTE_ORDER_MARK).unwrap_or(message);
            parser.lookahead.clear();
            decoder.decode(message, &mut RecordSink::new(parser, options, None))
        });
        let parsed = self.finish();
        self.body_error.take().map_or(decoded, Err).map(|()| parsed)
    }

    fn begin(&mut self, body_bytes: usize, options: &ParseOptions<'_>) {
        if let Some(permit) = options.permit {
            // Release the cells reserved by an earlier parse of the same body.
            permit.shrink_to(body_bytes as u64);
        }
        if !self.tables.switch_schema(options.schema) {
            self.series.clear();
        }
        self.series
            .set_block_version(options.erasures.and_then(ErasureBlock::version));
        self.lookahead.clear();
        self.appended_text_bytes = 0;
        self.has_attribute_rows = false;
        self.origin = None;
        self.batch_epoch += 1;
        let limit = options
            .appender
            .map_or(MAX_CELLS, |_| append::MAX_APPEND_CELLS);
        let max_cells = limit.min(BASE_CELLS + CELLS_PER_BYTE * body_bytes);
        self.set_cell_budget(body_bytes, max_cells);
    }

    /// Allows `max_cells` cells for a text of `text_bytes`, which admission control has charged.
    fn set_cell_budget(&mut self, text_bytes: usize, max_cells: usize) {
        self.max_cells = max_cells;
        self.available_cells = max_cells.min(UNMETERED_CELLS + text_bytes / CELL_BYTES);
        self.reservable_cells = max_cells - self.available_cells;
    }

    /// Returns the approximate memory in bytes that the caches retain between bodies.
    fn retained_bytes(&self) -> usize {
        self.series.allocated_bytes() + self.tables.retained_bytes()
    }

    fn finish(&mut self) -> ParsedBody {
        self.finish_batches();
        self.series.enforce_limits();
        self.tables.enforce_limits();
        let mut parsed = std::mem::take(&mut self.parsed);
        self.schema_changes.drain_into(&mut parsed);
        if parsed.needs_schema_change() {
            parsed.batches.clear();
            parsed.rows = 0;
        }
        parsed
    }

    /// Returns the timestamp for a line that has none.
    #[inline]
    pub(crate) fn default_time(
        &mut self,
        line_number: usize,
        options: &ParseOptions<'_>,
    ) -> Result<Timestamp, LineError> {
        let Some(origin) = self.origin else {
            return Ok(self.generate_timestamp(line_number, options));
        };
        // The arrival time would differ in a replay, which would store the row twice.
        origin.time_of_row(line_number).ok_or_else(|| {
            LineError::parse(
                "missing time: the row has none, and its record has no valid timestamp; add a time, \
                 or set message.timestamp.type=LogAppendTime on the topic".to_owned(),
            )
        })
    }

    /// Returns the arrival time of a line. The first call allocates one nanosecond per
    /// body byte, which is an upper limit on the number of lines.
    fn generate_timestamp(&mut self, line_number: usize, options: &ParseOptions<'_>) -> Timestamp {
        let base_timestamp = self.parsed.base_timestamp.get_or_insert_with(|| {
            // The messages of a joined body are all aligned for their first line.
            let first_line = if self.is_joined { 1 } else { line_number };
            match options.timestamps {
                Some(timestamps) => timestamps.allocate(options.arrival, first_line, self.span_ns),
                None => options.arrival,
            }
        });
        let offset = self.message_offset + line_number;
        Timestamp(base_timestamp.0.saturating_add(offset as i64))
    }

    /// Calls `parse` with the range of each message of a body, which is the whole body unless it is
    /// [joined](JoinedMessages).
    fn for_each_message<E>(
        &mut self,
        decoder: &dyn Decoder,
        body: Range<usize>,
        mut parse: impl FnMut(&mut Parser, Range<usize>) -> Result<(), E>,
    ) -> Result<(), E> {
        decoder.line_tags().clone_into(&mut self.line_tags);
        self.line_tags.retain(|(_, value)| !value.is_empty());

        let lengths = decoder.message_lengths();
        self.is_joined = !lengths.is_empty();
        self.message_offset = 0;
        if !self.is_joined {
            self.span_ns = body.len();
            return parse(self, body);
        }

        let span = |length: &usize| length.next_multiple_of(MICROSECOND);
        self.span_ns = lengths.iter().map(span).sum();
        let mut start = body.start;
        for length in lengths {
            let end = body.end.min(start + length);
            parse(self, start.min(end)..end)?;
            self.message_offset += span(length);
            start = end + 1;
        }
        Ok(())
    }

    /// Moves the rows of all tables into the result.
    fn finish_batches(&mut self) {
        for table in self.touched_tables.drain(..) {
            self.parsed.rows += self
                .tables
                .drain_batches(table as usize, &mut self.parsed.batches);
        }
    }

    pub(crate) fn reject_line(&mut self, raw: &[u8], line_number: usize, error: LineError) {
        self.parsed.rejected_count += 1;
        self.parsed.incomplete_rows += usize::from(error.kind.is_stored());
        self.parsed.has_schema_rejections |= error.depends_on_schema;
        if error.kind == RejectionKind::MissingTable && self.parsed.missing_table.is_none() {
            self.parsed.missing_table = Some(error.reason.clone());
        }

        let is_erased = error.kind == RejectionKind::Erased;
        self.parsed.erased_rows += usize::from(is_erased);
        let is_listed = self.parsed.rejected.len() < MAX_REPORTED_REJECTIONS;
        let is_first_invalid = !is_erased && self.parsed.first_invalid.is_none();
        if !is_listed && !is_first_invalid {
            return;
        }

        let reason = match self.origin {
            Some(at) => format!(
                "{} (partition {}, offset {})",
                error.reason, at.partition, at.offset
            ),
            None => error.reason,
        };
        let line = RejectedLine {
            line_number,
            // The line of an erased device must not reach a log, here or at the sender.
            original_line: reported_text(if is_erased { &[] } else { raw }),
            reason,
            kind: error.kind,
        };
        if is_first_invalid {
            self.parsed.first_invalid = Some(line.clone());
        }
        if is_listed {
            self.parsed.rejected.push(line);
        }
    }
}
