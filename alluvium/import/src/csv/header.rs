//! Finds the delimiter and the header of CSV, below any preamble.
//!
//! The rows are the lines that have the most common shape: their number of cells, and the place of
//! their first time. The header is one of the lines above them.

use std::cmp::Reverse;
use std::collections::HashMap;

use super::numbers::Number;
use super::records::{Cell, Records, trimmed};
use crate::error::{Error, Result};
use crate::layout::mentions_time;
use crate::times::Times;

/// The delimiters, starting with the one that is least likely to occur inside a cell.
const DELIMITERS: [u8; 4] = *b"\t;,|";
/// Number of lines that are examined.
const MAX_LINES: usize = 300;

/// The start of a file.
#[derive(Debug)]
pub(super) struct Header {
    pub(super) delimiter: u8,
    /// The names of the columns. Some may be empty.
    pub(super) names: Vec<String>,
    /// Number of cells that a row must have. Some exports leave out empty cells at the end.
    pub(super) min_width: usize,
    /// Number of the header's line.
    pub(super) position: u64,
    /// Number of the first line that is neither preamble, nor header, nor a row of units.
    pub(super) first_row: u64,
    /// Whether there are lines before `first_row` other than the header, comments and `sep=`.
    pub(super) has_preamble: bool,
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

impl Header {
    /// Finds the header in the first lines of a file. Returns `None` if they are only comments.
    /// Unless the rows have times, it is the first line.
    pub(super) fn find(text: &str, times: &Times<'_>, has_times: bool) -> Result<Option<Header>> {
        let end = text.match_indices('\n').nth(MAX_LINES);
        let text = &text[..end.map_or(text.len(), |(end, _)| end)];

        // Excel reads the delimiter from such a line.
        let first_line = text.lines().next().unwrap_or_default().trim_matches('"');
        let declared = match first_line.as_bytes() {
            [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', delimiter, ..] => Some(*delimiter),
            _ => None,
        };
        let declared = declared.filter(u8::is_ascii);
        let delimiters = declared.map_or(DELIMITERS.to_vec(), |declared| vec![declared]);

        let mut best: Option<Header> = None;
        let mut best_rank = (false, 0);
        let mut lacks_header = false;
        for delimiter in delimiters {
            let records = Records::split(text, 1, delimiter);
            let lines = classify(&records, times, usize::from(declared.is_some()));
            if let Some(shape) = most_common_shape(&lines).filter(|_| has_times) {
                match find_above_rows(&lines, shape, delimiter) {
                    Some(header) => return Ok(Some(header)),
                    None => lacks_header = true,
                }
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

        let is_time = |name: &String| times.kind(name).is_some();
        if lacks_header
            && best
                .as_ref()
                .is_some_and(|best| best.names.iter().any(is_time))
        {
            return Err(Error::invalid_input(
                "the CSV has no header: add a first line with the names of the columns",
            ));
        }
        Ok(best)
    }

    fn new(line: &Line<'_>, delimiter: u8) -> Header {
        let to_name = |text: &str| text.replace(['\r', '\n'], " ");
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
        }
    }
}

/// Returns the well-formed lines that have a value, after the first `skipped` records.
fn classify<'a>(records: &'a Records<'a>, times: &Times<'_>, skipped: usize) -> Vec<Line<'a>> {
    let lines = records.iter().skip(skipped).filter_map(|record| {
        let cells = record.cells.ok()?;
        let texts = || (0..cells.len()).map(|index| trimmed(cells, index));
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
    let below = lines.iter().filter(|line| line.position > chosen.position);
    let has_no_value = |line: &&Line<'_>| !line.has_number && line.first_time.is_none();
    if let Some(units) = below.take_while(has_no_value).last() {
        header.first_row = units.position + 1;
        header.has_preamble = true;
    }
    Some(header)
}
