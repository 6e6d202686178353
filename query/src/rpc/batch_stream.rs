//! Record batch transport between nodes: an Arrow IPC stream in an HTTP/2 body.
//!
//! A body always ends with trailers, which carry either the final statistics or the error that
//! ended the stream. A body without trailers means that the sending node was lost
//! (docs/design/guarantees.md#10).

use std::io;
use std::pin::Pin;
use std::sync::Arc;

use arrow::buffer::Buffer;
use arrow::ipc::CompressionType;
use arrow::ipc::reader::StreamDecoder;
use arrow::ipc::writer::{IpcWriteOptions, StreamWriter};
use bytes::Bytes;
use cluster::rpc::PeerBody;
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use model::{NodeId, ShardId};
use serde::{Deserialize, Serialize};
use sql::arrays::compact::compact_batch;
use sql::runtime::cancel::AbortOnDrop;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::Result;
use crate::error::Error;
use crate::error::wire::WireError;

/// Number of frames buffered for a slow peer. It lets a small response (rows, end of stream,
/// trailers) go out at once.
const FRAME_CHANNEL_CAPACITY: usize = 3;
/// Smaller responses are sent uncompressed, because compression would cost more than it saves.
const COMPRESSION_THRESHOLD_BYTES: usize = 64 << 10;

const STATS_TRAILER: HeaderName = HeaderName::from_static("alluvium-stats");
const ERROR_TRAILER: HeaderName = HeaderName::from_static("alluvium-error");

/// Statistics sent in the trailers of a successful response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamStats {
    pub rows_scanned: u64,
    pub shards: Vec<ShardId>,
    pub lag_ms: Option<u64>,
}

/// A stream of record batches.
pub(crate) type BatchStream = Pin<Box<dyn Stream<Item = Result<RecordBatch>> + Send>>;

fn encode_trailer(name: HeaderName, value: &impl Serialize) -> HeaderMap {
    let text = serde_json::to_string(value).expect("writing to memory");
    let value = form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
    HeaderMap::from_iter([(
        name,
        HeaderValue::from_str(&value).expect("percent-encoded text is a valid header value"),
    )])
}

fn read_trailer<T: for<'a> Deserialize<'a>>(trailers: &HeaderMap, name: &HeaderName) -> Option<T> {
    let (text, _) = form_urlencoded::parse(trailers.get(name)?.as_bytes()).next()?;
    serde_json::from_str(&text).ok()
}

/// Returns a body that streams `rows`, encoded on `runtime`. `final_stats` is called once the
/// stream has ended without error.
pub(crate) fn streaming_body(
    runtime: &Handle,
    schema: &SchemaRef,
    rows: BatchStream,
    final_stats: impl FnOnce() -> StreamStats + Send + 'static,
) -> Result<PeerBody> {
    Ok(BatchEncoder::new(schema, rows, final_stats, true)?.spawn(runtime))
}

/// Like [`streaming_body`], but first checks whether the result is small and has at most
/// `max_batches` batches. If so, it is encoded inline as one frame, without a hand-off to another
/// thread.
pub(crate) async fn response_body(
    runtime: &Handle,
    schema: &SchemaRef,
    rows: BatchStream,
    max_batches: usize,
    final_stats: impl FnOnce() -> StreamStats + Send + 'static,
) -> Result<PeerBody> {
    let mut rows = rows.map_ok(compact_batch).fuse();
    let mut buffered = Vec::new();
    let mut bytes = 0;
    let is_small = loop {
        let Some(batch) = rows.next().await else {
            break true;
        };
        bytes += batch.as_ref().map_or(
            COMPRESSION_THRESHOLD_BYTES,
            RecordBatch::get_array_memory_size,
        );
        buffered.push(batch);
        if buffered.len() > max_batches || bytes >= COMPRESSION_THRESHOLD_BYTES {
            break false;
        }
    };

    let rows = Box::pin(stream::iter(buffered).chain(rows));
    let mut encoder = BatchEncoder::new(schema, rows, final_stats, !is_small)?;
    if !is_small {
        return Ok(encoder.spawn(runtime));
    }

    let mut encoded = Vec::new();
    let trailers = loop {
        encoded.extend_from_slice(&encoder.encode_next().await);
        if let Some(trailers) = encoder.trailers.take() {
            break trailers;
        }
    };

    let frames = [Frame::data(Bytes::from(encoded)), Frame::trailers(trailers)];
    Ok(StreamBody::new(stream::iter(frames.map(Ok::<_, io::Error>))).boxed_unsync())
}

struct BatchEncoder<F> {
    writer: StreamWriter<Vec<u8>>,
    rows: BatchStream,
    final_stats: Option<F>,
    /// The trailers, set once the input has ended.
    trailers: Option<HeaderMap>,
}

impl<F: FnOnce() -> StreamStats + Send + 'static> BatchEncoder<F> {
    fn new(
        schema: &SchemaRef,
        rows: BatchStream,
        final_stats: F,
        compress: bool,
    ) -> Result<BatchEncoder<F>> {
        let encode_error = |e: arrow::error::ArrowError| Error::Internal {
            message: format!("failed to encode rows for a peer: {e}"),
        };
        let compression = compress.then_some(CompressionType::LZ4_FRAME);
        let options = IpcWriteOptions::default()
            .try_with_compression(compression)
            .map_err(encode_error)?;
        let writer = StreamWriter::try_new_with_options(Vec::new(), schema, options)
            .map_err(encode_error)?;
        Ok(BatchEncoder {
            writer,
            rows,
            final_stats: Some(final_stats),
            trailers: None,
        })
    }

    /// Spawns a task that encodes the batches, and returns the body that it feeds.
    fn spawn(mut self, runtime: &Handle) -> PeerBody {
        let (frames, mut receiver) = mpsc::channel(FRAME_CHANNEL_CAPACITY);
        let task = AbortOnDrop(runtime.spawn(async move {
            while self.trailers.is_none() {
                let bytes = self.encode_next().await;
                // h2 closes a connection at its 101st empty frame.
                if !bytes.is_empty() && frames.send(Frame::data(bytes)).await.is_err() {
                    return;
                }
            }
            let _ = frames
                .send(Frame::trailers(self.trailers.take().unwrap_or_default()))
                .await; // The peer may have disconnected.
        }));
        let frames = stream::poll_fn(move |context| {
            let _running = &task;
            receiver
                .poll_recv(context)
                .map(|frame| frame.map(Ok::<_, io::Error>))
        });
        StreamBody::new(frames).boxed_unsync()
    }

    /// Encodes the next batch, or the end of the stream.
    async fn encode_next(&mut self) -> Bytes {
        let written = match self.rows.next().await {
            Some(Ok(batch)) => self.writer.write(&batch),
            Some(Err(e)) => {
                self.trailers = Some(encode_trailer(ERROR_TRAILER, &WireError::from_error(&e)));
                Ok(())
            }
            None => {
                let final_stats = self.final_stats.take().expect("the stream ends only once");
                self.trailers = Some(encode_trailer(STATS_TRAILER, &final_stats()));
                self.writer.finish()
            }
        };
        if let Err(e) = written {
            self.trailers = Some(encode_trailer(
                ERROR_TRAILER,
                &WireError::from_error(&Error::Internal {
                    message: e.to_string(),
                }),
            ));
        }
        std::mem::take(self.writer.get_mut()).into()
    }
}

/// Decodes the batches that another node sends.
pub(crate) struct BatchDecoder {
    node_id: NodeId,
    /// Name of the sending node, for error messages.
    node_name: String,
    body: Incoming,
    decoder: StreamDecoder,
    buffer: Buffer,
    /// The first batch, if it was decoded while waiting for the schema.
    first: Option<RecordBatch>,
    stats: Option<StreamStats>,
    finished: bool,
}

impl BatchDecoder {
    pub(crate) fn new(node_id: NodeId, node_name: String, body: Incoming) -> BatchDecoder {
        let decoder = StreamDecoder::new();
        BatchDecoder {
            node_id,
            node_name,
            body,
            decoder,
            buffer: Buffer::from(Vec::<u8>::new()),
            first: None,
            stats: None,
            finished: false,
        }
    }

    /// Waits for the schema and returns it.
    pub(crate) async fn schema(&mut self) -> Result<SchemaRef> {
        loop {
            if let Some(schema) = self.decoder.schema() {
                return Ok(schema);
            }
            // A response without rows delivers its schema and its trailers together.
            if self.finished {
                return Err(self.node_lost_error("its response has no schema"));
            }
            self.first = self.decode_next().await?;
            if let Some(batch) = &self.first {
                return Ok(batch.schema());
            }
        }
    }

    /// Returns the final statistics, once the stream has ended.
    pub(crate) fn final_stats(&self) -> Option<&StreamStats> {
        self.stats.as_ref()
    }

    /// Returns the next batch, or `None` at the end of the stream.
    pub(crate) async fn next(&mut self) -> Result<Option<RecordBatch>> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first));
        }
        while !self.finished {
            if let Some(batch) = self.decode_next().await? {
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }

    async fn decode_next(&mut self) -> Result<Option<RecordBatch>> {
        while !self.buffer.is_empty() {
            let decoded = self
                .decoder
                .decode(&mut self.buffer)
                .map_err(|e| Error::Internal {
                    message: format!("failed to decode rows from {}: {e}", self.node_name),
                })?;
            if decoded.is_some() {
                return Ok(decoded);
            }
        }

        match self.body.frame().await {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(bytes) => self.buffer = Buffer::from(bytes),
                Err(frame) => {
                    let trailers = frame.into_trailers().unwrap_or_default();
                    self.finished = true;
                    if let Some(wire_error) = read_trailer::<WireError>(&trailers, &ERROR_TRAILER) {
                        return Err(wire_error.into_error());
                    }
                    self.stats = read_trailer(&trailers, &STATS_TRAILER);
                    if self.stats.is_none() {
                        return Err(self.node_lost_error("its response was truncated"));
                    }
                }
            },
            Some(Err(e)) => {
                self.finished = true;
                return Err(self.node_lost_error(&e.to_string()));
            }
            None => {
                self.finished = true;
                return Err(self.node_lost_error("its response was truncated"));
            }
        }

        Ok(None)
    }

    fn node_lost_error(&self, reason: &str) -> Error {
        Error::NodeLost {
            node: Some(self.node_id),
            reason: format!("{} is unreachable: {reason}", self.node_name),
        }
    }
}

impl std::fmt::Debug for BatchDecoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BatchDecoder")
            .field("node", &self.node_name)
            .finish_non_exhaustive()
    }
}

/// Converts `decoder` into a stream of its remaining batches. `on_end` receives the final
/// statistics.
pub(crate) fn into_stream(
    decoder: BatchDecoder,
    on_end: Arc<dyn Fn(&StreamStats) + Send + Sync>,
) -> BatchStream {
    Box::pin(stream::try_unfold(decoder, move |mut decoder| {
        let on_end = on_end.clone();
        async move {
            let batch = decoder.next().await?;
            if batch.is_none()
                && let Some(stats) = decoder.final_stats()
            {
                on_end(stats);
            }
            Ok(batch.map(|batch| (batch, decoder)))
        }
    }))
}
