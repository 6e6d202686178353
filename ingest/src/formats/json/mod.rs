//! The JSON decoder: each row of a message is one point of a fixed table.
//!
//! `records` splits a body into objects and `scanner` lists their members. `rows` flattens them,
//! unless `fast_path` has done both at once. `cursor` visits them with the help of `senml` and
//! `samples`. This module turns the rows into tags, fields and the time, which `identity` checks, as
//! specified in `docs/reference/writing.md`.

mod cursor;
mod fast_path;
mod identity;
mod names;
mod records;
mod rows;
mod samples;
mod scanner;
mod senml;
#[cfg(test)]
mod tests;

use model::schema::{DEFAULT_ROUTING_TAG, TIME_COLUMN};
use model::{ColumnType, Timestamp};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub use self::cursor::Rows;
use self::identity::IdentityCheck;
use self::records::Records;
use self::rows::Leaf;
pub use self::rows::{Role, Row, RowValue, ValueKind};
pub use self::senml::SenmlTime;
use super::duplicates::{EarlierRows, Placement};
use crate::error::Error;
use crate::mapping::{Duplicates, Mapping, ParsedTime, RepeatedHour, TimeParser};
use crate::rows::line_error::LineError;
use crate::rows::numbers::parse_float;
use crate::rows::record::{Record, Span, Value};
use crate::rows::{Decoder, DefaultTags, FALLBACK_TIME_KEY, RecordSink};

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
    /// Whether the sender cannot react to an error, as over MQTT. A duplicate or anonymous row is
    /// then kept at a later time, with a warning. A framed message always is unattended.
    pub is_unattended: bool,
    /// The [hash of the topic](crate::mapping::topic::topic_hash) of an unattended message.
    pub topic_hash: u64,
}

impl JsonDecoder {
    /// Creates a decoder for `table` with the default mapping.
    pub fn new(table: &str) -> JsonDecoder {
        JsonDecoder {
            table: table.to_owned(),
            mapping: Mapping::default(),
            constant_tags: Vec::new(),
            is_unattended: false,
            topic_hash: 0,
        }
    }

    /// Returns the text of each object of `body`, valid or not.
    pub fn split_records(body: &[u8]) -> impl Iterator<Item = &[u8]> {
        let mut records = Records::new(body, body.len());
        let mut members = Vec::new();
        std::iter::from_fn(move || Some(records.next_record(&mut members)?.0))
    }

    /// Returns a cursor at the start of `body`.
    fn rows<'a, 's: 'a>(&'a self, body: &'a [u8], sink: &RecordSink<'s>) -> Rows<'a> {
        let constant_names = self.constant_tags.iter().map(|(name, _)| name.as_str());
        let tags: Vec<&'a str> = sink.implied_tags(&self.table);
        // A replay must yield the same times, so neither the schema nor the clock may affect them.
        let tags = tags
            .into_iter()
            .filter(|tag| !sink.is_framed() || *tag != FALLBACK_TIME_KEY);
        let device_key = self.mapping.device_key.as_ref();
        let device_tag = device_key.and_then(|_| sink.device_tag(&self.table));
        let max_bytes = sink.options().limits.line_bytes;
        Rows::new(
            body,
            &self.mapping,
            tags.chain(constant_names),
            device_tag,
            max_bytes,
        )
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
}

impl Decoder for JsonDecoder {
    fn decode(&self, body: &[u8], sink: &mut RecordSink<'_>) -> Result<(), Error> {
        let options = sink.options();
        let device_tag = sink.device_tag(&self.table);
        let keyed_tag = device_tag.filter(|_| self.mapping.device_key.is_some());
        let unset_device_tag = self
            .constant(DEFAULT_ROUTING_TAG)
            .and(device_tag)
            .filter(|tag| self.constant(tag).is_none());
        let is_unattended = self.is_unattended || sink.is_framed();
        sink.set_quoted_numbers(self.mapping.quoted_numbers);
        let mut rows = self.rows(body, sink);

        let mut builder = RecordBuilder {
            decoder: self,
            times: TimeParser::new(&self.mapping, options.precision, sink.message_arrival()),
            time_parts: self.mapping.time_keys().count().max(1),
            has_timestamp_key: sink.has_timestamp_key(&self.table),
            is_strict: sink.is_strict(),
            is_unattended,
            identity: IdentityCheck::new(self, body, is_unattended, sink),
            constant_device: keyed_tag.and_then(|tag| Some((tag, self.constant(tag)?))),
            unset_device_tag,
            default_tags: options.default_tags(&self.table),
            repeated_hour: RepeatedHour::default(),
            earlier_rows: None,
            columns: Vec::new(),
            has_new_names: false,
            body,
            raw: &[],
            number: 0,
        };
        while !sink.is_done()
            && let Some((raw, flattened)) =
                rows.advance(&|name| sink.has_text_column(&self.table, name))
        {
            builder.raw = raw;
            builder.number += 1;
            sink.charge_bytes(rows.row().shared_bytes);
            if let Err(mut error) = flattened.and_then(|()| builder.append_record(&mut rows, sink))
            {
                if self.is_unattended && !raw.starts_with(b"{") && raw.contains(&b'=') {
                    error.reason += "; for line protocol, map the topic as TEMPLATE=DB?format=lp";
                }
                sink.reject(raw, builder.number, error);
            }
        }

        builder.identity.finish(sink);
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
    /// See [`model::TableSchema::has_timestamp_key`].
    has_timestamp_key: bool,
    is_strict: bool,
    is_unattended: bool,
    identity: IdentityCheck<'a>,
    /// The device tag and its constant value, if `device_key` names the device too.
    constant_device: Option<(&'a str, &'a str)>,
    /// The device tag, if a topic sets `device_id` instead, until a row has been reported for that.
    unset_device_tag: Option<&'a str>,
    /// They are added before rows are compared.
    default_tags: DefaultTags<'a>,
    repeated_hour: RepeatedHour,
    /// `None` if the body has only one row, or if rows may overwrite each other.
    earlier_rows: Option<EarlierRows>,
    /// The index in the table of the column for each [`Leaf::name_id`], once it has been looked up.
    columns: Vec<Option<Option<u16>>>,
    /// Whether the current row has a name that is missing from `columns`.
    has_new_names: bool,
    body: &'a [u8],
    /// The text of the current record.
    raw: &'a [u8],
    /// The 1-based position of the current record in the body.
    number: usize,
}

impl RecordBuilder<'_> {
    /// Appends the current record of `rows`, which is one row unless it has samples.
    #[inline]
    fn append_record(
        &mut self,
        rows: &mut Rows<'_>,
        sink: &mut RecordSink<'_>,
    ) -> Result<(), LineError> {
        let mapping = &self.decoder.mapping;
        let has_samples = !mapping.samples.is_empty();
        let rule = mapping.duplicates.unwrap_or_default();
        if self.earlier_rows.is_none()
            && rule != Duplicates::Overwrite
            && (has_samples || rows.has_more())
        {
            let expected = self.body.len() / self.raw.len().max(1);
            self.earlier_rows = Some(EarlierRows::new(
                rule,
                self.is_unattended,
                !has_samples,
                rows.row().leaves.len(),
                expected,
            ));
        }

        let has_device = self.identity.find_device(rows.row_mut());
        let row = rows.row();
        self.check_constant_device(row)?;
        let (time, is_fallback_time) = match row.senml_time {
            Some(time) => (Some(self.senml_time(time, row, sink)?), false),
            None => self.time_of(row, sink)?,
        };
        if row.is_envelope && time.is_none() {
            return Ok(());
        }
        let missing_time = time.map_or_else(|| self.check_time_key(row), |_| Ok(None))?;
        let time = time.map(|time| {
            let is_batch = self.number > 1 || rows.has_more();
            let arrival = sink.message_arrival();
            let default_tags = self.default_tags;
            self.repeated_hour
                .resolve_on_arrival(time, arrival, is_batch, || series_hash(row, default_tags))
        });
        let time = self
            .identity
            .admit(row, has_device, time, self.raw, self.number, sink)?;
        if !has_samples {
            return self.append_row(row, time, is_fallback_time, missing_time, sink);
        }

        let warning = rows.start_samples(time).err().or(missing_time);
        let mut appended = self.append_row(rows.row(), time, is_fallback_time, warning, sink);
        while !sink.is_done()
            && let Some(time) = rows.next_sample()
        {
            if let Err(error) = appended {
                sink.reject(self.raw, self.number, error);
            }
            sink.charge_bytes(rows.row().shared_bytes);
            appended = self.append_row(rows.row(), Some(time), false, None, sink);
        }
        appended
    }

    /// Appends `row`, and reports `warning` if it is stored.
    #[inline]
    fn append_row(
        &mut self,
        row: &Row<'_>,
        mut time: Option<Timestamp>,
        is_fallback_time: bool,
        warning: Option<LineError>,
        sink: &mut RecordSink<'_>,
    ) -> Result<(), LineError> {
        self.fill_record(sink.begin_record(), row, is_fallback_time)?;
        if self.has_new_names {
            self.look_up_columns(row, sink);
        }

        let mut duplicate = None;
        if let (Some(earlier_rows), Some(time)) = (&mut self.earlier_rows, &mut time) {
            if earlier_rows.defer(sink.record(), row.source, *time, self.number) {
                sink.charge_bytes(earlier_rows.take_cost());
            } else {
                let placement = self.place_row(row, *time, sink)?;
                *time = placement.time;
                duplicate = placement.warning;
            }
        }
        sink.set_time(time);

        let appended = sink.append(row.source, self.number);
        let is_stored = appended.as_ref().err().is_none_or(|e| e.kind.is_stored());
        if !self.has_timestamp_key && is_fallback_time && is_stored {
            self.has_timestamp_key = sink.record_timestamp_key(&self.decoder.table);
        }
        let has_warning =
            warning.is_some() || duplicate.is_some() || sink.record().warning.is_some();
        if is_stored && (has_warning || self.unset_device_tag.is_some()) {
            self.report_row(row, appended.is_ok(), [warning, duplicate], sink);
        }
        appended
    }

    /// Fills the empty `record` with the values of `row`, other than its time.
    #[inline(always)]
    fn fill_record(
        &mut self,
        record: &mut Record,
        row: &Row<'_>,
        is_fallback_time: bool,
    ) -> Result<(), LineError> {
        // The spans of the row stay valid, because the record's buffer is empty.
        record.copy(&row.buffer);
        self.add_constants(record);
        for leaf in &row.leaves {
            match leaf.role {
                Role::Time(_) if row.senml_time.is_none() => {}
                Role::FallbackTime if is_fallback_time => {}
                Role::Tag => self.add_tag(record, row, leaf)?,
                _ => self.add_field(record, row, leaf)?,
            }
        }
        for &tag in self.default_tags.iter().flatten() {
            record.add_missing_tag(row.source, tag);
        }
        Ok(())
    }

    /// Compares the current record, which was built from `row`, with the earlier rows.
    #[inline(never)]
    fn place_row(
        &mut self,
        row: &Row<'_>,
        time: Timestamp,
        sink: &mut RecordSink<'_>,
    ) -> Result<Placement, LineError> {
        if self
            .earlier_rows
            .as_ref()
            .is_some_and(EarlierRows::is_deferring)
        {
            self.restore_deferred_rows(sink);
        }

        let earlier_rows = self.earlier_rows.as_mut().expect("rows are compared");
        let placement = earlier_rows.place(sink.record(), row.source, time);
        sink.charge_bytes(earlier_rows.take_cost());
        placement
    }

    /// Reads the earlier records again, so that their fields can be compared.
    #[cold]
    fn restore_deferred_rows(&mut self, sink: &mut RecordSink<'_>) {
        let mut earlier_rows = self.earlier_rows.take().expect("rows are compared");
        // The ids of names belong to the first cursor.
        let columns = std::mem::take(&mut self.columns);
        let decoder = self.decoder;
        let mut rows = decoder.rows(self.body, sink);
        let mut record = Record::default();

        let mut number = 0;
        for deferred in earlier_rows.take_deferred() {
            for _ in number..deferred.number {
                rows.advance(&|name| sink.has_text_column(&decoder.table, name));
            }
            number = deferred.number;

            let row = rows.row();
            let is_fallback_time = row.senml_time.is_none()
                && self
                    .time_of(row, sink)
                    .is_ok_and(|(_, is_fallback)| is_fallback);
            record.clear();
            if self.fill_record(&mut record, row, is_fallback_time).is_ok() {
                earlier_rows.restore(deferred, &record, row.source);
                sink.charge_bytes(earlier_rows.take_cost());
            }
        }

        self.columns = columns;
        self.earlier_rows = Some(earlier_rows);
    }

    /// Reports what is wrong with `row`, which was stored. `is_complete` is whether it has all its
    /// fields.
    #[inline(never)]
    fn report_row(
        &mut self,
        row: &Row<'_>,
        is_complete: bool,
        warnings: [Option<LineError>; 2],
        sink: &mut RecordSink<'_>,
    ) {
        let record = sink.record();
        // In an incomplete row, the value may have been left out instead.
        let moved = record.warning.clone().filter(|_| is_complete);
        let missing_tag = self
            .unset_device_tag
            .filter(|tag| !record.fields.is_empty() && !record.has_tag(row.source, tag));

        // The device tag of a new table is known when the body is decoded again.
        if let Some(tag) = missing_tag
            && self.is_unattended
            && !sink.is_new_table(&self.decoder.table)
        {
            self.unset_device_tag = None;
            let reason = format!(
                "row stored without a device: the device tag of the table is '{tag}', not \
                 '{DEFAULT_ROUTING_TAG}'; give the constant tag that name, such as {{{tag}}} in a \
                 topic template"
            );
            sink.reject(self.raw, self.number, LineError::warning(reason));
        }
        let warnings = warnings.into_iter().flatten();
        for warning in warnings.chain(moved.map(LineError::warning)) {
            sink.reject(self.raw, self.number, warning);
        }
    }

    /// Fails if `device_key` names another device than the topic or the parameter `tag`. Storing the
    /// row under the latter would merge the devices behind a gateway.
    #[inline]
    fn check_constant_device(&self, row: &Row<'_>) -> Result<(), LineError> {
        let Some((tag, constant)) = self.constant_device else {
            return Ok(());
        };
        if row
            .values()
            .any(|value| value.name == tag && value.text == constant)
        {
            return Ok(());
        }
        Err(LineError::parse(format!(
            "conflicting devices: the value of device_key is not '{constant:.255}', which the topic \
             or a parameter stores in '{tag}'; remove device_key, or give that tag another name"
        )))
    }

    /// Fails if `row`, which has no time, lacks the key that `time_key` names, as it does if that is
    /// misspelled. An unattended sender gets a warning instead. `null` asks for the arrival time.
    fn check_time_key(&self, row: &Row<'_>) -> Result<Option<LineError>, LineError> {
        let key = self.decoder.mapping.time_key.as_deref();
        let Some(key) = key.filter(|key| *key != TIME_COLUMN) else {
            return Ok(None);
        };
        let mut leaves = row.leaves.iter();
        if leaves.any(|leaf| matches!(leaf.role, Role::Time(_))) {
            return Ok(None);
        }

        let reason = format!(
            "missing time: the record has no key '{key:.255}'; correct time_key, or send that key, \
             with null for the arrival time"
        );
        if self.is_unattended {
            let reason = format!("row stored at its arrival time: {reason}");
            return Ok(Some(LineError::warning(reason)));
        }
        Err(LineError::parse(reason))
    }

    /// Returns the time of `row`, and whether [`FALLBACK_TIME_KEY`] stands for it and is no field.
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
            let is_named = self.decoder.mapping.time_key.as_deref() == Some(FALLBACK_TIME_KEY);
            return Ok((Some(parse(text)?), is_named));
        }

        let Some(text) = find(Role::FallbackTime) else {
            return Ok((None, false));
        };
        let is_field = || sink.has_column(&self.decoder.table, FALLBACK_TIME_KEY);
        let is_time = |time: Timestamp| {
            let is_certain =
                self.has_timestamp_key || sink.is_framed() || self.times.is_current(time);
            self.times.is_plausible(time) && (is_certain || !is_field())
        };
        let time = self
            .times
            .parse(text)
            .ok()
            .filter(|time| is_time(time.earliest()));
        Ok((
            time,
            time.is_some() || (self.has_timestamp_key && !is_field()),
        ))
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

    fn look_up_columns(&mut self, row: &Row<'_>, sink: &mut RecordSink<'_>) {
        self.has_new_names = false;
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
    fn name_of(&mut self, leaf: &Leaf) -> Span {
        let mut name = leaf.name;
        if let Some(id) = leaf.name_id {
            match self.columns.get(usize::from(id)) {
                Some(&Some(column)) => name.column = column,
                _ => self.has_new_names = true,
            }
        }
        name
    }

    /// Adds the table and the constant tags to a record.
    #[inline]
    fn add_constants(&self, record: &mut Record) {
        record.is_untyped = true;
        record.zone = self.times.zone.map(|zone| zone.rules());
        record.table = record.copy(&self.decoder.table);
        for (name, value) in &self.decoder.constant_tags {
            if !value.is_empty() {
                let tag = (record.copy(name), record.copy(value));
                record.tags.push(tag);
            }
        }
    }

    #[inline]
    fn add_tag(
        &mut self,
        record: &mut Record,
        row: &Row<'_>,
        leaf: &Leaf,
    ) -> Result<(), LineError> {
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
    fn add_field(
        &mut self,
        record: &mut Record,
        row: &Row<'_>,
        leaf: &Leaf,
    ) -> Result<(), LineError> {
        let value = match leaf.kind {
            ValueKind::Null | ValueKind::Placeholder => None,
            ValueKind::Bool(value) => Some(Value::Bool(value)),
            ValueKind::Number { is_integer } => {
                Value::scan_number(leaf.value, row.source, &row.buffer, is_integer)
            }
            ValueKind::Text => Some(Value::Str(leaf.value)),
        };

        match value {
            Some(value) => record.fields.push((self.name_of(leaf), value)),
            None if leaf.kind == (ValueKind::Number { is_integer: true }) => {
                self.add_long_integer(record, row, leaf)?;
            }
            None if self.is_strict && leaf.kind != ValueKind::Null => {
                return Err(LineError::for_schema(format!(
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

    /// Adds an integer beyond 64 bits, which no numeric column can hold, as text.
    #[cold]
    fn add_long_integer(
        &self,
        record: &mut Record,
        row: &Row<'_>,
        leaf: &Leaf,
    ) -> Result<(), LineError> {
        let key = row.text(leaf.name);
        let name = format!("{key}_string");
        if self.is_strict || row.values().any(|value| value.name == name) {
            return Err(LineError::for_schema(format!(
                "field '{key:.255}' is {:.64}, which is beyond 64 bits: send it in quotes",
                row.text(leaf.value)
            )));
        }
        let name = record.copy(&name);
        record.fields.push((name, Value::Str(leaf.value)));
        Ok(())
    }
}

impl RowValue<'_> {
    /// Parses the text as a float.
    #[inline]
    pub fn to_float(&self) -> Option<f64> {
        let usual = parse_float(self.text.as_bytes()).ok();
        usual.or_else(|| self.text.parse().ok())
    }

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

/// Hashes the tags of `row`. The result is the same with and without `default_tags`.
fn series_hash(row: &Row<'_>, default_tags: DefaultTags<'_>) -> u64 {
    let tags = row.values().filter(|value| {
        value.role == Role::Tag && !default_tags.contains(&Some((value.name, value.text)))
    });
    let hashes =
        tags.map(|tag| xxh3_64_with_seed(tag.text.as_bytes(), xxh3_64(tag.name.as_bytes())));
    hashes.fold(0, u64::wrapping_add)
}
