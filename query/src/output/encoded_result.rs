//! Encodes a query result in an output format, either completely or as a stream of chunks.
//!
//! Nothing is returned before the first rows are encoded, so most errors are reported before a
//! protocol has started its response.

use model::ShardId;
use sql::runtime::cancel::AbortOnDrop;
use sql::syntax::source_table::{SourceTable, find_source_table};
use tokio::sync::mpsc;

use crate::engine::Engine;
use crate::error::Error;
use crate::options::Consistency;
use crate::output::formats::{Encoder, Format};
use crate::planning::batch_limits;
use crate::runtime::context::{Lag, QueryContext};
use crate::runtime::result_stream::{QuerySummary, ResultStream, wait_for_cancellation};

/// Results up to this size are buffered, so that their statistics are known up front. Larger
/// results are streamed.
const MAX_BUFFERED_BYTES: usize = 64 << 10;
/// Target size of one chunk of a streamed result.
const CHUNK_BYTES: usize = 64 << 10;
/// Number of chunks buffered for a slow client.
const CHUNK_CHANNEL_CAPACITY: usize = 4;

/// A query result in an output format.
pub enum EncodedResult {
    /// The whole result.
    Complete {
        /// The encoded rows.
        bytes: Vec<u8>,
        /// The final statistics.
        summary: QuerySummary,
    },
    /// A large result whose query may still be running.
    Streaming {
        /// The start of the output.
        first: Vec<u8>,
        /// The remaining output.
        rest: ChunkStream,
        /// Shards that were skipped. If another one turns out to be missing, `rest` fails.
        missing_shards: Vec<ShardId>,
        /// Staleness of the oldest data read so far.
        lag: Option<Lag>,
    },
}

/// A message from the encoding task. The result is incomplete unless `End` arrives.
pub enum Chunk {
    /// The next bytes of the output.
    Bytes(Vec<u8>),
    /// The output is complete.
    End(QuerySummary),
    /// The query failed, and the output is truncated.
    Failed(Error),
}

/// The output of the encoding task. Dropping it cancels the query.
pub struct ChunkStream {
    receiver: mpsc::Receiver<Chunk>,
    _writer: AbortOnDrop<()>,
}

impl ChunkStream {
    /// Returns the next chunk. `End` and `Failed` are the last ones.
    pub async fn recv(&mut self) -> Chunk {
        self.receiver.recv().await.unwrap_or_else(|| {
            Chunk::Failed(Error::Internal {
                message: "the result stream ended unexpectedly".to_owned(),
            })
        })
    }
}

/// Encodes `results`, which `engine` returned for `sql`, in `format`.
///
/// # Errors
///
/// Fails if the format cannot represent the result, or if the query fails within the buffered part
/// of its output.
pub async fn encode(
    engine: &Engine,
    sql: &str,
    results: ResultStream,
    format: Format,
) -> Result<EncodedResult, Error> {
    let source = match format {
        Format::LineProtocol | Format::Parquet => {
            Box::pin(source_table(engine, results.query_ctx(), sql)).await?
        }
        _ => None,
    };
    let encoder = format.encoder_with_source(results.schema(), source.as_ref())?;
    if results.is_small {
        encode_small(results, encoder).await
    } else {
        encode_large(engine, results, encoder).await
    }
}

/// Returns the table that `sql` read, if there is exactly one.
async fn source_table(
    engine: &Engine,
    query_ctx: &QueryContext,
    sql: &str,
) -> Result<Option<SourceTable>, Error> {
    let cluster = &query_ctx.cluster;
    // Another node may have planned the statement, with tags that this node does not know yet.
    if cluster.peers().is_some() && query_ctx.consistency != Consistency::Stale {
        cluster.metadata().refresh().await?;
    }
    let catalog = query_ctx.access.visible_catalog(cluster.catalog());

    let text = sql.to_owned();
    let database = query_ctx.database.clone();
    let find = move || find_source_table(&text, &catalog, &database);
    engine.process_input(sql.len(), find).await
}

/// Encodes a small, already complete result on the current thread.
async fn encode_small(
    mut results: ResultStream,
    mut encoder: Box<dyn Encoder>,
) -> Result<EncodedResult, Error> {
    let mut bytes = Vec::new();
    while let Some(batch) = results.next().await {
        for rows in batch_limits::split_batch(batch?) {
            bytes.extend(encoder.encode_batch(&rows)?);
        }
    }
    bytes.extend(encoder.finish()?);
    Ok(EncodedResult::Complete {
        bytes,
        summary: results.summary(),
    })
}

/// Encodes a result on the query runtime, and streams it if it is large.
async fn encode_large(
    engine: &Engine,
    results: ResultStream,
    encoder: Box<dyn Encoder>,
) -> Result<EncodedResult, Error> {
    let (sender, receiver) = mpsc::channel(CHUNK_CHANNEL_CAPACITY);
    let query_ctx = results.query_ctx().clone();
    let writer = AbortOnDrop(
        engine
            .handle()
            .spawn(encode_results(results, encoder, sender)),
    );
    let mut rest = ChunkStream {
        receiver,
        _writer: writer,
    };

    let mut first = Vec::new();
    loop {
        match rest.recv().await {
            Chunk::Bytes(bytes) => {
                first.extend(bytes);
                if first.len() > MAX_BUFFERED_BYTES {
                    return Ok(EncodedResult::Streaming {
                        first,
                        rest,
                        missing_shards: query_ctx.finalize_missing_shards(),
                        lag: query_ctx.lag(),
                    });
                }
            }
            Chunk::End(summary) => {
                return Ok(EncodedResult::Complete {
                    bytes: first,
                    summary,
                });
            }
            Chunk::Failed(e) => return Err(e),
        }
    }
}

/// Encodes a result on the query runtime. A slow client is waited for until the query times out or
/// is killed.
async fn encode_results(
    mut results: ResultStream,
    mut encoder: Box<dyn Encoder>,
    sender: mpsc::Sender<Chunk>,
) {
    let query_ctx = results.query_ctx().clone();
    let mut killed = results.killed.clone();
    let mut send = async |chunk: Chunk| {
        tokio::select! {
            biased;
            sent = sender.send(chunk) => sent.is_ok(),
            _ = wait_for_cancellation(&query_ctx.cancellation, &mut killed) => false,
        }
    };

    let mut buffer = Vec::new();
    let mut has_started = false;
    let last = 'rows: loop {
        let batch = match results.next().await {
            Some(Ok(batch)) => batch,
            Some(Err(e)) => break Chunk::Failed(e),
            None => match encoder.finish() {
                Ok(bytes) => {
                    buffer.extend(bytes);
                    // h2 closes a connection at its 101st empty frame.
                    if !(has_started && buffer.is_empty() || send(Chunk::Bytes(buffer)).await) {
                        return;
                    }
                    break Chunk::End(results.summary());
                }
                Err(e) => break Chunk::Failed(e),
            },
        };

        for rows in batch_limits::split_batch(batch) {
            match encoder.encode_batch(&rows) {
                Ok(bytes) if buffer.is_empty() && bytes.len() >= CHUNK_BYTES => {
                    buffer = bytes;
                    buffer.shrink_to_fit();
                }
                Ok(bytes) => buffer.extend(bytes),
                Err(e) => break 'rows Chunk::Failed(e),
            }
            if buffer.len() < CHUNK_BYTES {
                continue;
            }

            // The text waits here, where it is counted, and not in the queues of the connection.
            has_started = true;
            let text = std::mem::take(&mut buffer);
            let _memory = results.current.as_ref().map(|batch| {
                let memory = batch.reservation.new_empty();
                memory.grow(text.capacity());
                memory
            });
            for chunk in text.chunks(2 * CHUNK_BYTES) {
                if !send(Chunk::Bytes(chunk.to_vec())).await {
                    return;
                }
            }
        }
    };

    send(last).await; // The client may have disconnected.
}
