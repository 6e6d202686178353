//! The MQTT case: the rate of QoS 1 messages against HTTP requests, and the memory of idle
//! connections.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};

use crate::load::{Bodies, Load, MQTT_CONNACK, MQTT_CONNECT};
use crate::server::Server;

const CONNECTIONS: usize = 64;
/// Number of rounds per protocol. The protocols take turns, because the machine's speed varies.
const ROUNDS: usize = 20;
const IDLE_CONNECTIONS: usize = 10_000;

/// Runs both measurements, each on a new server. `requests` must have one line each.
pub(crate) fn run(requests: &Bodies, binary: &Path, dir: &Path, flags: &[String]) -> Result<Value> {
    let flags = [flags, &["--mqtt-listen=127.0.0.1:0".to_owned()][..]].concat();
    Ok(json!({
        "one_line_messages": compare_rates(requests, Server::start(binary, dir, &flags)?)?,
        "idle_connections": measure_idle_memory(Server::start(binary, dir, &flags)?)?,
    }))
}

fn compare_rates(requests: &Bodies, server: Server) -> Result<Value> {
    let per_round = requests.len() / (2 * ROUNDS);
    ensure!(per_round >= CONNECTIONS, "too few lines; increase --rows");
    let messages = requests.to_mqtt();
    let mqtt_address = server.mqtt_address()?;
    let protocols = [
        (requests, server.address()),
        (&messages, mqtt_address.as_str()),
    ];
    // Create the tables and columns before timing starts.
    let warm_up = Load {
        connections: 1,
        bodies: requests.first(CONNECTIONS),
    };
    warm_up.run(server.address())?;
    let mut seconds: [Vec<f64>; 2] = Default::default();
    for turn in 0..2 * ROUNDS {
        // HTTP, MQTT, MQTT, HTTP and so on, so that neither always runs first.
        let protocol = turn.div_ceil(2) % 2;
        let (bodies, address) = protocols[protocol];
        let load = Load {
            connections: CONNECTIONS,
            bodies: bodies.slice(turn * per_round..(turn + 1) * per_round),
        };
        let result = load.run(address)?;
        ensure!(result.failed == 0, "{} writes failed", result.failed);
        seconds[protocol].push(result.seconds);
    }
    // MQTT 3.1.1 also acknowledges rejected messages.
    let sent = (2 * ROUNDS * per_round) as u64;
    let stored = server.count("phone")? + server.count("watch")?;
    ensure!(
        stored == sent,
        "{sent} lines were sent, but {stored} stored"
    );
    server.stop()?;
    let [http, mqtt] = seconds;
    let mut ratios: Vec<f64> = http.iter().zip(&mqtt).map(|(h, m)| h / m).collect();
    ratios.sort_by(f64::total_cmp);
    let rate =
        |seconds: &[f64]| ((ROUNDS * per_round) as f64 / seconds.iter().sum::<f64>()).round();
    Ok(json!({
        "connections": CONNECTIONS,
        "http_requests_per_s": rate(&http),
        "mqtt_messages_per_s": rate(&mqtt),
        "mqtt_to_http": ratios[ROUNDS / 2],
    }))
}

fn measure_idle_memory(server: Server) -> Result<Value> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = maximum;
    setrlimit(Resource::Nofile, Rlimit { current, maximum })?;
    let address = server.mqtt_address()?;
    let before = server.rss_mb()?;
    let connect = || -> Result<TcpStream> {
        let mut stream = TcpStream::connect(address.as_str())?;
        let mut response = [0; MQTT_CONNACK.len()];
        stream.write_all(MQTT_CONNECT)?;
        stream.read_exact(&mut response)?;
        ensure!(response == MQTT_CONNACK, "the server refused it");
        Ok(stream)
    };
    let mut connections = Vec::with_capacity(IDLE_CONNECTIONS);
    for number in 1..=IDLE_CONNECTIONS {
        let hint = || format!("could not open connection {number}: raise the open file limit");
        connections.push(connect().with_context(hint)?);
    }
    server.wait_until_idle()?;
    let after = server.rss_mb()?;
    drop(connections);
    server.stop()?;
    Ok(json!({
        "connections": IDLE_CONNECTIONS,
        "server_rss_before_mb": before,
        "server_rss_mb": after,
        "added_rss_mb": after - before,
    }))
}
