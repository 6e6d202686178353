//! The interface between a wire format and the write path.
//!
//! A decoder only splits a body into records. The [`RecordSink`] does the rest in the same way for
//! every format: timestamps, limits, schema conflicts, partitioning by shard and rejections.

use std::fmt::Debug;
use std::sync::{Arc, LazyLock};

use model::schema::{Alteration, DEFAULT_ROUTING_TAG, TIME_COLUMN};
use model::{Column, ColumnKind, ColumnType, TableSchema, Timestamp};

use super::line_error::LineError;
use super::record::Record;
use super::record_origin::RecordOrigin;
use super::text_values::QuotedNumbers;
use super::{
    CELL_BYTES, MAX_APPEND_BODY_BYTES, MAX_REPORTED_REJECTIONS, ParseOptions, Parser, Precision,
    SchemaWarning,
};
use crate::error::Error;

/// The key that holds the time if no `time_key` is set and a message has no `time`.
pub const FALLBACK_TIME_KEY: &str = "timestamp";

/// Splits the bodies of one format into records.
pub trait Decoder: Debug + Send + Sync + 'static {
    /// Passes every record of `body` to `sink`, to be appended or rejected. The result must depend
    /// only on the arguments, because a body is decoded again after a schema change.
    ///
    /// # Errors
    ///
    /// Fails if the body cannot be split into records. None of them is stored in that case.
    fn decode(&self, body: &[u8], sink: &mut RecordSink<'_>) -> Result<(), Error>;

    /// Returns the settings that affect the rows of a body. They are part of its idempotency key.
    fn settings(&self) -> Vec<&str>;

    /// Returns the dialect if the format is line protocol, which is parsed across coalesced bodies.
    fn as_line_protocol(&self) -> Option<LineProtocolDecoder> {
        None
    }

    /// Returns the names and values of the tags that every line of line protocol gets.
    fn line_tags(&self) -> &[(String, String)] {
        &[]
    }

    /// Returns the sizes of the messages of a body, if it is [joined](JoinedMessages).
    fn message_lengths(&self) -> &[usize] {
        &[]
    }

    /// Returns whether the records are [rows of attribute tables](super::AttributeRows).
    fn has_attribute_rows(&self) -> bool {
        false
    }

    /// Returns whether a small body may be parsed together with others.
    fn can_coalesce(&self) -> bool {
        !self.has_attribute_rows()
    }
}

/// The decoder for one body that consists of several messages, separated by newlines. Each is decoded
/// like a body of its own, and so gets an arrival time that is a whole microsecond.
#[derive(Debug)]
pub struct JoinedMessages {
    /// The decoder of each message.
    pub decoder: Arc<dyn Decoder>,
    /// The size of each message in bytes.
    pub lengths: Vec<usize>,
}

impl Decoder for JoinedMessages {
    fn decode(&self, message: &[u8], sink: &mut RecordSink<'_>) -> Result<(), Error> {
        self.decoder.decode(message, sink)
    }

    fn settings(&self) -> Vec<&str> {
        self.decoder.settings()
    }

    fn as_line_protocol(&self) -> Option<LineProtocolDecoder> {
        self.decoder.as_line_protocol()
    }

    fn line_tags(&self) -> &[(String, String)] {
        self.decoder.line_tags()
    }

    fn message_lengths(&self) -> &[usize] {
        &self.lengths
    }
}

/// The decoder for line protocol whose lines all have these tags, as (name, value). A line with
/// another value is rejected. An empty value is no tag.
#[derive(Debug)]
pub struct TaggedLines(pub Vec<(String, String)>);

impl Decoder for TaggedLines {
    fn decode(&self, body: &[u8], sink: &mut RecordSink<'_>) -> Result<(), Error> {
        LineProtocolDecoder::Influx.decode(body, sink)
    }

    fn settings(&self) -> Vec<&str> {
        let tags = self.0.iter();
        tags.flat_map(|(name, value)| ["=", name, value]).collect()
    }

    fn as_line_protocol(&self) -> Option<LineProtocolDecoder> {
        Some(LineProtocolDecoder::Influx)
    }

    fn line_tags(&self) -> &[(String, String)] {
        &self.0
    }
}

/// The decoder for line protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LineProtocolDecoder {
    /// The syntax of InfluxDB.
    Influx,
    /// The syntax of QuestDB, which adds escapes and timestamp fields.
    QuestDb,
}

impl LineProtocolDecoder {
    /// Returns the instance for a [`WriteRequest`](crate::WriteRequest).
    pub fn shared(self) -> &'static Arc<dyn Decoder> {
        static INFLUX: LazyLock<Arc<dyn Decoder>> =
            LazyLock::new(|| Arc::new(LineProtocolDecoder::Influx));
        static QUESTDB: LazyLock<Arc<dyn Decoder>> =
            LazyLock::new(|| Arc::new(LineProtocolDecoder::QuestDb));
        match self {
            LineProtocolDecoder::Influx => LazyLock::force(&INFLUX),
            LineProtocolDecoder::QuestDb => LazyLock::force(&QUESTDB),
        }
    }
}

impl Decoder for LineProtocolDecoder {
    fn decode(&self, body: &[u8], sink: &mut RecordSink<'_>) -> Result<(), Error> {
        sink.parser.parse_lines(body, *self, sink.options);
        Ok(())
    }

    fn settings(&self) -> Vec<&str> {
        Vec::new()
    }

    fn as_line_protocol(&self) -> Option<LineProtocolDecoder> {
        Some(*self)
    }
}

/// Receives the records of one body. A table that is hidden from the sender appears to be missing.
pub struct RecordSink<'a> {
    parser: &'a mut Parser,
    options: &'a ParseOptions<'a>,
    /// In a coalesced parse, receives the shard map index of each row.
    shard_indexes: Option<&'a mut Vec<u32>>,
    /// Whether some record did not become a row.
    has_skipped: bool,
}

impl<'a> RecordSink<'a> {
    pub(crate) fn new(
        parser: &'a mut Parser,
        options: &'a ParseOptions<'a>,
        shard_indexes: Option<&'a mut Vec<u32>>,
    ) -> RecordSink<'a> {
        RecordSink {
            parser,
            options,
            shard_indexes,
            has_skipped: false,
        }
    }

    pub(super) fn has_skipped(&self) -> bool {
        self.has_skipped
    }

    pub(crate) fn options(&self) -> &'a ParseOptions<'a> {
        self.options
    }

    /// Returns the parser, for a fast path that appends rows without records. It must
    /// [track](Self::track_row) each.
    #[inline]
    pub(crate) fn parser(&mut self) -> &mut Parser {
        self.parser
    }

    /// Returns whether the decoder should stop, because no further record can change the outcome.
    #[inline]
    pub(crate) fn is_done(&self) -> bool {
        self.parser.body_error.is_some() || (self.has_skipped && self.shard_indexes.is_some())
    }

    /// Returns the names that are tags of `table` without being declared: the routing tag, the
    /// device tag, and the tags that the table already has.
    pub(crate) fn implied_tags(&self, table: &str) -> Vec<&'a str> {
        let Some(database) = self.options.schema else {
            return vec![DEFAULT_ROUTING_TAG];
        };
        let tags = self.options.table(table).map(TableSchema::tags);
        let names = tags.into_iter().flatten().map(|tag| &*tag.name);
        let names = names.chain([&*database.routing_tag]);
        names.chain(self.device_tag(table)).collect()
    }

    /// Returns whether the database has the option `strict_schema`.
    pub(crate) fn is_strict(&self) -> bool {
        self.options.is_strict()
    }

    /// Returns the device tag of `table`, unless that is set to `none`.
    pub(crate) fn device_tag(&self, table: &str) -> Option<&'a str> {
        let Some(database) = self.options.schema else {
            return Some(DEFAULT_ROUTING_TAG);
        };
        let tag = match self.options.appender {
            Some(appender) => appender.device_tag_of(database, table),
            None => database.device_tag_of(table),
        };
        tag.map(|tag| &**tag)
    }

    /// Returns `table` as it is before this body.
    pub(crate) fn committed_table(&self, table: &str) -> Option<&'a TableSchema> {
        self.options.table(table)
    }

    /// Returns whether `table` has a tag, or an earlier record of the body adds one.
    pub(crate) fn has_tags(&self, table: &str) -> bool {
        let committed = || self.options.table(table);
        let current = self.parser.schema_changes.draft(table).or_else(committed);
        current.is_some_and(|table| table.columns().iter().any(Column::is_tag))
    }

    /// Records that the new `table` is one series, if the body creates it without tags.
    pub(crate) fn record_one_series(&mut self, table: &str) {
        if self.options.limits.records_origins
            && self.parser.schema_changes.draft(table).is_some()
            && !self.has_tags(table)
        {
            self.parser
                .schema_changes
                .draft_mut(table, None)
                .is_one_series = true;
        }
    }

    /// Returns whether anonymous records become rows, because a dry run lists a refused body.
    pub(crate) fn lists_refused_rows(&self) -> bool {
        self.parser.lists_refused_rows
    }

    /// Returns whether `table` does not exist before this body.
    pub(crate) fn is_new_table(&self, table: &str) -> bool {
        self.options.table(table).is_none()
    }

    /// Returns the column `name` of `table`, also if an earlier record of the body adds it.
    fn column(&self, table: &str, name: &str) -> Option<&Column> {
        let committed = || self.options.table(table);
        let current = self.parser.schema_changes.draft(table).or_else(committed);
        current?.column(name)
    }

    /// Returns whether `table` has the column `name`, or an earlier record of the body adds it.
    pub(crate) fn has_column(&self, table: &str, name: &str) -> bool {
        self.column(table, name).is_some()
    }

    /// Like [`has_column`](Self::has_column), for a field of strings.
    pub(crate) fn has_text_column(&self, table: &str, name: &str) -> bool {
        self.column(table, name)
            .is_some_and(|column| column.kind == ColumnKind::Field(ColumnType::Str))
    }

    /// Returns whether `table` takes its time from [`FALLBACK_TIME_KEY`].
    pub(crate) fn has_timestamp_key(&self, table: &str) -> bool {
        let committed = || self.options.table(table);
        let current = self.parser.schema_changes.draft(table).or_else(committed);
        current.is_some_and(|table| table.has_timestamp_key)
    }

    /// Records that a row of `table` has taken its time from [`FALLBACK_TIME_KEY`]. Returns `false`
    /// if the sender cannot, or if the table has that column, where other senders may keep uptimes.
    pub(crate) fn record_timestamp_key(&mut self, table: &str) -> bool {
        let may_record = self.options.appender.is_none()
            && self.options.limits.records_origins
            && !self.parser.has_attribute_rows;
        if !may_record || self.has_column(table, FALLBACK_TIME_KEY) {
            return false;
        }

        let committed = self.options.schema.and_then(|db| db.tables.get(table));
        let changes = &mut self.parser.schema_changes;
        if committed.is_none() && changes.draft(table).is_none() {
            return false;
        }
        let draft = changes.draft_mut(table, committed);
        draft.alter(TIME_COLUMN, Alteration::RecordTimestampKey);
        // A coalesced parse commits no change.
        self.has_skipped = true;
        true
    }

    /// Sets the option `quoted_numbers` of the body.
    pub(crate) fn set_quoted_numbers(&mut self, option: Option<QuotedNumbers>) {
        self.parser.quoted_numbers = option;
    }

    /// Sets the warning of the body, unless it has one.
    pub(crate) fn warn(&mut self, warning: SchemaWarning) {
        self.parser.parsed.schema_warning.get_or_insert(warning);
    }

    /// Records the unit of a field, if `table` has it. Fails if the field has another unit.
    pub(super) fn record_unit(
        &mut self,
        table: &str,
        field: &str,
        unit: &str,
    ) -> Result<(), Error> {
        self.parser.record_unit(table, field, unit, self.options)
    }

    /// Returns the timestamp that record `number` gets if it has none.
    pub(crate) fn arrival_of(&mut self, number: usize) -> Result<Timestamp, LineError> {
        self.parser.default_time(number, self.options)
    }

    /// Starts the next value of a [framed](crate::formats::framed) body.
    #[inline]
    pub(crate) fn begin_frame(&mut self, origin: RecordOrigin) {
        self.parser.lookahead.clear();
        self.parser.origin = Some(origin);
    }

    /// Returns whether the message is the value of a frame.
    #[inline]
    pub(crate) fn is_framed(&self) -> bool {
        self.parser.origin.is_some()
    }

    /// Returns the time at which the message arrived here or, if it is framed, in its log.
    pub(crate) fn message_arrival(&self) -> Timestamp {
        let logged = self.parser.origin.and_then(|origin| origin.time_of_row(1));
        logged.unwrap_or(self.options.arrival)
    }

    /// Charges text that occurs once in the body and is used by many records.
    #[inline]
    pub(crate) fn charge_bytes(&mut self, bytes: usize) {
        self.parser.consume_cells(bytes / CELL_BYTES, self.options);
    }

    /// Looks up the value for [`Span::column`](super::record::Span::column).
    pub(crate) fn column_index(&mut self, table: &str, column: &str) -> Option<u16> {
        let table = self.parser.tables.find(table)?;
        u16::try_from(self.parser.tables.get(table).column(column)?).ok()
    }

    /// Starts a record, which the decoder fills in.
    #[inline]
    pub(crate) fn begin_record(&mut self) -> &mut Record {
        self.parser.record.clear();
        self.parser.record_series = None;
        &mut self.parser.record
    }

    /// Returns the current record.
    #[inline]
    pub(crate) fn record(&self) -> &Record {
        &self.parser.record
    }

    /// Returns the current record for changing.
    pub(crate) fn record_mut(&mut self) -> &mut Record {
        &mut self.parser.record
    }

    /// Sets the time of the current record.
    #[inline]
    pub(crate) fn set_time(&mut self, time: Option<Timestamp>) {
        self.parser.record.time = time.map(|time| (time.0, Precision::Nanosecond));
    }

    /// Appends the current record, whose spans refer to `source`. `number` is its 1-based position
    /// in the body. The decoder passes an error on to [`reject`](Self::reject).
    #[inline]
    pub(crate) fn append(&mut self, source: &str, number: usize) -> Result<(), LineError> {
        let is_row = !self.parser.record.fields.is_empty() || self.parser.has_attribute_rows;
        if !is_row && self.parser.record.absent_values == 0 {
            return Err(LineError::parse(
                "no field: a record needs a value that is not a tag, the time or null".to_owned(),
            ));
        }

        // A dictionary or a repeated prefix expands to much more text than it takes in the body.
        let cells = self.parser.record.copied_bytes() / CELL_BYTES;
        self.parser.last_shard_index = None;
        if self.parser.consume_cells(cells, self.options) && is_row {
            self.parser
                .append_record(source, None, number, self.options)?;
        }

        self.parser.parsed.absent_values += self.parser.record.absent_values;
        self.track_row();
        Ok(())
    }

    /// Appends the current record again as record `number`, with another time and value. Its tags
    /// are not resolved again. [`append`](Self::append) must have accepted it, with one float field.
    #[inline]
    pub(crate) fn repeat(
        &mut self,
        source: &str,
        number: usize,
        time: (i64, Precision),
        value: f64,
    ) -> Result<(), LineError> {
        self.parser.record.time = Some(time);
        self.parser.last_shard_index = None;
        self.parser
            .repeat_record(source, value, number, self.options)?;
        self.track_row();
        Ok(())
    }

    /// Counts a value that is left out without starting a record.
    pub(crate) fn count_absent_value(&mut self) {
        self.parser.parsed.absent_values += 1;
    }

    /// Records the shard of the current record, or that it did not become a row.
    #[inline]
    pub(crate) fn track_row(&mut self) {
        match (self.parser.last_shard_index, &mut self.shard_indexes) {
            (None, _) => self.has_skipped = true,
            (Some(index), Some(indexes)) => indexes.push(index),
            (Some(_), None) => {}
        }
    }

    /// Fails if decoded values of `bytes` in total could never be accepted. A decoder calls it
    /// before it expands values that are stored once and used many times.
    pub(crate) fn ensure_can_fit(&self, bytes: u64) -> Result<(), Error> {
        if self.options.appender.is_some() && bytes > MAX_APPEND_BODY_BYTES {
            return Err(Error::AppendTooLarge);
        }
        if let Some(permit) = self.options.permit {
            permit.ensure_can_fit(bytes)?;
        }
        if bytes / CELL_BYTES as u64 > self.parser.max_cells as u64 {
            return Err(Error::TooSparse);
        }
        Ok(())
    }

    /// Returns whether the text of the next rejected record would be reported.
    pub(crate) fn reports_rejections(&self) -> bool {
        self.parser.parsed.rejected.len() < MAX_REPORTED_REJECTIONS
    }

    /// Rejects record `number`, whose text is `original`.
    pub(crate) fn reject(&mut self, original: &[u8], number: usize, error: LineError) {
        self.has_skipped = true;
        self.parser.reject_line(original, number, error);
    }
}
