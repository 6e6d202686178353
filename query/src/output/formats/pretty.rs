//! Encoder for a human-readable table.
//!
//! Column widths are measured on the first rows. A wider value further down overflows its column
//! instead of being truncated, so that a table of any length can be streamed.

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::arrow::util::display::FormatOptions;

use super::text::{TIME_FORMAT, ensure_times_in_range};
use super::{Encoder, encode_error};
use crate::Result;
use crate::output::grid::{Column, Grid, escape_control_chars, format_rows, measure_columns};

/// Maximum number of rows buffered to measure the column widths.
const MEASURED_ROWS: usize = 1_000;
/// Maximum size of those rows in bytes.
const MEASURED_BYTES: usize = 4 << 20;
/// Maximum total width, in characters, that the columns are padded to.
const MAX_LINE_WIDTH: usize = 10_000;

pub(super) struct TableEncoder {
    schema: SchemaRef,
    /// Rows buffered until the widths are known.
    buffered: Vec<Vec<String>>,
    buffered_bytes: usize,
    /// The layout, once the header is written.
    grid: Option<Grid>,
}

impl TableEncoder {
    pub(super) fn new(schema: &SchemaRef) -> TableEncoder {
        TableEncoder {
            schema: schema.clone(),
            buffered: Vec::new(),
            buffered_bytes: 0,
            grid: None,
        }
    }

    /// Writes the header and the buffered rows, and returns the layout that fits them.
    fn write_buffered(&mut self, out: &mut String) -> Grid {
        let fields = self.schema.fields();
        let names = Vec::from_iter(fields.iter().map(|f| escape_control_chars(f.name())));
        let widths = measure_columns(&names, &self.buffered);
        let mut max_width = MAX_LINE_WIDTH;
        if widths.iter().sum::<usize>() > MAX_LINE_WIDTH {
            max_width /= widths.len();
        }
        let columns = fields.iter().zip(widths).map(|(field, width)| Column {
            width: width.min(max_width),
            is_right_aligned: field.data_type().is_numeric(),
        });

        let grid = Grid(columns.collect());
        grid.push_header(out, &names);
        for row in std::mem::take(&mut self.buffered) {
            grid.push_row(out, &row);
        }
        grid
    }
}

impl Encoder for TableEncoder {
    fn encode_batch(&mut self, batch: &RecordBatch) -> Result<Vec<u8>> {
        ensure_times_in_range(batch)?;
        let options = FormatOptions::default().with_timestamp_format(Some(TIME_FORMAT));
        let rows = format_rows(batch, &options, true).map_err(|e| encode_error("a table", &e))?;

        let mut out = String::new();
        for row in rows {
            if let Some(grid) = &self.grid {
                grid.push_row(&mut out, &row);
            } else {
                self.buffered_bytes += row.iter().map(String::len).sum::<usize>();
                self.buffered.push(row);
                if self.buffered.len() == MEASURED_ROWS || self.buffered_bytes > MEASURED_BYTES {
                    self.grid = Some(self.write_buffered(&mut out));
                }
            }
        }
        Ok(out.into_bytes())
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        let mut out = String::new();
        let grid = self.grid.take();
        let grid = grid.unwrap_or_else(|| self.write_buffered(&mut out));
        grid.push_footer(&mut out);
        Ok(out.into_bytes())
    }
}
