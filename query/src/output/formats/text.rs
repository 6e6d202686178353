//! JSON and CSV encoders.
//!
//! A JSON row contains every column, with `null` for a missing value. CSV follows PostgreSQL: NULL
//! is an empty field and an empty string is `""`, so a row with a single NULL is an empty line.
//! Values that CSV cannot represent (lists, structs) are written as text, with nested strings
//! quoted as in JSON and nested NULLs as `null`. Timestamps of any time zone are converted to UTC.

use std::fmt;
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch, StringViewArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{
    DataType, Field, FieldRef, Fields, Float64Type, Schema, SchemaRef, TimeUnit,
    TimestampNanosecondType,
};
use datafusion::arrow::error::ArrowError;
use datafusion::arrow::json::writer::{EncoderOptions, NullableEncoder, make_encoder};
use datafusion::arrow::util::display::{
    ArrayFormatter, ArrayFormatterFactory, DisplayIndex, FormatOptions, FormatResult,
};

use super::{Encoder, encode_error};
use crate::Result;
use crate::error::Error;
use crate::output::cells::{
    Cell, CellReader, CellStyle, CellWriter, DisplayZone, Quoter, push_json_string,
};

/// RFC 3339 format for a UTC timestamp.
pub(super) const TIME_FORMAT: &str = "%Y-%m-%dT%H:%M:%S%.fZ";

pub(super) struct JsonEncoder {
    line_delimited: bool,
    started: bool,
}

impl JsonEncoder {
    pub(super) fn array() -> JsonEncoder {
        JsonEncoder {
            line_delimited: false,
            started: false,
        }
    }

    pub(super) fn lines() -> JsonEncoder {
        JsonEncoder {
            line_delimited: true,
            started: false,
        }
    }
}

/// The source of a column's text.
#[allow(
    clippy::large_enum_variant,
    reason = "the large variant is the common one"
)]
enum Column<T> {
    Cells(CellReader, CellWriter),
    /// A type that only Arrow writes.
    Arrow(T),
}

impl<T> Column<T> {
    fn cells(array: &ArrayRef, style: &'static CellStyle) -> Option<Column<T>> {
        let reader = CellReader::new(array.as_ref())?;
        Some(Column::Cells(
            reader,
            CellWriter::new(style, DisplayZone::Utc),
        ))
    }
}

/// Returns whether `array` has a float from 2^53 on, for which Arrow's JSON may have more digits
/// than are needed.
fn has_huge_float(array: &ArrayRef) -> bool {
    let huge = (1_u64 << f64::MANTISSA_DIGITS) as f64;
    let floats = array.as_primitive_opt::<Float64Type>();
    floats.is_some_and(|floats| floats.values().iter().any(|value| value.abs() >= huge))
}

impl Encoder for JsonEncoder {
    fn encode_batch(&mut self, batch: &RecordBatch) -> Result<Vec<u8>> {
        if batch.num_rows() == 0 {
            return Ok(Vec::new());
        }
        let batch = &to_utc(batch, "JSON")?;
        ensure_times_in_range(batch)?;

        let options = EncoderOptions::default()
            .with_explicit_nulls(true)
            .with_timestamp_format(TIME_FORMAT.to_owned());
        let mut columns: Vec<(Vec<u8>, Column<NullableEncoder<'_>>)> = Vec::new();
        for (field, array) in batch.schema_ref().fields().iter().zip(batch.columns()) {
            let mut key = Vec::from_iter((!columns.is_empty()).then_some(b','));
            push_json_string(&mut key, field.name());
            key.push(b':');
            let column = match Column::cells(array, &CellStyle::JSON) {
                Some(column) if !has_huge_float(array) => column,
                _ => make_encoder(field, array.as_ref(), &options)
                    .map(Column::Arrow)
                    .map_err(|e| encode_error("JSON", &e))?,
            };
            columns.push((key, column));
        }

        let row_bytes: usize = columns.iter().map(|(key, _)| key.len() + 16).sum();
        let mut bytes = Vec::with_capacity(batch.num_rows() * row_bytes);
        for row in 0..batch.num_rows() {
            if !self.line_delimited {
                bytes.push(if self.started { b',' } else { b'[' });
                self.started = true;
            }
            bytes.push(b'{');
            for (key, column) in &mut columns {
                bytes.extend_from_slice(key);
                match column {
                    Column::Cells(reader, writer) => writer.push(&mut bytes, reader.get(row)),
                    Column::Arrow(values) if values.is_null(row) => bytes.extend(b"null"),
                    Column::Arrow(values) => values.encode(row, &mut bytes),
                }
            }
            bytes.push(b'}');
            if self.line_delimited {
                bytes.push(b'\n');
            }
        }
        Ok(bytes)
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        Ok(match (self.line_delimited, self.started) {
            (true, _) => Vec::new(),
            (false, true) => b"]".to_vec(),
            (false, false) => b"[]".to_vec(),
        })
    }
}

pub(super) struct CsvEncoder {
    /// The header, until it is written. It is sent even if there are no rows.
    header: Option<Vec<u8>>,
    quoter: Quoter,
    /// Scratch buffer for a cell that Arrow writes.
    cell: String,
}

impl CsvEncoder {
    pub(super) fn new(schema: &SchemaRef) -> CsvEncoder {
        // A reader would take these for NULL.
        let reserved = vec![String::new(), "\\N".to_owned()];
        let mut quoter = Quoter::csv(b',', b'"', b'"', reserved);
        let mut header = Vec::new();
        for (i, field) in schema.fields().iter().enumerate() {
            if i > 0 {
                header.push(b',');
            }
            let start = header.len();
            header.extend_from_slice(field.name().as_bytes());
            quoter.protect(&mut header, start);
        }
        if !header.is_empty() {
            header.push(b'\n');
        }
        CsvEncoder {
            header: Some(header),
            quoter,
            cell: String::new(),
        }
    }
}

impl Encoder for CsvEncoder {
    fn encode_batch(&mut self, batch: &RecordBatch) -> Result<Vec<u8>> {
        let mut bytes = self.header.take().unwrap_or_default();
        let batch = &to_utc(batch, "CSV")?;
        ensure_times_in_range(batch)?;

        let options = FormatOptions::default().with_timestamp_format(Some(TIME_FORMAT));
        let nested = options
            .clone()
            .with_formatter_factory(Some(&JsonStringFormatterFactory))
            .with_null("null");
        let mut columns = Vec::with_capacity(batch.num_columns());
        for array in batch.columns() {
            let column = match Column::cells(array, &CellStyle::CSV) {
                Some(column) => column,
                None => {
                    let is_nested = array.data_type().is_nested();
                    let values =
                        ArrayFormatter::try_new(array, if is_nested { &nested } else { &options })
                            .map_err(|e| encode_error("CSV", &e))?;
                    Column::Arrow((array.logical_nulls(), values))
                }
            };
            columns.push((column, self.quoter.can_affect(array.data_type())));
        }

        bytes.reserve(batch.num_rows() * batch.num_columns() * 12);
        for row in 0..batch.num_rows() {
            for (i, (column, may_need_quotes)) in columns.iter_mut().enumerate() {
                if i > 0 {
                    bytes.push(b',');
                }
                let start = bytes.len();
                match column {
                    Column::Cells(reader, writer) => match reader.get(row) {
                        Cell::Null => continue,
                        cell => writer.push(&mut bytes, cell),
                    },
                    Column::Arrow((Some(nulls), _)) if nulls.is_null(row) => continue,
                    Column::Arrow((_, values)) => {
                        self.cell.clear();
                        values
                            .value(row)
                            .write(&mut self.cell)
                            .map_err(|e| encode_error("CSV", &e))?;
                        bytes.extend_from_slice(self.cell.as_bytes());
                    }
                }
                if *may_need_quotes {
                    self.quoter.protect(&mut bytes, start);
                }
            }
            bytes.push(b'\n');
        }

        Ok(bytes)
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        Ok(self.header.take().unwrap_or_default())
    }
}

/// Formats strings inside lists and structs as JSON. Arrow uses Rust's `Debug` quoting, which
/// escapes the combining marks of many scripts.
#[derive(Debug)]
struct JsonStringFormatterFactory;

impl ArrayFormatterFactory for JsonStringFormatterFactory {
    fn create_array_formatter<'a>(
        &self,
        values: &'a dyn Array,
        _: &FormatOptions<'a>,
        _: Option<&'a Field>,
    ) -> std::result::Result<Option<ArrayFormatter<'a>>, ArrowError> {
        let data_type = if let DataType::Dictionary(_, data_type) = values.data_type() {
            data_type
        } else {
            values.data_type()
        };
        if !data_type.is_string() {
            return Ok(None);
        }
        let strings = cast(values, &DataType::Utf8View)?.as_string_view().clone();
        Ok(Some(ArrayFormatter::new(
            Box::new(JsonStringFormatter(strings)),
            false,
        )))
    }
}

struct JsonStringFormatter(StringViewArray);

impl DisplayIndex for JsonStringFormatter {
    fn write(&self, row: usize, out: &mut dyn fmt::Write) -> FormatResult {
        Ok(write!(
            out,
            "{}",
            serde_json::Value::from(self.0.is_valid(row).then(|| self.0.value(row)))
        )?)
    }
}

/// Rejects temporal values outside the calendar's range, for which Arrow's writers would output an
/// error message as the value.
pub(super) fn ensure_times_in_range(batch: &RecordBatch) -> Result<()> {
    let strict = FormatOptions::default().with_display_error(false);
    for (column, field) in batch
        .columns()
        .iter()
        .zip(batch.schema().fields())
        .filter(|(column, _)| may_be_out_of_range(column.data_type()))
    {
        let values =
            ArrayFormatter::try_new(column, &strict).map_err(|e| encode_error("text", &e))?;
        if (0..column.len()).any(|row| values.value(row).try_to_string().is_err()) {
            return Err(Error::sql(format!(
                "column '{}' has a date or time that is out of range: cast it to a number",
                field.name()
            )));
        }
    }
    Ok(())
}

/// Returns whether values of this type can be outside the calendar's range. 64-bit nanosecond
/// timestamps never are.
fn may_be_out_of_range(data_type: &DataType) -> bool {
    match data_type {
        DataType::Timestamp(TimeUnit::Nanosecond, _) => false,
        DataType::List(field)
        | DataType::LargeList(field)
        | DataType::FixedSizeList(field, _)
        | DataType::Map(field, _) => may_be_out_of_range(field.data_type()),
        DataType::Struct(fields) => fields
            .iter()
            .any(|field| may_be_out_of_range(field.data_type())),
        data_type => data_type.is_temporal(),
    }
}

/// Converts all zoned timestamps in `batch` to UTC, and marks the usual unzoned ones as UTC.
pub(super) fn to_utc(batch: &RecordBatch, format: &str) -> Result<RecordBatch> {
    let schema = batch.schema();
    let types: Vec<Option<DataType>> = schema
        .fields()
        .iter()
        .map(|field| utc_type(field.data_type()))
        .collect();
    if types.iter().all(Option::is_none) {
        return Ok(batch.clone());
    }

    let mut fields = Vec::new();
    let mut columns: Vec<ArrayRef> = Vec::new();
    for ((field, column), target_type) in schema.fields().iter().zip(batch.columns()).zip(types) {
        match target_type {
            None => {
                fields.push(field.clone());
                columns.push(column.clone());
            }
            Some(target_type) => {
                // Arrow's cast would convert each value that has no zone to a date and back.
                columns.push(match column.as_primitive_opt::<TimestampNanosecondType>() {
                    Some(times) => Arc::new(times.clone().with_timezone_utc()),
                    None => cast(column, &target_type).map_err(|e| encode_error(format, &e))?,
                });
                fields.push(Arc::new(field.as_ref().clone().with_data_type(target_type)));
            }
        }
    }

    RecordBatch::try_new(Arc::new(Schema::new(fields)), columns)
        .map_err(|e| encode_error(format, &e))
}

/// Returns the type with every time zone replaced by UTC, or `None` if nothing changes.
fn utc_type(data_type: &DataType) -> Option<DataType> {
    let inner = |field: &FieldRef| {
        utc_type(field.data_type())
            .map(|data_type| Arc::new(field.as_ref().clone().with_data_type(data_type)))
    };
    Some(match data_type {
        DataType::Timestamp(unit, Some(zone)) if &**zone != "+00:00" => {
            DataType::Timestamp(*unit, Some("+00:00".into()))
        }
        // Arrow writes RFC 3339 for a zoned timestamp without parsing a format for every value.
        DataType::Timestamp(TimeUnit::Nanosecond, None) => {
            DataType::Timestamp(TimeUnit::Nanosecond, Some("+00:00".into()))
        }
        DataType::List(field) => DataType::List(inner(field)?),
        DataType::LargeList(field) => DataType::LargeList(inner(field)?),
        DataType::FixedSizeList(field, length) => DataType::FixedSizeList(inner(field)?, *length),
        DataType::Map(entries, is_sorted) => DataType::Map(inner(entries)?, *is_sorted),
        DataType::Struct(fields) if fields.iter().any(|field| inner(field).is_some()) => {
            DataType::Struct(
                fields
                    .iter()
                    .map(|field| inner(field).unwrap_or_else(|| field.clone()))
                    .collect::<Fields>(),
            )
        }
        _ => return None,
    })
}
