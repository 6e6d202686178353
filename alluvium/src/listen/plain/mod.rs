//! Plain writes, answered without hyper: a device sends the same head again and again, with a few lines behind it.
//!
//! What a head means is found out once a connection, and a request that repeats it costs a comparison (`template.rs`); the gate is asked for
//! each all the same. Its answer is the one that it would get through hyper, from the same code of [`ingest`].
//!
//! It refuses no head by itself and keeps no pace. With the first surprise (another kind of request, a head in pieces, a body that is large or
//! late, a sender who is not let in, a node that drains) hyper gets all bytes that have no answer, and keeps the connection.
//! See `docs/decisions/0019`.

mod template;

use std::io::{self, Write};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use axum::body::Body;
use bytes::{Buf, Bytes, BytesMut};
use cluster::{Access, trace};
use http::{Request, Response, StatusCode};
use ingest::RequestId;
use ingest::http::{Begun, WriteHead};
use model::Timestamp;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;
use tracing::Instrument;

use self::template::{Lengths, Template};
use super::activity::{Activity, UnderWay};
use super::answer::{is_sampled, span, tell_answered};
use super::gate::Pass;
use super::refuse::{dialect_of, said, write_names};
use super::{Doors, routes, threads};

/// Room for what one read brings; that of a larger request or answer is not kept.
const READ_BYTES: usize = 8 << 10;
/// How long a body may come after its head: many clients send them apart, and Nagle's algorithm holds it back for 40 ms.
const BODY_WAIT: Duration = Duration::from_millis(50);

/// The head that a connection has sent last, and what follows from it.
struct Known {
    template: Template,
    request: Request<()>,
    route: Option<usize>,
    pass: Pass,
    write: WriteHead,
}

/// What was read of a connection and has no answer.
pub(super) struct Rest {
    pub(super) bytes: Bytes,
    /// Whether the connection begins with it.
    pub(super) is_first: bool,
    /// Of its first request, where only the body was missing.
    pub(super) begun: Option<Begun>,
}

/// Answers requests for as long as they are plain writes. Gives what it has read from the first other one on; `None`: the connection has ended well.
pub(super) async fn answer<S>(socket: &mut S, doors: &Doors, activity: &Arc<Activity>) -> io::Result<Option<Rest>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (mut received, mut answer, mut date) = (BytesMut::new(), Vec::new(), Date::default());
    let mut last: Option<Known> = None;
    while !received.is_empty() || has_more(socket, &mut received, activity).await? {
        let is_first = last.is_none();
        let rest = |received: BytesMut, begun| Ok(Some(Rest { bytes: received.freeze(), is_first, begun }));
        let Some(((known, lengths), begun)) = doors.know(&mut last, &received).zip(Begun::now(&doors.ingest).ok()) else {
            return rest(received, None);
        };
        let (under_way, started) = (activity.began(false), Instant::now());
        let is_whole = is_there_soon(socket, &mut received, lengths.head + lengths.body).await;
        let Some(access) = doors.gate.admit_again(&known.pass).ok().filter(|_| is_whole) else { return rest(received, Some(begun)) };
        let body = take_body(&mut received, lengths);

        threads::note_request();
        let (mut counted, id) = (doors.metrics.begin(known.route, under_way, started), doors.ingest.next_request_id());
        let response = doors.write(known, begun, body, &access, counted.under_way(), id).await;
        counted.answered(response.status().as_u16());
        let is_last = activity.is_closing();
        spell(response, id, date.at(doors.ingest.now()), is_last, &mut answer).await?;
        socket.write_all(&answer).await?;
        socket.flush().await?;
        if answer.len() > READ_BYTES {
            answer = Vec::new();
        }
        if is_last {
            break;
        }
    }
    socket.shutdown().await.map(|()| None)
}

/// Waits for the beginning of another request; `false` if there is to be none.
async fn has_more(socket: &mut (impl AsyncRead + Unpin), received: &mut BytesMut, activity: &Activity) -> io::Result<bool> {
    received.reserve(READ_BYTES);
    tokio::select! {
        biased;
        read = socket.read_buf(received) => Ok(read? > 0),
        () = activity.closing() => Ok(false),
    }
}

/// Reads until there are so many bytes; whether they have come in time. A socket that fails is left to hyper too, who answers and counts.
async fn is_there_soon(socket: &mut (impl AsyncRead + Unpin), received: &mut BytesMut, bytes: usize) -> bool {
    if received.len() < bytes {
        received.reserve(bytes - received.len());
        let rest = async { while received.len() < bytes && matches!(socket.read_buf(received).await, Ok(1..)) {} };
        let _ = tokio::time::timeout(BODY_WAIT, rest).await; // The length tells.
    }
    received.len() >= bytes
}

/// Takes a whole request off the front, and gives its body.
fn take_body(received: &mut BytesMut, lengths: Lengths) -> Bytes {
    received.advance(lengths.head);
    let body = received.split_to(lengths.body).freeze();
    // Old clients send an empty line behind it (RFC 9112, 2.2).
    if received.starts_with(b"\r\n") {
        received.advance(2);
    }
    if lengths.head + lengths.body > READ_BYTES {
        // The larger room goes with the body.
        *received = BytesMut::from(&received[..]);
    }
    body
}

impl Doors {
    /// The plain write that `bytes` begin with, if they do and its sender comes in: by the `last` one's head, or in its place.
    fn know<'a>(&self, last: &'a mut Option<Known>, bytes: &[u8]) -> Option<(&'a Known, Lengths)> {
        if let Some(lengths) = last.as_ref().and_then(|last| last.template.lengths(bytes)) {
            return Some((last.as_ref()?, lengths));
        }
        let (template, request) = Template::learn(bytes)?;
        let (lengths, write) = (template.lengths(bytes)?, WriteHead::of(&request)?);
        let route = routes::find(request.uri().path());
        let pass = Pass::of(&self.gate.admit(&request, route).ok()?);
        Some((last.insert(Known { template, request, route, pass, write }), lengths))
    }

    /// What becomes of a plain write, or that the node has no more time to find out.
    async fn write(
        &self,
        known: &Known,
        begun: Begun,
        body: Bytes,
        access: &Access,
        under_way: &UnderWay,
        id: RequestId,
    ) -> Response<Body> {
        let (span, traced) = span(&known.request, true, id);
        let is_sampled = traced.is_some() && is_sampled(&known.request);
        let writing = pin!(trace::within(traced, known.write.write(&self.ingest, begun, body, access, id)).instrument(span.clone()));
        let response = tokio::select! {
            biased;
            response = writing => response,
            () = under_way.out_of_time() => {
                said(StatusCode::SERVICE_UNAVAILABLE, dialect_of(known.request.uri()), &ingest::Error::ShuttingDown.to_string(), id)
            }
        };
        tell_answered(&span, is_sampled, response.status().as_u16());
        response
    }
}

/// Puts the bytes of an answer in the place of the last one's.
async fn spell(response: Response<Body>, id: RequestId, date: &str, is_last: bool, answer: &mut Vec<u8>) -> io::Result<()> {
    let (head, body) = response.into_parts();
    answer.clear();
    for piece in ["HTTP/1.1 ", head.status.as_str(), " ", head.status.canonical_reason().unwrap_or_default(), "\r\n"] {
        answer.extend_from_slice(piece.as_bytes());
    }
    let mut line =
        |name: &str, value: &[u8]| [name.as_bytes(), b": ", value, b"\r\n"].iter().for_each(|piece| answer.extend_from_slice(piece));
    head.headers.iter().for_each(|(name, value)| line(name.as_str(), value.as_bytes()));
    if is_last {
        line("connection", b"close");
    }
    line("date", date.as_bytes());
    write_names(id, answer);
    if head.status == StatusCode::NO_CONTENT {
        answer.extend_from_slice(b"\r\n");
        return Ok(());
    }
    let body = axum::body::to_bytes(body, usize::MAX).await.map_err(io::Error::other)?;
    write!(answer, "content-length: {}\r\n\r\n", body.len())?;
    answer.extend_from_slice(&body);
    Ok(())
}

/// The value of the header `Date`, spelled once a second.
#[derive(Default)]
struct Date {
    seconds: Option<u64>,
    text: String,
}

impl Date {
    fn at(&mut self, now: Timestamp) -> &str {
        let seconds = Duration::from_nanos(now.0.max(0).cast_unsigned()).as_secs();
        if self.seconds.replace(seconds) != Some(seconds) {
            self.text = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(seconds));
        }
        &self.text
    }
}
