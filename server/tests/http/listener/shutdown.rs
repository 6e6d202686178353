//! Tests for in-flight requests during shutdown.

use super::*;

#[tokio::test]
async fn in_flight_requests_complete_on_shutdown() {
    let mut server = TestServer::start(ConnectionLimits::default()).await;
    let mut idle = server.connect().await;
    idle.write_all(WRITE.as_bytes())
        .await
        .expect("failed to send the request");
    assert!(read_headers(&mut idle).await.starts_with("HTTP/1.1 204 "));
    let mut busy = server.connect().await;
    busy.write_all(b"GET /sql HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .await
        .expect("failed to send the request");
    assert_eq!(server.next_event().await, "slow handler started");
    server.stop(TIMEOUT);
    assert_eq!(read_until_close(&mut idle).await, "");
    server.resume.notify_one();
    let response = read_until_close(&mut busy).await;
    assert!(
        response.starts_with("HTTP/1.1 200 ") && response.ends_with("done"),
        "{response}"
    );
    with_timeout(&mut server.task).await.expect("the loop ends");
    assert!(TcpStream::connect(&server.address).await.is_err());
}

/// From the listener's point of view the response is fully written, but most of it is still in the
/// TLS buffer.
#[tokio::test]
async fn shutdown_waits_for_tls_buffer_to_drain() {
    let file = |name: &str| {
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("tests/tls")
            .join(name)
    };
    let tls = ReloadableTls::load(tls::TlsFiles {
        cert: file("node.pem"),
        key: file("node.key"),
        ca: None,
    })
    .expect("a valid certificate and key");
    let trusted =
        client::load_tls_config(Some(&file("authority.pem"))).expect("a valid CA certificate");

    // Use small socket buffers so that the kernel accepts little of the response.
    let server_socket = TcpSocket::new_v4().expect("a socket");
    let client_socket = TcpSocket::new_v4().expect("a socket");
    server_socket
        .set_send_buffer_size(4 << 10)
        .expect("failed to set the buffer size");
    client_socket
        .set_recv_buffer_size(4 << 10)
        .expect("failed to set the buffer size");
    server_socket
        .bind("127.0.0.1:0".parse().expect("an address"))
        .expect("a free port");

    let mut server = TestServer::with_listener(
        server_socket.listen(8).expect("failed to listen"),
        Some(tls),
        ConnectionLimits::default(),
    )
    .await;

    let stream = with_timeout(client_socket.connect(server.address.parse().expect("an address")))
        .await
        .expect("a connection");
    let name = ServerName::try_from("localhost").expect("a name");
    let mut stream = with_timeout(TlsConnector::from(trusted).connect(name, stream))
        .await
        .expect("a handshake");

    stream
        .write_all(b"GET /cluster/v1/move HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .await
        .expect("failed to send the request");
    with_timeout(stream.read_u8())
        .await
        .expect("the first response byte");

    server.stop(TIMEOUT);
    assert!(
        tokio::time::timeout(Duration::from_secs(2), &mut server.task)
            .await
            .is_err(),
        "shutdown did not wait for the TLS buffer to drain"
    );

    let mut response = Vec::new();
    with_timeout(stream.read_to_end(&mut response))
        .await
        .expect("failed to read the response");
    assert!(response.len() > BUFFERED_BYTES, "{} bytes", response.len());
    with_timeout(&mut server.task).await.expect("the loop ends");
}

#[tokio::test]
async fn unfinished_requests_get_503_at_shutdown_deadline() {
    let mut server = TestServer::start(ConnectionLimits::default()).await;
    let mut endless = server.connect().await;
    endless
        .write_all(b"GET /api/v3/query_sql HTTP/1.0\r\nHost: localhost\r\n\r\n")
        .await
        .expect("failed to send the request");
    read_headers(&mut endless).await;

    let mut partial = server.connect().await;
    partial
        .write_all(&WRITE.as_bytes()[..WRITE.len() - 1])
        .await
        .expect("failed to send the partial request");

    let mut busy = server.connect().await;
    busy.write_all(b"GET /sql HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .await
        .expect("failed to send the request");
    assert_eq!(server.next_event().await, "slow handler started");

    let (mut client, _connection_task) = server.connect_http2(64 << 10).await;
    let in_flight = client.send_request(server.get_http2("/sql"));
    let in_flight = tokio::spawn(in_flight);
    assert_eq!(server.next_event().await, "slow handler started");

    server.stop(Duration::from_millis(100));
    for stream in [&mut partial, &mut busy] {
        let response = read_until_close(stream).await;
        assert!(
            response.starts_with("HTTP/1.1 503 ") && response.contains("\r\nretry-after: 1\r\n"),
            "{response}"
        );
        assert!(response.contains("the node is shutting down"), "{response}");
    }

    assert_eq!(
        with_timeout(in_flight)
            .await
            .expect("it does not panic")
            .expect("a response")
            .status(),
        503
    );

    let end = with_timeout(endless.read_to_end(&mut Vec::new())).await;
    assert_eq!(
        end.expect_err("the response must be truncated").kind(),
        io::ErrorKind::ConnectionReset
    );
    with_timeout(&mut server.task).await.expect("the loop ends");
}

#[tokio::test]
async fn partial_headers_do_not_delay_shutdown() {
    let mut server =
        TestServer::start(limits_with(|limits| limits.header_timeout = 3 * TIMEOUT)).await;
    let mut partial = server.connect().await;
    partial
        .write_all(b"POST /write?db=d HTTP/1.1\r\nHost: lo")
        .await
        .expect("failed to send the partial request");
    // Once this later request has completed, the server has also read the partial headers.
    assert!(
        server
            .send_request("GET /ping HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            .await
            .starts_with("HTTP/1.1 204 ")
    );
    server.stop(3 * TIMEOUT);
    with_timeout(&mut server.task).await.expect("the loop ends");
    assert_eq!(read_until_close(&mut partial).await, "");
}
