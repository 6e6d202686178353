//! The general parser, which implements the full line protocol grammar one line at a time.
//!
//! [`Syntax::line_end`] finds the end of a line, valid or not. [`Record::parse_line`] splits one
//! line into spans of its text. This module is independent of the schema. It is the reference for
//! `fast_path`, which must never produce a different result.
//!
//! ```text
//! line   = [blanks] table *("," tag "=" value) 1*" " field *("," field) [1*" " time] [blanks] [CR]
//! field  = name "=" ( float | integer "i" | unsigned "u" | boolean | string )
//! string = '"' *( any but '"' and '\' | '\"' | '\\' | '\' ) '"'
//! ```
//!
//! In names and tag values, `\,`, `\=` and `\ ` are escapes (in a table name only `\,` and `\ `).
//! Any other backslash is literal. Outside a string a newline always ends the line, even after a
//! backslash.
//!
//! QuestDB's dialect also has the escapes `\\` and backslash before CR or LF, everywhere, and `\=`
//! in a table name. Its timestamp fields, `integer "t"`, are integers.

use model::text::{EXCERPT_BYTES, truncate};

use crate::rows::numbers::{self, NumberError};
use crate::rows::record::{Record, Span, Value};
use crate::rows::{LineProtocolDecoder, Precision};

/// The variant of the grammar for one body.
#[derive(Clone, Copy)]
pub(super) struct Syntax {
    has_timestamp_fields: bool,
    /// Whether a line must have a field. The row of an attribute table need not.
    pub(super) requires_field: bool,
    /// Whether the body has an escape that only QuestDB defines. The same series text then means
    /// something else than in other bodies, so it must not be cached or looked up.
    pub(super) has_questdb_escapes: bool,
}

impl Syntax {
    pub(crate) fn new(dialect: LineProtocolDecoder, body: &[u8]) -> Syntax {
        let is_questdb = dialect == LineProtocolDecoder::QuestDb;
        let is_escape = |at: usize| matches!(body.get(at + 1), Some(b'\\' | b'\n' | b'\r' | b'='));
        Syntax {
            has_timestamp_fields: is_questdb,
            requires_field: true,
            has_questdb_escapes: is_questdb && memchr::memchr_iter(b'\\', body).any(is_escape),
        }
    }

    /// Returns the end of the line that starts at `start`: the offset of its newline, or the end of
    /// the body.
    pub(super) fn line_end(self, body: &[u8], start: usize) -> usize {
        if self.has_questdb_escapes {
            questdb_line_end(body, start)
        } else {
            line_end(body, start)
        }
    }

    /// Returns whether a backslash before `next` is an escape in a name or tag value.
    fn escapes_in_name(self, next: u8, kind: NameKind) -> bool {
        match next {
            b',' | b' ' => true,
            b'=' => kind != NameKind::Table || self.has_questdb_escapes,
            b'\\' | b'\n' | b'\r' => self.has_questdb_escapes,
            _ => false,
        }
    }

    fn escapes_in_string(self, next: u8) -> bool {
        matches!(next, b'"' | b'\\') || (self.has_questdb_escapes && matches!(next, b'\n' | b'\r'))
    }
}

/// Like [`line_end`], except that a backslash escapes any byte, including a newline.
fn questdb_line_end(body: &[u8], start: usize) -> usize {
    let mut at = start + body[start..].iter().take_while(|b| is_blank(**b)).count();
    if body.get(at) == Some(&b'#') {
        return line_end(body, start);
    }
    let mut is_in_fields = false;
    let mut follows_equals = false;
    while let Some(&byte) = body.get(at) {
        match byte {
            b'\n' => return at,
            b'\\' => at += 1,
            b' ' => is_in_fields = true,
            b'"' if is_in_fields && follows_equals => {
                at = string_end(body, at + 1).unwrap_or(body.len())
            }
            _ => {}
        }
        follows_equals = byte == b'=';
        at += 1;
    }
    body.len()
}

/// Returns the end of the line that starts at `start`: the offset of its newline, or the end of the
/// body.
///
/// Newlines inside a string do not end a line. A string starts at a quote that directly follows an
/// unescaped `=` after the first unescaped space. An unterminated string extends to the end of the
/// body. A comment ends at its first newline.
fn line_end(body: &[u8], start: usize) -> usize {
    let rest = &body[start..];
    let first_newline =
        |from: usize| memchr::memchr(b'\n', &rest[from..]).map_or(rest.len(), |p| from + p);
    let mut at = rest.iter().take_while(|b| is_blank(**b)).count();
    if rest.get(at) == Some(&b'#') {
        return start + first_newline(at);
    }

    let newline = first_newline(at);
    // Skip the table and tags, up to the first unescaped space.
    loop {
        match memchr::memchr(b' ', &rest[at..newline]) {
            None => return start + newline,
            Some(p) => {
                at += p + 1;
                if p == 0 || rest[at - 2] != b'\\' {
                    break;
                }
            }
        }
    }

    // In the fields, look for `="` or the newline, whichever comes first.
    let mut newline = newline;
    loop {
        match memchr::memchr(b'"', &rest[at..newline]) {
            None => return start + newline,
            Some(p) => {
                let quote = at + p;
                at = quote + 1;
                if rest[quote - 1] == b'=' && rest[quote - 2] != b'\\' {
                    match string_end(rest, at) {
                        None => return body.len(),
                        Some(end) => at = end + 1,
                    }
                    if at > newline {
                        newline = first_newline(at);
                    }
                }
            }
        }
    }
}

/// Returns the offset of the closing quote of the string whose contents start at `at`.
fn string_end(bytes: &[u8], mut at: usize) -> Option<usize> {
    loop {
        at += memchr::memchr2(b'"', b'\\', bytes.get(at..)?)?;
        if bytes[at] == b'"' {
            return Some(at);
        }
        at += if matches!(bytes.get(at + 1), Some(b'"' | b'\\')) {
            2
        } else {
            1
        };
    }
}

/// Returns the last quote of a string that seems to end at `quote` but has unescaped quotes in it,
/// such as `"{"on":"yes"}"`. Like InfluxDB 1, this requires that they come in pairs with no
/// separator between them.
fn last_quote(bytes: &[u8], mut quote: usize) -> Option<usize> {
    while !matches!(bytes.get(quote + 1), None | Some(b',' | b' ')) {
        let is_special = |b: &u8| matches!(b, b'"' | b',' | b' ' | b'=' | b'\\');
        let next = quote + 1 + bytes[quote + 1..].iter().position(is_special)?;
        if bytes[next] != b'"' {
            return None;
        }
        quote = string_end(bytes, next + 1)?;
    }
    Some(quote)
}

/// Returns whether `byte` is whitespace that may precede or follow a line.
pub(super) fn is_blank(byte: u8) -> bool {
    byte == b' ' || byte == b'\t'
}

/// A syntax error in a line.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SyntaxError {
    /// Byte offset of the error in the line.
    pub(crate) offset: usize,
    /// Human-readable description.
    pub(crate) reason: String,
}

fn syntax_error<T>(offset: usize, reason: impl Into<String>) -> Result<T, SyntaxError> {
    Err(SyntaxError {
        offset,
        reason: reason.into(),
    })
}

/// The syntactic role of a name or tag value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NameKind {
    Table,
    TagName,
    TagValue,
    FieldName,
}

impl Record {
    /// Parses `line`, which must have no surrounding blanks and no line terminator. Returns the
    /// length in bytes of its table and tags.
    pub(super) fn parse_line(
        &mut self,
        line: &str,
        syntax: Syntax,
        precision: Precision,
    ) -> Result<usize, SyntaxError> {
        self.clear();
        let bytes = line.as_bytes();

        let (table, mut at) = self.parse_name(line, 0, NameKind::Table, syntax)?;
        self.table = table;
        while bytes.get(at) == Some(&b',') {
            let (name, end) = self.parse_name(line, at + 1, NameKind::TagName, syntax)?;
            let (value, end) = self.parse_name(line, end + 1, NameKind::TagValue, syntax)?;
            self.tags.push((name, value));
            at = end;
        }
        let series_len = at;

        at = skip_spaces(bytes, at);
        if at == bytes.len() {
            return if syntax.requires_field {
                syntax_error(at, "no field: expected ' field=value'")
            } else {
                Ok(series_len)
            };
        }

        loop {
            let (name, end) = self.parse_name(line, at, NameKind::FieldName, syntax)?;
            let (value, end) = self.parse_value(line, end + 1, syntax)?;
            self.fields.push((name, value));
            at = end;
            match bytes.get(at) {
                Some(b',') => at += 1,
                Some(b' ') => break,
                None => return Ok(series_len),
                Some(_) => {
                    return syntax_error(
                        at,
                        "unexpected text after a string: expected ',' or a space",
                    );
                }
            }
        }

        at = skip_spaces(bytes, at);
        if at == bytes.len() {
            return Ok(series_len);
        }

        let end = bytes[at..]
            .iter()
            .position(|&b| b == b' ')
            .map_or(bytes.len(), |p| at + p);
        match numbers::parse_integer(&bytes[at..end]) {
            Ok(time) => self.time = Some((time, precision)),
            Err(NumberError::Malformed) => {
                return syntax_error(
                    at,
                    format!(
                        "invalid time '{}': expected an integer",
                        truncate(&line[at..end], EXCERPT_BYTES)
                    ),
                );
            }
            Err(NumberError::OutOfRange) => {
                return syntax_error(
                    at,
                    format!(
                        "time '{}' is out of range",
                        truncate(&line[at..end], EXCERPT_BYTES)
                    ),
                );
            }
        }

        let after = skip_spaces(bytes, end);
        if after < bytes.len() {
            return syntax_error(after, "unexpected text after the time");
        }
        Ok(series_len)
    }

    /// Parses a name or tag value from `start` up to its delimiter. Returns its span and end
    /// offset.
    fn parse_name(
        &mut self,
        line: &str,
        start: usize,
        kind: NameKind,
        syntax: Syntax,
    ) -> Result<(Span, usize), SyntaxError> {
        let bytes = line.as_bytes();
        let mut at = start;
        let mut copied = None;
        let mut from = start;

        let delimiter = loop {
            match bytes.get(at) {
                None => break None,
                Some(b'\\') => match bytes.get(at + 1) {
                    None => {
                        return syntax_error(
                            at,
                            "unfinished escape: the line ends with a backslash",
                        );
                    }
                    Some(&next) if syntax.escapes_in_name(next, kind) => {
                        copied.get_or_insert(self.buffer.len());
                        self.buffer.push_str(&line[from..at]);
                        from = at + 1;
                        at += 2;
                    }
                    Some(_) => at += 1,
                },
                // InfluxDB 1 takes the first byte of a tag value literally.
                Some(b'=') if kind == NameKind::TagValue && at == start => at += 1,
                Some(&delimiter)
                    if delimiter == b','
                        || delimiter == b' '
                        || (delimiter == b'=' && kind != NameKind::Table) =>
                {
                    break Some(delimiter);
                }
                Some(_) => at += 1,
            }
        };

        let empty = at == start;
        match (kind, delimiter) {
            (NameKind::Table, _) if empty => return syntax_error(at, "empty table name"),
            (NameKind::TagName, _) if empty => return syntax_error(at, "empty tag name"),
            (NameKind::TagName, Some(b'=')) => {}
            (NameKind::TagName, _) => {
                return syntax_error(
                    at,
                    format!(
                        "tag '{}' has no value: expected '='",
                        truncate(&line[start..at], EXCERPT_BYTES)
                    ),
                );
            }
            (NameKind::TagValue, _) if empty => return syntax_error(at, "empty tag value"),
            (NameKind::TagValue, Some(b'=')) => {
                return syntax_error(at, "unescaped '=' in a tag value: write '\\='");
            }
            (NameKind::FieldName, _) if empty => return syntax_error(at, "empty field name"),
            (NameKind::FieldName, Some(b'=')) => {}
            (NameKind::FieldName, _) => {
                return syntax_error(
                    at,
                    format!(
                        "field '{}' has no value: expected '='",
                        truncate(&line[start..at], EXCERPT_BYTES)
                    ),
                );
            }
            (NameKind::Table | NameKind::TagValue, _) => {}
        }

        Ok((self.finish_span(line, copied, from, at), at))
    }

    /// Returns the span that ends at `end`. It refers to the line itself if there were no escapes.
    /// Otherwise it is the buffer from `copied`, extended with `line[from..end]`.
    fn finish_span(&mut self, line: &str, copied: Option<usize>, from: usize, end: usize) -> Span {
        match copied {
            None => Span::new(from, end),
            Some(start) => {
                self.buffer.push_str(&line[from..end]);
                self.copied_since(start)
            }
        }
    }

    /// Parses the field value at `start`. Returns the value and its end offset.
    fn parse_value(
        &mut self,
        line: &str,
        start: usize,
        syntax: Syntax,
    ) -> Result<(Value, usize), SyntaxError> {
        let bytes = line.as_bytes();
        if bytes.get(start) == Some(&b'"') {
            return self.parse_string(line, start + 1, syntax);
        }

        let end = bytes[start..]
            .iter()
            .position(|&b| b == b',' || b == b' ')
            .map_or(bytes.len(), |p| start + p);
        let token = &bytes[start..end];
        let (type_name, parsed) = match token {
            [] => return syntax_error(start, "empty field value"),
            [digits @ .., b'i'] => ("integer", numbers::parse_integer(digits).map(Value::I64)),
            [digits @ .., b'u'] => (
                "unsigned integer",
                numbers::parse_unsigned(digits).map(Value::U64),
            ),
            b"t" | b"T" | b"true" | b"True" | b"TRUE" => ("", Ok(Value::Bool(true))),
            b"f" | b"F" | b"false" | b"False" | b"FALSE" => ("", Ok(Value::Bool(false))),
            [digits @ .., b't']
                if syntax.has_timestamp_fields && matches!(digits, [b'-' | b'0'..=b'9', ..]) =>
            {
                ("timestamp", numbers::parse_integer(digits).map(Value::I64))
            }
            [b'-' | b'.' | b'+' | b'0'..=b'9', ..] => {
                ("float", numbers::parse_float(token).map(Value::F64))
            }
            _ => {
                return syntax_error(
                    start,
                    format!(
                        "invalid field value '{}'",
                        truncate(&line[start..end], EXCERPT_BYTES)
                    ),
                );
            }
        };

        match parsed {
            Ok(value) => Ok((value, end)),
            Err(NumberError::Malformed) => syntax_error(
                start,
                format!(
                    "invalid {type_name} '{}'",
                    truncate(&line[start..end], EXCERPT_BYTES)
                ),
            ),
            Err(NumberError::OutOfRange) => syntax_error(
                start,
                format!(
                    "{type_name} '{}' is out of range",
                    truncate(&line[start..end], EXCERPT_BYTES)
                ),
            ),
        }
    }

    /// Parses a string whose contents start at `start`. Returns the value and the offset after its
    /// closing quote.
    fn parse_string(
        &mut self,
        line: &str,
        start: usize,
        syntax: Syntax,
    ) -> Result<(Value, usize), SyntaxError> {
        let bytes = line.as_bytes();
        let Some(quote) = string_end(bytes, start) else {
            let note = consumed_lines_note(&bytes[start..]);
            return syntax_error(
                start - 1,
                format!("unterminated string{note}: no closing quote"),
            );
        };

        let end = last_quote(bytes, quote).unwrap_or(quote);
        let mut copied = None;
        let mut from = start;
        let mut at = start;
        while let Some(offset) = bytes
            .get(at..end)
            .and_then(|rest| memchr::memchr(b'\\', rest))
        {
            at += offset + 1;
            if syntax.escapes_in_string(bytes[at]) {
                copied.get_or_insert(self.buffer.len());
                self.buffer.push_str(&line[from..at - 1]);
                from = at;
                at += 1;
            }
        }

        Ok((
            Value::Str(self.finish_span(line, copied, from, end)),
            end + 1,
        ))
    }
}

/// Returns a note for the error message about the following lines that a string has consumed, or an
/// empty string if there are none. An unterminated string consumes the rest of the body, and the
/// client must not assume that those lines were stored.
pub(super) fn consumed_lines_note(text: &[u8]) -> String {
    match text
        .split(|b| *b == b'\n')
        .skip(1)
        .filter(|line| !line.trim_ascii().is_empty())
        .count()
    {
        0 => String::new(),
        1 => " (it includes 1 following line, which was not stored)".to_owned(),
        count => format!(" (it includes {count} following lines, which were not stored)"),
    }
}

/// Skips the separator that starts with the space at `at`. Like InfluxDB 1, this includes tabs and
/// NULs.
fn skip_spaces(bytes: &[u8], at: usize) -> usize {
    at + bytes[at..]
        .iter()
        .take_while(|&&b| is_blank(b) || b == 0)
        .count()
}
