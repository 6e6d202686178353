//! Sends an encoded query result as an HTTP response, with its statistics in headers or trailers.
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
use query::Lag;
use query::QuerySummary;
use query::output::encoded_result::{Chunk, ChunkStream, EncodedResult};

const ROWS: HeaderName = HeaderName::from_static("alluvium-rows");
const ROWS_SCANNED: HeaderName = HeaderName::from_static("alluvium-rows-scanned");
const SHARDS: HeaderName = HeaderName::from_static("alluvium-shards");
const ELAPSED: HeaderName = HeaderName::from_static("alluvium-elapsed-us");
const PARTIAL: HeaderName = HeaderName::from_static("alluvium-partial");
const LAG: HeaderName = HeaderName::from_static("alluvium-lag");
/// Value of the `Trailer` header. The connection only sends trailers that are declared there.
const TRAILER_NAMES: &str = "alluvium-rows, alluvium-rows-scanned, alluvium-shards, alluvium-elapsed-us, \
     alluvium-partial, alluvium-lag";

/// Returns the response for a result, without its content type.
pub(super) fn result_response(result: EncodedResult) -> Response {
    match result {
        EncodedResult::Complete { bytes, summary } => {
            let mut response = Response::new(Body::from(bytes));
            insert_stats(&summary, response.headers_mut());
            response
        }
        EncodedResult::Streaming {
            first,
            rest,
            missing_shards,
            lag,
        } => {
            let mut response = Response::new(streaming_body(first, rest));
            let headers = response.headers_mut();
            headers.insert(TRAILER, HeaderValue::from_static(TRAILER_NAMES));
            insert_missing_shards(&missing_shards, headers);
            insert_lag(lag, headers);
            response
        }
    }
}

/// Returns a streaming body that ends in an error if the query fails.
fn streaming_body(first: Vec<u8>, rest: ChunkStream) -> Body {
    let frames = futures::stream::unfold((Some(first), Some(rest)), |(first, rest)| async move {
        if let Some(first) = first {
            return Some((Ok(Frame::data(Bytes::from(first))), (None, rest)));
        }
        let mut rest = rest?;
        let (frame, rest) = match rest.recv().await {
            Chunk::Bytes(bytes) => (Ok(Frame::data(Bytes::from(bytes))), Some(rest)),
            Chunk::End(summary) => {
                let mut trailers = HeaderMap::new();
                insert_stats(&summary, &mut trailers);
                (Ok(Frame::trailers(trailers)), None)
            }
            Chunk::Failed(e) => {
                yield_to_flush().await;
                (Err(std::io::Error::other(e.to_string())), None)
            }
        };
        Some((frame, (None, rest)))
    });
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
