//! Encoder for a human-readable table:
//!
//! ```text
//! ┌───────────┬─────────┐
//! │ device_id │ celsius │
//! ├───────────┼─────────┤
//! │ pump-17   │    71.5 │
//! └───────────┴─────────┘
//! ```
//!
//! Column widths are measured on the first rows. A wider value further down overflows its column
//! instead of being truncated, so that a table of any length can be streamed.

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{DataType, SchemaRef};
use datafusion::arrow::error::ArrowError;
use datafusion::arrow::util::display::{ArrayFormatter, FormatOptions};

use super::text::{TIME_FORMAT, ensure_times_in_range};
use super::{Encoder, encode_error};
use crate::Result;

/// Maximum number of rows buffered to measure the column widths.
const MEASURED_ROWS: usize = 1_000;
/// Maximum size of those rows in bytes.
const MEASURED_BYTES: usize = 4 << 20;
/// Maximum total width, in characters, that the columns are padded to.
const MAX_LINE_WIDTH: usize = 10_000;

pub(super) struct TableEncoder {
    names: Vec<String>,
    align_right: Vec<bool>,
    widths: Vec<usize>,
    /// Rows buffered until the widths are known.
    buffered: Vec<Vec<String>>,
    buffered_bytes: usize,
    header_written: bool,
}

impl TableEncoder {
    pub(super) fn new(schema: &SchemaRef) -> TableEncoder {
        let names: Vec<String> = schema
            .fields()
            .iter()
            .map(|f| escape_control_chars(f.name().clone()))
            .collect();
        let align_right = schema
            .fields()
            .iter()
            .map(|f| f.data_type().is_numeric() && !matches!(f.data_type(), DataType::Null))
            .collect();
        TableEncoder {
            widths: names.iter().map(|n| width(n)).collect(),
            names,
            align_right,
            buffered: Vec::new(),
            buffered_bytes: 0,
            header_written: false,
        }
    }

    fn write_header(&mut self, out: &mut String) {
        for line in self
            .buffered
            .iter()
            .flat_map(|row| row.iter().enumerate())
            .flat_map(|(i, cell)| cell.lines().map(move |l| (i, l)))
        {
            self.widths[line.0] = self.widths[line.0].max(width(line.1));
        }
        if self.widths.iter().sum::<usize>() > MAX_LINE_WIDTH {
            let max_width = MAX_LINE_WIDTH / self.widths.len();
            self.widths
                .iter_mut()
                .for_each(|width| *width = max_width.min(*width));
        }

        self.header_written = true;
        self.write_border(out, ['┌', '┬', '┐']);
        let names = self.names.clone();
        self.write_row(out, &names);
        self.write_border(out, ['├', '┼', '┤']);
        for row in std::mem::take(&mut self.buffered) {
            self.write_row(out, &row);
        }
    }

    fn write_border(&self, out: &mut String, [left, middle, right]: [char; 3]) {
        out.push(left);
        for (i, width) in self.widths.iter().enumerate() {
            if i > 0 {
                out.push(middle);
            }
            out.extend(std::iter::repeat_n('─', width + 2));
        }
        out.push(right);
        out.push('\n');
    }

    /// Writes one row. A value with line breaks takes several lines.
    fn write_row(&self, out: &mut String, row: &[String]) {
        let height = row
            .iter()
            .map(|cell| cell.lines().count())
            .max()
            .unwrap_or(1)
            .max(1);

        let mut cells: Vec<_> = row.iter().map(|cell| cell.lines()).collect();
        for _ in 0..height {
            out.push('│');
            for ((lines, column_width), align_right) in
                cells.iter_mut().zip(&self.widths).zip(&self.align_right)
            {
                let text = lines.next().unwrap_or("");
                let padding = column_width.saturating_sub(width(text));
                let (before, after) = if *align_right {
                    (padding, 0)
                } else {
                    (0, padding)
                };

                out.push(' ');
                out.extend(std::iter::repeat_n(' ', before));
                out.push_str(text);
                out.extend(std::iter::repeat_n(' ', after));
                out.push_str(" │");
            }
            out.push('\n');
        }
    }
}

/// Escapes all control characters except newlines, so that a terminal does not interpret them.
fn escape_control_chars(text: String) -> String {
    let needs_escape = |c: char| c.is_control() && c != '\n';
    if !text.contains(needs_escape) {
        return text;
    }
    text.chars()
        .flat_map(|c| {
            if needs_escape(c) {
                c.escape_default().collect::<Vec<_>>()
            } else {
                vec![c]
            }
        })
        .collect()
}

fn width(text: &str) -> usize {
    text.chars().count()
}

impl Encoder for TableEncoder {
    fn encode_batch(&mut self, batch: &RecordBatch) -> Result<Vec<u8>> {
        ensure_times_in_range(batch)?;
        let options = FormatOptions::default().with_timestamp_format(Some(TIME_FORMAT));
        let columns: Vec<ArrayFormatter<'_>> = batch
            .columns()
            .iter()
            .map(|c| ArrayFormatter::try_new(c, &options))
            .collect::<Result<_, ArrowError>>()
            .map_err(|e| encode_error("a table", &e))?;

        let mut out = String::new();
        for i in 0..batch.num_rows() {
            let row: Vec<String> = columns
                .iter()
                .map(|c| escape_control_chars(c.value(i).to_string()))
                .collect();
            if self.header_written {
                self.write_row(&mut out, &row);
            } else {
                self.buffered_bytes += row.iter().map(String::len).sum::<usize>();
                self.buffered.push(row);
                if self.buffered.len() == MEASURED_ROWS || self.buffered_bytes > MEASURED_BYTES {
                    self.write_header(&mut out);
                }
            }
        }
        Ok(out.into_bytes())
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        let mut out = String::new();
        if !self.header_written {
            self.write_header(&mut out);
        }
        self.write_border(&mut out, ['└', '┴', '┘']);
        Ok(out.into_bytes())
    }
}
