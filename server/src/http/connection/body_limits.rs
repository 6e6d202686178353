//! Request and response body wrappers that enforce timeouts and memory limits.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes};
use http::{HeaderMap, header};
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use ingest::admission::AdmissionPermit;
use tokio::time::{Instant, Sleep};

use crate::auth::verifier::Credential;
use crate::flight_sql::ReleasedBytes;
use crate::http::access::auth::Authenticator;
use crate::http::metrics::RequestTracker;
use crate::http::request::body::discard;
use crate::net::connection_state::{ChunkTracker, HALF_CLOSE_GRACE, RequestGuard};

/// Send buffer size per HTTP/2 stream. A client must consume this much on some stream within
/// the write timeout.
pub(super) const HTTP2_SEND_BUFFER_BYTES: usize = 64 << 10;

/// The same for gRPC, whose clients read a whole message at once. Each chunk takes a system call and
/// wakes the client, which would dominate the cost of a large result.
const GRPC_CHUNK_BYTES: usize = 1 << 20;

pub(super) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Minimum transfer rate and total timeout for a request body.
#[derive(Clone, Copy, Debug)]
pub(super) struct BodyTimeouts {
    /// Minimum number of bytes per window, unless the body ends. The minimum rises for bodies that
    /// have already buffered a lot.
    pub(super) min_bytes: usize,
    /// Length of the window.
    pub(super) window: Duration,
    /// Timeout for the entire body.
    pub(super) total: Duration,
}

/// Request body that must arrive at a minimum rate. No timer is created for a body that is
/// available immediately.
///
/// The request counts as in flight until this is dropped, even if the response finishes first.
pub(super) struct RateCheckedBody {
    body: Incoming,
    timeouts: BodyTimeouts,
    /// Total bytes received.
    received: usize,
    /// Bytes still required in the current window.
    window_remaining: usize,
    waiting: bool,
    window_timer: Option<Pin<Box<Sleep>>>,
    /// Deadline for the entire body, measured from the first wait.
    deadline: Option<Instant>,
    /// Credential to revalidate for each frame once the body has had to wait.
    credential: Option<(Arc<Authenticator>, Credential)>,
    guard: RequestGuard,
}

impl RateCheckedBody {
    pub(crate) fn new(
        body: Incoming,
        timeouts: BodyTimeouts,
        guard: RequestGuard,
    ) -> RateCheckedBody {
        RateCheckedBody {
            body,
            timeouts,
            received: 0,
            window_remaining: timeouts.min_bytes,
            waiting: false,
            window_timer: None,
            deadline: None,
            credential: None,
            guard,
        }
    }

    /// Makes the body fail as soon as `credential` is no longer valid.
    pub(super) fn with_revalidation(
        self,
        authenticator: &Arc<Authenticator>,
        credential: Credential,
    ) -> RateCheckedBody {
        RateCheckedBody {
            credential: Some((authenticator.clone(), credential)),
            ..self
        }
    }

    /// Returns whether the current window or the total timeout has expired.
    fn poll_timed_out(&mut self, cx: &mut Context<'_>) -> bool {
        let now = Instant::now();
        let window_end = (now + self.timeouts.window)
            .min(*self.deadline.get_or_insert(now + self.timeouts.total));
        let timer = self
            .window_timer
            .get_or_insert_with(|| Box::pin(tokio::time::sleep_until(window_end)));
        if !self.waiting {
            self.waiting = true;
            // A body holds admission capacity until it ends, so larger bodies must arrive faster. A
            // constant rate that meets the total timeout always passes.
            let windows =
                (self.timeouts.total.as_secs_f64() / self.timeouts.window.as_secs_f64()).max(1.0);
            self.window_remaining = self
                .timeouts
                .min_bytes
                .max((self.received as f64 / windows) as usize);
            timer.as_mut().reset(window_end);
        }
        timer.as_mut().poll(cx).is_ready()
    }
}

impl HttpBody for RateCheckedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match Pin::new(&mut self.body).poll_frame(cx) {
            // hyper treats `RST_STREAM(NO_ERROR)` as the end of the body. That is valid for
            // responses (RFC 9113, section 8.1), but a truncated line or SQL statement could have a
            // different meaning.
            Poll::Ready(None) if self.guard.is_http2() && !self.body.is_end_stream() => {
                Poll::Ready(Some(Err(io::Error::new(
                    io::ErrorKind::ConnectionReset,
                    "HTTP/2 stream was reset",
                )
                .into())))
            }
            Poll::Ready(frame) => {
                if let (Some(_), Some((authenticator, credential))) =
                    (self.deadline, &self.credential)
                    && let Err(rejection) = authenticator.revalidate(credential)
                {
                    // The rest of the body is read only to be discarded.
                    self.credential = None;
                    return Poll::Ready(Some(Err(rejection.into())));
                }

                if let Some(Ok(frame)) = &frame {
                    let bytes = frame.data_ref().map_or(0, Bytes::len);
                    self.received += bytes;
                    self.window_remaining = self.window_remaining.saturating_sub(bytes);
                    self.waiting &= self.window_remaining > 0;
                }
                Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
            }
            Poll::Pending if self.poll_timed_out(cx) => {
                Poll::Ready(Some(Err(io::Error::from(io::ErrorKind::TimedOut).into())))
            }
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

/// Request body that is drained on drop, so that a client that is still sending receives the
/// response instead of a connection reset.
pub(super) struct DrainOnDropBody {
    body: Option<RateCheckedBody>,
    /// Reservation against the shared memory limit for non-write request bodies.
    reservation: AdmissionPermit,
    /// The bytes that a streaming handler no longer holds.
    pub(super) released: ReleasedBytes,
    /// Whether the client is sending the body. With `Expect`, it waits until the body is first
    /// polled.
    is_sending: bool,
}

impl DrainOnDropBody {
    /// Wraps the `body` of a request that has the given `headers`.
    pub(crate) fn new(
        body: RateCheckedBody,
        headers: &HeaderMap,
        reservation: AdmissionPermit,
    ) -> DrainOnDropBody {
        DrainOnDropBody {
            body: Some(body),
            reservation,
            released: ReleasedBytes::default(),
            is_sending: !headers.contains_key(header::EXPECT),
        }
    }
}

impl HttpBody for DrainOnDropBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.is_sending = true;
        let DrainOnDropBody {
            body,
            reservation,
            released,
            ..
        } = &mut *self;
        let body = body.as_mut().expect("the body is only taken on drop");
        let frame = ready!(reservation.poll_sender(cx, |cx| Pin::new(&mut *body).poll_frame(cx)));
        let held_bytes = body.received.saturating_sub(released.get()) as u64;
        match frame.and_then(|frame| reservation.reserve(held_bytes).map(|()| frame)) {
            Ok(frame) => Poll::Ready(frame),
            Err(full) => Poll::Ready(Some(Err(full.into()))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body
            .as_ref()
            .map_or_else(SizeHint::default, HttpBody::size_hint)
    }
}

impl Drop for DrainOnDropBody {
    fn drop(&mut self) {
        // Without a runtime the process is exiting, which closes the connection anyway.
        if let Some(body) = self.body.take()
            && self.is_sending
            && !body.is_end_stream()
            && tokio::runtime::Handle::try_current().is_ok()
        {
            discard(body, &HeaderMap::new(), true);
        }
    }
}

/// Response body that keeps its request in flight until it is dropped, and detects stalled or
/// disconnected clients.
#[derive(Debug)]
pub(super) struct TrackedResponseBody {
    body: Body,
    /// `None` over HTTP/1, where a stalled client blocks the socket instead.
    chunk_tracker: Option<ChunkTracker>,
    /// Remainder of a large frame. Frames are sent in chunks so that the progress of a slow client
    /// is visible.
    remainder: Bytes,
    chunk_bytes: usize,
    tracker: RequestTracker,
    /// Whether the body ended with an error, which aborts the connection mid-response.
    has_failed: bool,
    /// Deadline for the next chunk after the client has half-closed the connection.
    half_close_timer: Option<Pin<Box<Sleep>>>,
}

impl TrackedResponseBody {
    pub(crate) fn new(body: Body, tracker: RequestTracker, is_grpc: bool) -> TrackedResponseBody {
        tracker.guard().mark_response_started();
        TrackedResponseBody {
            body,
            chunk_tracker: tracker.guard().chunk_tracker(),
            remainder: Bytes::new(),
            chunk_bytes: if is_grpc {
                GRPC_CHUNK_BYTES
            } else {
                HTTP2_SEND_BUFFER_BYTES
            },
            tracker,
            has_failed: false,
            half_close_timer: None,
        }
    }
}

impl Drop for TrackedResponseBody {
    fn drop(&mut self) {
        if !self.has_failed {
            self.tracker.guard().mark_response_complete();
        }
    }
}

impl HttpBody for TrackedResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let TrackedResponseBody {
            body,
            chunk_tracker,
            remainder,
            chunk_bytes,
            tracker,
            has_failed,
            half_close_timer,
        } = &mut *self;

        let Some(chunk_tracker) = chunk_tracker else {
            let frame = match Pin::new(body).poll_frame(cx) {
                Poll::Ready(frame) => frame,
                Poll::Pending if tracker.guard().is_half_closed() => {
                    ready!(
                        half_close_timer
                            .get_or_insert_with(|| Box::pin(tokio::time::sleep(HALF_CLOSE_GRACE)))
                            .as_mut()
                            .poll(cx)
                    );
                    Some(Err(axum::Error::new(io::Error::from(
                        io::ErrorKind::ConnectionAborted,
                    ))))
                }
                Poll::Pending => return Poll::Pending,
            };

            *half_close_timer = None;
            *has_failed = matches!(frame, Some(Err(_)));
            return Poll::Ready(frame);
        };

        chunk_tracker.mark_consumed();
        if remainder.is_empty() {
            match ready!(Pin::new(body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => *remainder = data,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                end => return Poll::Ready(end),
            }
        }

        chunk_tracker.mark_pending();
        let chunk = remainder.split_to(remainder.len().min(*chunk_bytes));
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.remainder.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let hint = self.body.size_hint();
        let remainder = self.remainder.len() as u64;
        let mut total = SizeHint::new();
        total.set_lower(hint.lower() + remainder);
        if let Some(upper) = hint.upper() {
            total.set_upper(upper + remainder);
        }
        total
    }
}
