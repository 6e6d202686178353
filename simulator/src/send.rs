//! Sends a fleet's lines until each batch has an answer.
//!
//! A batch without a clear answer (no connection, 503, 5xx) is sent again with the same bytes, as the server asks, until
//! it is answered or nothing has been answered for `patience`. Where none of the servers ever was there, one try of each is enough.
//! Nothing is dropped: what has no answer stays *unknown*.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use rustls::ClientConfig;
use tokio::sync::{Mutex as AsyncMutex, mpsc};
use tokio::time::Instant;

use crate::address::{encode, uri};
use crate::connect::Connector;
use crate::error::{At, Failed, SendError};
use crate::fleet::{Fleet, FleetOptions, Sent};
use crate::latency::Latencies;
use crate::ledger::{Answer, Ledger};
use crate::pace::Pace;
use crate::report::{Ended, Progress, Report};

/// How to send.
#[derive(Clone, Debug)]
pub struct SendOptions {
    /// Addresses such as `http://127.0.0.1:2558`, used in turn.
    pub urls: Vec<String>,
    /// The database.
    pub database: String,
    /// Sent as `Authorization: Bearer …`.
    pub token: Option<String>,
    /// Whom connections to `https` addresses trust.
    pub tls: Option<Arc<ClientConfig>>,
    /// Lines per request; fewer where `rate` makes fewer in a tenth of a second.
    pub batch_lines: usize,
    /// Requests in flight.
    pub connections: usize,
    /// Compress bodies.
    pub gzip: bool,
    /// Lines per second; `None` as fast as they are acknowledged.
    pub rate: Option<f64>,
    /// Real time after which no more points are made.
    pub duration: Option<Duration>,
    /// Gives up when nothing was answered for so long, by servers that were there once.
    pub patience: Duration,
}

pub(crate) type HttpClient = Client<Connector, Full<Bytes>>;

pub(crate) fn client(options: &SendOptions) -> HttpClient {
    Client::builder(TokioExecutor::new()).build(Connector::new(options.tls.clone()))
}

struct Batch {
    body: Bytes,
    start: usize,
    end: usize,
}

struct Run {
    options: SendOptions,
    uris: Vec<Uri>,
    client: HttpClient,
    ledger: Mutex<Ledger>,
    progress: Arc<Progress>,
    first_refusal: Mutex<Option<String>>,
    last_answer: Mutex<LastAnswer>,
    /// Whether any server has ever been reached.
    was_there: AtomicBool,
}

struct LastAnswer {
    at: Instant,
    longest_gap: Duration,
}

/// Makes the fleet's lines and sends them all. An error: it could not even begin.
pub async fn run(fleet: FleetOptions, options: SendOptions, progress: Arc<Progress>) -> Result<Ended, SendError> {
    let uris = options
        .urls
        .iter()
        .map(|url| uri(url, &format!("/api/v3/write_lp?db={}&precision=ns", encode(&options.database))))
        .collect::<Result<_, _>>()?;
    let connections = options.connections.max(1);
    let (batches, queue) = mpsc::channel::<Batch>(connections * 2);
    let started = Instant::now();
    let run = Arc::new(Run {
        client: client(&options),
        uris,
        ledger: Mutex::new(Ledger::default()),
        progress,
        first_refusal: Mutex::new(None),
        last_answer: Mutex::new(LastAnswer { at: started, longest_gap: Duration::ZERO }),
        was_there: AtomicBool::new(false),
        options,
    });
    let queue = Arc::new(AsyncMutex::new(queue));
    let senders: Vec<_> = (0..connections)
        .map(|number| {
            let (run, queue) = (run.clone(), queue.clone());
            tokio::spawn(async move { run.send_all(number, &queue).await })
        })
        .collect();
    drop(queue);
    let (made, ran_out) = make_batches(&run, Fleet::new(fleet), batches, started).await;
    let mut latencies = Latencies::default();
    let mut failure = ran_out.then_some(SendError::OutOfTime);
    for sender in senders {
        let (own, ended) = sender.await.expect("a sender does not panic");
        latencies.add(&own);
        failure = ended.err().or(failure);
    }
    let seconds = started.elapsed().as_secs_f64();
    let run = Arc::into_inner(run).expect("all senders have ended");
    let ledger = run.ledger.into_inner().expect("no sender panicked");
    let acknowledged = ledger.count(Answer::Acknowledged);
    let report = Report {
        points: made,
        acknowledged,
        refused: ledger.count(Answer::Refused),
        unknown: ledger.count(Answer::Unknown),
        first_refusal: run.first_refusal.into_inner().expect("no sender panicked"),
        requests: latencies.count(),
        retries: run.progress.retries.load(Relaxed),
        bytes: run.progress.bytes.load(Relaxed),
        seconds,
        points_per_second: acknowledged as f64 / seconds.max(1e-9),
        p50_us: latencies.quantile_us(0.5),
        p99_us: latencies.quantile_us(0.99),
        max_us: latencies.max_us(),
        longest_gap_us: run.last_answer.into_inner().expect("no sender panicked").longest_gap.as_micros() as u64,
        rows_before: None,
        verdict: None,
    };
    Ok(Ended { report, ledger, failure })
}

/// Fills batches from the fleet at the asked rate; gives the number of lines, and whether the fleet ran out of time. Ends early
/// when all senders have given up.
async fn make_batches(run: &Run, mut fleet: Fleet, batches: mpsc::Sender<Batch>, started: Instant) -> (u64, bool) {
    let pace = Pace::of(&run.options);
    let mut made = 0u64;
    let mut finished = false;
    loop {
        let due = pace.due(made);
        if let Some(duration) = pace.duration.filter(|_| !finished) {
            tokio::time::sleep_until(started + due.min(duration)).await;
            if pace.is_over(started.elapsed()) {
                // What devices still hold back follows, no faster than the rest.
                finished = true;
                fleet.finish();
            }
        }
        let mut body = Vec::with_capacity(pace.batch_lines * 256);
        let mut lines: Vec<Sent> = Vec::with_capacity(pace.batch_lines);
        while lines.len() < pace.batch_lines {
            match fleet.next_line(&mut body) {
                Some(sent) => lines.push(sent),
                None => break,
            }
        }
        if lines.is_empty() {
            return (made, fleet.ran_out_of_time());
        }
        // Only now: nobody waits for a batch that there is not.
        tokio::time::sleep_until(started + due).await;
        let (start, end) = {
            let mut ledger = run.ledger.lock().expect("no sender panicked");
            let start = ledger.len();
            lines.iter().for_each(|&sent| {
                ledger.sent(sent);
            });
            (start, ledger.len())
        };
        made += lines.len() as u64;
        if batches.send(Batch { body: body.into(), start, end }).await.is_err() {
            return (made, false);
        }
    }
}

impl Run {
    async fn send_all(&self, number: usize, queue: &AsyncMutex<mpsc::Receiver<Batch>>) -> (Latencies, Result<(), SendError>) {
        let mut latencies = Latencies::default();
        let mut turn = number;
        loop {
            let Some(batch) = queue.lock().await.recv().await else { return (latencies, Ok(())) };
            if let Err(error) = self.send(&batch, &mut turn, &mut latencies).await {
                return (latencies, Err(error));
            }
        }
    }

    /// Sends one batch until it is answered.
    async fn send(&self, batch: &Batch, turn: &mut usize, latencies: &mut Latencies) -> Result<(), SendError> {
        let body = if self.options.gzip { compress(&batch.body) } else { batch.body.clone() };
        self.progress.bytes.fetch_add(batch.body.len() as u64, Relaxed);
        let mut wait = Duration::from_millis(20);
        let first_try = Instant::now();
        // Whether an earlier try may have stored it.
        let mut is_open = false;
        let mut tries = 0;
        loop {
            let uri = &self.uris[*turn % self.uris.len()];
            *turn += 1;
            tries += 1;
            let asked = Instant::now();
            let posted = self.post(uri, body.clone()).await;
            self.was_there.fetch_or(posted.as_ref().map_or_else(Failed::was_reached, |_| true), Relaxed);
            let (failed, retry_after) = match posted {
                Ok((status, retry_after, answer)) => match self.understand(status, &answer, batch, is_open) {
                    Understood::Settled => {
                        latencies.note(asked.elapsed().as_micros() as u64);
                        return Ok(());
                    }
                    Understood::TryAgain => {
                        (Failed { why: format!("{status}: {}", String::from_utf8_lossy(&answer)), at: At::Answer }, retry_after)
                    }
                },
                Err(failed) => (failed, None),
            };
            tracing::debug!(%uri, why = failed.why, "sending a batch again");
            is_open |= failed.was_reached();
            let silent = self.last_answer.lock().expect("no sender panicked").at.max(first_try).elapsed();
            // Servers that never were there are addresses typed wrong; one that was may be on its way back.
            let nobody_is_there = tries >= self.uris.len() && !self.was_there.load(Relaxed);
            if nobody_is_there || silent > self.options.patience {
                return Err(failed.for_good(uri, silent.as_secs()));
            }
            self.progress.retries.fetch_add(1, Relaxed);
            tokio::time::sleep(retry_after.unwrap_or(wait).min(Duration::from_secs(2))).await;
            wait = (wait * 2).min(Duration::from_millis(500));
        }
    }

    async fn post(&self, uri: &Uri, body: Bytes) -> Result<(StatusCode, Option<Duration>, Bytes), Failed> {
        let mut request = Request::builder().method(Method::POST).uri(uri).header("content-type", "text/plain; charset=utf-8");
        if self.options.gzip {
            request = request.header("content-encoding", "gzip");
        }
        if let Some(token) = &self.options.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let broken = |why: String| Failed { why, at: At::Answer };
        let request = request.body(Full::new(body)).map_err(|e| broken(e.to_string()))?;
        let answer = tokio::time::timeout(Duration::from_secs(60), self.client.request(request));
        let answer = answer.await.map_err(|_| broken("no answer within 60 s".to_owned()))?.map_err(|e| Failed::of(&e))?;
        let status = answer.status();
        let retry_after = answer.headers().get("retry-after").and_then(|v| v.to_str().ok()?.parse().ok()).map(Duration::from_secs);
        let body = answer.into_body().collect().await.map_err(|e| broken(e.to_string()))?.to_bytes();
        Ok((status, retry_after, body))
    }

    fn understand(&self, status: StatusCode, answer: &[u8], batch: &Batch, is_open: bool) -> Understood {
        let lines = (batch.end - batch.start) as u64;
        let refused_whole = if is_open { Answer::Unknown } else { Answer::Refused };
        match status.as_u16() {
            204 => {
                self.settle(batch.start, batch.end, Answer::Acknowledged);
                self.progress.acknowledged.fetch_add(lines, Relaxed);
            }
            400 | 422 => {
                let refused = refused_lines(answer);
                self.note_refusal(status, answer);
                match refused {
                    // The others are kept: that is what a partial write says.
                    Some(Refused { numbers, more }) => {
                        let inside: Vec<usize> = numbers.into_iter().filter(|&n| n >= 1 && n as u64 <= lines).collect();
                        let told = if more { inside.last().copied().unwrap_or(0) } else { lines as usize };
                        self.settle(batch.start, batch.start + told, Answer::Acknowledged);
                        for n in &inside {
                            self.settle(batch.start + n - 1, batch.start + n, Answer::Refused);
                        }
                        self.progress.acknowledged.fetch_add((told - inside.len()) as u64, Relaxed);
                        self.progress.refused.fetch_add(inside.len() as u64, Relaxed);
                    }
                    None => {
                        self.settle(batch.start, batch.end, refused_whole);
                        self.progress.refused.fetch_add(lines, Relaxed);
                    }
                }
            }
            429 | 500..=599 => return Understood::TryAgain,
            _ => {
                self.note_refusal(status, answer);
                self.settle(batch.start, batch.end, refused_whole);
                self.progress.refused.fetch_add(lines, Relaxed);
            }
        }
        self.progress.answered.fetch_add(lines, Relaxed);
        let mut last = self.last_answer.lock().expect("no sender panicked");
        last.longest_gap = last.longest_gap.max(last.at.elapsed());
        last.at = Instant::now();
        Understood::Settled
    }

    fn settle(&self, start: usize, end: usize, answer: Answer) {
        self.ledger.lock().expect("no sender panicked").answer(start, end, answer);
    }

    fn note_refusal(&self, status: StatusCode, answer: &[u8]) {
        let mut text = String::from_utf8_lossy(answer).into_owned();
        text.truncate(text.floor_char_boundary(400));
        self.first_refusal.lock().expect("no sender panicked").get_or_insert_with(|| format!("{status}: {text}"));
    }
}

enum Understood {
    Settled,
    TryAgain,
}

/// What a partial write says of its refused lines.
#[derive(Debug, PartialEq, Eq)]
struct Refused {
    /// The first of them, in order.
    numbers: Vec<usize>,
    /// Whether there are others behind these.
    more: bool,
}

/// The refused lines if the rest was kept; `None` if nothing was.
fn refused_lines(answer: &[u8]) -> Option<Refused> {
    let body: serde_json::Value = serde_json::from_slice(answer).ok()?;
    if !body["error"].as_str()?.starts_with("partial write") {
        return None;
    }
    let numbers: Vec<usize> = body["data"].as_array()?.iter().filter_map(|line| Some(line["line_number"].as_u64()? as usize)).collect();
    // `1500 lines refused, …`: an answer names a thousand at most.
    let count = body["message"].as_str().and_then(|message| message.split(' ').next()?.parse().ok());
    Some(Refused { more: count.is_some_and(|count: usize| count > numbers.len()), numbers })
}

fn compress(body: &[u8]) -> Bytes {
    use std::io::Write;
    let mut encoder = flate2::write::GzEncoder::new(Vec::with_capacity(body.len() / 4), flate2::Compression::fast());
    encoder.write_all(body).expect("writing to memory");
    encoder.finish().expect("writing to memory").into()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    #[test]
    fn a_partial_write_names_its_lines_and_a_full_refusal_none() {
        let partial = br#"{"error":"partial write of line protocol occurred","data":[{"line_number":2},{"line_number":7}]}"#;
        assert_eq!(refused_lines(partial), Some(Refused { numbers: vec![2, 7], more: false }));
        assert_eq!(refused_lines(br#"{"error":"parsing failed for write_lp endpoint","data":[{"line_number":1}]}"#), None);
        assert_eq!(refused_lines(b"no json"), None);
    }

    pub(crate) fn options() -> SendOptions {
        SendOptions {
            urls: Vec::new(),
            database: String::new(),
            token: None,
            tls: None,
            batch_lines: 1,
            connections: 1,
            gzip: false,
            rate: None,
            duration: None,
            patience: Duration::ZERO,
        }
    }
}
