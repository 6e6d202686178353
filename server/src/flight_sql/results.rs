//! The types in which results are sent, and the gRPC status of errors.
//!
//! The types are those that every tested client reads. Grafana takes all timestamps for
//! nanoseconds, and shows no values for dictionaries, decimals, dates, intervals and NULL columns.
//! The JDBC driver cannot read string views.

use arrow::array::RecordBatch;
use arrow::datatypes::{DataType, Schema, SchemaRef, TimeUnit};
use arrow::error::ArrowError;
use arrow_flight::FlightData;
use arrow_flight::encode::FlightDataEncoderBuilder;
use arrow_flight::error::FlightError;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use model::ErrorKind;
use model::text::truncate;
use query::Error;
use query::error::SqlErrorCause;
use tonic::{Code, Status};

use super::ResponseStream;
use super::framing::{MessageEncoder, split_into_messages};
use crate::result_cast::{cast_batch, map_schema};

/// Maximum size of an error message. It travels in a header, which clients limit to 8 KiB, and
/// percent-encoding can triple it.
const MAX_MESSAGE_BYTES: usize = 2_048;

/// Returns the columns in which a result with `schema` is sent.
pub(super) fn wire_schema(schema: &Schema) -> SchemaRef {
    map_schema(schema, wire_type)
}

fn wire_type(data_type: &DataType) -> DataType {
    use DataType::*;
    match data_type {
        Boolean | Float32 => data_type.clone(),
        _ if data_type.is_integer() => data_type.clone(),
        _ if data_type.is_numeric() => Float64,
        Timestamp(_, zone) => Timestamp(TimeUnit::Nanosecond, zone.clone()),
        Date32 | Date64 => Timestamp(TimeUnit::Nanosecond, None),
        Duration(_) => Duration(TimeUnit::Nanosecond),
        Binary | LargeBinary | BinaryView | FixedSizeBinary(_) => Binary,
        Dictionary(_, values) => wire_type(values),
        List(item) | LargeList(item) | FixedSizeList(item, _)
            if !matches!(item.data_type(), Map(..)) =>
        {
            DataType::new_list(wire_type(item.data_type()), true)
        }
        Struct(fields) => Struct(wire_schema(&Schema::new(fields.clone())).fields().clone()),
        _ => Utf8,
    }
}

/// Returns the type to report for a parameter that was inferred as `data_type`.
pub(super) fn parameter_type(data_type: &DataType) -> DataType {
    match data_type {
        // The JDBC driver writes milliseconds into a vector of any unit.
        DataType::Timestamp(..) => DataType::Timestamp(TimeUnit::Millisecond, Some("UTC".into())),
        _ if data_type.is_integer() => DataType::Int64,
        _ => wire_type(data_type),
    }
}

/// Encodes a query result as gRPC messages with the types of `schema`, which is a [`wire_schema`].
pub(super) fn encode_results(
    schema: SchemaRef,
    batches: BoxStream<'static, query::Result<RecordBatch>>,
) -> ResponseStream<Bytes> {
    let (mut encoder, first) = match MessageEncoder::new(&schema) {
        Ok(started) => started,
        Err(error) => return stream::iter([Err(arrow_status(error))]).boxed(),
    };
    let encoded = batches.map(move |batch| {
        let batch = cast_batch(&batch.map_err(query_status)?, &schema).map_err(arrow_status)?;
        let messages = encoder.encode(&batch).map_err(arrow_status)?;
        Ok::<_, Status>(stream::iter(messages).map(Ok))
    });
    stream::iter([Ok(first)])
        .chain(encoded.try_flatten())
        .boxed()
}

pub(super) fn encode_batches(
    schema: SchemaRef,
    batches: BoxStream<'static, Result<RecordBatch, FlightError>>,
) -> ResponseStream<FlightData> {
    // The encoder's own limit assumes rows of equal size.
    let pieces = batches.map(|batch| {
        let pieces = split_into_messages(&batch?)?;
        Ok::<_, FlightError>(stream::iter(pieces).map(Ok::<_, FlightError>))
    });
    let messages = FlightDataEncoderBuilder::new()
        .with_schema(schema)
        .build(pieces.try_flatten());
    messages.map_err(Status::from).boxed()
}

pub(super) fn arrow_status(error: ArrowError) -> Status {
    status(
        Code::InvalidArgument,
        &format!("could not convert a value: {error}"),
    )
}

pub(super) fn query_status(error: Error) -> Status {
    let code = match error.root_cause() {
        Error::DatabaseNotFound { .. }
        | Error::Cluster(cluster::Error::DatabaseNotFound { .. })
        | Error::QueryNotFound { .. } => Code::NotFound,
        Error::Sql {
            cause: SqlErrorCause::TableExists,
            ..
        } => Code::AlreadyExists,
        Error::Forbidden(_) => Code::PermissionDenied,
        Error::NotImplemented { .. } => Code::Unimplemented,
        Error::DeadlineExceeded { .. } | Error::TokenQueueTimeout { .. } => Code::DeadlineExceeded,
        Error::Killed { .. } => Code::Cancelled,
        Error::MemoryLimitExceeded { .. } | Error::RowTooWide { .. } => Code::ResourceExhausted,
        _ => match error.kind() {
            ErrorKind::InvalidRequest => Code::InvalidArgument,
            ErrorKind::Unavailable => Code::Unavailable,
            ErrorKind::Internal => Code::Internal,
        },
    };
    match error.position() {
        Some(position) => status(
            code,
            &format!(
                "{error} (line {}, column {})",
                position.line, position.column
            ),
        ),
        None => status(code, &error.to_string()),
    }
}

fn status(code: Code, message: &str) -> Status {
    Status::new(code, truncate(message, MAX_MESSAGE_BYTES))
}
