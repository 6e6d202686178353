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

use arrow::array::RecordBatch;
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
/// Approximate maximum size of a message. By default, clients accept 4 MiB.
const MAX_MESSAGE_BYTES: usize = 2 << 20;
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
        let rows = batch.num_rows();
        let mut bytes = 0;
        for column in batch.columns() {
            bytes += column.to_data().get_slice_memory_size()?;
        }
        let pieces = bytes.div_ceil(MAX_MESSAGE_BYTES).max(1);
        let step = rows.div_ceil(pieces).max(1);
        // The writer adds a validity bitmap to columns that have none.
        let overhead = (batch.num_columns() + 1) * (COLUMN_OVERHEAD_BYTES + step / 8);

        let mut messages = Vec::new();
        for start in (0..rows).step_by(step) {
            let buffer = self.0.get_mut();
            buffer.reserve(bytes / pieces + overhead);
            buffer.resize(HEADROOM_BYTES, 0);
            self.0.write(&batch.slice(start, step.min(rows - start)))?;
            messages.push(reframe(std::mem::take(self.0.get_mut())));
        }
        Ok(messages)
    }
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
