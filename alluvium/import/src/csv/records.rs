//! Splits CSV into records and cells (RFC 4180).
//!
//! As in PostgreSQL, an empty cell is NULL and `""` is an empty string.

use std::borrow::Cow;
use std::ops::Range;

use model::escape::trim_padding;

use crate::grammar::{Grammar, count_blanks};
use crate::text::{has_visible_ends, trim};

/// Stands for a line break within a cell of a converted sheet, whose rows are one line each. XML
/// cannot hold this character.
pub(crate) const SHEET_LINE_BREAK: char = '\0';

/// Maximum number of cells for which space is allocated before they are found.
const MAX_RESERVED_CELLS: usize = 1 << 20;

/// The text of a cell, or `None` for NULL.
pub(super) type Cell<'a> = Option<Cow<'a, str>>;

/// One record, which may span several lines.
pub(super) struct Record<'a> {
    /// Number of its first line in the input.
    pub(super) position: u64,
    /// Its text, without the line ending.
    pub(super) text: &'a str,
    /// Its cells, or the reason why it is malformed.
    pub(super) cells: Result<&'a [Cell<'a>], &'static str>,
    /// Whether each of the cells is in quotes.
    pub(super) is_quoted: &'a [bool],
}

/// The records of a text, without its blank lines.
pub(super) struct Records<'a> {
    cells: Vec<Cell<'a>>,
    is_quoted: Vec<bool>,
    extents: Vec<Extent<'a>>,
}

struct Extent<'a> {
    position: u64,
    text: &'a str,
    /// The indexes of its cells, unless a quote is not closed.
    cells: Option<Range<usize>>,
}

impl<'a> Records<'a> {
    /// Splits `text`, which starts at the line `first_line`. Outside of quotes, blanks around a cell
    /// are padding, and `\N` is NULL.
    pub(super) fn split(text: &'a str, first_line: u64, delimiter: u8) -> Records<'a> {
        Records::split_with(text, first_line, delimiter, normalize)
    }

    /// Like [`split`](Self::split), for a writer that neither pads cells nor writes `\N` for NULL.
    pub(super) fn split_verbatim(text: &'a str, first_line: u64, delimiter: u8) -> Records<'a> {
        Records::split_with(text, first_line, delimiter, |cell| cell)
    }

    fn split_with(
        text: &'a str,
        first_line: u64,
        delimiter: u8,
        normalize: impl Fn(&str) -> &str,
    ) -> Records<'a> {
        let grammar = Grammar::Csv { delimiter };
        let count = |byte: u8| memchr::memchr_iter(byte, text.as_bytes()).count();
        let lines = count(b'\n') + 1;
        let expected_cells = (lines + count(delimiter)).min(MAX_RESERVED_CELLS);
        let mut cells = Vec::with_capacity(expected_cells);
        let mut is_quoted = Vec::with_capacity(expected_cells);
        let mut extents = Vec::with_capacity(lines.min(MAX_RESERVED_CELLS));
        let mut rest = text;
        let mut position = first_line;
        while let Some(extent) = grammar.first_line(rest.as_bytes(), true) {
            let line;
            (line, rest) = rest.split_at(extent.length);
            let has_quote = memchr::memchr(b'"', line.as_bytes()).is_some();
            if grammar.is_record(line.as_bytes()) {
                let text = line.strip_suffix('\n').unwrap_or(line);
                let text = text.strip_suffix('\r').unwrap_or(text);
                let start = cells.len();
                if !has_quote {
                    split_plain_cells(text, delimiter, &normalize, &mut cells);
                    is_quoted.resize(cells.len(), false);
                } else if !extent.is_unterminated {
                    split_cells(text, delimiter, &normalize, &mut cells, &mut is_quoted);
                }
                extents.push(Extent {
                    position,
                    text,
                    cells: (!extent.is_unterminated).then_some(start..cells.len()),
                });
            }
            position += if has_quote {
                memchr::memchr_iter(b'\n', line.as_bytes()).count() as u64
            } else {
                1
            };
        }
        Records {
            cells,
            is_quoted,
            extents,
        }
    }

    /// Replaces each [`SHEET_LINE_BREAK`] in the cells.
    pub(super) fn restore_line_breaks(&mut self) {
        let cells = self.cells.iter_mut().flatten();
        for cell in cells.filter(|cell| cell.contains(SHEET_LINE_BREAK)) {
            *cell = cell.replace(SHEET_LINE_BREAK, "\n").into();
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Record<'_>> {
        self.extents.iter().map(|extent| Record {
            position: extent.position,
            text: extent.text,
            cells: match &extent.cells {
                Some(range) => Ok(&self.cells[range.clone()]),
                None => Err("a quote is not closed at the end of its field"),
            },
            is_quoted: &self.is_quoted[extent.cells.clone().unwrap_or_default()],
        })
    }
}

/// Returns the text of a cell without its padding. It is empty if the cell is NULL or missing.
#[inline]
pub(super) fn trimmed<'a>(row: &'a [Cell<'_>], index: usize) -> &'a str {
    let cell = row.get(index).and_then(Option::as_deref);
    trim(cell.unwrap_or_default())
}

/// Appends the cells of a record without quotes, in which each delimiter ends a cell.
#[inline]
fn split_plain_cells<'a>(
    text: &'a str,
    delimiter: u8,
    normalize: &impl Fn(&str) -> &str,
    cells: &mut Vec<Cell<'a>>,
) {
    let mut start = 0;
    for end in memchr::memchr_iter(delimiter, text.as_bytes()).chain([text.len()]) {
        let cell = normalize(&text[start..end]);
        cells.push((!cell.is_empty()).then_some(cell.into()));
        start = end + 1;
    }
}

/// Appends the cells of one record, whose quotes are closed.
fn split_cells<'a>(
    mut rest: &'a str,
    delimiter: u8,
    normalize: impl Fn(&str) -> &str,
    cells: &mut Vec<Cell<'a>>,
    is_quoted: &mut Vec<bool>,
) {
    loop {
        let quoted_length = quoted_length(rest.as_bytes(), delimiter);
        let end = rest.as_bytes()[quoted_length..]
            .iter()
            .position(|byte| *byte == delimiter)
            .map_or(rest.len(), |end| quoted_length + end);

        let cell = normalize(&rest[..end]);
        is_quoted.push(cell.ends_with('"'));
        cells.push(match cell.as_bytes() {
            [] => None,
            [b'"', .., b'"'] if cell[1..cell.len() - 1].contains('"') => {
                Some(cell[1..cell.len() - 1].replace("\"\"", "\"").into())
            }
            [b'"', .., b'"'] => Some(cell[1..cell.len() - 1].into()),
            // This formula makes a spreadsheet keep digits as text.
            [b'=', b'"', .., b'"'] => Some(cell[2..cell.len() - 1].into()),
            _ => Some(cell.into()),
        });

        match rest.get(end + 1..) {
            Some(after) => rest = after,
            None => return,
        }
    }
}

/// Returns a cell without its padding. `\N`, the NULL of ClickHouse and MySQL, becomes empty.
#[inline(always)]
fn normalize(cell: &str) -> &str {
    let cell = if has_visible_ends(cell) {
        cell
    } else {
        trim_padding(cell)
    };
    if cell == "\\N" { "" } else { cell }
}

/// Returns the length of the blanks at the start of `text`, and of a quoted string after them.
#[inline]
fn quoted_length(text: &[u8], delimiter: u8) -> usize {
    let mut length = count_blanks(text.iter(), delimiter);
    while let [b'"', rest @ ..] = &text[length..]
        && let Some(end) = memchr::memchr(b'"', rest)
    {
        length += end + 2;
    }
    length
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(text: &str) -> Vec<String> {
        let records = Records::split(text, 1, b',');
        let described = records.iter().map(|record| {
            let cells: Vec<&str> = record
                .cells
                .unwrap_or_default()
                .iter()
                .map(|c| c.as_deref().unwrap_or("NULL"))
                .collect();
            format!("{}: {}", record.position, cells.join("|"))
        });
        described.collect()
    }

    #[test]
    fn quotes_protect_delimiters_and_distinguish_empty_from_null() {
        assert_eq!(
            records("\"a,\"\"\nb\",\"\",\r\n\n5\" pipe,,\"x\",=\"007\""),
            ["1: a,\"\nb||NULL", "4: 5\" pipe|NULL|x|007"]
        );
    }

    #[test]
    fn unclosed_quote_affects_only_its_line() {
        assert_eq!(
            records("1,\"oops\n2,b\n3,\"c\"\n4,\"again\n5,e\n"),
            ["1: ", "2: 2|b", "3: 3|c", "4: ", "5: 5|e"]
        );
    }
}
