//! Clients that are too slow, too many or gone, and what becomes of the work for them.

use super::*;

#[tokio::test]
async fn a_head_that_trickles_is_cut() {
    let server = Server::start(short(|limits| limits.head = Duration::from_millis(100))).await;
    let mut stream = server.connect().await;
    stream.write_all(b"POST /write?db=d HTTP/1.1\r\nHost: lo").await.expect("the start is read");
    assert_eq!(rest_of(&mut stream).await, "");
}

#[tokio::test]
async fn a_connection_that_asks_nothing_for_long_is_closed() {
    let server = Server::start(short(|limits| limits.idle = Duration::from_millis(100))).await;
    let mut silent = server.connect().await;
    assert_eq!(rest_of(&mut silent).await, "");
    let mut used = server.connect().await;
    used.write_all(WRITE.as_bytes()).await.expect("the request is read");
    assert!(rest_of(&mut used).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn a_body_that_trickles_is_to_be_sent_again() {
    let server = Server::start(short(|limits| limits.body_window = Duration::from_millis(100))).await;
    let mut stream = server.connect().await;
    let start = b"POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000\r\n\r\ncpu v=";
    stream.write_all(start).await.expect("the start is read");
    let answer = rest_of(&mut stream).await;
    assert!(answer.starts_with("HTTP/1.1 503 ") && answer.contains("the body arrived too slowly"), "{answer}");
    assert!(answer.to_ascii_lowercase().contains("\r\nretry-after: 1\r\n"), "{answer}");
}

#[tokio::test]
async fn a_body_that_never_ends_is_given_up_however_steadily_it_comes() {
    let server = Server::start(short(|limits| (limits.body, limits.body_bytes) = (Duration::from_millis(200), 1))).await;
    let mut stream = server.connect().await;
    stream.write_all(b"POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000\r\n\r\n").await.expect("the head is read");
    let (mut answers, mut stream) = stream.into_split();
    tokio::spawn(async move {
        while stream.write_all(b"#").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    let mut answer = [0; 12];
    in_time(answers.read_exact(&mut answer)).await.expect("an answer");
    assert_eq!(&answer, b"HTTP/1.1 503");
}

#[tokio::test]
async fn a_client_that_never_reads_is_cut_and_its_answer_given_up() {
    let mut server = Server::start(short(|limits| limits.stalled = Duration::from_millis(100))).await;
    let mut stream = server.connect().await;
    stream.write_all(b"GET /api/v3/query_sql HTTP/1.1\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    assert_eq!(server.event().await, "endless was given up");
}

#[tokio::test]
async fn a_client_of_http2_that_never_reads_is_cut_too() {
    let server = Server::start(short(|limits| limits.stalled = Duration::from_millis(100))).await;
    let (mut client, driven) = server.connect_http2(0).await;
    let answer = client.send_request(server.get_http2("/health")).await.expect("the head of an answer");
    assert_eq!(answer.status(), 200);
    let _ = in_time(driven).await.expect("it does not panic");
    assert!(answer.into_body().collect().await.is_err());
}

#[tokio::test]
async fn beyond_the_cap_probes_are_answered_and_all_else_is_to_be_sent_later() {
    let server = Server::start(short(|limits| limits.connections = 4)).await;
    let mut idle = Vec::new();
    for _ in 0..4 {
        let mut stream = server.connect().await;
        stream.write_all(WRITE.as_bytes()).await.expect("the request is read");
        assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
        idle.push(stream);
    }
    let answer = server.ask("GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 200 ") && answer.contains("\r\nconnection: close\r\n"), "{answer}");
    let answer = server.ask(WRITE).await;
    assert!(answer.starts_with("HTTP/1.1 503 ") && answer.contains("4 connections are open already (setting max_connections)"), "{answer}");
    assert!(answer.contains("\r\nretry-after: 1\r\n") && answer.contains("\r\nconnection: close\r\n"), "{answer}");
    // One that asks nothing does not keep its place beyond the cap.
    assert_eq!(rest_of(&mut server.connect().await).await, "");
    drop(idle);
    let write = WRITE.replacen("\r\n\r\n", "\r\nConnection: close\r\n\r\n", 1);
    in_time(async { while !server.ask(&write).await.starts_with("HTTP/1.1 204 ") {} }).await;
}

#[tokio::test]
async fn beyond_the_cap_nobody_is_kept_waiting_by_those_who_ask_nothing() {
    let server = Server::start(short(|limits| limits.connections = 4)).await;
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(server.connect().await);
    }
    let answer = server.ask("GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
}

#[tokio::test]
async fn a_client_that_says_no_more_still_hears_the_answer() {
    let mut server = Server::start(Limits::default()).await;
    let mut stream = server.connect().await;
    stream.write_all(WRITE.as_bytes()).await.expect("the request is read");
    stream.shutdown().await.expect("half of the connection is closed");
    assert!(rest_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
    let mut stream = server.connect().await;
    stream.write_all(b"GET /sql HTTP/1.1\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    assert_eq!(server.event().await, "slow has begun");
    stream.shutdown().await.expect("half of the connection is closed");
    server.go.notify_one();
    assert!(rest_of(&mut stream).await.ends_with("done"));
}

#[tokio::test]
async fn nobody_works_for_a_client_that_has_gone() {
    let mut server = Server::start(Limits::default()).await;
    let mut stream = server.connect().await;
    stream.write_all(b"GET /sql HTTP/1.1\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    assert_eq!(server.event().await, "slow has begun");
    // As far as the server can see it may be gone altogether.
    stream.shutdown().await.expect("half of the connection is closed");
    assert_eq!(server.event().await, "slow has ended");
    let answer = rest_of(&mut stream).await;
    assert!(answer.starts_with("HTTP/1.1 408 ") && answer.contains("keep the connection open"), "{answer}");
}

#[tokio::test]
async fn an_answer_that_has_begun_ends_when_its_client_leaves() {
    let mut server = Server::start(Limits::default()).await;
    let mut stream = server.connect().await;
    stream.write_all(b"GET /cluster/v1/split HTTP/1.1\r\nHost: localhost\r\n\r\n").await.expect("the request is read");
    head_of(&mut stream).await;
    drop(stream);
    assert_eq!(server.event().await, "the rest was given up");
}
