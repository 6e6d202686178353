//! The listener for the peer port: HTTP/2 with optional TLS, passing each request to one handler.
//!
//! A connection whose peer is unresponsive is closed within two seconds. There is normally one
//! connection per node and connection class. Beyond a limit, new connections wait in the kernel's
//! accept queue, and slow handshakes time out.
//!
//! Unauthenticated connections, which have not yet sent a request with the cluster secret, have a
//! much lower limit. When it is reached, the oldest one is closed, so clients without the secret
//! cannot lock peers out.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::AbortHandle;

use crate::rpc::Connection;
use crate::rpc::client::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES, PING_INTERVAL, PING_TIMEOUT, STREAM_WINDOW_BYTES,
};
use crate::rpc::timeouts::ScaledTimer;
use crate::rpc::transport_error::{certificate_hint, classify};
use crate::rpc::{PeerBody, PeerServer};

/// Maximum number of concurrent connections.
const MAX_CONNECTIONS: usize = 10_000;
/// Maximum number of concurrent requests per connection.
const MAX_STREAMS: u32 = 10_000;
/// Timeout for the first byte, and again for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`, for example when file descriptors are exhausted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Provides the TLS configuration. Called for each connection, so that renewed certificates take
/// effect.
pub type ServerTls = Arc<dyn Fn() -> Arc<rustls::ServerConfig> + Send + Sync>;

/// Serves `listener` until `closed` is true. Requests in flight at that point are aborted, and
/// their senders retry on another node.
///
/// `server` checks the cluster secret. At most `max_unauthenticated` connections may be open
/// without having presented it.
pub async fn serve<F, Fut>(
    listener: TcpListener,
    tls: Option<ServerTls>,
    server: Arc<PeerServer>,
    max_unauthenticated: u32,
    handler: F,
    mut closed: watch::Receiver<bool>,
) where
    F: Fn(Request<Incoming>) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Response<PeerBody>> + Send + 'static,
{
    let connection_permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let mut unauthenticated = UnauthenticatedConnections {
        limit: max_unauthenticated as usize,
        connections: VecDeque::new(),
    };

    loop {
        let accepted = tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => return,
            accepted = async {
                let permit = connection_permits.clone().acquire_owned().await.expect("the semaphore is never closed");
                listener.accept().await.map(|(stream, peer)| (permit, stream, peer))
            } => accepted,
        };

        match accepted {
            Ok((permit, stream, peer)) => {
                let handler = handler.clone();
                let tls = tls.clone();
                let server = server.clone();
                let mut closed = closed.clone();
                let is_authenticated = Arc::new(AtomicBool::new(false));
                let auth = ConnectionAuth {
                    server: server.clone(),
                    is_authenticated: is_authenticated.clone(),
                };
                let connection_guard = server.track_connection();

                let task = tokio::spawn(async move {
                    let result = tokio::select! {
                        _ = closed.wait_for(|closed| *closed) => Ok(()),
                        result = serve_connection(stream, tls, auth, handler) => result,
                    };
                    if let Err(error) = result {
                        match certificate_hint(classify(&error))
                            .filter(|_| server.should_log_rejection())
                        {
                            Some(hint) => tracing::warn!(%peer, %error, "{hint}"),
                            None => tracing::debug!(%peer, %error, "peer connection failed"),
                        }
                    }
                    drop((permit, connection_guard));
                });
                unauthenticated.insert(is_authenticated, task.abort_handle());
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept peer connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Connections that have not yet presented the cluster secret, oldest first.
struct UnauthenticatedConnections {
    limit: usize,
    connections: VecDeque<(Arc<AtomicBool>, AbortHandle)>,
}

impl UnauthenticatedConnections {
    fn insert(&mut self, is_authenticated: Arc<AtomicBool>, connection: AbortHandle) {
        if self.connections.len() >= self.limit {
            self.connections.retain(|(is_authenticated, connection)| {
                !is_authenticated.load(Ordering::Relaxed) && !connection.is_finished()
            });
        }
        if self.connections.len() >= self.limit
            && let Some((_, oldest)) = self.connections.pop_front()
        {
            oldest.abort();
        }
        self.connections.push_back((is_authenticated, connection));
    }
}

/// The authentication state of one connection.
struct ConnectionAuth {
    server: Arc<PeerServer>,
    is_authenticated: Arc<AtomicBool>,
}

impl ConnectionAuth {
    fn observe(&self, request: &Request<Incoming>) {
        if !self.is_authenticated.load(Ordering::Relaxed)
            && self.server.has_valid_secret(request.headers())
        {
            self.is_authenticated.store(true, Ordering::Relaxed);
        }
    }
}

async fn serve_connection<F, Fut>(
    stream: TcpStream,
    tls: Option<ServerTls>,
    auth: ConnectionAuth,
    handler: F,
) -> io::Result<()>
where
    F: Fn(Request<Incoming>) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Response<PeerBody>> + Send + 'static,
{
    stream.set_nodelay(true)?;
    tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.readable())
        .await
        .map_err(|_| io::ErrorKind::TimedOut)??;
    match tls {
        None => serve_http2(stream, auth, handler).await,
        Some(tls) => {
            let accepting = tokio_rustls::TlsAcceptor::from(tls()).accept(stream);
            let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, accepting)
                .await
                .map_err(|_| io::ErrorKind::TimedOut)??;
            serve_http2(stream, auth, handler).await
        }
    }
}

/// Serves one established connection without TLS, until the peer closes it.
///
/// # Errors
///
/// Fails if the connection breaks or the peer violates the HTTP/2 protocol.
pub async fn serve_stream(stream: Box<dyn Connection>, server: Arc<PeerServer>) -> io::Result<()> {
    let _connection_guard = server.track_connection();
    let auth = ConnectionAuth {
        server: server.clone(),
        is_authenticated: Arc::default(),
    };
    let handler = move |request| {
        let server = server.clone();
        async move { server.handle(request).await }
    };
    serve_http2(stream, auth, handler).await
}

async fn serve_http2<T, F, Fut>(stream: T, auth: ConnectionAuth, handler: F) -> io::Result<()>
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Fn(Request<Incoming>) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Response<PeerBody>> + Send + 'static,
{
    let timer = ScaledTimer(auth.server.timeouts());
    let service = service_fn(move |request| {
        auth.observe(&request);
        let response = handler(request);
        async move { Ok::<_, Infallible>(response.await) }
    });
    http2::Builder::new(TokioExecutor::new())
        .timer(timer)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .max_send_buf_size(STREAM_WINDOW_BYTES as usize)
        .max_concurrent_streams(MAX_STREAMS)
        // While this process is paused, peers send and cancel ten heartbeats per second per shard.
        // By default, hyper treats twenty such resets as an attack.
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service)
        .await
        .map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use model::NodeId;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::rpc::client::Runtimes;
    use crate::rpc::{ConnectionClass, PeerClient, PeerSecurity, full_body};

    #[tokio::test]
    async fn idle_unauthenticated_connections_do_not_lock_out_peers() {
        let security = PeerSecurity {
            secret: Some("of the cluster".into()),
            tls: None,
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let node = NodeId(2);
        let (_open, closed) = watch::channel(false);
        let handler = |_: Request<Incoming>| async { Response::new(full_body("")) };
        tokio::spawn(serve(
            listener,
            None,
            PeerServer::new(security.clone()),
            2,
            handler,
            closed,
        ));

        let peers = PeerClient::new(
            NodeId(1),
            security,
            Arc::new(crate::rpc::TcpNetwork),
            Runtimes::current(),
            Arc::default(),
        );
        peers.set_address(node, &address.to_string());
        peers
            .call(node, ConnectionClass::Log, "/", "")
            .await
            .unwrap();
        peers
            .ensure_connected(node, ConnectionClass::Log)
            .await
            .unwrap();
        let before = peers.connection_times();
        assert!(!before.is_empty());

        let mut silent = Vec::new();
        for _ in 0..3 {
            silent.push(TcpStream::connect(address).await.unwrap());
        }

        // The connection must close before its handshake timeout, with either EOF or an error.
        let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT / 2, silent[0].read(&mut [0]))
            .await
            .expect("the oldest unauthenticated connection is closed");

        peers
            .call(node, ConnectionClass::Files, "/", "")
            .await
            .unwrap();
        peers
            .ensure_connected(node, ConnectionClass::Log)
            .await
            .unwrap();
        assert!(
            peers.connection_times().contains(&before[0]),
            "an authenticated connection stays open"
        );
    }

    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;

    /// Encodes an HTTP/2 frame (RFC 9113).
    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        [
            &[0, 0, payload.len() as u8, kind, flags][..],
            &stream.to_be_bytes(),
            payload,
        ]
        .concat()
    }

    fn preface() -> Vec<u8> {
        [
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            frame(SETTINGS, 0, 0, &[]),
        ]
        .concat()
    }

    #[tokio::test]
    async fn truncated_request_from_an_unresponsive_peer_is_an_error() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut peer = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        // The headers of `POST /` over http, and part of its body.
        peer.write_all(
            &[
                preface(),
                frame(HEADERS, 4, 1, &[0x83, 0x86, 0x84]),
                frame(DATA, 0, 1, b"half"),
            ]
            .concat(),
        )
        .await
        .unwrap();
        let (_open, closed) = watch::channel(false);
        let (body_tx, mut bodies) = tokio::sync::mpsc::channel(1);
        let handler = move |request: Request<Incoming>| {
            body_tx.try_send(request.into_body()).unwrap();
            std::future::pending::<Response<PeerBody>>()
        };
        tokio::spawn(serve(
            listener,
            None,
            PeerServer::new(PeerSecurity::default()),
            2,
            handler,
            closed,
        ));
        let read = crate::rpc::read_to_end(bodies.recv().await.unwrap(), 100).await;
        assert!(read.is_err(), "{read:?}");
    }

    /// All frames are sent before the server reads the first.
    #[tokio::test]
    async fn requests_cancelled_during_a_process_pause_do_not_close_the_connection() {
        // A complete `GET /` over http, and a reset with CANCEL.
        let get = |stream| frame(HEADERS, 5, stream, &[0x82, 0x86, 0x84]);
        let cancel = |stream| frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]);
        let mut sent = preface();
        sent.extend(
            (1..400)
                .step_by(2)
                .flat_map(|stream| [get(stream), cancel(stream)].concat())
                .chain(get(401)),
        );

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut peer = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        peer.write_all(&sent).await.unwrap();
        let (_open, closed) = watch::channel(false);
        let handler = |_: Request<Incoming>| async { Response::new(full_body("")) };
        tokio::spawn(serve(
            listener,
            None,
            PeerServer::new(PeerSecurity::default()),
            2,
            handler,
            closed,
        ));
        loop {
            let length_and_type = peer.read_u32().await.unwrap();
            let _flags = peer.read_u8().await.unwrap();
            let stream = peer.read_u32().await.unwrap();
            assert_ne!(length_and_type as u8, GOAWAY);
            if (length_and_type as u8, stream) == (HEADERS, 401) {
                return;
            }
            peer.read_exact(&mut vec![0; length_and_type as usize >> 8])
                .await
                .unwrap();
        }
    }
}
