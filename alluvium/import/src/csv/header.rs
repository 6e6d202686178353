//! Finds the delimiter and the header of CSV, below any preamble.
//!
//! The rows are the lines that have the most common shape: their number of cells, and the place of
//! their first time. The header is one of the lines above them.

use std::cmp::Reverse;
use std::collections::HashMap;

use super::numbers::Number;
use super::records::{Cell, Records, SHEET_LINE_BREAK, trimmed};
use crate::error::{Error, Result};
use crate::item::Structure;
use crate::layout::mentions_time;
use crate::times::Times;

/// The delimiters, starting with the one that is least likely to occur inside a cell.
const DELIMITERS: [u8; 4] = *b"\t;,|";
/// Number of lines, besides comments, in which a header is found without `--header-line`.
const MAX_LINES: usize = 300;
/// Number of such lines in which a header is found for the error that names `--header-line`.
pub(crate) const DETECTION_LINES: usize = 5_000;

/// The start of a file.
#[derive(Debug)]
pub(super) struct Header {
    pub(super) delimiter: u8,
    /// The names of the columns. Some may be empty.
    pub(super) names: Vec<String>,
    /// Number of cells that a row must have. Some exports leave out empty cells at the end.
    pub(super) min_width: usize,
    /// Number of the header's line, or 0 if there is none.
    pub(super) position: u64,
    /// Number of the first line that is neither preamble, nor header, nor a row of units.
    pub(super) first_row: u64,
    /// Whether there are lines before `first_row` other than the header, comments and `sep=`.
    pub(super) has_preamble: bool,
    /// Whether it is the header only because it is the first line.
    pub(super) is_assumed: bool,
}

/// The search for the header of one file.
pub(super) struct HeaderSearch<'a> {
    pub(super) times: &'a Times<'a>,
    /// Whether the rows have times. Otherwise the header is the first line.
    pub(super) has_times: bool,
    pub(super) structure: &'a Structure,
    /// The delimiter, if it is known.
    pub(super) delimiter: Option<u8>,
}

/// The cells of one line, and the kinds of values in them.
struct Line<'a> {
    position: u64,
    is_comment: bool,
    cells: &'a [Cell<'a>],
    first_time: Option<usize>,
    has_number: bool,
}

impl Line<'_> {
    fn texts(&self) -> impl DoubleEndedIterator<Item = &str> + ExactSizeIterator {
        (0..self.cells.len()).map(|index| trimmed(self.cells, index))
    }

    fn filled_cells(&self) -> usize {
        self.texts().filter(|text| !text.is_empty()).count()
    }

    /// Returns the number of cells, without the empty ones at the end.
    fn used_width(&self) -> usize {
        let last = self.texts().rposition(|text| !text.is_empty());
        last.map_or(0, |last| last + 1)
    }

    fn shape(&self) -> Option<Shape> {
        Some(Shape {
            width: self.cells.len(),
            first_time: self.first_time.filter(|_| !self.is_comment)?,
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Shape {
    width: usize,
    first_time: usize,
}

impl HeaderSearch<'_> {
    /// Finds the header in the start of a file. Returns `None` if that has only comments, or ends
    /// before the line of `--header-line`.
    pub(super) fn find(&self, text: &str) -> Result<Option<Header>> {
        // Excel reads the delimiter from such a line.
        let first_line = text.lines().next().unwrap_or_default().trim_matches('"');
        let declared = match first_line.as_bytes() {
            [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', delimiter, ..] => Some(*delimiter),
            _ => None,
        };
        let declared = declared.filter(|byte| byte.is_ascii() && self.delimiter.is_none());
        let known = self.delimiter.or(declared);
        let delimiters = known.map_or(DELIMITERS.to_vec(), |known| vec![known]);
        let first_line = 1 + u64::from(declared.is_some());

        if let Some(position) = self.structure.header_line {
            return self.at(text, position, first_line, &delimiters);
        }
        let text = &text[line_offset(text.as_bytes(), first_line)..];
        let start = first_lines(text, MAX_LINES);
        let Some(header) = self.detect(start, first_line, &delimiters)? else {
            return Ok(None);
        };

        // Any amount of text can be a preamble, so the user confirms a long one.
        let longer = first_lines(text, DETECTION_LINES);
        let examined = memchr::memchr_iter(b'\n', start.as_bytes()).count() as u64;
        if longer.len() > start.len()
            && let Ok(Some(later)) = self.detect(longer, first_line, &delimiters)
            && (header.is_assumed || later.position > examined)
            && later.position > header.position
            && later.names != header.names
        {
            return Err(Error::refused(format!(
                "the header seems to be line {0}, and not line {1}: specify --header-line {0}, or \
                 --header-line {1}",
                later.position, header.position
            )));
        }
        Ok(Some(header))
    }

    /// Returns the likeliest header in `text`, which starts at `first_line`.
    fn detect(&self, text: &str, first_line: u64, delimiters: &[u8]) -> Result<Option<Header>> {
        let mut best: Option<Header> = None;
        let mut best_rank = (false, 0);
        // The number and the width of the first row, if no line above it can be its header.
        let mut headless = None;
        for &delimiter in delimiters {
            let records = Records::split(text, first_line, delimiter);
            let lines = classify(&records, self.times);
            if let Some(shape) = most_common_shape(&lines).filter(|_| self.has_times) {
                if let Some(header) = find_above_rows(&lines, shape, delimiter) {
                    return Ok(Some(header));
                }
                let row = lines.iter().find(|line| line.shape() == Some(shape));
                headless = headless.or(row.map(|row| (row.position, row.used_width())));
            }

            // Without recognizable times, the first line is the header. Quoted names are malformed
            // with another delimiter than their own.
            if let Some(line) = lines.iter().find(|line| !line.is_comment) {
                let mut above = records.iter().take_while(|r| r.position < line.position);
                let rank = (above.all(|record| record.cells.is_ok()), line.cells.len());
                if rank > best_rank {
                    best_rank = rank;
                    best = Some(Header::new(line, delimiter));
                }
            }
        }

        let Some(mut header) = best else {
            return Ok(None);
        };
        let mut names = header.names.iter().filter(|name| !name.is_empty());
        let is_number = |name: &String| Number::parse(name).is_some();
        let is_row = (headless.is_some()
            && names.clone().any(|name| self.times.kind(name).is_some()))
            || (self.structure.columns.is_some() && names.clone().any(is_number))
            || names.all(is_number);
        if is_row {
            return Err(Error::refused(format!(
                "the file has no header, because line {0} has values: specify --header-line 0, and \
                 name its {1} columns with --columns A,B,…; if that line is the header, specify \
                 --header-line {0}",
                header.position,
                header.used_width()
            )));
        }
        if let Some((row, width)) = headless.filter(|(_, width)| *width > header.names.len()) {
            return Err(Error::refused(format!(
                "no line above line {row} names its {width} columns: specify --header-line {} and \
                 --columns A,B,…",
                row - 1
            )));
        }
        header.is_assumed = self.has_times;
        Ok(Some(header))
    }

    /// Returns the header at the line `position`, which is 0 if there is none. The rows of such a file
    /// start at `first_line`.
    fn at(
        &self,
        text: &str,
        position: u64,
        first_line: u64,
        delimiters: &[u8],
    ) -> Result<Option<Header>> {
        let start = if position == 0 { first_line } else { position };
        let text = first_lines(&text[line_offset(text.as_bytes(), start)..], MAX_LINES);
        let columns = self.structure.columns.as_ref().map(Vec::len);

        let mut best = None;
        let mut best_rank = (false, false, false, 0);
        for &delimiter in delimiters {
            let records = Records::split(text, start, delimiter);
            let lines = classify(&records, self.times);
            let Some(row) = lines
                .iter()
                .find(|l| l.position > position && !l.is_comment)
            else {
                continue;
            };
            let mut header = match lines.first().filter(|line| line.position == position) {
                Some(line) => Header::new(line, delimiter),
                // The names are those of `--columns`.
                None => Header {
                    names: Vec::new(),
                    min_width: row.cells.len(),
                    position,
                    first_row: row.position,
                    ..Header::new(row, delimiter)
                },
            };

            let shape = most_common_shape(&lines).filter(|_| self.has_times);
            if let Some(shape) = shape.filter(|_| position > 0) {
                header.min_width = header.min_width.min(shape.width);
                header.skip_units(&lines);
            }

            let width = row.cells.len();
            let is_as_named = width > 1 && width == columns.unwrap_or(header.names.len());
            let rank = (
                shape.is_some(),
                is_as_named,
                !header.names.is_empty(),
                width,
            );
            if rank > best_rank {
                best_rank = rank;
                best = Some(header);
            }
        }

        match best {
            Some(header) if header.names.is_empty() && columns.is_none() => {
                Err(Error::refused(format!(
                    "line {position} has no names: correct --header-line, or name the columns with \
                 --columns A,B,…"
                )))
            }
            best => Ok(best),
        }
    }
}

/// Returns the offset of the line with the one-based `number`, or the length if there is none.
pub(super) fn line_offset(text: &[u8], number: u64) -> usize {
    let mut starts = std::iter::once(0).chain(memchr::memchr_iter(b'\n', text).map(|at| at + 1));
    starts.nth(number as usize - 1).unwrap_or(text.len())
}

/// Returns the start of `text` that has `count` lines besides comments.
fn first_lines(text: &str, count: usize) -> &str {
    let starts = text.match_indices('\n').map(|(at, _)| at + 1);
    let mut counted = starts.filter(|start| !text[*start..].starts_with('#'));
    &text[..counted.nth(count).unwrap_or(text.len())]
}

impl Header {
    /// Adds `--header-line` to the remedies of `error`, if the header is only assumed.
    pub(super) fn add_doubt(&self, error: Error) -> Error {
        match error {
            Error::Refused(_) | Error::ColumnNotFound { .. } if self.is_assumed => {
                Error::DoubtfulHeader {
                    line: self.position,
                    error: Box::new(error),
                }
            }
            error => error,
        }
    }

    /// Returns the number of names, without the empty ones at the end.
    fn used_width(&self) -> usize {
        let last = self.names.iter().rposition(|name| !name.is_empty());
        last.map_or(0, |last| last + 1)
    }

    fn new(line: &Line<'_>, delimiter: u8) -> Header {
        let to_name = |text: &str| text.replace(['\r', '\n', SHEET_LINE_BREAK], " ");
        let mut names: Vec<String> = line.texts().map(to_name).collect();
        if line.is_comment {
            names[0] = names[0].trim_start_matches(['#', ' ']).to_owned();
        }

        let cells = line.cells.iter().flatten();
        let line_breaks: usize = cells.map(|cell| cell.matches('\n').count()).sum();
        Header {
            delimiter,
            names,
            min_width: line.used_width(),
            position: line.position,
            first_row: line.position + line_breaks as u64 + 1,
            has_preamble: false,
            is_assumed: false,
        }
    }

    /// Moves the first row below those of `lines` that continue the header, such as units.
    fn skip_units(&mut self, lines: &[Line<'_>]) {
        let below = lines.iter().filter(|line| line.position > self.position);
        let has_no_value = |line: &&Line<'_>| !line.has_number && line.first_time.is_none();
        if let Some(units) = below.take_while(has_no_value).last() {
            self.first_row = units.position + 1;
            self.has_preamble = true;
        }
    }
}

/// Returns the well-formed lines that have a value. If none has several cells, as with a wrong
/// delimiter, they have no common shape, and their values are not examined.
fn classify<'a>(records: &'a Records<'a>, times: &Times<'_>) -> Vec<Line<'a>> {
    let has_columns = records
        .iter()
        .any(|record| record.cells.is_ok_and(|cells| cells.len() > 1));
    let lines = records.iter().filter_map(|record| {
        let cells = record.cells.ok()?;
        let examined = if has_columns { cells.len() } else { 0 };
        let texts = || (0..examined).map(|index| trimmed(cells, index));
        Some(Line {
            position: record.position,
            is_comment: record.text.starts_with('#') && !record.text.starts_with("#,"),
            cells,
            first_time: texts().position(|text| times.kind(text).is_some()),
            has_number: texts().any(|text| Number::parse(text).is_some()),
        })
    });
    lines.filter(|line| line.filled_cells() > 0).collect()
}

/// Returns the shape that most lines have, provided that they are not a small minority.
fn most_common_shape(lines: &[Line<'_>]) -> Option<Shape> {
    let mut counts: HashMap<Shape, usize> = HashMap::new();
    let shapes = lines.iter().filter_map(Line::shape);
    let running = shapes.filter(|shape| shape.width > 1).map(|shape| {
        let count = counts.entry(shape).or_default();
        *count += 1;
        (*count, shape)
    });
    let (count, shape) = running.max_by_key(|(count, _)| *count)?;

    let from_first_row = lines.iter().skip_while(|line| line.shape() != Some(shape));
    (count * 4 >= from_first_row.count()).then_some(shape)
}

/// Returns the likeliest header above the first line of the given shape.
fn find_above_rows(lines: &[Line<'_>], shape: Shape, delimiter: u8) -> Option<Header> {
    let start = lines.iter().position(|line| line.shape() == Some(shape))?;
    let used_width = lines[start].used_width();
    let is_candidate = |line: &&Line<'_>| {
        let has_time = line.first_time.is_some_and(|time| time <= shape.first_time);
        line.cells.len() >= used_width.max(2) && !has_time
    };
    let rank = |line: &&Line<'_>| {
        let criteria = [
            line.used_width() >= used_width,
            !line.is_comment,
            mentions_time(trimmed(line.cells, shape.first_time)),
            line.used_width() <= shape.width,
            !line.has_number,
        ];
        // A preamble has pairs of names and values, whereas a wider line below a header has units.
        let earliness = (shape.width > 2).then_some(Reverse(line.position));
        (criteria, line.filled_cells(), earliness)
    };
    let chosen = lines[..start]
        .iter()
        .filter(is_candidate)
        .max_by_key(rank)?;

    let mut header = Header::new(chosen, delimiter);
    header.min_width = header.min_width.min(shape.width);

    let is_above = |line: &Line<'_>| line.position < chosen.position && !line.is_comment;
    header.has_preamble = lines.iter().any(is_above);
    header.skip_units(lines);
    Some(header)
}
