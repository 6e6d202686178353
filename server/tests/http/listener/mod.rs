//! Tests of the HTTP listener over real sockets: access checks, timeouts, connection limits,
//! responses and shutdown.

mod bodies;
mod fast_path;
mod responses;
mod shutdown;
mod timeouts;

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::routing::{get, post};
use cluster::{Clock, Cluster, ClusterOptions};
use futures::{StreamExt, stream};
use http::{Request, Version};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use ingest::admission::AdmissionController;
use ingest::{Ingest, IngestOptions};
use model::Timestamp;
use rustls::pki_types::ServerName;
use server::auth::devices::DeviceRegistry;
use server::http::{
    Authenticator, HostAllowlist, HttpMetrics, HttpServices, RequestIdGenerator, influx_router,
    serve,
};
use server::net::limits::ConnectionLimits;
use server::net::tls::{self, ReloadableTls};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;

/// Upper limit for every wait in these tests.
const TIMEOUT: Duration = Duration::from_secs(20);

struct TestServer {
    address: String,
    ingest: Arc<Ingest>,
    close: watch::Sender<Option<Instant>>,
    task: JoinHandle<()>,
    /// Unblocks the `/sql` handler.
    resume: Arc<Notify>,
    /// Events from the test routes, for example when a handler starts or is dropped.
    events: mpsc::Receiver<&'static str>,
    _dir: TempDir,
}

/// Sends an event when dropped.
struct DropEvent(mpsc::Sender<&'static str>, &'static str);

impl Drop for DropEvent {
    fn drop(&mut self) {
        let _ = self.0.try_send(self.1);
    }
}

impl TestServer {
    async fn start(limits: ConnectionLimits) -> TestServer {
        TestServer::with_listener(
            TcpListener::bind("127.0.0.1:0").await.expect("a free port"),
            None,
            limits,
        )
        .await
    }

    async fn with_listener(
        listener: TcpListener,
        tls: Option<Arc<ReloadableTls>>,
        limits: ConnectionLimits,
    ) -> TestServer {
        let dir = TempDir::new().expect("a temporary directory");
        let clock: Clock = Arc::new(|| Timestamp(1_700_000_000_000_000_000));
        let cluster = Cluster::start(ClusterOptions::standalone(
            "test",
            dir.path().to_owned(),
            clock.clone(),
            7,
        ))
        .await
        .expect("the node starts");

        let engine = crate::start_engine(&cluster, dir.path(), clock.clone());
        let ingest = Ingest::new(
            cluster.clone(),
            IngestOptions {
                auto_create_databases: true,
                max_body_bytes: 1 << 20,
                max_line_bytes: 1 << 20,
                max_in_flight_bytes: 64 << 20,
                series_cache_bytes: usize::MAX,
                clock,
                producer_id: 1,
            },
        );

        let (event_tx, events) = mpsc::channel(16);
        let resume = Arc::new(Notify::new());
        let router = influx_router(ingest.clone(), engine, cluster.clone())
            .merge(test_routes(resume.clone(), event_tx));
        let address = listener.local_addr().expect("an address").to_string();
        let (close, closed) = watch::channel(None);

        let authenticator = Authenticator::new(
            cluster,
            Vec::new(),
            DeviceRegistry::new(100),
            HostAllowlist::new(["node.example"]),
            true,
        );
        let admission = AdmissionController::new(1 << 20);
        let services = HttpServices {
            ingest: ingest.clone(),
            router,
            admission,
            authenticator: authenticator.into(),
            cors_origins: Default::default(),
            tls,
            metrics: HttpMetrics::default(),
            request_ids: RequestIdGenerator::new(1),
        };

        let task = tokio::spawn(serve(listener, services, limits, closed));
        TestServer {
            address,
            ingest,
            close,
            task,
            resume,
            events,
            _dir: dir,
        }
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(&self.address)
            .await
            .expect("a connection")
    }

    /// Opens an HTTP/2 connection with an initial stream window of `window` bytes. Returns the
    /// client and the connection task.
    async fn connect_http2(
        &self,
        window: u32,
    ) -> (SendRequest<Full<Bytes>>, JoinHandle<hyper::Result<()>>) {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.initial_stream_window_size(window);
        let (client, connection) = builder
            .handshake(TokioIo::new(self.connect().await))
            .await
            .expect("a handshake");
        (client, tokio::spawn(connection))
    }

    fn get_http2(&self, path: &str) -> Request<Full<Bytes>> {
        let uri = format!("http://{}{path}", self.address);
        Request::get(uri)
            .version(Version::HTTP_2)
            .body(Full::new(Bytes::new()))
            .expect("a request")
    }

    /// Sends a request and reads the response until the connection closes.
    async fn send_request(&self, request: &str) -> String {
        let mut stream = self.connect().await;
        stream
            .write_all(request.as_bytes())
            .await
            .expect("failed to send the request");
        read_until_close(&mut stream).await
    }

    async fn next_event(&mut self) -> &'static str {
        with_timeout(self.events.recv())
            .await
            .expect("the event channel is open")
    }

    /// Starts a graceful shutdown that allows in-flight requests `timeout` to finish.
    fn stop(&self, timeout: Duration) {
        self.close
            .send(Some(Instant::now() + timeout))
            .expect("the server is running");
    }
}

/// Size of a response that is sent in several chunks.
const LARGE_BYTES: usize = 1_000_000;
/// Size of a response that fits entirely in the TLS send buffer, whether or not the client reads.
const BUFFERED_BYTES: usize = 56_000;

/// Returns stub handlers, mounted on real paths whose production handlers are not part of this
/// server.
///
/// - `/sql` responds once `resume` is notified.
/// - `/api/v3/query_sql` streams an endless body.
/// - `/cluster/v1/status` returns a large body and `/cluster/v1/move` a smaller one.
/// - `/cluster/v1/drain` fails in the middle of its body.
/// - `/cluster/v1/split` stalls after its first chunk.
/// - `/cluster/v1/recover` reads the request body and reports the outcome.
fn test_routes(resume: Arc<Notify>, event_tx: mpsc::Sender<&'static str>) -> Router {
    let slow_tx = event_tx.clone();
    let stalled_tx = event_tx.clone();
    let body_tx = event_tx.clone();

    let read_body = move |body: Body| {
        let mut drop_event = DropEvent(body_tx.clone(), "body truncated");
        async move {
            let _ = drop_event.0.try_send("body read started");
            if body.collect().await.is_ok() {
                drop_event.1 = "body complete";
            }
            drop(drop_event);
        }
    };

    let slow = move || {
        let resume = resume.clone();
        let slow_tx = slow_tx.clone();
        let drop_event = DropEvent(slow_tx.clone(), "slow handler dropped");
        async move {
            let _drop_event = drop_event;
            let _ = slow_tx.try_send("slow handler started");
            resume.notified().await;
            "done"
        }
    };

    let endless = move || {
        let drop_event = DropEvent(event_tx.clone(), "endless stream dropped");
        let chunks = stream::repeat_with(move || {
            let _ = &drop_event;
            Ok::<_, Infallible>(Bytes::from_static(&[b'x'; 65_536]))
        });
        async move { Body::from_stream(chunks) }
    };

    let stalled = move || {
        let drop_event = DropEvent(stalled_tx.clone(), "stalled stream dropped");
        let rest = async move {
            let _drop_event = drop_event;
            std::future::pending().await
        };
        let chunks = stream::once(async { Ok::<_, Infallible>(Bytes::from_static(b"1\n")) })
            .chain(stream::once(rest));
        async move { Body::from_stream(chunks) }
    };

    let large = async || vec![b'x'; LARGE_BYTES];
    let broken = async || {
        Body::from_stream(stream::iter([
            Ok(Bytes::from_static(b"1,2\n")),
            Err(io::Error::other("no more")),
        ]))
    };

    Router::new()
        .route("/sql", get(slow))
        .route("/api/v3/query_sql", get(endless))
        .route("/cluster/v1/status", get(large))
        .route("/cluster/v1/move", get(async || vec![b'x'; BUFFERED_BYTES]))
        .route("/cluster/v1/drain", get(broken))
        .route("/cluster/v1/split", get(stalled))
        .route("/cluster/v1/recover", post(read_body))
}

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future)
        .await
        .expect("timed out")
}

async fn read_until_close(stream: &mut TcpStream) -> String {
    let mut bytes = Vec::new();
    with_timeout(stream.read_to_end(&mut bytes))
        .await
        .expect("failed to read the response");
    String::from_utf8(bytes).expect("the response is UTF-8")
}

/// Reads the status line and headers of one response.
async fn read_headers(stream: &mut TcpStream) -> String {
    let mut headers = Vec::new();
    while !headers.ends_with(b"\r\n\r\n") {
        headers.push(
            with_timeout(stream.read_u8())
                .await
                .expect("more header bytes"),
        );
    }
    String::from_utf8(headers).expect("headers are UTF-8")
}

/// Reads one complete response and returns its status line and headers.
async fn read_response(stream: &mut TcpStream) -> String {
    let headers = read_headers(stream).await;
    let length = headers
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "))
        .expect("a length");
    let mut body = vec![0; length.parse().expect("a number")];
    with_timeout(stream.read_exact(&mut body))
        .await
        .expect("a body");
    headers
}

fn limits_with(configure: impl FnOnce(&mut ConnectionLimits)) -> ConnectionLimits {
    let mut limits = ConnectionLimits::default();
    configure(&mut limits);
    limits
}

const WRITE: &str =
    "POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\ncpu v=1 1";
