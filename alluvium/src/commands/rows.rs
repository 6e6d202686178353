//! Rows that a command has itself, in the formats in which the server gives its answers.
//!
//! A table has the columns that fit a reader and is drawn on a terminal unless another format is asked for; the other
//! formats are for programs and have every field.

use std::io::{IsTerminal, Write};
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, StringArray, UInt64Array};
use arrow::ipc::writer::StreamWriter;
use clap::ValueEnum;
use parquet::arrow::ArrowWriter;
use serde_json::Value;

use crate::print::{Sheet, printable, terminal_width};

/// What rows look like.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// A drawn table, for eyes
    Table,
    /// Comma separated, with a header
    Csv,
    /// One array of row objects
    Json,
    /// One row object a line
    Jsonl,
    /// A Parquet file
    Parquet,
    /// An Arrow IPC stream
    Arrow,
}

impl Format {
    /// What was asked for; else a table on a terminal, csv for whoever reads a pipe.
    pub(super) fn or_usual(asked: Option<Format>) -> Format {
        asked.unwrap_or(if std::io::stdout().is_terminal() { Format::Table } else { Format::Csv })
    }

    /// As the server calls it.
    pub(super) fn name(self) -> &'static str {
        match self {
            Format::Table => "table",
            Format::Csv => "csv",
            Format::Json => "json",
            Format::Jsonl => "jsonl",
            Format::Parquet => "parquet",
            Format::Arrow => "arrow",
        }
    }
}

/// A field of rows, by its name and what it holds where it is not null.
#[derive(Clone, Copy, Debug)]
pub(super) enum Column {
    Text(&'static str),
    /// Whole, and not below 0.
    Number(&'static str),
}

impl Column {
    pub(super) fn name(self) -> &'static str {
        let (Column::Text(name) | Column::Number(name)) = self;
        name
    }

    fn of(self, rows: &[Value]) -> ArrayRef {
        let values = rows.iter().map(|row| &row[self.name()]);
        match self {
            Column::Text(_) => Arc::new(values.map(Value::as_str).collect::<StringArray>()),
            Column::Number(_) => Arc::new(values.map(Value::as_u64).collect::<UInt64Array>()),
        }
    }

    fn is_in(self, row: &Value) -> bool {
        row.get(self.name())
            .is_some_and(|value| value.is_null() || if let Column::Text(_) = self { value.is_string() } else { value.is_u64() })
    }
}

/// All fields of some kind of rows: a program gets the same columns, of the same types, however few rows there are.
#[derive(Debug)]
pub(super) struct Columns {
    /// Those of a table, and the first ones elsewhere.
    pub(super) shown: &'static [Column],
    /// The names of those that a terminal without room for all goes without first.
    pub(super) spare: &'static [&'static str],
    /// For programs only.
    pub(super) more: &'static [Column],
}

impl Columns {
    /// The rows as a table for eyes.
    pub(super) fn sheet(&self, rows: &[Value]) -> Sheet {
        let names: Vec<&str> = self.shown.iter().map(|column| column.name()).collect();
        let cells = rows.iter().map(|row| names.iter().map(|name| cell(&row[*name])).collect()).collect();
        Sheet::of_words(&names, cells).with_spare(self.spare)
    }

    fn all(&self) -> impl Iterator<Item = Column> {
        self.shown.iter().chain(self.more).copied()
    }

    fn are_those_of(&self, row: &Value) -> bool {
        row.as_object().is_some_and(|fields| fields.len() == self.all().count()) && self.all().all(|column| column.is_in(row))
    }

    fn batch(&self, rows: &[Value]) -> anyhow::Result<RecordBatch> {
        Ok(RecordBatch::try_from_iter_with_nullable(self.all().map(|column| (column.name(), column.of(rows), true)))?)
    }
}

/// Prints objects whose fields are these columns.
pub(super) fn print(out: &mut impl Write, format: Format, columns: &Columns, rows: &[Value]) -> anyhow::Result<()> {
    debug_assert!(rows.iter().all(|row| columns.are_those_of(row)), "{rows:?} are not of {columns:?}");
    match format {
        Format::Table => {
            columns.sheet(rows).draw(out, terminal_width())?;
        }
        Format::Json => writeln!(out, "{}", serde_json::to_string_pretty(rows)?)?,
        Format::Jsonl => {
            for row in rows {
                writeln!(out, "{row}")?;
            }
        }
        Format::Csv => {
            // Arrow's writer would make a mere text of a reader that has gone away.
            let mut bytes = Vec::new();
            arrow::csv::Writer::new(&mut bytes).write(&columns.batch(rows)?)?;
            out.write_all(&bytes)?;
        }
        Format::Parquet => {
            let (batch, mut bytes) = (columns.batch(rows)?, Vec::new());
            let mut writer = ArrowWriter::try_new(&mut bytes, batch.schema(), None)?;
            writer.write(&batch)?;
            writer.close()?;
            out.write_all(&bytes)?;
        }
        Format::Arrow => {
            let batch = columns.batch(rows)?;
            let mut writer = StreamWriter::try_new(&mut *out, &batch.schema())?;
            writer.write(&batch)?;
            writer.finish()?;
        }
    }
    Ok(out.flush()?)
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => printable(text),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use arrow::ipc::reader::StreamReader;
    use serde_json::json;

    use super::*;

    fn printed(format: Format, rows: &[Value]) -> Vec<u8> {
        let mut out = Vec::new();
        let columns = Columns { shown: &[Column::Text("name"), Column::Number("rows")], spare: &[], more: &[Column::Text("path")] };
        print(&mut out, format, &columns, rows).unwrap();
        out
    }

    #[test]
    fn programs_get_every_field_and_eyes_those_that_fit() {
        let rows = [json!({"name": "a, b", "rows": 7, "path": "/x"}), json!({"name": "c", "rows": null, "path": "/y"})];
        let text = |format| String::from_utf8(printed(format, &rows)).unwrap();
        assert_eq!(text(Format::Csv), "name,rows,path\n\"a, b\",7,/x\nc,,/y\n");
        let lines: Vec<Value> = text(Format::Jsonl).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines, rows);
        assert_eq!(serde_json::from_str::<Vec<Value>>(&text(Format::Json)).unwrap(), rows);
        assert!(!text(Format::Table).contains("path"));
        let batches: Vec<RecordBatch> =
            StreamReader::try_new(printed(Format::Arrow, &rows).as_slice(), None).unwrap().map(|b| b.unwrap()).collect();
        assert_eq!((batches[0].num_rows(), batches[0].num_columns()), (2, 3));
        assert!(batches[0].column(1).data_type().is_integer());
        let file = bytes::Bytes::from(printed(Format::Parquet, &rows));
        let reader = parquet::arrow::arrow_reader::ParquetRecordBatchReader::try_new(file, 10).unwrap();
        assert_eq!(reader.map(|b| b.unwrap().num_rows()).sum::<usize>(), 2);
    }

    #[test]
    fn no_rows_have_the_same_columns() {
        let schema = |rows: &[Value]| StreamReader::try_new(printed(Format::Arrow, rows).as_slice(), None).unwrap().schema();
        assert_eq!(schema(&[]), schema(&[json!({"name": "a", "rows": 7, "path": "/x"})]));
        assert_eq!(printed(Format::Csv, &[]), b"name,rows,path\n");
        assert_eq!(printed(Format::Jsonl, &[]), b"");
        assert_eq!(printed(Format::Json, &[]), b"[]\n");
    }
}
