//! Compares an hourly query over 30 days, and bulk ingest, with and without a materialized view.
//!
//! Each round loads the same rows into two empty servers, one of which has the view. The servers of
//! the last round then take turns at the same query on the table.

use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use simulator::{DeviceKind, FleetOptions};

use crate::load::{Bodies, Load};
use crate::server::Server;

const INGEST_ROUNDS: usize = 3;
const QUERY_ROUNDS: usize = 9;
const PERIOD_NS: u64 = 30 * 86_400 * 1_000_000_000;
const CREATE_VIEW: &str = "CREATE MATERIALIZED VIEW phone_hourly AS \
    SELECT time_bucket('1h', time) AS time, device_id, count(*) AS readings, \
    avg(battery_pct) AS mean, min(battery_pct) AS low, max(battery_pct) AS high \
    FROM phone GROUP BY 1, 2";
const QUERY: &str = "SELECT time_bucket('1h', time), count(*), avg(battery_pct), min(battery_pct), \
    max(battery_pct) FROM phone GROUP BY 1 ORDER BY 1";

/// Returns the median ingest rates and query times, and their ratios. The number of devices is
/// chosen such that the points of `fleet` span 30 days.
pub(crate) fn run(
    fleet: FleetOptions,
    binary: &Path,
    dir: &Path,
    flags: &[String],
) -> Result<Value> {
    let rows_per_device = PERIOD_NS / fleet.interval_ns.unsigned_abs();
    let devices = (fleet.points.unwrap_or(0) / rows_per_device).max(1);
    let phones = FleetOptions {
        kinds: vec![DeviceKind::Phone],
        devices: u32::try_from(devices)?,
        points: Some(devices * rows_per_device),
        ..fleet
    };
    let bodies = Bodies::generate(phones, 5_000);

    let (mut rates, mut servers): ([Vec<f64>; 2], Vec<Server>) = Default::default();
    for _ in 0..INGEST_ROUNDS {
        servers.drain(..).try_for_each(Server::stop)?;
        for (has_view, rates) in [false, true].into_iter().zip(&mut rates) {
            let server = Server::start(binary, dir, flags)?;
            rates.push(ingest(&server, &bodies, has_view)?);
            // The other server must not share the machine with this one's compactions.
            server.sql("COMPACT")?;
            server.wait_until_idle()?;
            servers.push(server);
        }
    }

    let plan = servers[1].sql(&format!("EXPLAIN {QUERY}"))?;
    ensure!(
        plan.contains("phone_hourly"),
        "the view is not used: {plan}"
    );
    let rows = servers[1].count("phone")?;
    ensure!(
        rows == servers[0].count("phone")?,
        "the view counts {rows} rows, unlike the table"
    );
    let mut times: [Vec<f64>; 2] = Default::default();
    for _ in 0..QUERY_ROUNDS {
        for (server, times) in servers.iter().zip(&mut times) {
            let started = Instant::now();
            server.sql(QUERY)?;
            times.push(started.elapsed().as_secs_f64() * 1e3);
        }
    }
    servers.into_iter().try_for_each(Server::stop)?;

    let [plain_rate, view_rate] = rates.map(median);
    let [raw_ms, view_ms] = times.map(median);
    Ok(json!({
        "rows": rows,
        "devices": devices,
        "rows_per_s_without_view": plain_rate.round(),
        "rows_per_s_with_view": view_rate.round(),
        "ingest_ratio": view_rate / plain_rate,
        "query_on_rows_ms": raw_ms,
        "query_through_view_ms": view_ms,
        "query_speedup": raw_ms / view_ms,
    }))
}

/// Creates the table and, if `has_view`, the view. Then sends `bodies` and returns the rows per
/// second.
fn ingest(server: &Server, bodies: &Bodies, has_view: bool) -> Result<f64> {
    Load {
        connections: 1,
        bodies: bodies.first(1),
    }
    .run(server.address())?;
    if has_view {
        server.sql(CREATE_VIEW)?;
    }
    let load = Load {
        connections: 2,
        bodies,
    }
    .run(server.address())?;
    ensure!(load.failed == 0, "{} writes failed", load.failed);
    Ok(bodies.lines() as f64 / load.seconds)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
