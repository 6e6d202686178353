//! Bodies on their way in and out, watched.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes};
use http::{HeaderMap, header};
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use ingest::admission::Admitted;
use tokio::time::{Instant, Sleep};

use super::HTTP2_SEND_BYTES;
use super::activity::{HALF_CLOSED, Offer, UnderWay};
use super::gate::{Gate, Pass};
use super::metrics::InFlight;

pub(super) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// How quickly a body must come.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// So many bytes, or its end, and more of one that holds much already, …
    pub(super) bytes: usize,
    /// … in each of these,
    pub(super) window: Duration,
    /// and all of it in this.
    pub(super) whole: Duration,
}

/// A body that must keep a pace. One that is there at once never sees a timer.
/// Its request is under way until it is dropped, also where the answer was quicker.
pub(super) struct Paced {
    body: Incoming,
    pace: Pace,
    /// Bytes that have come.
    received: usize,
    /// Bytes that the window still lacks.
    left: usize,
    waiting: bool,
    end_of_window: Option<Pin<Box<Sleep>>>,
    /// When all of it must be there; counted from when it was first waited for.
    end: Option<Instant>,
    /// Asked again about what comes after a wait.
    pass: Option<(Arc<Gate>, Pass)>,
    under_way: UnderWay,
}

impl Paced {
    pub(super) fn new(body: Incoming, pace: Pace, under_way: UnderWay) -> Paced {
        Paced { body, pace, received: 0, left: pace.bytes, waiting: false, end_of_window: None, end: None, pass: None, under_way }
    }

    /// The same, but it fails once the gate would not let its request in any more.
    pub(super) fn while_admitted(self, gate: &Arc<Gate>, pass: Pass) -> Paced {
        Paced { pass: Some((gate.clone(), pass)), ..self }
    }

    /// Whether the window has ended without its bytes, or the time for all of them.
    fn is_late(&mut self, cx: &mut Context<'_>) -> bool {
        let now = Instant::now();
        let end = (now + self.pace.window).min(*self.end.get_or_insert(now + self.pace.whole));
        let timer = self.end_of_window.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(end)));
        if !self.waiting {
            self.waiting = true;
            // Until its end it holds room that others could use. At the speed at which all of it comes in time, none is cut.
            let windows = (self.pace.whole.as_secs_f64() / self.pace.window.as_secs_f64()).max(1.0);
            self.left = self.pace.bytes.max((self.received as f64 / windows) as usize);
            timer.as_mut().reset(end);
        }
        timer.as_mut().poll(cx).is_ready()
    }
}

impl HttpBody for Paced {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match Pin::new(&mut self.body).poll_frame(cx) {
            // hyper takes a reset without an error for the end of the body. That holds of answers (RFC 9113, 8.1); of a request it leaves
            // half a line or half a statement, which may mean something else.
            Poll::Ready(None) if self.under_way.is_http2() && !self.body.is_end_stream() => {
                Poll::Ready(Some(Err(io::Error::new(io::ErrorKind::ConnectionReset, "its stream was reset").into())))
            }
            Poll::Ready(frame) => {
                if let (Some(_), Some((gate, pass))) = (self.end, &self.pass)
                    && let Err(refusal) = gate.admit_again(pass)
                {
                    // What follows is read only to be thrown away.
                    self.pass = None;
                    return Poll::Ready(Some(Err(refusal.into())));
                }
                if let Some(Ok(frame)) = &frame {
                    let bytes = frame.data_ref().map_or(0, Bytes::len);
                    self.received += bytes;
                    self.left = self.left.saturating_sub(bytes);
                    self.waiting &= self.left > 0;
                }
                Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
            }
            Poll::Pending if self.is_late(cx) => Poll::Ready(Some(Err(io::Error::from(io::ErrorKind::TimedOut).into()))),
            Poll::Pending => Poll::Pending,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A body that is read to its end whether somebody wants all of it or not: its client, still sending, then gets to see the answer
/// instead of a broken connection.
pub(super) struct ToItsEnd {
    body: Option<Paced>,
    /// Its share of what such bodies may hold together.
    share: Admitted,
    /// Whether its client sends: it may wait until the body is asked for.
    sending: bool,
}

impl ToItsEnd {
    /// `body` of a request with these headers.
    pub(super) fn new(body: Paced, headers: &HeaderMap, share: Admitted) -> ToItsEnd {
        ToItsEnd { body: Some(body), share, sending: !headers.contains_key(header::EXPECT) }
    }
}

impl HttpBody for ToItsEnd {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.sending = true;
        let ToItsEnd { body, share, .. } = &mut *self;
        let body = body.as_mut().expect("it is taken when this is dropped");
        let frame = ready!(Pin::new(&mut *body).poll_frame(cx));
        match share.hold(body.received as u64) {
            Ok(()) => Poll::Ready(frame),
            Err(full) => Poll::Ready(Some(Err(full.into()))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(SizeHint::default, HttpBody::size_hint)
    }
}

impl Drop for ToItsEnd {
    fn drop(&mut self) {
        // Without a runtime the process ends, and the connection with it.
        if let Some(body) = self.body.take()
            && self.sending
            && !body.is_end_stream()
            && tokio::runtime::Handle::try_current().is_ok()
        {
            ingest::http::discard(body, &HeaderMap::new(), true);
        }
    }
}

/// An answer's body; the request counts as under way until it is dropped.
#[derive(Debug)]
pub(super) struct Counted {
    body: Body,
    /// `None` over HTTP/1, where a client that does not read blocks the socket.
    offer: Option<Offer>,
    /// What is left of a large frame: it goes in pieces, so that a slow client is seen to take some.
    rest: Bytes,
    counted: InFlight,
    /// It ended in an error: its connection ends in the middle of it.
    broke_off: bool,
    /// Its client has left, and gets the next piece by then or none.
    gone: Option<Pin<Box<Sleep>>>,
}

impl Counted {
    pub(super) fn new(body: Body, counted: InFlight) -> Counted {
        counted.under_way().answer_begins();
        Counted { body, offer: counted.under_way().offer(), rest: Bytes::new(), counted, broke_off: false, gone: None }
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        if !self.broke_off {
            self.counted.under_way().answer_ends();
        }
    }
}

impl HttpBody for Counted {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Counted { body, offer, rest, counted, broke_off, gone } = &mut *self;
        let Some(offer) = offer else {
            let frame = match Pin::new(body).poll_frame(cx) {
                Poll::Ready(frame) => frame,
                Poll::Pending if counted.under_way().has_left() => {
                    ready!(gone.get_or_insert_with(|| Box::pin(tokio::time::sleep(HALF_CLOSED))).as_mut().poll(cx));
                    Some(Err(axum::Error::new(io::Error::from(io::ErrorKind::ConnectionAborted))))
                }
                Poll::Pending => return Poll::Pending,
            };
            *gone = None;
            *broke_off = matches!(frame, Some(Err(_)));
            return Poll::Ready(frame);
        };
        offer.taken();
        if rest.is_empty() {
            match ready!(Pin::new(body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => *rest = data,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                end => return Poll::Ready(end),
            }
        }
        offer.made();
        let piece = rest.split_to(rest.len().min(HTTP2_SEND_BYTES));
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let (hint, rest) = (self.body.size_hint(), self.rest.len() as u64);
        let mut whole = SizeHint::new();
        whole.set_lower(hint.lower() + rest);
        if let Some(upper) = hint.upper() {
            whole.set_upper(upper + rest);
        }
        whole
    }
}
