//! Sends query results as PostgreSQL rows, in text or binary format.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Schema, SchemaRef, TimeUnit};
use arrow_pg::datatypes::into_pg_type;
use pgwire::api::results::{FieldFormat, FieldInfo};
use pgwire::messages::Message;
use pgwire::messages::data::{DataRow, FieldDescription, RowDescription};
use pgwire::messages::extendedquery::PortalSuspended;
use pgwire::messages::response::CommandComplete;
use query::column_names::visible_name;
use query::session_zone::is_wall_clock;
use query::{ResultStream, TimeZone};

use super::error::{PROGRAM_LIMIT_EXCEEDED, PgError, Result};
use super::row_encoder::{RowEncoder, push_message};
use super::wire::{Formats, Writer};
use crate::result_cast::map_schema;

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
    /// The encoder, with the current batch.
    encoder: RowEncoder,
    next_row: usize,
    /// Number of rows that were returned or skipped.
    position: usize,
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
        let fields = field_infos(&schema, formats)?;
        Ok(Rows {
            results,
            encoder: RowEncoder::new(schema, fields, &zone),
            next_row: 0,
            position: 0,
        })
    }

    pub(super) fn description(&self) -> RowDescription {
        describe(&self.encoder.fields)
    }

    /// Changes the formats of the following rows.
    pub(super) fn set_formats(&mut self, formats: &Formats) -> Result<()> {
        self.encoder.fields = field_infos(self.encoder.schema(), formats)?;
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
        self.send_as::<DataRow>(writer, max_rows, RowEncoder::push_row)
            .await
    }

    /// Sends up to `max_rows` rows as messages of type `M`, and returns their number. `push_body`
    /// appends the body of the message for a row.
    pub(super) async fn send_as<M: Message>(
        &mut self,
        writer: &mut Writer,
        max_rows: usize,
        mut push_body: impl FnMut(&mut RowEncoder, &mut Vec<u8>, usize) -> Result<()>,
    ) -> Result<usize> {
        let mut messages = Vec::new();
        let mut sent = 0;
        while sent < max_rows && self.has_row().await? {
            let mut outcome = Ok(());
            for _ in 0..self.rows_in_batch().min(max_rows - sent) {
                outcome = push_message::<M>(&mut messages, |body| {
                    push_body(&mut self.encoder, body, self.next_row)
                });
                if outcome.is_err() {
                    break;
                }
                self.next_row += 1;
                self.position += 1;
                sent += 1;
                if messages.len() >= writer.free_bytes() {
                    break;
                }
            }

            // The rows before an error are sent too.
            writer.send_encoded(&messages);
            messages.clear();
            outcome?;
            writer.flush_if_full().await?;
        }
        Ok(sent)
    }

    /// Skips up to `max_rows` rows, and returns their number.
    pub(super) async fn skip(&mut self, max_rows: usize) -> Result<usize> {
        let mut skipped = 0;
        while skipped < max_rows && self.has_row().await? {
            let rows = self.rows_in_batch().min(max_rows - skipped);
            self.next_row += rows;
            self.position += rows;
            skipped += rows;
        }
        Ok(skipped)
    }

    /// Returns the number of unsent rows in the current batch.
    fn rows_in_batch(&self) -> usize {
        self.encoder.row_count() - self.next_row
    }

    /// Waits until the current batch has another row. Returns `false` at the end of the result.
    async fn has_row(&mut self) -> Result<bool> {
        while self.rows_in_batch() == 0 {
            let Some(batch) = self.results.next().await else {
                return Ok(false);
            };
            self.encoder.set_batch(&batch?)?;
            self.next_row = 0;
        }
        Ok(true)
    }
}
