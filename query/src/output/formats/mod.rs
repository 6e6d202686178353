//! Result encoders: JSON, JSON Lines, CSV, Arrow, Parquet, line protocol and a readable table.
//!
//! Encoders work incrementally, so a large result is never held in memory. The output is complete
//! only after `finish`. Timestamps are RFC 3339 with `Z`, and 64-bit integers keep all their
//! digits.

mod binary;
mod line_protocol;
mod pretty;
mod text;

use std::collections::HashSet;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{DataType, SchemaRef};
use sql::functions::casts::MAX_TYPE_DEPTH;
use sql::syntax::source_table::SourceTable;

pub(crate) use self::binary::{is_marked_as_tag, mark_role};
use crate::Result;
use crate::error::Error;

/// Output format of a query result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    /// An array of row objects.
    #[default]
    Json,
    /// One row object per line.
    JsonLines,
    /// Comma-separated values with a header row.
    Csv,
    /// A Parquet file.
    Parquet,
    /// An Arrow IPC stream.
    Arrow,
    /// A human-readable table with borders.
    Table,
    /// Line protocol with nanosecond timestamps.
    LineProtocol,
}

impl Format {
    /// Parses a format name, as used in `?format=`.
    pub fn from_name(name: &str) -> Option<Format> {
        Some(match name {
            "json" => Format::Json,
            "jsonl" | "ndjson" | "json_lines" => Format::JsonLines,
            "csv" => Format::Csv,
            "parquet" => Format::Parquet,
            "arrow" => Format::Arrow,
            "table" | "pretty" => Format::Table,
            "lp" => Format::LineProtocol,
            _ => return None,
        })
    }

    /// Returns the format for a media type, as used in `Accept`.
    pub fn from_media_type(media_type: &str) -> Option<Format> {
        Some(match media_type {
            "application/json" => Format::Json,
            "application/jsonl" | "application/x-ndjson" | "application/ndjson" => {
                Format::JsonLines
            }
            "text/csv" => Format::Csv,
            "application/vnd.apache.parquet" => Format::Parquet,
            "application/vnd.apache.arrow.stream" => Format::Arrow,
            "text/plain" => Format::Table,
            _ => return None,
        })
    }

    /// Returns the format's media type.
    pub fn media_type(self) -> &'static str {
        match self {
            Format::Json => "application/json",
            Format::JsonLines => "application/jsonl",
            Format::Csv => "text/csv; charset=utf-8",
            Format::Parquet => "application/vnd.apache.parquet",
            Format::Arrow => "application/vnd.apache.arrow.stream",
            Format::Table | Format::LineProtocol => "text/plain; charset=utf-8",
        }
    }

    /// Encodes all `batches` into one buffer.
    ///
    /// # Errors
    ///
    /// Fails if the schema or a value cannot be represented in this format.
    pub fn write(self, schema: &SchemaRef, batches: &[RecordBatch]) -> Result<Vec<u8>> {
        let mut encoder = self.encoder(schema)?;
        let mut bytes = Vec::new();
        for batch in batches {
            bytes.extend(encoder.encode_batch(batch)?);
        }
        bytes.extend(encoder.finish()?);
        Ok(bytes)
    }

    /// Creates an encoder for a result whose source table is unknown.
    pub fn encoder(self, schema: &SchemaRef) -> Result<Box<dyn Encoder>> {
        self.encoder_with_source(schema, None)
    }

    /// Creates an encoder for `schema`. Line protocol needs `source`, and Parquet records its tags.
    ///
    /// Formats that identify columns by name reject duplicate names, because a reader would lose
    /// one of the columns.
    pub fn encoder_with_source(
        self,
        schema: &SchemaRef,
        source: Option<&SourceTable>,
    ) -> Result<Box<dyn Encoder>> {
        let is_positional = matches!(self, Format::Csv | Format::Arrow | Format::Table);
        if !is_positional && let Some(name) = duplicate_column_name(schema) {
            return Err(Error::sql(format!(
                "the result has two columns called '{name}': list the columns explicitly and \
                 rename one of them with AS"
            )));
        }

        // Encoders recurse once per level, on whichever thread sends the response.
        if let Some(too_deep) = schema
            .fields()
            .iter()
            .find(|field| exceeds_depth(field.data_type(), MAX_TYPE_DEPTH))
        {
            return Err(Error::sql(format!(
                "column '{}' is nested too deeply, the limit is {MAX_TYPE_DEPTH}",
                too_deep.name()
            )));
        }

        Ok(match self {
            Format::Json => Box::new(text::JsonEncoder::array()),
            Format::JsonLines => Box::new(text::JsonEncoder::lines()),
            Format::Csv => Box::new(text::CsvEncoder::new(schema)),
            Format::Parquet => Box::new(binary::ParquetEncoder::new(schema, source)?),
            Format::Arrow => Box::new(binary::ArrowEncoder::new(schema)?),
            Format::Table => Box::new(pretty::TableEncoder::new(schema)),
            Format::LineProtocol => {
                let source = source.ok_or_else(|| {
                    Error::sql(
                        "line protocol needs a table name, so the format lp requires a SQL query \
                         that reads exactly one table: choose another format",
                    )
                })?;
                Box::new(line_protocol::LineEncoder::new(schema, source)?)
            }
        })
    }
}

/// Returns whether `data_type` has more than `levels` levels of lists and structs.
fn exceeds_depth(data_type: &DataType, levels: usize) -> bool {
    let inner = match data_type {
        DataType::List(field)
        | DataType::LargeList(field)
        | DataType::FixedSizeList(field, _)
        | DataType::Map(field, _) => std::slice::from_ref(field),
        DataType::Struct(fields) => fields,
        _ => return false,
    };
    levels == 0
        || inner
            .iter()
            .any(|field| exceeds_depth(field.data_type(), levels - 1))
}

/// Returns a column name that occurs more than once.
fn duplicate_column_name(schema: &SchemaRef) -> Option<&str> {
    let mut seen = HashSet::new();
    schema
        .fields()
        .iter()
        .map(|field| field.name().as_str())
        .find(|name| !seen.insert(*name))
}

/// Incrementally encodes record batches.
pub trait Encoder: Send {
    /// Encodes a batch and returns the bytes that are ready to send.
    fn encode_batch(&mut self, batch: &RecordBatch) -> Result<Vec<u8>>;
    /// Returns the final bytes, without which the output is incomplete.
    fn finish(&mut self) -> Result<Vec<u8>>;
}

fn encode_error(format: &str, e: &dyn std::fmt::Display) -> Error {
    Error::sql(format!(
        "cannot encode the result as {format}: {e}; choose another format or cast the column"
    ))
}

#[cfg(test)]
mod tests;
