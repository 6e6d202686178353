//! Validates one JSON value (RFC 8259) and lists the members of its objects, without copying.
//!
//! `serde_json` is not used for this because the decoder needs the text of each number, to parse it
//! according to its column, and must continue after a malformed record. The fuzz target compares
//! the two. UTF-8 and surrogate pairs are checked later.

use std::ops::Range;

/// Maximum nesting depth of objects and arrays in a record.
const MAX_DEPTH: usize = 32;

/// The type of a JSON value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Null,
    Bool(bool),
    Number { is_integer: bool },
    String { has_escapes: bool },
    Array,
    Object,
}

/// A value and its position, which includes any quotes or brackets.
#[derive(Clone, Debug)]
pub(super) struct Token {
    pub(super) kind: Kind,
    pub(super) range: Range<usize>,
}

/// A member of an object that is not inside an array. A nested object precedes its members.
pub(super) struct Member {
    pub(super) key: Token,
    pub(super) value: Token,
    /// Number of enclosing objects, excluding the record.
    pub(super) depth: usize,
}

/// Scans the value at the start of `bytes`.
pub(super) struct Scanner<'a> {
    bytes: &'a [u8],
    at: usize,
    members: &'a mut Vec<Member>,
    /// Members after this offset are not listed, because the record will be rejected as too long.
    max_bytes: usize,
}

impl Scanner<'_> {
    /// Returns the value at the start of `bytes`, and replaces `members` with its members.
    ///
    /// # Errors
    ///
    /// Returns a description of the first syntax error, with its position.
    pub(super) fn scan(
        bytes: &[u8],
        members: &mut Vec<Member>,
        max_bytes: usize,
    ) -> Result<Token, String> {
        members.clear();
        let mut scanner = Scanner {
            bytes,
            at: 0,
            members,
            max_bytes,
        };
        scanner.value(0, true).map_err(|reason| {
            format!(
                "invalid JSON at byte {} of the record: {reason}",
                scanner.at + 1
            )
        })
    }

    /// Scans a value inside `depth` objects and arrays. `is_listed` is whether none is an array.
    fn value(&mut self, depth: usize, is_listed: bool) -> Result<Token, &'static str> {
        let first = self.peek();
        let start = self.at;
        let kind = match first {
            Some(b'{' | b'[') if depth == MAX_DEPTH => {
                return Err("nested more than 32 levels deep (limit max_json_depth, fixed)");
            }
            Some(b'{') => self.object(depth, is_listed)?,
            Some(b'[') => self.array(depth)?,
            Some(b'"') => self.string()?,
            Some(b'-' | b'0'..=b'9') => self.number()?,
            _ if self.consume(b"true") => Kind::Bool(true),
            _ if self.consume(b"false") => Kind::Bool(false),
            _ if self.consume(b"null") => Kind::Null,
            _ => return Err("expected a value"),
        };
        Ok(Token {
            kind,
            range: start..self.at,
        })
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

            let is_listed = is_listed && self.at <= self.max_bytes;
            if is_listed && self.peek() == Some(b'{') {
                let value = Token {
                    kind: Kind::Object,
                    range: self.at..self.at,
                };
                self.members.push(Member { key, value, depth });
                self.value(depth + 1, true)?;
            } else {
                let value = self.value(depth + 1, false)?;
                if is_listed {
                    self.members.push(Member { key, value, depth });
                }
            }

            if !self.consume_symbol(b',') {
                return self
                    .consume_symbol(b'}')
                    .then_some(Kind::Object)
                    .ok_or("expected ',' or '}'");
            }
        }
    }

    fn array(&mut self, depth: usize) -> Result<Kind, &'static str> {
        self.at += 1;
        if self.consume_symbol(b']') {
            return Ok(Kind::Array);
        }
        loop {
            self.value(depth + 1, false)?;
            if !self.consume_symbol(b',') {
                return self
                    .consume_symbol(b']')
                    .then_some(Kind::Array)
                    .ok_or("expected ',' or ']'");
            }
        }
    }

    #[inline]
    fn string(&mut self) -> Result<Kind, &'static str> {
        let mut has_escapes = false;
        self.at += 1;
        loop {
            let rest = &self.bytes[self.at..];
            let is_special = |b: &u8| matches!(b, b'"' | b'\\' | 0..0x20);
            self.at += rest.iter().position(is_special).unwrap_or(rest.len());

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

    #[inline]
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

    #[inline]
    fn digits(&mut self) -> Result<(), &'static str> {
        let count = self.bytes[self.at..]
            .iter()
            .take_while(|b| b.is_ascii_digit())
            .count();
        self.at += count;
        (count > 0).then_some(()).ok_or("expected a digit")
    }

    /// Skips whitespace and returns the next byte.
    #[inline]
    fn peek(&mut self) -> Option<u8> {
        self.at = skip_whitespace(self.bytes, self.at);
        self.bytes.get(self.at).copied()
    }

    #[inline]
    fn consume_symbol(&mut self, symbol: u8) -> bool {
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
