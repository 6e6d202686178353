//! The accept loop, over real sockets: who is answered, who is cut off, and what every answer says.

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
use storage::disk::RealDisk;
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
        let cluster = Cluster::start(ClusterOptions {
            node: "test".into(),
            data_dir: dir.path().to_owned(),
            disk: Arc::new(RealDisk),
            shards: 1,
            clock: clock.clone(),
            seed: 7,
            flush_bytes: 64 << 20,
            memtable_bytes: u64::MAX,
            last_rows_bytes: 1 << 20,
            max_waiting_bytes: 64 << 20,
            peers: None,
        })
        .await
        .expect("the node starts");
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
        let doors = Doors { ingest, router, admission, gate: gate.into(), tls, metrics: listen::Metrics::default() };
        let ended = tokio::spawn(listen::serve(listener, doors, limits, closed));
        Server { address, close, ended, go, events, _dir: dir }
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

#[tokio::test]
async fn every_answer_says_who_answers_and_which_request_it_was() {
    let server = Server::start(Limits::default()).await;
    for (request, status) in [
        ("POST /write?db=d HTTP/1.1\r\nHost: node.example:1\r\nContent-Length: 9\r\nConnection: close\r\n\r\ncpu v=1 1", "204"),
        ("GET /ping HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n", "204"),
        ("GET /nothing HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n", "404"),
        ("GET /write HTTP/1.1\r\nHost: [::1]:2558\r\nConnection: close\r\n\r\n", "405"),
        ("GET /ping HTTP/1.1\r\nHost: evil.example\r\nConnection: close\r\n\r\n", "403"),
    ] {
        let answer = server.ask(request).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{request}{answer}");
        for header in ["x-influxdb-version: ", "x-influxdb-build: alluvium", "x-request-id: ", "request-id: "] {
            assert_eq!(answer.matches(&format!("\r\n{header}")).count(), 1, "{header} in {answer}");
        }
    }
    // Clients of InfluxDB 1 look for the reason there.
    for request in ["POST /write?db=d", "GET /query?q=x"] {
        let answer = server.ask(&format!("{request} HTTP/1.1\r\nHost: evil.example\r\nConnection: close\r\n\r\n")).await;
        assert!(answer.starts_with("HTTP/1.1 403 ") && answer.contains("\r\nx-influxdb-error: "), "{answer}");
    }
}

#[tokio::test]
async fn what_is_no_request_is_refused_in_the_words_of_every_other_error() {
    let server = Server::start(Limits::default()).await;
    let headers: String = (0..200).map(|i| format!("h{i}: x\r\n")).collect();
    for (text, status, code) in [
        ("nonsense\r\n\r\n".to_owned(), 400, "invalid"),
        (format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(70_000)), 414, "uri too long"),
        (format!("GET / HTTP/1.1\r\n{headers}\r\n"), 431, "headers too large"),
    ] {
        let answer = server.ask(&text).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{answer}");
        for header in ["x-influxdb-version: ", "x-request-id: "] {
            assert_eq!(answer.matches(&format!("\r\n{header}")).count(), 1, "{header} in {answer}");
        }
        let (head, body) = answer.split_once("\r\n\r\n").expect("a head and a body");
        assert!(head.contains("\r\ncontent-type: application/json"), "{answer}");
        let length = head.lines().filter_map(|line| line.strip_prefix("content-length: "));
        assert_eq!(length.collect::<Vec<_>>(), [body.len().to_string()], "{answer}");
        let body: serde_json::Value = serde_json::from_str(body).expect("JSON");
        assert_eq!((body["code"].as_str(), body["line"].as_u64()), (Some(code), Some(0)), "{answer}");
        assert!(head.contains(&format!("\r\nx-request-id: {}\r\n", body["errorId"].as_str().expect("a number"))), "{answer}");
        assert!(body["message"].is_string() && body["error"] == body["message"] && body["data"].is_array(), "{answer}");
    }
    let mut stream = server.connect().await;
    stream.write_all(WRITE.as_bytes()).await.expect("the request is read");
    assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
    stream.write_all(b"nonsense\r\n\r\n").await.expect("the kernel takes it");
    let answer = rest_of(&mut stream).await;
    assert!(answer.starts_with("HTTP/1.1 400 ") && answer.contains("\r\nx-request-id: "), "{answer}");
    // The same where it came together with the request before it.
    let mut stream = server.connect().await;
    stream.write_all(format!("{WRITE}nonsense\r\n\r\n").as_bytes()).await.expect("the request is read");
    let answers = rest_of(&mut stream).await;
    assert!(answers.contains("HTTP/1.1 400 ") && answers.matches("\r\nx-request-id: ").count() == 2, "{answers}");
}

#[tokio::test]
async fn a_foreign_host_or_origin_is_refused_in_the_words_of_its_endpoint() {
    let server = Server::start(Limits::default()).await;
    let answer = server.ask("POST /write HTTP/1.1\r\nHost: evil.example\r\nContent-Length: 0\r\nConnection: close\r\n\r\n").await;
    let body = answer.split("\r\n\r\n").nth(1).expect("a body");
    let body: serde_json::Value = serde_json::from_str(body).expect("JSON");
    let keys: Vec<&String> = body.as_object().expect("an object").keys().collect();
    assert_eq!(keys, ["code", "errorId", "line", "message"]);
    assert_eq!(body["code"], "forbidden");
    let request = WRITE.replace("Host: localhost", "Host: localhost\r\nConnection: close\r\nOrigin: http://evil.example");
    let answer = server.ask(&request).await;
    assert!(answer.starts_with("HTTP/1.1 403 ") && answer.contains("Origin 'http://evil.example' is foreign"), "{answer}");
}

#[tokio::test]
async fn a_host_hidden_behind_another_does_not_get_in() {
    let server = Server::start(Limits::default()).await;
    for (request, status) in [
        (WRITE.replace("POST /write", "POST http://evil.example/write"), 403),
        (WRITE.replace("POST /write", "POST http://localhost/write").replace("Host: localhost", "Host: evil.example"), 204),
        (WRITE.replace("Host: localhost", "Host: localhost\r\nHost: evil.example"), 400),
        (WRITE.replace("Host: localhost", "Host: localhost\r\nHost: localhost"), 400),
        (WRITE.replace("Host: localhost\r\n", ""), 400),
        (WRITE.replace("Host: localhost\r\n", "").replace("HTTP/1.1", "HTTP/1.0"), 204),
    ] {
        let request = request.replacen("\r\n\r\n", "\r\nConnection: close\r\n\r\n", 1);
        let answer = server.ask(&request).await;
        assert!(answer.get(8..12) == Some(&format!(" {status}")), "{request}\n{answer}");
    }
}

#[tokio::test]
async fn a_connection_is_used_again() {
    let server = Server::start(Limits::default()).await;
    let mut stream = server.connect().await;
    for _ in 0..3 {
        stream.write_all(WRITE.as_bytes()).await.expect("the request is read");
        assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
    }
    stream.write_all(WRITE.repeat(3).as_bytes()).await.expect("requests may come together");
    for _ in 0..3 {
        assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
    }
}

#[tokio::test]
async fn http2_without_tls_shares_the_port() {
    let server = Server::start(Limits::default()).await;
    let (mut client, driven) = server.connect_http2(64 << 10).await;
    let request = |body: &'static str| {
        let uri = format!("http://{}/api/v2/write?bucket=d", server.address);
        Request::post(uri).version(Version::HTTP_2).body(Full::new(Bytes::from_static(body.as_bytes()))).expect("a request")
    };
    let answer = client.send_request(request("cpu v=1 1")).await.expect("an answer");
    assert_eq!((answer.status().as_u16(), answer.headers().contains_key("x-request-id")), (204, true));
    let answer = client.send_request(request("cpu")).await.expect("an answer");
    assert_eq!(answer.status(), 400);
    let body = answer.into_body().collect().await.expect("a body").to_bytes();
    assert!(body.starts_with(b"{\"code\":\"invalid\""), "{body:?}");
    driven.abort();
}

#[tokio::test]
async fn an_offer_to_upgrade_is_answered_as_http_1() {
    let server = Server::start(Limits::default()).await;
    let offer = "Host: localhost\r\nConnection: Upgrade, HTTP2-Settings, close\r\nUpgrade: h2c\r\nHTTP2-Settings: AAEAAEAAAAIAAAABAAMAAABk";
    let answer = server.ask(&WRITE.replace("Host: localhost", offer)).await;
    assert!(answer.starts_with("HTTP/1.1 204 "), "{answer}");
}

#[tokio::test]
async fn a_head_that_trickles_is_cut() {
    let server = Server::start(short(|limits| limits.head = Duration::from_millis(100))).await;
    let mut stream = server.connect().await;
    stream.write_all(b"POST /write?db=d HTTP/1.1\r\nHost: lo").await.expect("the start is read");
    assert_eq!(rest_of(&mut stream).await, "");
}

#[tokio::test]
async fn a_connection_that_asks_nothing_for_long_is_closed() {
    let server = Server::start(short(|limits| limits.idle = Duration::from_millis(100))).await;
    let mut silent = server.connect().await;
    assert_eq!(rest_of(&mut silent).await, "");
    let mut used = server.connect().await;
    used.write_all(WRITE.as_bytes()).await.expect("the request is read");
    assert!(rest_of(&mut used).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn a_body_that_trickles_is_to_be_sent_again() {
    let server = Server::start(short(|limits| limits.body_window = Duration::from_millis(100))).await;
    let mut stream = server.connect().await;
    let start = b"POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000\r\n\r\ncpu v=";
    stream.write_all(start).await.expect("the start is read");
    let answer = rest_of(&mut stream).await;
    assert!(answer.starts_with("HTTP/1.1 503 ") && answer.contains("the body arrived too slowly"), "{answer}");
    assert!(answer.to_ascii_lowercase().contains("\r\nretry-after: 1\r\n"), "{answer}");
}

#[tokio::test]
async fn a_body_that_never_ends_is_given_up_however_steadily_it_comes() {
    let server = Server::start(short(|limits| (limits.body, limits.body_bytes) = (Duration::from_millis(200), 1))).await;
    let mut stream = server.connect().await;
    stream.write_all(b"POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000\r\n\r\n").await.expect("the head is read");
    let (mut answers, mut stream) = stream.into_split();
    tokio::spawn(async move {
        while stream.write_all(b"#").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    let mut answer = [0; 12];
    in_time(answers.read_exact(&mut answer)).await.expect("an answer");
    assert_eq!(&answer, b"HTTP/1.1 503");
}

#[tokio::test]
async fn a_client_that_never_reads_is_cut_and_its_answer_given_up() {
    let mut server = Server::start(short(|limits| limits.stalled = Duration::from_millis(100))).await;
    let mut stream = server.connect().await;
    stream.write_all(b"GET /api/v3/query_sql HTTP/1.1\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    assert_eq!(server.event().await, "endless was given up");
}

#[tokio::test]
async fn a_client_of_http2_that_never_reads_is_cut_too() {
    let server = Server::start(short(|limits| limits.stalled = Duration::from_millis(100))).await;
    let (mut client, driven) = server.connect_http2(0).await;
    let answer = client.send_request(server.get_http2("/health")).await.expect("the head of an answer");
    assert_eq!(answer.status(), 200);
    let _ = in_time(driven).await.expect("it does not panic");
    assert!(answer.into_body().collect().await.is_err());
}

#[tokio::test]
async fn a_client_of_http2_gets_large_answers_whole() {
    let server = Server::start(Limits::default()).await;
    let (mut client, driven) = server.connect_http2(64 << 10).await;
    let answer = client.send_request(server.get_http2("/cluster/v1/status")).await.expect("an answer");
    assert_eq!(answer.headers()[http::header::CONTENT_LENGTH], LARGE_BYTES.to_string().as_str());
    assert_eq!(in_time(answer.into_body().collect()).await.expect("a body").to_bytes().len(), LARGE_BYTES);
    driven.abort();
}

#[tokio::test]
async fn beyond_the_cap_probes_are_answered_and_all_else_is_to_be_sent_later() {
    let server = Server::start(short(|limits| limits.connections = 4)).await;
    let mut idle = Vec::new();
    for _ in 0..4 {
        let mut stream = server.connect().await;
        stream.write_all(WRITE.as_bytes()).await.expect("the request is read");
        assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
        idle.push(stream);
    }
    let answer = server.ask("GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 200 ") && answer.contains("\r\nconnection: close\r\n"), "{answer}");
    let answer = server.ask(WRITE).await;
    assert!(answer.starts_with("HTTP/1.1 503 ") && answer.contains("4 connections are open already (setting max_connections)"), "{answer}");
    assert!(answer.contains("\r\nretry-after: 1\r\n") && answer.contains("\r\nconnection: close\r\n"), "{answer}");
    // One that asks nothing does not keep its place beyond the cap.
    assert_eq!(rest_of(&mut server.connect().await).await, "");
    drop(idle);
    let write = WRITE.replacen("\r\n\r\n", "\r\nConnection: close\r\n\r\n", 1);
    in_time(async { while !server.ask(&write).await.starts_with("HTTP/1.1 204 ") {} }).await;
}

#[tokio::test]
async fn beyond_the_cap_nobody_is_kept_waiting_by_those_who_ask_nothing() {
    let server = Server::start(short(|limits| limits.connections = 4)).await;
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(server.connect().await);
    }
    let answer = server.ask("GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
}

#[tokio::test]
async fn an_answer_that_breaks_off_ends_with_a_reset() {
    let server = Server::start(Limits::default()).await;
    let mut stream = server.connect().await;
    stream.write_all(b"GET /cluster/v1/drain HTTP/1.0\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    let end = in_time(stream.read_to_end(&mut Vec::new())).await;
    assert_eq!(end.expect_err("it is not whole").kind(), io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn a_client_that_says_no_more_still_hears_the_answer() {
    let mut server = Server::start(Limits::default()).await;
    let mut stream = server.connect().await;
    stream.write_all(WRITE.as_bytes()).await.expect("the request is read");
    stream.shutdown().await.expect("half of the connection is closed");
    assert!(rest_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
    let mut stream = server.connect().await;
    stream.write_all(b"GET /sql HTTP/1.1\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    assert_eq!(server.event().await, "slow has begun");
    stream.shutdown().await.expect("half of the connection is closed");
    server.go.notify_one();
    assert!(rest_of(&mut stream).await.ends_with("done"));
}

#[tokio::test]
async fn nobody_works_for_a_client_that_has_gone() {
    let mut server = Server::start(Limits::default()).await;
    let mut stream = server.connect().await;
    stream.write_all(b"GET /sql HTTP/1.1\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    assert_eq!(server.event().await, "slow has begun");
    // As far as the server can see it may be gone altogether.
    stream.shutdown().await.expect("half of the connection is closed");
    assert_eq!(server.event().await, "slow has ended");
    let answer = rest_of(&mut stream).await;
    assert!(answer.starts_with("HTTP/1.1 408 ") && answer.contains("keep the connection open"), "{answer}");
}

#[tokio::test]
async fn an_answer_that_has_begun_ends_when_its_client_leaves() {
    let mut server = Server::start(Limits::default()).await;
    let mut stream = server.connect().await;
    stream.write_all(b"GET /cluster/v1/split HTTP/1.1\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    head_of(&mut stream).await;
    drop(stream);
    assert_eq!(server.event().await, "the rest was given up");
}

#[tokio::test]
async fn requests_under_way_are_finished_when_the_node_stops() {
    let mut server = Server::start(Limits::default()).await;
    let mut idle = server.connect().await;
    idle.write_all(WRITE.as_bytes()).await.expect("the request is read");
    assert!(head_of(&mut idle).await.starts_with("HTTP/1.1 204 "));
    let mut busy = server.connect().await;
    busy.write_all(b"GET /sql HTTP/1.1\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    assert_eq!(server.event().await, "slow has begun");
    server.stop(PATIENCE);
    assert_eq!(rest_of(&mut idle).await, "");
    server.go.notify_one();
    let answer = rest_of(&mut busy).await;
    assert!(answer.starts_with("HTTP/1.1 200 ") && answer.ends_with("done"), "{answer}");
    in_time(&mut server.ended).await.expect("the loop ends");
    assert!(TcpStream::connect(&server.address).await.is_err());
}

/// All of the answer is written, as far as the listener can see, and most of it has not left the node.
#[tokio::test]
async fn a_node_that_stops_waits_until_tls_has_sent_what_it_holds() {
    let file = |name: &str| Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tls").join(name);
    let tls = Tls::load(tls::Files { cert: file("node.pem"), key: file("node.key"), authority: None }).expect("they are fit");
    let trusted = tls::trust(Some(&file("authority.pem"))).expect("it is fit");
    // Between the two there is room for little.
    let (listens, asks) = (TcpSocket::new_v4().expect("a socket"), TcpSocket::new_v4().expect("a socket"));
    listens.set_send_buffer_size(4 << 10).expect("it may be small");
    asks.set_recv_buffer_size(4 << 10).expect("it may be small");
    listens.bind("127.0.0.1:0".parse().expect("an address")).expect("a free port");
    let mut server = Server::on(listens.listen(8).expect("it listens"), Some(tls), Limits::default()).await;
    let stream = in_time(asks.connect(server.address.parse().expect("an address"))).await.expect("a connection");
    let name = ServerName::try_from("localhost").expect("a name");
    let mut stream = in_time(TlsConnector::from(trusted).connect(name, stream)).await.expect("a handshake");
    stream.write_all(b"GET /cluster/v1/move HTTP/1.1\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    in_time(stream.read_u8()).await.expect("the answer has begun");
    server.stop(PATIENCE);
    assert!(tokio::time::timeout(Duration::from_secs(2), &mut server.ended).await.is_err(), "it did not wait");
    let mut answer = Vec::new();
    in_time(stream.read_to_end(&mut answer)).await.expect("the answer ends properly");
    assert!(answer.len() > HELD_BYTES, "{} bytes", answer.len());
    in_time(&mut server.ended).await.expect("the loop ends");
}

#[tokio::test]
async fn requests_that_do_not_end_are_told_so_when_the_node_has_no_more_time() {
    let mut server = Server::start(Limits::default()).await;
    let mut endless = server.connect().await;
    endless.write_all(b"GET /api/v3/query_sql HTTP/1.0\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    head_of(&mut endless).await;
    let mut half = server.connect().await;
    half.write_all(&WRITE.as_bytes()[..WRITE.len() - 1]).await.expect("the start is read");
    let mut busy = server.connect().await;
    busy.write_all(b"GET /sql HTTP/1.1\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    assert_eq!(server.event().await, "slow has begun");
    let (mut client, _driven) = server.connect_http2(64 << 10).await;
    let asked = client.send_request(server.get_http2("/sql"));
    let asked = tokio::spawn(asked);
    assert_eq!(server.event().await, "slow has begun");
    server.stop(Duration::from_millis(100));
    for stream in [&mut half, &mut busy] {
        let answer = rest_of(stream).await;
        assert!(answer.starts_with("HTTP/1.1 503 ") && answer.contains("\r\nretry-after: 1\r\n"), "{answer}");
        assert!(answer.contains("the node is shutting down"), "{answer}");
    }
    assert_eq!(in_time(asked).await.expect("it does not panic").expect("an answer").status(), 503);
    let end = in_time(endless.read_to_end(&mut Vec::new())).await;
    assert_eq!(end.expect_err("it is not whole").kind(), io::ErrorKind::ConnectionReset);
    in_time(&mut server.ended).await.expect("the loop ends");
}

#[tokio::test]
async fn half_a_head_does_not_hold_up_the_stop() {
    let mut server = Server::start(short(|limits| limits.head = 3 * PATIENCE)).await;
    let mut half = server.connect().await;
    half.write_all(b"POST /write?db=d HTTP/1.1\r\nHost: lo").await.expect("the start is read");
    // It is read before this one, which came later.
    assert!(server.ask("GET /ping HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await.starts_with("HTTP/1.1 204 "));
    server.stop(3 * PATIENCE);
    in_time(&mut server.ended).await.expect("the loop ends");
    assert_eq!(rest_of(&mut half).await, "");
}

#[tokio::test]
async fn a_body_too_large_is_answered_while_it_is_still_sent_and_the_connection_stays() {
    let server = Server::start(Limits::default()).await;
    let mut stream = server.connect().await;
    let large = vec![b'x'; 20 << 20];
    let head = format!("POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", large.len());
    stream.write_all(head.as_bytes()).await.expect("the head is read");
    in_time(stream.write_all(&large)).await.expect("the body is read");
    let head = answer_of(&mut stream).await;
    assert!(head.starts_with("HTTP/1.1 413 "), "{head}");
    stream.write_all(WRITE.as_bytes()).await.expect("the request is read");
    assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn a_body_that_nobody_reads_does_not_hide_the_answer() {
    let server = Server::start(Limits::default()).await;
    let mut stream = server.connect().await;
    for (request, status) in [("PUT /write?db=d", 405), ("POST /query?db=d", 400)] {
        let large = vec![b'x'; 20 << 20];
        let head = format!("{request} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", large.len());
        stream.write_all(head.as_bytes()).await.expect("the head is read");
        in_time(stream.write_all(&large)).await.expect("the body is read");
        let head = answer_of(&mut stream).await;
        assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{request}\n{head}");
    }
    stream.write_all(WRITE.as_bytes()).await.expect("the request is read");
    assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn a_body_that_is_refused_early_may_take_its_time() {
    let server = Server::start(short(|limits| limits.head = Duration::from_millis(100))).await;
    let mut stream = server.connect().await;
    let (first, last) = ([b'x'; 10], vec![b'x'; 2 << 20]);
    let head = format!("POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", first.len() + last.len());
    stream.write_all(head.as_bytes()).await.expect("the head is read");
    assert!(answer_of(&mut stream).await.starts_with("HTTP/1.1 413 "));
    stream.write_all(&first).await.expect("the body is read");
    let end = tokio::time::timeout(Duration::from_secs(1), stream.read_u8()).await;
    assert!(end.is_err(), "the connection ended while its body was on its way: {end:?}");
    in_time(stream.write_all(&last)).await.expect("the body is read");
    stream.write_all(WRITE.as_bytes()).await.expect("the request is read");
    assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn who_does_not_come_in_is_told_so_while_still_sending() {
    let server = Server::start(Limits::default()).await;
    let mut stream = server.connect().await;
    for (path, host, status) in [("/write", "evil.example", 403), ("/nowhere", "localhost", 404)] {
        let large = vec![b'x'; 20 << 20];
        let head = format!("POST {path} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {}\r\n\r\n", large.len());
        stream.write_all(head.as_bytes()).await.expect("the head is read");
        in_time(stream.write_all(&large)).await.expect("the body is read");
        let head = answer_of(&mut stream).await;
        assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{head}");
    }
    stream.write_all(WRITE.as_bytes()).await.expect("the request is read");
    assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn a_client_that_asks_before_it_sends_is_spared_the_body() {
    let server = Server::start(Limits::default()).await;
    let request = "POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99999999\r\nExpect: 100-continue\r\n\r\n";
    let mut stream = server.connect().await;
    stream.write_all(request.as_bytes()).await.expect("the head is read");
    let head = head_of(&mut stream).await;
    assert!(head.starts_with("HTTP/1.1 413 ") && head.contains("connection: close"), "{head}");
    let mut stream = server.connect().await;
    let request = WRITE.replace("Host: localhost", "Host: localhost\r\nExpect: 100-continue");
    let (head, body) = request.split_at(request.len() - 9);
    stream.write_all(head.as_bytes()).await.expect("the head is read");
    assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 100 "));
    stream.write_all(body.as_bytes()).await.expect("the body is read");
    assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn a_body_of_http2_is_whole_by_its_end_and_not_by_a_reset_without_an_error() {
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;
    // By hand: hyper's client resets with other reasons.
    let frame = |kind: u8, flags: u8, stream: u8, load: &[u8]| [&[0, 0, load.len() as u8, kind, flags, 0, 0, 0, stream], load].concat();
    let mut server = Server::start(Limits::default()).await;
    for (last, outcome) in [
        (frame(RST_STREAM, 0, 1, &[0; 4]), "the body broke off"),
        (frame(DATA, END_STREAM, 1, b"345"), "the body is whole"),
        (frame(HEADERS, END_STREAM | END_HEADERS, 1, b"\x00\x01a\x01b"), "the body is whole"),
    ] {
        let mut stream = server.connect().await;
        let head = frame(HEADERS, END_HEADERS, 1, b"\x83\x86\x04\x13/cluster/v1/recover\x01\x09localhost");
        let first = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(SETTINGS, 0, 0, &[]), head, frame(DATA, 0, 1, b"cpu v=12")];
        stream.write_all(&first.concat()).await.expect("the frames are read");
        assert_eq!(server.event().await, "the body is read");
        stream.write_all(&last).await.expect("the frame is read");
        assert_eq!(server.event().await, outcome);
    }
}

#[tokio::test]
async fn a_refusal_of_head_over_http2_has_no_body() {
    let server = Server::start(Limits::default()).await;
    let (mut client, _connection) = server.connect_http2(1 << 16).await;
    let mut request = server.get_http2("/nothing");
    *request.method_mut() = http::Method::HEAD;
    let answer = in_time(client.send_request(request)).await.expect("an answer");
    assert_eq!(answer.status(), 404);
    assert_eq!(in_time(answer.collect()).await.expect("it ends properly").to_bytes(), "");
}

#[tokio::test]
async fn bytes_behind_the_last_request_do_not_take_the_end_of_its_answer() {
    let server = Server::start(Limits::default()).await;
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_recv_buffer_size(8 << 10).expect("it takes little at a time");
    let mut stream = socket.connect(server.address.parse().expect("an address")).await.expect("a connection");
    // More than is read with the head.
    let request = "GET /cluster/v1/move HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".to_owned() + &WRITE.repeat(300);
    stream.write_all(request.as_bytes()).await.expect("the requests are taken");
    head_of(&mut stream).await;
    // Most of the answer is still with the system when the socket is closed.
    server.stop(PATIENCE);
    in_time(server.ended).await.expect("the server ends");
    assert_eq!(rest_of(&mut stream).await.len(), HELD_BYTES);
}
