//! The general parser, which implements the full line protocol grammar one line at a time.
//!
//! [`line_end`] finds the end of a line, whether valid or not. [`ParsedLine::parse`] splits one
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

use hashbrown::HashSet;

use super::numbers::{self, NumberError};

/// Returns the end of the line that starts at `start`: the offset of its newline, or the end of the
/// body.
///
/// Newlines inside a string do not end a line. A string starts at a quote that directly follows an
/// unescaped `=` after the first unescaped space. An unterminated string extends to the end of the
/// body. A comment ends at its first newline.
pub(super) fn line_end(body: &[u8], start: usize) -> usize {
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

/// Returns whether `byte` is whitespace that may precede or follow a line.
pub(super) fn is_blank(byte: u8) -> bool {
    byte == b' ' || byte == b'\t'
}

/// A byte range in the line or, if `unescaped` is set, in the unescape buffer.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Span {
    start: u32,
    end: u32,
    unescaped: bool,
}

impl Span {
    /// Returns the text of the span. `copied` is the unescape buffer.
    fn text<'a>(self, line: &'a str, copied: &'a str) -> &'a str {
        let from = if self.unescaped { copied } else { line };
        &from[self.start as usize..self.end as usize]
    }
}

/// A parsed field value.
#[derive(Clone, Copy, Debug)]
pub(super) enum Value {
    F64(f64),
    I64(i64),
    U64(u64),
    Bool(bool),
    Str(Span),
}

/// A syntax error in a line.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SyntaxError {
    /// Byte offset of the error in the line.
    pub(super) offset: usize,
    /// Human-readable description.
    pub(super) reason: String,
}

fn syntax_error<T>(offset: usize, reason: impl Into<String>) -> Result<T, SyntaxError> {
    Err(SyntaxError {
        offset,
        reason: reason.into(),
    })
}

/// The components of one line. The buffers are reused across lines.
#[derive(Default)]
pub(super) struct ParsedLine {
    pub(super) table: Span,
    pub(super) tags: Vec<(Span, Span)>,
    pub(super) fields: Vec<(Span, Value)>,
    pub(super) time: Option<i64>,
    /// Length in bytes of the table and tags, excluding the space that follows them.
    pub(super) series_len: usize,
    unescape_buffer: String,
}

/// The syntactic role of a name or tag value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NameKind {
    Table,
    TagName,
    TagValue,
    FieldName,
}

impl ParsedLine {
    /// Returns the text of `span`. `line` must be the most recently parsed line.
    pub(super) fn text<'a>(&'a self, line: &'a str, span: Span) -> &'a str {
        span.text(line, &self.unescape_buffer)
    }

    /// Removes every field that is overridden by a later field of the same name. Returns whether
    /// any was removed.
    pub(super) fn remove_overridden_fields(&mut self, line: &str) -> bool {
        let (fields, copied) = (&mut self.fields, self.unescape_buffer.as_str());
        let before = fields.len();
        let mut later = HashSet::with_capacity(before);
        fields.reverse();
        fields.retain(|(name, _)| later.insert(name.text(line, copied)));
        fields.reverse();
        fields.len() < before
    }

    /// Parses `line`, which must have no surrounding blanks and no line terminator.
    pub(super) fn parse(&mut self, line: &str) -> Result<(), SyntaxError> {
        self.tags.clear();
        self.fields.clear();
        self.unescape_buffer.clear();
        self.time = None;
        let bytes = line.as_bytes();

        let (table, mut at) = self.parse_name(line, 0, NameKind::Table)?;
        self.table = table;
        while bytes.get(at) == Some(&b',') {
            let (name, end) = self.parse_name(line, at + 1, NameKind::TagName)?;
            let (value, end) = self.parse_name(line, end + 1, NameKind::TagValue)?;
            self.tags.push((name, value));
            at = end;
        }
        self.series_len = at;

        at = skip_spaces(bytes, at);
        if at == bytes.len() {
            return syntax_error(at, "no field: expected ' field=value'");
        }
        loop {
            let (name, end) = self.parse_name(line, at, NameKind::FieldName)?;
            let (value, end) = self.parse_value(line, end + 1)?;
            self.fields.push((name, value));
            at = end;
            match bytes.get(at) {
                Some(b',') => at += 1,
                Some(b' ') => break,
                None => return Ok(()),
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
            return Ok(());
        }
        let end = bytes[at..]
            .iter()
            .position(|&b| b == b' ')
            .map_or(bytes.len(), |p| at + p);
        match numbers::parse_integer(&bytes[at..end]) {
            Ok(time) => self.time = Some(time),
            Err(NumberError::Malformed) => {
                return syntax_error(
                    at,
                    format!(
                        "invalid time '{}': expected an integer",
                        truncate(&line[at..end])
                    ),
                );
            }
            Err(NumberError::OutOfRange) => {
                return syntax_error(
                    at,
                    format!("time '{}' is out of range", truncate(&line[at..end])),
                );
            }
        }
        let after = skip_spaces(bytes, end);
        if after < bytes.len() {
            return syntax_error(after, "unexpected text after the time");
        }
        Ok(())
    }

    /// Parses a name or tag value from `start` up to its delimiter. Returns its span and end
    /// offset.
    fn parse_name(
        &mut self,
        line: &str,
        start: usize,
        kind: NameKind,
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
                    Some(&next)
                        if next == b','
                            || next == b' '
                            || (next == b'=' && kind != NameKind::Table) =>
                    {
                        copied.get_or_insert(self.unescape_buffer.len());
                        self.unescape_buffer.push_str(&line[from..at]);
                        from = at + 1;
                        at += 2;
                    }
                    Some(_) => at += 1,
                },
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
                        truncate(&line[start..at])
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
                        truncate(&line[start..at])
                    ),
                );
            }
            (NameKind::Table | NameKind::TagValue, _) => {}
        }
        Ok((self.finish_span(line, copied, from, at), at))
    }

    /// Returns the span that ends at `end`. It refers to the line itself if there were no escapes.
    /// Otherwise it is the unescape buffer from `copied`, extended with `line[from..end]`.
    fn finish_span(&mut self, line: &str, copied: Option<usize>, from: usize, end: usize) -> Span {
        match copied {
            None => Span {
                start: from as u32,
                end: end as u32,
                unescaped: false,
            },
            Some(start) => {
                self.unescape_buffer.push_str(&line[from..end]);
                Span {
                    start: start as u32,
                    end: self.unescape_buffer.len() as u32,
                    unescaped: true,
                }
            }
        }
    }

    /// Parses the field value at `start`. Returns the value and its end offset.
    fn parse_value(&mut self, line: &str, start: usize) -> Result<(Value, usize), SyntaxError> {
        let bytes = line.as_bytes();
        if bytes.get(start) == Some(&b'"') {
            return self.parse_string(line, start + 1);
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
            [b'-' | b'.' | b'+' | b'0'..=b'9', ..] => {
                ("float", numbers::parse_float(token).map(Value::F64))
            }
            _ => {
                return syntax_error(
                    start,
                    format!("invalid field value '{}'", truncate(&line[start..end])),
                );
            }
        };
        match parsed {
            Ok(value) => Ok((value, end)),
            Err(NumberError::Malformed) => syntax_error(
                start,
                format!("invalid {type_name} '{}'", truncate(&line[start..end])),
            ),
            Err(NumberError::OutOfRange) => syntax_error(
                start,
                format!(
                    "{type_name} '{}' is out of range",
                    truncate(&line[start..end])
                ),
            ),
        }
    }

    /// Parses a string whose contents start at `start`. Returns the value and the offset after its
    /// closing quote.
    fn parse_string(&mut self, line: &str, start: usize) -> Result<(Value, usize), SyntaxError> {
        let bytes = line.as_bytes();
        let mut copied = None;
        let mut from = start;
        let mut at = start;
        loop {
            match memchr::memchr2(b'"', b'\\', &bytes[at..]) {
                None => {
                    return syntax_error(
                        start - 1,
                        format!(
                            "unterminated string{}: no closing quote",
                            consumed_lines_note(&bytes[start..])
                        ),
                    );
                }
                Some(p) => at += p,
            }
            if bytes[at] == b'"' {
                return Ok((Value::Str(self.finish_span(line, copied, from, at)), at + 1));
            }
            match bytes.get(at + 1) {
                Some(b'"' | b'\\') => {
                    copied.get_or_insert(self.unescape_buffer.len());
                    self.unescape_buffer.push_str(&line[from..at]);
                    from = at + 1;
                    at += 2;
                }
                _ => at += 1,
            }
        }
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

fn skip_spaces(bytes: &[u8], at: usize) -> usize {
    at + bytes[at..].iter().take_while(|&&b| b == b' ').count()
}

/// Truncates `text` to 64 bytes for use in an error message.
fn truncate(text: &str) -> &str {
    let mut end = text.len().min(64);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}
