//! One decoded point, before its names are resolved against the schema. Every format is decoded to
//! a [`Record`], and line protocol bypasses it only on its fast path.

use hashbrown::HashMap;
use model::ColumnType;
use model::schema::MAX_EXACT_INTEGER;
use model::time::Zone;

use super::Precision;
use super::numbers::{
    NumberError, parse_float, parse_integer, parse_unsigned, scan_digits, scan_float,
};

/// A byte range in the source text of a record or, if `is_copied` is set, in its buffer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Span {
    start: u32,
    end: u32,
    is_copied: bool,
    /// For a column name, its index in the table if the decoder has already looked it up.
    pub(crate) column: Option<u16>,
}

impl Span {
    /// Returns the span of `start..end` in the source text.
    #[inline]
    pub(crate) fn new(start: usize, end: usize) -> Span {
        Span {
            start: start as u32,
            end: end as u32,
            is_copied: false,
            column: None,
        }
    }

    /// Returns the span of `start..end` in the buffer.
    #[inline]
    pub(crate) fn copied(start: usize, end: usize) -> Span {
        Span {
            is_copied: true,
            ..Span::new(start, end)
        }
    }

    /// Returns the position of the first byte.
    #[inline]
    pub(crate) fn start(self) -> usize {
        self.start as usize
    }

    /// Returns the length in bytes.
    #[inline]
    pub(crate) fn bytes(self) -> usize {
        (self.end - self.start) as usize
    }

    /// Returns the text of the span. `buffer` holds the text that was copied.
    #[inline]
    pub(crate) fn text<'a>(self, source: &'a str, buffer: &'a str) -> &'a str {
        let from = if self.is_copied { buffer } else { source };
        &from[self.start as usize..self.end as usize]
    }

    /// Like [`text`](Self::text), without the cost of checking the boundaries of characters.
    #[inline]
    pub(crate) fn bytes_in<'a>(self, source: &'a str, buffer: &'a str) -> &'a [u8] {
        let from = if self.is_copied { buffer } else { source };
        &from.as_bytes()[self.start as usize..self.end as usize]
    }
}

/// A field value.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Value {
    F64(f64),
    I64(i64),
    U64(u64),
    Bool(bool),
    Str(Span),
}

impl Value {
    /// Parses a finite number of a format without types. A whole number becomes an integer, so that
    /// it is exact in an integer column and does not widen it. Returns `None` for an integer beyond
    /// 64 bits, which a float would round.
    #[inline]
    pub(crate) fn parse_number(literal: &str, may_be_integer: bool) -> Option<Value> {
        let bytes = literal.as_bytes();
        if may_be_integer {
            match parse_integer(bytes) {
                Ok(signed) => return Some(Value::I64(signed)),
                Err(NumberError::OutOfRange) => return parse_unsigned(bytes).ok().map(Value::U64),
                Err(NumberError::Malformed) => {}
            }
        }

        Some(Value::F64(parse_float(bytes).ok()?).narrow())
    }

    /// Like [`parse_number`](Self::parse_number), for a valid number of JSON. It is faster, because it
    /// can load whole words of the text around `span`.
    #[inline]
    pub(crate) fn scan_number(
        span: Span,
        source: &str,
        buffer: &str,
        is_integer: bool,
    ) -> Option<Value> {
        let bytes = if span.is_copied { buffer } else { source }.as_bytes();
        let end = span.end as usize;
        if is_integer {
            let is_negative = bytes[span.start()] == b'-';
            let start = span.start() + usize::from(is_negative);
            let (count, magnitude) = scan_digits(bytes, start, 0);
            if count <= 18 && start + count == end {
                let magnitude = magnitude.cast_signed();
                return Some(Value::I64(if is_negative { -magnitude } else { magnitude }));
            }
        } else if let Some((float, _)) = scan_float(bytes, span.start()).filter(|f| f.1 == end) {
            return Some(Value::F64(float).narrow());
        }
        Value::parse_number(span.text(source, buffer), is_integer)
    }

    /// Converts a whole number below 2^53 to a signed integer.
    #[inline]
    fn narrow(self) -> Value {
        self.exact_integer().map_or(self, Value::I64)
    }

    /// Returns the value of a whole number of any type, if its magnitude is below 2^53.
    #[inline]
    pub(super) fn exact_integer(self) -> Option<i64> {
        let whole = match self {
            Value::F64(float) => Some(float as i64).filter(|whole| *whole as f64 == float)?,
            _ => i64::try_from(self.integer()?).ok()?,
        };
        (whole.unsigned_abs() < MAX_EXACT_INTEGER).then_some(whole)
    }

    #[inline]
    pub(crate) fn kind(self) -> ColumnType {
        match self {
            Value::F64(_) => ColumnType::F64,
            Value::I64(_) => ColumnType::I64,
            Value::U64(_) => ColumnType::U64,
            Value::Bool(_) => ColumnType::Bool,
            Value::Str(_) => ColumnType::Str,
        }
    }

    /// Returns the value of a signed or unsigned integer.
    #[inline]
    pub(crate) fn integer(self) -> Option<i128> {
        match self {
            Value::I64(value) => Some(value.into()),
            Value::U64(value) => Some(value.into()),
            _ => None,
        }
    }

    /// Returns whether the value is an integer of magnitude 2^53 or more, which a float cannot tell
    /// from its neighbours.
    #[inline]
    pub(crate) fn is_inexact_as_float(self) -> bool {
        match self {
            Value::I64(value) => value.unsigned_abs() >= MAX_EXACT_INTEGER,
            Value::U64(value) => value >= MAX_EXACT_INTEGER,
            _ => false,
        }
    }

    /// Returns the value of an integer beyond 2^53.
    #[inline]
    pub(super) fn large_integer(self) -> Option<i128> {
        self.integer()
            .filter(|value| value.unsigned_abs() > u128::from(MAX_EXACT_INTEGER))
    }
}

/// The components of one point. The allocations are reused across records.
#[derive(Default)]
pub(crate) struct Record {
    pub(crate) table: Span,
    /// Names and values. A value is never empty.
    pub(crate) tags: Vec<(Span, Span)>,
    pub(crate) fields: Vec<(Span, Value)>,
    /// The timestamp and its unit.
    pub(crate) time: Option<(i64, Precision)>,
    /// Whether the format declares no types, like JSON. An integer below 2^53 then counts as a
    /// float unless its column is an integer column, and the rules of `odd_values` apply.
    pub(crate) is_untyped: bool,
    /// The zone of the texts without an offset that go to `TIMESTAMP` fields. The default is UTC.
    pub(crate) zone: Option<Zone>,
    /// The report of the first value that a `TIMESTAMP` or `DATE` field leaves to another field.
    pub(crate) warning: Option<String>,
    /// Number of fields that were left out because they are null or a placeholder.
    pub(crate) absent_values: usize,
    /// Text that does not occur literally in the source.
    pub(crate) buffer: String,
}

impl Record {
    #[inline]
    pub(crate) fn clear(&mut self) {
        self.tags.clear();
        self.fields.clear();
        self.buffer.clear();
        self.time = None;
        self.is_untyped = false;
        self.zone = None;
        self.warning = None;
        self.absent_values = 0;
    }

    /// Returns the text of `span`. `source` must be the text that the record was decoded from.
    #[inline]
    pub(crate) fn text<'a>(&'a self, source: &'a str, span: Span) -> &'a str {
        span.text(source, &self.buffer)
    }

    /// Copies `text` into the record.
    #[inline]
    pub(crate) fn copy(&mut self, text: &str) -> Span {
        let start = self.buffer.len();
        self.buffer.push_str(text);
        self.copied_since(start)
    }

    /// Returns the number of bytes that have been copied into the record.
    #[inline]
    pub(crate) fn copied_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the span from `start` to the end of the buffer.
    #[inline]
    pub(crate) fn copied_since(&self, start: usize) -> Span {
        Span::copied(start, self.buffer.len())
    }

    /// Returns whether the record has the tag `name`.
    #[inline]
    pub(crate) fn has_tag(&self, source: &str, name: &str) -> bool {
        let mut names = self.tags.iter().map(|tag| tag.0);
        names.any(|own| own.bytes_in(source, &self.buffer) == name.as_bytes())
    }

    /// Adds the tag `name` with `value`, unless the record has it. Returns whether it was added.
    pub(crate) fn add_missing_tag(&mut self, source: &str, (name, value): (&str, &str)) -> bool {
        let is_missing = !self.has_tag(source, name);
        if is_missing {
            let tag = (self.copy(name), self.copy(value));
            self.tags.push(tag);
        }
        is_missing
    }

    /// Merges fields of the same name into one, with the first position and the last value.
    pub(super) fn remove_overridden_fields(&mut self, source: &str) {
        let mut positions: HashMap<&str, usize> = HashMap::with_capacity(self.fields.len());
        for index in 0..self.fields.len() {
            let field = self.fields[index];
            let next = positions.len();
            let position = *positions
                .entry(field.0.text(source, &self.buffer))
                .or_insert(next);
            self.fields[position] = field;
        }
        self.fields.truncate(positions.len());
    }
}
