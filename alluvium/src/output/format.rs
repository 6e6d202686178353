//! Output formats for rows that the CLI produces itself. They match the server's result formats.
//!
//! The table format, the default on a terminal, shows a subset of the columns. The machine-readable
//! formats include every field.

use std::io::{IsTerminal, Write};
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, StringArray, UInt64Array};
use arrow::ipc::writer::StreamWriter;
use clap::ValueEnum;
use parquet::arrow::ArrowWriter;
use serde_json::Value;

use crate::output::table::{TextTable, escape_control_chars, terminal_width};

/// Output format for rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    /// Human-readable table
    Table,
    /// Comma-separated values with a header row
    Csv,
    /// JSON array of objects
    Json,
    /// One JSON object per line
    Jsonl,
    /// Parquet file
    Parquet,
    /// Arrow IPC stream
    Arrow,
    /// Line protocol. Only `alluvium sql` accepts it.
    #[value(skip)]
    LineProtocol,
}

impl OutputFormat {
    /// Returns the requested format, or the default: a table on a terminal and CSV otherwise.
    pub(crate) fn or_default(requested: Option<OutputFormat>) -> OutputFormat {
        requested.unwrap_or(if std::io::stdout().is_terminal() {
            OutputFormat::Table
        } else {
            OutputFormat::Csv
        })
    }

    /// Returns the value of the server's `format` parameter.
    pub(crate) fn name(self) -> &'static str {
        match self {
            OutputFormat::Table => "table",
            OutputFormat::Csv => "csv",
            OutputFormat::Json => "json",
            OutputFormat::Jsonl => "jsonl",
            OutputFormat::Parquet => "parquet",
            OutputFormat::Arrow => "arrow",
            OutputFormat::LineProtocol => "lp",
        }
    }
}

/// Name and type of a nullable output column.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Column {
    Text(&'static str),
    /// Unsigned integer.
    Number(&'static str),
}

impl Column {
    pub(crate) fn name(self) -> &'static str {
        let (Column::Text(name) | Column::Number(name)) = self;
        name
    }

    fn to_array(self, rows: &[Value]) -> ArrayRef {
        let values = rows.iter().map(|row| &row[self.name()]);
        match self {
            Column::Text(_) => Arc::new(values.map(Value::as_str).collect::<StringArray>()),
            Column::Number(_) => Arc::new(values.map(Value::as_u64).collect::<UInt64Array>()),
        }
    }

    fn is_valid_in(self, row: &Value) -> bool {
        row.get(self.name()).is_some_and(|value| {
            value.is_null()
                || if let Column::Text(_) = self {
                    value.is_string()
                } else {
                    value.is_u64()
                }
        })
    }
}

/// Schema of a command's output. Columns and types are fixed regardless of the number of rows.
#[derive(Debug)]
pub(crate) struct OutputSchema {
    /// Columns shown in the table format. They come first in the other formats.
    pub(crate) table_columns: &'static [Column],
    /// Names of the columns to hide first if the terminal is too narrow.
    pub(crate) hide_first: &'static [&'static str],
    /// Columns that come last in the machine-readable formats. Listing a new table column here too
    /// leaves the positions of the others unchanged for scripts.
    pub(crate) extra_columns: &'static [Column],
    /// Headers that the table format shows instead of column names, as (name, header). The names in
    /// the machine-readable formats cannot change, because scripts rely on them.
    pub(crate) table_headers: &'static [(&'static str, &'static str)],
    /// Labels that the table format shows instead of values of the `state` column.
    pub(crate) table_states: &'static [(&'static str, &'static str)],
}

impl OutputSchema {
    /// Schema without columns, which supplies the fields that another schema leaves empty.
    pub(crate) const EMPTY: OutputSchema = OutputSchema {
        table_columns: &[],
        hide_first: &[],
        extra_columns: &[],
        table_headers: &[],
        table_states: &[],
    };

    /// Converts the rows to a human-readable table.
    pub(crate) fn to_table(&self, rows: &[Value]) -> TextTable {
        let names = || self.table_columns.iter().map(|column| column.name());
        let cell = |row: &Value, name: &str| match (name, &row[name]) {
            ("state", Value::String(state)) => {
                escape_control_chars(relabel(self.table_states, state))
            }
            (_, value) => format_cell(value),
        };
        let cells = rows
            .iter()
            .map(|row| names().map(|name| cell(row, name)).collect())
            .collect();
        let header = |name: &'static str| relabel(self.table_headers, name);
        let headers: Vec<&str> = names().map(header).collect();
        let hide_first: Vec<&str> = self.hide_first.iter().copied().map(header).collect();
        TextTable::from_strings(&headers, cells).with_hide_first(&hide_first)
    }

    fn all(&self) -> impl Iterator<Item = Column> {
        let is_extra = |column: &&Column| {
            self.extra_columns
                .iter()
                .any(|extra| extra.name() == column.name())
        };
        let leading = self
            .table_columns
            .iter()
            .filter(move |column| !is_extra(column));
        leading.chain(self.extra_columns).copied()
    }

    fn matches_row(&self, row: &Value) -> bool {
        row.as_object()
            .is_some_and(|fields| fields.len() == self.all().count())
            && self.all().all(|column| column.is_valid_in(row))
    }

    fn to_record_batch(&self, rows: &[Value]) -> anyhow::Result<RecordBatch> {
        Ok(RecordBatch::try_from_iter_with_nullable(self.all().map(
            |column| (column.name(), column.to_array(rows), true),
        ))?)
    }
}

/// Prints `rows`, which must be JSON objects with exactly the fields in `columns`.
pub(crate) fn print(
    out: &mut impl Write,
    format: OutputFormat,
    columns: &OutputSchema,
    rows: &[Value],
) -> anyhow::Result<()> {
    debug_assert!(
        rows.iter().all(|row| columns.matches_row(row)),
        "{rows:?} do not match {columns:?}"
    );

    match format {
        OutputFormat::Table => {
            columns.to_table(rows).render(out, terminal_width())?;
        }
        OutputFormat::Json => writeln!(out, "{}", serde_json::to_string_pretty(rows)?)?,
        OutputFormat::Jsonl => {
            for row in rows {
                writeln!(out, "{row}")?;
            }
        }
        OutputFormat::Csv => {
            // Buffer the output: Arrow's CSV writer would turn a broken pipe into an untyped string
            // error.
            let mut bytes = Vec::new();
            arrow::csv::Writer::new(&mut bytes).write(&columns.to_record_batch(rows)?)?;
            out.write_all(&bytes)?;
        }
        OutputFormat::Parquet => {
            let batch = columns.to_record_batch(rows)?;
            let mut bytes = Vec::new();
            let mut writer = ArrowWriter::try_new(&mut bytes, batch.schema(), None)?;
            writer.write(&batch)?;
            writer.close()?;
            out.write_all(&bytes)?;
        }
        OutputFormat::Arrow => {
            let batch = columns.to_record_batch(rows)?;
            let mut writer = StreamWriter::try_new(&mut *out, &batch.schema())?;
            writer.write(&batch)?;
            writer.finish()?;
        }
        OutputFormat::LineProtocol => anyhow::bail!("only query results can be printed as lp"),
    }

    Ok(out.flush()?)
}

/// Returns the label that `labels` pairs with `text`, or else `text` itself.
fn relabel<'a>(labels: &[(&str, &'a str)], text: &'a str) -> &'a str {
    labels
        .iter()
        .find(|(key, _)| *key == text)
        .map_or(text, |&(_, label)| label)
}

fn format_cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => escape_control_chars(text),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use arrow::ipc::reader::StreamReader;
    use serde_json::json;

    use super::*;

    fn render(format: OutputFormat, rows: &[Value]) -> Vec<u8> {
        let mut out = Vec::new();
        let columns = OutputSchema {
            table_columns: &[Column::Text("name"), Column::Number("rows")],
            extra_columns: &[Column::Text("path")],
            table_headers: &[("rows", "row_count")],
            ..OutputSchema::EMPTY
        };
        print(&mut out, format, &columns, rows).unwrap();
        out
    }

    #[test]
    fn machine_formats_have_all_fields_and_table_has_a_subset() {
        let rows = [
            json!({"name": "a, b", "rows": 7, "path": "/x"}),
            json!({"name": "c", "rows": null, "path": "/y"}),
        ];
        let text = |format| String::from_utf8(render(format, &rows)).unwrap();
        assert_eq!(
            text(OutputFormat::Csv),
            "name,rows,path\n\"a, b\",7,/x\nc,,/y\n"
        );
        let lines: Vec<Value> = text(OutputFormat::Jsonl)
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        assert_eq!(lines, rows);
        assert_eq!(
            serde_json::from_str::<Vec<Value>>(&text(OutputFormat::Json)).unwrap(),
            rows
        );
        assert!(!text(OutputFormat::Table).contains("path"));
        assert!(text(OutputFormat::Table).contains("row_count"));
        let batches: Vec<RecordBatch> =
            StreamReader::try_new(render(OutputFormat::Arrow, &rows).as_slice(), None)
                .unwrap()
                .map(|b| b.unwrap())
                .collect();
        assert_eq!((batches[0].num_rows(), batches[0].num_columns()), (2, 3));
        assert!(batches[0].column(1).data_type().is_integer());
        let file = bytes::Bytes::from(render(OutputFormat::Parquet, &rows));
        let reader =
            parquet::arrow::arrow_reader::ParquetRecordBatchReader::try_new(file, 10).unwrap();
        assert_eq!(reader.map(|b| b.unwrap().num_rows()).sum::<usize>(), 2);
    }

    #[test]
    fn empty_output_has_the_same_schema() {
        let schema = |rows: &[Value]| {
            StreamReader::try_new(render(OutputFormat::Arrow, rows).as_slice(), None)
                .unwrap()
                .schema()
        };
        assert_eq!(
            schema(&[]),
            schema(&[json!({"name": "a", "rows": 7, "path": "/x"})])
        );
        assert_eq!(render(OutputFormat::Csv, &[]), b"name,rows,path\n");
        assert_eq!(render(OutputFormat::Jsonl, &[]), b"");
        assert_eq!(render(OutputFormat::Json, &[]), b"[]\n");
    }
}
