//! Bodies that are not read to their end, or do not come to it.

use super::*;

#[tokio::test]
async fn a_body_too_large_is_answered_while_it_is_still_sent_and_the_connection_stays() {
    let server = Server::start(Limits::default()).await;
    let mut stream = server.connect().await;
    let large = vec![b'x'; 20 << 20];
    let head = format!("POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", large.len());
    stream.write_all(head.as_bytes()).await.expect("the head is read");
    in_time(stream.write_all(&large)).await.expect("the body is read");
    let head = answer_of(&mut stream).await;
    assert!(head.starts_with("HTTP/1.1 413 "), "{head}");
    stream.write_all(WRITE.as_bytes()).await.expect("the request is read");
    assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn a_body_that_nobody_reads_does_not_hide_the_answer() {
    let server = Server::start(Limits::default()).await;
    let mut stream = server.connect().await;
    for (request, status) in [("PUT /write?db=d", 405), ("POST /query?db=d", 400)] {
        let large = vec![b'x'; 20 << 20];
        let head = format!("{request} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", large.len());
        stream.write_all(head.as_bytes()).await.expect("the head is read");
        in_time(stream.write_all(&large)).await.expect("the body is read");
        let head = answer_of(&mut stream).await;
        assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{request}\n{head}");
    }
    stream.write_all(WRITE.as_bytes()).await.expect("the request is read");
    assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn a_body_that_is_refused_early_may_take_its_time() {
    let server = Server::start(short(|limits| limits.head = Duration::from_millis(100))).await;
    let mut stream = server.connect().await;
    let (first, last) = ([b'x'; 10], vec![b'x'; 2 << 20]);
    let head = format!("POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", first.len() + last.len());
    stream.write_all(head.as_bytes()).await.expect("the head is read");
    assert!(answer_of(&mut stream).await.starts_with("HTTP/1.1 413 "));
    stream.write_all(&first).await.expect("the body is read");
    let end = tokio::time::timeout(Duration::from_secs(1), stream.read_u8()).await;
    assert!(end.is_err(), "the connection ended while its body was on its way: {end:?}");
    in_time(stream.write_all(&last)).await.expect("the body is read");
    stream.write_all(WRITE.as_bytes()).await.expect("the request is read");
    assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn who_does_not_come_in_is_told_so_while_still_sending() {
    let server = Server::start(Limits::default()).await;
    let mut stream = server.connect().await;
    for (path, host, status) in [("/write", "evil.example", 403), ("/nowhere", "localhost", 404)] {
        let large = vec![b'x'; 20 << 20];
        let head = format!("POST {path} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {}\r\n\r\n", large.len());
        stream.write_all(head.as_bytes()).await.expect("the head is read");
        in_time(stream.write_all(&large)).await.expect("the body is read");
        let head = answer_of(&mut stream).await;
        assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{head}");
    }
    stream.write_all(WRITE.as_bytes()).await.expect("the request is read");
    assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn a_client_that_asks_before_it_sends_is_spared_the_body() {
    let server = Server::start(Limits::default()).await;
    let request = "POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99999999\r\nExpect: 100-continue\r\n\r\n";
    let mut stream = server.connect().await;
    stream.write_all(request.as_bytes()).await.expect("the head is read");
    let head = head_of(&mut stream).await;
    assert!(head.starts_with("HTTP/1.1 413 ") && head.contains("connection: close"), "{head}");
    let mut stream = server.connect().await;
    let request = WRITE.replace("Host: localhost", "Host: localhost\r\nExpect: 100-continue");
    let (head, body) = request.split_at(request.len() - 9);
    stream.write_all(head.as_bytes()).await.expect("the head is read");
    assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 100 "));
    stream.write_all(body.as_bytes()).await.expect("the body is read");
    assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
}

#[tokio::test]
async fn a_body_of_http2_is_whole_by_its_end_and_not_by_a_reset_without_an_error() {
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;
    // By hand: hyper's client resets with other reasons.
    let frame = |kind: u8, flags: u8, stream: u8, load: &[u8]| [&[0, 0, load.len() as u8, kind, flags, 0, 0, 0, stream], load].concat();
    let mut server = Server::start(Limits::default()).await;
    for (last, outcome) in [
        (frame(RST_STREAM, 0, 1, &[0; 4]), "the body broke off"),
        (frame(DATA, END_STREAM, 1, b"345"), "the body is whole"),
        (frame(HEADERS, END_STREAM | END_HEADERS, 1, b"\x00\x01a\x01b"), "the body is whole"),
    ] {
        let mut stream = server.connect().await;
        let head = frame(HEADERS, END_HEADERS, 1, b"\x83\x86\x04\x13/cluster/v1/recover\x01\x09localhost");
        let first = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(SETTINGS, 0, 0, &[]), head, frame(DATA, 0, 1, b"cpu v=12")];
        stream.write_all(&first.concat()).await.expect("the frames are read");
        assert_eq!(server.event().await, "the body is read");
        stream.write_all(&last).await.expect("the frame is read");
        assert_eq!(server.event().await, outcome);
    }
}
