//! Sends query results as PostgreSQL rows, in text or binary format.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch, TimestampMicrosecondArray};
use arrow::datatypes::{
    DataType, Field, Float64Type, Schema, SchemaRef, TimeUnit, TimestampNanosecondType,
};
use arrow_pg::datatypes::into_pg_type;
use arrow_pg::encoder::{Encoder, encode_value};
use pgwire::api::results::{DataRowEncoder, FieldFormat, FieldInfo};
use pgwire::error::PgWireResult;
use pgwire::messages::data::{DataRow, FieldDescription, RowDescription};
use pgwire::messages::extendedquery::PortalSuspended;
use pgwire::messages::response::CommandComplete;
use query::column_names::visible_name;
use query::session_zone::{format_wall_clock, is_wall_clock};
use query::{ResultStream, TimeZone};

use super::error::{PROGRAM_LIMIT_EXCEEDED, PgError, Result};
use super::wire::{Formats, Writer};
use crate::result_cast::{cast_batch, map_schema};

/// The zone in the wire type of a `timestamptz`. The wire type of a `timestamp` has none.
pub(super) const UTC: &str = "+00:00";

/// Returns the columns in which a result with `schema` is sent.
pub(super) fn wire_schema(schema: &Schema) -> SchemaRef {
    let schema = map_schema(schema, wire_type);
    let fields = schema.fields().iter().map(|field| {
        let name = visible_name(field.name());
        field.as_ref().clone().with_name(name)
    });
    Arc::new(Schema::new(fields.collect::<Vec<Field>>()))
}

/// Returns `schema` with nanoseconds in its instants. Only the text format can show them.
pub(super) fn with_nanoseconds(schema: &Schema) -> SchemaRef {
    map_schema(schema, |data_type| match data_type {
        DataType::Timestamp(_, zone @ Some(_)) => {
            DataType::Timestamp(TimeUnit::Nanosecond, zone.clone())
        }
        other => other.clone(),
    })
}

/// Returns the type in which values are sent. Those without a PostgreSQL equivalent become text.
pub(super) fn wire_type(data_type: &DataType) -> DataType {
    use DataType::*;
    match data_type {
        Boolean | Int16 | Int32 | Int64 | UInt64 | Float32 | Float64 | Utf8View | Date32
        | Interval(_) => data_type.clone(),
        // The encoder has no larger scale.
        Decimal128(_, 0..=28) => data_type.clone(),
        Int8 | UInt8 => Int16,
        UInt16 | UInt32 => Int64,
        _ if is_wall_clock(data_type) => Timestamp(TimeUnit::Microsecond, None),
        Timestamp(..) => Timestamp(TimeUnit::Microsecond, Some(UTC.into())),
        Date64 => Date32,
        Time32(_) | Time64(_) => Time64(TimeUnit::Microsecond),
        Duration(_) => Duration(TimeUnit::Microsecond),
        Binary | LargeBinary | BinaryView | FixedSizeBinary(_) => Binary,
        Dictionary(_, values) => wire_type(values),
        List(item) | LargeList(item) | FixedSizeList(item, _) => match item.data_type() {
            item @ (Boolean | Int16 | Int32 | Int64 | Float32 | Float64) => {
                DataType::new_list(item.clone(), true)
            }
            item @ Timestamp(..) => DataType::new_list(wire_type(item), true),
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
    /// Number of rows that were returned or skipped.
    position: usize,
    encoder: DataRowEncoder,
    zone: TimeZone,
}

impl Rows {
    /// Prepares to send `results` with the types of `schema`, which [`wire_schema`] returned.
    /// Instants are shown in `zone`.
    pub(super) fn new(
        results: ResultStream,
        schema: SchemaRef,
        formats: &Formats,
        zone: TimeZone,
    ) -> Result<Rows> {
        let fields = Arc::new(field_infos(&schema, formats)?);
        Ok(Rows {
            results,
            encoder: DataRowEncoder::new(fields.clone()),
            fields,
            position: 0,
            batch: RecordBatch::new_empty(schema),
            next_row: 0,
            zone,
        })
    }

    pub(super) fn description(&self) -> RowDescription {
        describe(&self.fields)
    }

    /// Changes the formats of the following rows.
    pub(super) fn set_formats(&mut self, formats: &Formats) -> Result<()> {
        self.fields = Arc::new(field_infos(self.batch.schema_ref(), formats)?);
        self.encoder = DataRowEncoder::new(self.fields.clone());
        Ok(())
    }

    /// Returns the number of rows that were returned or skipped.
    pub(super) fn position(&self) -> usize {
        self.position
    }

    /// Sends up to `max_rows` rows, followed by CommandComplete, or by PortalSuspended if more may
    /// follow.
    pub(super) async fn send(&mut self, writer: &mut Writer, max_rows: usize) -> Result<()> {
        let sent = self.send_rows(writer, max_rows).await?;
        if sent < max_rows {
            writer.send(CommandComplete::new(format!("SELECT {sent}")))
        } else {
            writer.send(PortalSuspended::new())
        }
    }

    /// Sends up to `max_rows` rows, and returns their number.
    pub(super) async fn send_rows(
        &mut self,
        writer: &mut Writer,
        max_rows: usize,
    ) -> Result<usize> {
        let mut sent = 0;
        while sent < max_rows
            && let Some(row) = self.next().await?
        {
            writer.send(row)?;
            writer.flush_if_full().await?;
            sent += 1;
        }
        Ok(sent)
    }

    /// Skips up to `max_rows` rows, and returns their number.
    pub(super) async fn skip(&mut self, max_rows: usize) -> Result<usize> {
        let mut skipped = 0;
        while skipped < max_rows && self.has_row().await? {
            let rows = (self.batch.num_rows() - self.next_row).min(max_rows - skipped);
            self.next_row += rows;
            self.position += rows;
            skipped += rows;
        }
        Ok(skipped)
    }

    /// Encodes the next row.
    pub(super) async fn next(&mut self) -> Result<Option<DataRow>> {
        if !self.has_row().await? {
            return Ok(None);
        }

        for (position, column) in self.batch.columns().iter().enumerate() {
            encode_cell(
                &mut self.encoder,
                column,
                self.next_row,
                self.batch.schema_ref().field(position),
                &self.fields[position],
                &self.zone,
            )?;
        }
        self.next_row += 1;
        self.position += 1;
        Ok(Some(self.encoder.take_row()))
    }

    /// Waits until the current batch has another row. Returns `false` at the end of the result.
    async fn has_row(&mut self) -> Result<bool> {
        while self.next_row == self.batch.num_rows() {
            let Some(batch) = self.results.next().await else {
                return Ok(false);
            };
            self.batch = cast_batch(&batch?, self.batch.schema_ref())?;
            self.next_row = 0;
        }
        Ok(true)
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
    zone: &TimeZone,
) -> PgWireResult<()> {
    if column.is_null(row) {
        return Encoder::encode_field(encoder, &None::<i16>, info);
    }
    let text = match (info.format(), column.data_type()) {
        (FieldFormat::Text, DataType::Float64) => {
            Some(float_text(column.as_primitive::<Float64Type>().value(row)))
        }
        (FieldFormat::Text, DataType::Timestamp(TimeUnit::Nanosecond, _)) => {
            let time = column
                .as_primitive::<TimestampNanosecondType>()
                .value_as_datetime(row);
            time.map(|time| zone.format(time))
        }
        (FieldFormat::Text, DataType::Timestamp(..)) => {
            timestamp_text(column.as_primitive(), row, zone)
        }
        _ => None,
    };
    match text {
        Some(text) => Encoder::encode_field(encoder, &text, info),
        None => encode_value(encoder, column, row, field, info),
    }
}

/// Returns an instant in `zone`, followed by its offset, or a wall-clock time as it is.
fn timestamp_text(
    times: &TimestampMicrosecondArray,
    row: usize,
    zone: &TimeZone,
) -> Option<String> {
    let time = times.value_as_datetime(row)?;
    Some(match times.timezone() {
        Some(_) => zone.format(time),
        None => format_wall_clock(time),
    })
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
