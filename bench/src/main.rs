//! End-to-end write benchmark. Runs a simulated fleet against a server and prints JSON: rows/s,
//! bytes/s, server CPU seconds per million rows, acknowledgement latency and bytes per row on disk.
//!
//! Lines are generated before timing starts, so the client is cheap, although it still shares the
//! machine with the server. Because machines differ and vary over time, each run also measures
//! baselines: a plain write and sync on the same disk, and a null server that discards requests.
//! There are no pass/fail thresholds.

mod action;
mod backup;
mod compare;
mod delete;
mod disk_baseline;
mod import;
mod load;
mod mqtt;
mod ndjson;
mod null_server;
mod python_case;
mod server;
mod views;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Parser;
use serde_json::{Value, json};
use simulator::{DeviceKind, FleetOptions};

use crate::load::{Bodies, Load};
use crate::null_server::NullServer;
use crate::server::Server;

/// Benchmarks a server with pre-generated line protocol and prints the results as JSON.
#[derive(Parser)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = "Examples:
  bench compare                              ingest, size and queries against other databases
  bench scale                                cost as devices, days, shards and tables grow
  bench --case bulk                          10 million rows, 5,000 lines per request, 2 connections
  bench --case one --rows 500000             one line per request, 64 connections
  bench --case all --server target/release/alluvium
  bench --case asof                          ASOF JOIN against DuckDB, which $PYTHON must provide
  bench --case protocols                     Flight, PostgreSQL and InfluxQL against HTTP SQL
  bench --case ndjson                        NDJSON against line protocol
  bench --case import                        Parquet files against line protocol
  bench --case mqtt                          MQTT against HTTP, and idle MQTT connections
  bench --case delete                        queries with 100 pending tombstones against none
  bench --case backup                        bytes of a second backup against the first
  bench --case tier                          queries on the object store against local files
  bench --case views                         queries and ingest with a materialized view against none
  bench --case ten --against /tmp/before     compare speed with another binary")]
struct Arguments {
    /// Workload to run: bulk, one, ten, hundred, all (of these), ndjson, import, backup, mqtt, delete, tier, views, asof or protocols
    #[arg(long, default_value = "all")]
    case: String,
    /// Number of rows in the bulk case; the other cases use fewer
    #[arg(long, default_value_t = 10_000_000)]
    rows: u64,
    /// Number of simulated devices
    #[arg(long, default_value_t = 10_000)]
    devices: u32,
    /// Path of the alluvium binary; defaults to the one next to this binary
    #[arg(long)]
    server: Option<PathBuf>,
    /// Other alluvium binaries to compare with; all run the load in short interleaved rounds, and
    /// speeds are reported relative to the first of these
    #[arg(long, value_name = "BINARY")]
    against: Vec<PathBuf>,
    /// Parent of the data directories; defaults to the system's temporary directory
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Additional flags for `alluvium serve`, for example --serve-flag=--shards=1
    #[arg(long)]
    serve_flag: Vec<String>,
    #[command(subcommand)]
    action: Option<action::Action>,
}

/// Number of requests sent to the null server.
const BASELINE_REQUESTS: usize = 200_000;

/// A write workload.
struct Case {
    name: &'static str,
    connections: usize,
    lines: usize,
    rows: u64,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    if let Some(action) = &arguments.action {
        return action.run();
    }
    let dir = arguments.dir.clone().unwrap_or_else(std::env::temp_dir);
    if let case @ ("asof" | "protocols" | "tier") = arguments.case.as_str() {
        let result = python_case::run(case, &server_binary(&arguments)?, &dir)?;
        println!("{:#}", json!({ case: result }));
        return Ok(());
    }
    if arguments.case == "ndjson" {
        let options = || fleet(&arguments, arguments.rows / 5);
        let binary = server_binary(&arguments)?;
        let result = ndjson::run(options, &binary, &dir, &arguments.serve_flag)?;
        println!("{:#}", json!({ "ndjson": result }));
        return Ok(());
    }
    if arguments.case == "delete" {
        let phones = FleetOptions {
            kinds: vec![DeviceKind::Phone],
            ..fleet(&arguments, arguments.rows)
        };
        let bodies = Bodies::generate(phones, 5_000);
        let binary = server_binary(&arguments)?;
        let result = delete::run(&bodies, &binary, &dir, &arguments.serve_flag)?;
        println!("{:#}", json!({ "delete": result }));
        return Ok(());
    }
    if arguments.case == "backup" {
        let options = fleet(&arguments, arguments.rows);
        let binary = server_binary(&arguments)?;
        let result = backup::run(options, &binary, &dir, &arguments.serve_flag)?;
        println!("{:#}", json!({ "backup": result }));
        return Ok(());
    }
    if arguments.case == "views" {
        let options = fleet(&arguments, arguments.rows);
        let binary = server_binary(&arguments)?;
        let result = views::run(options, &binary, &dir, &arguments.serve_flag)?;
        println!("{:#}", json!({ "views": result }));
        return Ok(());
    }
    if arguments.case == "import" {
        let bodies = Bodies::generate(fleet(&arguments, arguments.rows / 5), 5_000);
        let binary = server_binary(&arguments)?;
        let result = import::run(&bodies, &binary, &dir, &arguments.serve_flag)?;
        println!("{:#}", json!({ "import": result }));
        return Ok(());
    }
    if arguments.case == "mqtt" {
        let requests = Bodies::generate(fleet(&arguments, arguments.rows / 10), 1);
        let binary = server_binary(&arguments)?;
        let result = mqtt::run(&requests, &binary, &dir, &arguments.serve_flag)?;
        println!("{:#}", json!({ "mqtt": result }));
        return Ok(());
    }
    let cases: Vec<Case> = [
        Case {
            name: "hundred",
            connections: 1,
            lines: 100,
            rows: (arguments.rows / 20).min(300_000),
        },
        Case {
            name: "one",
            connections: 64,
            lines: 1,
            rows: (arguments.rows / 10).min(500_000),
        },
        Case {
            name: "ten",
            connections: 64,
            lines: 10,
            rows: (arguments.rows / 5).min(2_000_000),
        },
        Case {
            name: "bulk",
            connections: 2,
            lines: 5_000,
            rows: arguments.rows,
        },
    ]
    .into_iter()
    .filter(|c| arguments.case == "all" || arguments.case == c.name)
    .collect();
    anyhow::ensure!(
        !cases.is_empty(),
        "unknown case '{}': use bulk, one, ten, hundred, all, ndjson, import, backup, mqtt, delete, tier, views, asof or protocols",
        arguments.case
    );
    let mut results = serde_json::Map::new();
    results.insert("machine".into(), disk_baseline::machine_info());
    results.insert(
        "baseline_sync_4k".into(),
        disk_baseline::measure_sync_baseline(&dir)?,
    );
    for case in cases {
        eprintln!(
            "{}: {} rows, {} lines per request, {} connections",
            case.name, case.rows, case.lines, case.connections
        );
        results.insert(
            case.name.into(),
            run(&case, &arguments, &dir).with_context(|| format!("case {}", case.name))?,
        );
    }
    println!("{}", serde_json::to_string_pretty(&Value::Object(results))?);
    Ok(())
}

fn server_binary(arguments: &Arguments) -> Result<PathBuf> {
    Ok(match &arguments.server {
        Some(binary) => binary.clone(),
        None => std::env::current_exe()?.with_file_name("alluvium"),
    })
}

fn fleet(arguments: &Arguments, rows: u64) -> FleetOptions {
    FleetOptions {
        devices: arguments.devices,
        kinds: vec![DeviceKind::Phone, DeviceKind::Watch],
        points: Some(rows),
        interval_ns: 10_000_000_000,
        start_ns: simulator::DEFAULT_START_NS,
        seed: 1,
        late_pct: 0.0,
        duplicate_pct: 0.0,
        offline_pct: 0.0,
    }
}

fn run(case: &Case, arguments: &Arguments, dir: &std::path::Path) -> Result<Value> {
    let bodies = Bodies::generate(fleet(arguments, case.rows), case.lines);
    let binary = server_binary(arguments)?;
    if !arguments.against.is_empty() {
        let binaries = [&arguments.against[..], &[binary]].concat();
        return compare::compare(
            &binaries,
            &bodies,
            case.connections,
            dir,
            &arguments.serve_flag,
        );
    }
    let baseline = {
        let server = NullServer::start()?;
        Load {
            connections: case.connections,
            bodies: bodies.first(BASELINE_REQUESTS),
        }
        .run(&server.address())?
    };
    let server = Server::start(&binary, dir, &arguments.serve_flag)?;
    // Create the tables and columns before timing starts, to measure the steady state.
    Load {
        connections: 1,
        bodies: bodies.first(1),
    }
    .run(server.address())?;
    let before = server.usage()?;
    let memory_sampler = server.sample_memory();
    let load = Load {
        connections: case.connections,
        bodies: &bodies,
    }
    .run(server.address())?;
    let after_load = server.usage()?;
    server.wait_until_idle()?;
    let idle = server.usage()?;
    let memory = memory_sampler.stop();
    let rows = bodies.lines() as f64;
    let requests_per_s = bodies.len() as f64 / load.seconds;
    let baseline_requests_per_s = bodies.len().min(BASELINE_REQUESTS) as f64 / baseline.seconds;
    server.sql("COMPACT")?;
    let compacted = server.usage()?;
    let stored_rows: u64 = ["phone", "watch"]
        .iter()
        .map(|t| server.count(t))
        .sum::<Result<u64>>()?;
    let disk_bytes = server.parquet_bytes()?;
    let result = json!({
        "rows": bodies.lines(),
        "rows_stored": stored_rows,
        "lines_per_request": case.lines,
        "connections": case.connections,
        "seconds": load.seconds,
        "rows_per_s": (rows / load.seconds).round(),
        "requests_per_s": requests_per_s.round(),
        "null_server_requests_per_s": baseline_requests_per_s.round(),
        "ratio_to_null_server": requests_per_s / baseline_requests_per_s,
        "text_bytes_per_s": (bodies.bytes() as f64 / load.seconds).round(),
        "text_bytes_per_row": bodies.bytes() as f64 / rows,
        "ack_p50_ms": load.latencies.quantile_us(0.5) as f64 / 1e3,
        "ack_p99_ms": load.latencies.quantile_us(0.99) as f64 / 1e3,
        "ack_max_ms": load.latencies.max_us() as f64 / 1e3,
        "server_cpu_s_per_million_rows": (after_load.cpu_s - before.cpu_s) / rows * 1e6,
        "server_cpu_s_per_million_rows_until_idle": (idle.cpu_s - before.cpu_s) / rows * 1e6,
        "server_cpu_s_per_million_rows_with_full_compaction": (compacted.cpu_s - before.cpu_s) / rows * 1e6,
        "client_cpu_s_per_million_rows": load.client_cpu_s / rows * 1e6,
        "server_rss_peak_mb": memory.peak_mb,
        "server_rss_first_half_mb": memory.first_half_mb,
        "server_rss_second_half_mb": memory.second_half_mb,
        "parquet_bytes_per_row": disk_bytes as f64 / stored_rows.max(1) as f64,
        "failed_requests": load.failed,
    });
    server.stop()?;
    Ok(result)
}
