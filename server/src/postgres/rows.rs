//! Sends query results as PostgreSQL rows, in text or binary format.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch, TimestampMicrosecondArray};
use arrow::datatypes::{DataType, Field, Float64Type, Schema, SchemaRef, TimeUnit};
use arrow_pg::datatypes::into_pg_type;
use arrow_pg::encoder::{Encoder, encode_value};
use pgwire::api::results::{DataRowEncoder, FieldFormat, FieldInfo};
use pgwire::error::PgWireResult;
use pgwire::messages::data::{FieldDescription, RowDescription};
use pgwire::messages::extendedquery::PortalSuspended;
use pgwire::messages::response::CommandComplete;
use query::ResultStream;

use super::error::{PROGRAM_LIMIT_EXCEEDED, PgError, Result};
use super::wire::{Formats, Writer};
use crate::result_cast::{cast_batch, map_schema};

/// Returns the columns in which a result with `schema` is sent.
pub(super) fn wire_schema(schema: &Schema) -> SchemaRef {
    map_schema(schema, wire_type)
}

/// Returns the type in which values are sent. Those without a PostgreSQL equivalent become text.
pub(super) fn wire_type(data_type: &DataType) -> DataType {
    use DataType::*;
    match data_type {
        Boolean | Int16 | Int32 | Int64 | UInt64 | Float32 | Float64 | Utf8View | Date32
        | Interval(_) => data_type.clone(),
        Decimal128(_, scale) if *scale >= 0 => data_type.clone(),
        Int8 | UInt8 => Int16,
        UInt16 | UInt32 => Int64,
        Timestamp(_, zone) => Timestamp(TimeUnit::Microsecond, zone.clone()),
        Date64 => Date32,
        Time32(_) | Time64(_) => Time64(TimeUnit::Microsecond),
        Duration(_) => Duration(TimeUnit::Microsecond),
        Binary | LargeBinary | BinaryView | FixedSizeBinary(_) => Binary,
        Dictionary(_, values) => wire_type(values),
        List(item) | LargeList(item) | FixedSizeList(item, _) => match item.data_type() {
            item @ (Boolean | Int16 | Int32 | Int64 | Float32 | Float64) => {
                DataType::new_list(item.clone(), true)
            }
            Null | Utf8 | LargeUtf8 | Utf8View => DataType::new_list(Utf8, true),
            _ => Utf8,
        },
        _ if data_type.is_numeric() => Float64,
        _ => Utf8,
    }
}

fn field_infos(schema: &Schema, formats: &Formats) -> Result<Vec<FieldInfo>> {
    let count = schema.fields().len();
    if i16::try_from(count).is_err() {
        let message = format!(
            "the result has {count} columns, the limit is {}: select fewer",
            i16::MAX
        );
        return Err(PgError::new(PROGRAM_LIMIT_EXCEEDED, message));
    }
    let mut infos = Vec::with_capacity(count);
    for (field, is_binary) in schema.fields().iter().zip(formats.expand(count)?) {
        let format = if is_binary {
            FieldFormat::Binary
        } else {
            FieldFormat::Text
        };
        let name = field.name().replace('\0', "");
        let pg_type = into_pg_type(field.data_type())?;
        infos.push(FieldInfo::new(name, None, None, pg_type, format).with_type_size(-1));
    }
    Ok(infos)
}

fn describe(fields: &[FieldInfo]) -> RowDescription {
    RowDescription::new(fields.iter().map(FieldDescription::from).collect())
}

/// Describes the columns of a statement, whose formats are not known yet.
pub(super) fn row_description(schema: &Schema) -> Result<RowDescription> {
    field_infos(schema, &Formats::default()).map(|fields| describe(&fields))
}

/// The unsent rows of a query. Dropping them cancels the query.
pub(super) struct Rows {
    results: ResultStream,
    fields: Arc<Vec<FieldInfo>>,
    /// The current batch, already cast.
    batch: RecordBatch,
    next_row: usize,
}

impl Rows {
    /// Prepares to send `results` with the types of `schema`, which [`wire_schema`] returned.
    pub(super) fn new(results: ResultStream, schema: SchemaRef, formats: &Formats) -> Result<Rows> {
        Ok(Rows {
            results,
            fields: Arc::new(field_infos(&schema, formats)?),
            batch: RecordBatch::new_empty(schema),
            next_row: 0,
        })
    }

    pub(super) fn description(&self) -> RowDescription {
        describe(&self.fields)
    }

    /// Sends up to `max_rows` rows, followed by CommandComplete, or by PortalSuspended if more may
    /// follow.
    pub(super) async fn send(&mut self, writer: &mut Writer, max_rows: usize) -> Result<()> {
        let mut encoder = DataRowEncoder::new(self.fields.clone());
        for sent in 0..max_rows {
            while self.next_row == self.batch.num_rows() {
                let Some(batch) = self.results.next().await else {
                    return writer.send(CommandComplete::new(format!("SELECT {sent}")));
                };
                self.batch = cast_batch(&batch?, self.batch.schema_ref())?;
                self.next_row = 0;
            }

            for (position, column) in self.batch.columns().iter().enumerate() {
                let field = self.batch.schema_ref().field(position);
                encode_cell(
                    &mut encoder,
                    column,
                    self.next_row,
                    field,
                    &self.fields[position],
                )?;
            }

            self.next_row += 1;
            writer.send(encoder.take_row())?;
            if writer.is_full() {
                writer.flush().await?;
                // A fast client must not let this loop delay the other connections of the thread.
                tokio::task::yield_now().await;
            }
        }

        writer.send(PortalSuspended::new())
    }
}

/// Encodes one value. arrow-pg sends a NULL interval as zero, and its text for floats and
/// timestamps differs from PostgreSQL's, so those are handled here.
fn encode_cell(
    encoder: &mut DataRowEncoder,
    column: &ArrayRef,
    row: usize,
    field: &Field,
    info: &FieldInfo,
) -> PgWireResult<()> {
    if column.is_null(row) {
        return Encoder::encode_field(encoder, &None::<i16>, info);
    }
    let text = match (info.format(), column.data_type()) {
        (FieldFormat::Text, DataType::Float64) => {
            Some(float_text(column.as_primitive::<Float64Type>().value(row)))
        }
        (FieldFormat::Text, DataType::Timestamp(_, zone)) => {
            timestamp_text(column.as_primitive(), row, zone.as_deref())
        }
        _ => None,
    };
    match text {
        Some(text) => Encoder::encode_field(encoder, &text, info),
        None => encode_value(encoder, column, row, field, info),
    }
}

/// Returns the time in `zone`, followed by its offset.
fn timestamp_text(
    times: &TimestampMicrosecondArray,
    row: usize,
    zone: Option<&str>,
) -> Option<String> {
    let Some(zone) = zone else {
        return Some(times.value_as_datetime(row)?.to_string());
    };
    let time = times.value_as_datetime_with_tz(row, zone.parse().ok()?)?;
    let offset = time.format("%:z").to_string();
    let offset = offset.strip_suffix(":00").unwrap_or(&offset);
    Some(format!("{}{offset}", time.naive_local()))
}

/// Returns the shortest text that reads back as `value`.
fn float_text(value: f64) -> String {
    if value.is_infinite() {
        (if value > 0.0 { "Infinity" } else { "-Infinity" }).to_owned()
    } else if value == 0.0 || (1e-4..1e15).contains(&value.abs()) {
        value.to_string()
    } else {
        format!("{value:e}")
    }
}
