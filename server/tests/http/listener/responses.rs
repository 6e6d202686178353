//! Tests for response headers, error bodies and response termination.

use super::*;

#[tokio::test]
async fn every_response_has_version_and_request_id_headers() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    for (request, status) in [
        (
            "POST /write?db=d HTTP/1.1\r\n\
             Host: node.example:1\r\n\
             Content-Length: 9\r\n\
             Connection: close\r\n\
             \r\n\
             cpu v=1 1",
            "204",
        ),
        (
            "GET /ping HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n",
            "204",
        ),
        (
            "GET /nothing HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n",
            "404",
        ),
        (
            "GET /write HTTP/1.1\r\nHost: [::1]:2558\r\nConnection: close\r\n\r\n",
            "405",
        ),
        (
            "GET /ping HTTP/1.1\r\nHost: evil.example\r\nConnection: close\r\n\r\n",
            "403",
        ),
    ] {
        let response = server.send_request(request).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{request}{response}"
        );
        for header in [
            "x-influxdb-version: ",
            "x-influxdb-build: alluvium",
            "x-request-id: ",
            "request-id: ",
        ] {
            assert_eq!(
                response.matches(&format!("\r\n{header}")).count(),
                1,
                "{header} in {response}"
            );
        }
    }

    // InfluxDB 1 clients read the error from this header.
    for request in ["POST /write?db=d", "GET /query?q=x"] {
        let response = server
            .send_request(&format!(
                "{request} HTTP/1.1\r\nHost: evil.example\r\nConnection: close\r\n\r\n"
            ))
            .await;
        assert!(
            response.starts_with("HTTP/1.1 403 ") && response.contains("\r\nx-influxdb-error: "),
            "{response}"
        );
    }
}

#[tokio::test]
async fn malformed_request_gets_the_standard_error_body() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let headers: String = (0..200).map(|i| format!("h{i}: x\r\n")).collect();

    for (text, status, code) in [
        ("nonsense\r\n\r\n".to_owned(), 400, "invalid"),
        (
            format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(70_000)),
            431,
            "headers too large",
        ),
        (
            format!("GET / HTTP/1.1\r\n{headers}\r\n"),
            431,
            "headers too large",
        ),
    ] {
        let response = server.send_request(&text).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{response}"
        );
        for header in ["x-influxdb-version: ", "x-request-id: "] {
            assert_eq!(
                response.matches(&format!("\r\n{header}")).count(),
                1,
                "{header} in {response}"
            );
        }

        let (header_block, body) = response.split_once("\r\n\r\n").expect("headers and a body");
        assert!(
            header_block.contains("\r\ncontent-type: application/json"),
            "{response}"
        );
        let length = header_block
            .lines()
            .filter_map(|line| line.strip_prefix("content-length: "));
        assert_eq!(
            length.collect::<Vec<_>>(),
            [body.len().to_string()],
            "{response}"
        );

        let body: serde_json::Value = serde_json::from_str(body).expect("JSON");
        assert_eq!(
            (body["code"].as_str(), body["line"].as_u64()),
            (Some(code), Some(0)),
            "{response}"
        );
        assert!(
            header_block.contains(&format!(
                "\r\nx-request-id: {}\r\n",
                body["errorId"].as_str().expect("a number")
            )),
            "{response}"
        );
        assert!(
            body["message"].is_string()
                && body["error"] == body["message"]
                && body["data"].is_array(),
            "{response}"
        );
    }

    let mut stream = server.connect().await;
    stream
        .write_all(WRITE.as_bytes())
        .await
        .expect("failed to send the request");
    assert!(read_headers(&mut stream).await.starts_with("HTTP/1.1 204 "));

    stream
        .write_all(b"nonsense\r\n\r\n")
        .await
        .expect("failed to send");
    let response = read_until_close(&mut stream).await;
    assert!(
        response.starts_with("HTTP/1.1 400 ") && response.contains("\r\nx-request-id: "),
        "{response}"
    );

    // The same applies when the malformed request is pipelined after a valid one.
    let mut stream = server.connect().await;
    stream
        .write_all(format!("{WRITE}nonsense\r\n\r\n").as_bytes())
        .await
        .expect("failed to send the request");
    let responses = read_until_close(&mut stream).await;
    assert!(
        responses.contains("HTTP/1.1 400 ") && responses.matches("\r\nx-request-id: ").count() == 2,
        "{responses}"
    );
}

#[tokio::test]
async fn disallowed_host_or_origin_error_uses_the_format_of_the_endpoint() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let response = server
        .send_request(
            "POST /write HTTP/1.1\r\n\
             Host: evil.example\r\n\
             Content-Length: 0\r\n\
             Connection: close\r\n\
             \r\n",
        )
        .await;
    let body = response.split("\r\n\r\n").nth(1).expect("a body");
    let body: serde_json::Value = serde_json::from_str(body).expect("JSON");
    let keys: Vec<&String> = body.as_object().expect("an object").keys().collect();
    assert_eq!(keys, ["code", "errorId", "line", "message"]);
    assert_eq!(body["code"], "forbidden");
    let request = WRITE.replace(
        "Host: localhost",
        "Host: localhost\r\nConnection: close\r\nOrigin: http://evil.example",
    );
    let response = server.send_request(&request).await;
    assert!(
        response.starts_with("HTTP/1.1 403 ")
            && response.contains("Origin 'http://evil.example' is not allowed"),
        "{response}"
    );
}

#[tokio::test]
async fn host_check_cannot_be_bypassed_with_a_second_host() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    for (request, status) in [
        (
            WRITE.replace("POST /write", "POST http://evil.example/write"),
            403,
        ),
        (
            WRITE
                .replace("POST /write", "POST http://localhost/write")
                .replace("Host: localhost", "Host: evil.example"),
            204,
        ),
        (
            WRITE.replace("Host: localhost", "Host: localhost\r\nHost: evil.example"),
            400,
        ),
        (
            WRITE.replace("Host: localhost", "Host: localhost\r\nHost: localhost"),
            400,
        ),
        (WRITE.replace("Host: localhost\r\n", ""), 400),
        (
            WRITE
                .replace("Host: localhost\r\n", "")
                .replace("HTTP/1.1", "HTTP/1.0"),
            204,
        ),
    ] {
        let request = request.replacen("\r\n\r\n", "\r\nConnection: close\r\n\r\n", 1);
        let response = server.send_request(&request).await;
        assert!(
            response.get(8..12) == Some(&format!(" {status}")),
            "{request}\n{response}"
        );
    }
}

#[tokio::test]
async fn connection_supports_keep_alive_and_pipelining() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let mut stream = server.connect().await;
    for _ in 0..3 {
        stream
            .write_all(WRITE.as_bytes())
            .await
            .expect("failed to send the request");
        assert!(read_headers(&mut stream).await.starts_with("HTTP/1.1 204 "));
    }
    stream
        .write_all(WRITE.repeat(3).as_bytes())
        .await
        .expect("failed to send pipelined requests");
    for _ in 0..3 {
        assert!(read_headers(&mut stream).await.starts_with("HTTP/1.1 204 "));
    }
}

#[tokio::test]
async fn cleartext_http2_shares_the_port() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let (mut client, connection_task) = server.connect_http2(64 << 10).await;
    let request = |body: &'static str| {
        let uri = format!("http://{}/api/v2/write?bucket=d", server.address);
        Request::post(uri)
            .version(Version::HTTP_2)
            .body(Full::new(Bytes::from_static(body.as_bytes())))
            .expect("a request")
    };

    let response = client
        .send_request(request("cpu v=1 1"))
        .await
        .expect("a response");
    assert_eq!(
        (
            response.status().as_u16(),
            response.headers().contains_key("x-request-id")
        ),
        (204, true)
    );

    let response = client
        .send_request(request("cpu"))
        .await
        .expect("a response");
    assert_eq!(response.status(), 400);
    let body = response
        .into_body()
        .collect()
        .await
        .expect("a body")
        .to_bytes();
    assert!(body.starts_with(b"{\"code\":\"invalid\""), "{body:?}");
    connection_task.abort();
}

#[tokio::test]
async fn h2c_upgrade_request_is_served_as_http1() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let offer = "Host: localhost\r\n\
         Connection: Upgrade, HTTP2-Settings, close\r\n\
         Upgrade: h2c\r\n\
         HTTP2-Settings: AAEAAEAAAAIAAAABAAMAAABk";
    let response = server
        .send_request(&WRITE.replace("Host: localhost", offer))
        .await;
    assert!(response.starts_with("HTTP/1.1 204 "), "{response}");
}

#[tokio::test]
async fn http2_client_receives_complete_large_response() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let (mut client, connection_task) = server.connect_http2(64 << 10).await;
    let response = client
        .send_request(server.get_http2("/cluster/v1/status"))
        .await
        .expect("a response");
    assert_eq!(
        response.headers()[http::header::CONTENT_LENGTH],
        LARGE_BYTES.to_string().as_str()
    );
    assert_eq!(
        with_timeout(response.into_body().collect())
            .await
            .expect("a body")
            .to_bytes()
            .len(),
        LARGE_BYTES
    );
    connection_task.abort();
}

#[tokio::test]
async fn aborted_response_resets_the_connection() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let mut stream = server.connect().await;
    stream
        .write_all(b"GET /cluster/v1/drain HTTP/1.0\r\nHost: localhost\r\n\r\n")
        .await
        .expect("failed to send the request");
    let end = with_timeout(stream.read_to_end(&mut Vec::new())).await;
    assert_eq!(
        end.expect_err("the response must be truncated").kind(),
        io::ErrorKind::ConnectionReset
    );
}

#[tokio::test]
async fn http2_error_response_to_head_has_no_body() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let (mut client, _connection) = server.connect_http2(1 << 16).await;
    let mut request = server.get_http2("/nothing");
    *request.method_mut() = http::Method::HEAD;
    let response = with_timeout(client.send_request(request))
        .await
        .expect("a response");
    assert_eq!(response.status(), 404);
    assert_eq!(
        with_timeout(response.collect())
            .await
            .expect("failed to read the body")
            .to_bytes(),
        ""
    );
}

#[tokio::test]
async fn unread_request_bytes_do_not_truncate_the_last_response() {
    let server = TestServer::start(ConnectionLimits::default()).await;
    let socket = TcpSocket::new_v4().expect("a socket");
    socket
        .set_recv_buffer_size(8 << 10)
        .expect("failed to set the buffer size");
    let mut stream = socket
        .connect(server.address.parse().expect("an address"))
        .await
        .expect("a connection");
    // Send more bytes than the server reads together with the headers.
    let request = "GET /cluster/v1/move HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
        .to_owned()
        + &WRITE.repeat(300);
    stream
        .write_all(request.as_bytes())
        .await
        .expect("failed to send the requests");
    read_headers(&mut stream).await;
    // Most of the response is still in the kernel's send buffer when the socket is closed.
    server.stop(TIMEOUT);
    with_timeout(server.task).await.expect("the server ends");
    assert_eq!(read_until_close(&mut stream).await.len(), BUFFERED_BYTES);
}
