//! Sends batches to the server, and retries them after transient errors.

use std::io::Write;
use std::time::{Duration, Instant};

use backon::{BackoffBuilder, ExponentialBuilder};
use bytes::Bytes;
use client::{Body, Client, RejectedLines};
use http::{Method, Response, StatusCode};
use serde_json::Value;

use crate::error::{Error, Result};
use crate::item::{Batch, BodyFormat};
use crate::progress::{Event, Report};
use crate::split;

/// Timeout for one request. The server aborts a body after ten minutes and a write within seconds,
/// so no response can arrive later than this.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(660);

/// Delays between the attempts to send a batch, unless the server specifies `Retry-After`.
const RETRY_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(50))
    .with_max_delay(Duration::from_secs(2))
    .without_max_times();

/// The options of the write requests.
#[derive(Debug)]
pub struct SendOptions {
    /// Whether request bodies are compressed with gzip.
    pub use_gzip: bool,
    /// Maximum time to keep retrying a request after transient errors.
    pub retry_timeout: Duration,
    /// Prefix of the idempotency keys. It must be random, so that no other run has the same keys.
    pub run_id: u128,
}

/// Sends the requests of one run, one at a time.
pub(crate) struct Sender {
    client: Client,
    options: SendOptions,
    batch_sequence: u64,
    /// Whether any connection to the server has succeeded.
    was_reachable: bool,
}

/// A `POST` request that is safe to repeat.
struct Request<'a> {
    path: &'a str,
    parameters: &'a [(&'a str, &'a str)],
    headers: &'a [(&'a str, &'a str)],
    body: Bytes,
    /// The status with which alluvium reports success.
    success: StatusCode,
}

impl Sender {
    pub(crate) fn new(client: Client, options: SendOptions) -> Sender {
        Sender {
            client,
            options,
            batch_sequence: 0,
            was_reachable: false,
        }
    }

    /// Writes a batch and reports the records that the server rejects. A batch that is too large for
    /// the server is sent in halves.
    pub(crate) async fn write(&mut self, batch: Batch, report: &mut Report<'_>) -> Result<()> {
        report.counts.unsent = batch.records;
        let mut remaining = vec![batch];
        while let Some(batch) = remaining.pop() {
            report.counts.unsent -= batch.records;
            match self.write_whole(&batch, report).await {
                Err(Error::Client(client::Error::Rejected(response)))
                    if response.status == StatusCode::PAYLOAD_TOO_LARGE
                        && split::can_halve(&batch) =>
                {
                    report.counts.unsent += batch.records;
                    remaining.extend(split::halve(&batch)?.into_iter().rev());
                }
                result => result?,
            }
        }
        Ok(())
    }

    async fn write_whole(&mut self, batch: &Batch, report: &mut Report<'_>) -> Result<()> {
        let target = &batch.target;
        let (path, content_type) = match target.format {
            BodyFormat::LineProtocol => ("/api/v3/write_lp", "text/plain; charset=utf-8"),
            BodyFormat::Json => ("/api/v1/write/json", "application/json"),
            BodyFormat::Arrow => ("/api/v1/write/arrow", "application/vnd.apache.arrow.stream"),
        };
        let tags = target.mapping.tags.join(",");
        let mut parameters = vec![
            ("db", target.database.as_str()),
            ("precision", target.precision.as_str()),
            ("table", target.table.as_str()),
            ("tags", tags.as_str()),
        ];
        parameters.extend(target.mapping.options().filter(|(name, _)| *name != "tags"));
        if target.has_attribute_rows {
            parameters.push(("attributes", "true"));
        }
        parameters.retain(|(_, value)| !value.is_empty());

        let key = format!("{:032x}-{}", self.options.run_id, self.batch_sequence);
        self.batch_sequence += 1;
        let mut headers = vec![
            ("content-type", content_type),
            ("idempotency-key", key.as_str()),
        ];
        let mut body = batch.body.clone();
        if self.options.use_gzip {
            headers.push(("content-encoding", "gzip"));
            body = gzip_compress(&body);
        }
        let request = Request {
            path,
            parameters: &parameters,
            headers: &headers,
            body,
            success: StatusCode::NO_CONTENT,
        };

        self.client.db.clone_from(&target.database);
        report.counts.in_flight = batch.records;
        let rejected = match self.send_with_retry(request, report).await {
            Ok(_) => 0,
            Err(error) => report_rejections(error, batch, report)?,
        };
        report.counts.in_flight = 0;
        report.counts.rejected += rejected;
        report.counts.stored += batch.records - rejected;
        Ok(())
    }

    /// Executes an InfluxQL statement. Returns the server's message if it rejects the statement.
    pub(crate) async fn execute(
        &mut self,
        statement: &str,
        report: &mut Report<'_>,
    ) -> Result<Option<String>> {
        let request = Request {
            path: "/query",
            parameters: &[("q", statement)],
            headers: &[],
            body: Bytes::new(),
            success: StatusCode::OK,
        };
        match self.send_with_retry(request, report).await {
            Ok(response) => {
                let body: Value = serde_json::from_slice(&client::read_body(response).await?)?;
                Ok(body["results"][0]["error"].as_str().map(str::to_owned))
            }
            Err(client::Error::Rejected(response))
                if [StatusCode::BAD_REQUEST, StatusCode::FORBIDDEN].contains(&response.status) =>
            {
                Ok(Some(response.message))
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn send_with_retry(
        &mut self,
        request: Request<'_>,
        report: &mut Report<'_>,
    ) -> Result<Response<Body>, client::Error> {
        let Request {
            path,
            parameters,
            headers,
            body,
            success,
        } = request;

        let started = Instant::now();
        let mut delays = RETRY_BACKOFF.build();
        // Whether any attempt may have stored the lines. A later rejection does not rule that out.
        let mut may_be_stored = false;

        let error = loop {
            let request = self
                .client
                .send(Method::POST, path, parameters, headers, body.clone());
            let result = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
            self.was_reachable |= !matches!(result, Ok(Err(client::Error::Unreachable { .. })));
            let error = match result {
                Ok(Ok(response)) if response.status() == success => return Ok(response),
                Ok(Ok(response)) => client::Error::UnexpectedResponse {
                    url: self.client.url().to_owned(),
                    status: response.status(),
                },
                Ok(Err(error)) => error,
                Err(_) => client::Error::ConnectionLost {
                    url: self.client.url().to_owned(),
                    reason: "request timed out".to_owned(),
                },
            };

            may_be_stored |= is_outcome_unknown(&error);
            let backoff = delays.next().expect("the backoff has no attempt limit");
            let wait = match &error {
                client::Error::Rejected(rejected)
                    if rejected.status == StatusCode::SERVICE_UNAVAILABLE =>
                {
                    rejected.retry_after.unwrap_or(backoff)
                }
                client::Error::Rejected(rejected)
                    if rejected.status == StatusCode::INTERNAL_SERVER_ERROR =>
                {
                    backoff
                }
                client::Error::ConnectionLost { .. } | client::Error::TruncatedResponse(_) => {
                    backoff
                }
                // A server that was never reachable suggests a wrong URL. One that was reachable
                // may be restarting.
                client::Error::Unreachable { .. } if self.was_reachable => backoff,
                _ => break error,
            };
            if started.elapsed() + wait > self.options.retry_timeout {
                break error;
            }

            report.emit(Event::BackoffStarted(&error));
            tokio::time::sleep(wait).await;
            report.emit(Event::BackoffEnded);
        };

        if !may_be_stored {
            report.counts.in_flight = 0;
        }
        Err(error)
    }
}

/// Reports the rejected records that `error` lists, and returns the number that are not stored.
/// Fails if the error concerns the whole request.
fn report_rejections(error: client::Error, batch: &Batch, report: &mut Report<'_>) -> Result<u64> {
    let rejected = match &error {
        client::Error::Rejected(response) if response.status == StatusCode::BAD_REQUEST => {
            RejectedLines::parse(&response.body)
        }
        _ => None,
    };
    let rejected = rejected.ok_or(error)?;
    for line in &rejected.listed {
        let position = batch.positions.of(line.line_number);
        report.emit_rejection(position, &line.error_message, &line.original_line);
    }
    Ok(if rejected.is_partial_write() {
        rejected.count().min(batch.records)
    } else {
        batch.records
    })
}

/// Returns whether the lines may have been stored despite `error`.
fn is_outcome_unknown(error: &client::Error) -> bool {
    match error {
        client::Error::Rejected(rejected) => rejected.status.is_server_error(),
        client::Error::ConnectionLost { .. } | client::Error::TruncatedResponse(_) => true,
        _ => false,
    }
}

fn gzip_compress(text: &[u8]) -> Bytes {
    let mut encoder = flate2::write::GzEncoder::new(
        Vec::with_capacity(text.len() / 4),
        flate2::Compression::fast(),
    );
    encoder
        .write_all(text)
        .and_then(|()| encoder.finish())
        .expect("writing to a Vec cannot fail")
        .into()
}
