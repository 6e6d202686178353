//! Tests for request bodies that are left unread or are truncated.

use super::*;

#[tokio::test]
async fn oversized_body_gets_413_and_connection_stays_usable() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let mut stream = server.connect().await;
    let large = vec![b'x'; 20 << 20];
    let headers = format!(
        "POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n",
        large.len()
    );
    stream
        .write_all(headers.as_bytes())
        .await
        .expect("failed to send the headers");
    with_timeout(stream.write_all(&large))
        .await
        .expect("failed to send the body");
    let headers = read_response(&mut stream).await;
    assert!(headers.starts_with("HTTP/1.1 413 "), "{headers}");
    stream
        .write_all(WRITE.as_bytes())
        .await
        .expect("failed to send the request");
    assert!(read_headers(&mut stream).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn unread_body_does_not_prevent_the_response() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let mut stream = server.connect().await;
    for (request, status) in [("PUT /write?db=d", 405), ("POST /query?db=d", 400)] {
        let large = vec![b'x'; 20 << 20];
        let headers = format!(
            "{request} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n",
            large.len()
        );
        stream
            .write_all(headers.as_bytes())
            .await
            .expect("failed to send the headers");
        with_timeout(stream.write_all(&large))
            .await
            .expect("failed to send the body");
        let headers = read_response(&mut stream).await;
        assert!(
            headers.starts_with(&format!("HTTP/1.1 {status} ")),
            "{request}\n{headers}"
        );
    }
    stream
        .write_all(WRITE.as_bytes())
        .await
        .expect("failed to send the request");
    assert!(read_headers(&mut stream).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn header_timeout_does_not_apply_to_discarded_body() {
    let server = TestServer::start(limits_with(|limits| {
        limits.header_timeout = Duration::from_millis(100)
    }))
    .await;
    let mut stream = server.connect().await;
    let first = [b'x'; 10];
    let last = vec![b'x'; 2 << 20];
    let headers = format!(
        "POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n",
        first.len() + last.len()
    );

    stream
        .write_all(headers.as_bytes())
        .await
        .expect("failed to send the headers");
    assert!(
        read_response(&mut stream)
            .await
            .starts_with("HTTP/1.1 413 ")
    );

    stream
        .write_all(&first)
        .await
        .expect("failed to send the body");
    let end = tokio::time::timeout(Duration::from_secs(1), stream.read_u8()).await;
    assert!(
        end.is_err(),
        "the connection closed while the body was in transit: {end:?}"
    );

    with_timeout(stream.write_all(&last))
        .await
        .expect("failed to send the body");
    stream
        .write_all(WRITE.as_bytes())
        .await
        .expect("failed to send the request");
    assert!(read_headers(&mut stream).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn rejected_client_gets_response_while_still_sending() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let mut stream = server.connect().await;
    for (path, host, status) in [
        ("/write", "evil.example", 403),
        ("/nowhere", "localhost", 404),
    ] {
        let large = vec![b'x'; 20 << 20];
        let headers = format!(
            "POST {path} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {}\r\n\r\n",
            large.len()
        );
        stream
            .write_all(headers.as_bytes())
            .await
            .expect("failed to send the headers");
        with_timeout(stream.write_all(&large))
            .await
            .expect("failed to send the body");
        let headers = read_response(&mut stream).await;
        assert!(
            headers.starts_with(&format!("HTTP/1.1 {status} ")),
            "{headers}"
        );
    }
    stream
        .write_all(WRITE.as_bytes())
        .await
        .expect("failed to send the request");
    assert!(read_headers(&mut stream).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn expect_continue_avoids_sending_a_rejected_body() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let request = "POST /write?db=d HTTP/1.1\r\n\
         Host: localhost\r\n\
         Content-Length: 99999999\r\n\
         Expect: 100-continue\r\n\
         \r\n";
    let mut stream = server.connect().await;
    stream
        .write_all(request.as_bytes())
        .await
        .expect("failed to send the headers");
    let headers = read_headers(&mut stream).await;
    assert!(
        headers.starts_with("HTTP/1.1 413 ") && headers.contains("connection: close"),
        "{headers}"
    );
    let mut stream = server.connect().await;
    let request = WRITE.replace("Host: localhost", "Host: localhost\r\nExpect: 100-continue");
    let (headers, body) = request.split_at(request.len() - 9);
    stream
        .write_all(headers.as_bytes())
        .await
        .expect("failed to send the headers");
    assert!(read_headers(&mut stream).await.starts_with("HTTP/1.1 100 "));
    stream
        .write_all(body.as_bytes())
        .await
        .expect("failed to send the body");
    assert!(read_headers(&mut stream).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn http2_body_is_completed_by_end_stream_not_by_no_error_reset() {
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;

    // Build the frames by hand because hyper's client resets streams with other error codes.
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        [
            &[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream],
            payload,
        ]
        .concat()
    };

    let mut server = TestServer::start(ConnectionLimits::default()).await;
    for (last, outcome) in [
        (frame(RST_STREAM, 0, 1, &[0; 4]), "body truncated"),
        (frame(DATA, END_STREAM, 1, b"345"), "body complete"),
        (
            frame(HEADERS, END_STREAM | END_HEADERS, 1, b"\x00\x01a\x01b"),
            "body complete",
        ),
    ] {
        let mut stream = server.connect().await;
        let headers = frame(
            HEADERS,
            END_HEADERS,
            1,
            b"\x83\x86\x04\x13/cluster/v1/recover\x01\x09localhost",
        );
        let first = [
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            frame(SETTINGS, 0, 0, &[]),
            headers,
            frame(DATA, 0, 1, b"cpu v=12"),
        ];

        stream
            .write_all(&first.concat())
            .await
            .expect("failed to send the frames");
        assert_eq!(server.next_event().await, "body read started");

        stream
            .write_all(&last)
            .await
            .expect("failed to send the frame");
        assert_eq!(server.next_event().await, outcome);
    }
}
