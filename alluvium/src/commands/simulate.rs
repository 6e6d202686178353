//! `alluvium simulate`: a fleet of devices that writes and can check what it wrote.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use simulator::{Ended, Fleet, FleetOptions, KindName, Ledger, Progress, Report, SendError, SendOptions, Verdict};

use super::say;
use crate::client;
use crate::config::Span;
use crate::exit::Exit;
use crate::machine;
use crate::print::thousands;
use crate::tls;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  alluvium simulate --devices 10000 --points 5000000 --verify\n  \
    alluvium simulate --duration 60s --rate 20000 --late 5 --duplicate 2\n  \
    alluvium simulate --points 1000 --seed 7 --out points.lp")]
pub(super) struct SimulateArgs {
    /// Devices, spread evenly over the kinds
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..))]
    devices: u32,

    /// Kinds of device: phone, watch, car, fridge, tv; each writes a table of its name
    #[arg(long, value_name = "KIND,...", value_delimiter = ',', default_value = "phone,watch", value_parser = kind)]
    kinds: Vec<KindName>,

    /// Lines to write, duplicates included [default: 100000 unless --duration is given]
    #[arg(long, value_name = "N", conflicts_with = "duration")]
    points: Option<u64>,

    /// How long to make points, in real time; what devices still hold back then follows
    #[arg(long, value_name = "DURATION")]
    duration: Option<Span>,

    /// Simulated time between two reports of a device
    #[arg(long, value_name = "DURATION", default_value = "10s")]
    interval: Span,

    /// Lines per second [default: as fast as they are acknowledged, or written]
    #[arg(long, value_name = "POINTS_PER_S", value_parser = rate)]
    rate: Option<f64>,

    /// Same seed, same bytes
    #[arg(long, value_name = "S", default_value_t = 1)]
    seed: u64,

    /// Simulated start: RFC 3339 or nanoseconds since 1970
    #[arg(long, value_name = "TIME", default_value = "2026-01-01T00:00:00Z", allow_negative_numbers = true, value_parser = start)]
    start: i64,

    /// Lines per request; with --rate those of a tenth of a second at most
    #[arg(long, value_name = "LINES", default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    batch: u32,

    /// Requests in flight
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=1_024))]
    connections: u32,

    /// Compress request bodies, or what --out writes
    #[arg(long)]
    gzip: bool,

    /// Lines in a hundred that arrive late
    #[arg(long, value_name = "PCT", default_value_t = 0.0, value_parser = percent)]
    late: f64,

    /// Lines in a hundred that are sent a second time
    #[arg(long, value_name = "PCT", default_value_t = 0.0, value_parser = percent)]
    duplicate: f64,

    /// Devices in a hundred that go silent and then send what they buffered
    #[arg(long, value_name = "PCT", default_value_t = 0.0, value_parser = percent)]
    offline: f64,

    /// Servers, used in turn
    #[arg(long, env = "ALLUVIUM_URL", value_name = "URL,...", value_delimiter = ',', default_value = "http://127.0.0.1:2558")]
    url: Vec<String>,

    /// The database; --verify expects nothing else in the tables
    #[arg(long, env = "ALLUVIUM_DB", value_name = "NAME", default_value = "default")]
    db: String,

    /// Access token, where the server wants one
    #[arg(long, env = "ALLUVIUM_TOKEN", value_name = "TOKEN", hide_env_values = true, value_parser = client::secret)]
    token: Option<String>,

    /// Authorities that may vouch for https servers, PEM [default: the system's]
    #[arg(long, env = "ALLUVIUM_CA_FILE", value_name = "FILE")]
    ca_file: Option<PathBuf>,

    /// Write the lines to a file (- for standard output) instead of sending them
    #[arg(long, value_name = "FILE|-", conflicts_with_all = ["verify", "report"])]
    out: Option<PathBuf>,

    /// Read everything back at the end and compare
    #[arg(long)]
    verify: bool,

    /// Write the figures of the run to a file, as JSON
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,

    /// Give up when servers that were there have answered nothing for so long
    #[arg(long, value_name = "DURATION", default_value = "60s")]
    patience: Span,
}

const DEFAULT_POINTS: u64 = 100_000;
/// A run begins after so long, whether or not the servers have said what their tables hold.
const LOOK_BEFORE: Duration = Duration::from_secs(10);

fn kind(text: &str) -> Result<KindName, String> {
    KindName::ALL.into_iter().find(|k| k.table() == text).ok_or_else(|| "no such kind: phone, watch, car, fridge, tv".to_owned())
}

fn rate(text: &str) -> Result<f64, String> {
    text.parse().ok().filter(|r: &f64| r.is_finite() && *r > 0.0).ok_or_else(|| "a rate is a number above 0".to_owned())
}

fn percent(text: &str) -> Result<f64, String> {
    text.parse().ok().filter(|p: &f64| (0.0..=100.0).contains(p)).ok_or_else(|| "a share is a number from 0 to 100".to_owned())
}

fn start(text: &str) -> Result<i64, String> {
    if let Ok(ns) = text.parse::<i64>() {
        return Ok(ns);
    }
    arrow::compute::kernels::cast_utils::string_to_timestamp_nanos(text)
        .map_err(|_| "write it like 2026-01-01T00:00:00Z, or as nanoseconds since 1970".to_owned())
}

pub(super) async fn run(args: SimulateArgs) -> anyhow::Result<()> {
    let progress = Arc::new(Progress::default());
    let done = super::interruptible(simulate(args, progress.clone())).await;
    if matches!(&done, Err(error) if matches!(error.downcast_ref(), Some(Exit::Interrupted))) && progress.bytes.load(Relaxed) > 0 {
        let (acknowledged, refused) = (thousands(progress.acknowledged.load(Relaxed)), thousands(progress.refused.load(Relaxed)));
        // Nobody may listen any more.
        let _ = writeln!(io::stderr(), "acknowledged {acknowledged} · refused {refused} · of lines under way it is not known");
    }
    done
}

async fn simulate(args: SimulateArgs, progress: Arc<Progress>) -> anyhow::Result<()> {
    let room_for = machine::memory_bytes() / Fleet::DEVICE_BYTES;
    if u64::from(args.devices) > room_for {
        let (devices, room_for) = (thousands(args.devices.into()), thousands(room_for));
        let why =
            format!("{devices} devices do not fit into this machine's memory, which has room for {room_for} at most: give fewer --devices");
        return Err(Exit::Usage(why).into());
    }
    let fleet = FleetOptions {
        devices: args.devices,
        kinds: args.kinds.clone(),
        points: args.points.or(args.duration.is_none().then_some(DEFAULT_POINTS)),
        interval_ns: i64::try_from(args.interval.0.as_nanos()).context("the interval is too long")?,
        start_ns: args.start,
        seed: args.seed,
        late_pct: args.late,
        duplicate_pct: args.duplicate,
        offline_pct: args.offline,
    };
    if let Some(out) = args.out {
        let writing = Writing { duration: args.duration.map(|d| d.0), rate: args.rate, gzip: args.gzip };
        // It blocks: not on the thread that listens for Ctrl-C.
        return tokio::task::spawn_blocking(move || writing.write(fleet, &out)).await?;
    }
    let send = SendOptions {
        urls: args.url.clone(),
        database: args.db.clone(),
        token: args.token.clone(),
        tls: trusted(&args.url, args.ca_file.as_deref())?,
        batch_lines: args.batch as usize,
        connections: args.connections as usize,
        gzip: args.gzip,
        rate: args.rate,
        duration: args.duration.map(|d| d.0),
        patience: args.patience.0,
    };
    // A run may take hours: whether its figures can be kept is found out before.
    let file = args.report.map(ReportFile::open).transpose()?;
    let rows_before = if args.verify { rows_before(&send, &args.kinds).await } else { None };
    let (mut report, mut played, mut ended_early) = play_to_the_end(fleet, send, progress).await?;
    report.rows_before = rows_before;
    if args.verify && ended_early.is_none() {
        match played.verify().await {
            Ok(verdict) => report.verdict = Some(verdict),
            Err(error) => ended_early = Some(error),
        }
    }
    let verdict = report.verdict;
    // Where that fails they are still told.
    let kept = file.map_or(Ok(()), |file| file.keep(&report));
    say(io::stdout(), &summary(&report))?;
    if let Some(verdict) = &verdict {
        say(io::stdout(), &verdict_line(verdict))?;
        if rows_before != Some(0) {
            let before = rows_before.map_or_else(|| "it is not known how many".to_owned(), thousands);
            let advice = "--db NAME with a new name gives a run tables of its own";
            say(io::stderr(), &format!("{before} rows were there before this run: of these the check proves nothing\n  {advice}"))?;
        }
    }
    if let Some(refusal) = &report.first_refusal {
        say(io::stderr(), &format!("first refusal: {refusal}"))?;
    }
    if let Some(error) = ended_early {
        return Err(error);
    }
    if verdict.is_some_and(|v| !v.holds()) {
        return Err(Exit::Failed("what was read back is not what was acknowledged: see the line above".to_owned()).into());
    }
    kept?;
    match (report.acknowledged, report.refused, report.unknown) {
        (_, 0, 0) => Ok(()),
        (0, refused, 0) => Err(Exit::Failed(format!("all {} lines were refused", thousands(refused))).into()),
        (_, refused, unknown) => Err(Exit::Partly(format!("{} lines were refused or have no answer", thousands(refused + unknown))).into()),
    }
}

/// The file for the figures of a run. Until there are any, those of the last run stay; where there was no file, there is none again.
struct ReportFile {
    path: PathBuf,
    file: File,
    is_new: bool,
}

impl ReportFile {
    fn open(path: PathBuf) -> anyhow::Result<ReportFile> {
        let is_new = !path.exists();
        let file = File::options().write(true).create(true).truncate(false).open(&path);
        let file = file.with_context(|| format!("could not create {}", path.display()))?;
        Ok(ReportFile { path, file, is_new })
    }

    fn keep(mut self, report: &Report) -> anyhow::Result<()> {
        let text = serde_json::to_string_pretty(report)?;
        // A pipe and a device have no length.
        let emptied = if self.path.is_file() { self.file.set_len(0) } else { Ok(()) };
        let written = emptied.and_then(|()| say(&self.file, &text));
        written.with_context(|| format!("could not write {}", self.path.display()))?;
        self.is_new = false;
        Ok(())
    }
}

impl Drop for ReportFile {
    fn drop(&mut self) {
        if self.is_new {
            // An empty file that stays does no harm.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// How many rows the fleet's tables hold already, where that can be found out: a run does not wait for it for long.
async fn rows_before(send: &SendOptions, kinds: &[KindName]) -> Option<u64> {
    tokio::time::timeout(LOOK_BEFORE, simulator::rows(send, kinds)).await.ok()?.ok()
}

/// Whom connections trust, where there are any over TLS.
pub(super) fn trusted(urls: &[String], ca_file: Option<&Path>) -> anyhow::Result<Option<Arc<rustls::ClientConfig>>> {
    let any = urls.iter().any(|url| url.starts_with("https:"));
    Ok(any.then(|| tls::trust(ca_file)).transpose().map_err(client::Error::from)?)
}

/// A run that can be checked.
pub(super) struct Played {
    send: SendOptions,
    kinds: Vec<KindName>,
    ledger: Ledger,
    progress: Arc<Progress>,
}

/// Runs the fleet with a progress line. An error: it ended early.
pub(super) async fn play(fleet: FleetOptions, send: SendOptions) -> anyhow::Result<(Report, Played)> {
    let (report, played, ended_early) = play_to_the_end(fleet, send, Arc::default()).await?;
    ended_early.map_or(Ok((report, played)), Err)
}

/// Runs the fleet with a progress line, and tells why it ended early, if it did.
async fn play_to_the_end(
    fleet: FleetOptions,
    send: SendOptions,
    progress: Arc<Progress>,
) -> anyhow::Result<(Report, Played, Option<anyhow::Error>)> {
    let kinds = fleet.kinds.clone();
    let bar = bar_of_lines(fleet.points, "writing");
    let watching = watch(
        bar,
        progress.clone(),
        |p| p.answered.load(Relaxed),
        |p| format!("· {} refused, {} sent again", thousands(p.refused.load(Relaxed)), thousands(p.retries.load(Relaxed))),
    );
    let done = simulator::run(fleet, send.clone(), progress.clone()).await;
    drop(watching);
    let Ended { report, ledger, failure: why } = done.map_err(failure)?;
    Ok((report, Played { send, kinds, ledger, progress }, why.map(failure)))
}

impl Played {
    /// Reads everything back with a progress line, and compares.
    pub(super) async fn verify(&mut self) -> anyhow::Result<Verdict> {
        let bar = bar_of_lines(Some(self.ledger.len() as u64), "reading back");
        let watching = watch(bar, self.progress.clone(), |p| p.checked.load(Relaxed), |_| String::new());
        let verdict = simulator::verify(&self.send, &self.kinds, &mut self.ledger, &self.progress).await;
        drop(watching);
        verdict.map_err(failure)
    }
}

fn failure(error: SendError) -> anyhow::Error {
    match error {
        SendError::Unreachable { .. } | SendError::Untrusted { .. } | SendError::TookNothing { .. } => {
            Exit::Unreachable(error.to_string()).into()
        }
        SendError::BadUrl { .. } | SendError::OutOfTime => Exit::Usage(error.to_string()).into(),
        SendError::ReadBack(_) => error.into(),
    }
}

fn bar_of_lines(lines: Option<u64>, what: &'static str) -> ProgressBar {
    let (bar, style) = match lines {
        Some(lines) => (ProgressBar::new(lines), "{prefix} {wide_bar} {human_pos}/{human_len} lines · {rate} · {eta} left {msg}"),
        None => (ProgressBar::new_spinner(), "{prefix} {spinner} {human_pos} lines · {rate} · {elapsed} {msg}"),
    };
    let rate = |state: &ProgressState, out: &mut dyn std::fmt::Write| {
        // A bar that cannot be drawn is no reason to stop.
        let _ = write!(out, "{}/s", thousands(state.per_sec() as u64));
    };
    let style = ProgressStyle::with_template(style).expect("the template is constant").with_key("rate", rate);
    bar.with_prefix(what).with_style(style)
}

/// A progress line that is drawn until this is dropped, and gone then: also where the work was left by a Ctrl-C.
struct Watching {
    bar: ProgressBar,
    drawing: tokio::task::JoinHandle<()>,
}

impl Drop for Watching {
    fn drop(&mut self) {
        self.drawing.abort();
        self.bar.finish_and_clear();
    }
}

fn watch(bar: ProgressBar, progress: Arc<Progress>, position: fn(&Progress) -> u64, message: fn(&Progress) -> String) -> Watching {
    let drawn = bar.clone();
    let drawing = tokio::spawn(async move {
        let mut ticks = tokio::time::interval(Duration::from_millis(100));
        loop {
            ticks.tick().await;
            drawn.set_position(position(&progress));
            drawn.set_message(message(&progress));
        }
    });
    Watching { bar, drawing }
}

pub(super) fn summary(report: &Report) -> String {
    format!(
        "acknowledged {} · refused {} · unknown {} · {} points/s · p50 {:.1} ms · p99 {:.1} ms",
        thousands(report.acknowledged),
        thousands(report.refused),
        thousands(report.unknown),
        thousands(report.points_per_second as u64),
        report.p50_us as f64 / 1000.0,
        report.p99_us as f64 / 1000.0,
    )
}

pub(super) fn verdict_line(verdict: &Verdict) -> String {
    format!(
        "lost {} · invented {} · altered {} · doubled {}",
        thousands(verdict.lost),
        thousands(verdict.invented),
        thousands(verdict.altered),
        thousands(verdict.doubled)
    )
}

/// Bytes of lines gathered before they are written.
const CHUNK_BYTES: usize = 1 << 20;

/// With a rate lines are written so often: the rate is kept, not only its average.
const STEP: Duration = Duration::from_millis(100);
/// No line waits longer for its turn.
const LONGEST_PAUSE_S: f64 = 1e9;

/// How lines are written instead of sent.
struct Writing {
    duration: Option<Duration>,
    rate: Option<f64>,
    gzip: bool,
}

impl Writing {
    fn write(&self, fleet: FleetOptions, out: &Path) -> anyhow::Result<()> {
        let mut sink: Box<dyn Write> = if out == Path::new("-") {
            Box::new(io::stdout().lock())
        } else {
            let file = File::create(out).with_context(|| format!("could not create {}", out.display()))?;
            Box::new(BufWriter::new(file))
        };
        let mut fleet = Fleet::new(fleet);
        let written = match self.gzip {
            false => self.write_all(&mut fleet, &mut sink),
            true => {
                let mut packed = GzEncoder::new(&mut sink, Compression::fast());
                self.write_all(&mut fleet, &mut packed).and_then(|()| packed.finish().map(|_| ()))
            }
        };
        written.and_then(|()| sink.flush()).with_context(|| format!("could not write {}", out.display()))?;
        if fleet.ran_out_of_time() { Err(failure(SendError::OutOfTime)) } else { Ok(()) }
    }

    fn write_all(&self, fleet: &mut Fleet, sink: &mut impl Write) -> io::Result<()> {
        let started = Instant::now();
        let mut chunk = Vec::with_capacity(CHUNK_BYTES + 4096);
        let mut made = 0_u64;
        let mut step = Duration::ZERO;
        loop {
            // Until when points are made; what devices still hold back follows, no faster than the rest.
            let end = self.duration.filter(|end| started.elapsed() < *end);
            if end.is_none() && self.duration.is_some() {
                fleet.finish();
            }
            let more = fleet.next_line(&mut chunk).is_some();
            made += u64::from(more);
            // How long after the start the next line may follow.
            let due = self.rate.map_or(Duration::ZERO, |rate| Duration::from_secs_f64((made as f64 / rate).min(LONGEST_PAUSE_S)));
            let is_step = due >= step + STEP;
            if chunk.len() >= CHUNK_BYTES || is_step || !more {
                sink.write_all(&chunk)?;
                chunk.clear();
            }
            if !more {
                return Ok(());
            }
            if is_step {
                sink.flush()?;
                std::thread::sleep(end.map_or(due, |end| due.min(end)).saturating_sub(started.elapsed()));
                step = due;
            }
        }
    }
}
