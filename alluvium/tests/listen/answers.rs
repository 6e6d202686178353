//! What every answer says, and how it ends.

use super::*;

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
async fn a_client_of_http2_gets_large_answers_whole() {
    let server = Server::start(Limits::default()).await;
    let (mut client, driven) = server.connect_http2(64 << 10).await;
    let answer = client.send_request(server.get_http2("/cluster/v1/status")).await.expect("an answer");
    assert_eq!(answer.headers()[http::header::CONTENT_LENGTH], LARGE_BYTES.to_string().as_str());
    assert_eq!(in_time(answer.into_body().collect()).await.expect("a body").to_bytes().len(), LARGE_BYTES);
    driven.abort();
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
