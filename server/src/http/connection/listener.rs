//! Client listener: accept loop, connection limits and timeouts.
//!
//! HTTP/1.1 and HTTP/2 share one port, with or without TLS. A connection is closed if its request
//! headers are late, if it is idle for too long, or if the client stops reading. A request body
//! fails if it is too slow. This bounds how many sockets a slow client can hold, and for how long.
//!
//! A connection counts against the limit from its first authenticated request (see `net::slots`).
//! Probes are therefore served beyond the limit, so that a busy node is not mistaken for a dead one.
//!
//! Plain writes are served by `fast_path`. The first request of any other kind moves
//! the connection to hyper. An idle HTTP/1 connection moves back, which frees hyper's buffers.
//!
//! Every request whose headers have arrived gets a response, even if it is still running at the
//! shutdown deadline. A truncated response ends with a TCP reset, so that no client mistakes it for
//! a complete one.

use std::convert::Infallible;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::Instant;

use super::body_limits::{BodyTimeouts, BoxError, HTTP2_SEND_BUFFER_BYTES};
use super::dispatch::request_is_http2;
use super::fast_path::{UnprocessedInput, serve_fast_path};
use super::socket::TrackedSocket;
use crate::http::access::revocation::ConnectionLogin;
use crate::http::services::HttpServices;
use crate::net::accept::{AcceptedConnection, accept_connections, wait_for_shutdown};
use crate::net::connection_state::{ConnectionAction, ConnectionState, SHUTDOWN_HEADER_GRACE};
use crate::net::limits::ConnectionLimits;
use crate::net::tls::ReloadableTls;
use crate::net::tls_handshake::HandshakeLimiter;

/// Time allowed for sending error responses after the shutdown deadline.
const FINAL_RESPONSE_GRACE: Duration = Duration::from_secs(1);

/// Maximum number of concurrent streams per HTTP/2 connection.
const HTTP2_MAX_STREAMS: u32 = 128;
/// Maximum size of the headers of a request, including its URL.
const MAX_HEADER_BYTES: u32 = 64 << 10;
/// Time without a request after which an HTTP/1 connection leaves hyper.
const HYPER_IDLE_TIME: Duration = Duration::from_secs(1);
/// Interval between HTTP/2 keep-alive pings.
const HTTP2_PING_INTERVAL: Duration = Duration::from_secs(30);

/// Serves clients on `listener` until `shutdown` yields a deadline, then drains in-flight requests
/// until that deadline.
pub async fn serve(
    listener: TcpListener,
    services: HttpServices,
    limits: ConnectionLimits,
    shutdown: watch::Receiver<Option<Instant>>,
) {
    let services = Arc::new(services);
    let protocols = Arc::new(Protocols::new());
    let handshakes = Arc::new(HandshakeLimiter::new());
    let slots = limits.pool.add_port(
        limits.connections,
        limits.unauthenticated_connections,
        services.metrics.evicted_connections(),
    );

    let serve = |accepted: AcceptedConnection| {
        let max_age = with_jitter(limits.max_age, accepted.peer);
        let state = Arc::new(ConnectionState::new(Instant::now()).with_max_age(max_age));
        accepted.slot.set_http_state(state.clone());
        let connection = Connection {
            state,
            login: Arc::new(ConnectionLogin::new(accepted.slot, accepted.peer.ip())),
            services: services.clone(),
            limits: limits.clone(),
            protocols: protocols.clone(),
            handshakes: handshakes.clone(),
            shutdown: accepted.shutdown,
        };
        connection.serve(accepted.stream, accepted.peer)
    };
    let mut connections = accept_connections("HTTP", listener, slots, shutdown, serve).await;

    services.ingest.drain();
    if !connections.wait_until_closed(Duration::ZERO).await {
        tracing::warn!("drain timeout exceeded; failing in-flight requests with 503");
        connections
            .wait_until_closed(2 * FINAL_RESPONSE_GRACE)
            .await;
    }
}

/// Returns between half and all of `max_age`, so that clients that connected together do not reconnect
/// together.
fn with_jitter(max_age: Duration, peer: SocketAddr) -> Duration {
    let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(peer);
    max_age.mul_f64(0.5 + 0.5 * hash as f64 / u64::MAX as f64)
}

/// hyper's settings for both versions of HTTP. Its builder that detects the version cannot limit
/// the size of HTTP/1 headers.
struct Protocols {
    http1: http1::Builder,
    http2: http2::Builder<TokioExecutor>,
}

impl Protocols {
    fn new() -> Protocols {
        let mut http1 = http1::Builder::new();
        // Disable hyper's header timeout, which also runs while a connection is idle.
        // `ConnectionState` distinguishes the two cases.
        http1
            .timer(TokioTimer::new())
            .header_read_timeout(None)
            .max_header_size(MAX_HEADER_BYTES as usize)
            .half_close(true);

        let mut http2 = http2::Builder::new(TokioExecutor::new());
        http2
            .timer(TokioTimer::new())
            .max_concurrent_streams(HTTP2_MAX_STREAMS)
            // A proxy may reset all of its streams while this process is paused.
            .max_pending_accept_reset_streams(HTTP2_MAX_STREAMS as usize)
            .max_send_buf_size(HTTP2_SEND_BUFFER_BYTES)
            .max_header_list_size(MAX_HEADER_BYTES)
            .keep_alive_interval(HTTP2_PING_INTERVAL);
        Protocols { http1, http2 }
    }
}

struct Connection {
    state: Arc<ConnectionState>,
    login: Arc<ConnectionLogin>,
    services: Arc<HttpServices>,
    limits: ConnectionLimits,
    protocols: Arc<Protocols>,
    handshakes: Arc<HandshakeLimiter>,
    shutdown: watch::Receiver<Option<Instant>>,
}

impl Connection {
    async fn serve(self, stream: TcpStream, peer: SocketAddr) {
        // Responses are small and latency-sensitive.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, %peer, "failed to set TCP_NODELAY");
        }
        match self.services.tls.clone() {
            // Boxed, so that a connection holds only the future that it uses.
            Some(tls) => Box::pin(self.serve_tls(&tls, stream, peer)).await,
            None => Box::pin(self.serve_stream(stream, |stream| stream, peer)).await,
        }
    }

    async fn serve_tls(&self, tls: &Arc<ReloadableTls>, stream: TcpStream, peer: SocketAddr) {
        let mut shutdown = self.shutdown.clone();
        let handshake = tokio::select! {
            handshake = tokio::time::timeout(self.limits.header_timeout, self.handshakes.accept(tls, stream)) => handshake,
            // No request has been received yet.
            _ = wait_for_shutdown(&mut shutdown) => return,
        };
        match handshake {
            Ok(Ok(stream)) => {
                self.serve_stream(Box::new(stream), |stream| stream.get_ref().0, peer)
                    .await
            }
            Ok(Err(error)) => tracing::debug!(%peer, %error, "TLS handshake failed"),
            Err(_) => tracing::debug!(%peer, "TLS handshake timed out"),
        }
    }

    /// Serves requests on `stream` and enforces its timeouts. `tcp` returns the underlying TCP
    /// stream.
    async fn serve_stream<S>(&self, stream: S, tcp: fn(&S) -> &TcpStream, peer: SocketAddr)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let _connection_guard = self.services.metrics.track_connection();
        let state = &self.state;
        let mut served = pin!(self.serve_requests(TrackedSocket::new(
            stream,
            tcp,
            state.clone(),
            self.login.slot.clone(),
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

    /// Serves writes on the fast path, and passes the connection to hyper for other requests.
    async fn serve_requests<S>(&self, mut socket: TrackedSocket<S>) -> Result<(), BoxError>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut is_new = true;
        while let Some(mut unprocessed) = serve_fast_path(
            &mut TokioIo::new(&mut socket),
            &self.services,
            &self.state,
            &self.login,
        )
        .await?
        {
            unprocessed.is_http2 &= std::mem::take(&mut is_new);
            // Boxed, because device connections stay on the fast path and never need this large future.
            match Box::pin(self.serve_with_hyper(socket, unprocessed)).await? {
                Some(idle) => socket = idle,
                None => break,
            }
        }
        Ok(())
    }

    /// Serves requests until the connection ends, or returns its socket when it is idle.
    async fn serve_with_hyper<S>(
        &self,
        mut socket: TrackedSocket<S>,
        unprocessed: UnprocessedInput,
    ) -> Result<Option<TrackedSocket<S>>, BoxError>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        socket.push_back(unprocessed.bytes);
        let drain_permit = Mutex::new(unprocessed.drain_permit);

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
            let login = self.login.clone();
            async move {
                Ok::<_, Infallible>(
                    services
                        .handle_request(request, body_timeouts, &login, guard)
                        .await,
                )
            }
        });

        if unprocessed.is_http2 {
            let served = pin!(self.protocols.http2.serve_connection(socket, service));
            return self
                .run_hyper(served, |served| served.graceful_shutdown())
                .await
                .map(|()| None);
        }

        let mut served = self.protocols.http1.serve_connection(socket, service);
        let running = self.run_hyper(Pin::new(&mut served), |served| served.graceful_shutdown());
        tokio::select! {
            biased;
            result = running => return result.map(|()| None),
            () = self.wait_until_idle() => {}
        }

        let http1::Parts {
            io: mut socket,
            read_buf,
            ..
        } = served.into_parts();
        if socket.is_shut_down() {
            // hyper was closing it. Further input may be the rest of a body, and is not a request.
            TokioIo::new(socket).shutdown().await?;
            return Ok(None);
        }
        socket.push_back(Bytes::copy_from_slice(&read_buf));
        Ok(Some(socket))
    }

    /// Completes when the connection has had no request for [`HYPER_IDLE_TIME`].
    async fn wait_until_idle(&self) {
        loop {
            tokio::time::sleep(HYPER_IDLE_TIME).await;
            if self
                .state
                .idle_since()
                .is_some_and(|since| since.elapsed() >= HYPER_IDLE_TIME)
            {
                return;
            }
        }
    }

    /// Runs hyper's connection `served`, and calls `shut_down` on it once it should close.
    async fn run_hyper<C: Future<Output = hyper::Result<()>>>(
        &self,
        mut served: Pin<&mut C>,
        shut_down: fn(Pin<&mut C>),
    ) -> Result<(), BoxError> {
        // Poll hyper first, so that the pushed-back request is in flight before graceful shutdown
        // starts.
        tokio::select! {
            biased;
            result = served.as_mut() => return Ok(result?),
            () = self.state.wait_closing() => shut_down(served.as_mut()),
        }
        Ok(served.await?)
    }
}
