//! Splits CSV into records and cells (RFC 4180).
//!
//! As in PostgreSQL, an empty cell is NULL and `""` is an empty string.

use csv_core::{ReadFieldResult, ReaderBuilder, Terminator};

use crate::batcher::TextBatch;
use crate::grammar::Grammar;
use crate::layout::Row;

/// One record, which may span several lines.
pub(super) struct Record<'a> {
    /// Number of its first line in the input.
    pub(super) position: u64,
    /// Its text, without the line ending.
    pub(super) text: &'a [u8],
    /// Its cells, or the reason why it is malformed.
    pub(super) cells: Result<Row, &'static str>,
}

/// Returns the records of `batch`. Blank lines are skipped.
pub(super) fn split_records(batch: &TextBatch, delimiter: u8) -> Vec<Record<'_>> {
    let grammar = Grammar::Csv { delimiter };
    let mut reader = ReaderBuilder::new()
        .delimiter(delimiter)
        .terminator(Terminator::Any(b'\n'))
        .build();

    let mut rest = &batch.text[..];
    let mut position = batch.first_line;
    let mut records = Vec::new();
    while let Some(extent) = grammar.first_line(rest, true) {
        let line;
        (line, rest) = rest.split_at(extent.length);
        if grammar.is_record(line) {
            let text = line.strip_suffix(b"\n").unwrap_or(line);
            let text = text.strip_suffix(b"\r").unwrap_or(text);
            let cells = if extent.is_unterminated {
                Err("a quote is not closed at the end of its field")
            } else {
                split_cells(&mut reader, text)
            };
            records.push(Record {
                position,
                text,
                cells,
            });
        }
        position += line.iter().filter(|byte| **byte == b'\n').count() as u64;
    }
    records
}

fn split_cells(reader: &mut csv_core::Reader, text: &[u8]) -> Result<Row, &'static str> {
    reader.reset();
    let mut cells = Vec::new();
    let mut buffer = vec![0; text.len() + 1];
    let mut start = 0;
    let mut end = 0;
    let mut length = 0;

    loop {
        let (result, read, written) = reader.read_field(&text[end..], &mut buffer[length..]);
        end += read;
        length += written;
        match result {
            ReadFieldResult::InputEmpty => {}
            ReadFieldResult::Field { .. } => {
                let cell = std::str::from_utf8(&buffer[..length]).map_err(|_| "invalid UTF-8")?;
                let is_null = length == 0 && text.get(start) != Some(&b'"');
                cells.push((!is_null).then(|| cell.to_owned()));
                (start, length) = (end, 0);
            }
            // The buffer is larger than the text, so it is never full.
            ReadFieldResult::End | ReadFieldResult::OutputFull => return Ok(cells),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(text: &'static str) -> Vec<(u64, Option<Row>)> {
        let batch = TextBatch {
            text: text.into(),
            lines: 0,
            first_line: 1,
        };
        let records = split_records(&batch, b',');
        records
            .into_iter()
            .map(|r| (r.position, r.cells.ok()))
            .collect()
    }

    fn row(cells: &[Option<&str>]) -> Option<Row> {
        Some(cells.iter().map(|cell| cell.map(str::to_owned)).collect())
    }

    #[test]
    fn quotes_protect_delimiters_and_distinguish_empty_from_null() {
        assert_eq!(
            records("\"a,\"\"\nb\",\"\",\r\n\n5\" pipe,,\"x\""),
            [
                (1, row(&[Some("a,\"\nb"), Some(""), None])),
                (4, row(&[Some("5\" pipe"), None, Some("x")])),
            ]
        );
    }

    #[test]
    fn unclosed_quote_affects_only_its_line() {
        assert_eq!(
            records("1,\"oops\n2,b\n3,\"c\"\n4,\"again\n5,e\n"),
            [
                (1, None),
                (2, row(&[Some("2"), Some("b")])),
                (3, row(&[Some("3"), Some("c")])),
                (4, None),
                (5, row(&[Some("5"), Some("e")])),
            ]
        );
    }
}
