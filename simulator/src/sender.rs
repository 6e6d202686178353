//! Sends a fleet's lines in batches, retrying each batch until it receives a definitive response.
//!
//! After a connection failure, a 429 or a 5xx, the same bytes are sent again, honoring
//! `Retry-After`. The run aborts when no batch has completed for `retry_timeout`. If no server was
//! ever reachable, it aborts after one attempt per server. No line is dropped silently: lines
//! without a response stay *unknown* in the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use bytes::Bytes;
use client::{Connector, MqttUrl, RejectedLines};
use http::{Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use rustls::ClientConfig;
use tokio::sync::{Mutex as AsyncMutex, mpsc};
use tokio::time::Instant;

use crate::error::{FailureStage, RequestFailure, SendError};
use crate::fleet::{Fleet, FleetOptions, PointInfo};
use crate::histogram::LatencyHistogram;
use crate::ledger::{Ledger, WriteOutcome};
use crate::mqtt::{self, Publisher, Rejection};
use crate::rate::RateLimiter;
use crate::report::{Progress, Report, RunOutcome};
use crate::signer::TokenSigner;

/// Delays between the attempts to send a batch, unless the server specifies `Retry-After`.
const RETRY_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(20))
    .with_max_delay(Duration::from_millis(500))
    .without_max_times();
/// Upper limit on the delay that a server can request with `Retry-After`.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(2);

/// Size at which the body of one device is complete: half of the limit for a device token.
const DEVICE_BODY_BYTES: usize = 512 << 10;

/// Options for sending lines and reading them back.
#[derive(Clone, Debug)]
pub struct SendOptions {
    /// Server URLs such as `http://127.0.0.1:2558`, used round-robin. If some are MQTT URLs, lines
    /// are sent only to those, and the others are used for reading.
    pub urls: Vec<String>,
    /// Target database.
    pub database: String,
    /// Token sent as `Authorization: Bearer …`.
    pub token: Option<String>,
    /// If set, each device sends its lines separately and with its own token instead of `token`.
    pub signer: Option<Arc<TokenSigner>>,
    /// Trust configuration for `https` and `mqtts` URLs.
    pub tls: Option<Arc<ClientConfig>>,
    /// Maximum lines per request. With a `rate`, batches are also limited to a tenth of a second.
    pub batch_lines: usize,
    /// Number of concurrent requests.
    pub connections: usize,
    /// Whether request bodies are compressed with gzip.
    pub gzip: bool,
    /// Rate limit in lines per second. `None` sends as fast as the server acknowledges.
    pub rate: Option<f64>,
    /// Wall-clock time after which no more points are generated.
    pub duration: Option<Duration>,
    /// Time without a definitive response after which the run aborts, if a server was reachable
    /// before.
    pub retry_timeout: Duration,
}

pub(crate) type HttpClient = Client<Connector, Full<Bytes>>;

pub(crate) fn build_client(options: &SendOptions) -> HttpClient {
    Client::builder(TokioExecutor::new()).build(Connector::new(options.tls.clone()))
}

/// Returns the URI of `path` on each server, with the database and `parameters` as query string.
pub(crate) fn build_uris(
    options: &SendOptions,
    path: &str,
    parameters: &[(&str, &str)],
) -> Result<Vec<Uri>, SendError> {
    let parameters = [&[("db", options.database.as_str())], parameters].concat();
    let build = |url: &String| {
        client::build_uri(url, path, &parameters)
            .map_err(|_| SendError::InvalidUrl { url: url.clone() })
    };
    options.urls.iter().map(build).collect()
}

/// The lines of a batch, before they are in the ledger.
#[derive(Default)]
struct Lines {
    text: Vec<u8>,
    points: Vec<PointInfo>,
}

struct Batch {
    token: Option<Arc<str>>,
    body: Bytes,
    start: usize,
    end: usize,
}

struct RunState {
    options: SendOptions,
    uris: Vec<Uri>,
    /// The MQTT address of each of `uris`. Empty if lines are sent over HTTP.
    mqtt_urls: Vec<MqttUrl>,
    client: HttpClient,
    ledger: Mutex<Ledger>,
    progress: Arc<Progress>,
    first_rejection: Mutex<Option<String>>,
    last_response: Mutex<LastResponse>,
    /// Whether any server has been reachable so far.
    was_reachable: AtomicBool,
}

/// The state of one of the concurrent senders.
struct SenderState {
    next_server: usize,
    /// One for each MQTT URL.
    publishers: Vec<Publisher>,
}

struct LastResponse {
    at: Instant,
    longest_gap: Duration,
}

/// The result of [`produce_batches`].
struct GenerationSummary {
    lines: u64,
    has_time_overflowed: bool,
}

/// An attempt to send a batch that must be repeated.
struct FailedAttempt {
    failure: RequestFailure,
    /// The delay that the server has requested.
    retry_after: Option<Duration>,
}

impl From<RequestFailure> for FailedAttempt {
    fn from(failure: RequestFailure) -> FailedAttempt {
        FailedAttempt {
            failure,
            retry_after: None,
        }
    }
}

/// The response to a write over HTTP.
struct WriteResponse {
    status: StatusCode,
    retry_after: Option<Duration>,
    body: Bytes,
}

/// Generates the fleet's lines and sends them all. Failures during the run are returned in
/// [`RunOutcome::failure`].
///
/// # Errors
///
/// Fails before sending anything if a URL is invalid.
pub async fn run(
    fleet: FleetOptions,
    options: SendOptions,
    progress: Arc<Progress>,
) -> Result<RunOutcome, SendError> {
    let mqtt_urls = mqtt::parse_urls(&options)?;
    let uris: Vec<Uri> = if mqtt_urls.is_empty() {
        build_uris(&options, "/api/v3/write_lp", &[("precision", "ns")])?
    } else {
        mqtt_urls
            .iter()
            .map(mqtt::to_uri)
            .collect::<Result<_, _>>()?
    };

    let connections = options.connections.max(1);
    let (batches, queue) = mpsc::channel::<Batch>(connections * 2);
    let started = Instant::now();
    let run = Arc::new(RunState {
        client: build_client(&options),
        uris,
        mqtt_urls,
        ledger: Mutex::new(Ledger::default()),
        progress,
        first_rejection: Mutex::new(None),
        last_response: Mutex::new(LastResponse {
            at: started,
            longest_gap: Duration::ZERO,
        }),
        was_reachable: AtomicBool::new(false),
        options,
    });

    let queue = Arc::new(AsyncMutex::new(queue));
    let senders: Vec<_> = (0..connections)
        .map(|sender_index| {
            let run = run.clone();
            let queue = queue.clone();
            tokio::spawn(async move { run.send_all(sender_index, &queue).await })
        })
        .collect();
    drop(queue);

    let generated = produce_batches(&run, Fleet::new(fleet), batches, started).await;
    let mut latencies = LatencyHistogram::default();
    let mut failure = generated
        .has_time_overflowed
        .then_some(SendError::TimeOverflow);
    for sender in senders {
        let (sender_latencies, result) = sender.await.expect("sender task panicked");
        latencies.merge(&sender_latencies);
        failure = result.err().or(failure);
    }

    let seconds = started.elapsed().as_secs_f64();
    let run = Arc::into_inner(run).expect("all senders have finished");
    let ledger = run.ledger.into_inner().expect("no sender panicked");
    let acknowledged = ledger.count(WriteOutcome::Acknowledged);
    let report = Report {
        points: generated.lines,
        acknowledged,
        rejected: ledger.count(WriteOutcome::Rejected),
        unknown: ledger.count(WriteOutcome::Unknown),
        first_rejection: run
            .first_rejection
            .into_inner()
            .expect("no sender panicked"),
        requests: latencies.count(),
        retries: run.progress.retries.load(Relaxed),
        bytes: run.progress.bytes.load(Relaxed),
        seconds,
        points_per_second: acknowledged as f64 / seconds.max(1e-9),
        p50_us: latencies.quantile_us(0.5),
        p99_us: latencies.quantile_us(0.99),
        max_us: latencies.max_us(),
        longest_gap_us: run
            .last_response
            .into_inner()
            .expect("no sender panicked")
            .longest_gap
            .as_micros() as u64,
        rows_before: None,
        verdict: None,
    };

    Ok(RunOutcome {
        report,
        ledger,
        failure,
    })
}

/// Fills batches from the fleet at the configured rate. Stops early if all senders have aborted.
async fn produce_batches(
    run: &RunState,
    mut fleet: Fleet,
    batches: mpsc::Sender<Batch>,
    started: Instant,
) -> GenerationSummary {
    let limiter = RateLimiter::from_options(&run.options);
    let mut generated = 0u64;
    let mut finished = false;
    loop {
        let due = limiter.next_batch_due(generated);
        if let Some(duration) = limiter.duration.filter(|_| !finished) {
            tokio::time::sleep_until(started + due.min(duration)).await;
            if limiter.is_expired(started.elapsed()) {
                // Buffered and late lines are still sent, at the same rate.
                finished = true;
                fleet.finish();
            }
        }

        let requests = next_requests(
            &mut fleet,
            limiter.batch_lines,
            run.options.signer.is_some(),
        );
        if requests.is_empty() {
            return GenerationSummary {
                lines: generated,
                has_time_overflowed: fleet.has_time_overflowed(),
            };
        }

        // Sleep only after filling the batch, so that the run does not wait for an empty one.
        tokio::time::sleep_until(started + due).await;
        for lines in requests {
            generated += lines.points.len() as u64;
            if batches.send(run.record_batch(lines)).await.is_err() {
                return GenerationSummary {
                    lines: generated,
                    has_time_overflowed: false,
                };
            }
        }
    }
}

/// Takes up to `count` lines from the fleet, as one request or as one for each device.
fn next_requests(fleet: &mut Fleet, count: usize, is_per_device: bool) -> Vec<Lines> {
    let mut text = Vec::with_capacity(count * 256);
    if !is_per_device {
        let points: Vec<PointInfo> = (0..count)
            .map_while(|_| fleet.next_line(&mut text))
            .collect();
        return Vec::from_iter((!points.is_empty()).then_some(Lines { text, points }));
    }

    let mut requests = Vec::new();
    let mut by_device: BTreeMap<u32, Lines> = BTreeMap::new();
    for _ in 0..count {
        let Some(point) = fleet.next_line(&mut text) else {
            break;
        };
        let lines = by_device.entry(point.device).or_default();
        lines.text.append(&mut text);
        lines.points.push(point);
        if lines.text.len() >= DEVICE_BODY_BYTES {
            requests.extend(by_device.remove(&point.device));
        }
    }
    requests.extend(by_device.into_values());
    requests
}

impl RunState {
    /// Adds `lines` to the ledger, and returns their batch.
    fn record_batch(&self, lines: Lines) -> Batch {
        let token = match &self.options.signer {
            Some(signer) => Some(signer.token(&self.options.database, &lines.points[0])),
            None => self.options.token.as_deref().map(Arc::from),
        };

        let mut ledger = self.ledger.lock().expect("no sender panicked");
        let start = ledger.len();
        for point in lines.points {
            ledger.record(point);
        }
        Batch {
            token,
            body: lines.text.into(),
            start,
            end: ledger.len(),
        }
    }

    async fn send_all(
        &self,
        sender_index: usize,
        queue: &AsyncMutex<mpsc::Receiver<Batch>>,
    ) -> (LatencyHistogram, Result<(), SendError>) {
        let mut latencies = LatencyHistogram::default();
        let mut sender = SenderState {
            next_server: sender_index,
            publishers: self.mqtt_urls.iter().cloned().map(Publisher::new).collect(),
        };
        loop {
            let Some(batch) = queue.lock().await.recv().await else {
                return (latencies, Ok(()));
            };
            if let Err(error) = self.send(&batch, &mut sender, &mut latencies).await {
                return (latencies, Err(error));
            }
        }
    }

    /// Sends one batch, retrying until it receives a definitive response.
    async fn send(
        &self,
        batch: &Batch,
        sender: &mut SenderState,
        latencies: &mut LatencyHistogram,
    ) -> Result<(), SendError> {
        let body = if self.options.gzip {
            compress(&batch.body)
        } else {
            batch.body.clone()
        };
        self.progress
            .bytes
            .fetch_add(batch.body.len() as u64, Relaxed);

        let mut delays = RETRY_BACKOFF.build();
        let first_attempt = Instant::now();
        // Whether an earlier attempt may have stored the batch.
        let mut maybe_stored = false;
        let mut attempts = 0;
        loop {
            let server = sender.next_server % self.uris.len();
            let uri = &self.uris[server];
            sender.next_server += 1;
            attempts += 1;

            let sent_at = Instant::now();
            let result = match sender.publishers.get_mut(server) {
                Some(publisher) => self.try_publish(publisher, batch, maybe_stored).await,
                None => self.try_post(uri, body.clone(), batch, maybe_stored).await,
            };
            let Err(FailedAttempt {
                failure,
                retry_after,
            }) = result
            else {
                self.was_reachable.store(true, Relaxed);
                latencies.record(sent_at.elapsed().as_micros() as u64);
                return Ok(());
            };

            self.was_reachable
                .fetch_or(failure.was_connected(), Relaxed);
            tracing::debug!(%uri, reason = failure.reason, "retrying batch");
            maybe_stored |= failure.was_connected();

            let stalled_for = self
                .last_response
                .lock()
                .expect("no sender panicked")
                .at
                .max(first_attempt)
                .elapsed();
            // If no server was ever reachable, the URLs are probably wrong. A server that was
            // reachable may be restarting.
            let never_reachable = attempts >= self.uris.len() && !self.was_reachable.load(Relaxed);
            if never_reachable || stalled_for > self.options.retry_timeout {
                return Err(failure.into_fatal(uri, stalled_for.as_secs()));
            }

            self.progress.retries.fetch_add(1, Relaxed);
            let backoff = delays.next().expect("the backoff has no attempt limit");
            tokio::time::sleep(retry_after.unwrap_or(backoff).min(MAX_RETRY_AFTER)).await;
        }
    }

    /// Sends a batch over HTTP once, and records the response if it is definitive.
    async fn try_post(
        &self,
        uri: &Uri,
        body: Bytes,
        batch: &Batch,
        maybe_stored: bool,
    ) -> Result<(), FailedAttempt> {
        let WriteResponse {
            status,
            retry_after,
            body,
        } = self.post(uri, batch.token.as_deref(), body).await?;
        match self.handle_response(status, &body, batch, maybe_stored) {
            ResponseAction::Done => Ok(()),
            ResponseAction::Retry => {
                let failure = RequestFailure {
                    reason: format!("{status}: {}", String::from_utf8_lossy(&body)),
                    stage: FailureStage::Response,
                };
                Err(FailedAttempt {
                    failure,
                    retry_after,
                })
            }
        }
    }

    /// Publishes a batch once, and records the acknowledgement if one arrives.
    async fn try_publish(
        &self,
        publisher: &mut Publisher,
        batch: &Batch,
        maybe_stored: bool,
    ) -> Result<(), FailedAttempt> {
        let lines = (batch.end - batch.start) as u64;
        let response = publisher
            .publish(&self.options, batch.token.as_deref(), batch.body.clone())
            .await;
        match response? {
            None => {
                self.record_outcome(batch.start, batch.end, WriteOutcome::Acknowledged);
                self.progress.acknowledged.fetch_add(lines, Relaxed);
            }
            Some(Rejection { reason, is_partial }) => {
                self.record_rejection("MQTT", reason.as_bytes());
                // The acknowledgement does not list the rejected lines, so the batch stays unknown.
                let is_unknown = maybe_stored || (is_partial && lines > 1);
                if !is_unknown {
                    self.record_outcome(batch.start, batch.end, WriteOutcome::Rejected);
                    self.progress.rejected.fetch_add(lines, Relaxed);
                }
            }
        }
        self.record_completion(lines);
        Ok(())
    }

    async fn post(
        &self,
        uri: &Uri,
        token: Option<&str>,
        body: Bytes,
    ) -> Result<WriteResponse, RequestFailure> {
        let mut request = Request::builder()
            .method(Method::POST)
            .uri(uri)
            .header("content-type", "text/plain; charset=utf-8");
        if self.options.gzip {
            request = request.header("content-encoding", "gzip");
        }
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }

        let to_failure = |reason: String| RequestFailure {
            reason,
            stage: FailureStage::Response,
        };
        let request = request
            .body(Full::new(body))
            .map_err(|e| to_failure(e.to_string()))?;
        let response = tokio::time::timeout(Duration::from_secs(60), self.client.request(request));
        let response = response
            .await
            .map_err(|_| to_failure("no response within 60 s".to_owned()))?
            .map_err(|e| RequestFailure::from_client_error(&e))?;

        let status = response.status();
        let retry_after = response
            .headers()
            .get("retry-after")
            .and_then(|v| v.to_str().ok()?.parse().ok())
            .map(Duration::from_secs);
        let body = response
            .into_body()
            .collect()
            .await
            .map_err(|e| to_failure(e.to_string()))?
            .to_bytes();

        Ok(WriteResponse {
            status,
            retry_after,
            body,
        })
    }

    fn handle_response(
        &self,
        status: StatusCode,
        body: &[u8],
        batch: &Batch,
        maybe_stored: bool,
    ) -> ResponseAction {
        let lines = (batch.end - batch.start) as u64;
        let batch_outcome = if maybe_stored {
            WriteOutcome::Unknown
        } else {
            WriteOutcome::Rejected
        };

        match status.as_u16() {
            204 => {
                self.record_outcome(batch.start, batch.end, WriteOutcome::Acknowledged);
                self.progress.acknowledged.fetch_add(lines, Relaxed);
            }
            400 | 422
                if let Some(rejected) =
                    RejectedLines::parse(body).filter(RejectedLines::is_partial_write) =>
            {
                self.record_rejection(status, body);
                self.record_partial_write(batch, &rejected);
            }
            429 | 500..=599 => return ResponseAction::Retry,
            _ => {
                self.record_rejection(status, body);
                self.record_outcome(batch.start, batch.end, batch_outcome);
                self.progress.rejected.fetch_add(lines, Relaxed);
            }
        }

        self.record_completion(lines);
        ResponseAction::Done
    }

    fn record_completion(&self, lines: u64) {
        self.progress.completed.fetch_add(lines, Relaxed);
        let mut last = self.last_response.lock().expect("no sender panicked");
        last.longest_gap = last.longest_gap.max(last.at.elapsed());
        last.at = Instant::now();
    }

    /// Records the listed lines as rejected and the others as acknowledged. If the list is
    /// incomplete, the lines after the last listed one stay unknown.
    fn record_partial_write(&self, batch: &Batch, rejected: &RejectedLines) {
        let lines = batch.end - batch.start;
        let line_numbers: BTreeSet<usize> = rejected
            .listed
            .iter()
            .filter_map(|line| usize::try_from(line.line_number).ok())
            .filter(|number| (1..=lines).contains(number))
            .collect();
        let known_lines = if rejected.count() > rejected.listed.len() as u64 {
            line_numbers.last().copied().unwrap_or(0)
        } else {
            lines
        };

        self.record_outcome(
            batch.start,
            batch.start + known_lines,
            WriteOutcome::Acknowledged,
        );
        for end in line_numbers.iter().map(|number| batch.start + number) {
            self.record_outcome(end - 1, end, WriteOutcome::Rejected);
        }

        let acknowledged = known_lines - line_numbers.len();
        self.progress
            .acknowledged
            .fetch_add(acknowledged as u64, Relaxed);
        self.progress
            .rejected
            .fetch_add(line_numbers.len() as u64, Relaxed);
    }

    fn record_outcome(&self, start: usize, end: usize, outcome: WriteOutcome) {
        self.ledger
            .lock()
            .expect("no sender panicked")
            .set_outcome(start, end, outcome);
    }

    fn record_rejection(&self, status: impl Display, body: &[u8]) {
        let mut text = String::from_utf8_lossy(body).into_owned();
        text.truncate(text.floor_char_boundary(400));
        self.first_rejection
            .lock()
            .expect("no sender panicked")
            .get_or_insert_with(|| format!("{status}: {text}"));
    }
}

enum ResponseAction {
    Done,
    Retry,
}

fn compress(body: &[u8]) -> Bytes {
    use std::io::Write;
    let mut encoder = flate2::write::GzEncoder::new(
        Vec::with_capacity(body.len() / 4),
        flate2::Compression::fast(),
    );
    encoder
        .write_all(body)
        .expect("writing to a Vec cannot fail");
    encoder
        .finish()
        .expect("writing to a Vec cannot fail")
        .into()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn options() -> SendOptions {
        SendOptions {
            signer: None,
            urls: Vec::new(),
            database: String::new(),
            token: None,
            tls: None,
            batch_lines: 1,
            connections: 1,
            gzip: false,
            rate: None,
            duration: None,
            retry_timeout: Duration::ZERO,
        }
    }
}
