//! The JSON decoder: each object is one point of a fixed table.
//!
//! `records` splits a body into objects and `scanner` lists their members. This module flattens the
//! members into tags, fields and the time, as specified in `docs/reference/json.md`.

mod records;
mod scanner;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

use hashbrown::HashMap;
use model::schema::{MAX_EXACT_INTEGER, TIME_COLUMN};

use self::records::Records;
use self::scanner::{Kind, Member, Token};
use crate::error::Error;
use crate::line_protocol::line_error::LineError;
use crate::line_protocol::numbers::{parse_float, parse_integer, parse_unsigned};
use crate::line_protocol::record::{Record, Span, Value};
use crate::line_protocol::{Decoder, Precision, RecordSink};
use crate::time_text::parse_time;

/// Decodes an object, an array of objects or newline-delimited objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JsonDecoder {
    /// The table of all records.
    pub table: String,
    /// The flattened keys that are tags, in addition to the routing tag and the table's tags.
    pub tag_keys: Vec<String>,
    /// The flattened key of the timestamp.
    pub time_key: String,
    /// Tags of every record, as (name, value). A key with such a name is ignored if it has the same
    /// value, and is a field otherwise.
    pub constant_tags: Vec<(String, String)>,
}

impl JsonDecoder {
    /// Creates a decoder for `table` with no declared tags and the time key `time`.
    pub fn new(table: &str) -> JsonDecoder {
        JsonDecoder {
            table: table.to_owned(),
            tag_keys: Vec::new(),
            time_key: TIME_COLUMN.to_owned(),
            constant_tags: Vec::new(),
        }
    }

    /// Returns the text of each record of `body`, valid or not, as decoding numbers them.
    pub fn split_records(body: &[u8]) -> impl Iterator<Item = &[u8]> {
        let mut records = Records::new(body, body.len());
        let mut members = Vec::new();
        std::iter::from_fn(move || Some(records.next_record(&mut members)?.0))
    }
}

impl Decoder for JsonDecoder {
    fn decode(&self, body: &[u8], sink: &mut RecordSink<'_>) -> Result<(), Error> {
        let mut flattener = Flattener::new(self, sink.implied_tags(&self.table), sink);
        let mut records = Records::new(body, flattener.max_bytes);
        let mut members = Vec::with_capacity(16);
        let mut number = 0;
        while !sink.is_done()
            && let Some((raw, syntax)) = records.next_record(&mut members)
        {
            number += 1;
            let appended = match syntax {
                Ok(()) => flattener.append_object(raw, &members, number, sink),
                Err(reason) => Err(LineError::parse(reason)),
            };
            if let Err(error) = appended {
                sink.reject(raw, number, error);
            }
        }
        Ok(())
    }

    fn settings(&self) -> Vec<&str> {
        let mut settings = vec!["json", self.table.as_str(), self.time_key.as_str()];
        settings.extend(self.tag_keys.iter().map(String::as_str));
        for (name, value) in &self.constant_tags {
            settings.extend(["=", name.as_str(), value.as_str()]);
        }
        settings
    }
}

/// The meaning of a key that is not a field.
#[derive(Clone, Copy)]
enum Role<'a> {
    Time,
    Tag,
    /// The name of a constant tag, with its value.
    Constant(&'a str),
}

/// Converts the objects of one body to records.
struct Flattener<'a> {
    decoder: &'a JsonDecoder,
    roles: HashMap<&'a str, Role<'a>>,
    precision: Precision,
    max_bytes: usize,
    /// The keys of the enclosing objects, each followed by `_`.
    prefix: String,
    /// The length of `prefix` after each of those keys.
    prefix_ends: Vec<usize>,
    /// The names in the current record.
    names: Vec<ColumnName>,
}

/// The name of a column in a record.
struct ColumnName {
    span: Span,
    /// Whether the name was generated from the keys of nested objects.
    is_generated: bool,
}

impl<'a> Flattener<'a> {
    fn new(
        decoder: &'a JsonDecoder,
        implied_tags: Vec<&'a str>,
        sink: &RecordSink<'_>,
    ) -> Flattener<'a> {
        let mut roles = HashMap::with_capacity(implied_tags.len() + decoder.tag_keys.len() + 4);
        let declared_tags = decoder.tag_keys.iter().map(String::as_str);
        roles.extend(
            implied_tags
                .into_iter()
                .chain(declared_tags)
                .map(|name| (name, Role::Tag)),
        );
        for (name, value) in decoder
            .constant_tags
            .iter()
            .filter(|(_, value)| !value.is_empty())
        {
            roles.insert(name.as_str(), Role::Constant(value.as_str()));
        }
        roles.insert(decoder.time_key.as_str(), Role::Time);

        Flattener {
            decoder,
            roles,
            precision: sink.options().precision,
            max_bytes: sink.options().limits.line_bytes,
            prefix: String::new(),
            prefix_ends: Vec::new(),
            names: Vec::new(),
        }
    }

    /// Validates the length and encoding of a record, and returns its text.
    fn text_of<'b>(&self, raw: &'b [u8]) -> Result<&'b str, LineError> {
        if raw.len() > self.max_bytes {
            return Err(LineError::record_too_long(self.max_bytes));
        }
        std::str::from_utf8(raw).map_err(|error| {
            LineError::parse(format!(
                "invalid UTF-8 at byte {} of the record",
                error.valid_up_to() + 1
            ))
        })
    }

    /// Adds the table and the constant tags to an empty record.
    fn add_constants(&self, record: &mut Record) {
        record.has_untyped_numbers = true;
        record.table = record.copy(&self.decoder.table);
        for (name, value) in &self.decoder.constant_tags {
            if !value.is_empty() {
                let tag = (record.copy(name), record.copy(value));
                record.tags.push(tag);
            }
        }
    }

    fn append_object(
        &mut self,
        raw: &[u8],
        members: &[Member],
        number: usize,
        sink: &mut RecordSink<'_>,
    ) -> Result<(), LineError> {
        let text = self.text_of(raw)?;
        let record = sink.begin_record();
        self.add_constants(record);

        self.names.clear();
        for Member { key, value, depth } in members {
            self.prefix_ends.truncate(*depth);
            self.prefix
                .truncate(self.prefix_ends.last().copied().unwrap_or(0));
            if value.kind == Kind::Object {
                self.prefix.push_str(&unquote(text, key)?);
                self.prefix.push('_');
                self.prefix_ends.push(self.prefix.len());
            } else if value.kind != Kind::Null {
                let name = self.flattened_name(record, text, key)?;
                self.names.push(ColumnName {
                    span: name,
                    is_generated: *depth > 0,
                });
                self.add_member(record, text, name, value)?;
            }
        }

        self.check_generated_names(record, text)?;
        sink.append(text, number)
    }

    fn flattened_name(
        &self,
        record: &mut Record,
        text: &str,
        key: &Token,
    ) -> Result<Span, LineError> {
        if self.prefix.is_empty() {
            return span_of(record, text, key);
        }
        let start = record.copied_bytes();
        if start > self.max_bytes {
            return Err(LineError::record_too_long(self.max_bytes));
        }
        record.copy(&self.prefix);
        record.copy(&unquote(text, key)?);
        Ok(record.copied_since(start))
    }

    /// Adds a value that is neither null nor an object to `record`, according to its role.
    fn add_member(
        &self,
        record: &mut Record,
        text: &str,
        name: Span,
        value: &Token,
    ) -> Result<(), LineError> {
        match self.roles.get(record.text(text, name)).copied() {
            Some(Role::Time) => {
                record.time = Some(parse_time(&unquote(text, value)?, self.precision)?)
            }
            Some(Role::Tag) => {
                let value = span_of(record, text, value)?;
                if value.bytes() > 0 {
                    record.tags.push((name, value));
                }
            }
            Some(Role::Constant(constant)) if unquote(text, value)? == constant => {}
            Some(Role::Constant(_)) | None => {
                let value = match value.kind {
                    Kind::Bool(value) => Value::Bool(value),
                    Kind::Number { is_integer } => {
                        number_value(&text[value.range.clone()], is_integer)?
                    }
                    _ => Value::Str(span_of(record, text, value)?),
                };
                record.fields.push((name, value));
            }
        }
        Ok(())
    }

    /// Rejects a record in which a flattened name equals another name.
    fn check_generated_names(&mut self, record: &Record, text: &str) -> Result<(), LineError> {
        if !self.names.iter().any(|name| name.is_generated) {
            return Ok(());
        }
        self.names
            .sort_unstable_by_key(|name| record.text(text, name.span));
        for pair in self.names.windows(2) {
            let name = record.text(text, pair[0].span);
            if (pair[0].is_generated || pair[1].is_generated)
                && name == record.text(text, pair[1].span)
            {
                return Err(LineError::parse(format!(
                    "name collision: two keys are flattened to '{name:.255}'; rename one of them"
                )));
            }
        }
        Ok(())
    }
}

/// Returns the contents of a string, or the JSON text of any other value.
fn unquote<'a>(text: &'a str, token: &Token) -> Result<Cow<'a, str>, LineError> {
    let literal = &text[token.range.clone()];
    match token.kind {
        Kind::String { has_escapes: false } => Ok(Cow::Borrowed(&literal[1..literal.len() - 1])),
        Kind::String { has_escapes: true } => serde_json::from_str::<String>(literal)
            .map(Cow::Owned)
            .map_err(|_| {
                LineError::parse(format!(
                    "invalid JSON: the string {literal:.64} has an invalid \\u escape"
                ))
            }),
        _ => Ok(Cow::Borrowed(literal)),
    }
}

/// Returns the span of what [`unquote`] returns, and copies it only if it has escapes.
#[inline]
fn span_of(record: &mut Record, text: &str, token: &Token) -> Result<Span, LineError> {
    let start = token.range.start;
    let end = token.range.end;
    Ok(match token.kind {
        Kind::String { has_escapes: false } => Span::new(start + 1, end - 1),
        Kind::String { has_escapes: true } => record.copy(&unquote(text, token)?),
        _ => Span::new(start, end),
    })
}

/// Parses a number. A whole number becomes an integer, so that it is exact in an integer column and
/// does not widen it.
#[inline]
fn number_value(literal: &str, is_integer: bool) -> Result<Value, LineError> {
    let bytes = literal.as_bytes();
    if is_integer {
        let signed = parse_integer(bytes).map(Value::I64);
        if let Ok(integer) = signed.or_else(|_| parse_unsigned(bytes).map(Value::U64)) {
            return Ok(integer);
        }
    }
    let float = parse_float(bytes)
        .map_err(|_| LineError::parse(format!("number {literal:.64} is out of range")))?;
    let whole = float as i64;
    if whole as f64 == float && whole.unsigned_abs() < MAX_EXACT_INTEGER {
        Ok(Value::I64(whole))
    } else {
        Ok(Value::F64(float))
    }
}
