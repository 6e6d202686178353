//! Splits the data of `COPY` into records and their cells.
//!
//! ```text
//! text, CSV = | cell | delimiter | cell | … | \n or \r\n | … | \. (optional) |
//! binary    = | signature | flags u32 | extension length u32 | extension | row | … | -1 i16 |
//! row       = | cells i16 | length i32, or -1 for NULL | value | … |
//! ```

use std::ops::Range;

use super::options::{Format, Options};

/// The first bytes of the binary format.
pub const BINARY_SIGNATURE: &[u8; 11] = b"PGCOPY\n\xff\r\n\0";

/// The size of a complete item in bytes, or `None` if it needs more data.
pub(super) type Split = Result<Option<usize>, &'static str>;

/// One value of a record.
pub(super) struct Cell {
    /// Its bytes in the data, or among the unescaped bytes if it `is_escaped`.
    range: Range<usize>,
    /// Its bytes in the data, with their quotes.
    pub(super) source: Range<usize>,
    /// Whether it has quotes or backslashes.
    pub(super) is_escaped: bool,
    pub(super) is_null: bool,
}

/// The cells of the record that was split last. Its buffers are reused.
pub(super) struct Record {
    /// The cells, up to one more than `max_cells`.
    pub(super) cells: Vec<Cell>,
    /// Whether the record is the marker that ends the data.
    pub(super) is_end: bool,
    max_cells: usize,
    unescaped: Vec<u8>,
    /// Whether a byte ends the plain part of a cell.
    is_special: [bool; 256],
    /// The byte that starts a quoted or escaped part.
    opener: u8,
}

impl Record {
    pub(super) fn new(options: &Options, max_cells: usize) -> Record {
        let opener = match options.format {
            Format::Csv => options.quote,
            Format::Text | Format::Binary => b'\\',
        };
        let mut is_special = [false; 256];
        for byte in [b'\n', b'\r', options.delimiter, opener] {
            is_special[usize::from(byte)] = true;
        }
        Record {
            cells: Vec::new(),
            is_end: false,
            max_cells,
            unescaped: Vec::new(),
            is_special,
            opener,
        }
    }

    /// Returns the value of `cell`. `data` is what was passed to [`Record::split`].
    #[inline]
    pub(super) fn value<'a>(&'a self, cell: &Cell, data: &'a [u8]) -> &'a [u8] {
        let source = if cell.is_escaped {
            &self.unescaped
        } else {
            data
        };
        &source[cell.range.clone()]
    }

    /// Returns the number of lines of this record, whose bytes are `data`.
    pub(super) fn count_lines(&self, data: &[u8]) -> u64 {
        if self.unescaped.is_empty() {
            return 1;
        }
        let inner = data.strip_suffix(b"\n").unwrap_or(data);
        1 + memchr::memchr_iter(b'\n', inner).count() as u64
    }

    /// Splits the record at the start of `data`, after which nothing follows if it `is_last`.
    pub(super) fn split(&mut self, options: &Options, data: &[u8], is_last: bool) -> Split {
        self.cells.clear();
        self.unescaped.clear();
        if options.format == Format::Binary {
            return self.split_binary(data);
        }

        let length = self.split_line(options, data, is_last)?;
        self.is_end = length.is_some_and(|length| data[..length].trim_ascii_end() == b"\\.");
        Ok(length)
    }

    #[inline]
    fn push(&mut self, cell: Cell) {
        if self.cells.len() <= self.max_cells {
            self.cells.push(cell);
        }
    }

    /// Returns the end of the plain bytes that begin at `start`.
    #[inline]
    fn skip_plain(&self, data: &[u8], start: usize) -> usize {
        let is_special = |&byte: &u8| self.is_special[usize::from(byte)];
        let length = data[start..].iter().position(is_special);
        length.map_or(data.len(), |length| start + length)
    }

    fn split_line(&mut self, options: &Options, data: &[u8], is_last: bool) -> Split {
        let mut start = 0;
        loop {
            let mut end = self.skip_plain(data, start);
            let mut range = start..end;
            let is_escaped = data.get(end) == Some(&self.opener);
            if is_escaped {
                let first = self.unescaped.len();
                match self.unescape_cell(options, data, start) {
                    Some(position) => end = position,
                    None if is_last => return Err("a quoted value is not terminated"),
                    None => return Ok(None),
                }
                range = first..self.unescaped.len();
            }
            self.push(Cell {
                range,
                source: start..end,
                is_escaped,
                is_null: data[start..end] == *options.null.as_bytes(),
            });

            match data[end..] {
                [] | [b'\r'] => return Ok(is_last.then_some(data.len())),
                [b'\n', ..] => return Ok(Some(end + 1)),
                [b'\r', b'\n', ..] => return Ok(Some(end + 2)),
                [b'\r', ..] => return Err("a value has a carriage return: quote or escape it"),
                _ => start = end + 1,
            }
        }
    }

    /// Copies the value of the cell at `start`. Returns its end, or `None` if a quote stays open.
    fn unescape_cell(&mut self, options: &Options, data: &[u8], mut start: usize) -> Option<usize> {
        loop {
            let end = self.skip_plain(data, start);
            self.unescaped.extend_from_slice(&data[start..end]);
            if data.get(end) != Some(&self.opener) {
                return Some(end);
            }

            let rest = &data[end + 1..];
            let length = if options.format == Format::Csv {
                unquote(options, rest, &mut self.unescaped)?
            } else {
                unescape(rest, &mut self.unescaped)
            };
            start = end + 1 + length;
        }
    }

    fn split_binary(&mut self, data: &[u8]) -> Split {
        let Some(count) = data.first_chunk().map(|bytes| i16::from_be_bytes(*bytes)) else {
            return Ok(None);
        };
        self.is_end = count == -1;

        let mut end = size_of::<i16>();
        for _ in 0..usize::try_from(count).unwrap_or(0).min(self.max_cells + 1) {
            let Some(length) = data[end..].first_chunk() else {
                return Ok(None);
            };
            let length = i32::from_be_bytes(*length);
            if length < -1 {
                return Err("a value has a negative length");
            }

            let start = end + size_of::<i32>();
            end = start + usize::try_from(length).unwrap_or(0);
            if end > data.len() {
                return Ok(None);
            }
            self.push(Cell {
                range: start..end,
                source: start..end,
                is_escaped: false,
                is_null: length == -1,
            });
        }
        Ok(Some(end))
    }
}

/// Copies what follows an opening quote. Returns its length with the closing quote.
fn unquote(options: &Options, data: &[u8], output: &mut Vec<u8>) -> Option<usize> {
    let special = [options.quote, options.escape];
    let mut start = 0;
    loop {
        let end = start + memchr::memchr2(options.quote, options.escape, &data[start..])?;
        output.extend_from_slice(&data[start..end]);
        start = end + 1;

        match data.get(start) {
            Some(next) if data[end] == options.escape && special.contains(next) => {
                output.push(*next);
                start += 1;
            }
            _ if data[end] == options.quote => return Some(start),
            _ => output.push(options.escape),
        }
    }
}

/// Copies the byte that the text after a backslash stands for. Returns the length of that text.
fn unescape(data: &[u8], output: &mut Vec<u8>) -> usize {
    let number = |digits: &[u8], radix: u32, max_digits: usize| {
        let digits = digits.iter().take(max_digits);
        let values = digits.map_while(|&digit| char::from(digit).to_digit(radix));
        values.fold((0, 0), |(sum, count), value| {
            (sum * radix + value, count + 1)
        })
    };

    let (value, length) = match data {
        [] => return 0,
        [b'0'..=b'7', ..] => number(data, 8, 3),
        [b'x', digit, ..] if digit.is_ascii_hexdigit() => {
            let (value, count) = number(&data[1..], 16, 2);
            (value, count + 1)
        }
        [b'b', ..] => (0x08, 1),
        [b't', ..] => (0x09, 1),
        [b'n', ..] => (0x0a, 1),
        [b'v', ..] => (0x0b, 1),
        [b'f', ..] => (0x0c, 1),
        [b'r', ..] => (0x0d, 1),
        [other, ..] => (u32::from(*other), 1),
    };
    output.push(value as u8);
    length
}

/// Checks the header at the start of binary `data`.
pub(super) fn split_binary_header(data: &[u8]) -> Split {
    let common = data.len().min(BINARY_SIGNATURE.len());
    if data[..common] != BINARY_SIGNATURE[..common] {
        return Err("the data lacks the signature of the binary format");
    }
    let Some(&[a, b, _, _, e, f, g, h]) = data[common..].first_chunk() else {
        return Ok(None);
    };
    // The upper 16 flags change the format.
    if a != 0 || b != 0 {
        return Err("the header of the binary format has unsupported flags");
    }

    let length = common + 8 + u32::from_be_bytes([e, f, g, h]) as usize;
    Ok((length <= data.len()).then_some(length))
}
