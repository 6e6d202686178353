//! Tests of a run's handling of server responses and of their absence.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use simulator::{
    DEFAULT_START_NS, DeviceKind, FleetOptions, Progress, RunOutcome, SendError, SendOptions,
};
use tokio::net::TcpListener;

/// Starts a server that sends the given responses, one per request, and then exits. Returns its
/// URL.
async fn server(responses: Vec<(StatusCode, String)>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("bind listener");
    let url = format!("http://{}", listener.local_addr().expect("local address"));
    tokio::spawn(async move {
        for (status, text) in responses {
            let (stream, _) = listener.accept().await.expect("accept connection");
            let service = service_fn(|request: Request<Incoming>| {
                let mut response = Response::new(Full::new(Bytes::from(text.clone())));
                *response.status_mut() = status;
                async move { request.into_body().collect().await.map(|_| response) }
            });
            http1::Builder::new()
                .keep_alive(false)
                .serve_connection(TokioIo::new(stream), service)
                .await
                .expect("serve request");
        }
    });
    url
}

async fn send(url: String, points: u64, batch_lines: usize) -> RunOutcome {
    let fleet = FleetOptions {
        devices: 10,
        kinds: vec![DeviceKind::Phone],
        points: Some(points),
        interval_ns: 10_000_000_000,
        start_ns: DEFAULT_START_NS,
        seed: 1,
        late_pct: 0.0,
        duplicate_pct: 0.0,
        offline_pct: 0.0,
    };
    let options = SendOptions {
        urls: vec![url],
        database: "d".to_owned(),
        token: None,
        tls: None,
        batch_lines,
        connections: 1,
        gzip: false,
        rate: None,
        duration: None,
        retry_timeout: Duration::from_millis(100),
    };
    simulator::run(fleet, options, Arc::new(Progress::default()))
        .await
        .expect("URL is valid")
}

#[tokio::test]
async fn run_reports_every_outcome_after_losing_its_server() {
    let url = server(vec![(StatusCode::NO_CONTENT, String::new())]).await;
    let RunOutcome {
        report,
        ledger,
        failure,
    } = send(url, 30, 10).await;
    assert!(
        matches!(failure, Some(SendError::Unreachable { .. })),
        "{failure:?}"
    );
    assert_eq!(
        (
            report.points,
            report.acknowledged,
            report.rejected,
            report.unknown
        ),
        (30, 10, 0, 20)
    );
    assert_eq!((report.requests, ledger.len()), (1, 30));
}

#[tokio::test]
async fn lines_after_a_truncated_rejection_list_are_unknown() {
    let listed: Vec<String> = (1..=1_000)
        .map(|n| format!("{{\"line_number\":{}}}", 2 * n))
        .collect();
    let partial = |rejected: usize| {
        let error = "partial write of line protocol occurred";
        let message = format!("{rejected} lines rejected, the others are stored; line 2: no field");
        (
            StatusCode::BAD_REQUEST,
            format!(
                "{{\"error\":\"{error}\",\"message\":\"{message}\",\"data\":[{}]}}",
                listed.join(",")
            ),
        )
    };
    for (rejected, acknowledged, unknown) in [(1_000, 2_000, 0), (1_001, 1_000, 1_000)] {
        let RunOutcome {
            report, failure, ..
        } = send(server(vec![partial(rejected)]).await, 3_000, 3_000).await;
        assert!(failure.is_none(), "{failure:?}");
        assert_eq!(
            (report.acknowledged, report.rejected, report.unknown),
            (acknowledged, 1_000, unknown),
            "{rejected} lines rejected"
        );
    }
}
