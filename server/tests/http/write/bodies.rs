//! Tests for request bodies: chunked, gzip, empty, oversized and in other formats.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::json;

use super::node::{HttpResponse, IngestNode};

const LINE: &[u8] = b"cpu v=1 1";

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder
        .write_all(bytes)
        .expect("in-memory writes cannot fail");
    encoder.finish().expect("in-memory writes cannot fail")
}

fn request_error(code: &str, expected_message: &str) -> serde_json::Value {
    json!({"code": code, "message": expected_message, "error": expected_message, "line": 0, "data": []})
}

async fn post(node: &IngestNode, headers: &[&str], body: &[u8]) -> HttpResponse {
    node.send("POST /api/v2/write?bucket=d", headers, body)
        .await
}

#[tokio::test]
async fn multi_member_gzip_is_one_body() {
    let node = IngestNode::start().await;
    let mut body = gzip(b"cpu v=1 1\ncpu v=");
    body.extend(gzip(b"2 2\n"));
    let response = post(
        &node,
        &[
            "Content-Encoding: gzip",
            "Content-Type: text/plain; charset=utf-8",
        ],
        &body,
    )
    .await;
    assert_eq!(response.status, 204, "{}", response.text());
    assert_eq!(
        node.rows("d", "cpu").await,
        [
            "1970-01-01T00:00:00.000000001 1.0",
            "1970-01-01T00:00:00.000000002 2.0"
        ]
    );
}

#[tokio::test]
async fn chunked_bodies_are_accepted() {
    let node = IngestNode::start().await;
    let body = b"3\r\ncpu\r\n4\r\n v=1\r\n2\r\n 1\r\n0\r\n\r\n";
    let response = post(&node, &["Transfer-Encoding: chunked"], body).await;
    assert_eq!(response.status, 204, "{}", response.text());
    assert_eq!(
        node.rows("d", "cpu").await,
        ["1970-01-01T00:00:00.000000001 1.0"]
    );
}

#[tokio::test]
async fn oversized_body_is_a_413_before_and_after_decompression() {
    let node = IngestNode::start_with(|options| options.max_body_bytes = 10_000).await;
    let large = b"cpu v=1 1\n".repeat(1_001);
    let as_sent = "the body is larger than 10000 bytes as sent (setting max_body_bytes): send fewer lines \
         at a time";
    let inflated = "the body is larger than 10000 bytes when inflated (setting max_body_bytes): send fewer \
         lines at a time";
    let response = post(&node, &[], &large).await;
    assert_eq!(
        (response.status, response.error()),
        (413, request_error("request too large", as_sent))
    );
    let mut chunked = format!("{:x}\r\n", large.len()).into_bytes();
    chunked.extend_from_slice(&large);
    chunked.extend_from_slice(b"\r\n0\r\n\r\n");
    let response = post(&node, &["Transfer-Encoding: chunked"], &chunked).await;
    assert_eq!(
        (response.status, response.error()),
        (413, request_error("request too large", as_sent))
    );
    let response = post(&node, &["Content-Encoding: gzip"], &gzip(&large)).await;
    assert_eq!(
        (response.status, response.error()),
        (413, request_error("request too large", inflated))
    );
    assert!(node.rows("d", "cpu").await.is_empty());
    let response = post(&node, &[], &large[..10_000]).await;
    assert_eq!(response.status, 204, "{}", response.text());
    assert_eq!(node.ingest.admission().in_flight(), 0);
}

#[tokio::test]
async fn oversized_content_length_is_a_413_even_when_overloaded() {
    let node = IngestNode::start_with(|options| {
        (options.max_body_bytes, options.max_in_flight_bytes) = (10_000, 10_000)
    })
    .await;
    let other = node
        .ingest
        .admission()
        .admit(0)
        .expect("nothing is in flight");
    other.reserve(5_000).expect("within the admission limit");
    let headers = "POST /write?db=d HTTP/1.1\r\n\
         Host: localhost\r\n\
         Connection: close\r\n\
         Expect: 100-continue\r\n\
         Content-Length: ";
    for (bytes, status) in [(10_001, 413), (10_000, 503)] {
        // The client receives the final response instead of `100 Continue`.
        let response = node
            .send_raw(format!("{headers}{bytes}\r\n\r\n").as_bytes())
            .await;
        assert_eq!(
            response.status,
            status,
            "{bytes} bytes: {}",
            response.text()
        );
    }
}

#[tokio::test]
async fn client_that_sends_all_before_it_reads_still_sees_the_413() {
    let node = IngestNode::start_with(|options| options.max_body_bytes = 1_000).await;
    let response = post(&node, &[], &vec![b'x'; 20 << 20]).await;
    assert_eq!(response.status, 413);
}

#[tokio::test]
async fn other_encodings_and_types_are_a_415() {
    let node = IngestNode::start().await;
    let response = post(&node, &["Content-Encoding: br"], LINE).await;
    let expected_message = "content encoding 'br' is not supported: send gzip or no encoding";
    assert_eq!(
        (response.status, response.error()),
        (
            415,
            request_error("unsupported media type", expected_message)
        )
    );

    let response = post(
        &node,
        &["Content-Type: application/json"],
        b"[{\"values\":[1]}]",
    )
    .await;
    let expected_message = "a body of type 'application/json' is not line protocol: send lines like table,tag=value \
         field=1.5 1700000000000000000";
    assert_eq!(
        (response.status, response.error()),
        (
            415,
            request_error("unsupported media type", expected_message)
        )
    );

    let response = post(&node, &[], b"[{\"values\":[1]}]").await;
    let expected_message =
        "JSON is not line protocol: send lines like table,tag=value field=1.5 1700000000000000000";
    assert_eq!(
        (response.status, response.error()),
        (
            415,
            request_error("unsupported media type", expected_message)
        )
    );

    for kind in [
        "text/plain",
        "application/octet-stream",
        "application/x-www-form-urlencoded",
    ] {
        let response = post(&node, &[&format!("Content-Type: {kind}")], LINE).await;
        assert_eq!(response.status, 204, "{kind}: {}", response.text());
    }
}

#[tokio::test]
async fn invalid_gzip_is_a_400() {
    let node = IngestNode::start().await;
    for body in [LINE.to_vec(), gzip(LINE)[..12].to_vec()] {
        let response = post(&node, &["Content-Encoding: gzip"], &body).await;
        let message = response.error()["message"]
            .as_str()
            .expect("a message")
            .to_owned();
        assert_eq!(response.status, 400);
        assert!(
            message.starts_with("could not read the body: gzip: "),
            "{message}"
        );
    }
}

#[tokio::test]
async fn empty_body_is_accepted_by_v1_and_rejected_by_v2_and_v3() {
    let node = IngestNode::start().await;
    for (endpoint, status) in [
        ("/write?db=d", 204),
        ("/write", 204),
        ("/api/v2/write?bucket=d", 400),
        ("/api/v3/write_lp?db=d", 400),
    ] {
        let response = node.write(endpoint, "").await;
        assert_eq!(response.status, status, "{endpoint}");
        if status == 400 {
            assert_eq!(
                response.error(),
                request_error("invalid", "the body is empty: writing requires points")
            );
        }
        // The same applies to an empty body that is compressed.
        let gzipped = node
            .send(
                &format!("POST {endpoint}"),
                &["Content-Encoding: gzip"],
                &gzip(b""),
            )
            .await;
        assert_eq!(gzipped.status, status, "{endpoint}");
        assert_eq!(
            node.write(endpoint, "# nothing\n\n").await.status,
            204,
            "{endpoint}"
        );
    }
}

#[tokio::test]
async fn large_body_spanning_log_entries_is_stored_completely() {
    let node = IngestNode::start().await;
    let body: String = (0..60_000)
        .map(|n| {
            format!(
                "cpu,device_id=d{} v={n},text=\"{}\" {n}\n",
                n % 97,
                "y".repeat(60)
            )
        })
        .collect();
    assert!(body.len() > 5 << 20);
    node.write_ok("/write?db=d", &body).await;
    assert_eq!(node.rows("d", "cpu").await.len(), 60_000);
}

#[tokio::test]
async fn truncated_body_is_retryable_but_malformed_chunks_are_not() {
    let node = IngestNode::start().await;
    let start = "POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n";
    let response = node
        .send_truncated(format!("{start}Content-Length: 1000\r\n\r\ncpu v=1 1").as_bytes())
        .await;
    assert_eq!(
        (response.status, response.header("retry-after")),
        (503, Some("1")),
        "{}",
        response.text()
    );
    let response = node
        .send_raw(format!("{start}Transfer-Encoding: chunked\r\n\r\nzz\r\ncpu v=1 1").as_bytes())
        .await;
    assert_eq!(response.status, 400, "{}", response.text());
    assert!(node.rows("d", "cpu").await.is_empty());
}

#[tokio::test]
async fn non_utf8_charset_is_a_415() {
    let node = IngestNode::start().await;
    let response = post(&node, &["Content-Type: text/plain; charset=utf-16"], LINE).await;
    let expected_message = "charset 'utf-16' is not supported: send line protocol as utf-8";
    assert_eq!(
        (response.status, response.error()),
        (
            415,
            request_error("unsupported media type", expected_message)
        )
    );
}

#[tokio::test]
async fn overlong_line_is_rejected_individually() {
    let node = IngestNode::start_with(|options| options.max_line_bytes = 12).await;
    let response = post(&node, &[], b"cpu v=1 1\ncpu long=1 2345\n").await;
    assert_eq!(response.status, 400);
    let message = response.error()["data"][0]["error_message"].clone();
    assert_eq!(
        message,
        "line of 15 bytes is longer than 12 bytes (setting max_line_bytes)"
    );
    assert_eq!(
        node.rows("d", "cpu").await,
        ["1970-01-01T00:00:00.000000001 1.0"]
    );
}

#[tokio::test]
async fn invalid_percent_encoding_creates_no_database() {
    let node = IngestNode::start().await;
    for request in [
        "POST /write?db=%ff",
        "POST /write?db=%zz",
        "POST /api/v2/write?bucket=%fe",
        "POST /api/v3/write_lp?db=a%",
        "POST /query?q=CREATE+DATABASE+%ff",
        "DELETE /api/v3/configure/database?db=%ff",
    ] {
        let response = node.send(request, &[], LINE).await;
        let message = response.error()["message"]
            .as_str()
            .expect("an error message")
            .to_owned();
        assert!(
            response.status == 400 && message.contains("percent-encode"),
            "{request}: {message}"
        );
    }
    assert!(node.cluster.catalog().databases.is_empty());
}

#[tokio::test]
async fn sparse_body_is_stored_and_later_lines_win() {
    const LINES: usize = 5_000;
    let node = IngestNode::start().await;
    let body: String = (0..LINES)
        .map(|i| format!("m,device_id=a c{}={i}i {}\n", i % 900, i % 50))
        .collect();
    node.write_ok("/api/v2/write?bucket=d", &body).await;
    let rows = node.rows("d", "m").await;
    assert_eq!(rows.len(), 50);
    for (time, row) in rows.iter().enumerate() {
        let mut values: Vec<usize> = row
            .split_whitespace()
            .skip(2)
            .map(|value| value.parse().expect("a number"))
            .collect();
        values.sort_unstable();
        let expected: Vec<usize> = (LINES - 900..LINES).filter(|i| i % 50 == time).collect();
        assert_eq!(values, expected, "{row}");
    }
}

#[tokio::test]
async fn bodies_with_the_same_arrival_time_get_distinct_timestamps() {
    let node = IngestNode::start().await;
    for _ in 0..3 {
        node.write_ok("/write?db=d", &"cpu,device_id=a v=1\n".repeat(100))
            .await;
    }
    assert_eq!(node.rows("d", "cpu").await.len(), 300);
}

#[tokio::test]
async fn http_1_0_without_content_length_is_a_411() {
    let node = IngestNode::start().await;
    let response = node
        .send_raw(b"POST /write?db=d HTTP/1.0\r\nHost: localhost\r\n\r\ncpu v=1 1")
        .await;
    assert_eq!(response.status, 411, "{}", response.text());
    let message = response.error()["message"]
        .as_str()
        .expect("an error message")
        .to_owned();
    assert!(message.contains("Content-Length"), "{message}");
    let response = node
        .send_raw(b"POST /write?db=d HTTP/1.0\r\nContent-Length: 9\r\n\r\ncpu v=1 1")
        .await;
    assert_eq!(response.status, 204, "{}", response.text());
    assert_eq!(node.rows("d", "cpu").await.len(), 1);
}

#[tokio::test]
async fn oversized_non_write_body_reports_the_fixed_limit() {
    let node = IngestNode::start().await;
    let large = vec![b'q'; (1 << 20) + 1];
    for (request, kind) in [
        (
            "POST /query",
            "Content-Type: application/x-www-form-urlencoded",
        ),
        ("POST /api/v3/configure/database", "Accept: */*"),
    ] {
        let response = node.send(request, &[kind], &large).await;
        let expected_message = "the body is larger than 1048576 bytes: only writes may be larger (limit \
             max_small_body_bytes, fixed)";
        assert_eq!(
            (response.status, response.error()["message"].as_str()),
            (413, Some(expected_message))
        );
    }
}

#[tokio::test]
async fn write_that_stores_nothing_yields_to_other_tasks() {
    let node = IngestNode::start().await;
    assert_eq!(post(&node, &[], LINE).await.status, 204);
    for (line, rejected_count) in [("x\n", 20_000), ("#\n", 0)] {
        let other = tokio::spawn(async {});
        let summary = node
            .write_in_process("d", &line.repeat(20_000))
            .await
            .expect("a response");
        assert_eq!(
            (summary.stored, summary.rejected_count, other.is_finished()),
            (false, rejected_count, true)
        );
    }
}
