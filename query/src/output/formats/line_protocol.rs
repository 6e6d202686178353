//! Line protocol encoder.
//!
//! Columns that are tags of the source table become tags. The timestamp, in nanoseconds, is the
//! column `time`, or else the first timestamp column. All other columns are fields; types that line
//! protocol lacks are written as strings. A row whose fields are all NULL has no line.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, RecordBatch, StringViewBuilder};
use datafusion::arrow::compute::{CastOptions, cast_with_options};
use datafusion::arrow::datatypes::{DataType, SchemaRef, TimeUnit};
use datafusion::arrow::error::ArrowError;
use datafusion::arrow::util::display::{ArrayFormatter, FormatOptions};
use model::escape::{push_name, push_table};
use model::schema::TIME_COLUMN;
use sql::syntax::source_table::SourceTable;

use super::text::{TIME_FORMAT, ensure_times_in_range, to_utc};
use super::{Encoder, encode_error};
use crate::Result;
use crate::error::Error;
use crate::output::lines::{LineWriter, Spelling};

const FORMAT: &str = "line protocol";
const SPELLING: Spelling = Spelling {
    booleans: ["false", "true"],
    unsigned_suffix: 'u',
};

pub(super) struct LineEncoder {
    table: Arc<str>,
    /// The positions of the tags in the result, and of the fields.
    tags: Vec<usize>,
    fields: Vec<usize>,
    time_index: Option<usize>,
    schema: SchemaRef,
}

impl LineEncoder {
    pub(super) fn new(schema: &SchemaRef, source: &SourceTable) -> Result<LineEncoder> {
        let time_index = (0..schema.fields().len())
            .filter(|index| matches!(schema.field(*index).data_type(), DataType::Timestamp(..)))
            .min_by_key(|index| schema.field(*index).name() != TIME_COLUMN);
        let (tags, fields): (Vec<usize>, Vec<usize>) = (0..schema.fields().len())
            .filter(|index| Some(*index) != time_index)
            .partition(|index| source.tags.contains(schema.field(*index).name()));
        if fields.is_empty() {
            return Err(Error::sql(
                "line protocol needs a field, but the result has only tags and time: select a \
                 field, or choose another format",
            ));
        }

        // An invalid name is reported before the response starts.
        let mut escaped = String::new();
        tags.iter()
            .chain(&fields)
            .try_for_each(|index| push_name(&mut escaped, schema.field(*index).name()))
            .and_then(|()| push_table(&mut escaped, &source.name))
            .map_err(|e| encode_error(FORMAT, &e))?;
        Ok(LineEncoder {
            table: source.name.clone(),
            tags,
            fields,
            time_index,
            schema: schema.clone(),
        })
    }
}

impl Encoder for LineEncoder {
    fn encode_batch(&mut self, batch: &RecordBatch) -> Result<Vec<u8>> {
        let batch = &to_utc(batch, FORMAT)?;
        ensure_times_in_range(batch)?;
        let nanos = DataType::Timestamp(TimeUnit::Nanosecond, None);
        let times = self.time_index.map(|i| cast(batch.column(i), &nanos));
        let times = times.transpose().map_err(|e| encode_error(FORMAT, &e))?;
        let tags = self.tags.iter().map(|i| to_text(batch.column(*i)));
        let fields = self.fields.iter().map(|i| to_field(batch.column(*i)));
        let arrays: Result<Vec<_>, _> = tags.chain(fields).collect();
        let arrays = arrays.map_err(|e| encode_error(FORMAT, &e))?;

        let indexes = self.tags.iter().chain(&self.fields);
        let names = indexes.map(|index| self.schema.field(*index).name().as_str());
        let columns = names.zip(&arrays);
        let mut writer = LineWriter::new(
            &self.table,
            columns,
            self.tags.len(),
            times.as_ref(),
            SPELLING,
        );
        let mut out = String::new();
        for row in 0..batch.num_rows() {
            let written = writer.push_row(&mut out, row);
            written.map_err(|e| encode_error(FORMAT, &e))?;
        }
        Ok(out.into_bytes())
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        Ok(Vec::new())
    }
}

/// Converts `array` to the nearest type that a field can have.
fn to_field(array: &ArrayRef) -> Result<ArrayRef, ArrowError> {
    match array.data_type() {
        DataType::Dictionary(_, values) => to_field(&cast(array, values)?),
        DataType::Boolean | DataType::Float64 => Ok(array.clone()),
        other if other.is_signed_integer() => cast(array, &DataType::Int64),
        other if other.is_unsigned_integer() => cast(array, &DataType::UInt64),
        // A direct cast would turn the 32-bit float 0.1 into 0.10000000149011612.
        other if other.is_numeric() => cast(&to_text(array)?, &DataType::Float64),
        _ => to_text(array),
    }
}

fn to_text(array: &ArrayRef) -> Result<ArrayRef, ArrowError> {
    if array.data_type().is_string() {
        return cast(array, &DataType::Utf8View);
    }
    let options = FormatOptions::default().with_timestamp_format(Some(TIME_FORMAT));
    let values = ArrayFormatter::try_new(array, &options)?;
    let nulls = array.logical_nulls();
    let mut texts = StringViewBuilder::with_capacity(array.len());
    let mut text = String::new();
    for row in 0..array.len() {
        text.clear();
        values.value(row).write(&mut text)?;
        let is_valid = nulls.as_ref().is_none_or(|nulls| nulls.is_valid(row));
        texts.append_option(is_valid.then_some(&text));
    }
    Ok(Arc::new(texts.finish()))
}

/// Casts `array`, and fails for a value that does not fit.
fn cast(array: &ArrayRef, to: &DataType) -> Result<ArrayRef, ArrowError> {
    let strict = CastOptions {
        safe: false,
        ..CastOptions::default()
    };
    cast_with_options(array, to, &strict)
}
