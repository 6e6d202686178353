//! The subcommands. `compare` and `scale` are the Python programs in the folders of those names.
//! Both send their lines through `load`.

use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::num::NonZeroUsize;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::disk_baseline::machine_info;
use crate::load::{Bodies, Load};

const SOURCE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src");

/// The subcommands of `bench`.
#[derive(Subcommand)]
pub(crate) enum Action {
    /// Compare alluvium with QuestDB, VictoriaMetrics, InfluxDB and DuckDB
    #[command(disable_help_flag = true)]
    Compare {
        /// The flags that `bench compare --help` lists
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<OsString>,
    },
    /// Measure how cost grows with devices, days, shards and tables
    #[command(disable_help_flag = true)]
    Scale {
        /// The flags that `bench scale --help` lists
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<OsString>,
    },
    /// Send a file of line protocol to any server, and print the times as JSON
    #[command(hide = true)]
    Load(LoadArguments),
}

/// The arguments of `bench load`.
#[derive(Args)]
pub(crate) struct LoadArguments {
    /// File of line protocol
    file: PathBuf,
    /// Host and port of the server
    #[arg(long)]
    address: String,
    /// Path and query string of each request
    #[arg(long)]
    target: String,
    /// Lines per request
    #[arg(long)]
    lines: NonZeroUsize,
    /// Number of concurrent requests
    #[arg(long)]
    connections: NonZeroUsize,
}

impl Action {
    /// Runs the subcommand.
    pub(crate) fn run(&self) -> Result<()> {
        match self {
            Action::Compare { flags } => exec_script("compare", flags),
            Action::Scale { flags } => exec_script("scale", flags),
            Action::Load(arguments) => load_file(arguments),
        }
    }
}

/// Replaces this process with the `main.py` of `folder`, which then receives its signals. Returns
/// only on failure.
fn exec_script(folder: &str, flags: &[OsString]) -> Result<()> {
    let python = std::env::var_os("PYTHON").unwrap_or_else(|| "python3".into());
    let script = format!("{SOURCE_DIR}/{folder}/main.py");
    let error = Command::new(python)
        .args(["-B", script.as_str(), "--bench"])
        .arg(std::env::current_exe()?)
        .arg(format!("--machine={}", machine_info()))
        .args(flags)
        .exec();
    Err(error).context("could not start Python: install Python 3.11 or newer, or set PYTHON")
}

/// Reads the whole file into memory, and then times its requests. Fails unless all return 204.
fn load_file(arguments: &LoadArguments) -> Result<()> {
    let context = || format!("could not read {}", arguments.file.display());
    let mut reader = BufReader::new(File::open(&arguments.file).with_context(context)?);
    let mut last_read = Ok(0);
    let next_line = |text: &mut Vec<u8>| {
        // The first error ends the input.
        if last_read.is_ok() {
            last_read = reader.read_until(b'\n', text);
        }
        matches!(last_read, Ok(1..))
    };
    let bodies = Bodies::from_lines(next_line, arguments.lines.get(), &arguments.target, |_| {});
    last_read.with_context(context)?;
    let load = Load {
        connections: arguments.connections.get(),
        bodies: &bodies,
    }
    .run(&arguments.address)?;
    ensure!(
        load.failed == 0,
        "{} rejected {} of {} requests; its responses are above",
        arguments.address,
        load.failed,
        bodies.len()
    );
    let result = json!({
        "rows": bodies.lines(),
        "seconds": load.seconds,
        "ack_p50_ms": load.latencies.quantile_us(0.5) as f64 / 1e3,
        "ack_p99_ms": load.latencies.quantile_us(0.99) as f64 / 1e3,
    });
    println!("{result}");
    Ok(())
}
