//! Finds the end of a record in each text format.
//!
//! A newline inside a quoted string belongs to its record. No other syntax is checked.

/// Maximum line length that any server accepts.
pub(crate) const MAX_LINE_BYTES: usize = 8 << 20;

/// The rules by which text is split into records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Grammar {
    LineProtocol,
    Csv { delimiter: u8 },
    JsonLines,
}

/// The extent of a record, a comment or a blank line.
pub(crate) struct LineExtent {
    /// Length in bytes, including the newline.
    pub(crate) length: usize,
    /// Whether the line was cut at a point where the grammar does not end it.
    pub(crate) is_unterminated: bool,
}

impl Grammar {
    /// Returns whether `line` is neither blank nor a line protocol comment.
    pub(crate) fn is_record(self, line: &[u8]) -> bool {
        let first = line.trim_ascii_start().first();
        first.is_some_and(|byte| *byte != b'#' || self != Grammar::LineProtocol)
    }

    /// Returns the extent of the first line, or `None` if more input is needed. A quote that is
    /// never closed is a stray one, whose line ends at the first newline.
    pub(crate) fn first_line(self, text: &[u8], is_eof: bool) -> Option<LineExtent> {
        if text.is_empty() {
            return None;
        }

        let first_newline = || memchr::memchr(b'\n', text);
        let end = match self {
            Grammar::LineProtocol => find_line_protocol_end(text),
            Grammar::Csv { delimiter } => find_csv_end(text, delimiter),
            Grammar::JsonLines => {
                first_newline().map_or(LineEnd::EndOfInput, |at| LineEnd::At(at + 1))
            }
        };

        let (length, is_unterminated) = match end {
            LineEnd::At(length) => (length, false),
            LineEnd::EndOfInput | LineEnd::InString if !is_eof => return None,
            // The last line does not need a trailing newline.
            LineEnd::EndOfInput => (text.len(), false),
            LineEnd::InString | LineEnd::StrayQuote => match first_newline() {
                Some(newline) => (newline + 1, true),
                None if !is_eof => return None,
                None => (text.len(), true),
            },
        };
        Some(LineExtent {
            length,
            is_unterminated,
        })
    }
}

/// A comment that has a meaning in the output of `influx_inspect export`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Directive<'a> {
    /// The following lines are InfluxQL statements.
    Ddl,
    /// The following lines are points.
    Dml,
    /// The following points belong to this database.
    Database(&'a [u8]),
    /// The following points belong to this retention policy.
    Policy(&'a [u8]),
}

impl<'a> Directive<'a> {
    /// Parses one line.
    pub(crate) fn parse(line: &'a [u8]) -> Option<Directive<'a>> {
        let comment = line.trim_ascii_start().strip_prefix(b"#")?.trim_ascii();
        if let Some(name) = comment.strip_prefix(b"CONTEXT-DATABASE:") {
            return Some(Directive::Database(name.trim_ascii()));
        }
        if let Some(name) = comment.strip_prefix(b"CONTEXT-RETENTION-POLICY:") {
            return Some(Directive::Policy(name.trim_ascii()));
        }
        match comment {
            b"DDL" => Some(Directive::Ddl),
            b"DML" => Some(Directive::Dml),
            _ => None,
        }
    }
}

/// Result of searching for the end of a line.
enum LineEnd {
    /// The line ends with the newline that precedes this offset.
    At(usize),
    /// The text ends without a terminating newline.
    EndOfInput,
    /// The text ends inside a quoted string.
    InString,
    /// A CSV field continues after its closing quote, which probably belongs to a later record.
    StrayQuote,
}

/// Returns the number of spaces with which `bytes` start, unless spaces delimit the cells.
#[inline]
pub(crate) fn count_blanks<'a>(bytes: impl Iterator<Item = &'a u8>, delimiter: u8) -> usize {
    let is_blank = |byte: &&u8| **byte == b' ' && delimiter != b' ';
    bytes.take_while(is_blank).count()
}

fn find_csv_end(text: &[u8], delimiter: u8) -> LineEnd {
    let mut is_quoted = false;
    let mut offset = memchr::memchr2(b'\n', b'"', text).unwrap_or(text.len());
    while offset < text.len() {
        match (is_quoted, text[offset]) {
            (false, b'\n') => return LineEnd::At(offset + 1),
            (false, b'"') => {
                let start = offset - count_blanks(text[..offset].iter().rev(), delimiter);
                is_quoted = start == 0 || text[start - 1] == delimiter;
            }
            (true, b'"') if text.get(offset + 1) == Some(&b'"') => offset += 1,
            (true, b'"') => {
                offset += count_blanks(text[offset + 1..].iter(), delimiter);
                let next = text.get(offset + 1);
                if next.is_some_and(|next| ![delimiter, b'\r', b'\n'].contains(next)) {
                    return LineEnd::StrayQuote;
                }
                is_quoted = false;
            }
            _ => {}
        }
        offset += 1;
    }

    if is_quoted {
        LineEnd::InString
    } else {
        LineEnd::EndOfInput
    }
}

fn find_line_protocol_end(text: &[u8]) -> LineEnd {
    #[derive(PartialEq)]
    enum ScanState {
        LineStart,
        Comment,
        Key,
        Fields,
        QuotedString,
        Timestamp,
    }

    // Only a string can hide a newline.
    if let Some(first) = memchr::memchr2(b'\n', b'"', text)
        && text[first] == b'\n'
    {
        return LineEnd::At(first + 1);
    }

    let mut state = ScanState::LineStart;
    let mut offset = 0;
    while offset < text.len() {
        let byte = text[offset];
        match (&state, byte) {
            (ScanState::QuotedString, b'\\') => offset += 1,
            (ScanState::QuotedString, b'"') => state = ScanState::Fields,
            (ScanState::QuotedString, _) => {}
            (_, b'\n') => return LineEnd::At(offset + 1),
            (ScanState::LineStart, b' ' | b'\t' | b'\r') => {}
            (ScanState::LineStart, b'#') => state = ScanState::Comment,
            (ScanState::LineStart | ScanState::Key | ScanState::Fields, b'\\') => {
                if state == ScanState::LineStart {
                    state = ScanState::Key;
                }
                // Any other backslash is a literal character.
                if matches!(text.get(offset + 1), Some(b',' | b'=' | b' ')) {
                    offset += 1;
                }
            }
            (ScanState::LineStart, _) => state = ScanState::Key,
            // The fields may be preceded by several spaces.
            (ScanState::Key, b' ') if text.get(offset + 1) != Some(&b' ') => {
                state = ScanState::Fields
            }
            (ScanState::Fields, b'=') if text.get(offset + 1) == Some(&b'"') => {
                offset += 1;
                state = ScanState::QuotedString;
            }
            (ScanState::Fields, b' ') => state = ScanState::Timestamp,
            _ => {}
        }
        offset += 1;
    }

    if state == ScanState::QuotedString {
        LineEnd::InString
    } else {
        LineEnd::EndOfInput
    }
}
