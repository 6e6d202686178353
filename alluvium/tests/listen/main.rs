//! The accept loop, over real sockets: who is answered, who is cut off, and what every answer says.

mod answers;
mod bodies;
mod patience;
mod plain;
mod stopping;

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use alluvium::listen::{self, Doors, Gate, Hosts, Limits};
use alluvium::tls::{self, Tls};
use axum::Router;
use axum::body::{Body, Bytes};
use axum::routing::{get, post};
use cluster::{Clock, Cluster, ClusterOptions};
use futures::{StreamExt, stream};
use http::{Request, Version};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use ingest::admission::Admission;
use ingest::{Ingest, IngestOptions};
use model::Timestamp;
use rustls::pki_types::ServerName;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;

/// Longer than anything that is waited for here.
const PATIENCE: Duration = Duration::from_secs(20);

struct Server {
    address: String,
    ingest: Arc<Ingest>,
    close: watch::Sender<Option<Instant>>,
    ended: JoinHandle<()>,
    /// Lets `/sql` answer.
    go: Arc<Notify>,
    /// Says when `/sql` has begun, and when its work or that of `/api/v3/query_sql` was given up.
    events: mpsc::Receiver<&'static str>,
    _dir: TempDir,
}

/// Says so when it is dropped.
struct Farewell(mpsc::Sender<&'static str>, &'static str);

impl Drop for Farewell {
    fn drop(&mut self) {
        let _ = self.0.try_send(self.1);
    }
}

impl Server {
    async fn start(limits: Limits) -> Server {
        Server::on(TcpListener::bind("127.0.0.1:0").await.expect("a free port"), None, limits).await
    }

    async fn on(listener: TcpListener, tls: Option<Arc<Tls>>, limits: Limits) -> Server {
        let dir = TempDir::new().expect("a temporary directory");
        let clock: Clock = Arc::new(|| Timestamp(1_700_000_000_000_000_000));
        let cluster =
            Cluster::start(ClusterOptions::alone("test", dir.path().to_owned(), clock.clone(), 7)).await.expect("the node starts");
        let ingest = Ingest::new(
            cluster.clone(),
            IngestOptions {
                auto_create_databases: true,
                max_body_bytes: 1 << 20,
                max_line_bytes: 1 << 20,
                max_in_flight_bytes: 64 << 20,
                clock,
                origin: 1,
            },
        );
        let (say, events) = mpsc::channel(16);
        let go = Arc::new(Notify::new());
        let router = ingest::http::router(ingest.clone()).merge(test_routes(go.clone(), say));
        let address = listener.local_addr().expect("an address").to_string();
        let (close, closed) = watch::channel(None);
        let gate = Gate::new(cluster, Vec::new(), Hosts::new(["node.example"]), true);
        let admission = Admission::new(1 << 20);
        let doors = Doors { ingest: ingest.clone(), router, admission, gate: gate.into(), tls, metrics: listen::Metrics::default() };
        let ended = tokio::spawn(listen::serve(listener, doors, limits, closed));
        Server { address, ingest, close, ended, go, events, _dir: dir }
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(&self.address).await.expect("a connection")
    }

    /// A client of HTTP/2 that takes so many bytes of an answer before it reads any, and its connection.
    async fn connect_http2(&self, window: u32) -> (SendRequest<Full<Bytes>>, JoinHandle<hyper::Result<()>>) {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.initial_stream_window_size(window);
        let (client, connection) = builder.handshake(TokioIo::new(self.connect().await)).await.expect("a handshake");
        (client, tokio::spawn(connection))
    }

    fn get_http2(&self, path: &str) -> Request<Full<Bytes>> {
        let uri = format!("http://{}{path}", self.address);
        Request::get(uri).version(Version::HTTP_2).body(Full::new(Bytes::new())).expect("a request")
    }

    /// Sends a request and reads the answer until the connection ends.
    async fn ask(&self, request: &str) -> String {
        let mut stream = self.connect().await;
        stream.write_all(request.as_bytes()).await.expect("the request is read");
        rest_of(&mut stream).await
    }

    async fn event(&mut self) -> &'static str {
        in_time(self.events.recv()).await.expect("the routes are there")
    }

    /// Tells it to stop, and to answer what is under way within this time.
    fn stop(&self, within: Duration) {
        self.close.send(Some(Instant::now() + within)).expect("the server is there");
    }
}

/// Bytes of a large answer, which goes in several pieces.
const LARGE_BYTES: usize = 1_000_000;
/// Bytes of an answer that TLS takes whole, whether or not its client reads.
const HELD_BYTES: usize = 56_000;

/// `/sql` answers when told to; `/api/v3/query_sql` sends for ever; `/cluster/v1/status` is large, `/cluster/v1/move` less so;
/// `/cluster/v1/drain` breaks off: who has these paths is not here.
fn test_routes(go: Arc<Notify>, say: mpsc::Sender<&'static str>) -> Router {
    let (begun, waiting, reading) = (say.clone(), say.clone(), say.clone());
    let reads = move |body: Body| {
        let mut farewell = Farewell(reading.clone(), "the body broke off");
        async move {
            let _ = farewell.0.try_send("the body is read");
            if body.collect().await.is_ok() {
                farewell.1 = "the body is whole";
            }
            drop(farewell);
        }
    };
    let slow = move || {
        let (go, begun, farewell) = (go.clone(), begun.clone(), Farewell(begun.clone(), "slow has ended"));
        async move {
            let _farewell = farewell;
            let _ = begun.try_send("slow has begun");
            go.notified().await;
            "done"
        }
    };
    let endless = move || {
        let farewell = Farewell(say.clone(), "endless was given up");
        let pieces = stream::repeat_with(move || {
            let _ = &farewell;
            Ok::<_, Infallible>(Bytes::from_static(&[b'x'; 65_536]))
        });
        async move { Body::from_stream(pieces) }
    };
    let waits = move || {
        let farewell = Farewell(waiting.clone(), "the rest was given up");
        let rest = async move {
            let _farewell = farewell;
            std::future::pending().await
        };
        let pieces = stream::once(async { Ok::<_, Infallible>(Bytes::from_static(b"1\n")) }).chain(stream::once(rest));
        async move { Body::from_stream(pieces) }
    };
    let large = async || vec![b'x'; LARGE_BYTES];
    let broken = async || Body::from_stream(stream::iter([Ok(Bytes::from_static(b"1,2\n")), Err(io::Error::other("no more"))]));
    Router::new()
        .route("/sql", get(slow))
        .route("/api/v3/query_sql", get(endless))
        .route("/cluster/v1/status", get(large))
        .route("/cluster/v1/move", get(async || vec![b'x'; HELD_BYTES]))
        .route("/cluster/v1/drain", get(broken))
        .route("/cluster/v1/split", get(waits))
        .route("/cluster/v1/recover", post(reads))
}

async fn in_time<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, what).await.expect("it happens in time")
}

async fn rest_of(stream: &mut TcpStream) -> String {
    let mut bytes = Vec::new();
    in_time(stream.read_to_end(&mut bytes)).await.expect("the answer ends properly");
    String::from_utf8(bytes).expect("answers here are text")
}

/// Reads one answer's head.
async fn head_of(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(in_time(stream.read_u8()).await.expect("more of the head"));
    }
    String::from_utf8(head).expect("a head is text")
}

/// Reads one answer with its body; gives its head.
async fn answer_of(stream: &mut TcpStream) -> String {
    let head = head_of(stream).await;
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).expect("a length");
    let mut body = vec![0; length.parse().expect("a number")];
    in_time(stream.read_exact(&mut body)).await.expect("a body");
    head
}

fn short(change: impl FnOnce(&mut Limits)) -> Limits {
    let mut limits = Limits::default();
    change(&mut limits);
    limits
}

const WRITE: &str = "POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\ncpu v=1 1";
