//! Tests for slow clients, the connection limit, and cancellation when a client disconnects.

use super::*;

/// A write that hyper serves.
const CHUNKED_WRITE: &str = "POST /write?db=d HTTP/1.1\r\nHost: localhost\r\n\
    Transfer-Encoding: chunked\r\n\r\n9\r\ncpu v=1 1\r\n0\r\n\r\n";

/// Sends a write that must succeed. Returns whether the server announces a close, and then closes.
async fn write_and_check_close(stream: &mut TcpStream, request: &str) -> bool {
    stream
        .write_all(request.as_bytes())
        .await
        .expect("failed to send the request");
    let headers = read_headers(stream).await;
    assert!(headers.starts_with("HTTP/1.1 204 "), "{headers}");
    headers.contains("\r\nconnection: close\r\n") && read_until_close(stream).await.is_empty()
}

#[tokio::test]
async fn slow_headers_time_out() {
    let server = TestServer::start(limits_with(|limits| {
        limits.header_timeout = Duration::from_millis(100)
    }))
    .await;
    let mut stream = server.connect().await;
    stream
        .write_all(b"POST /write?db=d HTTP/1.1\r\nHost: lo")
        .await
        .expect("failed to send the partial request");
    assert_eq!(read_until_close(&mut stream).await, "");
}

#[tokio::test]
async fn idle_connection_is_closed() {
    let server = TestServer::start(limits_with(|limits| {
        limits.idle_timeout = Duration::from_millis(100)
    }))
    .await;
    let mut silent = server.connect().await;
    assert_eq!(read_until_close(&mut silent).await, "");
    let mut used = server.connect().await;
    used.write_all(WRITE.as_bytes())
        .await
        .expect("failed to send the request");
    assert!(
        read_until_close(&mut used)
            .await
            .starts_with("HTTP/1.1 204 ")
    );
}

#[tokio::test]
async fn slow_body_gets_retryable_503() {
    let server = TestServer::start(limits_with(|limits| {
        limits.body_window = Duration::from_millis(100)
    }))
    .await;
    let mut stream = server.connect().await;
    let start =
        b"POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000\r\n\r\ncpu v=";
    stream
        .write_all(start)
        .await
        .expect("failed to send the partial request");
    let response = read_until_close(&mut stream).await;
    assert!(
        response.starts_with("HTTP/1.1 503 ") && response.contains("the body arrived too slowly"),
        "{response}"
    );
    assert!(
        response
            .to_ascii_lowercase()
            .contains("\r\nretry-after: 1\r\n"),
        "{response}"
    );
}

#[tokio::test]
async fn endless_body_times_out_despite_steady_progress() {
    let server = TestServer::start(limits_with(|limits| {
        (limits.body_timeout, limits.min_body_bytes) = (Duration::from_millis(200), 1)
    }))
    .await;
    let mut stream = server.connect().await;
    stream
        .write_all(
            b"POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000\r\n\r\n",
        )
        .await
        .expect("failed to send the headers");
    let (mut responses, mut stream) = stream.into_split();
    tokio::spawn(async move {
        while stream.write_all(b"#").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    let mut response = [0; 12];
    with_timeout(responses.read_exact(&mut response))
        .await
        .expect("a response");
    assert_eq!(&response, b"HTTP/1.1 503");
}

#[tokio::test]
async fn stalled_reader_is_disconnected_and_response_cancelled() {
    let mut server = TestServer::start(limits_with(|limits| {
        limits.write_timeout = Duration::from_millis(100)
    }))
    .await;
    let mut stream = server.connect().await;
    stream
        .write_all(b"GET /api/v3/query_sql HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .await
        .expect("failed to send the request");
    assert_eq!(server.next_event().await, "endless stream dropped");
}

#[tokio::test]
async fn stalled_http2_reader_is_disconnected() {
    let server = TestServer::start(limits_with(|limits| {
        limits.write_timeout = Duration::from_millis(100)
    }))
    .await;
    let (mut client, connection_task) = server.connect_http2(0).await;
    let response = client
        .send_request(server.get_http2("/health"))
        .await
        .expect("response headers");
    assert_eq!(response.status(), 200);
    let _ = with_timeout(connection_task)
        .await
        .expect("it does not panic");
    assert!(response.into_body().collect().await.is_err());
}

#[tokio::test]
async fn clients_beyond_the_limit_are_served_without_keep_alive() {
    let server = TestServer::start(limits_with(|limits| limits.connections = 4)).await;
    let mut streams = Vec::new();
    for number in 0..20 {
        let mut stream = server.connect().await;
        let closes = write_and_check_close(&mut stream, [WRITE, CHUNKED_WRITE][number % 2]).await;
        assert_eq!(closes, number >= 3, "client {number}");
        streams.push(stream);
    }
    assert!(!write_and_check_close(&mut streams[0], WRITE).await);
}

#[tokio::test]
async fn devices_that_connect_at_the_same_instant_are_all_served() {
    let server = TestServer::start(limits_with(|limits| {
        limits.connections = 16;
        limits.unauthenticated_connections = 40;
    }))
    .await;
    let report = async |_| {
        let mut stream = server.connect().await;
        // The round trips of a TLS handshake on a mobile link.
        tokio::time::sleep(Duration::from_millis(300)).await;
        let is_closed = write_and_check_close(&mut stream, WRITE).await;
        (!is_closed).then_some(stream)
    };

    let kept = futures::future::join_all((0..100).map(&report)).await;
    assert!(kept.iter().flatten().count() >= 14);
}

#[tokio::test]
async fn old_connection_closes_after_a_response() {
    let server = TestServer::start(limits_with(|limits| {
        limits.max_age = Duration::from_millis(100)
    }))
    .await;
    for request in [WRITE, CHUNKED_WRITE] {
        let mut stream = server.connect().await;
        with_timeout(async { while !write_and_check_close(&mut stream, request).await {} }).await;
    }
}

#[tokio::test]
async fn old_http2_connection_completes_its_streams() {
    let mut server = TestServer::start(limits_with(|limits| {
        limits.max_age = Duration::from_millis(100)
    }))
    .await;
    let (mut client, _connection) = server.connect_http2(1 << 20).await;
    let slow = tokio::spawn(client.send_request(server.get_http2("/sql")));
    assert_eq!(server.next_event().await, "slow handler started");
    with_timeout(async { while client.send_request(server.get_http2("/ping")).await.is_ok() {} })
        .await;

    server.resume.notify_one();
    let response = with_timeout(slow).await.unwrap().expect("a response");
    assert_eq!(
        response.into_body().collect().await.unwrap().to_bytes(),
        "done"
    );
}

#[tokio::test]
async fn idle_connection_keeps_the_start_of_a_pipelined_request() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let mut stream = server.connect().await;
    let (start, rest) = WRITE.split_at(20);
    for bytes in [CHUNKED_WRITE, &format!("{CHUNKED_WRITE}{start}")] {
        assert!(!write_and_check_close(&mut stream, bytes).await);
        // A client cannot observe that its connection has left hyper.
        tokio::time::sleep(Duration::from_millis(2_200)).await;
    }
    assert!(!write_and_check_close(&mut stream, rest).await);
}

#[tokio::test]
async fn with_all_slots_busy_probes_succeed_and_writes_get_503() {
    let mut server = TestServer::start(limits_with(|limits| limits.connections = 4)).await;
    let mut busy = Vec::new();
    for _ in 0..4 {
        let mut stream = server.connect().await;
        stream
            .write_all(b"GET /sql HTTP/1.1\r\nHost: localhost\r\n\r\n")
            .await
            .expect("failed to send the request");
        assert_eq!(server.next_event().await, "slow handler started");
        busy.push(stream);
    }

    let response = server
        .send_request("GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .await;
    assert!(
        response.starts_with("HTTP/1.1 200 ") && response.contains("\r\nconnection: close\r\n"),
        "{response}"
    );

    let response = server.send_request(WRITE).await;
    assert!(
        response.starts_with("HTTP/1.1 503 ")
            && response.contains("too many connections: the limit is 4 (setting max_connections)"),
        "{response}"
    );
    assert!(
        response.contains("\r\nretry-after: 1\r\n")
            && response.contains("\r\nconnection: close\r\n"),
        "{response}"
    );

    drop(busy);
    let write = WRITE.replacen("\r\n\r\n", "\r\nConnection: close\r\n\r\n", 1);
    with_timeout(async {
        while !server
            .send_request(&write)
            .await
            .starts_with("HTTP/1.1 204 ")
        {}
    })
    .await;
}

#[tokio::test]
async fn over_connection_limit_idle_connections_do_not_block_probes() {
    let server = TestServer::start(limits_with(|limits| limits.connections = 4)).await;
    let mut silent = Vec::new();
    for _ in 0..300 {
        silent.push(server.connect().await);
    }
    let response = server
        .send_request("GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
}

#[tokio::test]
async fn half_closed_client_still_receives_the_response() {
    let mut server = TestServer::start(ConnectionLimits::default()).await;
    let mut stream = server.connect().await;
    stream
        .write_all(WRITE.as_bytes())
        .await
        .expect("failed to send the request");
    stream
        .shutdown()
        .await
        .expect("failed to half-close the connection");
    assert!(
        read_until_close(&mut stream)
            .await
            .starts_with("HTTP/1.1 204 ")
    );
    let mut stream = server.connect().await;
    stream
        .write_all(b"GET /sql HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .await
        .expect("failed to send the request");
    assert_eq!(server.next_event().await, "slow handler started");
    stream
        .shutdown()
        .await
        .expect("failed to half-close the connection");
    server.resume.notify_one();
    assert!(read_until_close(&mut stream).await.ends_with("done"));
}

#[tokio::test]
async fn handler_is_cancelled_when_client_disconnects() {
    let mut server = TestServer::start(ConnectionLimits::default()).await;
    let mut stream = server.connect().await;
    stream
        .write_all(b"GET /sql HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .await
        .expect("failed to send the request");
    assert_eq!(server.next_event().await, "slow handler started");
    // The server cannot distinguish a half-close from a disconnect.
    stream
        .shutdown()
        .await
        .expect("failed to half-close the connection");
    assert_eq!(server.next_event().await, "slow handler dropped");
    let response = read_until_close(&mut stream).await;
    assert!(
        response.starts_with("HTTP/1.1 408 ") && response.contains("keep the connection open"),
        "{response}"
    );
}

#[tokio::test]
async fn streaming_response_is_cancelled_when_client_disconnects() {
    let mut server = TestServer::start(ConnectionLimits::default()).await;
    let mut stream = server.connect().await;
    stream
        .write_all(b"GET /cluster/v1/split HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .await
        .expect("failed to send the request");
    read_headers(&mut stream).await;
    drop(stream);
    assert_eq!(server.next_event().await, "stalled stream dropped");
}
