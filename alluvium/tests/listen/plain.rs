//! Plain writes are answered without hyper, and no client can tell but by the answer's date: hyper's is not that of the node's clock.

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use super::*;

/// In the answers that hyper has no part in.
const OUR_DATE: &str = "\r\ndate: Tue, 14 Nov 2023 22:13:20 GMT\r\n";
/// Leaves a connection to hyper.
const PING: &str = "GET /ping HTTP/1.1\r\nHost: localhost\r\n\r\n";

fn write_of(target: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    [format!("POST {target} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: {}\r\n\r\n", body.len()).as_bytes(), body].concat()
}

/// Sends these bytes and no more, and gives all answers.
async fn answers_to(server: &Server, requests: &[u8]) -> Vec<String> {
    let mut stream = server.connect().await;
    stream.write_all(requests).await.expect("the requests are read");
    stream.shutdown().await.expect("half of the connection is closed");
    let mut all = Vec::new();
    // Behind what is no request the connection may end either way.
    let _ = in_time(stream.read_to_end(&mut all)).await;
    let all = String::from_utf8_lossy(&all);
    let (mut rest, mut answers) = (&*all, Vec::new());
    while let Some(head) = rest.find("\r\n\r\n") {
        let length = rest[..head].lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).unwrap_or(0);
        let answer;
        (answer, rest) = rest.split_at(head + 4 + length);
        answers.push(answer.to_owned());
    }
    answers
}

/// The lines of an answer in no order, without its date and its request's number.
fn gist(answer: &str) -> Vec<String> {
    let id = answer.lines().find_map(|line| line.strip_prefix("x-request-id: ")).unwrap_or("none");
    let mut lines: Vec<String> = answer.replace(id, "").lines().filter(|line| !line.starts_with("date: ")).map(str::to_owned).collect();
    lines.sort();
    lines
}

/// The answers to these requests, which are those that hyper gives.
async fn answered_alike(server: &Server, requests: &[u8]) -> Vec<String> {
    let answers = answers_to(server, requests).await;
    let hypers = answers_to(server, &[PING.as_bytes(), requests].concat()).await;
    assert!(hypers.iter().all(|answer| !answer.contains(OUR_DATE)), "{hypers:?}");
    let gists = |answers: &[String]| answers.iter().map(|answer| gist(answer)).collect::<Vec<_>>();
    assert_eq!(gists(&answers), gists(&hypers[1..]), "{}", requests.escape_ascii());
    answers
}

#[tokio::test]
async fn a_plain_write_gets_the_answer_that_hyper_would_give() {
    let server = Server::start(Limits::default()).await;
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    io::Write::write_all(&mut gzip, b"cpu v=2 2").expect("it is in memory");
    let gzip = gzip.finish().expect("it is in memory");
    let cases: [(&str, &str, &[u8], &str); 11] = [
        ("/write?db=d", "", b"cpu v=1 1", "204"),
        ("/write?db=d", "", b"cpu v=1 1\ncpu v=1 1000", "204"),
        ("/write?db=d", "", b"", "204"),
        ("/write?db=d", "", b"cpu v=1 1\ncpu v=1i 2\nnonsense", "400"),
        ("/write", "", b"nonsense", "400"),
        ("/api/v2/write?bucket=d", "", b"", "400"),
        ("/api/v2/write?bucket=d", "", b"{}", "415"),
        ("/api/v2/write?bucket=d", "Content-Encoding: gzip\r\n", &gzip, "204"),
        ("/api/v2/write?bucket=d", "Content-Encoding: gzip\r\n", b"cpu v=1 1", "400"),
        ("/api/v3/write_lp?db=d&accept_partial=false", "Idempotency-Key: k\r\nConnection: keep-alive\r\n", b"cpu v=1 1", "204"),
        ("/api/v3/write_lp?db=d&precision=h", "", b"cpu v=1 1700000000000", "400"),
    ];
    let requests: Vec<u8> = cases.iter().flat_map(|(target, headers, body, _)| write_of(target, headers, body)).collect();
    let answers = answered_alike(&server, &requests).await;
    assert_eq!(answers.iter().map(|answer| &answer[9..12]).collect::<Vec<_>>(), cases.map(|case| case.3));
    assert!(answers.iter().all(|answer| answer.contains(OUR_DATE)), "{answers:?}");
}

#[tokio::test]
async fn requests_that_are_changed_at_random_end_where_they_end_for_hyper() {
    const PIECES: [&str; 16] = [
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
    let mut chance = SmallRng::seed_from_u64(seed);
    let server = Server::start(Limits::default()).await;
    let mut plain = 0;
    for _ in 0..500 {
        let mut changed = WRITE.as_bytes().to_vec();
        let at = chance.random_range(0..WRITE.find("cpu").expect("its body"));
        changed.splice(at..at + chance.random_range(0..2), PIECES.choose(&mut chance).expect("there are some").bytes());
        let answers = answered_alike(&server, &[WRITE.as_bytes(), &changed, WRITE.as_bytes()].concat()).await;
        plain += usize::from(answers.get(1).is_some_and(|answer| answer.contains(OUR_DATE)));
    }
    assert!((20..480).contains(&plain), "{plain} were plain");
}

#[tokio::test]
async fn hyper_goes_on_with_whatever_else_comes_and_all_behind_it() {
    let server = Server::start(Limits::default()).await;
    let large = write_of("/write?db=d", "", "cpu v=1 1\n".repeat(7_000).as_bytes());
    for (other, status) in [
        (PING.as_bytes(), "204"),
        (&large, "204"),
        (&write_of("/write?db=d&precision=x", "", b"cpu v=1 1"), "400"),
        (&write_of("/write?db=d", "Origin: http://evil.example\r\n", b"cpu v=1 1"), "403"),
    ] {
        let answers = answered_alike(&server, &[WRITE.as_bytes(), other, WRITE.as_bytes()].concat()).await;
        let found: Vec<_> = answers.iter().map(|answer| (&answer[9..12], answer.contains(OUR_DATE))).collect();
        assert_eq!(found, [("204", true), (status, false), ("204", false)]);
    }
}

#[tokio::test]
async fn http2_does_not_begin_behind_a_write() {
    let server = Server::start(Limits::default()).await;
    let mut stream = server.connect().await;
    stream.write_all(format!("{WRITE}PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").as_bytes()).await.expect("it is read");
    assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
    assert_eq!(rest_of(&mut stream).await, "");
}

#[tokio::test]
async fn a_write_may_be_cut_anywhere_and_is_not_taken_without_its_end() {
    let server = Server::start(Limits::default()).await;
    let head_bytes = WRITE.find("cpu").expect("its body");
    for cut in 1..WRITE.len() {
        let (mut stream, (first, second)) = (server.connect().await, WRITE.split_at(cut));
        // The answer to the one before shows that the first piece has been read by itself.
        for piece in [&format!("{WRITE}{first}"), second] {
            stream.write_all(piece.as_bytes()).await.expect("it is read");
            assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "), "{cut}");
        }
        let answers = answered_alike(&server, first.as_bytes()).await;
        assert_eq!(answers.iter().map(|answer| &answer[9..12]).collect::<String>(), if cut < head_bytes { "" } else { "503" }, "{cut}");
    }
}

#[tokio::test]
async fn an_empty_line_behind_a_body_is_no_surprise() {
    let server = Server::start(Limits::default()).await;
    let answers = answered_alike(&server, format!("{WRITE}\r\n{WRITE}\r\n").as_bytes()).await;
    assert_eq!(answers.iter().map(|answer| answer.contains(OUR_DATE)).collect::<Vec<_>>(), [true, true]);
}

#[tokio::test]
async fn a_write_whose_head_came_before_the_node_drains_is_carried_out_and_the_next_is_not() {
    for is_late in [false, true] {
        let server = Server::start(Limits::default()).await;
        let (mut stream, (first, end)) = (server.connect().await, WRITE.split_at(WRITE.len() - 1));
        stream.write_all(format!("{WRITE}{first}").as_bytes()).await.expect("it is read");
        assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 204 "));
        server.ingest.drain();
        if is_late {
            assert!(tokio::time::timeout(Duration::from_millis(200), stream.read_u8()).await.is_err(), "it waits for the end");
        }
        stream.write_all(format!("{end}{WRITE}").as_bytes()).await.expect("it is read");
        let answer = head_of(&mut stream).await;
        assert!(answer.starts_with("HTTP/1.1 204 ") && !(is_late && answer.contains(OUR_DATE)), "{answer}");
        assert!(head_of(&mut stream).await.starts_with("HTTP/1.1 503 "));
    }
}

#[tokio::test]
async fn a_client_that_always_has_another_write_is_told_that_the_node_stops() {
    const SENT: usize = 1_000;
    let server = Server::start(Limits::default()).await;
    let mut stream = server.connect().await;
    // It is refused without a wait for anything, and has a length at which no read ends within a head.
    let write = write_of("/api/v2/write?bucket=d", &format!("X: {:47}\r\n", 0), b"");
    assert_eq!(write.len(), 128);
    stream.write_all(&write.repeat(SENT)).await.expect("they are read");
    in_time(stream.read_u8()).await.expect("the answers have begun");
    server.stop(PATIENCE);
    stream.shutdown().await.expect("half of the connection is closed");
    let rest = rest_of(&mut stream).await;
    let last = rest.rsplit("HTTP/1.1 ").next().expect("there is one");
    assert!(last.contains(OUR_DATE) && last.contains("\r\nconnection: close\r\n"), "{last}");
    assert!(rest.matches("HTTP/1.1 ").count() < SENT - 1);
}

#[tokio::test]
async fn a_client_that_writes_on_and_reads_no_answer_is_cut() {
    let server = Server::start(short(|limits| limits.stalled = Duration::from_millis(100))).await;
    let (mut stream, refused) = (server.connect().await, write_of("/write?db=d", "", &b"nonsense\n".repeat(500)));
    in_time(async { while stream.write_all(&refused).await.is_ok() {} }).await;
}
