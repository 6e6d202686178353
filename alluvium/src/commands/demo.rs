//! `alluvium demo`: a 30-second end-to-end demonstration.
//!
//! Starts a node in a temporary directory (or uses the server at `--url`), writes simulated phone
//! and watch telemetry over HTTP, runs three SQL queries, and then verifies every acknowledged
//! point. The demo uses only the public HTTP API, like any other client.

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use http::Method;
use simulator::{DeviceKind, FleetOptions, SendOptions};

use super::connection::{ConnectionArgs, ServerArgs, parse_token};
use super::now_ns;
use super::simulate::{format_summary, format_verification, run_simulation, tls_config_for};
use super::sql::{DisplayOptions, execute_and_print};
use crate::exit::ExitError;
use crate::output::format::OutputFormat;
use server::config;
use server::node::Node;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
         alluvium demo\n  \
         alluvium demo --once\n  \
         alluvium demo --url http://127.0.0.1:2558")]
pub(crate) struct DemoArgs {
    /// Exit after the example queries instead of keeping the node running
    #[arg(long)]
    once: bool,

    /// Run against an existing server, in a new database, instead of starting a temporary node
    #[arg(long, value_name = "URL")]
    url: Option<String>,

    /// Access token, if the server at --url requires one
    #[arg(long, env = "ALLUVIUM_TOKEN", value_name = "TOKEN", hide_env_values = true, value_parser = parse_token)]
    token: Option<String>,

    /// CA certificates for verifying an HTTPS server, in PEM format [default: system trust store]
    #[arg(long, env = "ALLUVIUM_CA_FILE", value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

const DEVICES: u32 = 400;
const POINTS: u64 = 120_000;
const POINTS_PER_SECOND: f64 = 30_000.0;
/// Simulated time between two reports of a device, chosen so that the data spans two days.
const INTERVAL: Duration = Duration::from_secs(576);

/// Example queries and their titles. The results fit in 80 columns, so no column is hidden.
const EXAMPLE_QUERIES: [(&str, &str); 3] = [
    (
        "How many points were written?",
        "SELECT 'phone' AS kind, count(*) AS points, count(DISTINCT device_id) AS devices, \
         max(time) AS last_seen FROM phone\n\
         UNION ALL\n\
         SELECT 'watch', count(*), count(DISTINCT device_id), max(time) FROM watch",
    ),
    (
        "How does heart rate vary over the day?",
        "SELECT time_bucket(INTERVAL '6 hours', time) AS bucket, round(avg(heart_rate), 1) AS \
         heart_rate, max(steps) AS max_steps\n\
         FROM watch GROUP BY bucket ORDER BY bucket",
    ),
    (
        "Which phones need charging right now?",
        "SELECT device_id, model, battery_pct, time FROM latest(phone) ORDER BY battery_pct \
         LIMIT 5",
    ),
];

pub(crate) async fn run(args: DemoArgs) -> anyhow::Result<()> {
    // Install the handlers first, so that a signal cannot leave the temporary directory behind.
    let mut signals = super::ShutdownSignals::install()?;
    let mut err = std::io::stderr();
    let (node, server) = match args.url {
        Some(url) => {
            let db = format!("demo_{:08x}", now_ns() as u32);
            writeln!(err, "alluvium demo · {url} · database {db}")?;
            (
                None,
                ServerArgs {
                    connection: ConnectionArgs {
                        url,
                        token: args.token,
                        ca_file: args.ca_file,
                    },
                    db,
                },
            )
        }
        None => {
            let (node, temp_dir) = tokio::select! {
                started = start_temporary_node() => started?,
                _ = signals.next() => return Err(ExitError::Interrupted.into()),
            };
            let url = node.startup_info().url.clone();
            writeln!(
                err,
                "alluvium demo · temporary node at {url} · data in {}",
                temp_dir.path().display()
            )?;
            (
                Some((node, temp_dir)),
                ServerArgs {
                    connection: ConnectionArgs {
                        url,
                        token: None,
                        ca_file: None,
                    },
                    db: "demo".to_owned(),
                },
            )
        }
    };
    let result = tokio::select! {
        result = run_demo(&server) => result,
        _ = signals.next() => Err(ExitError::Interrupted.into()),
    };
    let keep_running = node.is_some() && !args.once;
    if result.is_ok() && keep_running {
        writeln!(
            err,
            "\n\
             The node is still running, so you can try your own queries. Press Ctrl-C to stop it \
             and delete its data."
        )?;
        writeln!(
            err,
            "  alluvium sql --url {} --db {}",
            server.connection.url, server.db
        )?;
        writeln!(
            err,
            "  curl '{}/sql?db={}&format=table' -d 'SELECT * FROM latest(watch) LIMIT 3'",
            server.connection.url, server.db
        )?;
        if let Some(address) = node
            .as_ref()
            .and_then(|(node, _)| node.startup_info().postgres)
        {
            writeln!(err, "  psql postgresql://{address}/{}", server.db)?;
        }
        signals.next().await;
    }
    match node {
        Some((node, _temp_dir)) => node.stop().await,
        None if result.is_ok() => {
            writeln!(
                err,
                "\n\
                 The demo database was not deleted. To delete it, run:\n  \
                 alluvium sql --url {} 'DROP DATABASE {}'",
                server.connection.url, server.db
            )?;
        }
        None => {}
    }
    result
}

/// Starts a temporary node on a free port. Its directory is deleted when the `TempDir` is dropped.
///
/// The node ignores configuration files and the environment, which may point to a real cluster.
async fn start_temporary_node() -> anyhow::Result<(Node, tempfile::TempDir)> {
    let temp_dir = tempfile::Builder::new()
        .prefix("alluvium-demo-")
        .tempdir()?;
    let data_dir = temp_dir.path().join("data");
    let loaded = config::load_isolated(&[
        ("listen", "127.0.0.1:0"),
        ("pg_listen", "127.0.0.1:0"),
        ("data_dir", &*data_dir.to_string_lossy()),
        ("log", "warn"),
    ])?;
    server::telemetry::init_logging(loaded.settings.log_format, &loaded.settings.log, None)?;
    Ok((Node::start(&loaded).await?, temp_dir))
}

async fn run_demo(server: &ServerArgs) -> anyhow::Result<()> {
    let mut out = std::io::stdout();
    let interval_ns = INTERVAL.as_nanos() as i64;
    let simulated_ns = interval_ns * (POINTS / u64::from(DEVICES)) as i64;
    let fleet = FleetOptions {
        devices: DEVICES,
        kinds: vec![DeviceKind::Phone, DeviceKind::Watch],
        points: Some(POINTS),
        interval_ns,
        start_ns: now_ns() - simulated_ns,
        seed: 1,
        late_pct: 2.0,
        duplicate_pct: 1.0,
        offline_pct: 5.0,
    };
    let send_options = SendOptions {
        urls: vec![server.connection.url.clone()],
        database: server.db.clone(),
        token: server.connection.token.clone(),
        tls: tls_config_for(
            std::slice::from_ref(&server.connection.url),
            server.connection.ca_file.as_deref(),
        )?,
        batch_lines: 500,
        connections: 2,
        gzip: false,
        rate: Some(POINTS_PER_SECOND),
        duration: None,
        retry_timeout: Duration::from_secs(30),
    };
    let client = server.client()?;
    // Send an empty write to fail fast if the token is missing or scoped to another database.
    client
        .send(Method::POST, "/write", &[("db", &server.db)], &[], "")
        .await?;
    writeln!(
        out,
        "\n\
         Writing from {DEVICES} simulated phones and watches over HTTP, including late, duplicate \
         and offline-buffered points:"
    )?;
    let (report, mut simulation) = run_simulation(fleet, send_options).await?;
    writeln!(out, "{}", format_summary(&report))?;
    for (title, sql) in EXAMPLE_QUERIES {
        writeln!(out, "\n{title}\n\n{sql};")?;
        let summary_line = execute_and_print(
            &client,
            sql,
            DisplayOptions {
                format: OutputFormat::Table,
                expanded: false,
            },
            &mut out,
        )
        .await?;
        writeln!(out, "{summary_line}")?;
    }
    writeln!(
        out,
        "\nVerifying that the stored data matches the acknowledged writes exactly:"
    )?;
    let verification = simulation.verify().await?;
    writeln!(out, "{}", format_verification(&verification))?;
    if !verification.is_ok() {
        return Err(ExitError::Failed(
            "verification failed: the stored data does not match the acknowledged writes"
                .to_owned(),
        )
        .into());
    }
    Ok(())
}
