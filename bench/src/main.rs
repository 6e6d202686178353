//! The benchmarks. This binary is the load generator, `bench load`. It passes any other command
//! line to the Python package in `bench/suite`, which starts the servers and runs the cases.
//!
//! Requests are built before timing starts, so the client is cheap, although it still shares the
//! machine with the server.

mod load;
mod null_server;
mod tokens;

use std::fs::File;
use std::io::BufReader;
use std::num::NonZeroUsize;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use device_token::PrivateKey;
use serde_json::json;

use crate::load::{Protocol, Requests};
use crate::null_server::NullServer;
use crate::tokens::Tokens;

/// The directories of the package `suite`, and of the package `harness` that it imports.
const PYTHON_PATH: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    ":",
    env!("CARGO_MANIFEST_DIR"),
    "/../tests/python"
);

/// Sends a file of lines to any server, and prints the times as JSON.
#[derive(Parser)]
#[command(bin_name = "bench load")]
struct LoadArguments {
    /// File with one record per line
    file: PathBuf,
    /// Host and port of the server [default: a built-in server that discards all requests]
    #[arg(long)]
    address: Option<String>,
    /// Path and query string of each HTTP request
    #[arg(long, default_value = "/write?db=bench")]
    target: String,
    /// Send QoS 1 messages instead of HTTP requests
    #[arg(long, requires = "address")]
    mqtt: bool,
    /// The file has bodies of remote write instead, each after its length as a little-endian u32
    #[arg(long, conflicts_with_all = ["mqtt", "token", "issuer_key"])]
    remote_write: bool,
    /// Access token of all HTTP requests
    #[arg(long, conflicts_with = "mqtt")]
    token: Option<String>,
    /// Private key of the issuer `bench`, which signs a token for the device of each HTTP request
    #[arg(long, conflicts_with_all = ["mqtt", "token"])]
    issuer_key: Option<PathBuf>,
    /// Lines per request
    #[arg(long)]
    lines: NonZeroUsize,
    /// Number of concurrent requests
    #[arg(long)]
    connections: NonZeroUsize,
    /// Requests per second, sent at random times whatever the responses [default: as fast as possible]
    #[arg(long)]
    rate: Option<NonZeroUsize>,
    /// Count rejected requests instead of failing
    #[arg(long)]
    allow_failures: bool,
}

fn main() -> Result<()> {
    if std::env::args_os().nth(1).is_some_and(|a| a == "load") {
        // `load` takes the place of the program's name.
        load_file(LoadArguments::parse_from(std::env::args_os().skip(1)))
    } else {
        exec_suite()
    }
}

/// Replaces this process with Python, which then receives its signals. Returns only on failure.
fn exec_suite() -> Result<()> {
    let python = std::env::var_os("PYTHON").unwrap_or_else(|| "python3".into());
    let error = Command::new(python)
        .args(["-B", "-P", "-m", "suite"])
        .args(std::env::args_os().skip(1))
        .env("PYTHONPATH", PYTHON_PATH)
        .env("BENCH", std::env::current_exe()?)
        .exec();
    Err(error).context("could not start Python: install Python 3.14 or newer, or set PYTHON")
}

/// Reads the whole file into memory, and then times its requests.
fn load_file(arguments: LoadArguments) -> Result<()> {
    let protocol = if arguments.mqtt {
        Protocol::Mqtt
    } else if arguments.remote_write {
        Protocol::RemoteWrite {
            target: arguments.target,
        }
    } else {
        let tokens = match &arguments.issuer_key {
            Some(path) => Tokens::PerDevice {
                key: PrivateKey::from_pem(&std::fs::read_to_string(path)?)?,
                signed: Default::default(),
            },
            None => Tokens::Shared(arguments.token),
        };
        Protocol::Http {
            target: arguments.target,
            tokens,
        }
    };
    let requests = File::open(&arguments.file)
        .and_then(|file| Requests::read(BufReader::new(file), arguments.lines.get(), protocol))
        .with_context(|| format!("could not read {}", arguments.file.display()))?;

    let connections = arguments.connections.get();
    let rate = arguments.rate.map(|rate| rate.get() as f64);
    let result = match &arguments.address {
        Some(address) => requests.send(address, connections, rate)?,
        None => {
            let server = NullServer::start()?;
            requests.send(&server.address(), connections, rate)?
        }
    };
    ensure!(
        result.failed == 0 || arguments.allow_failures,
        "the server rejected {} of {} requests; its responses are above",
        result.failed,
        requests.count()
    );

    let report = json!({
        "rows": requests.lines(),
        "requests": requests.count(),
        "failed_requests": result.failed,
        "seconds": result.seconds,
        "client_cpu_s": result.client_cpu_s,
        "ack_p50_ms": result.latencies.quantile_us(0.5) as f64 / 1e3,
        "ack_p99_ms": result.latencies.quantile_us(0.99) as f64 / 1e3,
        "ack_max_ms": result.latencies.max_us() as f64 / 1e3,
    });
    println!("{report}");
    Ok(())
}
