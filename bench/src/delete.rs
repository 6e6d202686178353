//! Compares queries with and without 100 pending tombstones.
//!
//! Two servers hold the same files. One of them receives the deletes, and the two then take turns
//! at every query, so that a change in the machine's speed affects both alike.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value, json};

use crate::load::{Bodies, Load};
use crate::server::Server;

const DELETES: usize = 100;
const ROUNDS: usize = 9;
const QUERIES: [(&str, &str); 6] = [
    ("count", "SELECT count(*) FROM phone"),
    ("average", "SELECT avg(battery_pct) FROM phone"),
    (
        "by_device",
        "SELECT device_id, max(battery_pct) AS m FROM phone GROUP BY 1 ORDER BY m, 1 LIMIT 10",
    ),
    (
        "by_time",
        "SELECT date_bin('10 minutes', time), avg(battery_pct) FROM phone GROUP BY 1",
    ),
    (
        "one_device",
        "SELECT avg(battery_pct) FROM phone WHERE device_id = '$device'",
    ),
    ("latest", "SELECT avg(battery_pct) FROM latest(phone)"),
];

/// Returns the median time of each query on both servers, and their ratio. `bodies` must contain
/// only phones, with timestamps from the simulator's default start on.
pub(crate) fn run(bodies: &Bodies, binary: &Path, dir: &Path, flags: &[String]) -> Result<Value> {
    let servers = [
        start_loaded(bodies, binary, dir, flags)?,
        start_loaded(bodies, binary, dir, flags)?,
    ];
    let devices = spread_devices(&servers[1])?;
    let started = Instant::now();
    for (number, device) in devices.iter().enumerate() {
        // Alternate between a whole device, a part of one, and one instant of all devices.
        let time = format!(
            "to_timestamp_nanos({})",
            simulator::DEFAULT_START_NS + number as i64 * 10_000_000_000
        );
        let condition = match number % 10 {
            0 => format!("time >= {time} AND time < {time} + INTERVAL '10 seconds'"),
            1..5 => format!("device_id = '{device}' AND time <= {time}"),
            _ => format!("device_id = '{device}'"),
        };
        servers[1].sql(&format!("DELETE FROM phone WHERE {condition}"))?;
    }
    let delete_ms = started.elapsed().as_secs_f64() * 1e3 / DELETES as f64;
    servers[1].wait_until_idle()?;

    let mut queries = Map::new();
    for (name, query) in QUERIES {
        let query = query.replace("$device", &devices[1]);
        queries.insert(name.to_owned(), compare(&servers, &query)?);
    }
    let tombstones = number(&servers[1], "SELECT sum(tombstones) FROM system.shards")?;
    ensure!(
        tombstones >= DELETES as u64,
        "only {tombstones} tombstones were pending after the queries"
    );
    let rows = servers[0].count("phone")?;
    let remaining = servers[1].count("phone")?;
    ensure!(remaining < rows, "no row was deleted");
    for server in servers {
        server.stop()?;
    }
    Ok(json!({
        "rows": rows,
        "rows_deleted": rows - remaining,
        "pending_tombstones": tombstones,
        "delete_ms": delete_ms,
        "queries": queries,
    }))
}

fn start_loaded(bodies: &Bodies, binary: &Path, dir: &Path, flags: &[String]) -> Result<Server> {
    let server = Server::start(binary, dir, flags)?;
    let load = Load {
        connections: 2,
        bodies,
    }
    .run(server.address())?;
    ensure!(load.failed == 0, "{} writes failed", load.failed);
    server.sql("COMPACT")?;
    server.wait_until_idle()?;
    Ok(server)
}

/// Returns [`DELETES`] devices that are spread evenly over the sort order of the files.
fn spread_devices(server: &Server) -> Result<Vec<String>> {
    let csv = server.sql("SELECT DISTINCT device_id FROM phone ORDER BY 1")?;
    let ids: Vec<&str> = csv.lines().filter(|l| l.starts_with("phone-")).collect();
    ensure!(ids.len() >= DELETES, "use at least {DELETES} devices");
    let spread = ids.iter().step_by(ids.len() / DELETES).take(DELETES);
    Ok(spread.map(|id| (*id).to_owned()).collect())
}

fn number(server: &Server, query: &str) -> Result<u64> {
    let response = server.sql(query)?;
    let number = response.lines().rev().find_map(|l| l.trim().parse().ok());
    number.with_context(|| format!("no number in {response}"))
}

/// Times a query on both servers. The first run with tombstones is reported separately, because it
/// may have to compute deletion vectors.
fn compare(servers: &[Server; 2], query: &str) -> Result<Value> {
    let mut times: [Vec<f64>; 2] = Default::default();
    for _ in 0..ROUNDS {
        for (server, times) in servers.iter().zip(&mut times) {
            let started = Instant::now();
            server.sql(query)?;
            times.push(started.elapsed().as_secs_f64() * 1e3);
        }
    }
    let first_ms = times[1][0];
    let [without, with] = times.map(|mut times| {
        times.sort_by(f64::total_cmp);
        times[ROUNDS / 2]
    });
    Ok(json!({
        "without_tombstones_ms": without,
        "with_tombstones_ms": with,
        "first_with_tombstones_ms": first_ms,
        "ratio": with / without,
    }))
}
