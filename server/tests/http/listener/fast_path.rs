//! Tests that the HTTP write fast path behaves exactly like hyper.
//!
//! The only observable difference is the `date` header: the fast path uses the node's clock, which
//! is fixed in these tests, and hyper uses the system clock.

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;

/// The `date` header of responses produced by the fast path.
const FAST_PATH_DATE: &str = "\r\ndate: Tue, 14 Nov 2023 22:13:20 GMT\r\n";
/// A request that switches its connection to hyper.
const PING: &str = "GET /ping HTTP/1.1\r\nHost: localhost\r\n\r\n";

fn write_request(target: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    [
        format!(
            "POST {target} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: {}\r\n\r\n",
            body.len()
        )
        .as_bytes(),
        body,
    ]
    .concat()
}

/// Sends `requests`, half-closes the connection and returns all responses.
async fn send_pipelined(server: &TestServer, requests: &[u8]) -> Vec<String> {
    let mut stream = server.connect().await;
    stream
        .write_all(requests)
        .await
        .expect("failed to send the requests");
    stream
        .shutdown()
        .await
        .expect("failed to half-close the connection");
    let mut all = Vec::new();
    // After a malformed request the connection may be either closed or reset.
    let _ = with_timeout(stream.read_to_end(&mut all)).await;
    let all = String::from_utf8_lossy(&all);
    let mut rest = &*all;
    let mut responses = Vec::new();
    while let Some(header_end) = rest.find("\r\n\r\n") {
        let length = rest[..header_end]
            .lines()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok())
            .unwrap_or(0);
        let response;
        (response, rest) = rest.split_at(header_end + 4 + length);
        responses.push(response.to_owned());
    }
    responses
}

/// Returns the sorted lines of a response, without the date and the request id.
fn normalize(response: &str) -> Vec<String> {
    let id = response
        .lines()
        .find_map(|line| line.strip_prefix("x-request-id: "))
        .unwrap_or("none");
    let mut lines: Vec<String> = response
        .replace(id, "")
        .lines()
        .filter(|line| !line.starts_with("date: "))
        .map(str::to_owned)
        .collect();
    lines.sort();
    lines
}

/// Sends `requests` through both paths, asserts that the responses match and returns them.
async fn assert_matches_hyper(server: &TestServer, requests: &[u8]) -> Vec<String> {
    let responses = send_pipelined(server, requests).await;
    let hyper_responses = send_pipelined(server, &[PING.as_bytes(), requests].concat()).await;
    assert!(
        hyper_responses
            .iter()
            .all(|response| !response.contains(FAST_PATH_DATE)),
        "{hyper_responses:?}"
    );
    let normalize_all = |responses: &[String]| {
        responses
            .iter()
            .map(|response| normalize(response))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        normalize_all(&responses),
        normalize_all(&hyper_responses[1..]),
        "{}",
        requests.escape_ascii()
    );
    responses
}

#[tokio::test]
async fn fast_path_response_matches_hyper() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    io::Write::write_all(&mut gzip, b"cpu v=2 2").expect("in-memory writes cannot fail");
    let gzip = gzip.finish().expect("in-memory writes cannot fail");

    let cases: [(&str, &str, &[u8], &str); 11] = [
        ("/write?db=d", "", b"cpu v=1 1", "204"),
        ("/write?db=d", "", b"cpu v=1 1\ncpu v=1 1000", "204"),
        ("/write?db=d", "", b"", "204"),
        (
            "/write?db=d",
            "",
            b"cpu v=1 1\ncpu v=true 2\nnonsense",
            "400",
        ),
        ("/write", "", b"nonsense", "400"),
        ("/api/v2/write?bucket=d", "", b"", "400"),
        ("/api/v2/write?bucket=d", "", b"{}", "415"),
        (
            "/api/v2/write?bucket=d",
            "Content-Encoding: gzip\r\n",
            &gzip,
            "204",
        ),
        (
            "/api/v2/write?bucket=d",
            "Content-Encoding: gzip\r\n",
            b"cpu v=1 1",
            "400",
        ),
        (
            "/api/v3/write_lp?db=d&accept_partial=false",
            "Idempotency-Key: k\r\nConnection: keep-alive\r\n",
            b"cpu v=1 1",
            "204",
        ),
        (
            "/api/v3/write_lp?db=d&precision=h",
            "",
            b"cpu v=1 1700000000000",
            "400",
        ),
    ];

    let requests: Vec<u8> = cases
        .iter()
        .flat_map(|(target, headers, body, _)| write_request(target, headers, body))
        .collect();
    let responses = assert_matches_hyper(&server, &requests).await;
    assert_eq!(
        responses
            .iter()
            .map(|response| &response[9..12])
            .collect::<Vec<_>>(),
        cases.map(|case| case.3)
    );
    assert!(
        responses
            .iter()
            .all(|response| response.contains(FAST_PATH_DATE)),
        "{responses:?}"
    );
}

#[tokio::test]
async fn randomly_mutated_requests_are_framed_as_by_hyper() {
    const FRAGMENTS: [&str; 16] = [
        "",
        "\r",
        "\n",
        "\r\n",
        " ",
        "\t",
        "0",
        "1",
        ":",
        "#",
        "\0",
        "é",
        "\r\nContent-Length: 3",
        "\r\nTransfer-Encoding: chunked",
        "\r\nHost: evil.example",
        "\r\nConnection: close",
    ];

    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().expect("a number"));
    println!("SEED={seed}");
    let mut rng = SmallRng::seed_from_u64(seed);
    let server = TestServer::start(ConnectionLimits::default()).await;

    let mut fast_path_count = 0;
    for _ in 0..500 {
        let mut mutated = WRITE.as_bytes().to_vec();
        let at = rng.random_range(0..WRITE.find("cpu").expect("its body"));
        mutated.splice(
            at..at + rng.random_range(0..2),
            FRAGMENTS
                .choose(&mut rng)
                .expect("the list is not empty")
                .bytes(),
        );

        let responses = assert_matches_hyper(
            &server,
            &[WRITE.as_bytes(), &mutated, WRITE.as_bytes()].concat(),
        )
        .await;
        fast_path_count += usize::from(
            responses
                .get(1)
                .is_some_and(|response| response.contains(FAST_PATH_DATE)),
        );
    }

    assert!(
        (20..480).contains(&fast_path_count),
        "{fast_path_count} requests took the fast path"
    );
}

#[tokio::test]
async fn unsupported_request_switches_connection_to_hyper() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let oversized = write_request("/write?db=d", "", &vec![b'#'; (1 << 20) + 1]);
    for (other, status) in [
        (PING.as_bytes(), "204"),
        (&oversized, "413"),
        (
            &write_request("/write?db=d&precision=x", "", b"cpu v=1 1"),
            "400",
        ),
        (
            &write_request(
                "/write?db=d",
                "Origin: http://evil.example\r\n",
                b"cpu v=1 1",
            ),
            "403",
        ),
    ] {
        let responses = assert_matches_hyper(
            &server,
            &[WRITE.as_bytes(), other, WRITE.as_bytes()].concat(),
        )
        .await;
        let actual: Vec<_> = responses
            .iter()
            .map(|response| (&response[9..12], response.contains(FAST_PATH_DATE)))
            .collect();
        assert_eq!(actual, [("204", true), (status, false), ("204", false)]);
    }
}

#[tokio::test]
async fn large_body_is_charged_while_it_arrives_and_survives_the_switch_to_hyper() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let body = "# padding\n".repeat(50_000) + "cpu v=1 1";
    let large = write_request("/write?db=d", "", body.as_bytes());
    let responses = assert_matches_hyper(&server, &[&large[..], WRITE.as_bytes()].concat()).await;
    let is_fast = |r: &String| r.starts_with("HTTP/1.1 204 ") && r.contains(FAST_PATH_DATE);
    assert_eq!(
        responses.iter().map(is_fast).collect::<Vec<_>>(),
        [true, true]
    );

    let mut stream = server.connect().await;
    let (first, end) = large.split_at(large.len() - 1);
    stream.write_all(first).await.expect("failed to send");
    with_timeout(async {
        while server.ingest.admission().in_flight() < body.len() as u64 - 1 {
            tokio::task::yield_now().await;
        }
    })
    .await;
    let early = tokio::time::timeout(Duration::from_millis(300), stream.read_u8()).await;
    assert!(
        early.is_err(),
        "the server must wait for the rest of the body"
    );
    stream.write_all(end).await.expect("failed to send");
    assert!(read_headers(&mut stream).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn http2_preface_after_a_write_closes_the_connection() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let mut stream = server.connect().await;
    stream
        .write_all(format!("{WRITE}PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").as_bytes())
        .await
        .expect("failed to send");
    assert!(read_headers(&mut stream).await.starts_with("HTTP/1.1 204 "));
    assert_eq!(read_until_close(&mut stream).await, "");
}

#[tokio::test]
async fn write_may_be_split_anywhere_but_is_rejected_if_truncated() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let header_bytes = WRITE.find("cpu").expect("its body");
    for cut in 1..WRITE.len() {
        let mut stream = server.connect().await;
        let (first, second) = WRITE.split_at(cut);
        // The response to the preceding write proves that the first chunk was read separately.
        for chunk in [&format!("{WRITE}{first}"), second] {
            stream
                .write_all(chunk.as_bytes())
                .await
                .expect("failed to send");
            assert!(
                read_headers(&mut stream).await.starts_with("HTTP/1.1 204 "),
                "{cut}"
            );
        }
        let responses = assert_matches_hyper(&server, first.as_bytes()).await;
        assert_eq!(
            responses
                .iter()
                .map(|response| &response[9..12])
                .collect::<String>(),
            if cut < header_bytes { "" } else { "503" },
            "{cut}"
        );
    }
}

#[tokio::test]
async fn blank_line_after_body_stays_on_fast_path() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let responses =
        assert_matches_hyper(&server, format!("{WRITE}\r\n{WRITE}\r\n").as_bytes()).await;
    assert_eq!(
        responses
            .iter()
            .map(|response| response.contains(FAST_PATH_DATE))
            .collect::<Vec<_>>(),
        [true, true]
    );
}

#[tokio::test]
async fn write_started_before_drain_completes_and_next_is_rejected() {
    for is_late in [false, true] {
        let server = TestServer::start(ConnectionLimits::default()).await;
        let mut stream = server.connect().await;
        let (first, end) = WRITE.split_at(WRITE.len() - 1);
        stream
            .write_all(format!("{WRITE}{first}").as_bytes())
            .await
            .expect("failed to send");
        assert!(read_headers(&mut stream).await.starts_with("HTTP/1.1 204 "));
        server.ingest.drain();
        if is_late {
            assert!(
                tokio::time::timeout(Duration::from_millis(200), stream.read_u8())
                    .await
                    .is_err(),
                "the server must wait for the rest of the body"
            );
        }
        stream
            .write_all(format!("{end}{WRITE}").as_bytes())
            .await
            .expect("failed to send");
        let response = read_headers(&mut stream).await;
        assert!(
            response.starts_with("HTTP/1.1 204 ")
                && !(is_late && response.contains(FAST_PATH_DATE)),
            "{response}"
        );
        assert!(read_headers(&mut stream).await.starts_with("HTTP/1.1 503 "));
    }
}

#[tokio::test]
async fn pipelining_client_gets_connection_close_on_shutdown() {
    const SENT: usize = 1_000;
    let server = TestServer::start(ConnectionLimits::default()).await;
    let mut stream = server.connect().await;
    // This request is rejected without any await, and its length ensures that no read ends inside
    // the headers.
    let write = write_request("/api/v2/write?bucket=d", &format!("X: {:47}\r\n", 0), b"");
    assert_eq!(write.len(), 128);
    stream
        .write_all(&write.repeat(SENT))
        .await
        .expect("failed to send the requests");
    with_timeout(stream.read_u8())
        .await
        .expect("the first response byte");
    server.stop(TIMEOUT);
    stream
        .shutdown()
        .await
        .expect("failed to half-close the connection");
    let rest = read_until_close(&mut stream).await;
    let last = rest
        .rsplit("HTTP/1.1 ")
        .next()
        .expect("at least one response");
    assert!(
        last.contains(FAST_PATH_DATE) && last.contains("\r\nconnection: close\r\n"),
        "{last}"
    );
    assert!(rest.matches("HTTP/1.1 ").count() < SENT - 1);
}

#[tokio::test]
async fn client_that_writes_without_reading_is_disconnected() {
    let server = TestServer::start(limits_with(|limits| {
        limits.write_timeout = Duration::from_millis(100)
    }))
    .await;
    let mut stream = server.connect().await;
    let rejected = write_request("/write?db=d", "", &b"nonsense\n".repeat(500));
    with_timeout(async { while stream.write_all(&rejected).await.is_ok() {} }).await;
}
