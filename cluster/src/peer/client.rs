//! The way to other nodes: one HTTP/2 connection per node and lane, opened when needed and again when it has broken.
//!
//! Lanes keep what must not wait apart from what is large: votes and heartbeats, the log, files, what ingest and query
//! ask, statements, and plans each have a connection of their own to every node. A connection on which the other side shows no sign
//! of life for a second is closed, and whatever waits on it is told. Nothing is sent twice from here: who asked decides.

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, Uri, header};
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use model::NodeId;
use parking_lot::{Mutex, RwLock};
use tokio::net::TcpStream;
use tokio::runtime::Handle;

use crate::peer::{CLUSTER_HEADER, FORMAT_HEADER, NODE_HEADER, PEER_FORMAT, PeerBody, PeerSecurity, TO_HEADER, read_to_end, whole};
use crate::{Error, Result, trace};

/// How long opening a connection may take.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(800);
/// A peer that says nothing is asked for a sign of life after so long, and must give it in so long.
pub(crate) const PING_AFTER: Duration = Duration::from_millis(500);
pub(crate) const PING_TIMEOUT: Duration = Duration::from_millis(1_000);
/// What may be on its way and not yet read: of one stream, of one connection.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 8 << 20;
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;
/// The same where answers are rows. Clients may leave those unread for as long as they like, and each answer that waits keeps its part
/// of the connection's window: this has room for a thousand, so that the next one comes all the same.
const ROWS_STREAM_WINDOW_BYTES: u32 = 1 << 20;
const ROWS_CONNECTION_WINDOW_BYTES: u32 = 1 << 30;
/// Bytes of one frame.
pub(crate) const FRAME_BYTES: u32 = 256 << 10;
/// Answers that are read whole are at most so long.
const MAX_ANSWER_BYTES: usize = 256 << 20;
/// Where an error's reason begins with this, the other side was there and refused.
pub(crate) const ANSWERED: &str = "it answered";

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Votes and heartbeats: small, never late.
    Votes,
    /// The log.
    Log,
    /// Files and snapshots.
    Files,
    /// What one node asks of another on behalf of a client.
    Asks,
    /// Whole statements, passed on by the task that serves the client.
    Statements,
    /// Plans of queries, statements that were planned here, and their rows.
    Plans,
}

impl Lane {
    /// What may be on its way to here and not yet read: of one answer, of all.
    fn windows(self) -> (u32, u32) {
        match self {
            Lane::Statements | Lane::Plans => (ROWS_STREAM_WINDOW_BYTES, ROWS_CONNECTION_WINDOW_BYTES),
            Lane::Votes | Lane::Log | Lane::Files | Lane::Asks => (STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES),
        }
    }

    /// After how long a silence a peer is asked for a sign of life, and how long it may take.
    fn pings(self) -> (Duration, Duration) {
        let (after, within) = match self {
            // A leader that hangs is noticed before its lease has passed (`group/dead_leaders.rs`).
            Lane::Votes => (150, 350),
            // Clients wait, and when the connection breaks there is another leader.
            Lane::Asks | Lane::Statements => (250, 500),
            Lane::Log | Lane::Files | Lane::Plans => return (PING_AFTER, PING_TIMEOUT),
        };
        (Duration::from_millis(after), Duration::from_millis(within))
    }
}

/// The way to the other nodes; shared by all of a node.
pub struct Peers {
    me: NodeId,
    runtimes: Runtimes,
    security: PeerSecurity,
    cluster: ArcSwapOption<HeaderValue>,
    addresses: RwLock<HashMap<NodeId, String>>,
    lines: Mutex<HashMap<(Place, Lane), Arc<Line>>>,
}

/// Where connections are kept going: they must outlive whoever asked first.
#[derive(Clone, Debug)]
pub(crate) struct Runtimes {
    /// That of the groups.
    pub groups: Handle,
    /// That of clients' requests: a statement that is passed on, and its answer, wake no other thread here.
    pub clients: Handle,
}

impl Runtimes {
    /// The one of whoever calls, for all.
    #[cfg(test)]
    pub(crate) fn here() -> Runtimes {
        Runtimes { groups: Handle::current(), clients: Handle::current() }
    }

    fn of(&self, lane: Lane) -> &Handle {
        match lane {
            Lane::Statements => &self.clients,
            Lane::Votes | Lane::Log | Lane::Files | Lane::Asks | Lane::Plans => &self.groups,
        }
    }
}

/// Where a connection goes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Place {
    /// `HOST:PORT`, which TLS and the request name wherever the connection goes.
    name: String,
    /// One of the name's addresses; `None`: any.
    address: Option<SocketAddr>,
}

impl Place {
    fn named(name: &str) -> Place {
        Place { name: name.to_owned(), address: None }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(address) => write!(f, "{} ({address})", self.name),
            None => f.write_str(&self.name),
        }
    }
}

#[derive(Default)]
struct Line {
    /// Connections opened so far.
    opened: AtomicU64,
    /// Tries in vain so far.
    failed: AtomicU64,
    sender: Arc<tokio::sync::Mutex<Option<SendRequest<PeerBody>>>>,
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peers").field("me", &self.me).field("addresses", &*self.addresses.read()).finish_non_exhaustive()
    }
}

impl Peers {
    pub(crate) fn new(me: NodeId, security: PeerSecurity, runtimes: Runtimes) -> Arc<Peers> {
        Arc::new(Peers { me, runtimes, security, cluster: ArcSwapOption::empty(), addresses: RwLock::default(), lines: Mutex::default() })
    }

    /// This node.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Every request names this cluster from now on.
    pub(crate) fn belong_to(&self, cluster: u128) {
        let value = HeaderValue::from_str(&format!("{cluster:032x}")).expect("digits");
        self.cluster.store(Some(Arc::new(value)));
    }

    /// Where a node is.
    pub fn address(&self, node: NodeId) -> Option<String> {
        self.addresses.read().get(&node).cloned()
    }

    /// All nodes whose address is known.
    pub(crate) fn known(&self) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.addresses.read().keys().copied().collect();
        nodes.sort_unstable();
        nodes
    }

    /// Takes note of where a node is.
    pub(crate) fn found_at(&self, node: NodeId, address: &str) {
        if node != self.me && !address.is_empty() && self.addresses.read().get(&node).is_none_or(|known| known != address) {
            self.addresses.write().insert(node, address.to_owned());
        }
    }

    /// What connections were wanted for so far, in the order of [`Lane`].
    #[cfg(test)]
    pub(crate) fn lanes(&self) -> Vec<Lane> {
        let mut lanes: Vec<Lane> = self.lines.lock().keys().map(|(_, lane)| *lane).collect();
        lanes.sort_unstable_by_key(|lane| *lane as u8);
        lanes
    }

    /// Sends a request to a node; gives the head of the answer and its body as it comes.
    ///
    /// The URI needs a path only. An error means that no answer came; whether the request arrived is then unknown,
    /// except for [`Error::Unreachable`], where it was never sent.
    pub async fn send(&self, node: NodeId, lane: Lane, mut request: Request<PeerBody>) -> Result<Response<Incoming>> {
        let unknown = || Error::Unreachable { node: node.to_string(), why: "its address is not known".to_owned() };
        let address = self.address(node).ok_or_else(unknown)?;
        request.headers_mut().insert(TO_HEADER, HeaderValue::from_str(&node.to_string()).expect("digits"));
        self.send_to(&Place::named(&address), lane, request).await
    }

    async fn send_to(&self, place: &Place, lane: Lane, mut request: Request<PeerBody>) -> Result<Response<Incoming>> {
        let line = self.lines.lock().entry((place.clone(), lane)).or_default().clone();
        let mut sender = self.connected(&line, place, lane).await?;
        let scheme = if self.security.tls.is_some() { "https" } else { "http" };
        let path = request.uri().path_and_query().map_or("/", |p| p.as_str());
        let uri = Uri::builder().scheme(scheme).authority(&*place.name).path_and_query(path).build();
        *request.uri_mut() = uri.map_err(|e| Error::Unreachable { node: place.to_string(), why: e.to_string() })?;
        let headers = request.headers_mut();
        headers.insert(NODE_HEADER, HeaderValue::from_str(&self.me.to_string()).expect("digits"));
        headers.insert(FORMAT_HEADER, HeaderValue::from_static(PEER_FORMAT));
        if let Some(cluster) = self.cluster.load_full() {
            headers.insert(CLUSTER_HEADER, (*cluster).clone());
        }
        if let Some(trace) = trace::current() {
            headers.insert(trace::TRACEPARENT, trace);
        }
        if let Some(secret) = &self.security.secret {
            let mut value = HeaderValue::from_str(&format!("Bearer {secret}")).expect("checked when it was read");
            value.set_sensitive(true);
            headers.insert(header::AUTHORIZATION, value);
        }
        sender.send_request(request).await.map_err(|e| Error::PeerFailed { node: place.to_string(), why: explain(&e) })
    }

    /// Sends a body and reads the whole answer; an answer that is no success is an error with its text.
    pub async fn call(&self, node: NodeId, lane: Lane, path: &str, body: impl Into<Bytes>) -> Result<Bytes> {
        let request = Request::post(path).body(whole(body)).expect("a path of ours is a path");
        let response = self.send(node, lane, request).await?;
        read_whole(&node.to_string(), response).await
    }

    /// The same, to an address.
    pub(crate) async fn call_at(&self, address: &str, lane: Lane, path: &str, body: impl Into<Bytes>) -> Result<Bytes> {
        self.call_place(&Place::named(address), lane, path, body).await
    }

    /// The same, to one of the addresses that a name has.
    pub(crate) async fn call_one_of(
        &self,
        name: &str,
        address: SocketAddr,
        lane: Lane,
        path: &str,
        body: impl Into<Bytes>,
    ) -> Result<Bytes> {
        self.call_place(&Place { name: name.to_owned(), address: Some(address) }, lane, path, body).await
    }

    async fn call_place(&self, place: &Place, lane: Lane, path: &str, body: impl Into<Bytes>) -> Result<Bytes> {
        let request = Request::post(path).body(whole(body)).expect("a path of ours is a path");
        let response = self.send_to(place, lane, request).await?;
        read_whole(&place.to_string(), response).await
    }

    /// Returns when there is an open connection to a node, with its number: another one than before if that has broken.
    pub(crate) async fn reach(&self, node: NodeId, lane: Lane) -> Result<u64> {
        let unknown = || Error::Unreachable { node: node.to_string(), why: "its address is not known".to_owned() };
        let address = self.address(node).ok_or_else(unknown)?;
        let place = Place::named(&address);
        let line = self.lines.lock().entry((place.clone(), lane)).or_default().clone();
        self.connected(&line, &place, lane).await.map(|_| line.opened.load(Ordering::Relaxed))
    }

    /// A sender of the line, connected anew if it has broken.
    async fn connected(&self, line: &Arc<Line>, place: &Place, lane: Lane) -> Result<SendRequest<PeerBody>> {
        let failed_before = line.failed.load(Ordering::Relaxed);
        let mut sender = line.sender.clone().lock_owned().await;
        if let Some(open) = sender.as_mut().filter(|open| !open.is_closed())
            && open.ready().await.is_ok()
        {
            return Ok(open.clone());
        }
        *sender = None;
        let name = place.to_string();
        let unreachable = move |why: String| Error::Unreachable { node: name.clone(), why };
        // Who waited while another tried in vain does not try again: with a node that is silent each try takes its time.
        if line.failed.load(Ordering::Relaxed) != failed_before {
            return Err(unreachable("it could not be reached a moment ago".to_owned()));
        }
        // By a task of its own: heartbeats wait for a tenth of a second, and a connection that took longer to open is there for the next.
        let (line, place, security) = (line.clone(), place.clone(), self.security.clone());
        let connecting = self.runtimes.of(lane).spawn(async move {
            let opened = match tokio::time::timeout(CONNECT_TIMEOUT, connect(place, lane, security)).await {
                Ok(opened) => opened.map_err(|e| unreachable(e.to_string())),
                Err(_) => Err(unreachable(format!("no connection within {} ms", CONNECT_TIMEOUT.as_millis()))),
            };
            let tries = if opened.is_ok() { &line.opened } else { &line.failed };
            tries.fetch_add(1, Ordering::Relaxed);
            *sender = opened.as_ref().ok().cloned();
            opened
        });
        connecting.await.unwrap_or(Err(Error::ShuttingDown))
    }
}

async fn connect(place: Place, lane: Lane, security: PeerSecurity) -> io::Result<SendRequest<PeerBody>> {
    let stream = match place.address {
        Some(address) => TcpStream::connect(address).await?,
        None => TcpStream::connect(&place.name).await?,
    };
    stream.set_nodelay(true)?;
    match &security.tls {
        None => talk(TokioIo::new(stream), place, lane).await,
        Some(tls) => {
            let host = place.name.rsplit_once(':').map_or(place.name.as_str(), |(host, _)| host).trim_matches(['[', ']']).to_owned();
            let name = rustls::pki_types::ServerName::try_from(host).map_err(io::Error::other)?;
            let stream = tokio_rustls::TlsConnector::from(tls.load_full()).connect(name, stream).await?;
            talk(TokioIo::new(stream), place, lane).await
        }
    }
}

async fn talk<T>(io: TokioIo<T>, place: Place, lane: Lane) -> io::Result<SendRequest<PeerBody>>
where
    T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let (stream_window, connection_window) = lane.windows();
    let (ping_after, ping_timeout) = lane.pings();
    let (sender, connection) = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .initial_stream_window_size(stream_window)
        .initial_connection_window_size(connection_window)
        .max_frame_size(FRAME_BYTES)
        .max_send_buf_size(STREAM_WINDOW_BYTES as usize)
        // An answer that comes long after its request was given up counts as the peer's fault, and hyper never forgives one.
        .max_local_error_reset_streams(None)
        .keep_alive_interval(ping_after)
        .keep_alive_timeout(ping_timeout)
        .keep_alive_while_idle(true)
        .handshake(io)
        .await
        .map_err(io::Error::other)?;
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            tracing::debug!(peer = %place, %error, "a connection to a peer broke");
        }
    });
    Ok(sender)
}

/// The whole body of a successful answer, else an error with the answer's text.
pub(crate) async fn read_whole(address: &str, response: Response<Incoming>) -> Result<Bytes> {
    let status = response.status();
    let failed = |why: String| Error::PeerFailed { node: address.to_owned(), why };
    let body = read_to_end(response.into_body(), MAX_ANSWER_BYTES).await.map_err(|e| failed(e.to_string()))?;
    match status {
        StatusCode::OK => Ok(body),
        _ => Err(crate::peer::refusal::decode(&body)
            .unwrap_or_else(|| failed(format!("{ANSWERED} {status}: {}", String::from_utf8_lossy(&body))))),
    }
}

/// The innermost reason of an error of hyper, whose own words tell little.
fn explain(error: &hyper::Error) -> String {
    let mut reason: &dyn std::error::Error = error;
    while let Some(source) = reason.source() {
        reason = source;
    }
    reason.to_string()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_connection_that_took_longer_than_its_asker_waits_is_there_for_the_next() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peers = Peers::new(NodeId(1), PeerSecurity::default(), Runtimes::here());
        peers.found_at(NodeId(2), &listener.local_addr().unwrap().to_string());
        assert!(peers.reach(NodeId(2), Lane::Votes).now_or_never().is_none(), "it gives up at once");
        peers.reach(NodeId(2), Lane::Votes).await.unwrap();
        let (_first, _) = listener.accept().await.unwrap();
        assert!(listener.accept().now_or_never().is_none(), "the second asker opened another connection");
    }
}
