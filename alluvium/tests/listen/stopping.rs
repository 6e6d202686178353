//! What is under way when the node stops.

use super::*;

#[tokio::test]
async fn requests_under_way_are_finished_when_the_node_stops() {
    let mut server = Server::start(Limits::default()).await;
    let mut idle = server.connect().await;
    idle.write_all(WRITE.as_bytes()).await.expect("the request is read");
    assert!(head_of(&mut idle).await.starts_with("HTTP/1.1 204 "));
    let mut busy = server.connect().await;
    busy.write_all(b"GET /sql HTTP/1.1\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    assert_eq!(server.event().await, "slow has begun");
    server.stop(PATIENCE);
    assert_eq!(rest_of(&mut idle).await, "");
    server.go.notify_one();
    let answer = rest_of(&mut busy).await;
    assert!(answer.starts_with("HTTP/1.1 200 ") && answer.ends_with("done"), "{answer}");
    in_time(&mut server.ended).await.expect("the loop ends");
    assert!(TcpStream::connect(&server.address).await.is_err());
}

/// All of the answer is written, as far as the listener can see, and most of it has not left the node.
#[tokio::test]
async fn a_node_that_stops_waits_until_tls_has_sent_what_it_holds() {
    let file = |name: &str| Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tls").join(name);
    let tls = Tls::load(tls::Files { cert: file("node.pem"), key: file("node.key"), authority: None }).expect("they are fit");
    let trusted = tls::trust(Some(&file("authority.pem"))).expect("it is fit");
    // Between the two there is room for little.
    let (listens, asks) = (TcpSocket::new_v4().expect("a socket"), TcpSocket::new_v4().expect("a socket"));
    listens.set_send_buffer_size(4 << 10).expect("it may be small");
    asks.set_recv_buffer_size(4 << 10).expect("it may be small");
    listens.bind("127.0.0.1:0".parse().expect("an address")).expect("a free port");
    let mut server = Server::on(listens.listen(8).expect("it listens"), Some(tls), Limits::default()).await;
    let stream = in_time(asks.connect(server.address.parse().expect("an address"))).await.expect("a connection");
    let name = ServerName::try_from("localhost").expect("a name");
    let mut stream = in_time(TlsConnector::from(trusted).connect(name, stream)).await.expect("a handshake");
    stream.write_all(b"GET /cluster/v1/move HTTP/1.1\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    in_time(stream.read_u8()).await.expect("the answer has begun");
    server.stop(PATIENCE);
    assert!(tokio::time::timeout(Duration::from_secs(2), &mut server.ended).await.is_err(), "it did not wait");
    let mut answer = Vec::new();
    in_time(stream.read_to_end(&mut answer)).await.expect("the answer ends properly");
    assert!(answer.len() > HELD_BYTES, "{} bytes", answer.len());
    in_time(&mut server.ended).await.expect("the loop ends");
}

#[tokio::test]
async fn requests_that_do_not_end_are_told_so_when_the_node_has_no_more_time() {
    let mut server = Server::start(Limits::default()).await;
    let mut endless = server.connect().await;
    endless.write_all(b"GET /api/v3/query_sql HTTP/1.0\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    head_of(&mut endless).await;
    let mut half = server.connect().await;
    half.write_all(&WRITE.as_bytes()[..WRITE.len() - 1]).await.expect("the start is read");
    let mut busy = server.connect().await;
    busy.write_all(b"GET /sql HTTP/1.1\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    assert_eq!(server.event().await, "slow has begun");
    let (mut client, _driven) = server.connect_http2(64 << 10).await;
    let asked = client.send_request(server.get_http2("/sql"));
    let asked = tokio::spawn(asked);
    assert_eq!(server.event().await, "slow has begun");
    server.stop(Duration::from_millis(100));
    for stream in [&mut half, &mut busy] {
        let answer = rest_of(stream).await;
        assert!(answer.starts_with("HTTP/1.1 503 ") && answer.contains("\r\nretry-after: 1\r\n"), "{answer}");
        assert!(answer.contains("the node is shutting down"), "{answer}");
    }
    assert_eq!(in_time(asked).await.expect("it does not panic").expect("an answer").status(), 503);
    let end = in_time(endless.read_to_end(&mut Vec::new())).await;
    assert_eq!(end.expect_err("it is not whole").kind(), io::ErrorKind::ConnectionReset);
    in_time(&mut server.ended).await.expect("the loop ends");
}

#[tokio::test]
async fn half_a_head_does_not_hold_up_the_stop() {
    let mut server = Server::start(short(|limits| limits.head = 3 * PATIENCE)).await;
    let mut half = server.connect().await;
    half.write_all(b"POST /write?db=d HTTP/1.1\r\nHost: lo").await.expect("the start is read");
    // It is read before this one, which came later.
    assert!(server.ask("GET /ping HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await.starts_with("HTTP/1.1 204 "));
    server.stop(3 * PATIENCE);
    in_time(&mut server.ended).await.expect("the loop ends");
    assert_eq!(rest_of(&mut half).await, "");
}
