//! An answer becomes bytes, and its figures headers or trailers.
//!
//! Nothing is sent before the first rows are there, so that most errors have their status. After the first byte an error
//! aborts the transfer (the body ends in an error, hyper resets the stream): an answer that ended properly is whole. A
//! small answer is sent in one piece with its figures in headers; a large one carries them as trailers for whoever asked
//! for trailers (`TE: trailers`), and in `system.queries`. What it lacks and how old it is, as far as that is known, stand in
//! its headers whatever its size; if another shard turns out to be missing later, the transfer is aborted.

use axum::body::{Body, Bytes};
use axum::response::Response;
use http::header::TRAILER;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body_util::StreamBody;
use hyper::body::Frame;
use model::ShardId;
use tokio::sync::mpsc;

use crate::answer::{Answer, Summary, Task, overdue};
use crate::engine::Engine;
use crate::error::Error;
use crate::formats::Encoder;
use crate::scope::Lag;
use crate::wide_rows;

/// Bytes of an answer that are held back for its figures; a larger one is sent while it is made.
const WHOLE_BYTES: usize = 64 << 10;
/// Bytes of one piece of a large answer.
const PIECE_BYTES: usize = 64 << 10;
/// Pieces that wait for a slow reader.
const WAITING_PIECES: usize = 4;

const ROWS: HeaderName = HeaderName::from_static("alluvium-rows");
const ROWS_SCANNED: HeaderName = HeaderName::from_static("alluvium-rows-scanned");
const SHARDS: HeaderName = HeaderName::from_static("alluvium-shards");
const ELAPSED: HeaderName = HeaderName::from_static("alluvium-elapsed-us");
const PARTIAL: HeaderName = HeaderName::from_static("alluvium-partial");
const LAG: HeaderName = HeaderName::from_static("alluvium-lag");
/// All of them: a connection sends only trailers that the head has named.
const FIGURES: &str = "alluvium-rows, alluvium-rows-scanned, alluvium-shards, alluvium-elapsed-us, alluvium-partial, alluvium-lag";

/// An answer that is whole already.
pub(super) async fn little(mut answer: Answer, mut encoder: Box<dyn Encoder>) -> Result<Response, Error> {
    let mut bytes = Vec::new();
    while let Some(batch) = answer.next().await {
        for rows in wide_rows::pieces(batch?) {
            bytes.extend(encoder.rows(&rows)?);
        }
    }
    bytes.extend(encoder.finish()?);
    let mut response = Response::new(Body::from(bytes));
    figures(&answer.summary(), response.headers_mut());
    Ok(response)
}

/// An answer that is written on the query threads, while it is sent if it is long.
pub(super) async fn large(engine: &Engine, answer: Answer, encoder: Box<dyn Encoder>) -> Result<Response, Error> {
    let (pieces, mut receiver) = mpsc::channel(WAITING_PIECES);
    let scope = answer.scope().clone();
    let writer = Task(engine.handle().spawn(write(answer, encoder, pieces)));
    let mut first = Vec::new();
    loop {
        match receiver.recv().await {
            Some(Piece::Bytes(bytes)) => {
                first.extend(bytes);
                if first.len() > WHOLE_BYTES {
                    let mut response = Response::new(streamed(first, receiver, writer));
                    let headers = response.headers_mut();
                    headers.insert(TRAILER, HeaderValue::from_static(FIGURES));
                    say_missing(&scope.tell_missing(), headers);
                    say_lag(scope.lag(), headers);
                    return Ok(response);
                }
            }
            Some(Piece::End(summary)) => {
                let mut response = Response::new(Body::from(first));
                figures(&summary, response.headers_mut());
                return Ok(response);
            }
            Some(Piece::Failed(e)) => return Err(e),
            None => return Err(Error::Engine { message: "the answer broke off".to_owned() }),
        }
    }
}

/// What the writing task sends. Without `End` the answer is not whole.
enum Piece {
    Bytes(Vec<u8>),
    End(Summary),
    Failed(Error),
}

/// Encodes an answer, on the query threads. Whoever reads it has until the query's deadline, or until it is killed.
async fn write(mut answer: Answer, mut encoder: Box<dyn Encoder>, pieces: mpsc::Sender<Piece>) {
    let (scope, mut killed) = (answer.scope().clone(), answer.killed.clone());
    let mut send = async |piece: Piece| {
        tokio::select! {
            biased;
            sent = pieces.send(piece) => sent.is_ok(),
            _ = overdue(&scope.stop, &mut killed) => false,
        }
    };
    let (mut waiting, mut has_begun) = (Vec::new(), false);
    let last = 'rows: loop {
        let batch = match answer.next().await {
            Some(Ok(batch)) => batch,
            Some(Err(e)) => break Piece::Failed(e),
            None => match encoder.finish() {
                Ok(bytes) => {
                    waiting.extend(bytes);
                    // h2 ends a connection at its 101st empty frame.
                    if !(has_begun && waiting.is_empty() || send(Piece::Bytes(waiting)).await) {
                        return;
                    }
                    break Piece::End(answer.summary());
                }
                Err(e) => break Piece::Failed(e),
            },
        };
        for rows in wide_rows::pieces(batch) {
            match encoder.rows(&rows) {
                Ok(bytes) => waiting.extend(bytes),
                Err(e) => break 'rows Piece::Failed(e),
            }
            has_begun |= waiting.len() >= PIECE_BYTES;
            if waiting.len() >= PIECE_BYTES && !send(Piece::Bytes(std::mem::take(&mut waiting))).await {
                return;
            }
        }
    };
    send(last).await; // Nobody may be there any more.
}

/// A body that is sent while it is made, and that ends in an error if the query does.
fn streamed(first: Vec<u8>, receiver: mpsc::Receiver<Piece>, writer: Task<()>) -> Body {
    let frames = futures::stream::unfold((Some(first), receiver, Some(writer)), |(first, mut receiver, writer)| async move {
        if let Some(first) = first {
            return Some((Ok(Frame::data(Bytes::from(first))), (None, receiver, writer)));
        }
        writer.as_ref()?;
        let broken = |message: String| Some(Err(std::io::Error::other(message)));
        let (frame, rest) = match receiver.recv().await {
            Some(Piece::Bytes(bytes)) => (Some(Ok(Frame::data(Bytes::from(bytes)))), writer),
            Some(Piece::End(summary)) => {
                let mut trailers = HeaderMap::new();
                figures(&summary, &mut trailers);
                (Some(Ok(Frame::trailers(trailers))), None)
            }
            Some(Piece::Failed(e)) => {
                sent_first().await;
                (broken(e.to_string()), None)
            }
            None => {
                sent_first().await;
                (broken("the answer broke off".to_owned()), None)
            }
        };
        frame.map(|frame| (frame, (None, receiver, rest)))
    });
    Body::new(StreamBody::new(frames))
}

/// Lets the connection send what it was given: it closes at an error, and must not do so before the head is sent.
async fn sent_first() {
    tokio::task::yield_now().await;
}

fn figures(summary: &Summary, headers: &mut HeaderMap) {
    headers.insert(ROWS, summary.rows.into());
    headers.insert(ROWS_SCANNED, summary.rows_scanned.into());
    headers.insert(SHARDS, summary.shards.into());
    headers.insert(ELAPSED, (summary.elapsed.as_micros() as u64).into());
    say_lag(summary.lag, headers);
    say_missing(&summary.missing, headers);
}

/// How old the answer is, in seconds.
fn say_lag(lag: Option<Lag>, headers: &mut HeaderMap) {
    let value = match lag {
        None => return,
        Some(Lag::Known(lag)) => HeaderValue::try_from(lag.as_secs_f64().to_string()).expect("digits"),
        Some(Lag::Unknown) => HeaderValue::from_static("unknown"),
    };
    headers.insert(LAG, value);
}

/// Which shards the answer lacks.
fn say_missing(missing: &[ShardId], headers: &mut HeaderMap) {
    if missing.is_empty() {
        return;
    }
    let missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
    headers.insert(PARTIAL, HeaderValue::try_from(missing.join(",")).expect("digits and commas"));
}
