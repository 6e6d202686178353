//! The port that peers reach: HTTP/2, with or without TLS, each request handed to one function.
//!
//! A connection whose other side shows no sign of life is closed within two seconds. There are as many connections as
//! there are nodes and lanes; beyond a bound new ones wait in the kernel's queue, and a handshake that takes too long
//! is given up. Strangers, who have asked nothing yet with the cluster's secret, have few of the places: where all of those are taken, the
//! one that came first gives up its own. So nobody without the secret keeps peers out.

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
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::AbortHandle;

use crate::peer::client::{CONNECTION_WINDOW_BYTES, FRAME_BYTES, PING_AFTER, PING_TIMEOUT, STREAM_WINDOW_BYTES};
use crate::peer::failure::about_certificates;
use crate::peer::{PeerBody, PeerDoor};

/// Connections at once.
const MAX_CONNECTIONS: usize = 10_000;
/// Requests of one connection at once.
const MAX_STREAMS: u32 = 10_000;
/// How long the first byte may take, and a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// After a failed `accept` (no file descriptors left, say) the loop waits so long.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// What the next connection is encrypted with: asked each time, so that renewed files take effect.
pub type ServerTls = Arc<dyn Fn() -> Arc<rustls::ServerConfig> + Send + Sync>;

/// Answers on `listener` until `closed` is true; what is under way then is cut off, and whoever asked asks another. `door` knows the
/// secret, and so many `strangers` may be connected at once.
pub async fn serve<F, Fut>(
    listener: TcpListener,
    tls: Option<ServerTls>,
    door: Arc<PeerDoor>,
    strangers: u32,
    answer: F,
    mut closed: watch::Receiver<bool>,
) where
    F: Fn(Request<Incoming>) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Response<PeerBody>> + Send + 'static,
{
    let free = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let mut strangers = Strangers { most: strangers as usize, connections: VecDeque::new() };
    loop {
        let accepted = tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => return,
            accepted = async {
                let place = free.clone().acquire_owned().await.expect("the semaphore is never closed");
                listener.accept().await.map(|(stream, peer)| (place, stream, peer))
            } => accepted,
        };
        match accepted {
            Ok((place, stream, peer)) => {
                let (answer, tls, door, mut closed) = (answer.clone(), tls.clone(), door.clone(), closed.clone());
                let is_peer = Arc::new(AtomicBool::new(false));
                let caller = Caller { door: door.clone(), is_peer: is_peer.clone() };
                let counted = door.note_connection();
                let task = tokio::spawn(async move {
                    let served = tokio::select! {
                        _ = closed.wait_for(|closed| *closed) => Ok(()),
                        served = connection(stream, tls, caller, answer) => served,
                    };
                    if let Err(error) = served {
                        match about_certificates(&error.to_string()).filter(|_| door.may_tell()) {
                            Some(way_out) => tracing::warn!(%peer, %error, "{way_out}"),
                            None => tracing::debug!(%peer, %error, "a peer's connection broke"),
                        }
                    }
                    drop((place, counted));
                });
                strangers.take_in(is_peer, task.abort_handle());
            }
            Err(error) => {
                tracing::warn!(%error, "could not accept a peer's connection");
                tokio::time::sleep(ACCEPT_AGAIN).await;
            }
        }
    }
}

/// Connections over which nobody has shown yet that he is a peer; the oldest first.
struct Strangers {
    most: usize,
    connections: VecDeque<(Arc<AtomicBool>, AbortHandle)>,
}

impl Strangers {
    fn take_in(&mut self, is_peer: Arc<AtomicBool>, connection: AbortHandle) {
        if self.connections.len() >= self.most {
            self.connections.retain(|(is_peer, connection)| !is_peer.load(Ordering::Relaxed) && !connection.is_finished());
        }
        if self.connections.len() >= self.most
            && let Some((_, oldest)) = self.connections.pop_front()
        {
            oldest.abort();
        }
        self.connections.push_back((is_peer, connection));
    }
}

/// Who is at the other end of a connection.
struct Caller {
    door: Arc<PeerDoor>,
    is_peer: Arc<AtomicBool>,
}

impl Caller {
    fn asks(&self, request: &Request<Incoming>) {
        if !self.is_peer.load(Ordering::Relaxed) && self.door.is_trusted(request.headers()) {
            self.is_peer.store(true, Ordering::Relaxed);
        }
    }
}

async fn connection<F, Fut>(stream: TcpStream, tls: Option<ServerTls>, caller: Caller, answer: F) -> io::Result<()>
where
    F: Fn(Request<Incoming>) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Response<PeerBody>> + Send + 'static,
{
    stream.set_nodelay(true)?;
    tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.readable()).await.map_err(|_| io::ErrorKind::TimedOut)??;
    match tls {
        None => talk(stream, caller, answer).await,
        Some(tls) => {
            let accepting = tokio_rustls::TlsAcceptor::from(tls()).accept(stream);
            let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, accepting).await.map_err(|_| io::ErrorKind::TimedOut)??;
            talk(stream, caller, answer).await
        }
    }
}

async fn talk<T, F, Fut>(stream: T, caller: Caller, answer: F) -> io::Result<()>
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Fn(Request<Incoming>) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Response<PeerBody>> + Send + 'static,
{
    let service = service_fn(move |request| {
        caller.asks(&request);
        let answering = answer(request);
        async move { Ok::<_, Infallible>(answering.await) }
    });
    http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .max_send_buf_size(STREAM_WINDOW_BYTES as usize)
        .max_concurrent_streams(MAX_STREAMS)
        // While this node pauses, heartbeats come and are given up, ten a second for each shard. hyper takes twenty for an attack.
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .keep_alive_interval(PING_AFTER)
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
    use crate::peer::client::Runtimes;
    use crate::peer::{Lane, PeerSecurity, Peers, whole};

    #[tokio::test]
    async fn whoever_says_nothing_keeps_no_peer_out() {
        let security = PeerSecurity { secret: Some("of the cluster".into()), tls: None };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, node) = (listener.local_addr().unwrap(), NodeId(2));
        let (_open, closed) = watch::channel(false);
        let answer = |_: Request<Incoming>| async { Response::new(whole("")) };
        tokio::spawn(serve(listener, None, PeerDoor::new(security.clone()), 2, answer, closed));
        let peers = Peers::new(NodeId(1), security, Runtimes::here());
        peers.found_at(node, &address.to_string());
        peers.call(node, Lane::Log, "/", "").await.unwrap();
        let before = peers.reach(node, Lane::Log).await.unwrap();

        let mut silent = Vec::new();
        for _ in 0..3 {
            silent.push(TcpStream::connect(address).await.unwrap());
        }
        // Sooner than for its silence. It ends one way or another.
        let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT / 2, silent[0].read(&mut [0])).await.expect("the first gives up its place");
        peers.call(node, Lane::Files, "/", "").await.unwrap();
        assert_eq!(peers.reach(node, Lane::Log).await.unwrap(), before, "a peer keeps its own");
    }

    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;

    /// A frame by hand (RFC 9113).
    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, flags][..], &stream.to_be_bytes(), payload].concat()
    }

    fn preface() -> Vec<u8> {
        [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(SETTINGS, 0, 0, &[])].concat()
    }

    #[tokio::test]
    async fn half_a_request_of_a_peer_that_falls_silent_is_not_taken_for_the_whole() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        // The head of `POST /` over http, and a part of its body.
        peer.write_all(&[preface(), frame(HEADERS, 4, 1, &[0x83, 0x86, 0x84]), frame(DATA, 0, 1, b"half")].concat()).await.unwrap();
        let (_open, closed) = watch::channel(false);
        let (asked, mut bodies) = tokio::sync::mpsc::channel(1);
        let answer = move |request: Request<Incoming>| {
            asked.try_send(request.into_body()).unwrap();
            std::future::pending::<Response<PeerBody>>()
        };
        tokio::spawn(serve(listener, None, PeerDoor::new(PeerSecurity::default()), 2, answer, closed));
        let read = crate::peer::read_to_end(bodies.recv().await.unwrap(), 100).await;
        assert!(read.is_err(), "{read:?}");
    }

    /// All frames are there before the first is read.
    #[tokio::test]
    async fn requests_that_were_given_up_while_this_node_paused_do_not_end_their_connection() {
        // All of `GET /` over http, and its end by CANCEL.
        let (get, cancel) = (|stream| frame(HEADERS, 5, stream, &[0x82, 0x86, 0x84]), |stream| frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]));
        let mut sent = preface();
        sent.extend((1..400).step_by(2).flat_map(|stream| [get(stream), cancel(stream)].concat()).chain(get(401)));

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        peer.write_all(&sent).await.unwrap();
        let (_open, closed) = watch::channel(false);
        let answer = |_: Request<Incoming>| async { Response::new(whole("")) };
        tokio::spawn(serve(listener, None, PeerDoor::new(PeerSecurity::default()), 2, answer, closed));
        loop {
            let (head, _flags, stream) = (peer.read_u32().await.unwrap(), peer.read_u8().await.unwrap(), peer.read_u32().await.unwrap());
            assert_ne!(head as u8, GOAWAY);
            if (head as u8, stream) == (HEADERS, 401) {
                return;
            }
            peer.read_exact(&mut vec![0; head as usize >> 8]).await.unwrap();
        }
    }
}
