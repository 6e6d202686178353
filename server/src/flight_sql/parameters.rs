//! Receives the values that a client binds to a prepared statement with `DoPut`.

use std::panic::AssertUnwindSafe;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::{
    DataType, Int64Type, IntervalMonthDayNanoType, IntervalUnit, TimeUnit, UInt64Type,
};
use arrow::error::ArrowError;
use arrow_flight::FlightData;
use arrow_flight::decode::FlightRecordBatchStream;
use futures::{FutureExt, TryStreamExt, stream};
use prost::Message;
use query::Parameter;
use query::client_session::Value;
use tonic::{Status, Streaming};

use super::results::arrow_status;
use super::statement::Caller;
use super::{MAX_MESSAGE_BYTES, Result};
use crate::result_cast::cast_column;

/// Maximum size of the messages of a call, in bytes.
const MAX_CALL_BYTES: usize = 32 << 20;
/// Number of values that are converted and executed at a time.
const CHUNK_VALUES: usize = 4_096;
/// Maximum size of the values that are decoded at a time.
pub(super) const MAX_VALUES_BYTES: usize = 8 << 20;

/// Returns the batches of the call that starts with `first`. There are none if it binds nothing.
pub(super) async fn receive(
    caller: &Caller,
    first: FlightData,
    mut rest: Streaming<FlightData>,
) -> Result<Vec<RecordBatch>> {
    let mut bytes = first.encoded_len();
    let mut messages = vec![first];
    while let Some(message) = rest.message().await? {
        bytes += size_of::<FlightData>() + message.encoded_len();
        if bytes > MAX_CALL_BYTES {
            return Err(Status::invalid_argument(format!(
                "the parameters have more than {MAX_CALL_BYTES} bytes: send fewer rows at a time"
            )));
        }
        messages.push(message);
    }

    if messages
        .iter()
        .any(|message| message.encoded_len() > MAX_MESSAGE_BYTES)
    {
        return Err(Status::invalid_argument(format!(
            "a batch of parameters has more than {MAX_MESSAGE_BYTES} bytes: send smaller batches"
        )));
    }

    caller.process_input(bytes, move || decode(messages)).await
}

fn decode(mut messages: Vec<FlightData>) -> Result<Vec<RecordBatch>> {
    let invalid = || {
        Status::invalid_argument(
            "invalid parameters: send plain Arrow batches, without compression or dictionaries",
        )
    };

    messages.retain(|message| !message.data_header.is_empty());
    if !messages.iter().all(is_plain) {
        return Err(invalid());
    }

    let batches =
        FlightRecordBatchStream::new_from_flight_data(stream::iter(messages.into_iter().map(Ok)));
    // Arrow's reader panics if a buffer lies outside the message.
    let mut batches = AssertUnwindSafe(batches.try_collect::<Vec<RecordBatch>>())
        .catch_unwind()
        .now_or_never()
        .and_then(|batches| batches.ok()?.ok())
        .ok_or_else(invalid)?;

    batches.retain(|batch| batch.num_columns() > 0);
    Ok(batches)
}

/// Returns the values for a query, which takes one row or none.
pub(super) fn single_row(batches: &[RecordBatch]) -> Result<Vec<Value>> {
    let mut filled = batches.iter().filter(|batch| batch.num_rows() > 0);
    match (filled.next(), filled.next()) {
        (None, _) => Ok(Vec::new()),
        (Some(batch), None) if batch.num_rows() == 1 => Ok(to_rows(batch)?.remove(0)),
        _ => Err(Status::invalid_argument(
            "invalid parameters: a query takes one row of values; only an update takes several",
        )),
    }
}

/// Returns the number of rows of `batch` to convert at a time. A list may have many values.
pub(super) fn chunk_rows(batch: &RecordBatch) -> usize {
    let is_nested = |column: &ArrayRef| column.data_type().is_nested();
    if batch.columns().iter().any(is_nested) {
        1
    } else {
        CHUNK_VALUES.div_ceil(batch.num_columns())
    }
}

/// Returns the values of `batch`, row by row.
pub(super) fn to_rows(batch: &RecordBatch) -> Result<Vec<Vec<Value>>> {
    let mut rows = vec![Vec::new(); batch.num_rows()];
    let mut used_bytes = 0;
    for column in batch.columns() {
        let values = to_values(column, &mut used_bytes).map_err(arrow_status)?;
        for (row, value) in rows.iter_mut().zip(values) {
            row.push(value);
        }
    }
    Ok(rows)
}

/// Returns whether decoding `message` takes no more memory than the message itself.
fn is_plain(message: &FlightData) -> bool {
    arrow::ipc::root_as_message(&message.data_header).is_ok_and(|header| {
        header.header_as_schema().is_some()
            || header
                .header_as_record_batch()
                .is_some_and(|batch| batch.compression().is_none())
    })
}

/// Returns the size of the values of `column`, without the elements of lists. It can far exceed
/// that of the message, because NULLs take no space there and strings may share theirs.
fn decoded_bytes(column: &ArrayRef) -> usize {
    let text_bytes = match column.data_type() {
        DataType::Utf8 => column.as_string::<i32>().values().len(),
        DataType::LargeUtf8 => column.as_string::<i64>().values().len(),
        DataType::Utf8View => column.as_string_view().total_buffer_bytes_used(),
        _ => 0,
    };
    text_bytes.saturating_add(column.len().saturating_mul(size_of::<Value>()))
}

/// Decodes `column`, and adds the size of its values to `used_bytes`.
fn to_values(column: &ArrayRef, used_bytes: &mut usize) -> Result<Vec<Value>, ArrowError> {
    *used_bytes = used_bytes.saturating_add(decoded_bytes(column));
    if *used_bytes > MAX_VALUES_BYTES {
        return Err(ArrowError::InvalidArgumentError(format!(
            "the parameters exceed {MAX_VALUES_BYTES} bytes: bind fewer or shorter values"
        )));
    }

    let null = || Value::Plain(Parameter::Null);
    let plain = |value: Option<Parameter>| value.map_or_else(null, Value::Plain);
    let texts =
        |column: &ArrayRef, to_value: fn(String) -> Value| -> Result<Vec<Value>, ArrowError> {
            let texts = cast_column(column, &DataType::Utf8)?;
            let values = texts
                .as_string::<i32>()
                .iter()
                .map(|text| text.map_or_else(null, |text| to_value(text.to_owned())));
            Ok(values.collect())
        };

    let mut values = Vec::new();
    match column.data_type() {
        DataType::Boolean => values.extend(
            column
                .as_boolean()
                .iter()
                .map(|flag| plain(flag.map(Parameter::Bool))),
        ),
        DataType::UInt64 => values.extend(
            column
                .as_primitive::<UInt64Type>()
                .iter()
                .map(|number| plain(number.map(Parameter::UInt))),
        ),
        data_type if data_type.is_integer() => {
            let numbers = cast_column(column, &DataType::Int64)?;
            values.extend(
                numbers
                    .as_primitive::<Int64Type>()
                    .iter()
                    .map(|number| plain(number.map(Parameter::Int))),
            );
        }
        // As text, which survives the JSON of the handle exactly.
        data_type if data_type.is_numeric() => values = texts(column, Value::Double)?,
        DataType::Timestamp(..) | DataType::Date32 | DataType::Date64 => {
            let times = cast_column(column, &DataType::Timestamp(TimeUnit::Nanosecond, None))?;
            values = texts(&times, Value::Timestamp)?;
        }
        DataType::Duration(_) | DataType::Interval(_) => {
            let intervals = cast_column(column, &DataType::Interval(IntervalUnit::MonthDayNano))?;
            for interval in intervals.as_primitive::<IntervalMonthDayNanoType>() {
                values.push(interval.map_or_else(null, |interval| {
                    let months = interval.months;
                    let days = interval.days;
                    let nanos = interval.nanoseconds;
                    Value::Interval(format!("{months} months {days} days {nanos} nanoseconds"))
                }));
            }
        }
        DataType::List(item) if !item.data_type().is_nested() => {
            for list in column.as_list::<i32>().iter() {
                values.push(match list {
                    Some(elements) => Value::List(to_values(&elements, used_bytes)?),
                    None => null(),
                });
            }
        }
        DataType::Null | DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View => {
            values = texts(column, |text| Value::Plain(Parameter::Text(text)))?;
        }
        other => {
            return Err(ArrowError::InvalidArgumentError(format!(
                "parameters of type {other} are not supported"
            )));
        }
    }

    Ok(values)
}
