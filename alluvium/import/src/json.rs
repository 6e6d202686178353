//! Reads NDJSON, JSON arrays and pretty-printed objects.
//!
//! The messages are flattened by the server's own code. Each row is sent as a flat object with its
//! resolved time, because only the whole file shows the order of its dates and of an autumn hour.
//! After a large batch, rows are sent as [`TypedRows`] instead, for as long as they fit the table.
//!
//! A batch is usually read once. It is observed as a whole only if it is the first, or if one of its
//! rows has a new key or a time that needs a decision.

use std::borrow::Cow;
use std::collections::HashMap;
use std::io::Read;

use ingest::formats::json::{Role, Row, RowValue, Rows, SenmlTime, ValueKind};
use ingest::mapping::spelling::is_same_name;
use ingest::mapping::{Duplicates, Mapping, TimeParser, is_absent_text, starts_numeric_column};
use ingest::rows::{FALLBACK_TIME_KEY, Precision};
use model::schema::{MAX_EXACT_INTEGER, TIME_COLUMN};
use model::text::shell_word;
use model::{ColumnType, Timestamp};

use crate::batcher::MAX_BATCH_BYTES;
use crate::error::{Error, Result};
use crate::grammar::Grammar;
use crate::item::{Batch, BodyFormat, DEFAULT_BATCH_LINES, Item, Positions, ReadContext, Target};
use crate::layout::check_attribute_columns;
use crate::members::{Key, KeyCache, Member, values};
use crate::names::Keys;
use crate::rows::RowCheck;
use crate::text::Stream;
use crate::times::{TimeKind, Times};
use crate::typed_rows::TypedRows;
use crate::types::{MAX_FLOAT_DIGITS, with_stated_type};

/// Maximum size of a document, which is held in memory.
const MAX_DOCUMENT_BYTES: usize = 256 << 20;
/// Maximum size of a row. The server applies its own limit.
const MAX_ROW_BYTES: usize = MAX_BATCH_BYTES;
/// Maximum number of fields whose types are remembered. No table can have as many.
const MAX_FIELDS: usize = 1 << 16;
/// Minimum number of rows of a batch after which the next one starts as columns. A row that does not
/// fit them costs an additional request.
const MIN_TYPED_ROWS: usize = 1_000;

pub(crate) fn read_lines(input: Stream, context: &ReadContext) -> Result<()> {
    let mut reader = Reader::new(context)?;
    let mut batches = context.batcher(input, Grammar::JsonLines);
    while let Some(batch) = batches.next_batch()? {
        let observe = |reader: &mut Reader<'_>| -> Result<()> {
            reader.observe(&batch.text)?;
            if reader.check.times.is_ambiguous() {
                batches.look_ahead(|later| {
                    reader.observe_times(&later.text);
                    !reader.check.times.is_ambiguous()
                })?;
            }
            Ok(())
        };

        let mut line = batch.first_line;
        let mut counted = 0;
        reader.convert(&batch.text, observe, |raw| {
            let start = raw.as_ptr().addr() - batch.text.as_ptr().addr();
            line += memchr::memchr_iter(b'\n', &batch.text[counted..start]).count() as u64;
            counted = start;
            line
        })?;
        reader.check.reserve_for_file(&batch);
    }
    reader.finish()
}

/// Reads an array, or objects that span lines.
pub(crate) fn read_document(input: Stream, context: &ReadContext) -> Result<()> {
    let mut reader = Reader::new(context)?;
    let mut body = Vec::new();
    input
        .take(MAX_DOCUMENT_BYTES as u64 + 1)
        .read_to_end(&mut body)?;
    if body.len() > MAX_DOCUMENT_BYTES {
        return Err(Error::invalid_input(format!(
            "the JSON document is larger than {MAX_DOCUMENT_BYTES} bytes: convert it to one object \
             per line, for example with jq -c '.[]' for an array"
        )));
    }

    let observe = |reader: &mut Reader<'_>| reader.observe(&body);
    let mut number = 0;
    reader.convert(&body, observe, |_| {
        number += 1;
        number
    })?;
    reader.finish()
}

/// The source of the times of a file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TimeSource {
    /// The keys of `--time-column`, or `time`.
    Keys,
    /// [`FALLBACK_TIME_KEY`].
    Fallback,
    Senml,
}

/// The state of one file.
struct Reader<'a> {
    context: &'a ReadContext,
    table: &'a str,
    check: RowCheck<'a>,
    keys: Keys<'a>,
    /// `None` until the first valid row.
    source: Option<TimeSource>,
    /// The number of keys that make up a time.
    time_parts: usize,
    /// The start of each object of a request, up to the value of its time.
    object_start: Vec<u8>,
    /// The type of each field, which the table or its first value decides.
    types: HashMap<String, ColumnType>,
    /// The number of records whose samples stay text.
    unexpanded_records: u64,
    /// Whether the current batch is in `typed_rows`, and not in `body`.
    is_typed: bool,
    typed_rows: TypedRows<'a>,
    body: Vec<u8>,
    positions: Vec<u64>,
}

impl<'a> Reader<'a> {
    fn new(context: &'a ReadContext) -> Result<Reader<'a>> {
        let table = context.require_table("JSON")?;
        context.check_stated_json_types()?;
        context.emit(Item::Hold)?;
        Ok(Reader {
            context,
            table,
            check: RowCheck::new(context),
            keys: Keys::default(),
            source: None,
            time_parts: context.options.mapping.time_keys().count().max(1),
            object_start: Vec::new(),
            types: HashMap::new(),
            unexpanded_records: 0,
            is_typed: false,
            typed_rows: TypedRows::new(&context.existing),
            body: Vec::new(),
            positions: Vec::new(),
        })
    }

    fn rows<'b>(&self, text: &'b [u8]) -> Rows<'b>
    where
        'a: 'b,
    {
        let existing = &self.context.existing;
        let tags = existing
            .columns
            .iter()
            .filter(|(_, field)| field.is_none())
            .map(|(name, _)| name)
            .chain([&existing.routing_tag])
            .chain(&existing.device_tag);
        let mapping = &self.context.options.mapping;
        let device_tag = existing.device_tag.as_deref();
        Rows::new(
            text,
            mapping,
            tags.map(String::as_str),
            device_tag,
            MAX_ROW_BYTES,
        )
    }

    /// Learns the keys, and the source and the format of the times, from the rows of `text`.
    fn observe(&mut self, text: &[u8]) -> Result<()> {
        if self.source.is_none() {
            let mut rows = self.rows(text);
            for _ in 0..DEFAULT_BATCH_LINES {
                match rows.advance(&|_| false) {
                    Some((_, Ok(()))) => self.keys.observe(rows.row()),
                    Some((_, Err(_))) => {}
                    None => break,
                }
            }
            self.keys.decide(self.context)?;
            self.source = self.choose_source(text)?;
            let time_key = serde_json::Value::from(self.time_key());
            self.object_start = format!("{{{time_key}:").into_bytes();
        }
        self.observe_times(text);
        self.keys.decide(self.context)
    }

    fn observe_times(&mut self, text: &[u8]) {
        let mut rows = self.rows(text);
        while let Some((_, flattened)) = rows.advance(&|_| false) {
            if flattened.is_err() {
                continue;
            }
            self.keys.observe(rows.row());
            if let Some(time) = self.time_text(self.keys.values(rows.row())) {
                self.check.times.observe(&time);
            }
        }
    }

    /// Returns `None` if `text` has no valid row, and fails if none has a time.
    fn choose_source(&self, text: &[u8]) -> Result<Option<TimeSource>> {
        let options = &self.context.options;
        if options.mapping.is_senml {
            return Ok(Some(TimeSource::Senml));
        }

        let times = &self.check.times;
        let existing = &self.context.existing;
        let is_field = existing.columns.contains_key(FALLBACK_TIME_KEY);
        let parser = TimeParser::new(&options.mapping, Precision::Auto, options.now);
        let is_current = |text: &str| {
            parser
                .parse(text)
                .is_ok_and(|time| parser.is_current(time.earliest()))
        };
        let can_fall_back = |value: &RowValue<'_>| {
            !existing.is_attribute_table
                && is_time(times, value)
                && (!is_field || is_current(value.text))
        };
        let mut has_fallback = false;
        let mut refusal = None;
        let mut rows = self.rows(text);
        while let Some((_, flattened)) = rows.advance(&|_| false) {
            if flattened.is_err() {
                continue;
            }
            for value in self.keys.values(rows.row()) {
                match value.role {
                    Role::Time(_) => {
                        self.check_is_not_batch(rows.row(), value.name)?;
                        return Ok(Some(TimeSource::Keys));
                    }
                    Role::FallbackTime if can_fall_back(&value) => {
                        self.check_is_not_batch(rows.row(), value.name)?;
                        has_fallback = true;
                    }
                    _ => {}
                }
            }
            if has_fallback || !rows.row().is_envelope {
                refusal.get_or_insert_with(|| self.missing_time(rows.row()));
            }
        }

        match refusal {
            None => Ok(None),
            Some(_) if has_fallback => Ok(Some(TimeSource::Fallback)),
            Some(_) if options.allows_arrival_time => Ok(Some(TimeSource::Keys)),
            Some(refusal) => Err(refusal),
        }
    }

    /// Fails if `row` has an array whose elements have their own times, and no flag says which
    /// time applies.
    fn check_is_not_batch(&self, row: &Row<'_>, time_key: &str) -> Result<()> {
        let mapping = &self.context.options.mapping;
        let has_own_time = |value: &RowValue<'_>| {
            [TIME_COLUMN, FALLBACK_TIME_KEY].iter().any(|key| {
                value.name.ends_with(&format!("_0_{key}"))
                    || (value.text.starts_with('[') && value.text.contains(&format!("\"{key}\"")))
            })
        };
        let mut timed = self.keys.values(row).filter(has_own_time);
        match timed.find_map(|value| array_of_objects(&value)) {
            Some(array) if mapping.time_key.is_none() && mapping.records.is_none() => {
                Err(Error::refused(format!(
                    "the elements of '{array}' have their own times: specify --records {} to store \
                     each as a row, or --time-column {} to store one row per message",
                    shell_word(array),
                    shell_word(time_key)
                )))
            }
            _ => Ok(()),
        }
    }

    /// Returns the refusal of a file without times, with the flag that its first `row` suggests.
    fn missing_time(&self, row: &Row<'_>) -> Error {
        let key = self.context.options.mapping.time_key.as_deref();
        let problem = format!("no record has the time in '{}'", key.unwrap_or(TIME_COLUMN));

        if self
            .keys
            .values(row)
            .any(|value| is_column_of_times(&value))
        {
            return Error::refused(format!(
                "{problem}: JSON with one array per column is not supported; download or convert \
                 it as CSV, or as one object per row"
            ));
        }

        let has = |name: &str| self.keys.values(row).any(|value| value.name == name);
        let array = self
            .keys
            .values(row)
            .find_map(|value| array_of_objects(&value));
        let mut times = self
            .keys
            .values(row)
            .filter(|value| is_time(&self.check.times, value));
        let flag = match (times.find(|value| array_of_objects(value).is_none()), array) {
            _ if has("bn") || has("bt") => "--format senml".to_owned(),
            (Some(time), None) => format!("--time-column {}", shell_word(time.name)),
            (Some(time), Some(array)) => format!(
                "--records {} or --time-column {}",
                shell_word(array),
                shell_word(time.name)
            ),
            (None, Some(array)) => format!("--records {}", shell_word(array)),
            (None, None) => return Error::missing_time(&problem),
        };
        Error::refused(format!(
            "{problem}: try {flag}; name any other key with --time-column, or specify \
             --arrival-time"
        ))
    }

    /// Returns whether `row` has a key of the time, or a `timestamp` that is one.
    fn has_time(&self, row: &Row<'_>) -> bool {
        self.keys.values(row).any(|value| match value.role {
            Role::FallbackTime => is_time(&self.check.times, &value),
            role => matches!(role, Role::Time(_)),
        })
    }

    /// Returns the parts of the time among the `values` of a row, joined by a space. A time that lacks
    /// a part is no time.
    #[inline]
    fn time_text<'r>(&self, values: impl Iterator<Item = RowValue<'r>>) -> Option<Cow<'r, str>> {
        let mut parts = values
            .filter(|value| is_time_part(self.source, value))
            .filter(|value| match (value.role, value.kind) {
                (_, ValueKind::Null) => false,
                // The device has sent its uptime, because its clock was not set yet.
                (Role::FallbackTime, ValueKind::Number { .. }) => is_time(&self.check.times, value),
                _ => true,
            });
        if self.time_parts == 1 {
            let only = parts.next()?;
            return parts.next().is_none().then_some(only.text.into());
        }

        let mut parts: Vec<RowValue<'_>> = parts.collect();
        parts.sort_by_key(|part| part.role);
        let texts: Vec<&str> = parts.iter().map(|part| part.text).collect();
        (texts.len() == self.time_parts).then(|| texts.join(" ").into())
    }

    /// Emits the rows of `text`. `observe` observes all of them, and is called at most once.
    /// `position_of` is called with the text of each, in order.
    fn convert(
        &mut self,
        text: &[u8],
        observe: impl FnOnce(&mut Self) -> Result<()>,
        mut position_of: impl FnMut(&[u8]) -> u64,
    ) -> Result<()> {
        let mut observe = Some(observe);
        if let Some(observe) = observe.take_if(|_| self.source.is_none()) {
            observe(self)?;
        }
        self.check.times.decide()?;

        let mut cache = KeyCache::new(self.context, self.time_key());
        let mut rows = self.rows(text);
        while let Some((raw, flattened)) =
            rows.advance(&|name| self.column_type(name) == Some(ColumnType::Str))
        {
            let position = position_of(raw);
            if let Err(reason) = flattened {
                self.context.reject(position, &reason.to_string(), raw)?;
                continue;
            }

            let mut members = cache.members(rows.row(), &self.keys);
            let mut time = self.time_text(values(&members));
            let needs_decision =
                |_: &mut _| cache.has_new_key || self.observe_time(time.as_deref());
            if let Some(observe) = observe.take_if(needs_decision) {
                observe(self)?;
                self.check.times.decide()?;
                cache = KeyCache::new(self.context, self.time_key());
                members = cache.members(rows.row(), &self.keys);
                time = self.time_text(values(&members));
            }
            if rows.row().is_envelope && !self.has_time(rows.row()) {
                continue;
            }

            self.start_row(&members, position);
            let pushed = match self.resolve_time(rows.row(), time.as_deref()) {
                Ok(_) if self.context.options.mapping.samples.is_empty() => {
                    self.finish_row(&members, position)
                }
                Ok(resolved) => {
                    drop((members, time));
                    self.push_samples(&mut rows, &mut cache, resolved, position)
                }
                Err(error) => Err(error),
            };
            match pushed {
                Ok(()) => {}
                Err(error @ (Error::Refused(_) | Error::Cancelled)) => return Err(error),
                Err(reason) => self.context.reject(position, &reason.to_string(), raw)?,
            }
        }
        self.emit_batch()
    }

    /// Observes the time of one row. Returns whether the format of the times must be decided again.
    #[inline]
    fn observe_time(&mut self, text: Option<&str>) -> bool {
        text.is_some_and(|text| {
            self.check.times.observe(text);
            !self.check.times.is_decided()
        })
    }

    /// Appends a row for each sample of the current record of `rows`, which has been started.
    fn push_samples(
        &mut self,
        rows: &mut Rows<'_>,
        cache: &mut KeyCache<'a>,
        time: Option<Timestamp>,
        position: u64,
    ) -> Result<()> {
        if let Err(warning) = rows.start_samples(time) {
            self.unexpanded_records += 1;
            if self.unexpanded_records == 1 {
                self.context.note(format!("record {position}: {warning}"))?;
            }
        }

        self.finish_row(&cache.members(rows.row(), &self.keys), position)?;
        while let Some(time) = rows.next_sample() {
            let members = cache.members(rows.row(), &self.keys);
            self.start_row(&members, position);
            self.check.time(time);
            self.finish_row(&members, position)?;
        }
        Ok(())
    }

    /// Passes the tags of a row to the check.
    #[inline]
    fn start_row(&mut self, members: &[Member<'_, '_>], position: u64) {
        self.check.start_row(position);
        for Member { value, key } in members {
            if value.role == Role::Tag && value.kind != ValueKind::Null {
                self.check.tag(key.id, value.text.as_bytes());
                self.check.summary.add_tag(value.name);
            }
        }
    }

    /// Checks a row and appends it to the body, unless all its fields are absent. Emits a full body.
    fn finish_row(&mut self, members: &[Member<'_, '_>], position: u64) -> Result<()> {
        if self.is_typed {
            if let Some(absent) = self.stage_row(members) {
                return self.finish_typed_row(members, absent, position);
            }
            self.emit_batch()?;
            self.is_typed = false;
        }

        let mut has_field = false;
        let mut absent = 0;
        let source = self.source;
        for Member { value, key } in members.iter().filter(|m| is_field(source, &m.value)) {
            if matches!(value.kind, ValueKind::Null | ValueKind::Placeholder) {
                absent += 1;
                continue;
            }
            let value = with_stated_type(*value, key.stated_type)?;
            let column = key.final_type.get();
            let column = column.or_else(|| self.column_type(value.name));
            match self.type_of(&value, column) {
                None => absent += 1,
                Some(kind) => {
                    self.check_field(&value, key, column, kind);
                    has_field = true;
                }
            }
        }
        self.check.summary.absent_values += absent;
        if let Some(omitted) = &self.context.omitted {
            let names: Vec<String> = values(members).map(|value| value.name.to_owned()).collect();
            let missing = check_attribute_columns(&names, self.context)?;
            omitted.add_record(&missing, |tag| {
                let constants = &self.context.options.structure.constant_tags;
                if let Some(constant) = constants.iter().find(|constant| constant.name == tag) {
                    return Some(constant.value.as_str());
                }
                let value = values(members).find(|value| value.name == tag)?;
                (value.kind != ValueKind::Null).then_some(value.text)
            });
        } else if !has_field && absent > 0 {
            self.check.summary.empty_rows += 1;
            return Ok(());
        }

        let time = self.check.finish_row(|| field_types(source, members))?;
        self.write_object(members, time)?;
        self.count_row(position, self.body.len())
    }

    /// Stages a row in `typed_rows`, and returns the number of its absent fields. Returns `None` if it
    /// does not fit.
    #[inline]
    fn stage_row(&mut self, members: &[Member<'_, '_>]) -> Option<u64> {
        let mut absent = 0;
        self.typed_rows.start_row();
        for (index, Member { value, key }) in members.iter().enumerate() {
            if is_time_part(self.source, value) {
                continue;
            }
            if value.kind == ValueKind::Null {
                absent += u64::from(value.role != Role::Tag);
                continue;
            }

            let column = key.typed_column.get();
            let column = column.or_else(|| self.find_typed_column(value.name, key))?;
            self.typed_rows.stage(column, index, value)?;
        }
        self.typed_rows.fits().then_some(absent)
    }

    /// Looks up the column of `key`, unless its values are converted or renamed in a request.
    #[cold]
    fn find_typed_column(&self, name: &str, key: &Key<'_>) -> Option<usize> {
        if key.stated_type.is_none() && name != self.time_key() {
            key.typed_column.set(self.typed_rows.find(name));
        }
        key.typed_column.get()
    }

    /// Like [`finish_row`](Self::finish_row), for a row that has been staged.
    #[inline]
    fn finish_typed_row(
        &mut self,
        members: &[Member<'_, '_>],
        absent: u64,
        position: u64,
    ) -> Result<()> {
        for index in 0..self.typed_rows.staged().len() {
            let staged = self.typed_rows.staged()[index];
            let Member { value, key } = &members[staged.member];
            match staged.kind {
                None => {}
                Some(ColumnType::F64) if key.final_type.get().is_some() => {
                    self.check.field(key.id, &staged.bits.to_le_bytes());
                }
                Some(kind) => self.check_field(value, key, Some(kind), kind),
            }
        }
        self.check.summary.absent_values += absent;

        let source = self.source;
        let time = self.check.finish_row(|| field_types(source, members))?;
        self.typed_rows
            .push_row(time, |member| members[member].value.text);
        self.count_row(position, self.typed_rows.bytes())
    }

    /// Counts a row that has been appended to a batch of `bytes`. Emits a full batch.
    #[inline]
    fn count_row(&mut self, position: u64, bytes: usize) -> Result<()> {
        self.positions.push(position);
        let max_rows = self.context.options.batch_records;
        if self.positions.len() >= max_rows.unwrap_or(DEFAULT_BATCH_LINES)
            || bytes >= MAX_BATCH_BYTES
        {
            self.emit_batch()?;
        }
        Ok(())
    }

    /// Returns the time of `row`, or `None` if it gets its arrival time. `text` is its
    /// [`time_text`](Self::time_text).
    #[inline]
    fn resolve_time(&mut self, row: &Row<'_>, text: Option<&str>) -> Result<Option<Timestamp>> {
        let options = &self.context.options;
        match (row.senml_time, text) {
            (Some(SenmlTime::Absolute(time)), _) => Ok(Some(self.check.time(time))),
            (Some(SenmlTime::Relative(offset)), _) if options.allows_arrival_time => {
                let time = Timestamp(options.now.0.saturating_add(offset));
                Ok(Some(self.check.time(time)))
            }
            (Some(SenmlTime::Relative(_)), _) => Err(Error::refused(
                "a SenML time is relative to the moment when it was sent: to count from now, \
                 specify --arrival-time",
            )),
            (None, Some(text)) => self.check.text_time(text).map(Some),
            (None, None) if options.allows_arrival_time => Ok(None),
            (None, None) => Err(Error::invalid_input(
                "the record has no time; to store it at its arrival time, specify --arrival-time",
            )),
        }
    }

    /// Returns the type that the server stores `value` as, or `None` if it is absent. `column` is the
    /// type of its column, if that has one.
    #[inline]
    fn type_of(&self, value: &RowValue<'_>, column: Option<ColumnType>) -> Option<ColumnType> {
        let may_be_numeric = !matches!(column, Some(ColumnType::Str | ColumnType::Bool));
        let quoted_numbers = self.context.options.mapping.quoted_numbers;
        let is_number = match value.kind {
            ValueKind::Null | ValueKind::Placeholder => return None,
            ValueKind::Bool(_) => return Some(ColumnType::Bool),
            ValueKind::Number { .. } => true,
            ValueKind::Text if is_absent_text(value.text, column) => return None,
            ValueKind::Text if !may_be_numeric => false,
            ValueKind::Text if column.is_none() => {
                starts_numeric_column(value.text, quoted_numbers)
            }
            ValueKind::Text => value.text.trim().parse::<f64>().is_ok(),
        };

        if !is_number {
            return Some(ColumnType::Str);
        }

        let numeric = column.filter(|_| may_be_numeric).unwrap_or(ColumnType::F64);
        Some(large_integer_type(value.text, column).unwrap_or(numeric))
    }

    fn column_type(&self, name: &str) -> Option<ColumnType> {
        let existing = || self.context.existing.columns.get(name).copied().flatten();
        let known = self.types.get(name).copied().or_else(existing);
        known.or_else(|| self.context.stated_type(name))
    }

    /// Adds a field that is stored as `kind` to the duplicate check and the summary.
    #[inline]
    fn check_field(
        &mut self,
        value: &RowValue<'_>,
        key: &Key<'_>,
        column: Option<ColumnType>,
        kind: ColumnType,
    ) {
        if column.unwrap_or(kind) != kind
            || (kind == ColumnType::Str && value.kind != ValueKind::Text)
        {
            let name = format!("{}_{}", value.name, kind.name());
            self.check.summary.add_field(&name, kind);
        } else if key.final_type.get().is_none() {
            if !self.types.contains_key(value.name) && self.types.len() < MAX_FIELDS {
                self.types.insert(value.name.to_owned(), kind);
                self.check.summary.add_field(value.name, kind);
            }
            key.final_type.set(self.types.get(value.name).copied());
        }

        if kind == ColumnType::F64
            && let Some(number) = value.to_float()
        {
            self.check.field(key.id, &number.to_le_bytes());
        } else {
            self.check.field(key.id, value.text.as_bytes());
        }
    }

    #[inline]
    fn write_object(&mut self, members: &[Member<'_, '_>], time: Option<Timestamp>) -> Result<()> {
        self.body.extend_from_slice(&self.object_start);
        serde_json::to_writer(&mut self.body, &time.map(|time| time.0))?;
        for member in members {
            let Member { value, key } = member;
            if is_time_part(self.source, value) || value.kind == ValueKind::Null {
                continue;
            }
            self.body.extend_from_slice(&key.prefix);
            if key.is_timestamp
                && let Ok(instant) = self.check.times.field_text(value.text)
            {
                serde_json::to_writer(&mut self.body, &instant)?;
                continue;
            }
            let value = member.typed_value();
            match value.kind {
                ValueKind::Text => serde_json::to_writer(&mut self.body, value.text)?,
                _ => self.body.extend_from_slice(value.text.as_bytes()),
            }
        }
        self.body.extend_from_slice(b"}\n");
        Ok(())
    }

    /// Returns the key under which the time is sent.
    fn time_key(&self) -> &'a str {
        match self.source {
            Some(TimeSource::Fallback) => FALLBACK_TIME_KEY,
            _ => self
                .context
                .options
                .mapping
                .time_keys()
                .next()
                .unwrap_or(TIME_COLUMN),
        }
    }

    fn emit_batch(&mut self) -> Result<()> {
        if self.positions.is_empty() {
            return Ok(());
        }

        let mut mapping = Mapping {
            tags: self.check.summary.tags.clone(),
            allows_no_tags: true,
            ..Mapping::default()
        };
        let options = &self.context.options;
        let (format, precision, body) = if self.is_typed {
            // The next row may have added a tag.
            let existing = &self.context.existing.columns;
            mapping.tags.retain(|tag| existing.get(tag) == Some(&None));
            (BodyFormat::Arrow, "", self.typed_rows.take_stream()?)
        } else {
            // The rows have been compared across the whole file.
            mapping.duplicates = Some(Duplicates::Overwrite);
            mapping.time_key = Some(self.time_key().to_owned());
            mapping.quoted_numbers = options.mapping.quoted_numbers;
            let next_body = Vec::with_capacity(self.body.len() + self.body.len() / 8);
            let body = std::mem::replace(&mut self.body, next_body);
            (BodyFormat::Json, "ns", body)
        };
        // Rows that may lack a time, as in an attribute table, stay text. So do those that may
        // overwrite each other, because a node of release 0.3 rejects `duplicates` for Arrow.
        self.is_typed = self.positions.len() >= MIN_TYPED_ROWS
            && !options.allows_arrival_time
            && options.mapping.duplicates != Some(Duplicates::Overwrite);

        let target = Target {
            format,
            table: self.table.to_owned(),
            mapping,
            ..Target::line_protocol(&self.context.database, precision)
        };
        self.context.emit(Item::Batch(Batch {
            target,
            body: body.into(),
            records: self.positions.len() as u64,
            positions: Positions::Listed(std::mem::take(&mut self.positions)),
        }))
    }

    fn finish(mut self) -> Result<()> {
        let mapping = &self.context.options.mapping;
        self.keys.check_ignored(self.context)?;
        for (name, _) in &self.context.options.types {
            if !self.types.contains_key(name) {
                self.context
                    .note(format!("no record has the field '{name}' of --type"))?;
            }
        }

        let seen = &self.check.summary.tags;
        for tag in &mapping.tags {
            let is_device_key = mapping.device_key.as_ref() == Some(tag);
            if !is_device_key
                && !seen.iter().any(|name| is_same_name(name, tag))
                && !seen.contains(&tag.replace('.', "_"))
            {
                self.context
                    .note(format!("no record has the tag '{tag}'"))?;
            }
        }

        if self.unexpanded_records > 1 {
            let count = self.unexpanded_records;
            self.context
                .note(format!("the samples of {count} records are stored as text"))?;
        }

        let keys = mapping.time_keys().skip(1);
        let keys = std::iter::once(self.time_key()).chain(keys);
        self.check.summary.time_columns = match self.source {
            Some(TimeSource::Senml) => vec!["bt".to_owned(), "t".to_owned()],
            _ => keys.map(str::to_owned).collect(),
        };
        self.check.finish()
    }
}

/// Returns the type that the server stores `text` as, if it is an integer of magnitude 2^53 or more.
#[inline]
fn large_integer_type(text: &str, column: Option<ColumnType>) -> Option<ColumnType> {
    if text.len() <= MAX_FLOAT_DIGITS {
        return None;
    }

    let text = text.trim();
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    let is_small = digits.parse().is_ok_and(|n: u64| n < MAX_EXACT_INTEGER);
    if is_small || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some(match column {
        None | Some(ColumnType::I64) if text.parse::<i64>().is_ok() => ColumnType::I64,
        None | Some(ColumnType::U64) if text.parse::<u64>().is_ok() => ColumnType::U64,
        _ => ColumnType::Str,
    })
}

#[inline]
fn is_time_part(source: Option<TimeSource>, value: &RowValue<'_>) -> bool {
    match source {
        Some(TimeSource::Keys) => matches!(value.role, Role::Time(_)),
        Some(TimeSource::Fallback) => value.role == Role::FallbackTime,
        Some(TimeSource::Senml) | None => false,
    }
}

#[inline]
fn is_field(source: Option<TimeSource>, value: &RowValue<'_>) -> bool {
    value.role != Role::Tag && !is_time_part(source, value)
}

/// Returns the names and the types of the fields among `members`.
fn field_types(
    source: Option<TimeSource>,
    members: &[Member<'_, '_>],
) -> Vec<(String, ColumnType)> {
    let fields = members.iter().filter(|m| is_field(source, &m.value));
    let values = fields.map(Member::typed_value);
    values
        .map(|value| (value.name.to_owned(), value.column_type()))
        .collect()
}

fn is_time(times: &Times<'_>, value: &RowValue<'_>) -> bool {
    times
        .kind(value.text)
        .is_some_and(|kind| kind != TimeKind::Clock)
}

/// Returns whether `value` is an array of times, or the first element of one.
fn is_column_of_times(value: &RowValue<'_>) -> bool {
    let is_list = value.text.starts_with('[') && array_of_objects(value).is_none();
    let name = value
        .name
        .strip_suffix("_0")
        .or(is_list.then_some(value.name));
    name.is_some_and(|name| name.ends_with(TIME_COLUMN) || name.ends_with(FALLBACK_TIME_KEY))
}

/// Returns the name of the array of objects that `value` is, or is a part of.
fn array_of_objects<'v>(value: &RowValue<'v>) -> Option<&'v str> {
    let elements = value.text.strip_prefix('[');
    let is_whole = elements.is_some_and(|elements| elements.trim_start().starts_with('{'));
    let flattened = value.name.split_once("_0_").map(|(array, _)| array);
    flattened.or(is_whole.then_some(value.name))
}
