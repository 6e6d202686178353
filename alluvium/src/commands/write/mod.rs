//! `alluvium write`: imports line protocol, InfluxDB exports, CSV, JSON and Parquet.
//!
//! One batch is in flight at a time, so records arrive in file order and the later of two writes to
//! a row wins. The next batch is prepared meanwhile. A batch with an unknown outcome (503, lost
//! connection) is retried with the same `Idempotency-Key`, so even records without a timestamp are
//! not stored twice.
//!
//! Rejected records are printed with their file and position, and the rest of their batch is
//! stored. Slow input, such as from `tail -f`, is sent within one second. Ctrl-C or SIGTERM exits
//! immediately and reports the records that were read but not sent.
//!
//! | Module | Purpose |
//! |---|---|
//! | `sender`, `dry_run` | send batches to the server, or decode them locally |
//! | `report` | progress bar, messages and exit code |
//! | `existing` | the server's schema of the target table |
//! | `input` | decompression and format detection |
//! | `line_protocol`, `csv`, `json`, `parquet` | the readers |
//! | `layout` | the time column and the tags of CSV and Parquet |
//! | `keys` | detects rows that inferred tags would merge |
//! | `item` | the options and the output of a reader |
//! | `batcher`, `grammar` | split text at record boundaries |

mod batcher;
mod csv;
mod dry_run;
mod existing;
mod grammar;
mod input;
mod item;
mod json;
mod keys;
mod layout;
mod line_protocol;
mod parquet;
mod report;
mod sender;

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context, anyhow};
use clap::Args;
use client::Client;
use server::config::HumanDuration;
use tokio::sync::mpsc;

use self::dry_run::DryRun;
use self::item::{BodyFormat, ExistingTable, Item, ReadContext};
use self::report::Report;
use self::sender::Sender;
use super::connection::ServerArgs;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    alluvium write --db home points.lp more.lp.gz\n  \
    alluvium write influxdb-export.gz\n  \
    alluvium write --table air --tags room --time-column ts --dry-run air.csv\n  \
    alluvium write --db home --table phone phone.parquet\n  \
    zstdcat points.lp.zst | alluvium write --db home --precision s\n  \
    alluvium simulate --points 1000 --out - | alluvium write")]
pub(crate) struct WriteArgs {
    /// Files of line protocol, InfluxDB exports, CSV, NDJSON or Parquet, optionally
    /// gzip-compressed; reads standard input if omitted or -
    files: Vec<PathBuf>,

    /// Table for the formats that name none: CSV, NDJSON and Parquet
    #[arg(long, value_name = "NAME")]
    table: Option<String>,

    /// Columns to store as tags, in addition to the routing tag and the table's tags [default: for
    /// a new table, the leading text columns of CSV and Parquet]
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    tags: Option<Vec<String>>,

    /// Column with the timestamps [default: time; in CSV and Parquet also _time, timestamp, or the
    /// first column of timestamps]
    #[arg(long, value_name = "NAME")]
    time_column: Option<String>,

    /// Check the input and print its inferred schema, without storing anything
    #[arg(long)]
    dry_run: bool,

    /// Unit of numeric timestamps [default: ns for line protocol, otherwise auto]
    #[arg(long, value_name = "ns|us|ms|s|auto", value_parser = ["ns", "us", "ms", "s", "auto"])]
    precision: Option<String>,

    /// Maximum records per request; a partial batch is sent after one second [default: 5000; for
    /// Parquet, about 4 MiB]
    #[arg(long, value_name = "LINES", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    batch: Option<u32>,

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

/// The destination of the batches.
enum Sink {
    Server(Box<Sender>),
    DryRun(Box<DryRun>),
}

pub(crate) async fn run(mut args: WriteArgs) -> anyhow::Result<()> {
    if args.files.is_empty() {
        args.files.push(PathBuf::from("-"));
    }
    // `--tags ''` turns the inference off.
    if let Some(tags) = &mut args.tags {
        tags.retain(|tag| !tag.is_empty());
    }
    let client = args.server.client()?;
    let mut report = Report::new(&args.files);
    let mut sink = if args.dry_run {
        Sink::DryRun(Box::default())
    } else {
        Sink::Server(Box::new(Sender::new(
            client.clone(),
            args.gzip,
            args.retry_timeout.0,
        )))
    };
    let result = super::interruptible(async {
        for path in &args.files {
            import(path, &args, &client, &mut sink, &mut report).await?;
        }
        anyhow::Ok(())
    })
    .await;
    let Sink::DryRun(dry_run) = sink else {
        return report.finish(result);
    };
    report.bar.finish_and_clear();
    result?;
    dry_run.print_schema()?;
    report.finish_dry_run()
}

/// Passes the contents of one input to `sink`.
async fn import(
    path: &Path,
    args: &WriteArgs,
    client: &Client,
    sink: &mut Sink,
    report: &mut Report,
) -> anyhow::Result<()> {
    let path = (path != Path::new("-")).then(|| path.to_owned());
    report.input = match &path {
        Some(path) => path.display().to_string(),
        None => "standard input".to_owned(),
    };
    let existing = existing_table(args, client, report).await?;
    if let (Sink::DryRun(dry_run), Some(table)) = (&mut *sink, &args.table) {
        dry_run.assume(&args.server.db, table, &existing)?;
    }
    let (sender, mut items) = mpsc::channel(1);
    let context = ReadContext {
        database: args.server.db.clone(),
        precision: args.precision.clone(),
        table: args.table.clone(),
        tags: args.tags.clone(),
        time_column: args.time_column.clone(),
        batch_records: args.batch.map(|records| records as usize),
        existing,
        bar: report.bar.clone(),
        queued: report.queued.clone(),
        buffered: report.buffered.clone(),
        items: sender,
    };
    // An early exit does not wait for this thread, which may block forever on a terminal or pipe.
    let reader = std::thread::spawn(move || input::read(path.as_deref(), &context));
    while let Some(item) = items.recv().await {
        consume(item, sink, report).await?;
    }
    let result = reader
        .join()
        .map_err(|_| anyhow!("the reader thread panicked"))?;
    result.with_context(|| format!("could not read {}", report.input))
}

/// Returns the server's schema of the table of `--table`. A dry run also works without a server.
async fn existing_table(
    args: &WriteArgs,
    client: &Client,
    report: &Report,
) -> anyhow::Result<ExistingTable> {
    let Some(table) = &args.table else {
        return Ok(ExistingTable::default());
    };
    match existing::fetch_table(client, table).await {
        Err(error) if args.dry_run => {
            report.print(&format!("assuming that table {table} is new: {error}"));
            Ok(ExistingTable::default())
        }
        result => result,
    }
}

async fn consume(item: Item, sink: &mut Sink, report: &mut Report) -> anyhow::Result<()> {
    match (item, sink) {
        (Item::Batch(batch), sink) => {
            report.queued.fetch_sub(batch.records, Relaxed);
            if batch.target.format != BodyFormat::LineProtocol {
                report.unit = "record";
            }
            match sink {
                Sink::Server(sender) => sender.write(&batch, report).await?,
                Sink::DryRun(dry_run) => dry_run.check(&batch, report)?,
            }
        }
        // A failed statement leaves an existing database as it is. If that prevents a write, the
        // write fails too.
        (Item::Statement { position, text }, Sink::Server(sender)) => {
            if let Some(reason) = sender.execute(&text, report).await? {
                report.print(&format!(
                    "{}:{position}: skipped {text}: {reason}",
                    report.input
                ));
            }
        }
        (Item::Statement { .. }, Sink::DryRun(_)) => {}
        (
            Item::Rejected {
                position,
                count,
                reason,
                text,
            },
            _,
        ) => {
            report.print_rejection(position, &reason, &text);
            report.rejected += count;
        }
        (Item::Note(note), _) => report.print(&format!("{}: {note}", report.input)),
    }
    Ok(())
}
