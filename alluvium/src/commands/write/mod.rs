//! `alluvium write`: sends line protocol from files or stdin.
//!
//! One batch is in flight at a time, so lines arrive in file order and the later of two writes to a
//! row wins. A batch with an unknown outcome (503, lost connection) is retried with the same
//! `Idempotency-Key`, so even lines without a timestamp are not stored twice.
//!
//! Rejected lines are printed with their file and line number, and the rest of their batch is
//! stored. Slow input, such as from `tail -f`, is sent within one second. Ctrl-C or SIGTERM exits
//! immediately and reports the lines that were read but not sent.

mod batcher;

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::Context;
use backon::{BackoffBuilder, ExponentialBuilder};
use bytes::Bytes;
use clap::Args;
use client::{Client, RejectedLines};
use http::{Method, StatusCode};
use indicatif::{ProgressBar, ProgressStyle};

use self::batcher::{Batch, LineBatcher};
use super::connection::ServerArgs;
use crate::exit::ExitError;
use crate::output::table::{escape_control_chars, format_thousands};
use server::config::HumanDuration;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    alluvium write --db home points.lp more.lp.gz\n  \
    zstdcat points.lp.zst | alluvium write --db home --precision s\n  \
    alluvium simulate --points 1000 --out - | alluvium write")]
pub(crate) struct WriteArgs {
    /// Line protocol files, optionally gzip-compressed; reads standard input if omitted or -
    files: Vec<PathBuf>,

    /// Timestamp precision of the input
    #[arg(long, value_name = "ns|us|ms|s|auto", default_value = "ns", value_parser = ["ns", "us", "ms", "s", "auto"])]
    precision: String,

    /// Maximum lines per request; a partial batch is sent after one second
    #[arg(long, value_name = "LINES", default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    batch: u32,

    /// Compress request bodies with gzip
    #[arg(long)]
    gzip: bool,

    /// Maximum time to keep retrying a batch after transient errors
    #[arg(
        long,
        alias = "patience",
        value_name = "DURATION",
        default_value = "60s"
    )]
    retry_timeout: HumanDuration,

    #[command(flatten)]
    server: ServerArgs,
}

/// Timeout for one request. The server aborts a body after ten minutes and a write within seconds,
/// so no response can arrive later than this.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(660);

/// Delays between the attempts to send a batch, unless the server specifies `Retry-After`.
const RETRY_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(50))
    .with_max_delay(Duration::from_secs(2))
    .without_max_times();

/// Maximum number of rejected lines to print. Further ones are only counted.
const MAX_PRINTED_REJECTIONS: u64 = 20;

/// Line counts by outcome.
#[derive(Default)]
struct WriteCounts {
    stored: u64,
    rejected: u64,
    /// Lines in the batch whose outcome is not known yet.
    in_flight: u64,
    /// Lines that have been read but not batched yet.
    buffered: Arc<AtomicU64>,
}

impl WriteCounts {
    /// Reports the in-flight and unsent lines after an early exit. Prints nothing if there are
    /// none.
    fn report_unfinished(&self, out: &mut impl Write) -> io::Result<()> {
        let buffered = self.buffered.load(Relaxed);
        if self.in_flight > 0 {
            writeln!(
                out,
                "{} in flight at exit; outcome unknown",
                format_line_count(self.in_flight)
            )?;
        }
        if buffered > 0 {
            writeln!(out, "{} read but not sent", format_line_count(buffered))?;
        }
        Ok(())
    }
}

pub(crate) async fn run(args: WriteArgs) -> anyhow::Result<()> {
    let mut counts = WriteCounts::default();
    let started = Instant::now();
    let result = super::interruptible(send_all(&args, &mut counts)).await;
    // Ignore a closed stderr. It must affect neither the writes nor the exit code.
    let print_status = |message: &str| drop(writeln!(io::stderr(), "{message}"));
    let seconds = started.elapsed().as_secs_f64();
    let rate = counts.stored as f64 / seconds.max(1e-3);
    let summary = format!(
        "stored {} in {seconds:.1} s · {}/s",
        format_line_count(counts.stored),
        format_line_count(rate as u64)
    );
    if result.is_err() {
        let _ = counts.report_unfinished(&mut io::stderr());
    }
    match result {
        Ok(()) => print_status(&summary),
        // Skip the summary if no batch was ever acknowledged.
        Err(error) if counts.stored + counts.rejected == 0 => return Err(error),
        Err(error) => {
            print_status(&summary);
            if matches!(error.downcast_ref(), Some(ExitError::Interrupted)) {
                return Err(error);
            }
            let verb = if counts.in_flight > 0 {
                "sent"
            } else {
                "stored"
            };
            return Err(ExitError::Partial(format!(
                "{}; the remaining input was not {verb}",
                super::format_error_chain(&error)
            ))
            .into());
        }
    }
    match (counts.stored, counts.rejected) {
        (_, 0) => Ok(()),
        (0, 1) => Err(ExitError::Failed("the only line was rejected".to_owned()).into()),
        (0, rejected) => Err(ExitError::Failed(format!(
            "all {} were rejected",
            format_line_count(rejected)
        ))
        .into()),
        (_, rejected) => Err(ExitError::Partial(format!(
            "rejected {}; all other lines were stored",
            format_line_count(rejected)
        ))
        .into()),
    }
}

async fn send_all(args: &WriteArgs, counts: &mut WriteCounts) -> anyhow::Result<()> {
    let client = args.server.client()?;
    let inputs = if args.files.is_empty() {
        vec![PathBuf::from("-")]
    } else {
        args.files.clone()
    };
    let bar = progress_bar(&inputs);
    let mut sender = BatchSender {
        client,
        args,
        bar: bar.clone(),
        run_id: random_run_id(),
        batch_sequence: 0,
        was_reachable: false,
    };
    for input in &inputs {
        let (name, reader): (String, Box<dyn Read + Send>) = if input == Path::new("-") {
            ("standard input".to_owned(), Box::new(io::stdin()))
        } else {
            let file =
                File::open(input).with_context(|| format!("could not open {}", input.display()))?;
            (input.display().to_string(), Box::new(file))
        };
        // Progress is measured in raw file bytes, before decompression. Read-ahead is small, so
        // this closely tracks the bytes sent.
        let mut batches = LineBatcher::new(
            Box::new(bar.wrap_read(reader)),
            args.batch as usize,
            counts.buffered.clone(),
        );
        loop {
            // Reading a terminal or pipe may block forever. Use a blocking thread so that Ctrl-C is
            // still handled.
            let next;
            (batches, next) = tokio::task::spawn_blocking(move || {
                let next = batches.next_batch();
                (batches, next)
            })
            .await?;
            match next.with_context(|| format!("could not read {name}"))? {
                Some(batch) => sender.send(&name, batch, counts).await?,
                None => break,
            }
        }
    }
    bar.finish_and_clear();
    Ok(())
}

struct BatchSender<'a> {
    client: Client,
    args: &'a WriteArgs,
    bar: ProgressBar,
    /// Random prefix that makes this run's idempotency keys unique.
    run_id: u128,
    batch_sequence: u64,
    /// Whether any connection to the server has succeeded.
    was_reachable: bool,
}

impl BatchSender<'_> {
    async fn send(
        &mut self,
        name: &str,
        batch: Batch,
        counts: &mut WriteCounts,
    ) -> anyhow::Result<()> {
        let body = if self.args.gzip {
            gzip_compress(&batch.text)
        } else {
            batch.text.clone()
        };
        let key = format!("{:032x}-{}", self.run_id, self.batch_sequence);
        self.batch_sequence += 1;
        counts.in_flight = batch.lines;
        match self.send_with_retry(body, &key, counts).await {
            Ok(()) => counts.stored += batch.lines,
            Err(error) => {
                let rejected_lines = match &error {
                    client::Error::Rejected(response)
                        if response.status == StatusCode::BAD_REQUEST =>
                    {
                        RejectedLines::parse(&response.body)
                    }
                    _ => None,
                };
                let response = rejected_lines.ok_or(error)?;
                self.report_rejected_lines(name, &batch, &response, counts);
            }
        }
        counts.in_flight = 0;
        Ok(())
    }

    async fn send_with_retry(
        &mut self,
        body: Bytes,
        key: &str,
        counts: &mut WriteCounts,
    ) -> Result<(), client::Error> {
        let parameters = [
            ("db", self.args.server.db.as_str()),
            ("precision", self.args.precision.as_str()),
        ];
        let mut headers = vec![
            ("content-type", "text/plain; charset=utf-8"),
            ("idempotency-key", key),
        ];
        if self.args.gzip {
            headers.push(("content-encoding", "gzip"));
        }
        let started = Instant::now();
        let mut delays = RETRY_BACKOFF.build();
        // Whether any attempt may have stored the lines. A later rejection does not rule that out.
        let mut may_be_stored = false;
        let error = loop {
            let request = self.client.send(
                Method::POST,
                "/api/v3/write_lp",
                &parameters,
                &headers,
                body.clone(),
            );
            let result = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
            self.was_reachable |= !matches!(result, Ok(Err(client::Error::Unreachable { .. })));
            let error = match result {
                Ok(Ok(response)) if response.status() == StatusCode::NO_CONTENT => return Ok(()),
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
            if started.elapsed() + wait > self.args.retry_timeout.0 {
                break error;
            }
            self.bar.set_message(format!(
                "· retrying: {}",
                escape_control_chars(&error.to_string())
            ));
            tokio::time::sleep(wait).await;
            self.bar.set_message("");
        };
        if !may_be_stored {
            counts.in_flight = 0;
        }
        Err(error)
    }

    fn report_rejected_lines(
        &self,
        name: &str,
        batch: &Batch,
        response: &RejectedLines,
        counts: &mut WriteCounts,
    ) {
        for (line, index) in response.listed.iter().zip(counts.rejected..) {
            if index < MAX_PRINTED_REJECTIONS {
                let line_number = batch.first_line + line.line_number.saturating_sub(1);
                let text: String = line.original_line.chars().take(200).collect();
                // Keep sending even if stderr is closed.
                let reason = escape_control_chars(&line.error_message);
                self.bar.suspend(|| {
                    drop(writeln!(
                        io::stderr(),
                        "{name}:{line_number}: {reason}: {}",
                        escape_control_chars(&text)
                    ))
                });
            } else if index == MAX_PRINTED_REJECTIONS {
                self.bar.suspend(|| {
                    drop(writeln!(
                        io::stderr(),
                        "… further rejected lines are counted but not shown"
                    ))
                });
            }
        }
        let rejected = if response.is_partial_write() {
            response.count().min(batch.lines)
        } else {
            batch.lines
        };
        counts.rejected += rejected;
        counts.stored += batch.lines - rejected;
    }
}

/// Returns whether the lines may have been stored despite `error`.
fn is_outcome_unknown(error: &client::Error) -> bool {
    match error {
        client::Error::Rejected(rejected) => rejected.status.is_server_error(),
        client::Error::ConnectionLost { .. } | client::Error::TruncatedResponse(_) => true,
        _ => false,
    }
}

/// Returns a random ID for this run.
#[expect(
    clippy::disallowed_methods,
    reason = "the CLI is allowed to use OS randomness"
)]
fn random_run_id() -> u128 {
    rand::random()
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

/// Creates a bar with rate and ETA if all inputs are regular files, and a byte counter otherwise.
/// Hidden if stderr is not a terminal.
fn progress_bar(inputs: &[PathBuf]) -> ProgressBar {
    let total: Option<u64> = inputs
        .iter()
        .map(|path| {
            std::fs::metadata(path)
                .ok()
                .filter(|m| m.is_file())
                .map(|m| m.len())
        })
        .sum();
    let (bar, template) = match total {
        Some(bytes) => (
            ProgressBar::new(bytes),
            "{wide_bar} {bytes}/{total_bytes} · {bytes_per_sec} · {eta} left {msg}",
        ),
        None => (
            ProgressBar::new_spinner(),
            "{spinner} {bytes} · {bytes_per_sec} · {elapsed} {msg}",
        ),
    };
    bar.with_style(ProgressStyle::with_template(template).expect("the template is constant"))
}

/// Formats a line count, such as "1 line" or "1,000 lines".
fn format_line_count(number: u64) -> String {
    format!(
        "{} line{}",
        format_thousands(number),
        if number == 1 { "" } else { "s" }
    )
}
