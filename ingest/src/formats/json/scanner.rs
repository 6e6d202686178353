//! Validates one JSON value (RFC 8259) and lists the members of its objects, without copying.
//!
//! `serde_json` is not used for this because the decoder needs the text of each number, to parse it
//! according to its column, and must continue after a malformed record. The fuzz target compares
//! the two. UTF-8 and surrogate pairs are checked later.

use std::ops::Range;

use crate::mapping::is_placeholder;
use crate::rows::line_error::LineError;
use crate::rows::numbers::{count_digits, find_string_special};

/// Maximum nesting depth of objects and arrays in a record.
const MAX_DEPTH: usize = 32;
/// Maximum number of elements of an array that is flattened.
const MAX_LISTED_ELEMENTS: u8 = 16;
/// Maximum number of columns that a flattened array yields.
const MAX_LISTED_COLUMNS: usize = 64;
/// A record may have one member per this many bytes of its size limit.
const BYTES_PER_MEMBER: usize = 5;

/// The type of a JSON value or key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Null,
    /// A word such as `NaN`, which JSON does not allow but firmware and Python write.
    Placeholder,
    Bool(bool),
    Number {
        is_integer: bool,
    },
    String {
        has_escapes: bool,
    },
    /// An array. Its elements are listed if it is small enough to be flattened.
    Array {
        is_listed: bool,
        is_empty: bool,
    },
    Object,
    /// The key of an array element. It has no text.
    Index(u8),
}

/// A value and its position, which includes any quotes or brackets.
#[derive(Clone, Debug)]
pub(super) struct Token {
    pub(super) kind: Kind,
    pub(super) range: Range<usize>,
}

/// A member of an object, or an element of a listed array. A value precedes its own members.
pub(super) struct Member {
    pub(super) key: Token,
    pub(super) value: Token,
    /// Number of enclosing objects and arrays, excluding the record.
    pub(super) depth: usize,
}

/// Scans the value at the start of `bytes`.
pub(super) struct Scanner<'a> {
    bytes: &'a [u8],
    /// The offset of the next byte.
    pub(super) at: usize,
    members: &'a mut Vec<Member>,
    max_members: usize,
    /// Whether a member was left out because of `max_members`.
    has_overflowed: bool,
    /// Number of columns that the listed members yield.
    columns: usize,
}

impl<'a> Scanner<'a> {
    /// Creates a scanner that lists up to `max_members` members in `members`.
    #[inline]
    pub(super) fn new(
        bytes: &'a [u8],
        members: &'a mut Vec<Member>,
        max_members: usize,
    ) -> Scanner<'a> {
        Scanner {
            bytes,
            at: 0,
            members,
            max_members,
            has_overflowed: false,
            columns: 0,
        }
    }

    /// Returns the value at the start of `bytes`, and replaces `members` with its members.
    ///
    /// # Errors
    ///
    /// Describes the first syntax error, with its position. Also fails if the value has more
    /// members than a record of `max_bytes` may have.
    pub(super) fn scan(
        bytes: &[u8],
        members: &mut Vec<Member>,
        max_bytes: usize,
    ) -> Result<Token, LineError> {
        members.clear();
        let max_members = (max_bytes / BYTES_PER_MEMBER).max(MAX_LISTED_COLUMNS);
        let mut scanner = Scanner::new(bytes, members, max_members);
        match scanner.value(0, true) {
            Ok(_) if scanner.has_overflowed => Err(LineError::record_too_long(max_bytes)),
            Ok(token) => Ok(token),
            Err(reason) => Err(LineError::parse(format!(
                "invalid JSON at byte {} of the record: {reason}",
                scanner.at + 1
            ))),
        }
    }

    /// Scans a value inside `depth` objects and arrays, and lists its members if `is_listed`.
    fn value(&mut self, depth: usize, is_listed: bool) -> Result<Token, &'static str> {
        let first = self.peek();
        let start = self.at;
        let kind = match first {
            Some(b'{' | b'[') if depth == MAX_DEPTH => {
                return Err("nested more than 32 levels deep (limit max_json_depth, fixed)");
            }
            Some(b'{') => self.object(depth, is_listed)?,
            Some(b'[') => self.array(depth, is_listed)?,
            _ => return self.scalar(first),
        };
        Ok(Token {
            kind,
            range: start..self.at,
        })
    }

    /// Scans a value that is no object or array. `first` is its first byte.
    #[inline(always)]
    pub(super) fn scalar(&mut self, first: Option<u8>) -> Result<Token, &'static str> {
        let start = self.at;
        let kind = match first {
            Some(b'"') => self.string()?,
            Some(b'0'..=b'9') => self.number()?,
            Some(b'-') if self.bytes.get(start + 1).is_some_and(u8::is_ascii_digit) => {
                self.number()?
            }
            _ if self.consume(b"true") => Kind::Bool(true),
            _ if self.consume(b"false") => Kind::Bool(false),
            _ if self.consume(b"null") => Kind::Null,
            _ => self.placeholder()?,
        };
        Ok(Token {
            kind,
            range: start..self.at,
        })
    }

    /// Scans the value of `key`, which is in a container at `depth`.
    #[inline(always)]
    fn member(&mut self, key: Token, depth: usize, is_listed: bool) -> Result<(), &'static str> {
        let index = self.members.len();
        if !is_listed || index >= self.max_members {
            self.has_overflowed |= is_listed;
            return self.value(depth + 1, false).map(drop);
        }

        let first = self.peek();
        if !matches!(first, Some(b'{' | b'[')) {
            let value = self.scalar(first)?;
            self.members.push(Member { key, value, depth });
            self.columns += 1;
            return Ok(());
        }

        let value = key.clone();
        self.members.push(Member { key, value, depth });
        self.members[index].value = self.value(depth + 1, true)?;
        self.columns += usize::from(self.members.len() == index + 1);
        Ok(())
    }

    fn object(&mut self, depth: usize, is_listed: bool) -> Result<Kind, &'static str> {
        self.at += 1;
        if self.consume_symbol(b'}') {
            return Ok(Kind::Object);
        }

        loop {
            if self.peek() != Some(b'"') {
                return Err("expected a key in double quotes");
            }
            let start = self.at;
            let key = Token {
                kind: self.string()?,
                range: start..self.at,
            };
            if !self.consume_symbol(b':') {
                return Err("expected ':'");
            }

            self.member(key, depth, is_listed)?;
            if !self.consume_symbol(b',') {
                return self
                    .consume_symbol(b'}')
                    .then_some(Kind::Object)
                    .ok_or("expected ',' or '}'");
            }
        }
    }

    fn array(&mut self, depth: usize, mut is_listed: bool) -> Result<Kind, &'static str> {
        let members_before = self.members.len();
        let columns_before = self.columns;
        let had_overflowed = self.has_overflowed;

        self.at += 1;
        let is_empty = self.consume_symbol(b']');
        let mut index = 0_u8;
        let mut has_ended = is_empty;
        while !has_ended {
            let key = Token {
                kind: Kind::Index(index),
                range: self.at..self.at,
            };
            self.member(key, depth, is_listed)?;
            index = index.saturating_add(1);

            if index > MAX_LISTED_ELEMENTS || self.columns - columns_before > MAX_LISTED_COLUMNS {
                is_listed = false;
                self.members.truncate(members_before);
                self.columns = columns_before;
                self.has_overflowed = had_overflowed;
            }

            has_ended = !self.consume_symbol(b',');
            if has_ended && !self.consume_symbol(b']') {
                return Err("expected ',' or ']'");
            }
        }
        Ok(Kind::Array {
            is_listed,
            is_empty,
        })
    }

    #[cold]
    fn placeholder(&mut self) -> Result<Kind, &'static str> {
        let rest = &self.bytes[self.at..];
        let is_in_word = |b: &&u8| b.is_ascii_alphabetic() || matches!(b, b'+' | b'-' | b'/');
        let word = &rest[..rest.iter().take_while(is_in_word).count()];
        if word.is_empty() || !std::str::from_utf8(word).is_ok_and(is_placeholder) {
            return Err("expected a value");
        }
        self.at += word.len();
        Ok(Kind::Placeholder)
    }

    #[inline(always)]
    pub(super) fn string(&mut self) -> Result<Kind, &'static str> {
        let mut has_escapes = false;
        self.at += 1;
        loop {
            self.at = find_string_special(self.bytes, self.at);
            match self.bytes[self.at..] {
                [b'"', ..] => {
                    self.at += 1;
                    return Ok(Kind::String { has_escapes });
                }
                [
                    b'\\',
                    b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't',
                    ..,
                ] => {
                    has_escapes = true;
                    self.at += 2;
                }
                [b'\\', b'u', a, b, c, d, ..] if [a, b, c, d].iter().all(u8::is_ascii_hexdigit) => {
                    has_escapes = true;
                    self.at += 6;
                }
                [b'\\', ..] => return Err("invalid escape"),
                _ => return Err("unterminated string, or a control character in it"),
            }
        }
    }

    #[inline(always)]
    fn number(&mut self) -> Result<Kind, &'static str> {
        self.consume(b"-");
        if !self.consume(b"0") {
            self.digits()?;
        }
        let integer_end = self.at;
        if self.consume(b".") {
            self.digits()?;
        }
        if self.consume(b"e") || self.consume(b"E") {
            if !self.consume(b"+") {
                self.consume(b"-");
            }
            self.digits()?;
        }
        Ok(Kind::Number {
            is_integer: self.at == integer_end,
        })
    }

    #[inline(always)]
    fn digits(&mut self) -> Result<(), &'static str> {
        let count = count_digits(self.bytes, self.at);
        self.at += count;
        (count > 0).then_some(()).ok_or("expected a digit")
    }

    /// Skips whitespace and returns the next byte.
    #[inline]
    pub(super) fn peek(&mut self) -> Option<u8> {
        self.at = skip_whitespace(self.bytes, self.at);
        self.bytes.get(self.at).copied()
    }

    #[inline]
    pub(super) fn consume_symbol(&mut self, symbol: u8) -> bool {
        let is_next = self.peek() == Some(symbol);
        self.at += usize::from(is_next);
        is_next
    }

    #[inline]
    fn consume<const N: usize>(&mut self, text: &[u8; N]) -> bool {
        let is_next = self.bytes[self.at..].first_chunk::<N>() == Some(text);
        self.at += N * usize::from(is_next);
        is_next
    }
}

/// Returns the offset of the first byte from `at` on that is not whitespace.
#[inline]
pub(super) fn skip_whitespace(bytes: &[u8], mut at: usize) -> usize {
    while matches!(bytes.get(at), Some(b' ' | b'\n' | b'\r' | b'\t')) {
        at += 1;
    }
    at
}
