//! The data of PostgreSQL's `COPY`, in text, CSV or binary format, decoded into Arrow batches.
//!
//! | Module | Contents |
//! |---|---|
//! | `options` | the options of the statement |
//! | `record` | splits the data into records and cells |
//! | `column` | parses the values of a column |

mod column;
mod options;
mod record;
#[cfg(test)]
mod tests;

use arrow::array::RecordBatch;
use arrow::datatypes::Schema;
use model::Timestamp;
use model::escape::is_padded;

use self::column::ColumnBuilder;
pub use self::column::binary_numeric;
pub use self::options::{ColumnSet, Format, Header, OptionError, Options};
pub use self::record::BINARY_SIGNATURE;
use self::record::{Record, split_binary_header};
use crate::rows::BYTE_ORDER_MARK;

/// Maximum size of a row that is still incomplete, in bytes.
const MAX_ROW_BYTES: usize = 4 << 20;

/// Parses a time in text form. The client's session decides its meaning.
pub type ParseTime = Box<dyn Fn(&str) -> Option<Timestamp> + Send>;

/// Malformed data.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct DataError {
    /// The line on which the row starts, from 1. In the binary format, each row is a line.
    pub line: u64,
    /// Whether one value is invalid, rather than the structure of the data.
    pub is_invalid_value: bool,
    /// The cause and the remedy.
    pub reason: String,
}

/// Decoded rows.
#[derive(Debug)]
pub struct DecodedRows {
    /// The values.
    pub batch: RecordBatch,
    /// The line of each row.
    pub lines: Vec<u64>,
}

/// The part of the data that comes next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Section {
    Header,
    Rows,
    AfterEndMarker,
}

struct Column {
    name: String,
    values: ColumnBuilder,
    /// The position of its cell in a record.
    cell: usize,
    is_csv_tag: bool,
    is_forced_null: bool,
    is_forced_not_null: bool,
}

/// Decodes data that arrives in pieces of any size.
pub struct CopyDecoder {
    options: Options,
    /// Whether a header that has the names of all columns decides their order.
    pub follows_header: bool,
    parse_time: ParseTime,
    columns: Vec<Column>,
    record: Record,
    /// The data that has not been decoded.
    buffer: Vec<u8>,
    section: Section,
    /// The line on which `buffer` starts.
    line: u64,
    /// The lines of the rows in `columns`.
    lines: Vec<u64>,
}

impl CopyDecoder {
    /// Creates a decoder for rows with `schema`, which has at least one column and the declared
    /// types. `Int32` and `Float32` are decoded to 64 bits.
    pub fn new(options: Options, schema: &Schema, parse_time: ParseTime) -> CopyDecoder {
        let fields = schema.fields().iter().enumerate();
        let columns = fields.map(|(cell, field)| Column {
            name: field.name().clone(),
            values: ColumnBuilder::new(field.name(), field.data_type()),
            cell,
            is_csv_tag: false,
            is_forced_null: options.force_null.contains(field.name()),
            is_forced_not_null: options.force_not_null.contains(field.name()),
        });
        let has_header = options.format == Format::Binary || options.header != Header::Absent;

        CopyDecoder {
            follows_header: false,
            parse_time,
            columns: columns.collect(),
            record: Record::new(&options, schema.fields().len()),
            options,
            buffer: Vec::new(),
            section: if has_header {
                Section::Header
            } else {
                Section::Rows
            },
            line: 1,
            lines: Vec::new(),
        }
    }

    /// Names the columns that are tags. In CSV, padding outside of their quotes is an error, because
    /// it would start another series.
    pub fn set_tags(&mut self, tags: &[String]) {
        for column in &mut self.columns {
            column.is_csv_tag = self.options.format == Format::Csv && tags.contains(&column.name);
        }
    }

    /// Appends `data`, and returns the number of bytes that have not been decoded.
    pub fn push(&mut self, data: &[u8]) -> usize {
        self.buffer.extend_from_slice(data);
        self.buffer.len()
    }

    /// Returns the complete rows that were pushed. If it `is_last`, the data must be complete.
    ///
    /// # Errors
    ///
    /// Fails at the first malformed row. The decoder must not be used afterwards.
    pub fn decode(&mut self, is_last: bool) -> Result<DecodedRows, DataError> {
        let mut buffer = std::mem::take(&mut self.buffer);
        let mut rest = &buffer[..];
        while !rest.is_empty()
            && let Some(length) = self.decode_record(rest, is_last)?
        {
            rest = &rest[length..];
        }

        if is_last && !rest.is_empty() {
            return Err(self.malformed("the data ends in the middle of a row"));
        }
        if rest.len() > MAX_ROW_BYTES {
            return Err(self.malformed(format!(
                "the row has more than {MAX_ROW_BYTES} bytes: check its quotes and the format"
            )));
        }
        let decoded_bytes = buffer.len() - rest.len();
        buffer.drain(..decoded_bytes);
        self.buffer = buffer;

        let arrays = self
            .columns
            .iter_mut()
            .map(|column| (&column.name, column.values.finish(), true));
        let batch = RecordBatch::try_from_iter_with_nullable(arrays);
        Ok(DecodedRows {
            batch: batch.expect("every column has a value in each row"),
            lines: std::mem::take(&mut self.lines),
        })
    }

    /// Decodes the record at the start of `data`. Returns its size, or `None` if it is incomplete.
    fn decode_record(&mut self, data: &[u8], is_last: bool) -> Result<Option<usize>, DataError> {
        match self.section {
            Section::AfterEndMarker if data.trim_ascii().is_empty() => return Ok(Some(data.len())),
            Section::AfterEndMarker => {
                return Err(self.malformed("the data continues after its end marker"));
            }
            Section::Header if self.options.format == Format::Binary => {
                let length = split_binary_header(data).map_err(|reason| self.malformed(reason))?;
                if length.is_some() {
                    self.section = Section::Rows;
                }
                return Ok(length);
            }
            Section::Header | Section::Rows => {}
        }

        let is_start_of_text = self.line == 1 && self.options.format != Format::Binary;
        if is_start_of_text && data.starts_with(BYTE_ORDER_MARK) {
            return Ok(Some(BYTE_ORDER_MARK.len()));
        }

        let split = self.record.split(&self.options, data, is_last);
        let Some(length) = split.map_err(|reason| self.malformed(reason))? else {
            return Ok(None);
        };

        if self.record.is_end {
            self.section = Section::AfterEndMarker;
        } else if self.section == Section::Header {
            self.apply_header(data)?;
            self.section = Section::Rows;
        } else {
            self.append_row(data)?;
        }
        self.line += self.record.count_lines(&data[..length]);
        Ok(Some(length))
    }

    fn apply_header(&mut self, data: &[u8]) -> Result<(), DataError> {
        let names: Vec<&[u8]> = self
            .record
            .cells
            .iter()
            .map(|cell| self.record.value(cell, data))
            .collect();
        let find = |column: &Column| {
            names
                .iter()
                .position(|name| *name == column.name.as_bytes())
        };
        let cells: Option<Vec<usize>> = self.columns.iter().map(find).collect();
        let cells = cells.filter(|cells| cells.len() == names.len());

        if self.options.header == Header::Match && !cells.as_ref().is_some_and(|c| c.is_sorted()) {
            let expected: Vec<&str> = self.columns.iter().map(|column| &*column.name).collect();
            return Err(self.malformed(format!(
                "the header does not match the columns: expected {:.256}",
                expected.join(", ")
            )));
        }
        if let Some(cells) = cells.filter(|_| self.follows_header) {
            for (column, cell) in self.columns.iter_mut().zip(cells) {
                column.cell = cell;
            }
        }
        Ok(())
    }

    fn append_row(&mut self, data: &[u8]) -> Result<(), DataError> {
        if self.record.cells.len() != self.columns.len() {
            return Err(self.cell_count_error());
        }

        for column in &mut self.columns {
            let cell = &self.record.cells[column.cell];
            let value = self.record.value(cell, data);
            let is_null = if cell.is_escaped && column.is_forced_null {
                value == self.options.null.as_bytes()
            } else {
                cell.is_null && !column.is_forced_not_null
            };

            let appended = if is_null {
                column.values.append_null()
            } else if self.options.format == Format::Binary {
                column.values.append_binary(value)
            } else if column.is_csv_tag && is_padded(&data[cell.source.clone()]) {
                Err(format!(
                    "padded tag '{:.64}': remove the blanks around it, or quote them to keep them",
                    String::from_utf8_lossy(value)
                ))
            } else {
                column.values.append_text(value, &self.parse_time)
            };
            appended.map_err(|reason| DataError {
                line: self.line,
                is_invalid_value: true,
                reason: format!("column '{}': {reason}", column.name),
            })?;
        }

        self.lines.push(self.line);
        Ok(())
    }

    fn cell_count_error(&self) -> DataError {
        let found = self.record.cells.len();
        let problem = match self.columns.iter().find(|column| column.cell == found) {
            Some(column) => format!("missing data for column '{}'", column.name),
            None => "extra data after the last column".to_owned(),
        };
        self.malformed(format!(
            "{problem}: check the format and the delimiter, or list the columns of the data"
        ))
    }

    fn malformed(&self, reason: impl Into<String>) -> DataError {
        DataError {
            line: self.line,
            is_invalid_value: false,
            reason: reason.into(),
        }
    }
}
