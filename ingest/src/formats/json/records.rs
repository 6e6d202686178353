//! Splits a JSON body into records, and finds the next record after a malformed one.
//!
//! A body is a sequence of objects, usually one or one per line, or of arrays of objects.

use super::scanner::{Kind, Member, Scanner, skip_whitespace};
use crate::rows::line_error::LineError;

/// The syntactic position between two records.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    /// At the start of the body or after an array.
    Start,
    /// After an object that is not in an array.
    Sequence,
    ArrayStart,
    AfterElement,
    AfterComma,
}

/// The text of a record, and its syntax error if it has one.
pub(super) type RawRecord<'a> = (&'a [u8], Result<(), LineError>);

/// A cursor over the records of a body.
pub(super) struct Records<'a> {
    body: &'a [u8],
    at: usize,
    position: Position,
    /// Whether the latest record is alone or the first of its array.
    is_first: bool,
    max_bytes: usize,
}

impl<'a> Records<'a> {
    /// Creates a cursor. `max_bytes` limits the number of members of a record.
    pub(super) fn new(body: &'a [u8], max_bytes: usize) -> Records<'a> {
        Records {
            body,
            at: 0,
            position: Position::Start,
            is_first: true,
            max_bytes,
        }
    }

    /// Returns the position of the end of the latest record.
    pub(super) fn offset(&self) -> usize {
        self.at
    }

    /// Returns whether the latest record is alone or the first of its array.
    pub(super) fn is_first(&self) -> bool {
        self.is_first
    }

    /// Returns whether a record may follow the latest one.
    #[inline]
    pub(super) fn has_more(&self) -> bool {
        !matches!(self.body[self.at..].trim_ascii(), b"" | b"]")
    }

    /// Returns the next record. If it is valid, `members` holds its members, with offsets from the
    /// start of the record.
    pub(super) fn next_record(&mut self, members: &mut Vec<Member>) -> Option<RawRecord<'a>> {
        self.skip_punctuation();
        let body = self.body;
        let rest = &body[self.at..];
        let is_in_array = self.is_in_array();
        if rest.is_empty() {
            self.position = Position::Start;
            let reason = "invalid JSON: the array has no closing ']'";
            return is_in_array.then(|| (rest, Err(LineError::parse(reason.to_owned()))));
        }

        let scanned = match self.position {
            Position::AfterElement => Err(LineError::parse(
                "invalid JSON: expected ',' or ']' before the record".to_owned(),
            )),
            _ => Scanner::scan(rest, members, self.max_bytes),
        };
        self.enter_record();

        let (len, result) = match scanned {
            Ok(token) if token.kind == Kind::Object => (token.range.end, Ok(())),
            Ok(_) => self.skip_record(rest, LineError::parse("expected a JSON object".to_owned())),
            Err(error) => self.skip_record(rest, error),
        };
        self.at += len;
        Some((&rest[..len], result))
    }

    /// Returns the next record if `read` returns its length. `read` receives the rest of the body, up
    /// to the size limit of a record.
    #[inline]
    pub(super) fn next_record_if(
        &mut self,
        read: impl FnOnce(&[u8]) -> Option<usize>,
    ) -> Option<&'a [u8]> {
        self.skip_punctuation();
        let rest = &self.body[self.at..];
        if rest.is_empty() || self.position == Position::AfterElement {
            return None;
        }
        let len = read(&rest[..rest.len().min(self.max_bytes)])?;
        self.enter_record();
        self.at += len;
        Some(&rest[..len])
    }

    #[inline]
    fn is_in_array(&self) -> bool {
        !matches!(self.position, Position::Start | Position::Sequence)
    }

    /// Changes the position to the one after the next record.
    #[inline]
    fn enter_record(&mut self) {
        self.is_first = !self.is_in_array() || self.position == Position::ArrayStart;
        self.position = if self.is_in_array() {
            Position::AfterElement
        } else {
            Position::Sequence
        };
    }

    /// Advances past the whitespace, brackets and comma before the next record.
    fn skip_punctuation(&mut self) {
        loop {
            self.at = skip_whitespace(self.body, self.at);
            self.position = match (self.position, self.body.get(self.at)) {
                (Position::Start, Some(b'[')) => Position::ArrayStart,
                (Position::ArrayStart | Position::AfterElement, Some(b']')) => Position::Start,
                (Position::AfterElement, Some(b',')) => Position::AfterComma,
                _ => return,
            };
            self.at += 1;
        }
    }

    /// Returns the length and the error of the invalid record at the start of `rest`.
    fn skip_record(&mut self, rest: &[u8], error: LineError) -> (usize, Result<(), LineError>) {
        if self.position == Position::Sequence {
            return (line_record_len(rest), Err(error));
        }
        match element_len(rest) {
            Some(len) => (len, Err(error)),
            None => {
                self.position = Position::Start;
                let reason =
                    format!("{error} (it includes the rest of the body, which was not stored)");
                (rest.len(), Err(LineError::parse(reason)))
            }
        }
    }
}

/// Returns the length of an invalid record outside an array: its line or, if it is pretty-printed,
/// all lines before the next `{` in the first column.
fn line_record_len(rest: &[u8]) -> usize {
    let line = memchr::memchr(b'\n', rest).unwrap_or(rest.len());
    match rest[..line].trim_ascii_end() {
        b"{" => memchr::memmem::find(rest, b"\n{").unwrap_or(rest.len()),
        _ => line,
    }
}

/// Returns the offset of the `,` or `]` that ends an invalid array element, by matching brackets.
fn element_len(rest: &[u8]) -> Option<usize> {
    let mut depth = 0usize;
    let mut is_in_string = false;
    let mut at = 0;
    loop {
        match (*rest.get(at)?, is_in_string) {
            (b'\\', true) => at += 1,
            (b'"', _) | (b'\n', true) => is_in_string = !is_in_string,
            (b',' | b']', false) if depth == 0 => return Some(at),
            (b'{' | b'[', false) => depth += 1,
            (b'}' | b']', false) => depth = depth.saturating_sub(1),
            _ => {}
        }
        at += 1;
    }
}
