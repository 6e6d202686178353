//! Client listener: accept loop, connection limits and timeouts.
//!
//! HTTP/1.1 and HTTP/2 share one port, with or without TLS. A connection is closed if its request
//! headers are late, if it is idle for too long, or if the client stops reading. A request body
//! fails if it is too slow. This bounds how many sockets a slow client can hold, and for how long.
//!
//! Beyond the connection limit, a few short-lived overflow connections serve probes only, so that a
//! busy node is not mistaken for a dead one.
//!
//! Plain writes are served by `http::write::fast_path`. The first request of any other kind moves
//! the connection to hyper permanently.
//!
//! Every request whose headers have arrived gets a response, even if it is still running at the
//! shutdown deadline. A truncated response ends with a TCP reset, so that no client mistakes it for
//! a complete one.

use std::borrow::Cow;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::body_limits::{BodyTimeouts, BoxError, HTTP2_SEND_BUFFER_BYTES};
use super::dispatch::request_is_http2;
use super::services::HttpServices;
use super::socket::TrackedSocket;
use super::write::fast_path::serve_fast_path;
use crate::net::connection_state::{ConnectionAction, ConnectionState, SHUTDOWN_HEADER_GRACE};
use crate::net::limits::ConnectionLimits;
use crate::net::overflow_slots::OverflowSlots;
use crate::net::tls_handshake::HandshakeLimiter;

/// Maximum number of overflow connections. They are further limited to a tenth of the connection
/// limit plus one, because they use file descriptors too.
const MAX_OVERFLOW_CONNECTIONS: u32 = 100;
/// Maximum lifetime of an overflow connection.
const OVERFLOW_CONNECTION_LIFETIME: Duration = Duration::from_secs(2);
/// Time allowed for sending error responses after the shutdown deadline.
const FINAL_RESPONSE_GRACE: Duration = Duration::from_secs(1);

/// Delay after a failed `accept`, for example when file descriptors are exhausted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of concurrent streams per HTTP/2 connection.
const HTTP2_MAX_STREAMS: u32 = 128;
/// Maximum size of HTTP/2 request headers. Matches hyper's limit for HTTP/1.1.
const HTTP2_MAX_HEADER_BYTES: u32 = 400 << 10;
/// Interval between HTTP/2 keep-alive pings.
const HTTP2_PING_INTERVAL: Duration = Duration::from_secs(30);

/// Serves clients on `listener` until `shutdown` yields a deadline, then drains in-flight requests
/// until that deadline.
pub async fn serve(
    listener: TcpListener,
    services: HttpServices,
    limits: ConnectionLimits,
    mut shutdown: watch::Receiver<Option<Instant>>,
) {
    let services = Arc::new(services);
    let mut builder = auto::Builder::new(TokioExecutor::new());
    // Disable hyper's header timeout, which also runs while a connection is idle. `ConnectionState`
    // distinguishes the two cases.
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(None)
        .half_close(true);

    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(HTTP2_MAX_STREAMS)
        // A proxy may reset all of its streams while this process is paused.
        .max_pending_accept_reset_streams(HTTP2_MAX_STREAMS as usize)
        .max_send_buf_size(HTTP2_SEND_BUFFER_BYTES)
        .max_header_list_size(HTTP2_MAX_HEADER_BYTES)
        .keep_alive_interval(HTTP2_PING_INTERVAL);
    let builder = Arc::new(builder);

    let handshakes = Arc::new(HandshakeLimiter::new());
    let slots = Arc::new(Semaphore::new(limits.connections as usize));
    // At the connection limit, shorten the idle timeout to free up slots.
    let limits_when_full = ConnectionLimits {
        idle_timeout: limits.idle_timeout.min(limits.header_timeout),
        ..limits.clone()
    };
    let mut overflow =
        OverflowSlots::new(MAX_OVERFLOW_CONNECTIONS.min(limits.connections / 10 + 1));

    let deadline = loop {
        let accepted = tokio::select! {
            biased;
            deadline = wait_for_shutdown(&mut shutdown) => break deadline,
            accepted = async {
                let (stream, peer) = listener.accept().await?;
                let (permit, exceeded_limit) = match slots.clone().try_acquire_owned() {
                    Ok(permit) => (permit, None),
                    Err(_) => (overflow.acquire().await, Some(limits.connections)),
                };
                Ok::<_, io::Error>((permit, exceeded_limit, stream, peer))
            } => accepted,
        };

        match accepted {
            Ok((permit, exceeded_limit, stream, peer)) => {
                let state = Arc::new(ConnectionState::new(Instant::now()));
                let connection = Connection {
                    state: state.clone(),
                    services: services.clone(),
                    limits: limits.clone(),
                    limits_when_full: limits_when_full.clone(),
                    slots: slots.clone(),
                    exceeded_limit,
                    builder: builder.clone(),
                    handshakes: handshakes.clone(),
                    shutdown: shutdown.clone(),
                };

                let task = tokio::spawn(async move {
                    match exceeded_limit {
                        None => connection.serve(stream, peer).await,
                        // Box this cold path to keep the future of every other connection small.
                        Some(_) => drop(
                            tokio::time::timeout(
                                OVERFLOW_CONNECTION_LIFETIME,
                                Box::pin(connection.serve(stream, peer)),
                            )
                            .await,
                        ),
                    }
                    drop(permit);
                });
                if exceeded_limit.is_some() {
                    overflow.register(state, task.abort_handle());
                }
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    };

    drop(listener);
    services.ingest.drain();
    let mut all_closed = pin!(slots.acquire_many(limits.connections));
    if tokio::time::timeout_at(deadline, all_closed.as_mut())
        .await
        .is_err()
    {
        tracing::warn!("drain timeout exceeded; failing in-flight requests with 503");
        // Each connection closes itself. Any that is late is closed by the process exit.
        let _ = tokio::time::timeout_at(deadline + 2 * FINAL_RESPONSE_GRACE, all_closed).await;
    }
}

/// Waits for shutdown to start and returns the drain deadline.
async fn wait_for_shutdown(shutdown: &mut watch::Receiver<Option<Instant>>) -> Instant {
    let shutdown_signal = shutdown
        .wait_for(Option::is_some)
        .await
        .map(|deadline| *deadline);
    // If the sender was dropped, shut down immediately.
    shutdown_signal.ok().flatten().unwrap_or_else(Instant::now)
}

struct Connection {
    state: Arc<ConnectionState>,
    services: Arc<HttpServices>,
    limits: ConnectionLimits,
    /// Limits that apply while `slots` is exhausted.
    limits_when_full: ConnectionLimits,
    slots: Arc<Semaphore>,
    /// The connection limit, if this is an overflow connection.
    exceeded_limit: Option<u32>,
    builder: Arc<auto::Builder<TokioExecutor>>,
    handshakes: Arc<HandshakeLimiter>,
    shutdown: watch::Receiver<Option<Instant>>,
}

impl Connection {
    async fn serve(self, stream: TcpStream, peer: SocketAddr) {
        // Responses are small and latency-sensitive.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, %peer, "failed to set TCP_NODELAY");
        }
        let Some(tls) = self.services.tls.clone() else {
            return self.serve_stream(stream, |stream| stream, peer).await;
        };
        let mut shutdown = self.shutdown.clone();
        let handshake = tokio::select! {
            handshake = tokio::time::timeout(self.limits.header_timeout, self.handshakes.accept(&tls, stream)) => handshake,
            // No request has been received yet.
            _ = wait_for_shutdown(&mut shutdown) => return,
        };
        match handshake {
            Ok(Ok(stream)) => {
                self.serve_stream(stream, |stream| stream.get_ref().0, peer)
                    .await
            }
            Ok(Err(error)) => tracing::debug!(%peer, %error, "TLS handshake failed"),
            Err(_) => tracing::debug!(%peer, "TLS handshake timed out"),
        }
    }

    /// Serves requests on `stream` and enforces its timeouts. `tcp` returns the underlying TCP
    /// stream.
    async fn serve_stream<S>(self, stream: S, tcp: fn(&S) -> &TcpStream, peer: SocketAddr)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let _connection_guard = self.services.metrics.track_connection();
        let state = &self.state;
        let mut served = pin!(self.serve_requests(TrackedSocket::new(
            stream,
            tcp,
            state.clone(),
            self.services.clone()
        )));
        let mut check = pin!(tokio::time::sleep_until(state.first_check_at(&self.limits)));

        // Create this future once, since the loop is polled twice per request.
        let mut shutdown = self.shutdown.clone();
        let mut shutdown_signal = pin!(wait_for_shutdown(&mut shutdown));
        let mut deadline = None;

        loop {
            tokio::select! {
                biased;
                // Poll this first. A client that always has another request ready would make
                // `served` use up the task's cooperative budget.
                at = shutdown_signal.as_mut(), if deadline.is_none() => {
                    deadline = Some(at);
                    state.close();
                    check.as_mut().reset(at.min(Instant::now() + SHUTDOWN_HEADER_GRACE));
                }
                result = served.as_mut() => {
                    if let Err(error) = result {
                        tracing::debug!(%peer, %error, "connection closed with error");
                    }
                    break;
                }
                () = check.as_mut() => {
                    let now = Instant::now();
                    let action = match deadline {
                        Some(deadline) => state.check_shutdown(now, deadline),
                        None if self.slots.available_permits() == 0 => state.check_timeouts(now, &self.limits_when_full),
                        None => state.check_timeouts(now, &self.limits),
                    };
                    match action {
                        ConnectionAction::CheckAt(at) => check.as_mut().reset(at),
                        ConnectionAction::FailPending => {
                            state.expire_deadline();
                            check.as_mut().reset(now + FINAL_RESPONSE_GRACE);
                        }
                        ConnectionAction::CloseIdle if !state.is_closing() => {
                            state.close();
                            check.as_mut().reset(now + self.limits.header_timeout);
                        }
                        ConnectionAction::CloseIdle => break,
                        ConnectionAction::Abort(reason) => {
                            tracing::debug!(%peer, reason, "connection aborted");
                            break;
                        }
                    }
                }
            }
        }
    }

    /// Serves writes on the fast path, and passes the connection to hyper at the first other
    /// request.
    async fn serve_requests<S>(&self, mut socket: TrackedSocket<S>) -> Result<(), BoxError>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut builder = Cow::Borrowed(&*self.builder);
        let drain_permit = Mutex::new(None);
        if self.exceeded_limit.is_none() {
            let Some(unprocessed) =
                serve_fast_path(&mut TokioIo::new(&mut socket), &self.services, &self.state)
                    .await?
            else {
                return Ok(());
            };
            socket.push_back(unprocessed.bytes);
            *drain_permit.lock() = unprocessed.drain_permit;
            if !unprocessed.is_first {
                // The HTTP/2 preface is valid only at the start of a connection, not after a
                // request that a proxy has forwarded.
                builder = Cow::Owned(builder.into_owned().http1_only());
            }
        }

        let service = service_fn(|mut request: Request<Incoming>| {
            if let Some(drain_permit) = drain_permit.lock().take() {
                request.extensions_mut().insert(drain_permit);
            }
            let services = self.services.clone();
            let guard = self.state.begin_request(request_is_http2(&request));
            let ConnectionLimits {
                min_body_bytes: bytes,
                body_window: window,
                body_timeout: total,
                ..
            } = self.limits;
            let body_timeouts = BodyTimeouts {
                min_bytes: bytes,
                window,
                total,
            };
            let exceeded_limit = self.exceeded_limit;
            async move {
                Ok::<_, Infallible>(
                    services
                        .handle_request(request, body_timeouts, exceeded_limit, guard)
                        .await,
                )
            }
        });

        // Boxed, because device connections stay on the fast path and never need this large future.
        let mut served = Box::pin(builder.serve_connection(socket, service));
        // Poll hyper first, so that the pushed-back request is in flight before graceful shutdown
        // starts.
        tokio::select! {
            biased;
            result = served.as_mut() => return result,
            () = self.state.wait_closing() => served.as_mut().graceful_shutdown(),
        }
        served.await
    }
}
