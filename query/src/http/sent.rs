//! Encodes a query result as an HTTP response, with the query's statistics in headers or trailers.
//!
//! Nothing is sent before the first rows are available, so most errors get a proper status code.
//! After the first byte, an error aborts the transfer (the body fails and hyper resets the stream),
//! so a response that ends normally is complete.
//!
//! A small result is sent in one piece, with its statistics in headers. A large result carries them
//! in trailers if the client sent `TE: trailers`; they are also in `system.queries`. Missing shards
//! and staleness, as far as they are known, are always in the headers. If another shard turns out
//! to be missing later, the transfer is aborted.

use axum::body::{Body, Bytes};
use axum::response::Response;
use http::header::TRAILER;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body_util::StreamBody;
use hyper::body::Frame;
use model::ShardId;
use tokio::sync::mpsc;

use crate::batch_limits;
use crate::context::Lag;
use crate::engine::Engine;
use crate::error::Error;
use crate::formats::Encoder;
use crate::result_stream::{QuerySummary, ResultStream, wait_for_cancellation};
use crate::runtime::cancel::AbortOnDrop;

/// Results up to this size are buffered, so that their statistics can go into headers. Larger
/// results are streamed.
const MAX_BUFFERED_BYTES: usize = 64 << 10;
/// Target size of one chunk of a streamed result.
const CHUNK_BYTES: usize = 64 << 10;
/// Number of chunks buffered for a slow client.
const CHUNK_CHANNEL_CAPACITY: usize = 4;

const ROWS: HeaderName = HeaderName::from_static("alluvium-rows");
const ROWS_SCANNED: HeaderName = HeaderName::from_static("alluvium-rows-scanned");
const SHARDS: HeaderName = HeaderName::from_static("alluvium-shards");
const ELAPSED: HeaderName = HeaderName::from_static("alluvium-elapsed-us");
const PARTIAL: HeaderName = HeaderName::from_static("alluvium-partial");
const LAG: HeaderName = HeaderName::from_static("alluvium-lag");
/// Value of the `Trailer` header. The connection only sends trailers that are declared there.
const TRAILER_NAMES: &str = "alluvium-rows, alluvium-rows-scanned, alluvium-shards, alluvium-elapsed-us, \
     alluvium-partial, alluvium-lag";

/// Encodes a small, already complete result on the current thread.
pub(super) async fn small_response(
    mut results: ResultStream,
    mut encoder: Box<dyn Encoder>,
) -> Result<Response, Error> {
    let mut bytes = Vec::new();
    while let Some(batch) = results.next().await {
        for rows in batch_limits::split_batch(batch?) {
            bytes.extend(encoder.encode_batch(&rows)?);
        }
    }
    bytes.extend(encoder.finish()?);
    let mut response = Response::new(Body::from(bytes));
    insert_stats(&results.summary(), response.headers_mut());
    Ok(response)
}

/// Encodes a result on the query runtime, and streams it if it is large.
pub(super) async fn large_response(
    engine: &Engine,
    results: ResultStream,
    encoder: Box<dyn Encoder>,
) -> Result<Response, Error> {
    let (sender, mut receiver) = mpsc::channel(CHUNK_CHANNEL_CAPACITY);
    let query_ctx = results.query_ctx().clone();
    let writer = AbortOnDrop(
        engine
            .handle()
            .spawn(encode_results(results, encoder, sender)),
    );
    let mut first = Vec::new();
    loop {
        match receiver.recv().await {
            Some(Chunk::Bytes(bytes)) => {
                first.extend(bytes);
                if first.len() > MAX_BUFFERED_BYTES {
                    let mut response = Response::new(streaming_body(first, receiver, writer));
                    let headers = response.headers_mut();
                    headers.insert(TRAILER, HeaderValue::from_static(TRAILER_NAMES));
                    insert_missing_shards(&query_ctx.finalize_missing_shards(), headers);
                    insert_lag(query_ctx.lag(), headers);
                    return Ok(response);
                }
            }
            Some(Chunk::End(summary)) => {
                let mut response = Response::new(Body::from(first));
                insert_stats(&summary, response.headers_mut());
                return Ok(response);
            }
            Some(Chunk::Failed(e)) => return Err(e),
            None => {
                return Err(Error::Internal {
                    message: "the result stream ended unexpectedly".to_owned(),
                });
            }
        }
    }
}

/// A message from the encoding task. The result is incomplete unless `End` arrives.
enum Chunk {
    Bytes(Vec<u8>),
    End(QuerySummary),
    Failed(Error),
}

/// Encodes a result on the query runtime. A slow client is waited for until the query times out or
/// is killed.
async fn encode_results(
    mut results: ResultStream,
    mut encoder: Box<dyn Encoder>,
    sender: mpsc::Sender<Chunk>,
) {
    let (query_ctx, mut killed) = (results.query_ctx().clone(), results.killed.clone());
    let mut send = async |chunk: Chunk| {
        tokio::select! {
            biased;
            sent = sender.send(chunk) => sent.is_ok(),
            _ = wait_for_cancellation(&query_ctx.cancellation, &mut killed) => false,
        }
    };
    let (mut buffer, mut has_started) = (Vec::new(), false);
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
                Ok(bytes) => buffer.extend(bytes),
                Err(e) => break 'rows Chunk::Failed(e),
            }
            has_started |= buffer.len() >= CHUNK_BYTES;
            if buffer.len() >= CHUNK_BYTES && !send(Chunk::Bytes(std::mem::take(&mut buffer))).await
            {
                return;
            }
        }
    };
    send(last).await; // The client may have disconnected.
}

/// Returns a streaming body that ends in an error if the query fails.
fn streaming_body(
    first: Vec<u8>,
    receiver: mpsc::Receiver<Chunk>,
    writer: AbortOnDrop<()>,
) -> Body {
    let frames = futures::stream::unfold(
        (Some(first), receiver, Some(writer)),
        |(first, mut receiver, writer)| async move {
            if let Some(first) = first {
                return Some((
                    Ok(Frame::data(Bytes::from(first))),
                    (None, receiver, writer),
                ));
            }
            writer.as_ref()?;
            let body_error = |message: String| Some(Err(std::io::Error::other(message)));
            let (frame, rest) = match receiver.recv().await {
                Some(Chunk::Bytes(bytes)) => (Some(Ok(Frame::data(Bytes::from(bytes)))), writer),
                Some(Chunk::End(summary)) => {
                    let mut trailers = HeaderMap::new();
                    insert_stats(&summary, &mut trailers);
                    (Some(Ok(Frame::trailers(trailers))), None)
                }
                Some(Chunk::Failed(e)) => {
                    yield_to_flush().await;
                    (body_error(e.to_string()), None)
                }
                None => {
                    yield_to_flush().await;
                    (
                        body_error("the result stream ended unexpectedly".to_owned()),
                        None,
                    )
                }
            };
            frame.map(|frame| (frame, (None, receiver, rest)))
        },
    );
    Body::new(StreamBody::new(frames))
}

/// Yields so that the connection can flush. It closes on a body error, which must not happen before
/// the headers are sent.
async fn yield_to_flush() {
    tokio::task::yield_now().await;
}

fn insert_stats(summary: &QuerySummary, headers: &mut HeaderMap) {
    headers.insert(ROWS, summary.rows.into());
    headers.insert(ROWS_SCANNED, summary.rows_scanned.into());
    headers.insert(SHARDS, summary.shards.into());
    headers.insert(ELAPSED, (summary.elapsed.as_micros() as u64).into());
    insert_lag(summary.lag, headers);
    insert_missing_shards(&summary.missing_shards, headers);
}

/// Sets the staleness header, in seconds.
fn insert_lag(lag: Option<Lag>, headers: &mut HeaderMap) {
    let value = match lag {
        None => return,
        Some(Lag::Known(lag)) => HeaderValue::try_from(lag.as_secs_f64().to_string())
            .expect("a number is a valid header value"),
        Some(Lag::Unknown) => HeaderValue::from_static("unknown"),
    };
    headers.insert(LAG, value);
}

/// Sets the header that lists the missing shards.
fn insert_missing_shards(missing: &[ShardId], headers: &mut HeaderMap) {
    if missing.is_empty() {
        return;
    }
    let missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
    headers.insert(
        PARTIAL,
        HeaderValue::try_from(missing.join(","))
            .expect("digits and commas are a valid header value"),
    );
}
