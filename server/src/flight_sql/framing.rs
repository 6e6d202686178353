//! Encodes results directly as gRPC messages.
//!
//! arrow-flight and tonic would each copy every value, the second time on a connection's thread.
//! Here Arrow's stream writer makes the only copy, and its framing is then replaced in place.
//!
//! ```text
//! IPC  = | 0xffffffff | header length u32 | header | body |
//! gRPC = | 0 | length u32 | key 2, length | header | key 1000, length | body |
//! ```

use std::sync::Arc;

use arrow::array::{Array, AsArray, RecordBatch};
use arrow::datatypes::Schema;
use arrow::error::ArrowError;
use arrow::ipc::writer::StreamWriter;
use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::HeaderMap;
use http_body_util::StreamBody;
use hyper::body::Frame;
use parking_lot::Mutex;
use prost::encoding::{WireType, encode_key, encode_varint};
use tonic::Status;

use super::ResponseStream;

/// The numbers of the fields `data_header` and `data_body` of `FlightData`.
const HEADER_FIELD: u32 = 2;
const BODY_FIELD: u32 = 1_000;
const IPC_PREFIX_BYTES: usize = 8;
const GRPC_PREFIX_BYTES: usize = 5;
/// Space before an IPC message, for the longer framing of gRPC.
const HEADROOM_BYTES: usize = 16;
/// Maximum size of a message with several rows. By default, clients accept 4 MiB.
const MAX_MESSAGE_BYTES: usize = 3 << 20;
/// Upper estimate of the metadata and the padding of a column.
const COLUMN_OVERHEAD_BYTES: usize = 384;

/// Encodes batches without dictionaries.
pub(super) struct MessageEncoder(StreamWriter<Vec<u8>>);

impl MessageEncoder {
    /// Returns an encoder and the message with the schema.
    pub(super) fn new(schema: &Schema) -> Result<(MessageEncoder, Bytes), ArrowError> {
        let mut writer = StreamWriter::try_new(vec![0; HEADROOM_BYTES], schema)?;
        let message = reframe(std::mem::take(writer.get_mut()));
        Ok((MessageEncoder(writer), message))
    }

    /// Returns the messages with the rows of `batch`.
    pub(super) fn encode(&mut self, batch: &RecordBatch) -> Result<Vec<Bytes>, ArrowError> {
        let mut messages = Vec::new();
        for piece in split_into_messages(batch)? {
            let buffer = self.0.get_mut();
            buffer.reserve(estimate_message_bytes(&piece)?);
            buffer.resize(HEADROOM_BYTES, 0);
            self.0.write(&piece)?;
            messages.push(reframe(std::mem::take(self.0.get_mut())));
        }
        Ok(messages)
    }
}

/// Returns the rows of `batch`, which has no dictionaries or views, in slices that each fit in
/// [`MAX_MESSAGE_BYTES`] or have one row.
pub(super) fn split_into_messages(batch: &RecordBatch) -> Result<Vec<RecordBatch>, ArrowError> {
    let mut pieces = Vec::new();
    let mut start = 0;
    while start < batch.num_rows() {
        let mut piece = batch.slice(start, batch.num_rows() - start);
        while piece.num_rows() > 1 && estimate_message_bytes(&piece)? > MAX_MESSAGE_BYTES {
            piece = piece.slice(0, piece.num_rows() / 2);
        }
        start += piece.num_rows();
        pieces.push(piece);
    }
    Ok(pieces)
}

/// Returns an upper estimate of the size of the message with `batch`.
fn estimate_message_bytes(batch: &RecordBatch) -> Result<usize, ArrowError> {
    let mut bytes = COLUMN_OVERHEAD_BYTES;
    for column in batch.columns() {
        bytes += estimate_column_bytes(column.as_ref())?;
    }
    Ok(bytes)
}

fn estimate_column_bytes(column: &dyn Array) -> Result<usize, ArrowError> {
    // The writer adds a validity bitmap to columns that have none.
    let mut bytes = COLUMN_OVERHEAD_BYTES + column.len() / 8;
    if let Some(lists) = column.as_list_opt::<i32>() {
        // Arrow's own size of a slice includes the items of all other rows.
        let offsets = lists.value_offsets();
        let first = offsets[0] as usize;
        let items = lists
            .values()
            .slice(first, offsets[lists.len()] as usize - first);
        bytes += size_of_val(offsets) + estimate_column_bytes(items.as_ref())?;
    } else if let Some(structs) = column.as_struct_opt() {
        for member in structs.columns() {
            bytes += estimate_column_bytes(member.as_ref())?;
        }
    } else {
        bytes += column.to_data().get_slice_memory_size()?;
    }
    Ok(bytes)
}

/// Converts the IPC message that follows the headroom of `buffer`.
fn reframe(mut buffer: Vec<u8>) -> Bytes {
    let (prefix, rest) = buffer[HEADROOM_BYTES..].split_at(IPC_PREFIX_BYTES);
    let header_bytes = u32::from_le_bytes([prefix[4], prefix[5], prefix[6], prefix[7]]);
    let (header, body) = rest.split_at(header_bytes as usize);

    let mut head = vec![0; GRPC_PREFIX_BYTES];
    encode_key(HEADER_FIELD, WireType::LengthDelimited, &mut head);
    encode_varint(header.len() as u64, &mut head);
    head.extend_from_slice(header);
    if !body.is_empty() {
        encode_key(BODY_FIELD, WireType::LengthDelimited, &mut head);
        encode_varint(body.len() as u64, &mut head);
    }
    let length = (head.len() - GRPC_PREFIX_BYTES + body.len()) as u32;
    head[1..GRPC_PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());

    let start = buffer.len() - body.len() - head.len();
    buffer[start..start + head.len()].copy_from_slice(&head);
    Bytes::from(buffer).slice(start..)
}

/// A response extension with the body that replaces the one that tonic has encoded.
#[derive(Clone)]
pub(super) struct EncodedBody(Arc<Mutex<Body>>);

impl EncodedBody {
    /// Creates a body of `messages` up to the first error, followed by the status of the call.
    pub(super) fn new(messages: ResponseStream<Bytes>) -> EncodedBody {
        let frames = stream::try_unfold(Some(messages), |messages| async move {
            let Some(mut messages) = messages else {
                return Ok::<_, Status>(None);
            };
            let status = match messages.next().await {
                Some(Ok(message)) => return Ok(Some((Frame::data(message), Some(messages)))),
                Some(Err(status)) => status,
                None => Status::ok(""),
            };
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers)?;
            Ok(Some((Frame::trailers(trailers), None)))
        });
        EncodedBody(Arc::new(Mutex::new(Body::new(StreamBody::new(frames)))))
    }

    pub(super) fn take(&self) -> Body {
        std::mem::take(&mut self.0.lock())
    }
}
