//! The JSON decoder: each row of a message is one point of a fixed table.
//!
//! `records` splits a body into objects and `scanner` lists their members. `rows` flattens them, and
//! `senml` resolves SenML. This module turns the rows into tags, fields and the time, as specified
//! in `docs/reference/json.md`.

mod names;
mod overwrites;
mod records;
mod rows;
mod scanner;
mod senml;
#[cfg(test)]
mod tests;

use model::duplicates::{DuplicateCheck, suggest_tag};
use model::{ColumnType, Timestamp};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub(crate) use self::overwrites::Overwrites;
use self::records::Records;
use self::rows::Leaf;
pub use self::rows::{Role, Row, RowValue, Rows, ValueKind};
pub use self::senml::SenmlTime;
use crate::error::Error;
use crate::mapping::{Mapping, ParsedTime, RepeatedHour, TimeParser};
use crate::rows::line_error::LineError;
use crate::rows::record::{Record, Span, Value};
use crate::rows::{Decoder, FALLBACK_TIME_KEY, Precision, RecordSink};

/// Number of rows of one message within which conflicting rows are detected.
const DUPLICATE_WINDOW_ROWS: usize = 20_000;

/// Decodes an object, an array of objects or newline-delimited objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JsonDecoder {
    /// The table of all records.
    pub table: String,
    /// The options that select the rows, the tags and the time. They name flattened keys.
    pub mapping: Mapping,
    /// Tags of every record, as (name, value). A key with such a name is ignored if it has the same
    /// value, and is a field otherwise.
    pub constant_tags: Vec<(String, String)>,
}

impl JsonDecoder {
    /// Creates a decoder for `table` with the default mapping.
    pub fn new(table: &str) -> JsonDecoder {
        JsonDecoder {
            table: table.to_owned(),
            mapping: Mapping::default(),
            constant_tags: Vec::new(),
        }
    }

    /// Returns the text of each object of `body`, valid or not.
    pub fn split_records(body: &[u8]) -> impl Iterator<Item = &[u8]> {
        let mut records = Records::new(body, body.len());
        let mut members = Vec::new();
        std::iter::from_fn(move || Some(records.next_record(&mut members)?.0))
    }

    /// Returns the value of the constant tag `name`.
    #[inline]
    fn constant(&self, name: &str) -> Option<&str> {
        let (_, value) = self
            .constant_tags
            .iter()
            .find(|(tag, value)| tag == name && !value.is_empty())?;
        Some(value)
    }

    /// Decodes one message. `overwrites` holds the earlier rows of its body, if that is framed.
    pub(crate) fn decode_message(
        &self,
        body: &[u8],
        sink: &mut RecordSink<'_>,
        overwrites: Option<&mut Overwrites>,
    ) {
        let options = sink.options();
        let constant_names = self.constant_tags.iter().map(|(name, _)| name.as_str());
        let tags = sink.implied_tags(&self.table).into_iter();
        // A replay must yield the same times, so neither the schema nor the clock may affect them.
        let tags = tags.filter(|tag| !sink.is_framed() || *tag != FALLBACK_TIME_KEY);
        let max_bytes = options.limits.line_bytes;
        let mut rows = Rows::new(body, &self.mapping, tags.chain(constant_names), max_bytes);

        let mut builder = RecordBuilder {
            decoder: self,
            times: TimeParser::new(&self.mapping, options.precision, sink.message_arrival()),
            time_parts: self.mapping.time_keys().count().max(1),
            is_strict: sink.is_strict(),
            repeated_hour: RepeatedHour::default(),
            duplicates: None,
            overwrites,
            columns: Vec::new(),
            number: 0,
        };
        while !sink.is_done()
            && let Some((raw, flattened)) = rows.advance()
        {
            builder.number += 1;
            sink.charge_bytes(rows.row().shared_bytes);
            if let Err(error) = flattened.and_then(|()| builder.append(&rows, sink)) {
                sink.reject(raw, builder.number, error);
            }
        }
    }
}

impl Decoder for JsonDecoder {
    fn decode(&self, body: &[u8], sink: &mut RecordSink<'_>) -> Result<(), Error> {
        self.decode_message(body, sink, None);
        Ok(())
    }

    fn settings(&self) -> Vec<&str> {
        let mut settings = vec!["json", self.table.as_str()];
        settings.extend(
            self.mapping
                .options()
                .flat_map(|(name, value)| [name, value]),
        );
        for (name, value) in &self.constant_tags {
            settings.extend(["=", name.as_str(), value.as_str()]);
        }
        settings
    }
}

/// Converts the rows of one body to records.
struct RecordBuilder<'a> {
    decoder: &'a JsonDecoder,
    times: TimeParser<'a>,
    /// Number of keys that make up the time.
    time_parts: usize,
    is_strict: bool,
    repeated_hour: RepeatedHour,
    /// The rows of the current message, if messages can have several.
    duplicates: Option<DuplicateCheck>,
    overwrites: Option<&'a mut Overwrites>,
    /// The index in the table of the column for each [`Leaf::name_id`], once it has been looked up.
    columns: Vec<Option<Option<u16>>>,
    /// The 1-based position of the current row in the body.
    number: usize,
}

impl RecordBuilder<'_> {
    #[inline]
    fn append(&mut self, rows: &Rows<'_>, sink: &mut RecordSink<'_>) -> Result<(), LineError> {
        let row = rows.row();
        let (time, is_fallback_time) = match row.senml_time {
            Some(time) => (Some(self.senml_time(time, row, sink)?), false),
            None => self.time_of(row, sink)?,
        };
        let time = time.map(|time| {
            let is_batch = self.number > 1 || rows.has_more();
            let arrival = sink.message_arrival();
            self.repeated_hour
                .resolve_on_arrival(time, arrival, is_batch, || series_hash(row))
        });
        if row.index == 0 && self.duplicates.is_some() {
            self.duplicates = None;
        }
        if self.is_batched() || (rows.is_in_array() && identifier_of(row.values()).is_some()) {
            self.check_duplicate(row, time)?;
        }

        self.look_up_columns(row, sink);

        let record = sink.begin_record();
        // The spans of the row stay valid, because the record's buffer is empty.
        record.copy(&row.buffer);
        record.time = time.map(|time| (time.0, Precision::Nanosecond));
        self.add_constants(record);
        for leaf in &row.leaves {
            match leaf.role {
                Role::Time(_) if row.senml_time.is_none() => {}
                Role::FallbackTime if is_fallback_time => {}
                Role::Tag => self.add_tag(record, row, leaf)?,
                _ => self.add_field(record, row, leaf)?,
            }
        }

        sink.append(row.source, self.number)?;
        match (&mut self.overwrites, time) {
            (Some(overwrites), Some(time)) => {
                overwrites.check(row, &self.decoder.constant_tags, time)
            }
            _ => Ok(()),
        }
    }

    /// Returns the time of `row`, and whether it is the value of [`FALLBACK_TIME_KEY`].
    #[inline]
    fn time_of(
        &self,
        row: &Row<'_>,
        sink: &RecordSink<'_>,
    ) -> Result<(Option<ParsedTime>, bool), LineError> {
        let find = |role: Role| {
            let mut leaves = row.leaves.iter().rev();
            let leaf = leaves.find(|leaf| leaf.role == role && leaf.kind != ValueKind::Null)?;
            Some(row.text(leaf.value))
        };
        let parse = |text: &str| self.times.parse(text).map_err(|error| error.reject(text));

        if self.time_parts > 1 {
            let roles = (0..=u8::MAX).take(self.time_parts).map(Role::Time);
            let parts: Vec<&str> = roles.filter_map(find).collect();
            return match parts.len() {
                0 => Ok((None, false)),
                count if count == self.time_parts => Ok((Some(parse(&parts.join(" "))?), false)),
                _ => Err(LineError::parse(
                    "invalid time: the record has only some of the keys in time_key".to_owned(),
                )),
            };
        }
        if let Some(text) = find(Role::Time(0)) {
            return Ok((Some(parse(text)?), false));
        }

        let fallback = find(Role::FallbackTime)
            .filter(|_| {
                sink.is_framed() || !sink.has_column(&self.decoder.table, FALLBACK_TIME_KEY)
            })
            .and_then(|text| self.times.parse(text).ok())
            .filter(|time| self.times.is_plausible(time.earliest()));
        Ok((fallback, fallback.is_some()))
    }

    fn senml_time(
        &self,
        time: SenmlTime,
        row: &Row<'_>,
        sink: &mut RecordSink<'_>,
    ) -> Result<ParsedTime, LineError> {
        Ok(ParsedTime::Unique(match time {
            SenmlTime::Absolute(time) => time,
            SenmlTime::Relative(offset) => {
                // The records of a pack share the arrival time of its first one.
                let arrival = sink.arrival_of(self.number - row.index)?;
                Timestamp(arrival.0.saturating_add(offset))
            }
        }))
    }

    #[inline]
    fn look_up_columns(&mut self, row: &Row<'_>, sink: &mut RecordSink<'_>) {
        for leaf in &row.leaves {
            let Some(id) = leaf.name_id.map(usize::from) else {
                continue;
            };
            if id >= self.columns.len() {
                self.columns.resize(id + 1, None);
            }
            let look_up = || sink.column_index(&self.decoder.table, row.text(leaf.name));
            self.columns[id].get_or_insert_with(look_up);
        }
    }

    /// Returns the name of `leaf`, with its column if that is known.
    #[inline]
    fn name_of(&self, leaf: &Leaf) -> Span {
        let mut name = leaf.name;
        name.column = leaf
            .name_id
            .and_then(|id| self.columns[usize::from(id)].flatten());
        name
    }

    /// Adds the table and the constant tags to a record.
    #[inline]
    fn add_constants(&self, record: &mut Record) {
        record.is_untyped = true;
        record.table = record.copy(&self.decoder.table);
        for (name, value) in &self.decoder.constant_tags {
            if !value.is_empty() {
                let tag = (record.copy(name), record.copy(value));
                record.tags.push(tag);
            }
        }
    }

    #[inline]
    fn add_tag(&self, record: &mut Record, row: &Row<'_>, leaf: &Leaf) -> Result<(), LineError> {
        if leaf.kind == ValueKind::Null {
            return Ok(());
        }
        match self.decoder.constant(row.text(leaf.name)) {
            Some(constant) if constant != row.text(leaf.value) => {
                return self.add_field(record, row, leaf);
            }
            None if leaf.value.bytes() > 0 => record.tags.push((self.name_of(leaf), leaf.value)),
            _ => {}
        }
        Ok(())
    }

    #[inline(always)]
    fn add_field(&self, record: &mut Record, row: &Row<'_>, leaf: &Leaf) -> Result<(), LineError> {
        let value = match leaf.kind {
            ValueKind::Null | ValueKind::Placeholder => None,
            ValueKind::Bool(value) => Some(Value::Bool(value)),
            ValueKind::Number { is_integer } => {
                Value::parse_number(row.text(leaf.value), is_integer)
            }
            ValueKind::Text => Some(Value::Str(leaf.value)),
        };

        match value {
            Some(value) => record.fields.push((self.name_of(leaf), value)),
            None if self.is_strict && leaf.kind != ValueKind::Null => {
                return Err(LineError::strict(format!(
                    "field '{:.255}' is {:.64}, and the database has strict_schema: send a finite \
                     number or null",
                    row.text(leaf.name),
                    row.text(leaf.value)
                )));
            }
            None => record.absent_values += 1,
        }
        Ok(())
    }

    /// Returns whether a message has several rows, by an option of the mapping.
    #[inline]
    fn is_batched(&self) -> bool {
        self.decoder.mapping.records.is_some() || self.decoder.mapping.is_senml
    }

    /// Rejects a row that would overwrite a value of an earlier row of the same message. A plain
    /// array may hold corrections, so its rows conflict only if they have different identifiers.
    fn check_duplicate(&mut self, row: &Row<'_>, time: Option<Timestamp>) -> Result<(), LineError> {
        let Some(time) = time else { return Ok(()) };
        let new_check = || DuplicateCheck::new(DUPLICATE_WINDOW_ROWS);
        let check = self.duplicates.get_or_insert_with(new_check);

        let id_of = |value: &RowValue<'_>| xxh3_64(value.name.as_bytes()) as u32;
        for value in row.values() {
            match (value.role, value.kind) {
                (Role::Time(_), _) | (_, ValueKind::Null) => {}
                (Role::Tag, _) => check.tag(id_of(&value), value.text.as_bytes()),
                (_, ValueKind::Placeholder) => {}
                _ => check.field(id_of(&value), value.text.as_bytes()),
            }
        }
        let Err(conflict) = check.finish_row(time) else {
            return Ok(());
        };

        let differs = |value: &RowValue<'_>| conflict.columns.binary_search(&id_of(value)).is_ok();
        if !self.is_batched() && identifier_of(row.values().filter(differs)).is_none() {
            return Ok(());
        }

        let differing = row.values().filter(differs);
        let remedy = match suggest_tag(differing.map(|value| (value.name, value.column_type()))) {
            Some(tag) => format!("add tags={tag:.255}"),
            None => "name the key that tells them apart with tags or time_key".to_owned(),
        };
        Err(LineError::parse(format!(
            "duplicate row: an earlier row of the message has the same time and tags, and other \
             values; {remedy}"
        )))
    }
}

impl RowValue<'_> {
    /// Returns the type that the value has as it is written.
    pub fn column_type(&self) -> ColumnType {
        match self.kind {
            ValueKind::Number { is_integer: true } => ColumnType::I64,
            ValueKind::Bool(_) => ColumnType::Bool,
            ValueKind::Text => ColumnType::Str,
            _ => ColumnType::F64,
        }
    }
}

/// Returns the name of the first field that is named like an identifier.
fn identifier_of<'a>(values: impl Iterator<Item = RowValue<'a>>) -> Option<&'a str> {
    let fields = values.filter(|value| value.role == Role::Field);
    // Only the name speaks for a float.
    suggest_tag(fields.map(|value| (value.name, ColumnType::F64)))
}

fn series_hash(row: &Row<'_>) -> u64 {
    let tags = row.values().filter(|value| value.role == Role::Tag);
    let hashes =
        tags.map(|tag| xxh3_64_with_seed(tag.text.as_bytes(), xxh3_64(tag.name.as_bytes())));
    hashes.fold(0, u64::wrapping_add)
}
