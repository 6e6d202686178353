//! Encodes the values of a batch in PostgreSQL's text and binary formats.
//!
//! ```text
//! row:    count: i16, value…
//! value:  length: i32 (-1 for NULL), bytes
//! ```
//!
//! The types that a table stores are written here. arrow-pg encodes the others.

use std::sync::Arc;

use arrow::array::{Array, RecordBatch};
use arrow::datatypes::{DataType, SchemaRef};
use arrow_pg::encoder::encode_value;
use pgwire::api::results::{DataRowEncoder, FieldFormat, FieldInfo};
use pgwire::error::PgWireError;
use pgwire::messages::Message;
use query::TimeZone;
use query::output::cells::{Cell, CellReader, CellStyle, CellWriter, DisplayZone};

use super::error::Result;
use crate::result_cast::cast_batch;

/// The Unix time of 2000-01-01, from which a binary timestamp counts.
const EPOCH_SECONDS: i64 = 946_684_800;
const NULL_LENGTH: [u8; 4] = (-1_i32).to_be_bytes();

/// The encoder of a result's rows, with its current batch.
pub(super) struct RowEncoder {
    /// The type and format of each column.
    pub(super) fields: Vec<FieldInfo>,
    batch: RecordBatch,
    columns: Vec<Column>,
    /// The buffer to which arrow-pg writes one value.
    other_types: DataRowEncoder,
}

struct Column {
    reader: Option<CellReader>,
    writer: CellWriter,
}

impl RowEncoder {
    /// Creates an encoder for the wire types in `schema`. Instants are shown in `zone`.
    pub(super) fn new(schema: SchemaRef, fields: Vec<FieldInfo>, zone: &TimeZone) -> RowEncoder {
        let columns = schema.fields().iter().map(|field| {
            let zone = match field.data_type() {
                DataType::Timestamp(_, None) => DisplayZone::WallClock,
                _ if zone.is_utc() => DisplayZone::Utc,
                _ => DisplayZone::Local(zone.rules()),
            };
            Column {
                reader: None,
                writer: CellWriter::new(&CellStyle::POSTGRES, zone),
            }
        });
        RowEncoder {
            fields,
            columns: columns.collect(),
            batch: RecordBatch::new_empty(schema),
            other_types: DataRowEncoder::new(Arc::default()),
        }
    }

    pub(super) fn schema(&self) -> &SchemaRef {
        self.batch.schema_ref()
    }

    pub(super) fn row_count(&self) -> usize {
        self.batch.num_rows()
    }

    /// Replaces the batch. Fails if a value does not fit its wire type.
    pub(super) fn set_batch(&mut self, batch: &RecordBatch) -> Result<()> {
        self.batch = cast_batch(batch, self.schema())?;
        for (column, array) in self.columns.iter_mut().zip(self.batch.columns()) {
            column.reader = CellReader::new(array.as_ref());
        }
        Ok(())
    }

    /// Appends a row, as in a DataRow message and in the binary format of `COPY`.
    pub(super) fn push_row(&mut self, out: &mut Vec<u8>, row: usize) -> Result<()> {
        out.extend_from_slice(&(self.columns.len() as i16).to_be_bytes());
        for position in 0..self.columns.len() {
            out.extend_from_slice(&NULL_LENGTH);
            let start = out.len();
            if self.push_value(out, position, row)? {
                let length = (out.len() - start) as i32;
                out[start - NULL_LENGTH.len()..start].copy_from_slice(&length.to_be_bytes());
            }
        }
        Ok(())
    }

    /// Appends the bytes of a value, without their length. Returns `false` for NULL.
    #[inline(always)]
    pub(super) fn push_value(
        &mut self,
        out: &mut Vec<u8>,
        position: usize,
        row: usize,
    ) -> Result<bool> {
        let Column {
            reader: Some(reader),
            writer,
        } = &mut self.columns[position]
        else {
            return self.push_other_type(out, position, row);
        };
        let is_text = self.fields[position].format() == FieldFormat::Text;
        match reader.get(row) {
            Cell::Null => return Ok(false),
            cell if is_text => writer.push(out, cell),
            Cell::Boolean(value) => out.push(value.into()),
            Cell::Integer(value) => out.extend_from_slice(&value.to_be_bytes()),
            Cell::Float(value) => out.extend_from_slice(&value.to_be_bytes()),
            Cell::Text(text) => out.extend_from_slice(text.as_bytes()),
            Cell::Time {
                seconds,
                nanoseconds,
            } => {
                let microseconds =
                    (seconds - EPOCH_SECONDS) * 1_000_000 + i64::from(nanoseconds / 1_000);
                out.extend_from_slice(&microseconds.to_be_bytes());
            }
            // Its type is `numeric`.
            Cell::Unsigned(_) => return self.push_other_type(out, position, row),
        }
        Ok(true)
    }

    fn push_other_type(&mut self, out: &mut Vec<u8>, position: usize, row: usize) -> Result<bool> {
        let array = self.batch.column(position);
        // arrow-pg would send a NULL interval as zero.
        if array.is_null(row) {
            return Ok(false);
        }
        let field = self.batch.schema_ref().field(position);
        let outcome = encode_value(
            &mut self.other_types,
            array,
            row,
            field,
            &self.fields[position],
        );
        let encoded = self.other_types.take_row().data;
        outcome?;
        match encoded.split_first_chunk::<4>() {
            Some((length, value)) if *length != NULL_LENGTH => out.extend_from_slice(value),
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// Appends a message of type `M`, whose body `push_body` appends. An error leaves `out` as it was.
#[inline]
pub(super) fn push_message<M: Message>(
    out: &mut Vec<u8>,
    push_body: impl FnOnce(&mut Vec<u8>) -> Result<()>,
) -> Result<()> {
    let start = out.len();
    out.extend(M::message_type());
    let length_start = out.len();
    out.extend_from_slice(&[0; 4]);

    let outcome = push_body(out).and_then(|()| {
        let length = out.len() - length_start;
        if length > M::max_message_length() {
            return Err(PgWireError::MessageTooLarge(M::max_message_length(), length).into());
        }
        out[length_start..][..4].copy_from_slice(&(length as i32).to_be_bytes());
        Ok(())
    });
    outcome.inspect_err(|_| out.truncate(start))
}

#[cfg(test)]
mod tests {
    use arrow::array::{
        ArrayRef, BooleanArray, Float64Array, Int32Array, Int64Array, StringViewArray,
        TimestampMicrosecondArray, UInt64Array,
    };
    use arrow_pg::datatypes::into_pg_type;
    use bytes::BytesMut;
    use pgwire::messages::data::DataRow;

    use super::*;

    #[test]
    fn binary_rows_equal_those_of_arrow_pg() {
        // The last timestamp has no date.
        let integers = vec![Some(-1), None, Some(1_783_000_000_250_000), Some(i64::MIN)];
        let times = TimestampMicrosecondArray::from(integers.clone());
        let arrays: [ArrayRef; 8] = [
            Arc::new(Int64Array::from(integers)),
            Arc::new(times.clone().with_timezone_utc()),
            Arc::new(times),
            Arc::new(Int32Array::from(vec![None, Some(1), Some(-1), Some(0)])),
            Arc::new(UInt64Array::from(vec![
                Some(u64::MAX),
                Some(0),
                None,
                Some(7),
            ])),
            Arc::new(Float64Array::from(vec![
                Some(-0.0),
                Some(f64::NAN),
                Some(0.1),
                None,
            ])),
            Arc::new(BooleanArray::from(vec![
                Some(true),
                None,
                Some(false),
                None,
            ])),
            Arc::new(StringViewArray::from(vec![
                Some(""),
                Some("é"),
                None,
                Some("a"),
            ])),
        ];
        let batch = RecordBatch::try_from_iter(arrays.map(|array| ("c", array))).unwrap();
        let info = |array: &ArrayRef| {
            let pg_type = into_pg_type(array.data_type()).unwrap();
            FieldInfo::new("c".to_owned(), None, None, pg_type, FieldFormat::Binary)
        };
        let fields: Vec<FieldInfo> = batch.columns().iter().map(info).collect();

        let mut reference = DataRowEncoder::new(Arc::default());
        let mut encoder = RowEncoder::new(batch.schema(), fields.clone(), &TimeZone::utc());
        encoder.set_batch(&batch).unwrap();
        for row in 0..batch.num_rows() {
            for (position, array) in batch.columns().iter().enumerate() {
                let field = batch.schema_ref().field(position);
                encode_value(&mut reference, array, row, field, &fields[position]).unwrap();
            }
            let mut expected = BytesMut::new();
            reference.take_row().encode(&mut expected).unwrap();

            let mut message = Vec::new();
            push_message::<DataRow>(&mut message, |body| encoder.push_row(body, row)).unwrap();
            assert_eq!(message, expected.to_vec(), "row {row}");
        }
    }
}
