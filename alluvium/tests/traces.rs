//! Traces as a collector gets them: the real program, a collector that only listens.

mod program;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use alluvium::tls::{Files, Tls};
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
use program::{RunningNode, alluvium};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

const CLIENTS_SPAN: [u8; 8] = [0x00, 0xf0, 0x67, 0xaa, 0x0b, 0xa9, 0x02, 0xb7];
const TRACE: [u8; 16] = [0x4b, 0xf9, 0x2f, 0x35, 0x77, 0xb3, 0x4d, 0xa6, 0xa3, 0xce, 0x92, 0x9d, 0x0e, 0x0e, 0x47, 0x36];

type Exports = SyncSender<(String, Bytes)>;

async fn collect(listener: TcpListener, tls: Option<TlsAcceptor>, exports: Exports) {
    while let Ok((stream, _)) = listener.accept().await {
        let (tls, exports) = (tls.clone(), exports.clone());
        tokio::spawn(async move {
            match tls {
                None => answer(stream, exports).await,
                Some(tls) => answer(tls.accept(stream).await.expect("it trusts the collector"), exports).await,
            }
        });
    }
}

/// Answers every export with an empty message, and passes on what came.
async fn answer(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, exports: Exports) {
    let answer = service_fn(move |request: Request<Incoming>| {
        let exports = exports.clone();
        async move {
            let path = request.uri().path().to_owned();
            let body = request.into_body().collect().await.expect("a whole export").to_bytes();
            let _ = exports.try_send((path, body));
            let trailers = HeaderMap::from_iter([("grpc-status".parse().expect("a name"), HeaderValue::from_static("0"))]);
            let frames = [Ok::<_, Infallible>(Frame::data(Bytes::from_static(&[0; 5]))), Ok(Frame::trailers(trailers))];
            let body = StreamBody::new(stream::iter(frames));
            Ok::<_, Infallible>(Response::builder().header("content-type", "application/grpc").body(body).expect("a response"))
        }
    });
    // How a connection ends is the node's business.
    let _ = hyper::server::conn::http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), answer).await;
}

/// A collector, what has come to it, and the runtime that it lives in.
fn collector(tls: Option<TlsAcceptor>) -> (String, Receiver<(String, Bytes)>, tokio::runtime::Runtime) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("a free port");
    let scheme = if tls.is_some() { "https" } else { "http" };
    let endpoint = format!("{scheme}://{}", listener.local_addr().expect("an address"));
    let (exports, exported) = sync_channel(1024);
    runtime.spawn(collect(listener, tls, exports));
    (endpoint, exported, runtime)
}

/// The trace as headers and logs have it.
fn number_of_the_trace() -> String {
    digits(&TRACE)
}

fn digits(trace: &[u8]) -> String {
    trace.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A write of one point as part of the trace; it must be kept.
fn write_as_part_of_the_trace(url: &str) {
    let answer = post_as_part_of_the_trace(url, "/write?db=d", "m v=1");
    assert!(answer.starts_with("HTTP/1.1 204 "), "{answer}");
}

/// The answer to a request that is part of the trace.
fn post_as_part_of_the_trace(url: &str, target: &str, body: &str) -> String {
    let (trace, length) = (number_of_the_trace(), body.len());
    let request = format!(
        "POST {target} HTTP/1.1\r\nHost: localhost\r\ntraceparent: 00-{trace}-00f067aa0ba902b7-01\r\nContent-Length: {length}\r\n\
         Connection: close\r\n\r\n{body}"
    );
    let mut stream = TcpStream::connect(url.trim_start_matches("http://")).expect("the node listens");
    stream.write_all(request.as_bytes()).expect("the request is read");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer");
    answer
}

fn spans_of_the_trace(exported: &Receiver<(String, Bytes)>) -> Vec<(String, Span)> {
    all_spans(exported).into_iter().filter(|(_, span)| span.trace_id == TRACE).collect()
}

/// The spans that have come, in the order of their beginnings, with the service that each is of.
fn all_spans(exported: &Receiver<(String, Bytes)>) -> Vec<(String, Span)> {
    let mut spans = Vec::new();
    while let Ok((path, body)) = exported.try_recv() {
        assert_eq!(path, "/opentelemetry.proto.collector.trace.v1.TraceService/Export");
        // One message of gRPC: not compressed, its length, itself.
        let request = ExportTraceServiceRequest::decode(&body[5..]).expect("spans");
        for of in request.resource_spans {
            let attributes = of.resource.expect("who sent it").attributes;
            let service = attributes.iter().find(|a| a.key == "service.name").and_then(|a| a.value.as_ref()?.value.as_ref());
            let Some(Value::StringValue(service)) = service else { panic!("no service in {attributes:?}") };
            let all = of.scope_spans.into_iter().flat_map(|scope| scope.spans);
            spans.extend(all.map(|span| (service.clone(), span)));
        }
    }
    spans.sort_by_key(|(_, span)| span.start_time_unix_nano);
    spans
}

/// A port that was free a moment ago.
fn free_port() -> u16 {
    std::net::TcpListener::bind("127.0.0.1:0").expect("a free port").local_addr().expect("an address").port()
}

/// A node of a cluster, which sends its spans under its own name.
fn member(dir: &Path, endpoint: &str, name: &str, rpc: &str, join: &str, more: &[&str]) -> RunningNode {
    let data_dir = dir.join(name);
    let mut arguments = vec!["serve", "--data-dir", data_dir.to_str().expect("a plain name"), "--listen", "127.0.0.1:0"];
    arguments.extend(["--rpc-listen", rpc, "--node-id", name, "--join", join]);
    arguments.extend(more);
    let mut command = alluvium(&arguments);
    command.env("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint).env("OTEL_SERVICE_NAME", name);
    RunningNode::of(command, &data_dir)
}

#[test]
fn a_write_is_one_trace_from_the_client_to_the_sync_of_a_follower() {
    let (endpoint, exported, _runtime) = collector(None);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
    let join = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",");
    let start = |name: &str, rpc: &str, more: &[&str]| member(dir.path(), &endpoint, name, rpc, &join, more);
    let storage = ["--roles", "storage", "--bootstrap-expect", "3", "--shards", "1"];
    let names = ["storage-one", "storage-two", "storage-three"];
    let nodes: Vec<RunningNode> = std::thread::scope(|scope| {
        let starting: Vec<_> = (names.iter().zip(&ports))
            .map(|(name, port)| scope.spawn(move || start(name, &format!("127.0.0.1:{port}"), &storage)))
            .collect();
        starting.into_iter().map(|node| node.join().expect("it starts")).collect()
    });
    let ingest = start("ingest", "127.0.0.1:0", &["--roles", "ingest"]);
    write_as_part_of_the_trace(&ingest.url);
    // What is not sent yet is sent at the end.
    let logs = nodes.into_iter().chain([ingest]).map(|node| {
        let (status, rest) = node.terminate();
        assert!(status.success(), "{rest}");
        rest
    });
    let logs: Vec<String> = logs.collect();
    for asked in ["INFO request{", "INFO peer request{"] {
        let is_told = |line: &str| line.contains(asked) && line.contains(&number_of_the_trace()) && line.contains("answered");
        assert!(logs.iter().any(|log| log.lines().any(is_told)), "{asked}: {logs:?}");
    }
    let spans = spans_of_the_trace(&exported);
    let of = |node: &str, name: &str| spans.iter().filter(|(of, span)| of == node && span.name == name).map(|(_, s)| s).collect::<Vec<_>>();
    let told = || spans.iter().map(|(node, span)| format!("{node}: {}", span.name)).collect::<Vec<_>>();
    // The client's request, what the leader did with it, and when each member had synced it.
    let [request] = of("ingest", "request")[..] else { panic!("{:?}", told()) };
    assert_eq!(request.parent_span_id, CLIENTS_SPAN);
    let synced: Vec<(&str, &Span)> = names.iter().flat_map(|name| of(name, "log sync").into_iter().map(|span| (*name, span))).collect();
    let Some((_, first)) = synced.first() else { panic!("{:?}", told()) };
    let asked = names.iter().flat_map(|name| of(name, "peer request")).find(|span| span.span_id == first.parent_span_id);
    let carried = asked.unwrap_or_else(|| panic!("{:?}", told()));
    assert_eq!(carried.parent_span_id, request.span_id);
    for (_, sync) in &synced {
        assert_eq!(sync.parent_span_id, carried.span_id, "{:?}", told());
        assert!(sync.end_time_unix_nano >= sync.start_time_unix_nano);
    }
    let nodes: BTreeSet<&str> = synced.iter().map(|(node, _)| *node).collect();
    assert!(nodes.len() >= 2 && nodes.len() == synced.len(), "a majority synced it, each once: {:?}", told());
}

#[test]
fn a_query_is_one_trace_on_all_nodes_that_work_on_it() {
    let (endpoint, exported, _runtime) = collector(None);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let rpc = format!("127.0.0.1:{}", free_port());
    let start = |name: &str, rpc_listen: &str, more: &[&str]| member(dir.path(), &endpoint, name, rpc_listen, &rpc, more);
    let storage = start("storage", &rpc, &["--roles", "storage", "--bootstrap-expect", "1", "--shards", "1"]);
    let asker = start("asker", "127.0.0.1:0", &["--roles", "ingest,query"]);
    asker.write("m v=1 1\n");
    let answer = post_as_part_of_the_trace(&asker.url, "/sql?format=csv", "SELECT v FROM m");
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    // What is not sent yet is sent at the end.
    assert!(asker.terminate().0.success());
    let (status, log) = storage.terminate();
    assert!(status.success(), "{log}");
    let asked = |line: &str| line.contains("INFO peer request{") && line.contains("/query/v1/run") && line.contains("answered");
    assert!(log.lines().any(|line| asked(line) && line.contains(&number_of_the_trace())), "{log}");
    let spans = spans_of_the_trace(&exported);
    let has = |node: &str, name: &str| spans.iter().any(|(of, span)| of == node && span.name == name);
    assert!(has("asker", "request") && has("storage", "query"), "{spans:?}");
}

#[test]
fn a_query_without_a_traceparent_has_one_trace_id_in_all_logs_and_at_the_collector() {
    let (endpoint, exported, _runtime) = collector(None);
    for (endpoint, collected_from) in [("", &[][..]), (endpoint.as_str(), &["asker", "storage"][..])] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let rpc = format!("127.0.0.1:{}", free_port());
        let log = ["--log", "info,alluvium::listen::answer=debug,cluster::trace=debug"];
        let start =
            |name: &str, rpc_listen: &str, more: &[&str]| member(dir.path(), endpoint, name, rpc_listen, &rpc, &[more, &log].concat());
        let storage = start("storage", &rpc, &["--roles", "storage", "--bootstrap-expect", "1", "--shards", "1"]);
        let asker = start("asker", "127.0.0.1:0", &["--roles", "ingest,query"]);
        asker.write("m v=1 1\n");
        asker.ask(&["sql", "SELECT v FROM m"]).done();
        let logged = |node: RunningNode, path: &str| {
            let (_, log) = node.terminate();
            let line = log.lines().find(|line| line.contains("DEBUG") && line.contains(path) && line.contains("answered"));
            line.and_then(|line| line.split_once("trace_id=\"")).unwrap_or_else(|| panic!("{log}")).1[..32].to_owned()
        };
        let trace = logged(asker, "/sql");
        assert_eq!(logged(storage, "/query/v1/run"), trace);
        let spans = all_spans(&exported);
        let nodes: BTreeSet<&str> =
            spans.iter().filter(|(_, span)| digits(&span.trace_id) == trace).map(|(node, _)| node.as_str()).collect();
        assert_eq!(Vec::from_iter(nodes), collected_from);
    }
}

/// A node alone, whose collector is there.
fn node_that_sends_to(endpoint: &str, authority: &Path, protocol: &str, data_dir: &Path) -> RunningNode {
    let mut command =
        alluvium(&["serve", "--data-dir", data_dir.to_str().expect("a plain name"), "--listen", "127.0.0.1:0", "--shards", "1"]);
    command.env("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint).env("OTEL_EXPORTER_OTLP_CERTIFICATE", authority);
    command.env("OTEL_EXPORTER_OTLP_PROTOCOL", protocol);
    RunningNode::of(command, data_dir)
}

fn certificates() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tls")
}

#[test]
fn a_collector_that_cannot_be_used_keeps_no_node_from_starting() {
    let good = certificates().join("authority.pem");
    let good = good.as_path();
    for (endpoint, authority, protocol, why) in [
        ("https://127.0.0.1:1", good, "", None),
        ("https://127.0.0.1:1", Path::new("/nowhere"), "", Some("/nowhere")),
        ("not an address", good, "", Some("not an address")),
        ("http://127.0.0.1:1", good, "http/protobuf", Some("over gRPC only, not http/protobuf")),
    ] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let node = node_that_sends_to(endpoint, authority, protocol, dir.path());
        let warning = node.said.lines().find(|line| line.contains("traces are not sent"));
        assert_eq!(warning.is_some(), why.is_some(), "{endpoint}: {}", node.said);
        assert!(why.is_none_or(|why| node.said.contains(why)), "{endpoint}: {}", node.said);
        assert!(node.terminate().0.success(), "{endpoint}");
    }
}

#[test]
fn no_traces_are_sent_where_they_are_switched_off() {
    for (disabled, are_sent) in [("false", true), ("TRUE", false)] {
        let (endpoint, exported, _runtime) = collector(None);
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut command = alluvium(&["serve", "--data-dir", dir.path().to_str().expect("a plain name"), "--listen", "127.0.0.1:0"]);
        command.env("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint).env("OTEL_SDK_DISABLED", disabled);
        let node = RunningNode::of(command, dir.path());
        write_as_part_of_the_trace(&node.url);
        assert!(node.terminate().0.success());
        assert_eq!(!spans_of_the_trace(&exported).is_empty(), are_sent, "{disabled}");
    }
}

#[test]
fn a_write_that_succeeds_is_in_the_log_under_its_clients_trace() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = RunningNode::start(dir.path(), &["--log-format", "json"]);
    node.write("m v=1 1\n");
    write_as_part_of_the_trace(&node.url);
    let (status, rest) = node.terminate();
    assert!(status.success(), "{rest}");
    let lines = rest.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).expect("an object a line"));
    let answered: Vec<serde_json::Value> = lines.filter(|line| line["message"] == "answered").collect();
    // Writes that nobody traces are too many to be told.
    let [line] = &answered[..] else { panic!("{rest}") };
    assert!(line["status"] == 204 && line["span"]["trace_id"] == number_of_the_trace(), "{line}");
}

#[test]
fn a_requests_span_reaches_the_collector_under_its_clients_trace() {
    a_requests_span_reaches(None);
}

#[test]
fn a_requests_span_reaches_a_collector_over_tls() {
    let files = Files { cert: certificates().join("node.pem"), key: certificates().join("node.key"), authority: None };
    a_requests_span_reaches(Some(Tls::load(files).expect("they are good").server().into()));
}

fn a_requests_span_reaches(tls: Option<TlsAcceptor>) {
    let (endpoint, exported, _runtime) = collector(tls);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = node_that_sends_to(&endpoint, &certificates().join("authority.pem"), "grpc", dir.path());
    write_as_part_of_the_trace(&node.url);
    // What is not sent yet is sent at the end.
    assert!(node.terminate().0.success());
    let spans = spans_of_the_trace(&exported);
    let [(service, request), (_, sync)] = &spans[..] else { panic!("one request and its sync: {spans:?}") };
    assert_eq!((service.as_str(), request.name.as_str()), ("alluvium", "request"));
    assert_eq!(request.parent_span_id, CLIENTS_SPAN);
    assert_eq!((sync.name.as_str(), &sync.parent_span_id), ("log sync", &request.span_id));
}
