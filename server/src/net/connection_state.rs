//! Per-connection state and timeout policy.
//!
//! The socket wrapper records I/O and the listener records requests.
//! [`ConnectionState::check_timeouts`] decides, without side effects, whether the connection may
//! stay open. [`ConnectionState::check_shutdown`] replaces it during shutdown.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{
    AtomicBool, AtomicU32, AtomicU64,
    Ordering::{Acquire, Relaxed, Release},
};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::SetOnce;
use tokio::time::Instant;

use super::limits::ConnectionLimits;

/// Grace period during shutdown for a connection that is idle or has sent only part of its request
/// headers.
pub(crate) const SHUTDOWN_HEADER_GRACE: Duration = Duration::from_secs(1);
/// Time after which a request is cancelled once its client has half-closed the connection, since
/// the client may be gone.
pub(crate) const HALF_CLOSE_GRACE: Duration = Duration::from_millis(800);

/// I/O and request state of one connection.
///
/// Timestamps are milliseconds since the connection was opened, plus one. Zero means unset.
#[derive(Debug)]
pub(crate) struct ConnectionState {
    opened_at: Instant,
    /// The age in milliseconds from which the next request is the last.
    max_age_ms: u64,
    /// Number of live [`RequestGuard`]s, which are held by request and response bodies.
    requests: AtomicU32,
    http2: AtomicBool,
    idle_since: AtomicU64,
    headers_since: AtomicU64,
    stalled_since: AtomicU64,
    /// Number of HTTP/2 responses with a chunk waiting for the client. `last_chunk_consumed_at` is
    /// when the client last consumed one.
    pending_chunks: AtomicU32,
    last_chunk_consumed_at: AtomicU64,
    /// Whether an HTTP/1 response has started and is not completely written.
    is_responding: AtomicBool,
    /// Whether that response is HTTP/1.0 without a length, so that closing the connection ends it.
    close_delimited: AtomicBool,
    /// Whether the client has subscribed to live rows.
    is_subscriber: AtomicBool,
    /// Whether the TLS layer has buffered data that the socket has not accepted yet.
    has_buffered_output: AtomicBool,
    /// Whether a request is waiting to be notified of an HTTP/1 client's half-close.
    watch_half_close: AtomicBool,
    /// Set when the HTTP/1 client has half-closed the connection.
    half_closed: SetOnce<()>,
    /// Whether the connection closes after the current response.
    closing: AtomicBool,
    /// Set when the shutdown deadline has passed.
    deadline_expired: SetOnce<()>,
}

/// Action to take on a connection after a timeout check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionAction {
    /// Keep the connection and check again at the given time.
    CheckAt(Instant),
    /// Close the idle connection gracefully.
    CloseIdle,
    /// Fail all pending requests because the shutdown deadline has passed.
    FailPending,
    /// Close the connection immediately for the given reason.
    Abort(&'static str),
}

impl ConnectionState {
    pub(crate) fn new(opened_at: Instant) -> ConnectionState {
        ConnectionState {
            opened_at,
            max_age_ms: u64::MAX,
            requests: AtomicU32::new(0),
            http2: AtomicBool::new(false),
            idle_since: AtomicU64::new(1),
            headers_since: AtomicU64::new(0),
            stalled_since: AtomicU64::new(0),
            pending_chunks: AtomicU32::new(0),
            last_chunk_consumed_at: AtomicU64::new(0),
            is_responding: AtomicBool::new(false),
            close_delimited: AtomicBool::new(false),
            is_subscriber: AtomicBool::new(false),
            has_buffered_output: AtomicBool::new(false),
            watch_half_close: AtomicBool::new(false),
            half_closed: SetOnce::new(),
            closing: AtomicBool::new(false),
            deadline_expired: SetOnce::new(),
        }
    }

    /// Limits the age of the connection, unless `max_age` is zero. It ends after a request, because the
    /// response can announce that, while closing an idle connection may cross the next request.
    pub(crate) fn with_max_age(mut self, max_age: Duration) -> ConnectionState {
        if !max_age.is_zero() {
            self.max_age_ms = max_age.as_millis() as u64;
        }
        self
    }

    /// Records that a request's headers have arrived. The request is in flight until the returned
    /// guard and all its clones are dropped.
    pub(crate) fn begin_request(self: &Arc<Self>, http2: bool) -> RequestGuard {
        self.requests.fetch_add(1, Relaxed);
        self.http2.store(http2, Relaxed);
        self.headers_since.store(0, Relaxed);
        self.watch_half_close.store(false, Relaxed);
        // The end of the previous request saves reading the clock.
        if self.idle_since.load(Relaxed) > self.max_age_ms {
            self.close();
        }
        RequestGuard(self.clone())
    }

    /// Records that bytes were received from the client.
    pub(crate) fn record_read(&self) {
        if self.requests.load(Relaxed) == 0 && self.headers_since.load(Relaxed) == 0 {
            self.headers_since.store(self.now_millis(), Relaxed);
        }
    }

    /// Returns whether no request is in flight. Anything written in this state is a response to a
    /// malformed request.
    pub(crate) fn is_between_requests(&self) -> bool {
        self.requests.load(Relaxed) == 0
    }

    /// Returns whether the connection can be closed safely: no request is in flight and no output
    /// is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_between_requests() && !self.has_unsent()
    }

    /// Returns the time since which the connection [is idle](Self::is_idle), unless a request has begun
    /// to arrive.
    pub(crate) fn idle_since(&self) -> Option<Instant> {
        let has_headers = self.headers_since.load(Relaxed) != 0 && !self.http2.load(Relaxed);
        self.to_instant(&self.idle_since)
            .filter(|_| self.is_idle() && !has_headers)
    }

    fn has_unsent(&self) -> bool {
        self.stalled_since.load(Relaxed) != 0 || self.has_buffered_output.load(Relaxed)
    }

    /// Returns whether closing now would truncate an HTTP/1 response. HTTP/2 framing reveals
    /// truncation by itself.
    pub(crate) fn is_mid_response(&self) -> bool {
        !self.http2.load(Relaxed) && (self.is_responding.load(Relaxed) || self.has_unsent())
    }

    /// Returns whether the end of the response is signalled only by closing the connection.
    pub(crate) fn is_close_delimited(&self) -> bool {
        self.close_delimited.load(Relaxed)
    }

    /// Marks the connection to close after the current response, or immediately if there is none.
    /// Wakes no task: the caller must ensure that the connection's task polls again.
    pub(crate) fn close(&self) {
        self.closing.store(true, Relaxed);
    }

    /// Returns whether [`close`](ConnectionState::close) has been called.
    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Relaxed)
    }

    /// Completes once the connection is closing. Registers no waker, so only the connection's own
    /// task may await it.
    pub(crate) async fn wait_closing(&self) {
        poll_fn(|_| {
            if self.is_closing() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    /// Notifies all pending requests that the shutdown deadline has passed.
    pub(crate) fn expire_deadline(&self) {
        let _ = self.deadline_expired.set(()); // Setting it twice is harmless.
    }

    /// Records whether a socket write made progress.
    pub(crate) fn record_write(&self, made_progress: bool) {
        let stalled = self.stalled_since.load(Relaxed) != 0;
        if made_progress == stalled {
            self.stalled_since
                .store(if made_progress { 0 } else { self.now_millis() }, Relaxed);
        }
    }

    /// Records whether written data is still buffered above the socket.
    pub(crate) fn set_buffered_output(&self, is_buffered: bool) {
        self.has_buffered_output.store(is_buffered, Relaxed);
    }

    /// Returns whether an in-flight HTTP/1 request is waiting to be notified of a half-close.
    pub(crate) fn is_watching_half_close(&self) -> bool {
        self.watch_half_close.load(Relaxed)
            && !self.http2.load(Relaxed)
            && !self.is_between_requests()
    }

    /// Records that the client has half-closed the connection. Returns `false` if this was already
    /// recorded.
    pub(crate) fn record_half_close(&self) -> bool {
        self.half_closed.set(()).is_ok()
    }

    fn now_millis(&self) -> u64 {
        self.opened_at.elapsed().as_millis() as u64 + 1
    }

    fn to_instant(&self, since: &AtomicU64) -> Option<Instant> {
        let ms = since.load(Relaxed).checked_sub(1)?;
        Some(self.opened_at + Duration::from_millis(ms))
    }

    /// Returns the earliest time at which any timeout can expire.
    pub(crate) fn first_check_at(&self, limits: &ConnectionLimits) -> Instant {
        self.opened_at
            + limits
                .header_timeout
                .min(limits.idle_timeout)
                .min(limits.write_timeout)
    }

    /// Returns the time since which the client has read none of its pending output.
    fn unread_since(&self) -> Option<Instant> {
        let has_pending_chunks = self.pending_chunks.load(Acquire) > 0;
        let chunk_pending_since = || {
            self.to_instant(&self.last_chunk_consumed_at)
                .filter(|_| has_pending_chunks)
        };
        self.to_instant(&self.stalled_since)
            .or_else(chunk_pending_since)
    }

    /// Applies the write, header and idle timeouts at time `now`.
    pub(crate) fn check_timeouts(
        &self,
        now: Instant,
        limits: &ConnectionLimits,
    ) -> ConnectionAction {
        if let Some(since) = self.unread_since() {
            return match since + limits.write_timeout {
                deadline if deadline <= now => ConnectionAction::Abort("client stopped reading"),
                deadline => ConnectionAction::CheckAt(deadline),
            };
        }

        let next_check = now + limits.header_timeout.min(limits.write_timeout);
        if self.requests.load(Relaxed) > 0 {
            return ConnectionAction::CheckAt(next_check);
        }

        // Control frames on an established HTTP/2 connection (SETTINGS, PING) do not start the
        // header timeout.
        if let Some(since) = self
            .to_instant(&self.headers_since)
            .filter(|_| !self.http2.load(Relaxed))
        {
            return match since + limits.header_timeout {
                deadline if deadline <= now => ConnectionAction::Abort("request header timeout"),
                deadline => ConnectionAction::CheckAt(deadline),
            };
        }

        match self
            .to_instant(&self.idle_since)
            .expect("`idle_since` is always set")
            + limits.idle_timeout
        {
            deadline if deadline <= now => ConnectionAction::CloseIdle,
            deadline => ConnectionAction::CheckAt(deadline.min(next_check)),
        }
    }

    /// Returns the action to take during shutdown, when in-flight requests may run until
    /// `deadline`.
    pub(crate) fn check_shutdown(&self, now: Instant, deadline: Instant) -> ConnectionAction {
        let is_stalled_subscriber = self.is_subscriber.load(Relaxed)
            && self
                .unread_since()
                .is_some_and(|since| since + SHUTDOWN_HEADER_GRACE <= now);
        match self.deadline_expired.initialized() {
            _ if is_stalled_subscriber => ConnectionAction::Abort("subscriber stopped reading"),
            _ if self.is_idle() => ConnectionAction::Abort("idle during shutdown"),
            _ if now < deadline => {
                ConnectionAction::CheckAt(deadline.min(now + SHUTDOWN_HEADER_GRACE))
            }
            false => ConnectionAction::FailPending,
            true => ConnectionAction::Abort("shutdown deadline exceeded"),
        }
    }
}

/// Guard that marks a request as in flight. The request body and the response each hold a clone.
#[derive(Debug)]
pub(crate) struct RequestGuard(Arc<ConnectionState>);

impl Clone for RequestGuard {
    fn clone(&self) -> RequestGuard {
        self.0.requests.fetch_add(1, Relaxed);
        RequestGuard(self.0.clone())
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.idle_since.store(self.0.now_millis(), Relaxed);
        self.0.requests.fetch_sub(1, Relaxed);
    }
}

impl RequestGuard {
    /// Returns a tracker for this request's response if it uses HTTP/2, where flow control hides a
    /// stalled client from the socket.
    pub(crate) fn chunk_tracker(&self) -> Option<ChunkTracker> {
        self.0.http2.load(Relaxed).then(|| ChunkTracker {
            state: self.0.clone(),
            is_pending: false,
        })
    }

    /// Returns whether the request is an HTTP/2 stream.
    pub(crate) fn is_http2(&self) -> bool {
        self.0.http2.load(Relaxed)
    }

    /// Returns whether the connection closes after this request.
    pub(crate) fn is_last(&self) -> bool {
        self.0.is_closing()
    }

    /// Records that the response has started.
    pub(crate) fn mark_response_started(&self) {
        self.0.is_responding.store(true, Relaxed);
    }

    /// Records that the response is delimited by closing the connection.
    pub(crate) fn mark_close_delimited(&self) {
        self.0.close_delimited.store(true, Relaxed);
    }

    /// Records that the response carries live rows. A shutdown does not wait until they are read.
    pub(crate) fn mark_subscriber(&self) {
        self.0.is_subscriber.store(true, Relaxed);
    }

    /// Records that the response body is complete.
    pub(crate) fn mark_response_complete(&self) {
        self.0.is_responding.store(false, Relaxed);
    }

    /// Completes when the shutdown deadline has passed.
    pub(crate) async fn wait_shutdown_deadline(&self) {
        if self.0.http2.load(Relaxed) {
            self.0.deadline_expired.wait().await;
            return;
        }
        // Over HTTP/1 this runs on the connection's own task, which polls again after setting the
        // flag. Registering a waker would add locking to every small write.
        poll_fn(|_| {
            if self.0.deadline_expired.initialized() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    /// Returns whether the HTTP/1 client has half-closed the connection, and arranges for the task
    /// to be woken when it does.
    pub(crate) fn is_half_closed(&self) -> bool {
        self.0.watch_half_close.store(true, Relaxed);
        self.0.half_closed.initialized()
    }

    /// Completes [`HALF_CLOSE_GRACE`] after the HTTP/1 client has half-closed the connection, which
    /// leaves time for a fast response.
    pub(crate) async fn wait_half_close_timeout(&self) {
        self.0.watch_half_close.store(true, Relaxed);
        self.0.half_closed.wait().await;
        tokio::time::sleep(HALF_CLOSE_GRACE).await;
    }
}

/// Tracks whether an HTTP/2 response has a chunk waiting for its client.
///
/// A client that stops reading leaves its flow-control window closed. The body is then never polled
/// again, but no socket write blocks.
#[derive(Debug)]
pub(crate) struct ChunkTracker {
    state: Arc<ConnectionState>,
    is_pending: bool,
}

impl ChunkTracker {
    /// Records that a chunk is waiting for the client.
    pub(crate) fn mark_pending(&mut self) {
        if self.state.pending_chunks.load(Relaxed) == 0 {
            self.state
                .last_chunk_consumed_at
                .store(self.state.now_millis(), Relaxed);
        }
        // `Release` makes the timestamp visible to any reader that sees the new count.
        self.state.pending_chunks.fetch_add(1, Release);
        self.is_pending = true;
    }

    /// Records that the client has consumed the pending chunk, if any. The time until the next
    /// chunk is produced does not count against the client.
    pub(crate) fn mark_consumed(&mut self) {
        if std::mem::take(&mut self.is_pending) {
            self.state
                .last_chunk_consumed_at
                .store(self.state.now_millis(), Relaxed);
            self.state.pending_chunks.fetch_sub(1, Relaxed);
        }
    }
}

impl Drop for ChunkTracker {
    fn drop(&mut self) {
        self.mark_consumed();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits() -> ConnectionLimits {
        let s = Duration::from_secs;
        ConnectionLimits {
            header_timeout: s(10),
            idle_timeout: s(120),
            write_timeout: s(60),
            ..ConnectionLimits::default()
        }
    }

    /// Returns the action `seconds` after the connection was opened.
    fn action_at(state: &ConnectionState, seconds: u64) -> ConnectionAction {
        state.check_timeouts(state.opened_at + Duration::from_secs(seconds), &limits())
    }

    #[test]
    fn slow_headers_time_out_before_an_idle_connection() {
        let state = Arc::new(ConnectionState::new(Instant::now()));
        assert!(matches!(
            action_at(&state, 119),
            ConnectionAction::CheckAt(_)
        ));
        assert_eq!(action_at(&state, 121), ConnectionAction::CloseIdle);
        state.record_read();
        assert!(matches!(action_at(&state, 9), ConnectionAction::CheckAt(_)));
        assert!(matches!(action_at(&state, 11), ConnectionAction::Abort(_)));
        let response = state.begin_request(false);
        let body = response.clone();
        drop(response);
        state.record_read();
        assert!(matches!(
            action_at(&state, 1_000),
            ConnectionAction::CheckAt(_)
        ));
        drop(body);
        assert!(matches!(
            action_at(&state, 100),
            ConnectionAction::CheckAt(_)
        ));
        assert_eq!(action_at(&state, 121), ConnectionAction::CloseIdle);
    }

    #[test]
    fn http2_control_frames_do_not_start_the_header_timeout() {
        let state = Arc::new(ConnectionState::new(Instant::now()));
        drop(state.begin_request(true));
        state.record_read();
        assert!(matches!(
            action_at(&state, 60),
            ConnectionAction::CheckAt(_)
        ));
        assert_eq!(action_at(&state, 121), ConnectionAction::CloseIdle);
    }

    #[test]
    fn stalled_reader_is_aborted_during_a_request() {
        let state = Arc::new(ConnectionState::new(Instant::now()));
        let _request = state.begin_request(false);
        state.record_write(false);
        assert!(matches!(
            action_at(&state, 59),
            ConnectionAction::CheckAt(_)
        ));
        assert!(matches!(action_at(&state, 61), ConnectionAction::Abort(_)));
        state.record_write(true);
        assert!(matches!(
            action_at(&state, 61),
            ConnectionAction::CheckAt(_)
        ));
    }

    #[test]
    fn http2_client_is_aborted_only_while_a_chunk_is_pending() {
        let state = Arc::new(ConnectionState::new(Instant::now()));
        let request = state.begin_request(true);
        let mut first = request.chunk_tracker().unwrap();
        let mut second = request.chunk_tracker().unwrap();
        assert!(matches!(
            action_at(&state, 1_000),
            ConnectionAction::CheckAt(_)
        ));
        first.mark_pending();
        second.mark_pending();
        assert!(matches!(
            action_at(&state, 59),
            ConnectionAction::CheckAt(_)
        ));
        assert!(matches!(action_at(&state, 61), ConnectionAction::Abort(_)));
        first.mark_consumed();
        assert!(matches!(action_at(&state, 61), ConnectionAction::Abort(_)));
        drop(second);
        assert!(matches!(
            action_at(&state, 1_000),
            ConnectionAction::CheckAt(_)
        ));
        assert!(state.begin_request(false).chunk_tracker().is_none());
    }

    #[test]
    fn shutdown_waits_only_for_in_flight_requests() {
        let state = Arc::new(ConnectionState::new(Instant::now()));
        let action = |seconds| {
            state.check_shutdown(
                state.opened_at + Duration::from_secs(seconds),
                state.opened_at + Duration::from_secs(15),
            )
        };
        state.record_read();
        assert!(
            matches!(action(1), ConnectionAction::Abort(_)),
            "incomplete headers"
        );
        let request = state.begin_request(false);
        assert_eq!(
            action(1),
            ConnectionAction::CheckAt(state.opened_at + Duration::from_secs(2))
        );
        assert_eq!(action(15), ConnectionAction::FailPending);
        state.expire_deadline();
        assert!(matches!(action(15), ConnectionAction::Abort(_)));
        drop(request);
    }

    #[test]
    fn response_is_complete_once_fully_written() {
        let state = Arc::new(ConnectionState::new(Instant::now()));
        let request = state.begin_request(false);
        assert!(!state.is_mid_response());
        request.mark_response_started();
        assert!(state.is_mid_response());
        request.mark_response_complete();
        state.record_write(false);
        assert!(state.is_mid_response());
        state.record_write(true);
        assert!(!state.is_mid_response());
    }
}
