//! Compares NDJSON with line protocol that has the same rows, both in bulk.
//!
//! Every measurement starts an empty server, and the two formats take turns in each round.

use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use simulator::{DeviceKind, FleetOptions};

use crate::load::{Bodies, Load};
use crate::server::Server;

const ROUNDS: usize = 3;
const LINES_PER_REQUEST: usize = 5_000;
const JSON_ROUTE: &str = "/api/v1/write/json?db=bench&table=phone&precision=ns";

/// Returns the median rate of each format, and their ratio.
pub(crate) fn run(
    fleet: impl Fn() -> FleetOptions,
    binary: &Path,
    dir: &Path,
    flags: &[String],
) -> Result<Value> {
    // A JSON request has a single table.
    let phones = || FleetOptions {
        kinds: vec![DeviceKind::Phone],
        ..fleet()
    };
    let lines = Bodies::generate(phones(), LINES_PER_REQUEST);
    let records = Bodies::generate_as(phones(), LINES_PER_REQUEST, JSON_ROUTE, convert_to_ndjson);
    let mut rates: [Vec<f64>; 2] = Default::default();
    for _ in 0..ROUNDS {
        for (bodies, rates) in [&lines, &records].into_iter().zip(&mut rates) {
            let server = Server::start(binary, dir, flags)?;
            // Line protocol creates the table, so that both formats have the same tags and types.
            Load {
                connections: 1,
                bodies: lines.first(1),
            }
            .run(server.address())?;
            let load = Load {
                connections: 2,
                bodies,
            }
            .run(server.address())?;
            let stored = server.count("phone")?;
            ensure!(
                load.failed == 0 && stored == lines.lines(),
                "stored {stored} of {} rows",
                lines.lines()
            );
            rates.push(stored as f64 / load.seconds);
            server.stop()?;
        }
    }
    let [line_rate, json_rate] = rates.map(|mut rates| {
        rates.sort_by(f64::total_cmp);
        rates[ROUNDS / 2]
    });
    Ok(json!({
        "rows": lines.lines(),
        "line_protocol_rows_per_s": line_rate.round(),
        "ndjson_rows_per_s": json_rate.round(),
        "ndjson_to_line_protocol": json_rate / line_rate,
    }))
}

/// Rewrites lines of simulated phones, which have no string fields, as JSON objects.
fn convert_to_ndjson(body: &mut Vec<u8>) {
    let mut json = String::new();
    for line in String::from_utf8_lossy(body).lines() {
        let mut parts = line.rsplitn(3, ' ');
        let mut next = || {
            parts
                .next()
                .expect("a line has a series, fields and a time")
        };
        let time = next();
        let fields = next();
        let series = next().replace("\\ ", " ");
        json += &format!("{{\"time\":{time}");
        for (name, value) in series.split(',').filter_map(|tag| tag.split_once('=')) {
            json += &format!(",\"{name}\":\"{value}\"");
        }
        for (name, value) in fields.split(',').filter_map(|field| field.split_once('=')) {
            let value = match value {
                "t" => "true",
                "f" => "false",
                number => number.trim_end_matches('i'),
            };
            json += &format!(",\"{name}\":{value}");
        }
        json += "}\n";
    }
    *body = json.into_bytes();
}
