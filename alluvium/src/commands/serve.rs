//! `alluvium serve`: runs a node until SIGTERM or Ctrl-C.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::process::parent_id;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use cluster::Roles;
use rustix::process::{Signal, getpid, kill_process};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

use crate::exit::ExitError;
use server::config::{self, Settings};
use server::node::{Node, PEERS_FILE, StartupInfo};
use server::telemetry::otlp::TraceExporter;
use server::telemetry::{self, LogFormat};

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
         alluvium serve\n  \
         alluvium serve --data-dir /var/lib/alluvium --listen 127.0.0.1:0 --log debug\n  \
         alluvium config show    print the effective settings and their sources")]
pub(crate) struct ServeArgs {
    /// Configuration file [default: ./alluvium.toml or /etc/alluvium/alluvium.toml, if present]
    #[arg(long, env = "ALLUVIUM_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,

    #[command(flatten)]
    settings: Settings,
}

/// Environment variable through which `cluster dev` passes its PID to its nodes.
pub(crate) const PARENT_PID_ENV: &str = "ALLUVIUM_DEV_PARENT";
/// Interval at which such a node checks that `cluster dev` is still running.
const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn run(args: &ServeArgs, argv: &[OsString]) -> anyhow::Result<()> {
    server::os::sys::disable_huge_pages();

    let loaded = config::load(
        &super::command_line(),
        argv,
        &["serve"],
        args.config.as_deref(),
    )?;
    ensure_cluster_is_discoverable(&loaded.settings)?;
    server::os::allocator::configure(loaded.settings.memory_bytes.0, loaded.settings.cores)?;
    exit_with_parent()?;

    let runtime = server::net::runtime::build_runtime(loaded.settings.cores)?;
    let traces = {
        let _guard = runtime.enter();
        TraceExporter::from_env()
    };
    telemetry::init_logging(
        loaded.settings.log_format,
        &loaded.settings.log,
        traces.as_ref().ok().and_then(Option::as_ref),
    )?;
    let traces = traces.unwrap_or_else(|error| {
        tracing::warn!(%error, "trace export disabled");
        None
    });

    let result = runtime.block_on(serve(&loaded));
    if let Some(traces) = traces {
        traces.shutdown();
    }

    // Do not wait for the remaining tasks. They have had their grace period, and a hung disk must
    // not keep the process alive.
    runtime.shutdown_background();
    result
}

/// If this node was started by `cluster dev`, sends it SIGTERM once that process has exited for any
/// reason. An orphan gets a new parent on every Unix, whereas a death signal exists only on Linux.
fn exit_with_parent() -> anyhow::Result<()> {
    let Some(parent) = std::env::var(PARENT_PID_ENV)
        .ok()
        .and_then(|pid| pid.parse::<u32>().ok())
    else {
        return Ok(());
    };
    anyhow::ensure!(
        parent_id() == parent,
        "the 'cluster dev' process that started this node has exited"
    );

    let watch_parent = move || {
        while parent_id() == parent {
            std::thread::sleep(PARENT_POLL_INTERVAL);
        }
        kill_process(getpid(), Signal::TERM)
    };
    std::thread::Builder::new()
        .name("parent-watch".to_owned())
        .spawn(watch_parent)?;
    Ok(())
}

/// Rejects a node that has only some roles, is not yet in a cluster and has no way to find one.
/// Such a node would wait forever.
pub(crate) fn ensure_cluster_is_discoverable(settings: &Settings) -> Result<(), ExitError> {
    let is_cluster_member = ["meta", PEERS_FILE]
        .iter()
        .any(|name| settings.data_dir.join(name).exists());
    if settings.roles == Roles::ALL
        || !settings.join.0.is_empty()
        || settings.bootstrap_expect.0.is_some()
        || is_cluster_member
    {
        return Ok(());
    }
    Err(ExitError::Usage(format!(
        "a node with roles {} must be part of a cluster, but {} does not belong to one yet; use \
         --join HOST:PORT to join a cluster, --bootstrap-expect 1 to bootstrap one, or omit \
         --roles to run standalone",
        settings.roles,
        settings.data_dir.display()
    )))
}

async fn serve(loaded: &config::LoadedConfig) -> anyhow::Result<()> {
    // The first signal starts a graceful shutdown. A second one exits immediately.
    let mut signals = super::ShutdownSignals::install()?;
    let node = tokio::select! {
        node = Node::start(loaded) => node?,
        // No request has been accepted yet, so there is nothing to drain.
        _ = signals.next() => return Ok(()),
    };
    print_ready_banner(&loaded.settings, node.startup_info());
    tokio::select! {
        reason = node.wait_for_failure() => {
            node.abandon();
            Err(ExitError::Failed(reason).into())
        }
        signal = signals.next() => {
            tracing::info!(signal, "shutting down; draining in-flight requests");
            tokio::select! {
                () = node.stop() => Ok(()),
                () = signals.wait_for_second_signal() => Err(ExitError::Interrupted.into()),
            }
        }
    }
}

/// Prints the readiness banner to stderr. It bypasses the logger so that no log filter can hide it.
fn print_ready_banner(settings: &Settings, ready: &StartupInfo) {
    let StartupInfo {
        url,
        postgres,
        mqtt,
        needs_token,
        shards,
        is_new,
        free_bytes,
        startup_time,
        ..
    } = ready;

    let mut err = io::stderr().lock();
    // The node keeps running even if stderr is closed.
    let _ = match settings.log_format {
        LogFormat::Json => {
            // Use the same fields as log lines, so that log collectors can parse it.
            let mut timestamp = String::new();
            let _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
            let line = serde_json::json!({
                "timestamp": timestamp, "target": module_path!(), "level": "INFO", "message": "ready", "http": url,
                "node_id": settings.node_id, "data_dir": settings.data_dir, "shards": shards, "pid": std::process::id(),
                "pg": postgres.map(|address| address.to_string()),
                "mqtt": mqtt.map(|address| address.to_string()),
            });
            writeln!(err, "{line}")
        }
        LogFormat::Text => {
            let dir_state = if *is_new { "new" } else { "existing" };
            let auth = if *needs_token {
                "on (access token required)"
            } else {
                "off (loopback only)"
            };
            let free = free_bytes
                .map(|bytes| format!("; {:.1} GB free", bytes as f64 / 1e9))
                .unwrap_or_default();
            let postgres = postgres
                .map(|address| format!("pg    {address}  PostgreSQL wire protocol\n  "))
                .unwrap_or_default();
            let mqtt = mqtt
                .map(|address| format!("mqtt  {address}  MQTT 3.1.1 and 5, publish only\n  "))
                .unwrap_or_default();

            writeln!(
                err,
                "alluvium {} · node {} · {shards} shards\n  \
                 data  {} ({dir_state}{free})\n  \
                 http  {url}  web console, line protocol, SQL, /metrics\n  \
                 {postgres}{mqtt}auth  {auth}\n\
                 ready on {url} in {:.0} ms · try: alluvium simulate --url {url} · press Ctrl-C \
                 to stop",
                env!("CARGO_PKG_VERSION"),
                settings.node_id,
                settings.data_dir.display(),
                startup_time.as_secs_f64() * 1e3,
            )
        }
    };
}
