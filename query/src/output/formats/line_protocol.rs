//! Line protocol encoder.
//!
//! Columns that are tags of the source table become tags. The timestamp, in nanoseconds, is the
//! column `time`, or else the first timestamp column. All other columns are fields; types that line
//! protocol lacks are written as strings. A row whose fields are all NULL has no line.

use datafusion::arrow::array::{Array, AsArray, RecordBatch, TimestampNanosecondArray};
use datafusion::arrow::compute::{CastOptions, cast_with_options};
use datafusion::arrow::datatypes::{DataType, SchemaRef, TimeUnit, TimestampNanosecondType};
use datafusion::arrow::util::display::{ArrayFormatter, FormatOptions};
use model::ColumnType;
use model::escape::{push_name, push_string, push_table};
use model::schema::TIME_COLUMN;
use sql::syntax::source_table::SourceTable;

use super::text::{TIME_FORMAT, ensure_times_in_range, to_utc};
use super::{Encoder, encode_error};
use crate::Result;
use crate::error::Error;

const FORMAT: &str = "line protocol";

/// A tag or a field of the output.
struct OutputColumn {
    /// Position in the result.
    index: usize,
    /// The escaped name, followed by `=`.
    key: String,
    /// The field's type, or `None` for a tag.
    field: Option<ColumnType>,
}

pub(super) struct LineEncoder {
    /// The escaped table name.
    table: String,
    /// The tags, followed by the fields.
    columns: Vec<OutputColumn>,
    time_index: Option<usize>,
}

impl LineEncoder {
    pub(super) fn new(schema: &SchemaRef, source: &SourceTable) -> Result<LineEncoder> {
        let time_index = (0..schema.fields().len())
            .filter(|index| matches!(schema.field(*index).data_type(), DataType::Timestamp(..)))
            .min_by_key(|index| schema.field(*index).name() != TIME_COLUMN);

        let mut columns = Vec::new();
        for index in (0..schema.fields().len()).filter(|index| Some(*index) != time_index) {
            let column = schema.field(index);
            let mut key = String::new();
            push_name(&mut key, column.name()).map_err(|e| encode_error(FORMAT, &e))?;
            key.push('=');
            let is_tag = source.tags.contains(column.name());
            let field = (!is_tag).then(|| field_type(column.data_type()));
            columns.push(OutputColumn { index, key, field });
        }

        if columns.iter().all(|column| column.field.is_none()) {
            return Err(Error::sql(
                "line protocol needs a field, but the result has only tags and time: select a \
                 field, or choose another format",
            ));
        }

        columns.sort_by_key(|column| column.field.is_some());
        let mut table = String::new();
        push_table(&mut table, &source.name).map_err(|e| encode_error(FORMAT, &e))?;
        Ok(LineEncoder {
            table,
            columns,
            time_index,
        })
    }
}

impl Encoder for LineEncoder {
    fn encode_batch(&mut self, batch: &RecordBatch) -> Result<Vec<u8>> {
        let batch = &to_utc(batch, FORMAT)?;
        ensure_times_in_range(batch)?;
        let times = self
            .time_index
            .map(|index| to_nanos(batch.column(index)))
            .transpose()?;

        let options = FormatOptions::default().with_timestamp_format(Some(TIME_FORMAT));
        let mut columns = Vec::with_capacity(self.columns.len());
        for column in &self.columns {
            let array = batch.column(column.index);
            let values =
                ArrayFormatter::try_new(array, &options).map_err(|e| encode_error(FORMAT, &e))?;
            columns.push((column, array.logical_nulls(), values));
        }

        let mut out = String::new();
        let mut cell = String::new();
        for row in 0..batch.num_rows() {
            let line_start = out.len();
            let mut has_fields = false;
            out.push_str(&self.table);
            for (column, nulls, values) in &columns {
                if nulls.as_ref().is_some_and(|nulls| nulls.is_null(row)) {
                    continue;
                }
                cell.clear();
                let written = values.value(row).write(&mut cell);
                written.map_err(|e| encode_error(FORMAT, &e))?;
                let is_first_field = column.field.is_some() && !has_fields;
                has_fields |= is_first_field;
                column.push(&mut out, if is_first_field { ' ' } else { ',' }, &cell)?;
            }

            if !has_fields {
                out.truncate(line_start);
                continue;
            }
            if let Some(times) = times.as_ref().filter(|times| times.is_valid(row)) {
                out.push(' ');
                out.push_str(&times.value(row).to_string());
            }
            out.push('\n');
        }

        Ok(out.into_bytes())
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        Ok(Vec::new())
    }
}

impl OutputColumn {
    /// Appends `separator`, the key and the value whose text is `cell`.
    fn push(&self, out: &mut String, separator: char, cell: &str) -> Result<()> {
        if self.field.is_none() && cell.is_empty() {
            return Ok(());
        }
        out.push(separator);
        out.push_str(&self.key);
        match self.field {
            None => push_name(out, cell).map_err(|e| encode_error(FORMAT, &e))?,
            Some(ColumnType::Str) => push_string(out, cell),
            Some(ColumnType::F64) if !cell.ends_with(|c: char| c.is_ascii_digit()) => {
                let reason = format!("{}{cell} is not a finite number", self.key);
                return Err(encode_error(FORMAT, &reason));
            }
            Some(ColumnType::F64 | ColumnType::Bool) => out.push_str(cell),
            Some(ColumnType::I64) => out.extend([cell, "i"]),
            Some(ColumnType::U64) => out.extend([cell, "u"]),
        }
        Ok(())
    }
}

fn field_type(data_type: &DataType) -> ColumnType {
    match data_type {
        DataType::Dictionary(_, values) => field_type(values),
        DataType::Boolean => ColumnType::Bool,
        _ if data_type.is_signed_integer() => ColumnType::I64,
        _ if data_type.is_unsigned_integer() => ColumnType::U64,
        _ if data_type.is_numeric() => ColumnType::F64,
        _ => ColumnType::Str,
    }
}

fn to_nanos(times: &dyn Array) -> Result<TimestampNanosecondArray> {
    let strict = CastOptions {
        safe: false,
        ..CastOptions::default()
    };
    let nanos = DataType::Timestamp(TimeUnit::Nanosecond, None);
    let times = cast_with_options(times, &nanos, &strict).map_err(|e| encode_error(FORMAT, &e))?;
    Ok(times.as_primitive::<TimestampNanosecondType>().clone())
}
