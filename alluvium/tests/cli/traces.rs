//! End-to-end tests of trace export, using the real binary and a stub OTLP collector.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use bytes::Bytes;
use futures::stream;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message;
use server::net::tls::{ReloadableTls, TlsFiles};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::common::{RunningNode, alluvium, private_address};

const CLIENT_SPAN_ID: [u8; 8] = [0x00, 0xf0, 0x67, 0xaa, 0x0b, 0xa9, 0x02, 0xb7];
const TRACE_ID: [u8; 16] = [
    0x4b, 0xf9, 0x2f, 0x35, 0x77, 0xb3, 0x4d, 0xa6, 0xa3, 0xce, 0x92, 0x9d, 0x0e, 0x0e, 0x47, 0x36,
];

type Exports = SyncSender<(String, Bytes)>;

async fn collect(listener: TcpListener, tls: Option<TlsAcceptor>, exports: Exports) {
    while let Ok((stream, _)) = listener.accept().await {
        let tls = tls.clone();
        let exports = exports.clone();
        tokio::spawn(async move {
            match tls {
                None => serve_exports(stream, exports).await,
                Some(tls) => {
                    serve_exports(
                        tls.accept(stream).await.expect("TLS handshake failed"),
                        exports,
                    )
                    .await
                }
            }
        });
    }
}

/// Responds to every export with an empty message and forwards the request to `exports`.
async fn serve_exports(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    exports: Exports,
) {
    let service = service_fn(move |request: Request<Incoming>| {
        let exports = exports.clone();
        async move {
            let path = request.uri().path().to_owned();
            let body = request
                .into_body()
                .collect()
                .await
                .expect("a complete export request")
                .to_bytes();
            let _ = exports.try_send((path, body));

            let trailers = HeaderMap::from_iter([(
                "grpc-status".parse().expect("a name"),
                HeaderValue::from_static("0"),
            )]);
            let frames = [
                Ok::<_, Infallible>(Frame::data(Bytes::from_static(&[0; 5]))),
                Ok(Frame::trailers(trailers)),
            ];
            let body = StreamBody::new(stream::iter(frames));
            Ok::<_, Infallible>(
                Response::builder()
                    .header("content-type", "application/grpc")
                    .body(body)
                    .expect("a response"),
            )
        }
    });

    // Connection errors are irrelevant to these tests.
    let _ = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .serve_connection(TokioIo::new(stream), service)
        .await;
}

/// Starts a collector. Returns its endpoint, the received exports and the runtime that drives it.
fn collector(
    tls: Option<TlsAcceptor>,
) -> (String, Receiver<(String, Bytes)>, tokio::runtime::Runtime) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime");
    let listener = runtime
        .block_on(TcpListener::bind("127.0.0.1:0"))
        .expect("a free port");
    let scheme = if tls.is_some() { "https" } else { "http" };
    let endpoint = format!("{scheme}://{}", listener.local_addr().expect("an address"));
    let (exports, exported) = sync_channel(1024);
    runtime.spawn(collect(listener, tls, exports));
    (endpoint, exported, runtime)
}

/// Returns the trace id in hex, as used in headers and logs.
fn trace_id_hex() -> String {
    to_hex(&TRACE_ID)
}

fn to_hex(trace: &[u8]) -> String {
    trace.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Writes one point under the test trace and asserts that it is acknowledged.
fn traced_write(url: &str) {
    let response = traced_post(url, "/write?db=d", "m v=1");
    assert!(response.starts_with("HTTP/1.1 204 "), "{response}");
}

/// Sends a request under the test trace and returns the response.
fn traced_post(url: &str, target: &str, body: &str) -> String {
    let trace = trace_id_hex();
    let length = body.len();
    let request = format!(
        "POST {target} HTTP/1.1\r\n\
         Host: localhost\r\n\
         traceparent: 00-{trace}-00f067aa0ba902b7-01\r\n\
         Content-Length: {length}\r\n\
         Connection: close\r\n\
         \r\n\
         {body}"
    );
    let mut stream =
        TcpStream::connect(url.trim_start_matches("http://")).expect("failed to connect");
    stream
        .write_all(request.as_bytes())
        .expect("failed to send the request");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response");
    response
}

fn test_trace_spans(exported: &Receiver<(String, Bytes)>) -> Vec<(String, Span)> {
    all_spans(exported)
        .into_iter()
        .filter(|(_, span)| span.trace_id == TRACE_ID)
        .collect()
}

/// Returns all received spans with their service names, ordered by start time.
fn all_spans(exported: &Receiver<(String, Bytes)>) -> Vec<(String, Span)> {
    let mut spans = Vec::new();
    while let Ok((path, body)) = exported.try_recv() {
        assert_eq!(
            path,
            "/opentelemetry.proto.collector.trace.v1.TraceService/Export"
        );
        // Skip the gRPC message prefix: one byte for the compression flag and four for the length.
        let request = ExportTraceServiceRequest::decode(&body[5..]).expect("spans");
        for resource_spans in request.resource_spans {
            let attributes = resource_spans.resource.expect("a resource").attributes;
            let service = attributes
                .iter()
                .find(|a| a.key == "service.name")
                .and_then(|a| a.value.as_ref()?.value.as_ref());
            let Some(Value::StringValue(service)) = service else {
                panic!("no service in {attributes:?}")
            };
            let all = resource_spans
                .scope_spans
                .into_iter()
                .flat_map(|scope| scope.spans);
            spans.extend(all.map(|span| (service.clone(), span)));
        }
    }
    spans.sort_by_key(|(_, span)| span.start_time_unix_nano);
    spans
}

/// Starts a cluster node that exports spans with `name` as its service name.
fn start_member(
    dir: &Path,
    endpoint: &str,
    name: &str,
    rpc: &str,
    join: &str,
    extra_args: &[&str],
) -> RunningNode {
    let data_dir = dir.join(name);
    let mut arguments = vec![
        "serve",
        "--data-dir",
        data_dir.to_str().expect("a UTF-8 path"),
        "--listen",
        "127.0.0.1:0",
    ];
    arguments.extend(["--rpc-listen", rpc, "--node-id", name, "--join", join]);
    arguments.extend(extra_args);
    let mut command = alluvium(&arguments);
    command
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint)
        .env("OTEL_SERVICE_NAME", name);
    RunningNode::from_command(command, &data_dir)
}

#[test]
fn write_trace_extends_from_client_to_follower_sync() {
    let (endpoint, exported, _runtime) = collector(None);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let addresses = [private_address(), private_address(), private_address()];
    let join = addresses.join(",");
    let start = |name: &str, rpc: &str, extra_args: &[&str]| {
        start_member(dir.path(), &endpoint, name, rpc, &join, extra_args)
    };

    let storage = [
        "--roles",
        "storage",
        "--bootstrap-expect",
        "3",
        "--shards",
        "1",
    ];
    let names = ["storage-one", "storage-two", "storage-three"];
    let nodes: Vec<RunningNode> = std::thread::scope(|scope| {
        let starting: Vec<_> = names
            .iter()
            .zip(&addresses)
            .map(|(name, address)| scope.spawn(move || start(name, address, &storage)))
            .collect();
        starting
            .into_iter()
            .map(|node| node.join().expect("failed to start"))
            .collect()
    });
    let ingest = start("ingest", "127.0.0.1:0", &["--roles", "ingest"]);

    traced_write(&ingest.url);
    // Pending spans are exported at shutdown.
    let logs: Vec<String> = nodes
        .into_iter()
        .chain([ingest])
        .map(|node| {
            let (status, rest) = node.terminate();
            assert!(status.success(), "{rest}");
            rest
        })
        .collect();

    for span_prefix in ["INFO request{", "INFO peer request{"] {
        let is_logged = |line: &str| {
            line.contains(span_prefix)
                && line.contains(&trace_id_hex())
                && line.contains("request completed")
        };
        assert!(
            logs.iter().any(|log| log.lines().any(is_logged)),
            "{span_prefix}: {logs:?}"
        );
    }

    let spans = test_trace_spans(&exported);
    let of = |node: &str, name: &str| {
        spans
            .iter()
            .filter(|(of, span)| of == node && span.name == name)
            .map(|(_, s)| s)
            .collect::<Vec<_>>()
    };
    let span_names = || {
        spans
            .iter()
            .map(|(node, span)| format!("{node}: {}", span.name))
            .collect::<Vec<_>>()
    };

    // Expect spans for the client request, the leader's handling of it, and the WAL sync on each
    // replica.
    let [request] = of("ingest", "request")[..] else {
        panic!("{:?}", span_names())
    };
    assert_eq!(request.parent_span_id, CLIENT_SPAN_ID);

    let synced: Vec<(&str, &Span)> = names
        .iter()
        .flat_map(|name| of(name, "log sync").into_iter().map(|span| (*name, span)))
        .collect();
    let Some((_, first)) = synced.first() else {
        panic!("{:?}", span_names())
    };
    let peer_request = names
        .iter()
        .flat_map(|name| of(name, "peer request"))
        .find(|span| span.span_id == first.parent_span_id);
    let leader_span = peer_request.unwrap_or_else(|| panic!("{:?}", span_names()));
    assert_eq!(leader_span.parent_span_id, request.span_id);

    for (_, sync) in &synced {
        assert_eq!(
            sync.parent_span_id,
            leader_span.span_id,
            "{:?}",
            span_names()
        );
        assert!(sync.end_time_unix_nano >= sync.start_time_unix_nano);
    }
    let nodes: BTreeSet<&str> = synced.iter().map(|(node, _)| *node).collect();
    assert!(
        nodes.len() >= 2 && nodes.len() == synced.len(),
        "expected one sync span on each node of a quorum: {:?}",
        span_names()
    );
}

#[test]
fn distributed_query_shares_one_trace() {
    let (endpoint, exported, _runtime) = collector(None);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let rpc = private_address();
    let start = |name: &str, rpc_listen: &str, extra_args: &[&str]| {
        start_member(dir.path(), &endpoint, name, rpc_listen, &rpc, extra_args)
    };

    let storage = start(
        "storage",
        &rpc,
        &[
            "--roles",
            "storage",
            "--bootstrap-expect",
            "1",
            "--shards",
            "1",
        ],
    );
    let frontend = start("frontend", "127.0.0.1:0", &["--roles", "ingest,query"]);

    frontend.write("m v=1 1\n");
    let response = traced_post(&frontend.url, "/sql?format=csv", "SELECT v FROM m");
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");

    // Pending spans are exported at shutdown.
    assert!(frontend.terminate().0.success());
    let (status, log) = storage.terminate();
    assert!(status.success(), "{log}");

    let is_peer_request = |line: &str| {
        line.contains("INFO peer request{")
            && line.contains("/query/v1/run")
            && line.contains("request completed")
    };
    assert!(
        log.lines()
            .any(|line| is_peer_request(line) && line.contains(&trace_id_hex())),
        "{log}"
    );

    let spans = test_trace_spans(&exported);
    let has_span = |node: &str, name: &str| {
        spans
            .iter()
            .any(|(of, span)| of == node && span.name == name)
    };
    assert!(
        has_span("frontend", "request") && has_span("storage", "query"),
        "{spans:?}"
    );
}

#[test]
fn query_without_traceparent_has_one_trace_id_in_logs_and_spans() {
    let (endpoint, exported, _runtime) = collector(None);
    for (endpoint, collected_from) in [
        ("", &[][..]),
        (endpoint.as_str(), &["frontend", "storage"][..]),
    ] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let rpc = private_address();
        let log = [
            "--log",
            "info,server::http::connection::dispatch=debug,cluster::trace=debug",
        ];

        let start = |name: &str, rpc_listen: &str, extra_args: &[&str]| {
            start_member(
                dir.path(),
                endpoint,
                name,
                rpc_listen,
                &rpc,
                &[extra_args, &log].concat(),
            )
        };

        let storage = start(
            "storage",
            &rpc,
            &[
                "--roles",
                "storage",
                "--bootstrap-expect",
                "1",
                "--shards",
                "1",
            ],
        );
        let frontend = start("frontend", "127.0.0.1:0", &["--roles", "ingest,query"]);

        frontend.write("m v=1 1\n");
        frontend
            .run_client(&["sql", "SELECT v FROM m"])
            .expect_success();

        let logged_trace_id = |node: RunningNode, path: &str| {
            let (_, log) = node.terminate();
            let line = log.lines().find(|line| {
                line.contains("DEBUG") && line.contains(path) && line.contains("request completed")
            });
            line.and_then(|line| line.split_once("trace_id=\""))
                .unwrap_or_else(|| panic!("{log}"))
                .1[..32]
                .to_owned()
        };
        let trace = logged_trace_id(frontend, "/sql");
        assert_eq!(logged_trace_id(storage, "/query/v1/run"), trace);

        let spans = all_spans(&exported);
        let nodes: BTreeSet<&str> = spans
            .iter()
            .filter(|(_, span)| to_hex(&span.trace_id) == trace)
            .map(|(node, _)| node.as_str())
            .collect();
        assert_eq!(Vec::from_iter(nodes), collected_from);
    }
}

/// Starts a standalone node that exports to `endpoint`.
fn start_exporting_node(
    endpoint: &str,
    authority: &Path,
    protocol: &str,
    data_dir: &Path,
) -> RunningNode {
    let mut command = alluvium(&[
        "serve",
        "--data-dir",
        data_dir.to_str().expect("a UTF-8 path"),
        "--listen",
        "127.0.0.1:0",
        "--shards",
        "1",
    ]);
    command
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint)
        .env("OTEL_EXPORTER_OTLP_CERTIFICATE", authority);
    command.env("OTEL_EXPORTER_OTLP_PROTOCOL", protocol);
    RunningNode::from_command(command, data_dir)
}

fn certificates() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../server/tests/tls")
}

#[test]
fn unusable_collector_does_not_prevent_startup() {
    let good = certificates().join("authority.pem");
    let good = good.as_path();

    for (endpoint, authority, protocol, expected_warning) in [
        ("https://127.0.0.1:1", good, "", None),
        (
            "https://127.0.0.1:1",
            Path::new("/nowhere"),
            "",
            Some("/nowhere"),
        ),
        ("not an address", good, "", Some("not an address")),
        (
            "http://127.0.0.1:1",
            good,
            "http/protobuf",
            Some("unsupported OTLP protocol http/protobuf: only gRPC"),
        ),
    ] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let node = start_exporting_node(endpoint, authority, protocol, dir.path());

        let warning = node
            .log
            .lines()
            .find(|line| line.contains("trace export disabled"));
        assert_eq!(
            warning.is_some(),
            expected_warning.is_some(),
            "{endpoint}: {}",
            node.log
        );
        assert!(
            expected_warning.is_none_or(|expected_warning| node.log.contains(expected_warning)),
            "{endpoint}: {}",
            node.log
        );
        assert!(node.terminate().0.success(), "{endpoint}");
    }
}

#[test]
fn no_traces_are_exported_when_sdk_is_disabled() {
    for (disabled, are_sent) in [("false", true), ("TRUE", false)] {
        let (endpoint, exported, _runtime) = collector(None);
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut command = alluvium(&[
            "serve",
            "--data-dir",
            dir.path().to_str().expect("a UTF-8 path"),
            "--listen",
            "127.0.0.1:0",
        ]);
        command
            .env("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint)
            .env("OTEL_SDK_DISABLED", disabled);
        let node = RunningNode::from_command(command, dir.path());
        traced_write(&node.url);
        assert!(node.terminate().0.success());
        assert_eq!(
            !test_trace_spans(&exported).is_empty(),
            are_sent,
            "{disabled}"
        );
    }
}

#[test]
fn successful_traced_write_is_logged_with_client_trace_id() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &["--log-format", "json"]);
    node.write("m v=1 1\n");
    traced_write(&node.url);
    let (status, rest) = node.terminate();
    assert!(status.success(), "{rest}");
    let lines = rest.lines().map(|line| {
        serde_json::from_str::<serde_json::Value>(line).expect("one JSON object per line")
    });
    let request_logs: Vec<serde_json::Value> = lines
        .filter(|line| line["message"] == "request completed")
        .collect();
    // Untraced writes are too frequent to be logged.
    let [line] = &request_logs[..] else {
        panic!("{rest}")
    };
    assert!(
        line["status"] == 204 && line["span"]["trace_id"] == trace_id_hex(),
        "{line}"
    );
}

#[test]
fn request_span_is_exported_under_client_trace() {
    assert_request_span_is_exported(None);
}

#[test]
fn request_span_is_exported_over_tls() {
    let files = TlsFiles {
        cert: certificates().join("node.pem"),
        key: certificates().join("node.key"),
        ca: None,
    };
    assert_request_span_is_exported(Some(
        ReloadableTls::load(files)
            .expect("a valid certificate and key")
            .server()
            .into(),
    ));
}

fn assert_request_span_is_exported(tls: Option<TlsAcceptor>) {
    let (endpoint, exported, _runtime) = collector(tls);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = start_exporting_node(
        &endpoint,
        &certificates().join("authority.pem"),
        "grpc",
        dir.path(),
    );
    traced_write(&node.url);
    // Pending spans are exported at shutdown.
    assert!(node.terminate().0.success());
    let spans = test_trace_spans(&exported);
    let [(service, request), (_, sync)] = &spans[..] else {
        panic!("expected one request span and one sync span: {spans:?}")
    };
    assert_eq!(
        (service.as_str(), request.name.as_str()),
        ("alluvium", "request")
    );
    assert_eq!(request.parent_span_id, CLIENT_SPAN_ID);
    assert_eq!(
        (sync.name.as_str(), &sync.parent_span_id),
        ("log sync", &request.span_id)
    );
}
