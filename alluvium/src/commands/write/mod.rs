//! `alluvium write`: sends line protocol from files or standard input.
//!
//! One batch is in flight at a time, so that lines arrive in the order of the file: of two lines of one row the later
//! wins. A batch without a clear answer (503, a broken connection) is sent again with the same `Idempotency-Key`, so
//! that lines without a time are not stored twice either. Lines that the server refuses are printed with the place they
//! come from; the others of the batch are stored. What comes slowly, from `tail -f` for instance, is sent within a second. Ctrl-C or
//! SIGTERM ends it at once and tells what was read and not sent.

mod lines;

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use clap::Args;
use http::{Method, StatusCode};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Deserialize;

use self::lines::{Batch, Batches};
use crate::client::{self, Client, Refused, ServerArgs};
use crate::config::Span;
use crate::exit::Exit;
use crate::print::{printable, thousands};

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  alluvium write --db home points.lp more.lp.gz\n  \
    zstdcat points.lp.zst | alluvium write --db home --precision s\n  \
    alluvium simulate --points 1000 --out - | alluvium write")]
pub(super) struct WriteArgs {
    /// Files of line protocol; - or none reads standard input. Either may be compressed by gzip
    files: Vec<PathBuf>,

    /// Unit of the times in the lines
    #[arg(long, value_name = "ns|us|ms|s|auto", default_value = "ns", value_parser = ["ns", "us", "ms", "s", "auto"])]
    precision: String,

    /// Lines per request; fewer where no more come within a second
    #[arg(long, value_name = "LINES", default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    batch: u32,

    /// Compress request bodies
    #[arg(long)]
    gzip: bool,

    /// How long a batch without a clear answer is sent again
    #[arg(long, value_name = "DURATION", default_value = "60s")]
    patience: Span,

    #[command(flatten)]
    server: ServerArgs,
}

/// A server gives up a body that is not there after ten minutes, and a write within seconds: one that has said nothing by now never will.
const LONGEST_ANSWER: Duration = Duration::from_secs(660);

/// Refused lines that are printed; the others are only counted.
const MOST_REFUSALS_PRINTED: u64 = 20;

/// What became of the lines.
#[derive(Default)]
struct Tally {
    stored: u64,
    refused: u64,
    resent: u64,
    /// Of the batch that has no clear answer yet.
    under_way: u64,
    /// Read, and in no batch yet.
    gathered: Arc<AtomicU64>,
}

impl Tally {
    /// What becomes of the lines that an early end leaves behind; nothing where there are none.
    fn tell_left_behind(&self, out: &mut impl Write) -> io::Result<()> {
        let gathered = self.gathered.load(Relaxed);
        if self.under_way > 0 {
            writeln!(out, "{} under way when it ended: whether they are stored is not known", lines(self.under_way))?;
        }
        if gathered > 0 {
            writeln!(out, "{} read and not sent", lines(gathered))?;
        }
        Ok(())
    }
}

pub(super) async fn run(args: WriteArgs) -> anyhow::Result<()> {
    let mut tally = Tally::default();
    let started = Instant::now();
    let result = super::interruptible(send_all(&args, &mut tally)).await;
    // Nobody may hear it any more: that changes neither the work nor how it ended.
    let say = |what: &str| drop(writeln!(io::stderr(), "{what}"));
    let seconds = started.elapsed().as_secs_f64();
    let rate = tally.stored as f64 / seconds.max(1e-3);
    let told = format!("stored {} in {seconds:.1} s · {}/s", lines(tally.stored), lines(rate as u64));
    if result.is_err() {
        let _ = tally.tell_left_behind(&mut io::stderr());
    }
    match result {
        Ok(()) => say(&told),
        // Where nobody ever answered there is nothing to sum up.
        Err(error) if tally.stored + tally.refused == 0 => return Err(error),
        Err(error) => {
            say(&told);
            if matches!(error.downcast_ref(), Some(Exit::Interrupted)) {
                return Err(error);
            }
            let was_not = if tally.under_way > 0 { "sent" } else { "stored" };
            return Err(Exit::Partly(format!("{}; what comes after the lines above was not {was_not}", super::told(&error))).into());
        }
    }
    match (tally.stored, tally.refused) {
        (_, 0) => Ok(()),
        (0, 1) => Err(Exit::Failed("the only line was refused".to_owned()).into()),
        (0, refused) => Err(Exit::Failed(format!("all {} were refused", lines(refused))).into()),
        (_, refused) => Err(Exit::Partly(format!("refused {}, the others are stored", lines(refused))).into()),
    }
}

async fn send_all(args: &WriteArgs, tally: &mut Tally) -> anyhow::Result<()> {
    let client = Client::new(&args.server)?;
    let inputs = if args.files.is_empty() { vec![PathBuf::from("-")] } else { args.files.clone() };
    let bar = progress_bar(&inputs);
    let mut sender = Sender { client, args, bar: bar.clone(), run: fresh_id(), batches: 0, was_there: false };
    for input in &inputs {
        let (name, reader): (String, Box<dyn Read + Send>) = if input == Path::new("-") {
            ("standard input".to_owned(), Box::new(io::stdin()))
        } else {
            let file = File::open(input).with_context(|| format!("could not open {}", input.display()))?;
            (input.display().to_string(), Box::new(file))
        };
        // Counted as the file has them, compressed or not; hardly more is read than was sent.
        let mut batches = Batches::new(Box::new(bar.wrap_read(reader)), args.batch as usize, tally.gathered.clone());
        loop {
            // Reading may block for ever on a terminal or a pipe: not on the thread that listens for Ctrl-C.
            let next;
            (batches, next) = tokio::task::spawn_blocking(move || {
                let next = batches.next_batch();
                (batches, next)
            })
            .await?;
            match next.with_context(|| format!("could not read {name}"))? {
                Some(batch) => sender.send(&name, batch, tally).await?,
                None => break,
            }
        }
    }
    bar.finish_and_clear();
    Ok(())
}

struct Sender<'a> {
    client: Client,
    args: &'a WriteArgs,
    bar: ProgressBar,
    /// Makes the idempotency keys of this run its own.
    run: u128,
    batches: u64,
    /// Whether the server has ever been reached.
    was_there: bool,
}

impl Sender<'_> {
    async fn send(&mut self, name: &str, batch: Batch, tally: &mut Tally) -> anyhow::Result<()> {
        let body = if self.args.gzip { compressed(&batch.text) } else { batch.text.clone() };
        let key = format!("{:032x}-{}", self.run, self.batches);
        self.batches += 1;
        tally.under_way = batch.lines;
        match self.until_answered(body, &key, tally).await {
            Ok(()) => tally.stored += batch.lines,
            Err(error) => {
                let client::Error::Refused(refused) = &error else { return Err(error.into()) };
                let Some(answer) = Answer::of(refused) else { return Err(error.into()) };
                self.tell_refused(name, &batch, &answer, tally);
            }
        }
        tally.under_way = 0;
        Ok(())
    }

    async fn until_answered(&mut self, body: Bytes, key: &str, tally: &mut Tally) -> Result<(), client::Error> {
        let parameters = [("db", self.args.server.db.as_str()), ("precision", self.args.precision.as_str())];
        let mut headers = vec![("content-type", "text/plain; charset=utf-8"), ("idempotency-key", key)];
        if self.args.gzip {
            headers.push(("content-encoding", "gzip"));
        }
        let started = Instant::now();
        let mut pause = Duration::from_millis(50);
        // Whether a try may have stored the lines: that later ones are refused says nothing about it.
        let mut is_open = false;
        let error = loop {
            let sent = self.client.send(Method::POST, "/api/v3/write_lp", &parameters, &headers, body.clone());
            let answered = tokio::time::timeout(LONGEST_ANSWER, sent).await;
            self.was_there |= !matches!(answered, Ok(Err(client::Error::Unreachable { .. })));
            let error = match answered {
                Ok(Ok(answer)) if answer.status() == StatusCode::NO_CONTENT => return Ok(()),
                Ok(Ok(answer)) => client::Error::Stranger { url: self.client.url().to_owned(), status: answer.status() },
                Ok(Err(error)) => error,
                Err(_) => client::Error::Broke { url: self.client.url().to_owned(), why: "it does not answer".to_owned() },
            };
            is_open |= leaves_open(&error);
            let wait = match &error {
                client::Error::Refused(refused) if refused.status == StatusCode::SERVICE_UNAVAILABLE => {
                    refused.retry_after.unwrap_or(pause)
                }
                client::Error::Refused(refused) if refused.status == StatusCode::INTERNAL_SERVER_ERROR => pause,
                client::Error::Broke { .. } | client::Error::BrokeOff(_) => pause,
                // A server that never was there is an address typed wrong; one that was may be on its way back.
                client::Error::Unreachable { .. } if self.was_there => pause,
                _ => break error,
            };
            if started.elapsed() + wait > self.args.patience.0 {
                break error;
            }
            tally.resent += 1;
            self.bar.set_message(format!("· sending again: {}", printable(&error.to_string())));
            tokio::time::sleep(wait).await;
            self.bar.set_message("");
            pause = (pause * 2).min(Duration::from_secs(2));
        };
        if !is_open {
            tally.under_way = 0;
        }
        Err(error)
    }

    fn tell_refused(&self, name: &str, batch: &Batch, answer: &Answer, tally: &mut Tally) {
        for (line, told) in answer.data.iter().zip(tally.refused..) {
            if told < MOST_REFUSALS_PRINTED {
                let at = batch.first_line + line.line_number.saturating_sub(1);
                let text: String = line.original_line.chars().take(200).collect();
                // The others are sent though nobody reads this.
                let why = printable(&line.error_message);
                self.bar.suspend(|| drop(writeln!(io::stderr(), "{name}:{at}: {why}: {}", printable(&text))));
            } else if told == MOST_REFUSALS_PRINTED {
                self.bar.suspend(|| drop(writeln!(io::stderr(), "… and more refused lines, which are only counted")));
            }
        }
        let partly = answer.error.starts_with("partial write");
        let refused = if partly { answer.refused().min(batch.lines) } else { batch.lines };
        tally.refused += refused;
        tally.stored += batch.lines - refused;
    }
}

/// Whether lines may be stored though there was no other answer than this.
fn leaves_open(error: &client::Error) -> bool {
    match error {
        client::Error::Refused(refused) => refused.status.is_server_error(),
        client::Error::Broke { .. } | client::Error::BrokeOff(_) => true,
        _ => false,
    }
}

/// A number that no other run has.
#[expect(clippy::disallowed_methods, reason = "the command line is where chance may come from the machine")]
fn fresh_id() -> u128 {
    rand::random()
}

/// The body of a 400 about lines.
#[derive(Debug, Deserialize)]
struct Answer {
    error: String,
    #[serde(default)]
    message: String,
    #[serde(default)]
    data: Vec<BadLine>,
}

#[derive(Debug, Deserialize)]
struct BadLine {
    line_number: u64,
    #[serde(default)]
    original_line: String,
    error_message: String,
}

impl Answer {
    /// How many lines were refused: the answer lists the first 1,000 only, its message counts them all.
    fn refused(&self) -> u64 {
        let counted = self.message.split_once(' ').and_then(|(number, rest)| rest.starts_with("line").then(|| number.parse().ok())?);
        (self.data.len() as u64).max(counted.unwrap_or(0))
    }

    fn of(refused: &Refused) -> Option<Answer> {
        if refused.status != StatusCode::BAD_REQUEST {
            return None;
        }
        serde_json::from_slice::<Answer>(&refused.body).ok().filter(|answer| !answer.data.is_empty())
    }
}

fn compressed(text: &[u8]) -> Bytes {
    let mut encoder = flate2::write::GzEncoder::new(Vec::with_capacity(text.len() / 4), flate2::Compression::fast());
    encoder.write_all(text).and_then(|()| encoder.finish()).expect("writing to memory does not fail").into()
}

/// A bar with rate and remaining time where all inputs are files, a counter otherwise; hidden outside of a terminal.
fn progress_bar(inputs: &[PathBuf]) -> ProgressBar {
    let total: Option<u64> = inputs.iter().map(|path| std::fs::metadata(path).ok().filter(|m| m.is_file()).map(|m| m.len())).sum();
    let (bar, template) = match total {
        Some(bytes) => (ProgressBar::new(bytes), "{wide_bar} {bytes}/{total_bytes} · {bytes_per_sec} · {eta} left {msg}"),
        None => (ProgressBar::new_spinner(), "{spinner} {bytes} · {bytes_per_sec} · {elapsed} {msg}"),
    };
    bar.with_style(ProgressStyle::with_template(template).expect("the template is constant"))
}

/// So many lines, in words.
fn lines(number: u64) -> String {
    format!("{} line{}", thousands(number), if number == 1 { "" } else { "s" })
}
